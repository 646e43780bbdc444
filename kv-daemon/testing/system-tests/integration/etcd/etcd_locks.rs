//! The services `Lock` and `Election`, on etcd and on raft-kv.

use std::thread;

use kv_proto::{LeaderRequest, LeaderResponse, LockRequest, LockResponse};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::etcd::{GrpcClient, base64, beside_etcd, post_json};
use crate::support::http::Connection;
use crate::support::one_node::OneNode;
use crate::support::wait_until;

fn with_leases(scenario: impl Fn(u16)) {
    let node = OneNode::start("");
    beside_etcd(node.port(), &[], |port| {
        for id in 10..14 {
            post_json(port, "lease/grant", json!({ "ID": id, "TTL": 3600 }));
        }
        scenario(port);
    });
}

fn wait_for_contenders(port: u16, count: &str) {
    let range = json!({ "key": base64("x/"), "range_end": base64("x0") });
    wait_until(count, || post_json(port, "kv/range", range.clone())["count"] == count);
}

fn lock(port: u16, lease: i64) -> Value {
    post_json(port, "lock/lock", json!({ "name": base64("x"), "lease": lease }))
}

#[test]
fn a_lock_goes_to_the_oldest_contender_whose_lease_lives() {
    with_leases(|port| {
        assert_eq!(lock(port, 9)["message"], "etcdserver: requested lease not found");
        assert_eq!(lock(port, 10)["key"], base64("x/a"));
        assert_eq!(lock(port, 10)["key"], base64("x/a"), "a retry");
        let [second, expired, last] = [(13, "2"), (12, "3"), (11, "4")].map(|(lease, count)| {
            let contender = thread::spawn(move || lock(port, lease));
            wait_for_contenders(port, count);
            contender
        });
        post_json(port, "lease/revoke", json!({ "ID": 12 }));
        let unlocked = post_json(port, "lock/unlock", json!({ "key": base64("x/a") }));
        let won = second.join().unwrap();
        assert_eq!((&won["key"], &won["header"]), (&json!(base64("x/d")), &unlocked["header"]));
        let revoked = post_json(port, "lease/revoke", json!({ "ID": 13 }));
        assert_eq!(last.join().unwrap()["header"], revoked["header"]);
        // Before 3.5, etcd gives the lock to this one too.
        let version = post_json(port, "maintenance/status", json!({}))["version"].to_string();
        let expired = expired.join().unwrap();
        assert!(expired["message"] == "mutex: session is expired" || version.starts_with("\"3.4."));
    });
}

#[test]
fn a_contender_that_goes_away_leaves_no_key() {
    with_leases(|port| {
        let grpc = GrpcClient::connect(port);
        let request = |lease| LockRequest { name: "x".into(), lease };
        let held: LockResponse = grpc.call("v3lockpb.Lock/Lock", &request(10)).unwrap();
        assert_eq!(held.key, "x/a");
        let (mut json_client, body) = (Connection::to_port(port), r#"{"name":"eA==","lease":11}"#);
        let head =
            format!("POST /v3/lock/lock HTTP/1.1\r\nHost: a\r\nContent-Length: {}", body.len());
        json_client.send(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
        grpc.block_on(async {
            let request = request(12);
            tokio::select! {
                won = grpc.channel.call::<LockResponse>("v3lockpb.Lock/Lock", &request) => panic!("{won:?}"),
                waited = tokio::task::spawn_blocking(move || wait_for_contenders(port, "3")) => waited.unwrap(),
            }
        });
        // The client sends its reset with the next call.
        grpc.put("other", b"");
        wait_for_contenders(port, "2");
        drop(json_client);
        wait_for_contenders(port, "1");
    });
}

#[test]
fn an_election_is_observed_from_leader_to_leader() {
    with_leases(|port| {
        let call = move |method: &str, body| post_json(port, &format!("election/{method}"), body);
        let campaign = move |lease: i64, value: &str| {
            call("campaign", json!({ "name": "eA==", "lease": lease, "value": base64(value) }))
        };
        assert_eq!(call("leader", json!({ "name": "eA==" }))["message"], "election: no leader");
        let leader = campaign(10, "first")["leader"].take();
        assert_eq!(
            leader,
            json!({ "name": "eA==", "key": base64("x/a"), "rev": "2", "lease": "10" })
        );
        let grpc = GrpcClient::connect(port);
        let mut observer = grpc.open_stream("v3electionpb.Election/Observe");
        observer.send(&LeaderRequest { name: "x".into() });
        observer.send_bytes(Default::default(), true);
        let mut observed = || {
            grpc.block_on(observer.receive::<LeaderResponse>()).unwrap().unwrap().kv.unwrap().value
        };
        assert_eq!(observed(), "first");
        let next = thread::spawn(move || campaign(11, "next"));
        wait_for_contenders(port, "2");
        let proclamation = json!({ "leader": leader, "value": base64("changed") });
        call("proclaim", proclamation.clone());
        assert_eq!(observed(), "changed");
        call("resign", json!({ "leader": leader }));
        assert_eq!(next.join().unwrap()["leader"]["rev"], "3");
        assert_eq!(observed(), "next");
        assert_eq!(call("leader", json!({ "name": "eA==" }))["kv"]["value"], base64("next"));
        assert_eq!(call("proclaim", proclamation)["message"], "election: not leader");
        assert_eq!(call("resign", json!({}))["message"], "\"leader\" field must be provided");
    });
}

#[test]
fn a_stopping_node_lets_grpc_repeat_a_waiting_call() {
    let mut cluster = Cluster::start(3, &[]);
    let follower = (cluster.settle() + 1) % 3;
    let [port, other_port] = [follower, (follower + 1) % 3].map(|i| cluster.ports()[i]);
    lock(port, 0);
    let waiter = thread::spawn(move || {
        GrpcClient::connect(port)
            .call::<LockResponse>("v3lockpb.Lock/Lock", &LockRequest { name: "x".into(), lease: 0 })
    });
    wait_for_contenders(port, "2");
    cluster.stop(follower);
    let error = waiter.join().unwrap().unwrap_err();
    assert!(error.message.contains("refused stream"), "{error}");
    wait_for_contenders(other_port, "1");
}
