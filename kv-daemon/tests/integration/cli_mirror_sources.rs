//! Which sources `kv mirror` takes for a destination, and when it asks first.

use std::process::Command;

use tempfile::TempDir;

use crate::support::cluster::Cluster;
use crate::support::files::copy_dir;
use crate::support::kv::{kv_at, kv_ok, new_token, spawn_kv};
use crate::support::one_node::OneNode;
use crate::support::paths::kv_program;
use crate::support::process::{Exit, Process};
use crate::support::{budget, wait_until};

/// Starts a mirror, and waits until it follows the changes or has ended.
fn mirror(source: &OneNode, target: &OneNode, flags: &str) -> Process {
    mirror_from(source.port(), target, flags)
}

fn mirror_from(port: u16, target: &OneNode, flags: &str) -> Process {
    let line = format!("-p {port} mirror 127.0.0.1:{} {flags}", target.port());
    let mirror = spawn_kv(&Vec::from_iter(line.split_whitespace()));
    wait_until("the mirror decides", || mirror.log().contains("following") || mirror.has_ended());
    mirror
}

#[track_caller]
fn running(mirror: Process) -> Process {
    assert!(!mirror.has_ended(), "{}", mirror.log());
    mirror
}

/// Returns what the mirror has printed.
#[track_caller]
fn ended(mut mirror: Process, code: i32) -> String {
    assert!(mirror.has_ended() && mirror.wait() == Exit::Code(code), "{}", mirror.log());
    mirror.log()
}

/// Regression: the mirror deleted the keys that were newer than the backup.
#[test]
fn a_restored_source_is_refused_until_it_is_accepted() {
    budget::reserve(3);
    let dir = TempDir::new().unwrap();
    let [backup, tokens] = ["backup", "tokens"].map(|it| dir.path().join(it).display().to_string());
    let token = new_token(&tokens, "mirror", &["--role", "write", "--prefix", "it's/"]);
    let (source, target) = (OneNode::start(""), OneNode::start(&format!("--auth-file {tokens}")));
    let flags = format!("--prefix it's/ --dest-token {token} --delete");
    kv_ok(source.port(), "put it's/old 1", "");
    kv_ok(source.port(), &format!("backup {backup}"), "");
    kv_ok(source.port(), "put it's/new 2", "");
    running(mirror(&source, &target, &flags));
    running(mirror(&source, &target, &flags));

    let restored = OneNode::start(&format!("--restore {backup}"));
    ended(mirror(&restored, &target, &format!("{flags} --accept-source 1234")), 1);
    let advice = ended(mirror(&restored, &target, &flags), 1);
    assert!(!advice.contains(&token));
    for command in advice.lines().filter(|it| it.starts_with("    ")) {
        let command =
            command.replace("--dry-run", "").replacen("kv ", "\"$KV\" --timeout 100s ", 1);
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &command]).current_dir(dir.path()).env_clear();
        let output = shell.env("KV", kv_program()).env("KV_DEST_TOKEN", &token).output().unwrap();
        assert!(output.status.success(), "{command}: {output:?}");
    }
    assert_eq!(kv_ok(restored.port(), "list --keys", "").text(), "it's/new\nit's/old\n");

    let accept = &advice[advice.find("--accept-source").unwrap()..];
    running(mirror(&restored, &target, &format!("{flags} {accept}")));
    running(mirror(&restored, &target, &flags));
    ended(mirror(&source, &target, &flags), 1);
}

/// Regression: the copies stayed for good, and nothing said so.
#[test]
fn a_restarted_mirror_copies_the_deletes_that_it_has_missed() {
    budget::reserve(2);
    let [source, target] = &[(); 2].map(|()| OneNode::start(""));
    let keys = || kv_ok(target.port(), "list app/k --keys", "").text().replace('\n', " ");
    for key in ["earlier", "kept", "long", "lost", "rewritten", "short"] {
        let value = if key == "long" { "v".repeat(10_000) } else { "v".to_owned() };
        source.put(&format!("/kv/app/k-{key}"), value.as_bytes());
    }
    kv_ok(source.port(), "delete app/k-earlier", "");
    source.put("/kv/other", b"v");
    running(mirror(source, target, "--prefix app/"));
    for (key, value) in [("earlier", b"v"), ("own", b"v"), ("rewritten", b"w")] {
        target.put(&format!("/kv/app/k-{key}"), value);
    }
    for key in ["long", "rewritten", "short"] {
        kv_ok(source.port(), &format!("delete app/k-{key}"), "");
    }
    let log = running(mirror(source, target, "--prefix app/")).log();
    let left = "app/k-earlier app/k-kept app/k-lost app/k-own app/k-rewritten ";
    assert_eq!(keys(), left, "{log}");
    assert!(log.contains("deleted 2 keys") && !log.contains("too short"), "{log}");

    kv_ok(source.port(), "delete app/k-lost", "");
    let revision = source.put("/kv/other", b"w").json()["revision"].clone();
    let body = format!(r#"{{"revision":"{revision}"}}"#);
    assert_eq!(source.request("POST", "/v3/kv/compaction", &[], body.as_bytes()).status, 200);
    let log = running(mirror(source, target, "--prefix app/")).log();
    assert!(keys() == left && log.contains("kept 4 keys"), "{log}");
}

#[test]
fn several_sources_can_feed_one_destination() {
    budget::reserve(3);
    let [a, b, target] = &[(); 3].map(|()| OneNode::start(""));
    running(mirror(a, target, "--prefix a/ --delete"));
    running(mirror(b, target, "--prefix b/ --delete"));
    for prefix in ["", "--prefix a/", "--prefix a/x/"] {
        ended(mirror(b, target, prefix), 1);
    }

    let first = running(mirror(a, target, "--prefix all/"));
    ended(mirror(b, target, "--prefix all/ --delete"), 1);
    running(mirror(b, target, "--prefix all/"));
    drop(first);
    for source in [a, b] {
        running(mirror(source, target, "--prefix all/"));
    }
}

#[test]
fn the_record_of_the_source_is_neither_copied_nor_deleted() {
    budget::reserve(3);
    let [a, b, c] = &[(); 3].map(|()| OneNode::start(""));
    let keys = |node: &OneNode| kv_ok(node.port(), "list --keys", "").text().to_owned();
    a.put("/kv/app/k", b"1");
    running(mirror(a, b, "--prefix app/"));
    let before = keys(b);
    assert!(before.starts_with("app/.kv-mirror/from-"), "{before}");
    running(mirror(a, b, "--prefix app/ --delete"));
    running(mirror(b, c, "--delete"));
    assert_eq!(keys(c).matches(".kv-mirror").count(), 1);
    assert!(kv_ok(b.port(), "to-etcd --check", "").stderr.contains("to copy: 1 key "));
    let export = kv_ok(b.port(), "export app/", "");
    assert_eq!(export.text().lines().count(), 1);
    kv_ok(b.port(), "import - --replace app/", export.text());
    assert_eq!(keys(b), before);
}

/// Regression: `--prefix pay --delete` deleted `payroll/` unasked.
#[test]
fn a_prefix_that_ends_within_a_name_needs_a_confirmation() {
    budget::reserve(2);
    let [source, target] = &[(); 2].map(|()| OneNode::start(""));
    source.put("/kv/pay/1", b"new");
    running(mirror(source, target, "--prefix pay --delete"));
    running(mirror(source, target, "--prefix pay --delete"));
    target.put("/kv/payroll/1", b"old");
    assert!(ended(mirror(source, target, "--prefix pay --delete"), 2).contains("--yes"));
    // The source may get such a key at any time.
    assert!(ended(mirror(source, target, "--prefix payr"), 2).contains("--yes"));
    assert_eq!(target.get("/kv/payroll/1").text(), "old");
    running(mirror(source, target, "--prefix pay --delete --yes"));
    assert_eq!(kv_at(target.port(), "get payroll/1").code, Some(4));
}

/// Regression: in `kv mirror FROM TO --delete`, the first address lost its keys.
#[test]
fn the_addresses_of_two_clusters_are_not_one_destination() {
    budget::reserve(3);
    let [default, from, to] = [""; 3].map(OneNode::start);
    from.put("/kv/a", b"1");
    let message = ended(mirror(&default, &from, &format!("127.0.0.1:{} --delete", to.port())), 2);
    assert!(message.contains("kv -s SOURCE mirror DESTINATION"), "{message}");
    assert_eq!(from.get("/kv/a").status, 200);

    let log =
        running(mirror(&default, &from, &format!("localhost:{} --delete", from.port()))).log();
    assert!(log.contains("deleted 1 key that the source lacks"), "{log}");
}

/// A node that has `app/k=old`, and so has the copy of its disk for [`go_back`].
fn source_with_a_copy() -> Cluster {
    let mut source = Cluster::start(1, &[]);
    let (dir, copy) = (source.node_setup_mut(0).data_dir.clone(), source.sandbox.path("copy"));
    source.put(0, "/kv/app/k", b"old");
    source.stop(0);
    copy_dir(&dir, &copy);
    source.start_node(0);
    source
}

fn go_back(source: &mut Cluster) {
    let copy = source.sandbox.path("copy");
    source.stop(0);
    source.node_setup_mut(0).data_dir = copy;
    source.start_node(0);
}

/// Regression: the mirror waited for the source to reach its former revision, and missed those
/// changes. Later it ended, but its next start overwrote the newer values.
#[test]
fn a_source_that_goes_back_to_an_older_disk_is_refused_until_its_record_is_deleted() {
    budget::reserve(3);
    let (mut source, target) = (source_with_a_copy(), OneNode::start(""));
    let port = source.ports()[0];
    source.put(0, "/kv/app/k", b"new");
    let mut first = running(mirror_from(port, &target, ""));
    go_back(&mut source);
    assert_eq!(first.wait(), Exit::Code(1), "{}", first.log());

    // The source passes its former revision.
    (0..3).for_each(|_| source.put(0, "/kv/app/other", b"1"));
    let advice = ended(mirror_from(port, &target, ""), 1);
    assert_eq!(target.get("/kv/app/k").text(), "new");

    let keys = kv_ok(target.port(), "list --keys", "");
    let delete = format!("delete {}", keys.text().lines().next().unwrap());
    assert!(advice.contains(&delete), "{advice}");
    kv_ok(target.port(), &delete, "");
    running(mirror_from(port, &target, ""));
    assert_eq!(target.get("/kv/app/k").text(), "old");
}

/// Regression: only a running mirror knew how far the source had been.
#[test]
fn a_source_that_has_gone_back_while_no_mirror_ran_is_refused() {
    budget::reserve(3);
    for is_followed in [false, true] {
        let (mut source, target) = (source_with_a_copy(), OneNode::start(""));
        let port = source.ports()[0];
        let record = || kv_ok(target.port(), "list app/.kv-mirror/", "").text().to_owned();
        if is_followed {
            let _mirror = running(mirror_from(port, &target, "--prefix app/"));
            let before = record();
            source.put(0, "/kv/app/k", b"new");
            wait_until("the revision is recorded", || record() != before);
        } else {
            source.put(0, "/kv/app/k", b"new");
            running(mirror_from(port, &target, "--prefix app/"));
        }
        go_back(&mut source);
        for flags in ["", "--prefix app/"] {
            let advice = ended(mirror_from(port, &target, flags), 1);
            assert!(advice.contains("has gone back"), "{advice}");
        }
        assert_eq!(target.get("/kv/app/k").text(), "new");
    }
}

/// Regression: it went on without its record, so that the next start took a restored source.
#[test]
fn a_mirror_copies_nothing_until_the_record_of_its_source_fits() {
    budget::reserve(2);
    let [source, target] = &[(); 2].map(|()| OneNode::start(""));
    source.put("/kv/app/k", b"2");
    target.put("/kv/app/k", b"1");
    wait_until("quotas can be set", || kv_at(target.port(), "quota set app/ 300").code == Some(0));
    let line = format!("-p {} mirror 127.0.0.1:{} --prefix app/", source.port(), target.port());
    let mirror = spawn_kv(&Vec::from_iter(line.split(' ')));
    let has_copied = || target.get("/kv/app/k").text() == "2";
    wait_until("it tries again", || 1 < mirror.log().matches("its quota").count() || has_copied());
    assert!(!has_copied(), "{}", mirror.log());
    kv_ok(target.port(), "quota set app/ 520", "");
    wait_until("the key arrives", has_copied);
    assert!(kv_ok(target.port(), "list --keys", "").text().contains(".kv-mirror/from-"));
}
