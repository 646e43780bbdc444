//! Converts the keys, ranges and records of etcd to those of the store, and back.

use std::ops::RangeInclusive;

use bytes::Bytes;
use kv_api::key_range::KeyRange;
use kv_api::keys::{KEY_BYTES_MAX, ListResult, ListShape, Record};
use kv_api::transaction::{KeyOrRange, Query, SortBy};
use kv_proto::range_request::{SortOrder, SortTarget};
use kv_proto::status::Status;
use kv_proto::{KeyValue, RangeRequest, RangeResponse, ResponseHeader};

/// Checks that the length of `key` is valid, and returns the key.
pub fn checked_key(key: &Bytes) -> Result<Bytes, Status> {
    match key.len() {
        0 => Err(Status::EMPTY_KEY),
        1..=KEY_BYTES_MAX => Ok(key.clone()),
        _ => Err(Status::invalid("a key is at most 4096 bytes long")),
    }
}

/// Converts etcd's `key` (here `start`) and `range_end` (here `end`). An empty `end` selects the
/// single key `start`. An `end` of one zero byte selects all keys from `start` on.
pub fn key_or_range(start: &Bytes, end: &Bytes) -> Result<KeyOrRange, Status> {
    if start.is_empty() || end.is_empty() {
        return checked_key(start).map(KeyOrRange::One);
    }
    // No key is longer than `KEY_BYTES_MAX`, so truncating a bound to `KEY_BYTES_MAX + 1` bytes
    // does not change which keys are in the range.
    let truncate = |bound: &Bytes| bound.slice(..bound.len().min(KEY_BYTES_MAX + 1));
    let end = if end[..] == [0] { Bytes::new() } else { truncate(end) };
    Ok(KeyOrRange::Range(KeyRange { start: truncate(start), end }))
}

/// Converts etcd's `key` (here `start`) and `range_end` (here `end`) to a range. A single key
/// becomes a range that contains only that key.
pub fn range(start: &Bytes, end: &Bytes) -> Result<KeyRange, Status> {
    Ok(match key_or_range(start, end)? {
        KeyOrRange::One(key) => KeyRange::of_key(&key),
        KeyOrRange::Range(range) => range,
    })
}

/// Converts etcd's range request to a query of the store.
pub fn query(request: &RangeRequest) -> Result<Query, Status> {
    let order = SortOrder::try_from(request.sort_order).map_err(|_| Status::INVALID_SORT)?;
    let target = SortTarget::try_from(request.sort_target).map_err(|_| Status::INVALID_SORT)?;
    Ok(Query {
        range: range(&request.key, &request.range_end)?,
        revision: if_positive(request.revision),
        create_revisions: revision_range(request.min_create_revision, request.max_create_revision),
        mod_revisions: revision_range(request.min_mod_revision, request.max_mod_revision),
        sort_by: match target {
            SortTarget::Key => SortBy::Key,
            SortTarget::Version => SortBy::Version,
            SortTarget::Create => SortBy::CreateRevision,
            SortTarget::Mod => SortBy::ModRevision,
            SortTarget::Value => SortBy::Value,
        },
        reverse: order == SortOrder::Descend,
        limit: if_positive(request.limit).unwrap_or(u64::MAX),
        shape: match (request.count_only, request.keys_only) {
            (true, _) => ListShape::Count,
            (false, true) => ListShape::Keys,
            (false, false) => ListShape::Items,
        },
    })
}

/// Returns the number if it is positive. In an etcd request, 0 or less means "not set".
pub fn if_positive(number: i64) -> Option<u64> {
    (0 < number).then_some(number as u64)
}

/// Converts the bounds of a filter on revisions. A bound of 0 means "no bound".
fn revision_range(min: i64, max: i64) -> RangeInclusive<u64> {
    let max = if max == 0 { u64::MAX } else { if_positive(max).unwrap_or(0) };
    if_positive(min).unwrap_or(0)..=max
}

pub fn key_value((key, record): (Bytes, Record)) -> KeyValue {
    KeyValue {
        key,
        create_revision: record.create_revision as i64,
        mod_revision: record.mod_revision as i64,
        version: record.version as i64,
        value: record.value,
        lease: record.lease as i64,
    }
}

/// The response to a query.
pub fn range_response(header: Option<ResponseHeader>, listed: ListResult) -> RangeResponse {
    let kvs = listed.items.into_iter().map(key_value).collect();
    RangeResponse { header, kvs, more: listed.next.is_some(), count: listed.count as i64 }
}

/// The response to a request for which [`is_plain_get`] holds.
pub fn get_response(
    header: Option<ResponseHeader>,
    key: Bytes,
    record: Option<Record>,
) -> RangeResponse {
    let kvs = Vec::from_iter(record.map(|record| key_value((key, record))));
    RangeResponse { header, count: kvs.len() as i64, kvs, more: false }
}

/// Whether the request asks only for the current record of one key. Such a read is much faster than
/// a query.
pub fn is_plain_get(request: &RangeRequest) -> bool {
    let RangeRequest { serializable, limit, .. } = *request;
    *request == RangeRequest { key: request.key.clone(), serializable, limit, ..Default::default() }
}
