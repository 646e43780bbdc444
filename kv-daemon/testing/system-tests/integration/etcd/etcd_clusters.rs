//! etcd's API with several nodes or clusters.

use kv_proto::WatchResponse;
use kv_proto::status::Status;
use serde_json::json;

use crate::support::budget;
use crate::support::cluster::{Cluster, SHORT_ELECTION_TIMEOUT};
use crate::support::dev::DevDir;
use crate::support::etcd::{GrpcClient, base64, post_json};
use crate::support::http::Request;
use crate::support::kv::kv;
use crate::support::wait_until;

#[test]
fn single_keys_reach_their_cluster_and_ranges_need_a_tag() {
    let dir = DevDir::new();
    let port = dir.up(2, 1)[0];
    // The part of a key in braces is its hash tag. Keys with the same tag are in the same cluster.
    // For example, the range from `{7}/` to `{7}0` holds the keys that begin with `{7}/`.
    for number in 0..16 {
        let [key, end] = ["/", "0"].map(|suffix| base64(format!("{{{number}}}{suffix}")));
        post_json(port, "kv/put", json!({ "key": key }));
        assert_eq!(post_json(port, "kv/range", json!({ "key": key }))["count"], "1");
        assert_eq!(
            post_json(port, "kv/range", json!({ "key": key, "range_end": end }))["count"],
            "1"
        );
    }
    for path in ["kv/range", "kv/deleterange"] {
        let answer = post_json(port, path, json!({ "key": "AA==", "range_end": "AA==" }));
        assert!(answer["error"].as_str().unwrap().contains("span the clusters"), "{answer}");
    }
    let over_grpc =
        |line: &str| kv(&Vec::from_iter(format!("-p {port} --protocol grpc {line}").split(' ')));
    assert_eq!(over_grpc("list --all --keys").text().lines().count(), 16);
    assert_eq!(over_grpc("delete { --prefix --format json").json()["deleted"], 16);
}

#[test]
fn streams_end_when_there_is_no_leader() {
    // The first election must end before the streams give up, which they do after 3 s.
    budget::run_alone();
    let mut cluster = Cluster::start(3, SHORT_ELECTION_TIMEOUT);
    let follower = (cluster.wait_leader() + 1) % 3;
    let term = cluster.health(follower).unwrap().term;
    let mut grpc = GrpcClient::connect(cluster.ports()[follower]);
    grpc.channel.metadata.insert("hasleader", "true".parse().unwrap());
    // The header `hasleader` asks the node to end these streams when it has no leader.
    let streams = [grpc.open_stream("Lease/LeaseKeepAlive"), grpc.watch(json!({}))];
    cluster.kill((follower + 2) % 3);
    // A new watch survives an election, even if the watch is created during the election.
    wait_until("there is a new leader", || {
        grpc.watch(json!({ "start_revision": 1 }));
        cluster.health(follower).is_some_and(|it| term < it.term && it.leader.is_some())
    });
    cluster.kill((follower + 1) % 3);
    for mut stream in streams {
        assert_eq!(grpc.block_on(stream.receive::<WatchResponse>()), Err(Status::NO_LEADER));
    }
    let read = |is_stale: bool| {
        post_json(
            cluster.ports()[follower],
            "kv/range",
            json!({ "key": "YQ==", "serializable": is_stale }),
        )
    };
    assert_eq!(read(true)["header"]["revision"], "1");
    // 14 is gRPC's status code `UNAVAILABLE`.
    assert_eq!(read(false)["code"], 14);
    // Over JSON, an error before the first message of a stream is its status.
    let watch = r#"{"create_request":{"key":"YQ=="}}"#;
    for (path, body) in
        [("lease/keepalive", r#"{"ID":7}"#), ("maintenance/snapshot", "{}"), ("watch", watch)]
    {
        let response =
            cluster.call(follower, &Request::post(&format!("/v3/{path}"), body.as_bytes()));
        let code = &response.json()["error"]["grpc_code"];
        assert_eq!((response.status, code), (503, &json!(14)), "{path}");
    }
}
