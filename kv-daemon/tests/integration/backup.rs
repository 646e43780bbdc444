//! Backups, and moving keys between clusters: `kv backup`, `--restore`, `kv export`, `import` and
//! `mirror`.

use std::fs;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::daemon::Setup;
use crate::support::http::{Connection, Request};
use crate::support::kv::{kv, kv_command, kv_with_stdin};
use crate::support::one_node::OneNode;
use crate::support::sandbox::Sandbox;
use crate::support::{SetOnDrop, budget, poll, wait_until};

/// Writes `number` to the keys `k{number}` and `last` in one transaction.
fn write_number(port: u16, number: u64) {
    let put = |key: String| json!({"put": {"key": key, "value": number.to_string()}});
    let transaction = json!({"success": [put(format!("k{number}")), put("last".to_owned())]});
    let body = transaction.to_string().into_bytes();
    let request = Request { method: "POST", target: "/txn", headers: &[], body: &body };
    assert_eq!(Connection::to_port(port).call(&request).unwrap().status, 200);
}

#[test]
fn a_backup_under_load_restores_one_consistent_state() {
    budget::reserve(2);
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("all.backup").display().to_string();
    let source = OneNode::start("");
    let (port_number, port) = (source.port(), source.port().to_string());
    let should_stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop_on_drop = SetOnDrop(&should_stop);
        let writer = scope.spawn(|| {
            let mut next_number = 0;
            while !should_stop.load(Ordering::Relaxed) {
                write_number(port_number, next_number);
                next_number += 1;
            }
        });
        wait_until("there are some keys", || source.get("/kv/k100").status == 200);
        let backup_output = kv(&["-p", &port, "backup", &file, "--format", "json"]);
        should_stop.store(true, Ordering::Relaxed);
        writer.join().unwrap();
        assert_eq!(backup_output.code, Some(0), "{backup_output:?}");
        assert!(100 < backup_output.json()["backup"]["keys"].as_u64().unwrap());
    });

    let restored = OneNode::start(&format!("--restore {file}"));
    let last_number: u64 = restored.get("/kv/last").text().parse().unwrap();
    let key_count = restored.get("/kv?count").json()["count"].as_u64().unwrap();
    // The keys are `k0` to `k{last_number}`, and the key "last".
    assert_eq!(key_count, last_number + 2, "a transaction was restored only in part");
    assert_eq!(restored.get(&format!("/kv/k{last_number}")).text(), last_number.to_string());
    // A restore raises the revisions by a large amount, so that no restored key has a revision that
    // a client remembers from the old cluster.
    assert!(1 << 32 < restored.get("/kv/last").header("kv-revision").parse::<u64>().unwrap());
    write_number(restored.port(), last_number + 1);

    let mut bytes = fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&file, bytes).unwrap();
    let verify_output = kv(&["backup", "verify", &file]);
    assert!(
        verify_output.code == Some(1) && verify_output.stderr.contains("at byte"),
        "{verify_output:?}"
    );
    let data_dir = dir.path().join("data").display().to_string();
    let serve_output = kv(&["serve", "--port", "0", "--data-dir", &data_dir, "--restore", &file]);
    assert!(
        serve_output.code == Some(2) && serve_output.stderr.contains("at byte"),
        "{serve_output:?}"
    );
}

/// The keys and values in a response of `GET /kv`. Asserts that there is no further page.
fn keys_and_values(page: &Value) -> Vec<(&Value, &Value)> {
    assert_eq!(page["next"], Value::Null);
    page["items"].as_array().unwrap().iter().map(|item| (&item["key"], &item["value"])).collect()
}

#[test]
fn a_backup_under_load_restores_its_digest_and_the_keys_of_its_revision() {
    budget::reserve(2);
    let (sandbox, source) = (Sandbox::new(), OneNode::start(""));
    let file = sandbox.root().join("all.backup").display().to_string();
    let (port, should_stop) = (source.port(), AtomicBool::new(false));
    let backup_output = thread::scope(|scope| {
        let _stop_on_drop = SetOnDrop(&should_stop);
        scope.spawn(|| {
            // The keys repeat, so that they fit on one page however long the backup takes.
            let numbers = (0..1000).cycle().take_while(|_| !should_stop.load(Ordering::Relaxed));
            numbers.for_each(|number| write_number(port, number));
        });
        wait_until("there are some keys", || source.get("/kv/k100").status == 200);
        kv(&["-p", &port.to_string(), "backup", &file, "--format", "json"]).json()
    });
    source.put("/kv/later", b"1");
    let digest_text = format!("digest {}", backup_output["digest"].as_str().unwrap());
    let verify_output = kv(&["backup", "verify", &file]);
    assert!(verify_output.stderr.contains(&digest_text), "{digest_text}: {verify_output:?}");

    let mut setup = Setup::new(sandbox.root(), "restored", sandbox.reserve_port());
    setup.flags = vec!["--restore".to_owned(), file];
    let mut restored = setup.start();
    restored.wait_ready();
    restored.wait_for_log_text(&digest_text);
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
    let mut backup_process = kv_command(&args).stderr(Stdio::null()).spawn().unwrap();
    let list_backup_names = || {
        let files = fs::read_dir(&path).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.ends_with(".backup")).collect::<Vec<_>>()
    };
    let early_backup = poll(|| list_backup_names().pop());
    let newer_backups = early_backup.as_ref().and_then(|early_backup| {
        poll(|| {
            node.put("/kv/a", b"1");
            let names = list_backup_names();
            (names.len() == 2 && !names.contains(early_backup)).then_some(names)
        })
    });
    // Stop the process before the assertions, so that it does not outlive a failed test.
    backup_process.kill().unwrap();
    backup_process.wait().unwrap();
    assert!(early_backup.is_some(), "no backup was written");
    assert!(newer_backups.is_some(), "{early_backup:?} was not replaced by two newer backups");
}

#[test]
fn keys_are_exported_imported_and_mirrored() {
    budget::reserve(2);
    let (source, destination) = (OneNode::start(""), OneNode::start(""));
    let ports = [source.port().to_string(), destination.port().to_string()];
    source.put("/kv/%ff", b"\xfe");
    source.put("/kv/app/color", b"blue\n\"");
    let export_output = kv(&["-p", &ports[0], "export"]);
    assert_eq!(export_output.text().lines().count(), 2, "{export_output:?}");
    let import_output = kv_with_stdin(&["-p", &ports[1], "import", "-"], &export_output.stdout);
    assert!(import_output.stderr.contains("wrote 2 keys"), "{import_output:?}");
    assert_eq!(destination.get("/kv/%ff").body, b"\xfe");
    assert_eq!(destination.get("/kv/app/color").text(), "blue\n\"");
    destination.put("/kv/app/old", b"1");
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("lines").display().to_string();
    fs::write(&file, b"app/color\tgreen\nother\t1\t2\n").unwrap();
    let replace_output =
        kv(&["-p", &ports[1], "import", &file, "--replace=app/", "--from=lines", "--yes"]);
    assert!(
        replace_output.stderr.contains("wrote 2 keys\ndeleted 1 key\nto take it back"),
        "{replace_output:?}"
    );
    // `--replace` stops at likely mistakes: empty input, an empty prefix, or a prefix that no
    // imported key has.
    for (file, prefix, code) in [("-", "app/", 2), (&file, "", 2), (&file, "b/", 2)] {
        let output = kv_with_stdin(
            &["-p", &ports[1], "import", file, "--from=lines", "--replace", prefix],
            b"",
        );
        assert_eq!(output.code, Some(code), "{output:?}");
    }
    assert_eq!(
        (destination.get("/kv/other").text(), destination.get("/kv/app/old").status),
        ("1\t2", 404)
    );
    let invalid_import_output =
        kv_with_stdin(&["-p", &ports[1], "import", "-"], b"\n{\"key\":\"a\"}\n");
    assert!(
        invalid_import_output.code == Some(1) && invalid_import_output.stderr.contains("line 2"),
        "{invalid_import_output:?}"
    );

    source.put("/kv/app/size", b"xl");
    let destination_url = format!("http://127.0.0.1:{}", ports[1]);
    let mut mirror = kv_command(&["-p", &ports[0], "mirror", &destination_url, "--prefix", "app/"]);
    let mut mirror = mirror.stderr(Stdio::null()).spawn().unwrap();
    wait_until("the mirror copies the existing keys", || {
        destination.get("/kv/app/size").text() == "xl"
    });
    source.put("/kv/app/color", b"red");
    source.request("DELETE", "/kv/app/size", &[], b"");
    wait_until("the mirror copies changes", || {
        destination.get("/kv/app/color").text() == "red"
            && destination.get("/kv/app/size").status == 404
    });
    mirror.kill().unwrap();
    mirror.wait().unwrap();
    let self_mirror_output = kv(&["-p", &ports[1], "mirror", &destination_url]);
    assert!(
        self_mirror_output.code == Some(2) && self_mirror_output.stderr.contains("same cluster"),
        "{self_mirror_output:?}"
    );
}

#[test]
fn a_backup_never_replaces_a_link_or_a_device() {
    let (dir, node) = (TempDir::new().unwrap(), OneNode::start(""));
    let port = node.port().to_string();
    let [file, link] = ["file", "link"].map(|name| dir.path().join(name));
    fs::write(&file, "").unwrap();
    std::os::unix::fs::symlink(&file, &link).unwrap();
    let output = kv(&["-p", &port, "backup", link.to_str().unwrap()]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(link.is_symlink() && fs::read(&file).unwrap().starts_with(b"KVBACKUP"));
    assert_eq!(kv(&["-p", &port, "backup", "/dev/null"]).code, Some(0));
    let directory_output = kv(&["-p", &port, "backup", link.parent().unwrap().to_str().unwrap()]);
    assert!(
        directory_output.stderr.contains("specify a file, or add --keep N"),
        "{directory_output:?}"
    );
    assert!(!fs::metadata("/dev/null").unwrap().is_file());
}
