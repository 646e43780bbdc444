//! Reads, writes and deletes keys, and compacts their history. An etcd request without a direct
//! equivalent in the store becomes a transaction with one operation.

use std::sync::Arc;

use super::context::Context;
use super::errors::{status_from_reason, unexpected_answer};
use super::{convert, transaction};
use kv_proto::request_op::Request as Op;
use kv_proto::response_op::Response;
use kv_proto::status::{Code, Status};
use kv_proto::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest,
};
use kv_service::request::{Answer, Condition, ReadLevel, Request};
use kv_service::store::command::{Refusal, routing_key};
use kv_service::store::query::SortBy;

/// The maximum size of a response with several keys.
pub const RESPONSE_BYTES_MAX: usize = 256 << 20;

pub async fn range(context: Arc<Context>, request: RangeRequest) -> Result<RangeResponse, Status> {
    let level = match request.serializable {
        true => ReadLevel::Stale { max_stale: None },
        false => ReadLevel::Linearizable,
    };
    if !convert::is_plain_get(&request) {
        return Box::pin(query_range(context, request, level)).await;
    }
    let get = Request::Get { key: convert::checked_key(&request.key)?, revision: None, level };
    let Answer::Got { record, revision } = context.serve_request(get).await? else {
        return Err(unexpected_answer());
    };
    Ok(convert::get_response(context.response_header_at(revision), request.key, record))
}

/// Runs a range query on a view (a read-only clone) of the store, so the size limits of a
/// transaction do not apply.
async fn query_range(
    context: Arc<Context>,
    request: RangeRequest,
    level: ReadLevel,
) -> Result<RangeResponse, Status> {
    let query = convert::query(&request)?;
    if level == ReadLevel::Linearizable && context.shared.node.is_cut_off() {
        return query_elsewhere(context, request).await;
    }
    // Wait until the store is as fresh as `level` requires, but drop the returned view. The future
    // `read` below may have to wait for a background thread, and holding a view for that long would
    // keep overwritten values in memory. So `read` takes its own view when it runs.
    context.view(level).await?;
    let task_context = Arc::clone(&context);
    let read = async move {
        let store = task_context.local_view()?;
        // The following checks must come after the wait for the background thread. During that
        // wait, the client's token may have been revoked, the node may have begun to stop or lost
        // its leader, and the shard map may have changed.
        task_context.check_token_and_availability()?;
        task_context.check_range_access(&query.range)?;
        // Return `None` if the whole range lies in one slot (a group of keys), and another cluster
        // serves that slot. For a range within one slot, `routing_key` returns a key of that slot.
        let is_served_elsewhere = |key| store.ownership().is_some_and(|it| !it.serves(key));
        if routing_key(&query.range).is_some_and(is_served_elsewhere) {
            return Ok::<_, Status>(None);
        }
        let header = task_context.response_header_at(store.revision());
        let reader = &task_context.require_serving()?.reader;
        let query_result = match query.sort_by {
            SortBy::Value => {
                reader.for_sorting().run(move || store.read_query(&query, RESPONSE_BYTES_MAX)).await
            }
            _ => Ok({ store }.query(&query, RESPONSE_BYTES_MAX)),
        };
        Ok(Some(match query_result.map_err(status_from_reason)? {
            Ok(listed) => {
                let listed = reader.load(listed).await.map_err(status_from_reason)?;
                Ok(convert::range_response(header, listed))
            }
            Err(refusal) => Err(refusal),
        }))
    };
    match context.run_in_background(read).await? {
        Some(Ok(response)) => Ok(response),
        Some(Err(Refusal::ResultsTooLarge)) => Err(Status::new(
            Code::ResourceExhausted,
            "the range is larger than 256 MiB; set a limit to read it in pages",
        )),
        Some(Err(refusal)) => Err(status_from_reason(refusal.into())),
        // Another cluster owns these keys.
        None => query_elsewhere(context, request).await,
    }
}

/// Runs a range query as a transaction, because those are forwarded to a node that can answer.
async fn query_elsewhere(
    context: Arc<Context>,
    request: RangeRequest,
) -> Result<RangeResponse, Status> {
    match execute_as_transaction(context, Op::RequestRange(request)).await? {
        (header, Response::ResponseRange(response)) => Ok(RangeResponse { header, ..response }),
        _ => Err(unexpected_answer()),
    }
}

pub async fn put(context: Arc<Context>, request: PutRequest) -> Result<PutResponse, Status> {
    if request.lease != 0 || request.prev_kv || request.ignore_value || request.ignore_lease {
        return match Box::pin(execute_as_transaction(context, Op::RequestPut(request))).await? {
            (header, Response::ResponsePut(response)) => Ok(PutResponse { header, ..response }),
            _ => Err(unexpected_answer()),
        };
    }
    let (key, value) = (convert::checked_key(&request.key)?, request.value);
    let put = Request::Put { key, value, condition: Condition::default() };
    let Answer::Put { revision, .. } = context.serve_request(put).await? else {
        return Err(unexpected_answer());
    };
    Ok(PutResponse { header: context.response_header_at(revision), prev_kv: None })
}

pub async fn delete_range(
    context: Arc<Context>,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Status> {
    match execute_as_transaction(context, Op::RequestDeleteRange(request)).await? {
        (header, Response::ResponseDeleteRange(response)) => {
            Ok(DeleteRangeResponse { header, ..response })
        }
        _ => Err(unexpected_answer()),
    }
}

/// Executes one operation as a transaction. Returns the transaction's header and the operation's
/// response.
async fn execute_as_transaction(
    context: Arc<Context>,
    operation: Op,
) -> Result<(Option<ResponseHeader>, Response), Status> {
    let success = vec![RequestOp { request: Some(operation) }];
    let mut result =
        transaction::txn(context, TxnRequest { success, ..Default::default() }).await?;
    Ok((
        result.header,
        result.responses.pop().and_then(|it| it.response).ok_or_else(unexpected_answer)?,
    ))
}

pub async fn compact(
    context: Arc<Context>,
    request: CompactionRequest,
) -> Result<CompactionResponse, Status> {
    let revision = u64::try_from(request.revision).map_err(|_| Status::COMPACTED)?;
    let view = context.view(ReadLevel::Linearizable).await;
    let (mut oldest_revision, current_revision) =
        view.map(|store| (store.oldest_revision(), store.revision()))?;
    if current_revision < revision {
        return Err(Status::FUTURE_REVISION);
    }
    if revision <= oldest_revision && oldest_revision != 0 {
        return Err(Status::COMPACTED);
    }
    let oldest_before = oldest_revision;
    while oldest_revision < revision {
        oldest_revision = match context.serve_request(Request::Compact { revision }).await {
            Ok(Answer::Compacted { oldest: new_oldest }) if oldest_revision < new_oldest => {
                new_oldest
            }
            Ok(_) => return Err(unexpected_answer()),
            // A long history is compacted in steps. If a step has already succeeded, report a
            // timeout, because other errors would tell the client that nothing was applied.
            Err(_) if oldest_before < oldest_revision => return Err(Status::TIMED_OUT),
            Err(status) => return Err(status),
        };
    }
    Ok(CompactionResponse { header: context.response_header() })
}
