//! Two nodes join a single node that already has data, while clients write to it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use crate::support::cluster::Cluster;
use crate::support::http::{Connection, Request};
use crate::support::kv::kv;
use crate::support::{SetOnDrop, TIMEOUT, wait_until};

const KEY_COUNT: usize = 2000;
const CLIENT_COUNT: usize = 8;

#[test]
fn two_nodes_join_a_single_node_that_has_data() {
    let mut cluster = Cluster::start_only_first(3);
    let port = cluster.ports()[0];
    // `kv bench` writes all keys before it starts to read.
    let bench = format!("-p {port} bench --keys {KEY_COUNT} --read-ratio 1 --seconds 0.1");
    let output = kv(&Vec::from_iter(bench.split(' ')));
    assert_eq!(output.code, Some(0), "{output:?}");
    wait_until("the keys are in a snapshot", || {
        cluster.call(0, &Request::post("/cluster/snapshot?timeout=60s", b"")).status == 200
    });

    let have_joined = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = SetOnDrop(&have_joined);
        for client in 0..CLIENT_COUNT {
            let have_joined = &have_joined;
            scope.spawn(move || write_until(have_joined, port, &format!("/kv/client/{client}")));
        }
        cluster.start_nodes([1, 2]);
        cluster.wait_voters(&[0, 1, 2]);
    });
    for i in [1, 2] {
        let count = cluster.get(i, "/kv?prefix=bench/&count");
        let count: serde_json::Value = serde_json::from_slice(&count).expect("JSON");
        assert_eq!(count["count"], KEY_COUNT, "node{} must have all keys", i + 1);
    }
}

/// The last write begins after `is_done` was set. No write may fail.
fn write_until(is_done: &AtomicBool, port: u16, path: &str) {
    let mut connection = Connection::open(port, TIMEOUT).expect("the node listens");
    let mut is_last = false;
    while !is_last {
        thread::sleep(Duration::from_millis(40));
        is_last = is_done.load(Ordering::SeqCst);
        let answer = connection.call(&Request::put(path, b"x"));
        assert!(answer.expect("a response").status < 300, "a write has failed");
    }
}
