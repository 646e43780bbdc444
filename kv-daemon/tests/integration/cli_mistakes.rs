//! What people type or hand to `kv` by habit is either taken, or refused with the way that works.

use std::fs;

use crate::support::daemon::Setup;
use crate::support::etcd::Etcd;
use crate::support::kv::{KvOutput, kv, new_token};
use crate::support::one_node::OneNode;
use crate::support::sandbox::Sandbox;

fn run(port: u16, line: &str) -> KvOutput {
    kv(&Vec::from_iter(format!("-p {port} {line}").split(' ')))
}

#[track_caller]
fn assert_refused(output: &KvOutput, advice: &str) {
    assert!(output.code != Some(0) && output.stderr.contains(advice), "{}", output.stderr);
}

#[test]
fn times_to_live_and_leases_are_taken_as_other_tools_write_them_and_are_shown() {
    let node = OneNode::start("");
    let meta = |flags: &str| {
        assert_eq!(run(node.port(), &format!("put k v {flags}")).code, Some(0), "{flags}");
        run(node.port(), "get k --meta --format json").json()
    };
    for (ttl, seconds) in [("7d", 604_800), ("1h30m", 5400), ("60", 60)] {
        assert_eq!(meta(&format!("--ttl {ttl}"))["ttl_ms"], seconds * 1000);
    }
    let id: u64 = run(node.port(), "lease grant 600").text().trim().parse().unwrap();
    for written in [id.to_string(), format!("{id:016x}"), format!("{id:#x}")] {
        let shown = meta(&format!("--lease {written}"));
        assert!(
            shown["lease"] == id && shown["ttl_ms"] == 600_000 && shown["left_ms"].is_u64(),
            "{shown}"
        );
        assert_eq!(node.get(&format!("/leases/{written}")).status, 200);
    }
}

#[test]
fn a_file_of_another_kind_is_named() {
    let (node, sandbox) = (OneNode::start(""), Sandbox::new());
    let path = |name: &str| sandbox.path(name).display().to_string();
    assert_eq!(run(node.port(), &format!("backup {}", path("backup"))).code, Some(0));
    assert_refused(&run(node.port(), &format!("import {}", path("backup"))), "--restore FILE");
    let zstd = &b"\x28\xb5\x2f\xfd\0\0\0\0\0\0\0\0"[..];
    for (name, contents, expected) in [
        ("app.yaml", &b"# settings\napp:\n  port: 80\n"[..], "YAML"),
        ("settings", b"color: blue\n", "YAML"),
        ("app.conf", b"[server]\nport = 80\n", "TOML or INI"),
        ("keys", b"<?xml version=\"1.0\"?>\n<a/>\n", "XML"),
        ("packed", zstd, "unzstd"),
    ] {
        fs::write(path(name), contents).unwrap();
        assert_refused(&run(node.port(), &format!("import {}", path(name))), expected);
    }
    assert_refused(&run(node.port(), &format!("backup verify {}", path("packed"))), "unzstd");
    let mut setup = Setup::new(sandbox.root(), "a", sandbox.reserve_port());
    setup.flags.push(format!("--restore={}", path("packed")));
    assert!(setup.run_until_exit().1.stderr().contains("unzstd"));
}

#[test]
fn each_attempt_to_restore_gets_the_steps() {
    for line in
        ["restore f", "backup restore f", "snapshot restore f", "serve --peers a:1,b:2 --restore f"]
    {
        assert_refused(&kv(&Vec::from_iter(line.split(' '))), "3. Start each other node");
    }
}

#[test]
fn a_refused_lock_names_the_prefix_that_it_needs() {
    let sandbox = Sandbox::new();
    let file = sandbox.path("tokens").display().to_string();
    let [app, lock] = [("a", "other/"), ("b", "locks/{app/x}/")]
        .map(|(name, prefix)| new_token(&file, name, &["--role", "write", "--prefix", prefix]));
    let node = OneNode::start(&format!("--auth-file {file}"));
    let lock_with = |token| run(node.port(), &format!("--token {token} lock app/x -- true"));
    assert_refused(&lock_with(app), "`locks/{app/x}/`");
    assert_eq!(lock_with(lock).code, Some(0));
}

#[test]
fn a_mirror_from_etcd_names_the_command_that_works() {
    let Some(etcd) = Etcd::start() else { return };
    let node = OneNode::start("");
    assert_refused(
        &run(etcd.port, &format!("mirror 127.0.0.1:{}", node.port())),
        "etcdctl make-mirror",
    );
}
