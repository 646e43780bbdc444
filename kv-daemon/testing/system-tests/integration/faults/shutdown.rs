//! A node stops cleanly after SIGTERM, alone, as a leader, and without a majority. A leader
//! first transfers its leadership, and requests in progress are answered.

use std::io::{Write, pipe};
use std::net::TcpStream;
use std::thread;

use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::daemon::{Exit, Setup};
use crate::support::etcd::GrpcClient;
use crate::support::frames::{DATA, END_STREAM, Frames, KEY_A, call_frames, frame, preface};
use crate::support::http::{Connection, Request};
use crate::support::sandbox::Sandbox;
use crate::support::wait_until;
use kv_proto::WatchResponse;
use rustix::process::Signal;
use serde_json::json;

/// The signals are SIGTERM and SIGINT (which Ctrl-C sends).
#[test]
fn a_single_node_stops_after_either_signal_and_restarts_with_its_data() {
    let sandbox = Sandbox::new();
    let setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    for signal in [Signal::TERM, Signal::INT] {
        let mut daemon = setup.start();
        daemon.wait_ready();
        wait_until("the node prints an example request", || {
            daemon.stdout().contains("try: curl -X PUT http://")
        });
        if signal == Signal::INT {
            // This is the second run, so the value from the first run must still be there.
            assert_eq!(daemon.get("/kv/color").unwrap().text(), "blue");
        }
        daemon.put("/kv/color", b"blue");
        daemon.signal(signal);
        assert_eq!(daemon.wait(), Exit::Code(0), "{signal:?}");
    }
}

/// Regression: in the first second after a restart, a node used to report "ready" as soon as it
/// knew a leader, even before it had applied its log. Clients then got outdated answers, for
/// example "there is no shard map".
#[test]
fn restarted_nodes_are_ready_only_when_they_have_applied_their_logs() {
    budget::reserve(3);
    // A transaction with this many operations takes long to apply.
    let puts = (0..5_000).map(|key| json!({ "put": { "key": key.to_string(), "value": "x" } }));
    let body = json!({ "success": Vec::from_iter(puts) }).to_string();
    for node_count in [1, 3] {
        let mut cluster = Cluster::start(node_count, &[]);
        let leader = cluster.settle();
        for _ in 0..4 {
            let response =
                cluster.call(leader, &Request::post("/txn?timeout=100s", body.as_bytes()));
            assert_eq!(response.status, 200, "{}", response.text());
        }
        let revision = cluster.daemon(leader).health().unwrap()["revision"].clone();
        cluster.kill_all();
        cluster.spawn_all();
        wait_until("all nodes are ready", || {
            let health_reports = (0..node_count).filter_map(|i| cluster.daemon(i).health());
            let ready_reports = health_reports.filter(|health| health["status"] == "ok");
            ready_reports.inspect(|health| assert_eq!(health["revision"], revision)).count()
                == node_count
        });
    }
}

/// Writing to stderr blocks in this test, as it does after Ctrl-S in a terminal or when the program
/// at the other end of a pipe hangs.
#[test]
fn a_node_serves_and_stops_while_nobody_reads_its_log() {
    let (read_end, mut write_end) = pipe().expect("a pipe");
    let stderr = write_end.try_clone().expect("another handle");
    // This thread keeps the pipe full until the read end is closed.
    let filler_thread = thread::spawn(move || write_end.write_all(&vec![b'\n'; 16 << 20]));
    let sandbox = Sandbox::new();
    let setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    let mut daemon = setup.start_with_stderr(stderr);
    daemon.wait_ready();
    daemon.put("/kv/color", b"blue");
    assert_eq!(daemon.terminate(), Exit::Code(0));
    drop(read_end);
    assert!(filler_thread.join().expect("no panic").is_err(), "nobody has read the log");
}

#[test]
fn a_node_that_is_waiting_for_its_peers_stops() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.spawn_node(0);
    cluster.daemon(0).wait_alive();
    cluster.stop(0);
}

/// A stopping leader waits only about a second for its successor, and three seconds for requests in
/// progress, so the test runs alone.
#[test]
fn a_leader_transfers_leadership_and_completes_requests_before_it_exits() {
    budget::run_alone();
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.settle();
    let mut upload = begin_upload(&cluster, leader);
    let mut grpc = Frames::connect(cluster.ports()[leader]);
    let daemon = cluster.daemon(leader);
    daemon.signal(Signal::TERM);
    wait_until("the transfer has ended", || {
        let log = daemon.stderr();
        log.contains("is the new leader") || log.contains("no other node took over leadership")
    });
    // A client of gRPC need not wait for the node's first frame.
    grpc.send(
        &[preface(), call_frames(1, "KV/Put", KEY_A), frame(DATA, END_STREAM, 1, &[])].concat(),
    );
    // Send the rest of the value "blue", and the empty chunk that ends the body.
    let send_result = [&b"ue"[..], b""].iter().try_for_each(|chunk| upload.send_chunk(chunk));
    let answer = send_result.and_then(|()| upload.receive("PUT"));
    grpc.expect_response(1);
    drop((grpc, upload));
    assert_eq!(daemon.wait(), Exit::Code(0));
    let log = daemon.stderr();
    cluster.kill(leader);
    assert!(log.contains("is the new leader"), "{log}");
    assert!(!log.contains("requests are still in progress"), "{log}");
    let answer = answer.expect("a request in progress is answered");
    assert_eq!(answer.status, 201, "{}", answer.text());
    let new_leader = cluster.wait_leader();
    assert_eq!(cluster.get(new_leader, "/kv/color"), b"blue");
}

/// Otherwise a load balancer could bring the watch back to this node, again and again.
#[test]
fn a_watch_ends_only_after_the_port_is_closed() {
    let mut cluster = Cluster::start(1, &[]);
    let port = cluster.ports()[0];
    let grpc = GrpcClient::connect(port);
    let mut watch = grpc.watch(json!({ "key": "YQ==" }));
    cluster.daemon(0).signal(Signal::TERM);
    grpc.block_on(watch.receive::<WatchResponse>()).unwrap_err();
    TcpStream::connect(("127.0.0.1", port)).unwrap_err();
    drop((watch, grpc));
    assert_eq!(cluster.daemon(0).wait(), Exit::Code(0));
    cluster.kill(0);
}

#[test]
fn a_node_stops_although_its_peers_are_dead() {
    budget::run_alone();
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.settle();
    for follower in cluster.others(leader) {
        cluster.kill(follower);
    }
    // Send a write that cannot be committed.
    let mut upload = begin_upload(&cluster, leader);
    upload.send_chunk(b"").expect("the leader accepts the upload");
    assert_eq!(cluster.daemon(leader).terminate(), Exit::Code(0));
    let answer = upload.receive("PUT").expect("a request in progress is answered");
    assert!(matches!(answer.status, 503 | 504), "{} {}", answer.status, answer.text());
    let outcome = answer.json()["outcome"].as_str().map(str::to_owned);
    assert!(matches!(outcome.as_deref(), Some("unknown" | "not_applied")), "{}", answer.text());
}

/// Sends "bl" as the beginning of a value, and waits until the node works on that request.
fn begin_upload(cluster: &Cluster, i: usize) -> Connection {
    let mut upload = Connection::to_port(cluster.ports()[i]);
    upload.begin_chunked_put("/kv/color?timeout=100s").expect("the node accepts the upload");
    upload.send_chunk(b"bl").expect("the node accepts the upload");
    wait_until("the upload has started", || {
        // Two requests are in flight: the upload, and this request for the metrics.
        2 <= cluster.call(i, &Request::get("/metrics")).metric("kv_http_inflight")
    });
    upload
}
