//! A gRPC client that sends bad or unfinished requests takes nothing from the others.
//!
//! `YQ==` in the requests is the key `a` in base64. A gRPC message begins with five bytes: a flag
//! for compression, and the length as a big-endian `u32`.

use std::time::Duration;

use kv_proto::status::Code;
use kv_proto::{PutResponse, RangeRequest, RangeResponse};
use serde_json::json;

use crate::support::etcd::{GrpcClient, message_from_json};
use crate::support::one_node::OneNode;
use crate::support::{TIMEOUT, wait_until};

#[test]
fn bad_requests_are_refused_and_their_connection_stays_usable() {
    let node = OneNode::start_with("", |config| config.http.body_timeout = Duration::from_secs(2));
    let grpc = GrpcClient::connect(node.port());
    let error_code_for = |bytes: &'static [u8], ends_stream| {
        let mut call = grpc.open_stream("KV/Put");
        call.send_bytes(bytes.into(), ends_stream);
        grpc.block_on(call.receive::<PutResponse>()).unwrap_err().code
    };
    for _ in 0..1000 {
        for bytes in [&b""[..], b"\0\0", b"\0\xff\xff\xff\xff", b"\0\0\0\0\x02\x0a\x7f"] {
            assert_eq!(error_code_for(bytes, true), Code::InvalidArgument);
        }
        assert_eq!(error_code_for(b"\x01\0\0\0\0", true), Code::Unimplemented);
        drop(grpc.watch(json!({})));
        let unfinished_request =
            b"POST /v3/kv/put HTTP/1.1\r\nhost: x\r\ncontent-length: 9000000\r\n\r\n{";
        node.connect().send(unfinished_request).unwrap();
    }
    assert_eq!(error_code_for(b"\0\0\0\0\x09", false), Code::DeadlineExceeded);
    assert_eq!(node.request("POST", "/v3/kv/put", &[], &[b'['; 9000]).status, 400);
    // The error message must not quote all of a long invalid value.
    let long_invalid_value = json!({ "prev_kv": "x".repeat(9000) }).to_string();
    assert!(
        node.request("POST", "/v3/kv/put", &[], long_invalid_value.as_bytes()).body.len() < 1000
    );
    assert_eq!(grpc.put("a", b"1"), 2);
    wait_until("the watches have ended", || node.get("/metrics").metric("kv_watchers") == 0);
}

#[test]
fn login_calls_cannot_use_up_the_memory_of_other_calls() {
    let node = OneNode::start("");
    let (greedy_client, other_client) =
        (GrpcClient::connect(node.port()), GrpcClient::connect(node.port()));
    let start_logins = |grpc: &GrpcClient| {
        (0..1000).map(|_| grpc.open_stream("Auth/Authenticate")).collect::<Vec<_>>()
    };
    let _pending_logins = start_logins(&greedy_client);
    greedy_client.put("a", b"1");
    let mut other_logins = start_logins(&other_client);
    let last_result = other_client.block_on(other_logins[999].receive::<PutResponse>());
    assert_eq!(last_result.unwrap_err().message, "raft-kv: too many requests");
    other_client.put("a", b"2");
}

/// Regression: half-sent requests used to take memory from the budget for responses.
#[test]
fn half_sent_requests_leave_memory_for_the_responses_to_others() {
    let node = OneNode::start_with("", |config| {
        config.http.total_body_bytes_max = 1 << 20;
        config.http.body_timeout = TIMEOUT;
    });
    let (greedy_client, other_client) =
        (GrpcClient::connect(node.port()), GrpcClient::connect(node.port()));
    other_client.put("a", &vec![7; 500 << 10]);
    // Each call announces 8 MiB and sends 200 KiB. Together they exceed `total_body_bytes_max`.
    let mut calls = [(); 8].map(|()| greedy_client.open_stream("KV/Range"));
    for call in &mut calls {
        call.send_bytes([&[0, 0, 128, 0, 0], &[0; 200 << 10][..]].concat().into(), false);
    }
    let answers = calls.iter_mut().map(|call| Box::pin(call.receive::<RangeResponse>()));
    let (first_result, ..) = greedy_client.block_on(futures_util::future::select_all(answers));
    assert_eq!(first_result.unwrap_err().code, Code::ResourceExhausted);

    let get = message_from_json::<RangeRequest>(json!({ "key": "YQ==" }));
    assert_eq!(other_client.call::<RangeResponse>("KV/Range", &get).unwrap().kvs.len(), 1);
}
