//! The largest allowed value is uploaded in chunks to one follower and read from another.
//! Meanwhile, small writes must succeed, and no election may be held.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::support::SetOnDrop;
use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::http::{Connection, Request};
use crate::support::random::Random;

const VALUE_BYTES_MAX: usize = 64 << 20;

#[test]
fn the_largest_value_passes_through_a_follower_while_small_writes_go_on() {
    budget::run_alone();
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.settle();
    let term = cluster.health(leader).expect("the node is running").term;
    let [upload_node, download_node] = cluster.others(leader)[..] else { panic!("three nodes") };
    let value = Random::new(64).bytes(VALUE_BYTES_MAX);
    let ports = cluster.ports();
    let is_transfer_done = AtomicBool::new(false);
    let small_write_count = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut connection = Connection::to_port(ports[leader]);
            let mut count = 0;
            while !is_transfer_done.load(Ordering::Relaxed) {
                let number = count.to_string();
                let put = Request::put("/kv/small?timeout=100s", number.as_bytes());
                let response = connection.call(&put).expect("the leader answers");
                assert!(matches!(response.status, 200 | 201), "{}", response.text());
                count += 1;
            }
            count
        });
        let stop_guard = SetOnDrop(&is_transfer_done);
        let mut connection = Connection::to_port(ports[upload_node]);
        connection.begin_chunked_put("/kv/large?timeout=100s").expect("the node listens");
        for chunk in value.chunks(256 << 10) {
            connection.send_chunk(chunk).expect("the node accepts the upload");
        }
        connection.send_chunk(b"").expect("the node accepts the upload");
        let response = connection.receive("PUT").expect("a response");
        assert_eq!(response.status, 201, "{}", response.text());

        let mut connection = Connection::to_port(ports[download_node]);
        let response =
            connection.call(&Request::get("/kv/large?timeout=100s")).expect("a response");
        assert_eq!(response.status, 200, "{}", response.text());
        assert!(
            response.body == value,
            "the value differs; {} of {} bytes",
            response.body.len(),
            value.len()
        );
        drop(stop_guard);
        writer.join().expect("all small writes succeed")
    });
    println!("{small_write_count} small writes during the upload");
    assert!(0 < small_write_count);
    for i in 0..3 {
        let health = cluster.wait_health(i, "is healthy", |health| health.http_status == 200);
        assert_eq!(health.term, term, "no election must be held: {health:?}");
    }

    // The value survives a restart of all nodes.
    cluster.kill_all();
    cluster.start_all();
    cluster.settle();
    let mut connection = Connection::to_port(ports[upload_node]);
    let response = connection.call(&Request::get("/kv/large?timeout=100s")).expect("a response");
    assert!(
        response.body == value,
        "the value differs; {} of {} bytes",
        response.body.len(),
        value.len()
    );
}
