//! Reads or deletes a range in all clusters, for a call with the metadata `scatter: true`. Like the pages of
//! `GET /kv?scatter`, the result shows no single moment.

use std::time::Instant;

use kv_api::key_range::KeyRange;
use kv_api::keys::{LIST_ITEMS_MAX, ListQuery, ListResult, ListShape, ReadLevel};
use kv_api::transaction::{Command, KeyOrRange, Operation, Query, SortBy};
use kv_proto::status::Status;
use kv_proto::{DeleteRangeResponse, RangeResponse};
use kv_service::store::command::CommandRules;

use super::context::{Context, REQUEST_TIMEOUT};
use super::convert;
use super::errors::status_from_failure;
use crate::front::large_values::LargeValues;
use crate::node::access::Modes;
use crate::node::requests::merged_revision::MERGED_REVISION;
use crate::node::requests::scatter::Scatter;

pub async fn range(
    context: &Context,
    query: Query,
    level: ReadLevel,
) -> Result<(RangeResponse, LargeValues), Status> {
    let Query { range, revision, create_revisions, mod_revisions, sort_by, reverse, limit, shape } =
        query;
    let has_filter = [create_revisions, mod_revisions].iter().any(|it| *it != (0..=u64::MAX));
    if revision.is_some() || has_filter || sort_by != SortBy::Key {
        return Err(Status::invalid(
            "each cluster has its own revisions: with `scatter`, a range names none, and is sorted by key",
        ));
    }
    let all = ListQuery { range, shape, reverse, limit: 1, after: None };
    context.require_range(&all.range, Modes::READ).await?;
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let scatter = Scatter::new(&context.shared.node, deadline, context.origin());
    let scatter = scatter.await.map_err(status_from_failure)?;
    let (mut listed, mut reservations) = (ListResult::default(), Vec::new());
    let mut is_complete = shape == ListShape::Count;
    while !is_complete {
        let left = limit - listed.items.len() as u64;
        let (after, limit) = (listed.next.take(), left.min(LIST_ITEMS_MAX.into()) as u32);
        let page = scatter.list(ListQuery { after, limit, ..all.clone() }, level).await;
        let page = page.map_err(status_from_failure)?;
        let bytes = page.items.iter().map(|it| size_of_val(it) + it.0.len() + it.1.value.len());
        reservations.push(context.reserve(bytes.sum())?);
        is_complete = page.next.is_none() || page.items.len() as u64 == left;
        listed.items.extend(page.items);
        listed.next = page.next;
    }
    // etcd also counts the keys beyond the limit.
    listed.count = listed.items.len() as u64;
    if shape == ListShape::Count || listed.next.is_some() {
        let counted = scatter.list(ListQuery { shape: ListShape::Count, ..all }, level).await;
        listed.count = counted.map_err(status_from_failure)?.count;
    }
    Ok((
        convert::range_response(context.response_header_at(MERGED_REVISION), listed),
        LargeValues::default(),
    ))
}

/// The clusters delete one after the other, so after an error some of the keys may be gone.
pub async fn delete(
    context: &Context,
    range: KeyRange,
    prev_kv: bool,
) -> Result<DeleteRangeResponse, Status> {
    if prev_kv {
        return Err(Status::invalid(
            "a delete with `scatter` cannot return the keys: leave out prev_kv, and read them first",
        ));
    }
    let then = vec![Operation::Delete(KeyOrRange::Range(range.clone()))];
    let request = Command { then, ..Command::default() }.into_request();
    context.require_range(&range, Modes::WRITE).await?;
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let scatter = Scatter::new(&context.shared.node, deadline, context.origin());
    let scatter = scatter.await.map_err(status_from_failure)?;
    let (deleted, revision) =
        scatter.delete(&range, request, &mut Vec::new()).await.map_err(status_from_failure)?;
    let header = context.response_header_at(revision);
    Ok(DeleteRangeResponse { header, deleted: deleted as i64, prev_kvs: Vec::new() })
}
