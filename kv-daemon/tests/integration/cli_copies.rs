//! Which keys `kv export`, `import` and `mirror` take, and which mirrors may run together.

use std::io::Write;

use tempfile::{NamedTempFile, TempDir};

use crate::support::kv::{KvOutput, kv_with_stdin, new_token, spawn_kv};
use crate::support::one_node::OneNode;
use crate::support::process::{Exit, Process};
use crate::support::{budget, wait_for, wait_until};

fn run(node: &OneNode, arguments: &[&str], stdin: &[u8]) -> KvOutput {
    let output = kv_with_stdin(&[&["-p", &node.port().to_string()], arguments].concat(), stdin);
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    output
}

fn start_mirror(source: &OneNode, target: &OneNode, flags: &[&str]) -> Process {
    let (source, target) = (source.port().to_string(), format!("127.0.0.1:{}", target.port()));
    spawn_kv(&[&["-p", &source, "mirror", &target], flags].concat())
}

/// Regression: every key with a name like a lock's was left out, silently.
#[test]
fn only_held_locks_are_left_out() {
    budget::reserve(2);
    let [source, target] = [(); 2].map(|()| OneNode::start(""));
    let lock = "/kv/locks/%7Ba%7D/0000000000000007";
    source.request("POST", "/leases", &[], br#"{"ttl":"1h","id":7}"#);
    source.put(&format!("{lock}?lease=7"), b"process 1");
    for key in ["locks/front-door/0123456789abcdef", ".kv-mirror/mine", "session?lease=7"] {
        source.put(&format!("/kv/{key}"), b"1");
    }
    let remarks = "3 keys; left out 1 lock";
    let export = run(&source, &["export"], b"");
    assert!(export.text().lines().count() == 3 && export.stderr.contains("1 lock"), "{export:?}");
    start_mirror(&source, &target, &["--include-expiring"]).wait_for_log_text(remarks);
    let all = source.request("GET", "/kv?ttl", &["Accept: application/x-ndjson"], b"");
    assert!(run(&target, &["import", "-"], &all.body).stderr.contains(remarks));

    let mut file = NamedTempFile::new().unwrap();
    file.write_all(b"locks/back-door\t1\n").unwrap();
    let import = run(
        &source,
        &["import", file.path().to_str().unwrap(), "--replace", "locks/", "--yes"],
        b"",
    );
    assert!(import.stderr.contains("deleted 1 key") && source.get(lock).status == 200);
}

#[test]
fn every_command_takes_every_key() {
    let node = OneNode::start("");
    for key in [".", "..", "{", r"\x2dv", r"\u{0}\n\xff", &r"\xfe".repeat(4096)] {
        let run = |arguments: &[&str]| run(&node, &[&["--escaped"], arguments].concat(), b"");
        run(&["put", key, r"\x00"]);
        run(&["cas", key, r"\x00", "1"]);
        run(&["incr", key]);
        assert_eq!(run(&["get", key]).text(), "2");
        let listed = run(&["list", key, "--start", key, "--end", &r"\xff".repeat(4096)]);
        assert_eq!(listed.text(), format!("{}\t2\n", key.replace(r"\x2d", "-")));
        assert!(
            run(&["watch", key, "--from", "1", "--count", "3"]).text().ends_with(listed.text())
        );
        let export = run(&["export", key]);
        assert!(run(&["delete", key]).stderr.starts_with("deleted"));
        self::run(&node, &["import", "-"], &export.stdout);
        assert!(run(&["delete", key, "--prefix"]).stderr.starts_with("deleted 1 key"));
    }
    assert_eq!(run(&node, &["shell"], b"put \xff \xfe\nget \xff\n").stdout, b"\xfe");
}

#[test]
fn a_value_may_be_too_large_for_grpc_and_for_a_variable() {
    let (node, value) = (OneNode::start(""), vec![b'x'; 10 << 20]);
    run(&node, &["--protocol", "grpc", "put", "large", "-"], &value);
    let script = "/bin/cat \"$KV_VALUE_FILE\"";
    let watch = ["watch", "--from", "1", "--count", "1", "--", "/bin/sh", "-c", script];
    assert!(run(&node, &watch, b"").stdout == value);
}

#[test]
fn a_pair_needs_only_tokens_for_its_prefix() {
    budget::reserve(2);
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("tokens").display().to_string();
    let [read, write] =
        ["read", "write"].map(|role| new_token(&file, role, &["--role", role, "--prefix", "app/"]));
    let nodes = [(); 2].map(|()| OneNode::start(&format!("--auth-file {file}")));
    let flags = ["--prefix", "app/", "--token", &read, "--dest-token", &write];
    let mirrors = [0, 1].map(|side| start_mirror(&nodes[side], &nodes[1 - side], &flags));
    mirrors.iter().for_each(|mirror| mirror.wait_for_log_text("wins conflicts"));
    let bearer = format!("Authorization: Bearer {write}");
    for side in [0, 1] {
        nodes[side].request("PUT", "/kv/app/k", &[&bearer], &[side as u8]);
        wait_until("the key is copied", || {
            nodes[1 - side].request("GET", "/kv/app/k", &[&bearer], b"").body == [side as u8]
        });
    }
}

#[test]
fn a_ring_and_overlapping_prefixes_are_refused() {
    budget::reserve(3);
    let [a, b, c] = &[(); 3].map(|()| OneNode::start(""));
    let mut ring = vec![start_mirror(a, b, &[]), start_mirror(b, c, &[])];
    a.put("/kv/k", b"1");
    wait_until("the key has passed both mirrors", || c.get("/kv/k").status == 200);
    start_mirror(b, a, &["--prefix", "app/"]).wait_for_log_text("the same --prefix");
    ring.push(start_mirror(c, a, &[]));
    let exit = wait_for("a mirror ends", || ring.iter_mut().find_map(Process::exit_status));
    assert!(exit == Exit::Code(2) && ring.iter().any(|it| it.log().contains("closes a ring")));
}
