//! `POST /txn`: reads and writes several keys in one atomic step. The format of the body is defined
//! in `kv_api::json::transaction`. The body, the ranges and the result can each be large while the
//! others are small, so each decides for its own part whether that leaves the connection's thread.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kv_api::headers::REVISION;
use kv_api::json::ValueEncoding;
use kv_api::json::transaction::parse_with_encoding;
use kv_api::json::transaction_result::TransactionResultJson;
use kv_api::keys::TransactionResult;
use kv_api::transaction::{Command, KeyOrRange, Operation, TRANSACTION_BYTES_MAX};
use kv_service::reference::{Records, Reference, ResultOf};
use kv_service::request::Answer;
use kv_service::sharding::scatter::whole_or_refused;
use warp::http::{HeaderValue, StatusCode};

use super::json_body::{JsonBody, form_of};
use super::leases;
use super::reply::Response;
use super::request::{HttpError, RequestContext, checked_json, internal_error, invalid_body};
use crate::connection::body::SMALL_BODY_BYTES;
use crate::front::large_values::LargeValues;
use crate::front::shared::Shared;
use crate::node::RequestOrigin;

/// Visiting this many keys takes about a tenth of a millisecond.
const QUICK_VISITS_MAX: u64 = 1000;
/// About the JSON of a record without its value.
const RECORD_BYTES: u64 = 128;

pub async fn execute(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let (origin, idempotency_key) = (context.origin()?, context.idempotency_key()?);
    // The body may be twice as large as the transaction's log entry, because base64 and escapes
    // make JSON larger.
    let body_bytes_max = 2 * (context.node.value_bytes_max + TRANSACTION_BYTES_MAX as u64);
    // `body` keeps its share of the budget for the transaction that is made of its bytes.
    let mut body = context.read_body(body_bytes_max).await?;
    let (shared, json) = (Arc::clone(&context.api.shared), std::mem::take(&mut body.bytes));
    let (caller, is_small) = ((idempotency_key, origin), json.len() as u64 <= SMALL_BODY_BYTES);
    let response_future =
        parse_and_execute(shared, json, caller, context.deadline, context.encoding, context.pretty);
    if is_small {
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
    let command = parse_with_encoding(&checked_json(&json, shared.node.value_bytes_max)?, encoding)
        .map_err(|why| invalid_body("a valid transaction", &why))?;
    drop(json);
    shared.node.refuse_merged_revision_in(&command)?;
    let (ranges, visits) = (command.key_ranges(), visits_in_ranges(&command));
    let request = whole_or_refused(command, &ranges).with_idempotency_key(idempotency_key);
    let logged_range = ranges.into_iter().min_by_key(|it| it.single_key().is_some());
    let (is_write, origin) =
        (request.is_write(), RequestOrigin { takes_references: true, ..origin });
    let client = origin.client.clone();
    // The thread that asks executes a read itself.
    let answer = if is_write || visits <= QUICK_VISITS_MAX {
        shared.node.serve_request(request.clone(), deadline, origin).await
    } else {
        let (node, request) = (Arc::clone(&shared.node), request.clone());
        let reading = async move { node.serve_request(request, deadline, origin).await };
        shared.run_on_list_thread(reading).await
    };
    let answer = leases::explain(&shared.node, &client, answer, deadline).await?;
    let Answer::Transaction(mut result) = answer else { return Err(internal_error()) };
    let (is_small, threads) = (is_small(&mut result), Arc::clone(&shared));
    let encoding_future = async move {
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
    };
    match is_small {
        true => encoding_future.await,
        false => threads.run_on_list_thread(encoding_future).await,
    }
}

/// How many keys the compares and lists may visit in their ranges.
fn visits_in_ranges(command: &Command) -> u64 {
    let of_compares = command.compares.iter().map(|compare| match compare.keys {
        KeyOrRange::One(_) => 0,
        KeyOrRange::Range(_) => u64::MAX,
    });
    let of_operations = command.operations().map(|operation| match operation {
        Operation::List(query) => query.limit.into(),
        Operation::Transaction(inner) => visits_in_ranges(inner),
        _ => 0,
    });
    of_compares.chain(of_operations).fold(0, u64::saturating_add)
}

fn is_small(result: &mut TransactionResult) -> bool {
    let mut bytes = 0;
    result.for_each_record(&mut |record| bytes += RECORD_BYTES + record.value_length() as u64);
    bytes <= SMALL_BODY_BYTES
}
