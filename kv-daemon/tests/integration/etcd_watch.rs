//! Watches of etcd's API: one response per revision, fragments (a revision split over several
//! responses), progress, compaction, and how streams end.

use kv_proto::status::Status;
use kv_proto::{WatchRequest, WatchResponse};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::etcd::{Grpc, base64, message, post};
use crate::support::one_node::OneNode;
use crate::support::wait_until;

fn request(json: Value) -> WatchRequest {
    message(json)
}

fn revisions(response: &WatchResponse) -> Vec<i64> {
    response.events.iter().map(|it| it.kv.as_ref().unwrap().mod_revision).collect()
}

#[test]
fn a_revision_spans_several_responses_only_if_fragments_are_requested() {
    let node = OneNode::start("");
    let grpc = Grpc::to(node.port());
    // A watch reads 1,000 changes at a time, so some of these revisions span several reads.
    let sizes = [1, 700, 700, 2500, 1];
    for size in sizes {
        let put = |n: usize| json!({ "request_put": { "key": base64(n.to_string()) } });
        post(node.port(), "kv/txn", json!({ "success": (0..size).map(put).collect::<Vec<_>>() }));
    }
    let expected: Vec<i64> = (2..).zip(sizes).flat_map(|(it, size)| vec![it; size]).collect();
    for fragment in [false, true] {
        let mut watch =
            grpc.watch(json!({ "range_end": "AA==", "start_revision": 1, "fragment": fragment }));
        watch.send(&request(json!({ "progress_request": {} })));
        let (mut seen, mut has_fragments) = (Vec::new(), false);
        while seen.len() < expected.len() {
            let response = grpc.next(&mut watch);
            assert_eq!(response.watch_id, 0, "the progress response must come after all events");
            seen.extend(revisions(&response));
            assert!(response.fragment || expected.get(seen.len()) != seen.last());
            has_fragments |= response.fragment;
        }
        assert!(seen == expected && has_fragments == fragment);
        let progress = grpc.next(&mut watch);
        assert_eq!((progress.watch_id, progress.header.unwrap().revision), (-1, 6));
    }
}

#[test]
fn one_stream_has_many_watches() {
    let node = OneNode::start("");
    let (grpc, key) = (Grpc::to(node.port()), base64("a"));
    let mut stream = grpc.watch(json!({ "key": key, "filters": ["NOPUT"], "prev_kv": true }));
    for (wanted, id) in [(1, 1), (0, 2), (1, -1)] {
        let create = json!({ "key": key, "watch_id": wanted, "filters": ["NODELETE"] });
        stream.send(&request(json!({ "create_request": create })));
        let response = grpc.next(&mut stream);
        assert_eq!((response.created, response.watch_id, response.canceled), (true, id, id == -1));
    }
    stream.send(&request(json!({ "cancel_request": { "watch_id": 1 } })));
    assert!(grpc.next(&mut stream).canceled);
    grpc.put("a", b"1");
    assert_eq!(grpc.next(&mut stream).watch_id, 2);
    post(node.port(), "kv/deleterange", json!({ "key": key }));
    let deleted = grpc.next(&mut stream);
    assert_eq!((deleted.watch_id, revisions(&deleted)), (0, vec![3]));
    assert_eq!(deleted.events[0].prev_kv.as_ref().unwrap().value, "1");

    let quiet_watch = grpc.next(&mut grpc.watch(json!({ "key": key, "progress_notify": true })));
    assert_eq!((revisions(&quiet_watch), quiet_watch.header.unwrap().revision), (vec![], 3));
}

#[test]
fn compaction_only_ends_watches_that_lose_events() {
    let node = OneNode::start("");
    let grpc = Grpc::to(node.port());
    let [mut quiet_watch, mut busy_watch] =
        ["a", "b"].map(|key| grpc.watch(json!({ "key": base64(key) })));
    for _ in 0..3 {
        grpc.put("b", b"");
        grpc.next(&mut busy_watch);
    }
    post(node.port(), "kv/compaction", json!({ "revision": 4 }));
    grpc.put("a", b"");
    assert_eq!(revisions(&grpc.next(&mut quiet_watch)), [5]);
    let from = |start: u64| {
        grpc.next(&mut grpc.watch(json!({ "key": base64("b"), "start_revision": start })))
    };
    assert_eq!(revisions(&from(4)), [4]);
    assert_eq!((from(3).canceled, from(3).compact_revision), (true, 4));
}

#[test]
fn a_watch_as_json_has_one_chunk_per_response_and_ends_with_its_client() {
    let node = OneNode::start("");
    node.put("/kv/a", &[7; 200_000]);
    let body = r#"{"create_request":{"key":"YQ==","start_revision":"1"}}"#;
    let mut connection = node.connect();
    let head = format!("POST /v3beta/watch HTTP/1.1\r\nhost: x\r\ncontent-length: {}", body.len());
    connection.send(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
    connection.read_head().unwrap();
    let mut next = || serde_json::from_slice::<Value>(&connection.read_chunk().unwrap()).unwrap();
    assert_eq!(next()["result"]["created"], true);
    assert_eq!(next()["result"]["events"][0]["kv"]["value"], base64([7; 200_000]));
    assert_eq!(node.get("/metrics").metric("kv_watchers"), 1);
    drop(connection);
    wait_until("the watch has ended", || node.get("/metrics").metric("kv_watchers") == 0);
}

#[test]
fn streams_end_when_there_is_no_leader() {
    let mut cluster = Cluster::start(3, &[]);
    let follower = (cluster.wait_leader() + 1) % 3;
    let mut grpc = Grpc::to(cluster.ports()[follower]);
    grpc.channel.metadata.insert("hasleader", "true".parse().unwrap());
    let streams = [grpc.open("Lease/LeaseKeepAlive"), grpc.watch(json!({}))];
    let term = cluster.health(follower).unwrap().term;
    cluster.kill((follower + 2) % 3);
    // A new watch survives an election, even if the watch is created during the election.
    wait_until("there is a new leader", || {
        grpc.watch(json!({ "start_revision": 1 }));
        cluster.health(follower).is_some_and(|it| term < it.term && it.leader.is_some())
    });
    cluster.kill((follower + 1) % 3);
    for mut stream in streams {
        assert_eq!(grpc.wait(stream.receive::<WatchResponse>()), Err(Status::NO_LEADER));
    }
    let read = |stale: bool| {
        post(cluster.ports()[follower], "kv/range", json!({ "key": "YQ==", "serializable": stale }))
    };
    assert_eq!(read(true)["header"]["revision"], "1");
    assert_eq!(read(false)["code"], 14);
}

#[test]
fn fragments_need_no_memory_beyond_that_of_their_watch() {
    let node = OneNode::start_with("", |config| config.http.bodies_bytes_max = 1 << 20);
    let put = |n: usize| json!({ "put": { "key": n.to_string(), "value": "" } });
    let body = json!({ "success": (0..2500).map(put).collect::<Vec<_>>() }).to_string();
    assert_eq!(node.ask("POST", "/txn", &[], body.as_bytes()).status, 200);
    let grpc = Grpc::to(node.port());
    let mut watch =
        grpc.watch(json!({ "range_end": "AA==", "start_revision": 1, "fragment": true }));
    assert_eq!([(); 2].map(|()| grpc.next(&mut watch).fragment), [true, false]);
}

#[test]
fn too_many_watches_leave_memory_for_other_calls() {
    let node = OneNode::start("");
    let grpc = Grpc::to(node.port());
    let create = json!({ "key": base64([7; 4000]), "start_revision": 1 });
    let (mut stream, create) =
        (grpc.watch(create.clone()), request(json!({ "create_request": create })));
    let is_refused = |_| {
        stream.send(&create);
        grpc.next(&mut stream).canceled
    };
    assert!((0..4000).any(is_refused));
    grpc.put("a", b"1");
}
