//! A read that is forwarded to another cluster gets the same response as at that cluster.

use crate::support::http::Request;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};

#[test]
fn a_forwarded_read_has_the_headers_of_the_owner() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let sharded = ShardedClusters::start(layout);
    let grant = Request::post("/leases?key=leased", br#"{"ttl":"2h"}"#);
    let lease = &sharded.clusters[0].call(0, &grant).json()["id"];
    for target in ["/kv/timed?ttl=1h", &format!("/kv/leased?lease={lease}"), "/kv/permanent"] {
        sharded.clusters[0].put(0, target, b"1");
    }
    for (method, target, ttl_ms) in [
        ("GET", "/kv/timed", "3600000"),
        ("HEAD", "/kv/timed?stale", "3600000"),
        ("GET", "/api/v1/kv/leased", "7200000"),
        ("GET", "/kv/permanent", ""),
        ("GET", "/kv/missing", ""),
    ] {
        let [a, b] = [0, 1].map(|i| sharded.clusters[i].call(0, &Request::new(method, target)));
        for response in [&a, &b] {
            assert_eq!(response.header("kv-ttl-ms"), ttl_ms, "{target}");
            assert_ne!(response.header("kv-last-contact-ms").is_empty(), target.ends_with("stale"));
        }
        for name in ["etag", "kv-lease", "kv-revision", "kv-create-revision", "kv-version"] {
            assert_eq!(a.header(name), b.header(name), "{name} of {target}");
        }
    }
}
