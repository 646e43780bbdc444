//! Each part of a node stays within its share of the memory. With a small quota, the limit is
//! 512 MiB.

use std::fs;
use std::process::Command;

use crate::support::cgroup::MemoryLimit;
use crate::support::cluster::Cluster;
use crate::support::http::{Connection, Request};
use crate::support::kv::kv_ok;
use crate::support::no_write_timeout;
use crate::support::wait_until;

const MIB: usize = 1 << 20;

fn begin_get(port: u16, target: &str, accept: &str) -> Connection {
    let mut client = Connection::to_port(port);
    let request = format!("GET {target} HTTP/1.1\r\nhost: test\r\naccept: {accept}\r\n\r\n");
    client.send(request.as_bytes()).unwrap();
    client
}

/// Leaves the responses to `targets` unread while `write` replaces all values. Each must then break off if
/// `is_cancelled`, and else be whole.
fn check_stalled_readers(
    quota: &str,
    targets: &[&str],
    is_cancelled: bool,
    write: impl Fn(&Cluster, u8),
) {
    let mut cluster = Cluster::start(1, &[quota]);
    no_write_timeout::restart(&mut cluster, |_| Command::new("env"));
    let metric = |name| cluster.call(0, &Request::get("/metrics")).metric(name);
    write(&cluster, b'x');
    let readers = Vec::from_iter(targets.iter().map(|&target| {
        let accept = if target == "/kv" { "application/x-ndjson" } else { "*/*" };
        let mut client = begin_get(cluster.ports()[0], target, accept);
        let (_, headers) = client.read_head().unwrap();
        (target, client, headers)
    }));
    write(&cluster, b'y');
    let cancelled_count = if is_cancelled { targets.len() as u64 } else { 0 };
    wait_until("most old values have left the history", || {
        metric("kv_store_history_bytes") < 10 * MIB as u64
            && metric("kv_memory_cancelled_readers_total") == cancelled_count
    });
    for (target, mut client, headers) in readers {
        let is_whole = client.read_body(&headers).map(|body| 20 * MIB <= body.len());
        assert_eq!(is_whole.ok(), (!is_cancelled).then_some(true), "{target}");
    }
    wait_until("nothing is pinned", || metric("kv_memory_used_bytes{part=\"pinned\"}") == 0);
}

#[test]
fn stalled_readers_of_an_overwritten_value_in_a_file_can_finish() {
    check_stalled_readers("--quota=21MiB", &["/kv", "/backup", "/kv/a"], false, |cluster, byte| {
        cluster.put(0, "/kv/a?timeout=1m", &vec![byte; 20 * MIB]);
        // The history always keeps its last change.
        cluster.put(0, "/kv/b", b"");
    });
}

/// Values below 1 KiB stay in memory. Readers may pin 16 MiB of them, and the unused 9 MiB of the quota.
#[test]
fn stalled_readers_of_overwritten_values_in_memory_are_cancelled() {
    check_stalled_readers("--quota=64MiB", &["/kv", "/backup"], true, |cluster, byte| {
        let value = char::from(byte).to_string().repeat(1000);
        let lines = String::from_iter((0..48_000).map(|key| format!("{key}\t{value}\n")));
        kv_ok(cluster.ports()[0], "--timeout 1m import -", &lines);
    });
}

/// Parsed whole, such a body would take ten times its size.
#[test]
fn a_body_that_would_expand_is_refused_within_the_memory_limit() {
    let limit = MemoryLimit::new(320 * MIB);
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_node_with_wrapper(0, limit.wrapper());
    cluster.settle();
    for (method, path, start, unit, end, why) in [
        ("POST", "/txn", r#"{"success":["#, r#"{"get":{"key":"a"}},"#, "0]}", "at most 8 MiB"),
        ("POST", "/txn", r#"{"success":""#, "\x7f", r#""}"#, "more than 64 KiB"),
        ("PUT", "/api/v1/kv/a", r#"{""#, "x", r#"":1}"#, "more than 64 KiB"),
    ] {
        let body = [start, &unit.repeat(32 * MIB / unit.len()), end].concat();
        let request = Request { method, target: path, headers: &[], body: body.as_bytes() };
        let response = cluster.call(0, &request);
        assert!(
            response.status == 400 && response.text().contains(why),
            "{:.300}",
            response.text()
        );
    }
}

/// The leader has room, but no majority has.
#[test]
fn while_snapshots_fail_the_log_keeps_its_share_and_deletes_work() {
    let limits = [(); 3].map(|()| MemoryLimit::new(512 * MIB));
    let mut cluster = Cluster::prepare(3, &["--quota=128MiB"]);
    (0..3).for_each(|i| cluster.spawn_node_with_wrapper(i, limits[i].wrapper()));
    let leader = cluster.settle();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    // No folder can be made where a file has its name.
    let obstacles = followers.map(|i| cluster.node_setup_mut(i).data_dir.join("values"));
    obstacles.iter().for_each(|path| fs::write(path, "").unwrap());
    let status = |request: Request<'_>| cluster.call(leader, &request).status;
    assert!(status(Request::post("/leases?timeout=1m", br#"{"ttl":"1h","id":7}"#)) < 300);
    let put = |key: u8| status(Request::put(&format!("/kv/{key}?timeout=1m"), &vec![key; MIB]));
    assert_eq!((0..72).map(put).find(|status| *status != 201), Some(507));
    for i in followers {
        let metrics = cluster.call(i, &Request::get("/metrics"));
        assert!(metrics.metric("kv_memory_used_bytes{part=\"log\"}") <= 64 << 20);
    }
    let warns =
        |i| cluster.call(i, &Request::get("/health")).text().contains(r#""code":"log-full""#);
    assert!(followers.into_iter().any(warns));
    assert_eq!(status(Request::new("DELETE", "/kv/0?timeout=1m")), 200);
    assert!(status(Request::new("DELETE", "/leases/7?timeout=1m")) < 300);

    for (i, obstacle) in followers.into_iter().zip(obstacles) {
        fs::remove_file(obstacle).unwrap();
        cluster.call(i, &Request::post("/cluster/snapshot", b""));
    }
    wait_until("writes are accepted again", || put(0) == 201);
}
