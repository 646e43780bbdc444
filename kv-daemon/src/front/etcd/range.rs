//! Reads keys. The response to a large range is encoded while it is sent: it takes memory for its
//! keys, and for two parts of its values.

use std::sync::Arc;
use std::vec;

use bytes::Bytes;
use futures_util::future::try_join;
use kv_api::keys::{LIST_ITEMS_MAX, ListResult, ListShape, ReadLevel, Record};
use kv_api::transaction::{Query, SortBy, routing_key};
use kv_proto::encoding::Encoding;
use kv_proto::lengths::message_with_lengths;
use kv_proto::range_parts::{RangeEncoder, pair_length};
use kv_proto::request_op::Request as Op;
use kv_proto::response_op::Response;
use kv_proto::status::{Code, Status};
use kv_proto::{RangeRequest, RangeResponse};
use kv_service::call::view::View;
use kv_service::reference::Reference;
use kv_service::request::{Answer, Request};
use kv_service::store::pins::Pinned;
use tokio::sync::SemaphorePermit;

use super::call::{Call, SHORT_MESSAGE_BYTES_MAX, encode_only_response, no_memory_for_response};
use super::context::Context;
use super::errors::{status_from_failure, status_from_reason, unexpected_answer};
use super::keys::execute_as_transaction;
use super::{convert, scatter};
use crate::connection::allowance::Reservation;
use crate::front::large_values::{LargeValues, PIECE_BYTES, Pieces, is_large};
use crate::front::shared::cancelled;
use crate::node::requests::merged_revision::revisions_in;

/// A part ends with the item that brings it to this size.
pub const PART_BYTES: usize = 256 << 10;

type Item = (Bytes, Record);

/// Where the keys of a range come from.
#[allow(clippy::large_enum_variant, reason = "it is taken apart at once")]
pub enum Source<'a> {
    /// This node has them, and it is the call's turn to read.
    View(View, SemaphorePermit<'a>),
    /// Other nodes have sent them.
    Answer(RangeResponse, LargeValues),
}

enum Found {
    Small((RangeResponse, LargeValues)),
    Large(Box<Parts>),
}

struct Parts {
    encoder: RangeEncoder,
    start: Vec<u8>,
    /// They keep their values alive, as a view does.
    items: Pinned<vec::IntoIter<Item>>,
    memory: Reservation,
}

pub async fn range(mut call: Call<'_>) -> Result<(), Status> {
    let request = call.only_request::<RangeRequest>().await?;
    if !convert::is_plain_get(&request) {
        return Box::pin(serve_query(call, request)).await;
    }
    let context = &*call.context;
    let (mut record, revision) = get(context, &request.key, level_of(&request)).await?;
    let (mut permit, mut large_values) = (None, LargeValues::default());
    if let Some(reference) = record.take_if(|it| it.is_reference()) {
        // Until its response has a reservation, a loaded value counts against no limit of the connection.
        if SHORT_MESSAGE_BYTES_MAX < reference.value_length() {
            permit = Some(context.allowance.slow_call_permits.acquire().await);
        }
        let loaded = Box::pin(context.load(reference)).await.map_err(status_from_failure)?;
        (record, large_values) = (Some(loaded.0), loaded.1);
    }
    let response = convert::get_response(context.response_header_at(revision), request.key, record);
    let response = encode_only_response(context, response, large_values).await?;
    drop(permit);
    call.send_only_response(response).await
}

/// The record of a key, which may be a reference, and the store's revision.
pub async fn get(
    context: &Context,
    key: &Bytes,
    level: ReadLevel,
) -> Result<(Option<Record>, u64), Status> {
    let get = Request::Get { key: convert::checked_key(key)?, revision: None, level };
    match context.serve_request(get).await? {
        Answer::Got { record, revision } => Ok((record, revision)),
        _ => Err(unexpected_answer()),
    }
}

fn level_of(request: &RangeRequest) -> ReadLevel {
    if request.serializable {
        ReadLevel::Stale { max_stale: None }
    } else {
        ReadLevel::Linearizable
    }
}

async fn serve_query(mut call: Call<'_>, request: RangeRequest) -> Result<(), Status> {
    let context = Arc::clone(&call.context);
    let query = convert::query(&request)?;
    let found = match open(&context, request, &query).await? {
        Source::Answer(response, large_values) => Found::Small((response, large_values)),
        Source::View(store, _permit) => {
            let is_quick = store.is_quick(&query);
            let is_page = is_page(&query);
            let finding = find(Arc::clone(&context), store, query);
            if is_quick {
                finding.await?
            } else if is_page {
                context.shared.run_on_list_thread(finding).await?
            } else {
                context.shared.run_in_background(finding).await?
            }
        }
    };
    match found {
        Found::Small(response) => call.respond_with_values(response).await,
        Found::Large(parts) => {
            parts.send(&mut call).await.inspect_err(|it| call.give_up_response(it))
        }
    }
}

/// Whether the query collects at most a page. Any other order collects the whole range first.
fn is_page(query: &Query) -> bool {
    query.sort_by == SortBy::Key
        && (query.shape == ListShape::Count || query.limit <= LIST_ITEMS_MAX.into())
}

/// Checks that the client may read the range, and that the keys are as fresh as it has asked.
pub async fn open<'a>(
    context: &'a Arc<Context>,
    request: RangeRequest,
    query: &Query,
) -> Result<Source<'a>, Status> {
    context.shared.node.refuse_merged_revision(revisions_in(query)).map_err(status_from_reason)?;
    let level = level_of(&request);
    if context.may_scatter {
        context.await_map().await?;
        if context.spans_clusters(&query.range) {
            let (response, large_values) = scatter::range(context, query.clone(), level).await?;
            return Ok(Source::Answer(response, large_values));
        }
    }
    if level != ReadLevel::Linearizable || !context.shared.node.is_cut_off() {
        // The view is opened last, since it would keep old values alive while the call waits for its turn.
        context.barrier(level).await?;
        let permit = context.allowance.slow_call_permits.acquire().await;
        let store = context.shared.node.local_view_of(&context.client, &query.range);
        let store = store.map_err(status_from_reason)?;
        // The token, the leader and the shard map may have changed meanwhile.
        context.check_token_and_availability()?;
        context.check_one_cluster(&query.range)?;
        let is_served_elsewhere = |key| store.ownership().is_some_and(|it| !it.serves(key));
        if !routing_key(&query.range).is_some_and(is_served_elsewhere) {
            return Ok(Source::View(store, permit.expect("the semaphore is never closed")));
        }
    }
    // Transactions are forwarded to a node that can answer.
    match execute_as_transaction(Arc::clone(context), Op::RequestRange(request)).await? {
        (header, Response::ResponseRange(response), large_values) => {
            Ok(Source::Answer(RangeResponse { header, ..response }, large_values))
        }
        _ => Err(unexpected_answer()),
    }
}

/// Runs a query on a view of the store, so the size limits of a transaction do not apply.
async fn find(context: Arc<Context>, store: View, query: Query) -> Result<Found, Status> {
    let reader = &context.require_serving()?.reader;
    let listed = if query.sort_by == SortBy::Value {
        let store = store.clone();
        reader.for_sorting().run(move || store.query(query.clone())).await
    } else {
        store.query(query)
    };
    let listed = listed.map_err(status_from_failure)?;
    if first_part_len(&listed.items) < listed.items.len() {
        return Ok(Found::Large(Box::new(Parts::new(&context, store, listed)?)));
    }
    drop(store);
    let (listed, large_values) = context.load(listed).await.map_err(status_from_failure)?;
    let header = context.response_header_at(listed.revision);
    Ok(Found::Small((convert::range_response(header, listed), large_values)))
}

impl Parts {
    fn new(context: &Context, store: View, mut listed: ListResult) -> Result<Parts, Status> {
        let mut items = std::mem::take(&mut listed.items);
        items.shrink_to_fit();
        let outline = convert::range_response(context.response_header_at(listed.revision), listed);
        let encoder = RangeEncoder::new(context.encoding, outline);
        let start = encoder.start(items.iter().map(encoded_length).sum()).ok_or_else(|| {
            let why = "the range is larger than 2 GiB; set a lower limit to read it in pages";
            Status::new(Code::ResourceExhausted, why)
        })?;
        let list_bytes: usize = items.iter().map(|it| size_of::<Item>() + it.0.len()).sum();
        let part_bytes = PART_BYTES + items.iter().map(memory_bytes).max().unwrap_or(0);
        // One part is sent while the next is encoded. JSON is longer, and has a queue in between.
        let copies = if context.encoding == Encoding::Grpc { 2 } else { 4 };
        let memory = context.allowance.reserve(list_bytes + copies * part_bytes);
        let memory = memory.ok_or_else(|| no_memory_for_response(false))?;
        let items = store.pin(context.require_serving()?.pins(), |_| items.into_iter());
        Ok(Parts { encoder, start, items, memory })
    }

    async fn send(self, call: &mut Call<'_>) -> Result<(), Status> {
        let Parts { encoder, start, items, memory } = self;
        let (memory, context) = (Arc::new(memory), Arc::clone(&call.context));
        call.send_bytes(start.into()).await?;
        let (mut pieces, mut encoder) = (Some(Pieces::default()), encoder);
        while let Some(current) = pieces {
            let part = items.with(|items| {
                let count = first_part_len(items.as_slice());
                Vec::from_iter(items.take(count))
            });
            let next = encode_part(Arc::clone(&context), encoder, part.ok_or_else(lost_view)?);
            let next = context.shared.run_on_list_thread(next);
            ((pieces, encoder), ()) = try_join(next, call.send_pieces(current, &memory)).await?;
        }
        call.send_bytes(encoder.end().into()).await
    }
}

/// There are no pieces after the last item.
async fn encode_part(
    context: Arc<Context>,
    mut encoder: RangeEncoder,
    items: Vec<Item>,
) -> Result<(Option<Pieces>, RangeEncoder), Status> {
    if items.is_empty() {
        return Ok((None, encoder));
    }
    let part = ListResult { items, ..ListResult::default() };
    let (part, large_values) = context.load(part).await.map_err(status_from_failure)?;
    let mut pairs = encoder.pairs(part.items.into_iter().map(convert::key_value).collect());
    if context.encoding == Encoding::Grpc && !large_values.is_empty() {
        pairs = message_with_lengths(&pairs, &large_values.lengths_in(&pairs));
    }
    Ok((Some(large_values.insert_into(pairs.into())), encoder))
}

pub fn lost_view() -> Status {
    Status::new(Code::Unavailable, cancelled("a range").to_string())
}

/// How many of these items go into one part.
fn first_part_len(items: &[Item]) -> usize {
    let mut bytes = 0;
    let last = items.iter().position(|item| {
        bytes += memory_bytes(item);
        PART_BYTES <= bytes
    });
    last.map_or(items.len(), |last| last + 1)
}

pub fn memory_bytes((key, record): &Item) -> usize {
    let value_bytes = if is_large(record) { PIECE_BYTES } else { record.value_length() };
    size_of::<Item>() + key.len() + value_bytes
}

fn encoded_length((key, record): &Item) -> usize {
    let without_value = Record { value: Bytes::new(), version: record.plain_version(), ..*record };
    pair_length(&convert::key_value((key.clone(), without_value)), record.value_length())
}

#[cfg(test)]
mod tests {
    use kv_proto::range_request::{SortOrder, SortTarget};

    use super::*;

    #[test]
    fn a_query_whose_memory_grows_with_the_store_is_no_page() {
        let all = RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
        let page = RangeRequest { limit: 500, ..all.clone() };
        let (sort_order, sort_target) = (SortOrder::Descend as i32, SortTarget::Mod as i32);
        for (expected, request) in [
            (true, page.clone()),
            (true, RangeRequest { sort_order, revision: 2, ..page.clone() }),
            (true, RangeRequest { count_only: true, ..all.clone() }),
            (false, RangeRequest { sort_order, sort_target, ..page }),
            (false, RangeRequest { limit: 10_001, ..all.clone() }),
            (false, all),
        ] {
            assert_eq!(is_page(&convert::query(&request).unwrap()), expected, "{request:?}");
        }
    }
}
