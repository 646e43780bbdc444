//! Sends a range as a stream of messages, which add up to the response of `Range`. Each part is read
//! from one view when the part before it is sent, so the memory does not grow with the range.
//!
//! Go's client never repeats this call. So a stream that finds no memory gives up what it has, and waits.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kv_api::key_range::KeyRange;
use kv_api::keys::KEY_BYTES_MAX;
use kv_api::transaction::{Query, SortBy};
use kv_proto::encoding::Encoding;
use kv_proto::lengths::frame_with_lengths;
use kv_proto::status::{Code, Status};
use kv_proto::{KeyValue, RangeRequest, RangeResponse, RangeStreamResponse};
use kv_service::call::view::View;
use kv_service::reference::Reference;
use kv_service::store::command::Abort;
use kv_service::store::pins::Pinned;

use super::call::{Call, no_memory_for_response};
use super::context::Context;
use super::convert;
use super::errors::{status_from_failure, status_from_reason};
use super::range::{self, PART_BYTES, Source, lost_view, memory_bytes};
use crate::connection::allowance::Reservation;
use crate::front::large_values::{LargeValues, PIECE_BYTES, Pieces};
use crate::node::access::Modes;

/// For each part, so many keys more are listed than the part before it had.
const EXTRA_KEYS: u64 = 128;
/// A part is loaded and encoded while the end of the one before it waits in the connection.
const PART_COPIES: usize = 3;

/// The unsent keys of a view.
struct Cursor {
    view: Pinned<View>,
    rest: Query,
    sent_count: u64,
    last_part_len: u64,
    /// Kept from part to part, so that other clients cannot take it from a stream that has begun.
    memory: Arc<Reservation>,
    reserved_bytes: usize,
}

/// Whole messages, and the memory for them.
type Encoded = (Pieces, Arc<Reservation>);

/// What a cursor returns for its next part.
enum Step {
    /// With the last part, no cursor is returned.
    Send(Encoded, Option<Cursor>),
    /// The part needs this much memory. The cursor has not moved, and holds none.
    Wait(usize, Cursor),
}

pub async fn range_stream(mut call: Call<'_>) -> Result<(), Status> {
    let (mut request, context) =
        (call.only_request::<RangeRequest>().await?, Arc::clone(&call.context));
    // Slices would keep the whole request in memory. One byte more than a key can have tells as much as all.
    for bound in [&mut request.key, &mut request.range_end] {
        *bound = Bytes::copy_from_slice(&bound[..bound.len().min(KEY_BYTES_MAX + 1)]);
    }
    let query = checked_query(&request)?;
    let (mut memory, mut waiting_since) = (context.allowance.empty_reservation(), None);
    let view = loop {
        let source = range::open(&context, request.clone(), &query).await;
        let bytes = match source.map_err(|it| explain_if_cut_off(&context, it))? {
            Source::View(view, _permit) => break view,
            Source::Answer(response, large_values) => {
                let bytes =
                    response.kvs.iter().map(pair_bytes).sum::<usize>() + PART_COPIES * PIECE_BYTES;
                if memory.resize(bytes) {
                    let pieces = async { encode(response, large_values) };
                    let pieces = context.shared.run_on_list_thread(pieces).await;
                    return send(&mut call, (pieces, Arc::new(memory))).await;
                }
                bytes
            }
        };
        // No limit would count an answer that is kept while the call waits, so it is fetched again.
        drop(memory);
        memory = wait(&mut call, bytes, *waiting_since.get_or_insert_with(Instant::now)).await?;
        if context.may_scatter {
            // Its pages reserve their own memory.
            let _ = memory.resize(0);
        }
    };
    drop(memory);
    let cursor = Cursor::new(&context, view, query)?;
    send_parts(&mut call, cursor).await
}

async fn send_parts(call: &mut Call<'_>, cursor: Cursor) -> Result<(), Status> {
    let (context, mut rest) = (Arc::clone(&call.context), Some(cursor));
    while let Some(cursor) = rest {
        let permit = context.allowance.slow_call_permits.acquire().await;
        let step = context.shared.run_on_list_thread(cursor.read_part(Arc::clone(&context))).await;
        drop(permit);
        rest = match step? {
            Step::Send(part, rest) => send(call, part).await.map(|()| rest)?,
            Step::Wait(bytes, cursor) => {
                let memory = Arc::new(wait(call, bytes, Instant::now()).await?);
                Some(Cursor { memory, reserved_bytes: bytes, ..cursor })
            }
        };
    }
    Ok(())
}

/// Refuses what etcd does not stream, in its words.
fn checked_query(request: &RangeRequest) -> Result<Query, Status> {
    let query = convert::query(request)?;
    let refuse = |what| {
        Err(Status::new(Code::Unimplemented, format!("RangeStream does not support {what}")))
    };
    if query.sort_by != SortBy::Key || query.reverse {
        return refuse("custom sort orders");
    }
    let RangeRequest {
        min_mod_revision,
        max_mod_revision,
        min_create_revision,
        max_create_revision,
        ..
    } = *request;
    if [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision] != [0; 4] {
        return refuse("revision filters");
    }
    Ok(query)
}

/// A node that is cut off gets only small ranges from the others. This error says that another node may do better.
fn explain_if_cut_off(context: &Context, status: Status) -> Status {
    let is_too_large = status == status_from_reason(Abort::ResultsTooLarge.into());
    if is_too_large && context.shared.node.is_cut_off() { Status::NO_LEADER } else { status }
}

impl Cursor {
    fn new(context: &Context, view: View, rest: Query) -> Result<Cursor, Status> {
        let is_current = rest.revision.is_none_or(|it| it == view.revision());
        let view = if is_current { view.without_history() } else { view };
        let view = view.pin(context.require_serving()?.pins(), |view| view);
        let memory = Arc::new(context.allowance.empty_reservation());
        Ok(Cursor { view, rest, sent_count: 0, last_part_len: 0, memory, reserved_bytes: 0 })
    }

    async fn read_part(mut self, context: Arc<Context>) -> Result<Step, Status> {
        let allowed =
            context.shared.node.check_range(&context.client, &self.rest.range, Modes::READ);
        allowed.map_err(status_from_reason)?;
        let limit = self.rest.limit.min(self.last_part_len + EXTRA_KEYS);
        let listed = self.view.with(|view| view.query(Query { limit, ..self.rest.clone() }));
        let mut part = listed.ok_or_else(lost_view)?.map_err(status_from_failure)?;
        let sizes = part.items.iter().map(|it| size_of_val(it) + it.0.len() + it.1.value_length());
        let len = first_message_len(sizes);
        if len < part.items.len() {
            part.items.truncate(len);
            part.next = part.items.last().map(|(key, _)| key.clone());
        }
        let after = part.next.clone().filter(|_| (len as u64) < self.rest.limit);

        let bytes = part.items.iter().map(memory_bytes).sum::<usize>();
        let bytes = PART_COPIES * if after.is_some() { bytes.max(PART_BYTES) } else { bytes };
        if self.reserved_bytes < bytes {
            (self.memory, self.reserved_bytes) =
                (Arc::new(context.allowance.empty_reservation()), 0);
            let Some(memory) = context.allowance.reserve(bytes) else {
                return Ok(Step::Wait(bytes, self));
            };
            (self.memory, self.reserved_bytes) = (Arc::new(memory), bytes);
        }
        part.count += self.sent_count;
        self.last_part_len = len as u64;
        self.sent_count += self.last_part_len;
        self.rest.limit -= self.last_part_len;
        let (part, large_values) = context.load(part).await.map_err(status_from_failure)?;
        let mut response = convert::range_response(context.response_header_at(part.revision), part);
        if let Some(key) = &after {
            self.rest.range.start = KeyRange::of_key(key).end;
            response = RangeResponse { kvs: response.kvs, ..RangeResponse::default() };
        }
        Ok(Step::Send(
            (encode(response, large_values), Arc::clone(&self.memory)),
            after.map(|_| self),
        ))
    }
}

/// Splits a response into messages. The last gets the header, `more` and `count`.
fn encode(mut response: RangeResponse, large_values: LargeValues) -> Pieces {
    // The pairs are freed while this fills, and it never has to be copied to grow.
    let mut frames = Vec::with_capacity(
        response.kvs.iter().map(pair_bytes).sum::<usize>() + size_of_val(&response),
    );
    let mut pairs = std::mem::take(&mut response.kvs).into_iter();
    loop {
        let len = first_message_len(pairs.as_slice().iter().map(pair_bytes));
        let is_last = len == pairs.len();
        let outline = if is_last { response.clone() } else { RangeResponse::default() };
        let part = RangeResponse { kvs: pairs.by_ref().take(len).collect(), ..outline };
        let frame = Encoding::Grpc.encode(&RangeStreamResponse { range_response: Some(part) });
        frames.extend(frame_with_lengths(&frame, &large_values.lengths_in(&frame)));
        if is_last {
            return large_values.insert_into(frames.into());
        }
    }
}

async fn send(call: &mut Call<'_>, (pieces, memory): Encoded) -> Result<(), Status> {
    call.send_pieces(pieces, &memory).await.inspect_err(|it| call.give_up_response(it))
}

/// How many pairs of these sizes go into one message. A large one goes alone, since clients limit each message.
fn first_message_len(sizes: impl Iterator<Item = usize>) -> usize {
    let mut bytes = 0;
    let fitting = sizes.enumerate().take_while(|(index, size)| {
        bytes += size;
        bytes <= PART_BYTES || *index == 0
    });
    fitting.count()
}

fn pair_bytes(pair: &KeyValue) -> usize {
    size_of_val(pair) + pair.key.len() + pair.value.len()
}

async fn wait(call: &mut Call<'_>, bytes: usize, since: Instant) -> Result<Reservation, Status> {
    call.wait_for_memory(bytes, since).await?.ok_or_else(|| no_memory_for_response(false))
}
