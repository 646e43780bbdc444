//! Fuzz targets for decoding etcd API requests. `TxnRequest` covers the key-value requests, because
//! a transaction can contain them. The request types that are not fuzzed have only numeric fields.

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use kv_proto::authority::AuthorityHeaderRewriter;
use kv_proto::encoding::{Encoding, Message, take_document, take_frame};
use kv_proto::{AuthenticateRequest, MemberAddRequest, TxnRequest, WatchRequest};

/// The input is a gRPC frame, a message without its frame, or the raw bytes of a connection.
pub fn grpc(input: &[u8]) -> bool {
    AuthorityHeaderRewriter::default().rewrite(&mut input.to_vec());
    let message_in_frame = take_frame(&mut BytesMut::from(input), 1 << 20).ok().flatten();
    decodes_as_any_request(
        Encoding::Grpc,
        &message_in_frame.unwrap_or(Bytes::copy_from_slice(input)),
    )
}

/// The input is the body of a request to etcd's JSON gateway.
pub fn json(input: &[u8]) -> bool {
    let (mut body, mut is_valid) = (Bytes::copy_from_slice(input), false);
    while let Ok(Some(document)) = take_document(&mut body) {
        is_valid |= decodes_as_any_request(Encoding::Json, &document);
    }
    is_valid
}

/// Tries to decode the bytes as each request type. Returns whether any attempt succeeded.
fn decodes_as_any_request(encoding: Encoding, bytes: &Bytes) -> bool {
    request::<TxnRequest>(encoding, bytes)
        | request::<WatchRequest>(encoding, bytes)
        | request::<MemberAddRequest>(encoding, bytes)
        | request::<AuthenticateRequest>(encoding, bytes)
}

/// Returns whether the bytes decode as a `T`. If they do, checks a round trip through gRPC.
fn request<T: Message + PartialEq + Debug>(encoding: Encoding, bytes: &Bytes) -> bool {
    let Ok(request) = encoding.decode::<T>(bytes.clone()) else { return false };
    let frame = take_frame(&mut Encoding::Grpc.encode(&request)[..].into(), usize::MAX);
    assert_eq!(Encoding::Grpc.decode(frame.unwrap().unwrap()), Ok(request));
    true
}
