//! The times to live of a page, on their way from another cluster. The encoding of an answer has no room
//! for them, so they follow it in the body, as JSON. A node of 0.7.0 ignores the question.

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use kv_client::internal::pool::HttpResponse;

use super::remote::remove_checksum;

/// Asks for them.
static WANTED: HeaderName = HeaderName::from_static("kv-wants-ttls");
/// Says how many bytes at the end of the body they take, with their own checksum.
static BYTES: HeaderName = HeaderName::from_static("kv-ttls-bytes");

pub fn ask(headers: &mut HeaderMap) {
    headers.insert(&WANTED, HeaderValue::from(1));
}

pub fn are_wanted(headers: &HeaderMap) -> bool {
    headers.contains_key(&WANTED)
}

pub fn append(ttls: &[Option<u64>], headers: &mut HeaderMap, body: &mut Bytes) {
    let json = serde_json::to_vec(ttls).expect("numbers can always be serialized");
    let checksum = crc32fast::hash(&json).to_le_bytes();
    headers.insert(&BYTES, HeaderValue::from(checksum.len() + json.len()));
    *body = [&body[..], &checksum, &json].concat().into();
}

/// Removes what [`append`] has added.
pub fn take(reply: &mut HttpResponse) -> Option<Vec<Option<u64>>> {
    let bytes = usize::try_from(reply.numeric_header(&BYTES)?).ok()?;
    let start = reply.body.len().checked_sub(bytes)?;
    serde_json::from_slice(&remove_checksum(reply.body.split_off(start))?).ok()
}
