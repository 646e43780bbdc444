//! `POST /txn`: reads and writes several keys in one atomic step. The format of the body is defined
//! in `kv_api::json::transaction`.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kv_api::headers::REVISION;
use kv_api::json::ValueEncoding;
use kv_api::json::transaction::parse_with_encoding;
use kv_api::json::transaction_result::TransactionResultJson;
use kv_service::reference::ResultOf;
use kv_service::request::Answer;
use kv_service::sharding::scatter::whole_or_refused;
use kv_service::store::command::TRANSACTION_BYTES_MAX;
use warp::http::{HeaderValue, StatusCode};

use super::json_body::{JsonBody, form_of};
use super::leases;
use super::reply::{Problem, Response};
use super::request::{HttpError, RequestContext, internal_error};
use crate::front::large_values::LargeValues;
use crate::front::shared::Shared;
use crate::node::RequestOrigin;

/// Bodies above this size are parsed on a background thread. Parsing 1 MiB of JSON takes about
/// 10 ms, which would block the connection's thread for too long.
const SMALL_BODY_BYTES_MAX: usize = 64 << 10;

pub async fn execute(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let (origin, idempotency_key) = (context.origin()?, context.idempotency_key()?);
    // The body may be twice as large as the transaction's log entry, because base64 and escapes
    // make JSON larger.
    let body_bytes_max = 2 * (context.node.value_bytes_max + TRANSACTION_BYTES_MAX as u64);
    let body = context.read_body(body_bytes_max).await?;
    let (shared, json) = (Arc::clone(&context.api.shared), body.bytes.clone());
    let caller = (idempotency_key, origin);
    let response_future =
        parse_and_execute(shared, json, caller, context.deadline, context.encoding, context.pretty);
    if body.bytes.len() <= SMALL_BODY_BYTES_MAX {
        return Box::pin(response_future).await;
    }
    context.api.shared.run_in_background(response_future).await
}

/// Parses the JSON body, and runs the transaction.
async fn parse_and_execute(
    shared: Arc<Shared>,
    json: Bytes,
    (idempotency_key, origin): (Option<Bytes>, RequestOrigin),
    deadline: Instant,
    encoding: ValueEncoding,
    is_pretty: bool,
) -> Result<Response, HttpError> {
    let command = parse_with_encoding(&json, encoding)
        .map_err(|why| Problem::invalid(format!("The body is not a valid transaction: {why}.")))?;
    shared.node.refuse_merged_revision_in(&command)?;
    let ranges = command.key_ranges();
    let request = whole_or_refused(command, &ranges).with_idempotency_key(idempotency_key);
    let logged_range = ranges.into_iter().min_by_key(|it| it.single_key().is_some());
    let (is_write, origin) =
        (request.is_write(), RequestOrigin { takes_references: true, ..origin });
    let client = origin.client.clone();
    let answer = shared.node.serve_request(request.clone(), deadline, origin).await;
    let answer = leases::explain(&shared.node, &client, answer, deadline).await?;
    let Answer::Transaction(result) = answer else { return Err(internal_error()) };
    let loaded =
        LargeValues::take(&shared.node, ResultOf(request, result), form_of(encoding)).await;
    let (ResultOf(_, result), large_values) =
        loaded.map_err(|it| if is_write { it.after_write() } else { it })?;
    let (body, json) = (
        JsonBody::new(&shared.response_budget, client.principal(), is_write),
        TransactionResultJson(&result, encoding),
    );
    let mut response = body.respond(StatusCode::OK, &json, large_values, is_pretty)?;
    response.headers_mut().insert(&REVISION, HeaderValue::from(result.revision));
    if let Some(range) = logged_range {
        response.extensions_mut().insert(range);
    }
    Ok(response)
}
