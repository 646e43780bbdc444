//! Backups, and moving keys between clusters: `kv backup`, `--restore`, `kv export`, `import` and
//! `mirror`.

use std::fs;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::daemon::Setup;
use crate::support::fake_server::{FakeServer, Reaction, answer, problem};
use crate::support::http::{Connection, Request};
use crate::support::kv::{command, kv, kv_with_stdin};
use crate::support::one_node::OneNode;
use crate::support::sandbox::Sandbox;
use crate::support::{SetOnDrop, wait_until};

/// Writes `number` to the keys `k{number}` and `last` in one transaction.
fn write(port: u16, number: u64) {
    let put = |key: String| json!({"put": {"key": key, "value": number.to_string()}});
    let transaction = json!({"success": [put(format!("k{number}")), put("last".to_owned())]});
    let body = transaction.to_string().into_bytes();
    let request = Request { method: "POST", target: "/txn", headers: &[], body: &body };
    assert_eq!(Connection::to(port).call(&request).unwrap().status, 200);
}

#[test]
fn a_backup_under_load_restores_one_consistent_state() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("all.backup").display().to_string();
    let source = OneNode::start("");
    let (port_number, port) = (source.port(), source.port().to_string());
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut next = 0;
            while !stop.load(Ordering::Relaxed) {
                write(port_number, next);
                next += 1;
            }
        });
        wait_until("there are some keys", || source.get("/kv/k100").status == 200);
        let backup_output = kv(&["-p", &port, "backup", &file, "--format", "json"]);
        stop.store(true, Ordering::Relaxed);
        writer.join().unwrap();
        assert_eq!(backup_output.code, Some(0), "{backup_output:?}");
        assert!(100 < backup_output.json()["backup"]["keys"].as_u64().unwrap());
    });

    let restored = OneNode::start(&format!("--restore {file}"));
    let last: u64 = restored.get("/kv/last").text().parse().unwrap();
    let count = restored.get("/kv?count").json()["count"].as_u64().unwrap();
    assert_eq!(count, last + 2, "a transaction was restored only in part");
    assert_eq!(restored.get(&format!("/kv/k{last}")).text(), last.to_string());
    // Revisions jump far ahead, so that no revision of the old cluster matches a restored key.
    assert!(1 << 32 < restored.get("/kv/last").header("kv-revision").parse::<u64>().unwrap());
    write(restored.port(), last + 1);

    let mut bytes = fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&file, bytes).unwrap();
    let verified = kv(&["backup", "verify", &file]);
    assert!(verified.code == Some(1) && verified.err.contains("at byte"), "{verified:?}");
    let data = dir.path().join("data").display().to_string();
    let refused = kv(&["serve", "--port", "0", "--data-dir", &data, "--restore", &file]);
    assert!(refused.code == Some(2) && refused.err.contains("at byte"), "{refused:?}");
}

/// The keys and values of a list that fits on one page.
fn keys_and_values(page: &Value) -> Vec<(&Value, &Value)> {
    assert_eq!(page["next"], Value::Null);
    page["items"].as_array().unwrap().iter().map(|item| (&item["key"], &item["value"])).collect()
}

#[test]
fn a_backup_under_load_restores_its_digest_and_the_keys_of_its_revision() {
    let (sandbox, source) = (Sandbox::new(), OneNode::start(""));
    let file = sandbox.root().join("all.backup").display().to_string();
    let (port, stop) = (source.port(), AtomicBool::new(false));
    let backup_output = thread::scope(|scope| {
        let _stop = SetOnDrop(&stop);
        scope.spawn(|| {
            // The keys repeat, so that they fit on one page however long the backup takes.
            let numbers = (0..1000).cycle().take_while(|_| !stop.load(Ordering::Relaxed));
            numbers.for_each(|number| write(port, number));
        });
        wait_until("there are some keys", || source.get("/kv/k100").status == 200);
        kv(&["-p", &port.to_string(), "backup", &file, "--format", "json"]).json()
    });
    source.put("/kv/later", b"1");
    let digest = format!("digest {}", backup_output["digest"].as_str().unwrap());
    let verified = kv(&["backup", "verify", &file]);
    assert!(verified.err.contains(&digest), "{digest}: {verified:?}");

    let mut setup = Setup::new(sandbox.root(), "restored", sandbox.port());
    setup.flags = vec!["--restore".to_owned(), file];
    let mut restored = setup.start();
    restored.wait_ready();
    restored.wait_log(&digest);
    let at_backup =
        source.get(&format!("/kv?limit=10000&rev={}", backup_output["backup"]["revision"])).json();
    let after_restore = restored.get("/kv?limit=10000").unwrap().json();
    assert!(100 < keys_and_values(&at_backup).len());
    assert_eq!(keys_and_values(&after_restore), keys_and_values(&at_backup));
}

#[test]
fn periodic_backups_are_written_and_old_ones_removed() {
    let (dir, node) = (TempDir::new().unwrap(), OneNode::start(""));
    let (port, path) = (node.port().to_string(), dir.path().display().to_string());
    let args = ["-p", &port, "backup", &path, "--every", "1s", "--keep", "2"];
    let mut backup_process = command(&args).stderr(Stdio::null()).spawn().unwrap();
    let mut revision = 1;
    let names = || {
        let files = fs::read_dir(&path).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.ends_with(".backup")).collect::<Vec<_>>()
    };
    wait_until("the first backup is removed and two remain", || {
        node.put("/kv/a", b"1");
        revision += 1;
        let names = names();
        names.len() == 2 && names.iter().all(|name| !name.ends_with("-1.backup")) && 5 < revision
    });
    backup_process.kill().unwrap();
    backup_process.wait().unwrap();
}

#[test]
fn keys_are_exported_imported_and_mirrored() {
    let (from, to) = (OneNode::start(""), OneNode::start(""));
    let ports = [from.port().to_string(), to.port().to_string()];
    from.put("/kv/%ff", b"\xfe");
    from.put("/kv/app/color", b"blue\n\"");
    let exported = kv(&["-p", &ports[0], "export"]);
    assert_eq!(exported.text().lines().count(), 2, "{exported:?}");
    let imported = kv_with_stdin(&["-p", &ports[1], "import", "-"], &exported.out);
    assert!(imported.err.contains("wrote 2 keys"), "{imported:?}");
    assert_eq!(to.get("/kv/%ff").body, b"\xfe");
    assert_eq!(to.get("/kv/app/color").text(), "blue\n\"");
    to.put("/kv/app/old", b"1");
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("lines").display().to_string();
    fs::write(&file, b"app/color\tgreen\nother\t1\t2\n").unwrap();
    let replaced = kv(&["-p", &ports[1], "import", &file, "--replace", "app/"]);
    assert!(replaced.err.ends_with("wrote 2 keys\ndeleted 1 key\n"), "{replaced:?}");
    // `--replace` refuses likely mistakes: piped input, an empty prefix, or a prefix that no
    // imported key has.
    for (file, prefix, code) in [("-", "app/", 2), (&file, "", 2), (&file, "b/", 1)] {
        let refused = kv_with_stdin(&["-p", &ports[1], "import", file, "--replace", prefix], b"");
        assert_eq!(refused.code, Some(code), "{refused:?}");
    }
    assert_eq!((to.get("/kv/other").text(), to.get("/kv/app/old").status), ("1\t2", 404));
    let invalid = kv_with_stdin(&["-p", &ports[1], "import", "-"], b"\n{\"key\":\"a\"}\n");
    assert!(invalid.code == Some(1) && invalid.err.contains("line 2"), "{invalid:?}");

    from.put("/kv/app/size", b"xl");
    from.put("/kv/locks/%7Ba%7D/0000000000000001", b"process 1");
    let target = format!("http://127.0.0.1:{}", ports[1]);
    let mut mirror = command(&["-p", &ports[0], "mirror", &target, "--prefix", "app/"]);
    let mut mirror = mirror.stderr(Stdio::null()).spawn().unwrap();
    wait_until("the mirror copies the existing keys", || to.get("/kv/app/size").text() == "xl");
    from.put("/kv/app/color", b"red");
    from.ask("DELETE", "/kv/app/size", &[], b"");
    wait_until("the mirror copies changes", || {
        to.get("/kv/app/color").text() == "red" && to.get("/kv/app/size").status == 404
    });
    assert!(
        !kv(&["-p", &ports[0], "export"]).text().contains("locks"),
        "a lock must not be exported"
    );
    mirror.kill().unwrap();
    mirror.wait().unwrap();
    let itself = kv(&["-p", &ports[1], "mirror", &target]);
    assert!(itself.code == Some(2) && itself.err.contains("same cluster"), "{itself:?}");
}

/// Regression: when a compaction made a mirror miss changes, the mirror used to delete every key in
/// the target that the source did not have.
#[test]
fn a_mirror_deletes_only_what_it_has_copied() {
    for delete in [false, true] {
        let source = FakeServer::start(|request, earlier| match request.path() {
            "/cluster/status" => answer(200, r#"{"cluster":"source"}"#),
            "/kv" => {
                let item = |key| json!({"key": key, "value": "1", "revision": 1, "create_revision": 1, "version": 1});
                // `old` is deleted while the mirror is missing changes.
                let keys = if earlier == 0 { &["kept", "old"][..] } else { &["kept"] };
                let items: Vec<Value> = keys.iter().map(item).collect();
                answer(
                    200,
                    json!({"items": items, "count": items.len(), "revision": 9}).to_string(),
                )
            }
            "/watch" if earlier == 0 => problem(410, "compacted", None),
            "/watch" => Reaction::Silence,
            _ => problem(404, "no-map", None),
        });
        let to = OneNode::start("");
        to.put("/kv/own", b"1");
        to.put("/kv/locks/%7Ba%7D/0000000000000001", b"process 1");
        let target = format!("http://127.0.0.1:{}", to.port());
        let flags: &[&str] = if delete { &["--delete"] } else { &[] };
        let source_url = source.url();
        let mut mirror = command(&[&["-s", &source_url, "mirror", &target], flags].concat());
        let mut mirror = mirror.stderr(Stdio::null()).spawn().unwrap();
        wait_until("the mirror has copied all keys again", || source.requests("/watch").len() == 2);
        let remaining_keys = kv(&["-s", &target, "list", "--keys"]);
        let own = if delete { "" } else { "own\n" };
        assert_eq!(remaining_keys.text(), format!("kept\nlocks/{{a}}/0000000000000001\n{own}"));
        mirror.kill().unwrap();
        mirror.wait().unwrap();
    }
}

#[test]
fn a_backup_never_replaces_a_link_or_a_device() {
    let (dir, node) = (TempDir::new().unwrap(), OneNode::start(""));
    let port = node.port().to_string();
    let [file, link] = ["file", "link"].map(|name| dir.path().join(name));
    fs::write(&file, "old").unwrap();
    std::os::unix::fs::symlink(&file, &link).unwrap();
    assert_eq!(kv(&["-p", &port, "backup", link.to_str().unwrap()]).code, Some(0));
    assert!(link.is_symlink() && fs::read(&file).unwrap().starts_with(b"KVBACKUP"));
    assert_eq!(kv(&["-p", &port, "backup", "/dev/null"]).code, Some(0));
    let directory = kv(&["-p", &port, "backup", link.parent().unwrap().to_str().unwrap()]);
    assert!(directory.err.contains("specify a file, or add --every"), "{directory:?}");
    assert!(!fs::metadata("/dev/null").unwrap().is_file());
}
