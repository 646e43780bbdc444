//! Messages between two nodes over real sockets: a slow disk does not delay them, a killed peer is
//! noticed, and messages from outside the cluster are refused. `embedding.rs` checks the rules that all
//! transports share. The nodes have the real transport, and a fake Raft core (`core`) that records the
//! messages it receives. `message(from, to, id, body)` builds a message.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::BytesMut;
use kv_daemon::transport::{LocalNode, PeersConfig};
use raft_core::codec::encode_frame;
use raft_core::membership::Membership;
use raft_core::message::Body;
use raft_core::types::{ClusterId, Index, LogPosition, NodeId, Term};
use raft_core::values::ValueMessage;
use raft_core::write::SnapshotMeta;

use crate::support::peers::{
    CLUSTER, Node, answer_with_success, append, bind_listeners, heartbeat, membership_at, message,
    send_http, start_nodes, start_pair,
};
use crate::support::wait_until;

fn last_position() -> LogPosition {
    LogPosition::new(Index(5), Term(2))
}

/// Node 2 is new, and has no membership. The snapshot does not list its sender.
#[test]
fn values_travel_in_both_directions_while_a_chunk_waits_for_its_answer() {
    let listeners = bind_listeners(3);
    let membership = membership_at(&listeners);
    let nodes = Vec::from_iter(listeners.into_iter().zip(1..).map(|(listener, id)| {
        let known = if id == 2 { Membership::default() } else { membership.clone() };
        Node::start(NodeId(id), CLUSTER, listener, known, Box::new(|_| None))
    }));
    let membership =
        Membership::of_voters(membership.members().skip(1).map(|(id, it)| (id, it.clone())));
    let meta = SnapshotMeta { position: last_position(), membership, body_bytes: 9, digest: 1 };
    nodes[0].send(message(1, 2, 1, Body::InstallSnapshot { meta, offset: 0, data: "a".into() }));
    wait_until("the chunk arrives", || nodes[1].core.received_ids(|_| true) == [1]);

    let values = ValueMessage::Answer(vec![vec![7; 1 << 20].into()]).encode();
    for (from, to) in [(2, 1), (2, 3), (1, 2)] {
        (1..=4).for_each(|id| nodes[from as usize - 1].send(message(from, to, id, values.clone())));
        wait_until("the values arrive", || {
            nodes[to as usize - 1].core.received_ids(|body| *body == values) == [1, 2, 3, 4]
        });
    }
}

/// One disk sync of the follower takes very long. The follower must still receive entries.
/// Otherwise every linearizable read at the follower would wait for the disk.
#[test]
fn appends_are_received_during_a_slow_sync() {
    let (leader, follower) = start_pair();
    leader.open_streams_to(&follower);
    let (sync_releaser, held_sync) = std::sync::mpsc::channel();
    *follower.core.sync_gate.lock().expect("not poisoned") = Some(held_sync);
    leader.send(message(1, 2, 1, append(1, 10)));
    let has_received = |id: u64| follower.core.received_ids(|_| true).contains(&id);
    wait_until("the first append has arrived", || has_received(1));
    let mut round = 0;
    for id in 2..=5 {
        leader.send(message(1, 2, id, append(id, 10)));
        wait_until("the next append has arrived too", || {
            round += 1;
            leader.send(message(1, 2, 1000 + round, heartbeat(round)));
            has_received(id)
        });
    }
    drop(sync_releaser);
    leader.send(message(1, 2, 6, append(6, 10)));
    wait_until("appends arrive after the sync", || has_received(6));
    let appends = follower.core.received_ids(|body| matches!(body, Body::Append { .. }));
    assert_eq!(appends, [1, 2, 3, 4, 5, 6]);
}

/// Otherwise the leader would take a hung disk for a link that loses its appends.
#[test]
fn a_stream_that_opens_during_a_sync_is_read() {
    let mut nodes = start_nodes(3, |_| Box::new(answer_with_success));
    let follower = nodes.remove(1);
    nodes[0].open_streams_to(&follower);
    let (sync_releaser, held_sync) = std::sync::mpsc::channel();
    *follower.core.sync_gate.lock().expect("not poisoned") = Some(held_sync);
    let deliver = |sender: usize, from: u64, id: u64| {
        wait_until("the append has arrived", || {
            nodes[sender].send(message(from, 2, id, append(id, 10)));
            follower.core.received_ids(|_| true).contains(&id)
        });
    };
    deliver(0, 1, 1);
    wait_until("the sync has begun", || follower.core.sync_gate.lock().unwrap().is_none());
    deliver(1, 3, 2);
    drop(sync_releaser);

    // The log thread reads the next stream.
    let (_, held_sync) = std::sync::mpsc::channel();
    *follower.core.sync_gate.lock().expect("not poisoned") = Some(held_sync);
    wait_until("the log thread reads again", || {
        nodes[1].send(message(3, 2, 3, append(3, 10)));
        follower.core.sync_gate.lock().expect("not poisoned").is_none()
    });
}

/// The leader's core is told that a follower was killed, and the leader reconnects when the
/// follower is back.
#[test]
fn a_killed_follower_is_reported_and_reconnected_when_it_is_back() {
    let (leader, mut follower) = start_pair();
    leader.open_streams_to(&follower);
    leader.send(message(1, 2, 1, append(1, 10)));
    leader.send(message(1, 2, 2, heartbeat(1)));
    wait_until("both are answered", || leader.core.received_ids(Body::is_reply).len() == 2);
    follower.kill();
    wait_until("the leader reports the follower as gone", || {
        leader.core.down_peers.lock().expect("not poisoned").contains(&NodeId(2))
    });
    assert_eq!(leader.peers.stats()[0].is_up, Some(false));

    let port = follower.address.rsplit(':').next().expect("a port").to_owned();
    let mut listener = None;
    wait_until("the port is free again", || {
        listener = std::net::TcpListener::bind(format!("127.0.0.1:{port}")).ok();
        listener.is_some()
    });
    let restarted = Node::start(
        NodeId(2),
        CLUSTER,
        listener.expect("the port was bound"),
        follower.core.membership(),
        Box::new(answer_with_success),
    );
    let mut id = 10;
    wait_until("messages arrive again", || {
        id += 1;
        leader.send(message(1, 2, id, append(id, 10)));
        leader.send(message(1, 2, 1000 + id, heartbeat(id)));
        let kinds: BTreeSet<&str> =
            restarted.core.received_bodies().iter().map(Body::kind).collect();
        kinds.len() == 2
    });
    wait_until("the follower counts as up", || leader.peers.stats()[0].is_up == Some(true));
}

#[test]
fn messages_of_another_cluster_or_for_another_node_are_refused_with_409() {
    let (one, _two) = start_pair();
    let request_head = |from: &str, to: &str, cluster: &str, protocol: &str| {
        format!(
            "POST /raft/heartbeat HTTP/1.1\nkv-from: {from}\nkv-to: {to}\nkv-cluster: {cluster}\n\
             kv-protocol: {protocol}"
        )
    };
    for (head, expected_text) in [
        (request_head("1", "1", "c1", "3"), "copies of one data directory"),
        (request_head("2", "7", "c1", "3"), "the message is for node n7"),
        (request_head("2", "1", "c2", "3"), "00000000000000c2"),
        (request_head("2", "1", "c1", "1"), "protocol 1"),
    ] {
        let (status, text) = send_http(&one.address, &head, b"");
        assert_eq!(status, 409, "{text}");
        assert!(
            text.contains(expected_text) && text.contains("application/problem+json"),
            "{text}"
        );
    }
    // If a request has no `kv-` headers, the node checks the cluster and the recipient that are
    // named in the frame (the encoded message).
    for (cluster, from, to) in [(CLUSTER, 2, 7), (ClusterId(2), 2, 1)] {
        let mut frame = BytesMut::new();
        encode_frame(cluster, &message(from, to, 1, heartbeat(1)), &mut frame);
        let (status, text) = send_http(&one.address, "POST /raft/heartbeat HTTP/1.1", &frame);
        assert_eq!(status, 409, "{text}");
        let mut frame = BytesMut::new();
        encode_frame(cluster, &message(from, to, 1, append(1, 1)), &mut frame);
        let (status, text) = send_http(&one.address, "POST /raft/append-entries HTTP/1.1", &frame);
        assert_eq!(status, 409, "{text}");
    }
    assert!(one.core.received_bodies().is_empty(), "a refused message has reached the Raft core");
}

#[test]
fn single_http_requests_are_answered() {
    let (one, _two) = start_pair();
    let (status, text) = send_http(&one.address, "GET /raft/hello HTTP/1.1", b"");
    assert_eq!(status, 200);
    assert!(text.contains(r#""node_id":"0000000000000001""#), "{text}");
    assert!(text.contains(r#""state":"formed","cluster":"00000000000000c1""#), "{text}");

    let json_head_suffix = "HTTP/1.1\ncontent-type: application/json";
    let vote_request = br#"{"from":"2","term":3,"id":4,"last":{"index":5,"term":2}}"#;
    for kind in ["pre-vote", "request-vote"] {
        let (status, text) =
            send_http(&one.address, &format!("POST /raft/{kind} {json_head_suffix}"), vote_request);
        assert_eq!(status, 200, "{text}");
        assert!(text.ends_with(r#"{"from":"0000000000000001","term":3,"id":4,"granted":true}"#));
    }

    let mut frame = BytesMut::new();
    encode_frame(CLUSTER, &message(2, 1, 8, append(1, 1000)), &mut frame);
    let (status, text) = send_http(&one.address, "POST /raft/append-entries HTTP/1.1", &frame);
    assert_eq!(status, 200, "{text}");
    assert_eq!(one.core.received_ids(|body| matches!(body, Body::Append { .. })), [8]);
}

#[test]
fn malformed_requests_are_refused_with_a_reason() {
    let (one, two) = start_pair();
    let mut frame = BytesMut::new();
    encode_frame(CLUSTER, &message(2, 1, 1, heartbeat(1)), &mut frame);
    let mut damaged = frame.clone();
    damaged[20] ^= 1;
    let mut reply_frame = BytesMut::new();
    let body = Body::VoteReply { granted: true };
    encode_frame(CLUSTER, &message(2, 1, 1, body), &mut reply_frame);
    let oversized_body = vec![0; 70 << 10];
    let json_head_suffix = "HTTP/1.1\ncontent-type: application/json";
    let cases: [(u16, String, &[u8], &str); 13] = [
        (400, "POST /raft/heartbeat HTTP/1.1".into(), b"", "exactly one frame"),
        (400, "POST /raft/heartbeat HTTP/1.1".into(), &damaged, "CRC"),
        (400, "POST /raft/read-index HTTP/1.1".into(), &frame, "a heartbeat was sent to"),
        (400, "POST /raft/request-vote HTTP/1.1".into(), &reply_frame, "a vote-reply was sent to"),
        (400, "POST /raft/append-entries HTTP/1.1".into(), b"\x05", "exactly one frame"),
        (400, "POST /raft/heartbeat HTTP/1.1\nkv-from: who".into(), &frame, "kv-from"),
        (400, format!("POST /raft/pre-vote {json_head_suffix}"), b"{}", "missing field"),
        (413, "POST /raft/heartbeat HTTP/1.1".into(), &oversized_body, "65536 bytes"),
        (404, "POST /raft/nothing HTTP/1.1".into(), b"", "/raft/nothing"),
        (405, "GET /raft/heartbeat HTTP/1.1".into(), b"", "allow: POST"),
        (405, "POST /raft/hello HTTP/1.1".into(), b"", "allow: GET"),
        (405, "POST /raft/log HTTP/1.1".into(), b"", "allow: GET"),
        (426, "GET /raft/log HTTP/1.1".into(), b"", "upgrade: kv-raft"),
    ];
    for (expected_status, head, body, expected_text) in cases {
        let (status, text) = send_http(&one.address, &head, body);
        assert_eq!(status, expected_status, "{head}: {text}");
        assert!(text.contains(expected_text), "{head}: {expected_text:?} is not in {text}");
    }
    assert!(one.core.received_bodies().is_empty(), "a refused message has reached the Raft core");
    two.open_streams_to(&one);
    two.send(message(2, 1, 5, heartbeat(1)));
    wait_until("the node still answers", || two.core.received_ids(Body::is_reply) == [5]);
}

/// The transport must flush a stream (a long-lived connection between two nodes) even if the last
/// message of a batch goes elsewhere. Here the core sends a batch of two answers: the first goes to
/// a stream, and the second is the response to a single HTTP request.
#[test]
fn an_answer_on_a_stream_is_sent_although_an_http_response_follows() {
    let nodes = start_nodes(2, |_| Box::new(|_| None));
    let (one, two) = (&nodes[0], &nodes[1]);
    two.open_streams_to(one);
    two.send(message(2, 1, 5, heartbeat(5)));
    let mut frame = BytesMut::new();
    encode_frame(CLUSTER, &message(2, 1, 9, heartbeat(9)), &mut frame);
    let address = one.address.clone();
    let http_request =
        std::thread::spawn(move || send_http(&address, "POST /raft/heartbeat HTTP/1.1", &frame).0);
    wait_until("both requests have arrived", || one.core.received_ids(|_| true).len() == 2);
    let reply = |round| {
        let [matched, received, applied] = [Index(0); 3];
        let body = Body::HeartbeatReply { round, matched, received, applied };
        message(1, 2, round, body)
    };
    one.send_batch(vec![reply(5), reply(9)]);
    wait_until("the first answer has arrived on its stream", || {
        two.core.received_ids(Body::is_reply) == [5]
    });
    assert_eq!(http_request.join().expect("no panic"), 200);
}

/// A request whose body never completes gets the status 408 (Request Timeout), so that the request
/// cannot hold resources forever.
#[test]
fn a_body_that_never_ends_is_refused_after_a_timeout() {
    use std::io::{Read, Write};
    let listeners = bind_listeners(1);
    let membership = membership_at(&listeners);
    let body_timeout = Duration::from_millis(200);
    let config = PeersConfig { body_timeout, ..PeersConfig::new(NodeId(1), CLUSTER) };
    let listener = listeners.into_iter().next().expect("there is one");
    let one = Node::start_with_config(config, listener, membership, Box::new(answer_with_success));
    for kind in ["heartbeat", "append-entries"] {
        let mut stream = one.connect();
        let head =
            format!("POST /raft/{kind} HTTP/1.1\r\nhost: t\r\ncontent-length: 9999\r\n\r\nx");
        stream.write_all(head.as_bytes()).expect("the node accepts the bytes");
        let mut status = [0; 12];
        stream.read_exact(&mut status).expect("the node responds");
        assert_eq!(&status, b"HTTP/1.1 408");
    }
}

/// Malformed data ends the stream it was sent on, and no other. Messages that precede the malformed
/// data are delivered.
#[test]
fn malformed_data_ends_only_its_own_stream() {
    use std::io::{Read, Write};
    let (one, two) = start_pair();
    let mut frame = BytesMut::new();
    encode_frame(CLUSTER, &message(2, 1, 1, append(1, 10)), &mut frame);
    let mut stream = one.connect();
    let head = "GET /raft/log HTTP/1.1\r\nhost: t\r\nkv-from: 2\r\n\
                connection: upgrade\r\nupgrade: kv-raft\r\n\r\n";
    stream.write_all(head.as_bytes()).expect("the node accepts the bytes");
    let mut response = [0; 12];
    stream.read_exact(&mut response).expect("the node responds");
    assert_eq!(&response, b"HTTP/1.1 101");
    stream.write_all(&[&frame[..], &[0xff; 64]].concat()).expect("the node accepts the bytes");
    let mut rest = Vec::new();
    // This read can fail: closing a connection with unread bytes resets it.
    let _ = stream.read_to_end(&mut rest);
    assert_eq!(one.core.received_ids(|body| matches!(body, Body::Append { .. })), [1]);
    two.open_streams_to(&one);
    two.send(message(2, 1, 5, append(5, 10)));
    wait_until("the node still answers", || two.core.received_ids(Body::is_reply) == [5]);
}
