//! The messages of `RangeStream` add up to the response of `Range`.

use kv_proto::status::{Code, Status};
use kv_proto::{RangeResponse, TxnRequest, TxnResponse};
use serde_json::json;

use crate::support::etcd::{GrpcClient, base64, message_from_json, post_json};
use crate::support::one_node::OneNode;
use crate::support::range_streams::{
    USED_BYTES, assert_all_have, begin, count_keys, read_all, receive, request,
};
use crate::support::rights::Caller;
use crate::support::{TIMEOUT, wait_until};

fn start_node() -> OneNode {
    OneNode::start_with("", |config| config.http.write_timeout = 10 * TIMEOUT)
}

fn put_many(grpc: &GrpcClient, count: usize, value_bytes: usize) -> i64 {
    let value = base64(vec![7; value_bytes]);
    let put = |n| json!({ "request_put": { "key": base64(format!("k/{n}")), "value": value } });
    let txn: TxnRequest =
        message_from_json(json!({ "success": Vec::from_iter((0..count).map(put)) }));
    grpc.call::<TxnResponse>("KV/Txn", &txn).unwrap().header.unwrap().revision
}

#[test]
fn a_stream_has_the_results_and_the_errors_of_a_range() {
    let node = start_node();
    let grpc = GrpcClient::connect(node.port());
    let old = put_many(&grpc, 700, 1);
    for (n, bytes) in [0, 5000, 100_000, 100_000, 100_000, 300_000].into_iter().enumerate() {
        grpc.put(&format!("k/3{}", "\0".repeat(n)), &vec![n as u8; bytes]);
    }
    assert_eq!(
        post_json(node.port(), "kv/deleterange", json!({ "key": base64("k/5") }))["deleted"],
        "1"
    );
    assert!(post_json(node.port(), "kv/compaction", json!({ "revision": old }))["error"].is_null());
    let limits = [-1, 1, 128, 129, 228, 703, 704, 705].map(|it| json!({ "limit": it }));
    let revisions = [old - 1, old, old + 4, old + 7, old + 8].map(|it| json!({ "revision": it }));
    for options in limits.iter().chain(&revisions).chain(&[
        json!({ "keys_only": true, "serializable": true, "sort_order": "ASCEND" }),
        json!({ "count_only": true, "limit": 3 }),
        json!({ "revision": old, "limit": 300 }),
        json!({ "range_end": "AA==" }),
        json!({ "range_end": base64("a") }),
        json!({ "range_end": "" }),
        json!({ "range_end": "", "key": base64("k/1") }),
        json!({ "key": "" }),
    ]) {
        let streamed = read_all(&grpc, begin(&grpc, options));
        assert!(streamed == grpc.call("KV/Range", &request(options)), "{options}");
    }
    for options in [
        json!({ "sort_order": "DESCEND" }),
        json!({ "sort_target": "MOD" }),
        json!({ "min_mod_revision": 1 }),
        json!({ "max_create_revision": 9 }),
        json!({ "min_mod_revision": -1 }),
        json!({ "max_mod_revision": -1 }),
        json!({ "min_create_revision": -1 }),
        json!({ "max_create_revision": -1 }),
    ] {
        let code = read_all(&grpc, begin(&grpc, &options)).err().map(|it| it.code);
        assert_eq!(code, Some(Code::Unimplemented), "{options}");
    }
}

#[test]
fn streams_that_wait_for_memory_hold_up_no_other_call_and_end_with_their_client() {
    // One connection gets 6 MiB for responses, which is enough for eight streams.
    let node = OneNode::start_with("", |config| {
        config.http.write_timeout = 10 * TIMEOUT;
        config.http.total_body_bytes_max = 8 << 20;
    });
    let grpc = GrpcClient::connect(node.port());
    put_many(&grpc, 400, 8000);
    let stalled = [(); 8].map(|()| {
        let mut call = begin(&grpc, &json!({}));
        assert_eq!(receive(&grpc, &mut call, &mut RangeResponse::default()), Ok(true));
        call
    });
    let [given_up, kept] =
        [(); 2].map(|()| Vec::from_iter((0..8).map(|_| begin(&grpc, &json!({})))));
    assert_eq!(count_keys(&grpc, "k/", "k0"), 400);
    assert_all_have(&grpc, vec![begin(&grpc, &json!({ "limit": 1, "keys_only": true }))], 1);
    assert_eq!(node.get("/metrics").metric(USED_BYTES), 6 << 20);

    drop(given_up);
    wait_until("the streams that were given up have ended", || {
        count_keys(&grpc, "k/", "k0");
        let metrics = node.get("/metrics").text().to_string();
        assert!(!metrics.contains(r#"{method="KV/RangeStream",code="Unavailable"}"#));
        metrics.contains(r#"kv_etcd_calls_total{method="KV/RangeStream",code="Canceled"} 8"#)
    });
    drop(stalled);
    assert_all_have(&grpc, kept, 400);
}

#[test]
fn a_stalled_stream_holds_little_memory_and_keeps_its_revision_while_others_write() {
    let node = start_node();
    let [reader, writer] = [(); 2].map(|()| GrpcClient::connect(node.port()));
    let revision = put_many(&writer, 600, 8000);
    let (mut call, mut merged) = (begin(&reader, &json!({})), RangeResponse::default());
    assert_eq!(receive(&reader, &mut call, &mut merged), Ok(true));
    let used_bytes = || node.get("/metrics").metric(USED_BYTES);
    let later = put_many(&writer, 700, 1);

    let (mut paged, mut next) =
        (Vec::new(), request(&json!({ "revision": revision, "limit": 200 })));
    for _ in 0..3 {
        paged.extend(writer.call::<RangeResponse>("KV/Range", &next).unwrap().kvs);
        next.key = [&paged.last().unwrap().key[..], b"\0"].concat().into();
    }
    wait_until("only a part is in memory", || (1..1 << 20).contains(&used_bytes()));
    assert!(
        post_json(node.port(), "kv/compaction", json!({ "revision": later }))["error"].is_null()
    );
    while receive(&reader, &mut call, &mut merged).unwrap() {
        writer.put(&format!("k/9-{}", merged.kvs.len()), b"new");
    }
    assert!(merged.kvs == paged);
    assert_eq!(
        (merged.header.unwrap().revision, merged.count, merged.more),
        (revision, 600, false)
    );
    wait_until("the memory is free again", || used_bytes() == 0);
}

#[test]
fn a_stream_ends_when_its_reader_loses_the_right() {
    let node = start_node();
    let root = Caller::nobody(node.port()).enable();
    let team = root.add_team("k").grpc();
    put_many(&team, 400, 8000);
    let mut call = begin(&team, &json!({}));
    assert_eq!(receive(&team, &mut call, &mut RangeResponse::default()), Ok(true));
    root.expect(200, "DELETE /auth/roles/k");
    assert_eq!(read_all(&team, call).err(), Some(Status::PERMISSION_DENIED));
}
