//! Calls of etcd's `RangeStream`.

use futures_util::future::join_all;
use kv_client::grpc::StreamingCall;
use kv_proto::status::Status;
use kv_proto::{RangeRequest, RangeResponse, RangeStreamResponse};
use serde_json::{Value, json};

use super::etcd::{GrpcClient, base64, message_from_json};

pub const USED_BYTES: &str = r#"kv_memory_used_bytes{part="responses"}"#;

/// The keys below `k/`, unless the options name others.
pub fn request(options: &Value) -> RangeRequest {
    let mut request = json!({ "key": base64("k/"), "range_end": base64("k0") });
    request.as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
    message_from_json(request)
}

pub fn begin(grpc: &GrpcClient, options: &Value) -> StreamingCall {
    let mut call = grpc.open_stream("KV/RangeStream");
    call.send(&request(options));
    call
}

/// Adds the next message to `merged`. Returns false at the end.
pub fn receive(
    grpc: &GrpcClient,
    call: &mut StreamingCall,
    merged: &mut RangeResponse,
) -> Result<bool, Status> {
    let Some(message) = grpc.block_on(call.receive::<RangeStreamResponse>())? else {
        return Ok(false);
    };
    assert_eq!((merged.header, merged.more, merged.count), (None, false, 0), "only in the last");
    let part = message.range_response.unwrap();
    let bytes: usize = part.kvs.iter().map(|it| it.key.len() + it.value.len()).sum();
    assert!(part.kvs.len() == 1 || bytes <= 256 << 10, "a message of {bytes} bytes");
    (merged.header, merged.more, merged.count) = (part.header, part.more, part.count);
    merged.kvs.extend(part.kvs);
    Ok(true)
}

pub fn read_all(grpc: &GrpcClient, mut call: StreamingCall) -> Result<RangeResponse, Status> {
    let mut merged = RangeResponse::default();
    while receive(grpc, &mut call, &mut merged)? {}
    Ok(merged)
}

/// Reads all calls at once, and checks that each has this many keys.
pub fn assert_all_have(grpc: &GrpcClient, calls: Vec<StreamingCall>, key_count: usize) {
    let expected = vec![Ok(key_count); calls.len()];
    let counts = calls.into_iter().map(async |mut call| {
        let mut count = 0;
        while let Some(message) = call.receive::<RangeStreamResponse>().await? {
            count += message.range_response.unwrap().kvs.len();
        }
        Ok::<_, Status>(count)
    });
    assert_eq!(grpc.block_on(join_all(counts)), expected);
}

/// Sends what the connection has queued. Like a stream, this call needs a turn at slow work.
pub fn count_keys(grpc: &GrpcClient, key: &str, end: &str) -> i64 {
    let options = json!({ "key": base64(key), "range_end": base64(end), "count_only": true });
    grpc.call::<RangeResponse>("KV/Range", &request(&options)).unwrap().count
}
