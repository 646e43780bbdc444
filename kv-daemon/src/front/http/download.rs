//! The body of `GET /kv/{key}` for a large value, or for a `Range` of any value. A value in files is
//! read chunk by chunk, as fast as the client takes it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kv_api::failure::{Failure, Reason};
use kv_api::keys::Record;
use kv_service::reference::{Reference, first_chunk_in};
use kv_service::store::pins::PinGuard;
use warp::Reply as _;
use warp::http::header::{
    ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, IF_RANGE, RANGE,
};
use warp::http::{HeaderMap, HeaderValue, StatusCode};

use super::condition;
use super::reply::{self, Problem, ProblemContext, Response};
use super::request::{HttpError, RequestContext};
use crate::connection::body::{Cancellation, SMALL_BODY_BYTES, with_reservation};
use crate::front::shared::{Shared, unreadable};
use crate::node::access::client::Client;

/// `is_remote` says that the value has come from another node.
pub async fn respond(
    context: &mut RequestContext<'_>,
    record: Record,
    is_remote: bool,
) -> Result<Response, HttpError> {
    let length = record.value_length();
    // Ranges are defined only for GET (RFC 9110, 14.2).
    let range = requested_range(context.headers, &record).filter(|_| !context.is_head);
    let mut response = match range.clone().unwrap_or(0..length) {
        part if part.is_empty() && range.is_some() => {
            let (status, title) =
                (StatusCode::RANGE_NOT_SATISFIABLE, "the range is outside the value");
            Problem::new(status, "bad-range", title, format!("The value has {length} bytes."))
                .into_response(&ProblemContext::of(context.node), context.pretty)
        }
        part if record.is_reference() => from_files(context, record.value, part).await?,
        part => from_memory(context, record.value, part, is_remote)?,
    };
    response.headers_mut().insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    if let Some(range) = range {
        let mut text = format!("bytes */{length}");
        if !range.is_empty() {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            text = format!("bytes {}-{}/{length}", range.start, range.end - 1);
        }
        response.headers_mut().extend(HeaderValue::try_from(text).map(|it| (CONTENT_RANGE, it)));
    }
    Ok(response)
}

/// The bytes that `Range` asks for; empty if the value has none of them. `None` for the whole value,
/// which is also the answer to several ranges, and to an invalid one (RFC 9110, 14.2).
fn requested_range(headers: &HeaderMap, record: &Record) -> Option<Range<usize>> {
    let (unit, range) = headers.get(RANGE)?.to_str().ok()?.split_once('=')?;
    let length = record.value_length();
    let has_changed =
        headers.get(IF_RANGE).is_some_and(|it| it != condition::etag(record.mod_revision));
    if has_changed || length == 0 || !unit.eq_ignore_ascii_case("bytes") {
        return None;
    }
    let number = |text: &str| {
        let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        is_number.then(|| text.parse().unwrap_or(usize::MAX))
    };
    match range.trim().split_once('-')? {
        ("", count) => Some(length.saturating_sub(number(count)?)..length),
        (first, "") => Some(number(first)?..length),
        (first, last) => {
            let (first, last) = (number(first)?, number(last)?);
            (first <= last).then(|| first..length.min(last.saturating_add(1)))
        }
    }
}

/// A client may take long to read a large value. A value from another cluster counts as a response.
/// A local one takes no memory of its own until it is overwritten.
fn from_memory(
    context: &RequestContext<'_>,
    value: Bytes,
    part: Range<usize>,
    is_remote: bool,
) -> Result<Response, HttpError> {
    if is_remote {
        let memory = context
            .api
            .shared
            .response_budget
            .reserve(context.client.principal(), value.len() as u64);
        let memory = memory.map_err(|_| Problem::no_memory_for_response(false))?;
        return Ok(whole_body(with_reservation(value.slice(part), memory)));
    }
    let (pin, cancellation) = pin(context, &value)?;
    let mut response = whole_body(with_reservation(value.slice(part), pin));
    response.extensions_mut().insert(cancellation);
    Ok(response)
}

async fn from_files(
    context: &mut RequestContext<'_>,
    reference: Bytes,
    part: Range<usize>,
) -> Result<Response, HttpError> {
    let length = part.len();
    let mut download = Download {
        shared: Arc::clone(&context.api.shared),
        client: context.client.clone(),
        reference,
        unsent: part,
    };
    // Damage in the first chunk gets its status. Later on, it can only end the connection.
    let first = download.next().await?.unwrap_or_default();
    if download.unsent.is_empty() {
        return Ok(whole_body(first));
    }
    // Chunks that are overwritten before they reach a file stay in memory for this client.
    let (pin, cancellation) = pin(context, &download.reference)?;
    let rest = stream::try_unfold((download, pin), |(mut download, pin)| async move {
        tokio::task::yield_now().await;
        let bytes = download.next().await.map_err(|failure| unreadable("a download", &failure))?;
        std::io::Result::Ok(bytes.map(|bytes| (bytes, (download, pin))))
    });
    let mut response = warp::reply::stream(stream::iter([Ok(first)]).chain(rest)).into_response();
    response.headers_mut().insert(CONTENT_TYPE, reply::OCTET_STREAM.clone());
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    response.extensions_mut().insert(cancellation);
    Ok(response)
}

struct Download {
    shared: Arc<Shared>,
    client: Client,
    reference: Bytes,
    unsent: Range<usize>,
}

impl Download {
    async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let Some((id, part)) = first_chunk_in(&self.reference, &self.unsent) else {
            return Ok(None);
        };
        let raft = self.shared.node.raft().ok_or(Reason::Restoring)?;
        let bytes = raft.reader.chunk(id).await?.slice(part);
        // Slow clients get only half of the budget. Beyond it, they hold small copies.
        let budget = &self.shared.response_budget;
        let memory = budget.reserve(self.client.principal(), id.length() as u64).ok();
        let bytes = match memory
            .filter(|it| it.is_none() || budget.used_bytes() <= budget.bytes_max / 2)
        {
            Some(memory) => with_reservation(bytes, memory),
            None => Bytes::copy_from_slice(&bytes[..bytes.len().min(SMALL_BODY_BYTES as usize)]),
        };
        self.unsent.start += bytes.len();
        Ok(Some(bytes))
    }
}

fn pin(context: &RequestContext<'_>, value: &[u8]) -> Result<(PinGuard, Cancellation), HttpError> {
    let cancellation = Cancellation::default();
    let signal = Arc::clone(&cancellation.0);
    let pin = context.require_serving()?.pins().value(value, move || signal.notify_one());
    Ok((pin, cancellation))
}

fn whole_body(bytes: Bytes) -> Response {
    reply::with_content_type(StatusCode::OK, &reply::OCTET_STREAM, bytes)
}
