//! Clients that misuse HTTP/2 and gRPC. The node must refuse them, keep its memory bounded, and go
//! on serving other clients.
//!
//! `YQ==` in the requests is the key `a` in base64. A gRPC message begins with five bytes: a flag
//! for compression, and the length as a big-endian `u32`.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use kv_proto::encoding::Encoding;
use kv_proto::{RangeRequest, WatchRequest};
use serde_json::json;

use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::etcd::{GrpcClient, message_from_json};
use crate::support::frames::{
    CONTINUATION, DATA, HEADERS, PING, SETTINGS, call_frames, frame, preface, reset_frame,
};
use crate::support::http::Request;
use crate::support::one_node::OneNode;
use crate::support::random::Random;
use crate::support::{TIMEOUT, wait_until};

/// Opens an HTTP/2 connection and sends `frames`, giving up if the node closes the connection or
/// stops reading. Does not read any response.
fn connect_and_send(port: u16, frames: &[u8]) -> TcpStream {
    let mut connection = TcpStream::connect(("127.0.0.1", port)).unwrap();
    connection.set_write_timeout(Some(Duration::from_secs(1))).unwrap();
    let _ = connection.write_all(&[&preface(), frames].concat());
    connection
}

/// Runs only on Linux, because the memory metric exists only there.
#[cfg(target_os = "linux")]
#[test]
fn floods_stay_within_the_memory_limit_of_their_connection() {
    budget::run_alone();
    let mut cluster = Cluster::start(1, &[]);
    cluster.wait_leader();
    let port = cluster.ports()[0];
    let normal_client = GrpcClient::connect(port);
    normal_client.put("a", &vec![7; 1 << 20]);
    let metric = |name| cluster.call(0, &Request::get("/metrics")).metric(name);
    let get = Encoding::Grpc.encode(&message_from_json::<RangeRequest>(json!({ "key": "YQ==" })));
    let create = json!({ "create_request": { "key": "YQ==", "start_revision": 1 } });
    let watch = Encoding::Grpc.encode(&message_from_json::<WatchRequest>(create));
    let frames_for_streams = |count: u32, frames_of_stream: &dyn Fn(u32) -> Vec<u8>| {
        (0..count).flat_map(|n| frames_of_stream(2 * n + 1)).collect::<Vec<u8>>()
    };
    // A gRPC message header that announces about 6 MiB, without the message itself.
    let unfinished_put = call_frames(1, "KV/Put", &[0, 0, 99, 0, 0]);
    let mut random = Random::new(1);
    for (name, frames) in [
        (
            "half sent",
            frames_for_streams(20_000, &|id| call_frames(id, "KV/Put", &[0, 0, 99, 0, 0, 1])),
        ),
        ("pings", frame(PING, 0, 0, &[0; 8]).repeat(50_000)),
        ("settings", frame(SETTINGS, 0, 0, &[]).repeat(50_000)),
        ("empty frames", [&unfinished_put[..], &frame(DATA, 0, 1, &[]).repeat(500_000)].concat()),
        ("tiny frames", [&unfinished_put[..], &frame(DATA, 0, 1, &[0]).repeat(500_000)].concat()),
        (
            "endless headers",
            [
                frame(HEADERS, 0, 1, &[0x83]),
                frame(CONTINUATION, 0, 1, b"\0\x01a\x01b").repeat(500_000),
            ]
            .concat(),
        ),
        ("noise", (0..100_000).map(|_| random.next_u64() as u8).collect()),
        // The next three floods must come last, because they make the node allocate and free a lot
        // of memory. A later flood could reuse that memory, and the test would see no growth.
        ("unread values", frames_for_streams(1000, &|id| call_frames(id, "KV/Range", &get))),
        ("unread events", frames_for_streams(1000, &|id| call_frames(id, "Watch/Watch", &watch))),
        (
            "resets",
            frames_for_streams(20_000, &|id| {
                [call_frames(id, "KV/Range", &get), reset_frame(id)].concat()
            }),
        ),
    ] {
        let memory_before = metric("process_resident_memory_bytes");
        let connection = connect_and_send(port, &frames);
        if name == "unread values" {
            let refused = r#"kv_etcd_calls_total{method="KV/Range",code="Unavailable"}"#;
            wait_until("the limit is reached", || {
                cluster.call(0, &Request::get("/metrics")).text().contains(refused)
            });
        } else if name == "unread events" {
            wait_until("the watches have begun", || 0 < metric("kv_watchers"));
        }
        let mut peak_memory = memory_before;
        for _ in 0..50 {
            normal_client.put("b", b"1");
            peak_memory = peak_memory.max(metric("process_resident_memory_bytes"));
        }
        println!("{name}: {} MiB more", (peak_memory - memory_before) >> 20);
        let growth_mib_max = if name.starts_with("unread") || name == "resets" { 192 } else { 24 };
        assert!(peak_memory - memory_before < growth_mib_max << 20, "{name}");
        drop(connection);
    }
    wait_until("the watches have ended", || metric("kv_watchers") == 0);
}

#[test]
fn a_connection_without_calls_is_closed() {
    let node = OneNode::start_with("", |config| {
        config.http.idle_timeout = Duration::from_secs(4);
        config.http.header_timeout = Duration::from_secs(1);
    });
    let grpc = GrpcClient::connect(node.port());
    let mut watch = grpc.watch(json!({ "key": "YQ==" }));
    let mut idle = connect_and_send(node.port(), &[]);
    idle.set_read_timeout(Some(TIMEOUT)).unwrap();
    idle.read_to_end(&mut Vec::new()).expect("the node closes the connection");
    grpc.put("a", b"1");
    assert_eq!(grpc.next_response(&mut watch).events.len(), 1);
}

/// Regression: a short response used to wait forever if the client's flow-control window was zero.
#[test]
fn a_call_ends_if_the_flow_control_window_of_its_client_stays_zero() {
    let node = OneNode::start_with("", |config| config.http.write_timeout = Duration::from_secs(1));
    let window_of_zero = frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]);
    let get = Encoding::Grpc.encode(&message_from_json::<RangeRequest>(json!({ "key": "YQ==" })));
    let _connection =
        connect_and_send(node.port(), &[window_of_zero, call_frames(1, "KV/Range", &get)].concat());
    let ended_call_metric = r#"kv_etcd_calls_total{method="KV/Range",code="Unavailable"} 1"#;
    wait_until("the call has ended", || node.get("/metrics").text().contains(ended_call_metric));
}
