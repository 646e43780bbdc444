//! Starts nodes with the snapshots of etcd.

use kv_proto::status::Status;
use serde_json::{Value, json};

use crate::support::backups::refusal_of;
use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::etcd::{Etcd, GrpcClient, base64, etcdctl, post_json};

fn prepare_from(etcd: &Etcd) -> Cluster {
    let mut cluster = Cluster::prepare(1, &[]);
    let file = cluster.sandbox.path("etcd.db").display().to_string();
    etcdctl(etcd.port, &format!("snapshot save {file}"));
    cluster.node_setup_mut(0).flags.push(format!("--restore={file}"));
    cluster
}

fn start(cluster: &mut Cluster, flag: &str) -> u16 {
    cluster.node_setup_mut(0).flags.push(flag.to_owned());
    cluster.start_node(0);
    cluster.ports()[0]
}

fn all_keys(port: u16, revision: i64) -> Value {
    let range = json!({ "key": "AA==", "range_end": "AA==", "revision": revision });
    let mut all = post_json(port, "kv/range", range);
    all["header"] = all["header"]["revision"].take();
    all
}

#[test]
fn keys_revisions_leases_and_the_last_changes_come_along() {
    budget::reserve(3);
    let Some(etcd) = Etcd::start() else { return };
    let mut empty = prepare_from(&etcd);
    assert_eq!(all_keys(start(&mut empty, "--no-ui"), 0), all_keys(etcd.port, 0));
    let grpc = GrpcClient::connect(etcd.port);
    for number in 0..900 {
        grpc.put(&format!("k{}", number % 400), &vec![number as u8; number * 7 % 5000]);
    }
    grpc.put("large", &[7; 700_000]);
    etcdctl(etcd.port, "del k1 --prefix");
    etcdctl(etcd.port, "compact 500");
    post_json(etcd.port, "lease/grant", json!({ "ID": i64::MAX.to_string(), "TTL": 3600 }));
    let last = json!({ "success": [
        { "request_put": { "key": base64("large"), "lease": i64::MAX.to_string() } },
        { "request_delete_range": { "key": base64("k3"), "range_end": base64("k31") } },
    ] });
    assert_eq!(post_json(etcd.port, "kv/txn", last)["header"]["revision"], "904");
    let watch_from = |port, revision: i64| {
        let grpc = GrpcClient::connect(port);
        let request = json!({ "key": "AA==", "range_end": "AA==", "start_revision": revision, "prev_kv": true });
        grpc.next_response(&mut grpc.watch(request))
    };

    for flag in ["--no-ui", "--max-level=10"] {
        let mut cluster = prepare_from(&etcd);
        let port = start(&mut cluster, flag);
        assert!(all_keys(port, 904) == all_keys(etcd.port, 904));
        assert_eq!(all_keys(port, 903)["error"], *Status::COMPACTED.message);
        assert!(watch_from(port, 904).events == watch_from(etcd.port, 904).events);
        assert_eq!(watch_from(port, 903).compact_revision, 904);
        assert!(etcdctl(port, "lease timetolive 7fffffffffffffff").contains("TTL(3600s)"));
        etcdctl(port, "lease revoke 7fffffffffffffff");
        assert_eq!(watch_from(port, 905).events[0].kv.as_ref().unwrap().key, "large");
    }

    // etcd has now forgotten the deletes of its last revision.
    etcdctl(etcd.port, "compact 904 --physical");
    let mut cluster = prepare_from(&etcd);
    let port = start(&mut cluster, "--no-ui");
    assert!(all_keys(port, 0)["kvs"] == all_keys(etcd.port, 0)["kvs"]);
    assert_eq!(watch_from(port, 904).compact_revision, 905);
}

#[test]
fn what_cannot_come_along_is_named_first() {
    let Some(etcd) = Etcd::start() else { return };
    etcdctl(etcd.port, "put a 1");
    etcdctl(etcd.port, &format!("put long{} 1", "g".repeat(5000)));
    let mut cluster = prepare_from(&etcd);
    let refusal = refusal_of(cluster.node_setup_mut(0));
    for text in ["left out: longgg", "--restore-partial"] {
        assert!(refusal.contains(text), "{refusal}");
    }
    assert_eq!(all_keys(start(&mut cluster, "--restore-partial"), 3)["count"], "1");
}
