//! The body of a large `PUT /kv/{key}`, passed on to the leader part by part while it arrives.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kv_api::failure::Reason;
use kv_api::headers::IDEMPOTENCY_KEY;
use kv_api::json::ValueEncoding;
use kv_api::key_range::KeyRange;
use kv_service::request::{Answer, Request};
use kv_service::store::files::Layout;
use kv_service::upload::StreamedPut;
use raft_core::node::random_bits;
use warp::http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};

use super::keys::serve_in_background;
use super::leases;
use super::request::{HttpError, RequestContext, internal_error};
use crate::connection::body::{Body, BodyError, declared_length, read_part};
use crate::front::shared::Shared;
use crate::node::RequestOrigin;
use crate::node::access::Modes;
use crate::node::requests::uploads::PART_BYTES;

/// Whether to stream the body.
pub fn is_streamed(context: &RequestContext<'_>, key: &[u8]) -> bool {
    // Most values are small, which the number of digits shows without parsing.
    if context
        .headers
        .get(CONTENT_LENGTH)
        .is_some_and(|it| it.len() <= PART_BYTES.ilog10() as usize)
    {
        return false;
    }
    let (node, length) = (context.node, declared_length(context.headers));
    let may_be_large = match length {
        Some(length) => (PART_BYTES as u64) < length && length <= node.value_bytes_max,
        None => {
            context.headers.contains_key(TRANSFER_ENCODING)
                && !context.headers.contains_key(&IDEMPOTENCY_KEY)
        }
    };
    may_be_large
        && context.encoding == ValueEncoding::Text
        && node.can_stream(key, length.unwrap_or(node.value_bytes_max))
}

/// Carries out the write that `request_with` makes of a value. The timeout applies to each part.
/// The answer may have references.
pub async fn write(
    context: &mut RequestContext<'_>,
    request_with: impl Fn(Bytes) -> Request,
) -> Result<Answer, HttpError> {
    let request = request_with(Bytes::new());
    let origin = RequestOrigin { takes_references: true, ..context.origin()? };
    request.validate().map_err(|why| StreamedPut::failure_of_part(Reason::invalid(why)))?;
    let (shared, length) = (Arc::clone(&context.api.shared), declared_length(context.headers));
    let timeout = context.deadline.saturating_duration_since(Instant::now());
    let (mut parts, client) = (Parts::default(), context.client.clone());
    let require_room = async |received_bytes: usize| {
        let (length, deadline) =
            (length.unwrap_or(received_bytes as u64), Instant::now() + timeout);
        let room = shared.node.require_room(&client, &request, length, deadline).await;
        room.map_err(StreamedPut::failure_of_part)
    };
    require_room(0).await?;
    let mut part = parts.next(context).await?;
    if part.bytes.len() < PART_BYTES {
        context.deadline = Instant::now() + timeout;
        let answer = serve_in_background(context, request_with(part.bytes.clone()), origin).await;
        return leases::explain(&shared.node, &client, answer, context.deadline).await;
    }
    let put = StreamedPut::begin(request.clone(), length, Layout::STANDARD, random_bits());
    let mut put = put.ok_or_else(internal_error)?;
    let cleanup = shared.node.begin_streamed_put(&put);
    while !part.bytes.is_empty() {
        require_room(parts.received_bytes).await?;
        // `part` keeps its share of the budget for the request that now has its bytes.
        let request = put.stage(&std::mem::take(&mut part.bytes));
        let (node, client) = (Arc::clone(&shared.node), context.client.clone());
        let staging = shared.run_in_background(async move {
            let _part = part;
            node.stage_part(&client, request, Instant::now() + timeout).await
        });
        let (staged, next) = tokio::join!(staging, parts.next(context));
        staged?;
        part = next?;
    }
    let deadline = Instant::now() + timeout;
    let answer = shared.node.serve_request(put.finish(), deadline, origin).await;
    let answer = leases::explain(&shared.node, &client, answer, deadline).await?;
    cleanup.dismiss();
    Ok(put.answer(answer)?)
}

#[derive(Default)]
struct Parts {
    surplus: Bytes,
    received_bytes: usize,
}

impl Parts {
    /// The next part; an empty one at the end.
    async fn next(&mut self, context: &mut RequestContext<'_>) -> Result<Body, HttpError> {
        let Shared { limits, body_budget, node, .. } = &*context.api.shared;
        let length = if self.received_bytes.is_multiple_of(PART_BYTES) { PART_BYTES } else { 0 };
        // One byte beyond the limit is enough to refuse the value.
        let length = length.min(node.value_bytes_max as usize + 1 - self.received_bytes);
        let (client, range) = (&context.client, KeyRange::of_key(&context.key()?));
        let stream = context.body_stream.as_mut();
        let part = tokio::select! {
            part = read_part(stream, &mut self.surplus, length, limits.body_timeout, body_budget, client.principal()) => part?,
            refusal = node.revocation(client, &range, Modes::WRITE) => return Err(refusal.into()),
        };
        self.received_bytes += part.bytes.len();
        if node.value_bytes_max < self.received_bytes as u64 {
            return Err(BodyError::TooLarge { bytes_max: node.value_bytes_max }.into());
        }
        node.check_range(client, &range, Modes::WRITE)?;
        Ok(part)
    }
}
