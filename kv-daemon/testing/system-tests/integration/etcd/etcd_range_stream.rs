//! `RangeStream` with the keys of other clusters.

use kv_proto::RangeResponse;
use kv_proto::status::Code;
use serde_json::{Value, json};

use crate::support::etcd::{GrpcClient, base64};
use crate::support::range_streams::{
    USED_BYTES, assert_all_have, begin, count_keys, read_all, request,
};
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::{budget, wait_until};

#[test]
fn the_keys_of_other_clusters_are_streamed_too() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 4 };
    let store = ShardedClusters::start(layout);
    let tags = [0, 1].map(|cluster| format!("k/{{{}}}", store.key_of(cluster, "")));
    store.write_keys(&Vec::from_iter((0..6).map(|n| format!("{}/{n}", tags[n % 2]))), 100_000);
    let mut grpc = GrpcClient::connect(store.port(0));
    let count = |grpc: &GrpcClient, options: Value| {
        let streamed = read_all(grpc, begin(grpc, &options)).map(|it| (it.count, it.kvs));
        let whole = grpc.call::<RangeResponse>("KV/Range", &request(&options));
        assert!(streamed == whole.map(|it| (it.count, it.kvs)), "{options}");
        streamed.map(|it| it.0).map_err(|it| it.code)
    };
    for tag in tags {
        let [key, end] = ["/", "0"].map(|it| base64(format!("{tag}{it}")));
        assert_eq!(count(&grpc, json!({ "key": key, "range_end": end })), Ok(3));
    }
    assert_eq!(count(&grpc, json!({})), Err(Code::FailedPrecondition));
    grpc.channel.metadata.insert("scatter", "true".parse().unwrap());
    assert_eq!(count(&grpc, json!({})), Ok(6));
}

#[test]
fn streams_from_another_cluster_wait_for_memory_too() {
    budget::run_alone();
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 4 };
    let store = ShardedClusters::start(layout);
    let [key, end] = ["/", "0"].map(|it| format!("k/{{{}}}{it}", store.key_of(1, "")));
    store.write_keys(&Vec::from_iter((0..7).map(|n| format!("{key}{n}"))), 1 << 20);
    let grpc = GrpcClient::connect(store.port(0));
    let options = json!({ "key": base64(&key), "range_end": base64(&end) });
    // They begin one by one, and the last ones find the 128 MiB of their connection taken.
    let calls = Vec::from_iter((1..=22).map(|count| {
        let call = begin(&grpc, &options);
        wait_until("the stream has its memory", || {
            assert_eq!(count_keys(&grpc, &key, &end), 7);
            (count * 7).min(128) << 20 <= store.get(0, "/metrics").metric(USED_BYTES)
        });
        call
    }));
    assert_all_have(&grpc, calls, 7);
}
