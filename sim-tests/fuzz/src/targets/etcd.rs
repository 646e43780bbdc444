//! Fuzz targets for decoding etcd API requests. `TxnRequest` covers the key-value requests, because
//! a transaction can contain them. The request types that are not fuzzed have only numeric fields.
//! Each target returns whether its input contained a valid request.

use std::fmt::Debug;
use std::io::Cursor;

use bytes::{Bytes, BytesMut};
use kv_proto::authority::AuthorityHeaderRewriter;
use kv_proto::encoding::{Encoding, Message, take_json_message};
use kv_proto::frame::take_frame;
use kv_proto::snapshot::Snapshot;
use kv_proto::{
    AuthenticateRequest, CampaignRequest, MemberAddRequest, ProclaimRequest, TxnRequest,
    WatchRequest,
};

/// Treats the input first as the raw bytes of an HTTP/2 connection. Then decodes it as a gRPC
/// frame or, if it is not a frame, as a bare message.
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
    let (mut body, mut has_valid_request) = (Bytes::copy_from_slice(input), false);
    while let Ok(Some(document)) = take_json_message(&mut body) {
        has_valid_request |= decodes_as_any_request(Encoding::Json, &document);
    }
    has_valid_request
}

/// The input is a file of `etcdctl snapshot save`, whatever its hash.
pub fn snapshot(input: &[u8]) -> bool {
    let Ok((mut file, contents)) = Snapshot::open_without_hash(Cursor::new(input)) else {
        return false;
    };
    for (key, place) in contents.keys {
        let pair = file.read(place).unwrap();
        assert!(pair.key == key && pair.mod_revision as u64 <= contents.revision);
    }
    Snapshot::open(Cursor::new(input)).is_ok()
}

/// Tries to decode the bytes as each request type. Returns whether any attempt succeeded.
fn decodes_as_any_request(encoding: Encoding, bytes: &Bytes) -> bool {
    decodes_as::<TxnRequest>(encoding, bytes)
        | decodes_as::<WatchRequest>(encoding, bytes)
        | decodes_as::<CampaignRequest>(encoding, bytes)
        | decodes_as::<ProclaimRequest>(encoding, bytes)
        | decodes_as::<MemberAddRequest>(encoding, bytes)
        | decodes_as::<AuthenticateRequest>(encoding, bytes)
}

/// Returns whether the bytes decode as a `T`. If they do, asserts that encoding the request as gRPC
/// and decoding it again gives the same request.
fn decodes_as<T: Message + PartialEq + Debug>(encoding: Encoding, bytes: &Bytes) -> bool {
    let Ok(request) = encoding.decode::<T>(bytes.clone()) else { return false };
    let frame = take_frame(&mut Encoding::Grpc.encode(&request)[..].into(), usize::MAX);
    assert_eq!(Encoding::Grpc.decode(frame.unwrap().unwrap()), Ok(request));
    true
}
