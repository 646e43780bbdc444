//! Reads, writes and deletes keys, and compacts their history. An etcd request without a direct
//! equivalent in the store becomes a transaction with one operation.

use std::sync::Arc;

use super::context::Context;
use super::errors::{from_reason, unexpected_answer};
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

/// The maximum size of a response with several keys.
pub const RESPONSE_BYTES_MAX: usize = 256 << 20;

pub async fn range(context: Arc<Context>, request: RangeRequest) -> Result<RangeResponse, Status> {
    let level = match request.serializable {
        true => ReadLevel::Stale { max_stale: None },
        false => ReadLevel::Linearizable,
    };
    if !convert::is_plain_get(&request) {
        return Box::pin(query(context, request, level)).await;
    }
    let get = Request::Get { key: convert::key(&request.key)?, revision: None, level };
    let Answer::Got { record, revision } = context.serve_request(get).await? else {
        return Err(unexpected_answer());
    };
    Ok(convert::get_response(context.header_at(revision), request.key, record))
}

/// Runs a range query on a view (a read-only clone) of the store, so the size limits of a
/// transaction do not apply.
async fn query(
    context: Arc<Context>,
    request: RangeRequest,
    level: ReadLevel,
) -> Result<RangeResponse, Status> {
    let query = convert::query(&request)?;
    // `context.view` waits until the store is as fresh as `level` requires. Its result is dropped,
    // and `read` takes a new view. A view that is held during the wait for a background thread
    // would keep overwritten values in memory.
    context.view(level).await?;
    let (store, task_context) = (context.serving()?.store.clone(), Arc::clone(&context));
    let read = async move {
        let store = store.view();
        // Check access only now, because tokens and the shard map may have changed during the wait.
        task_context.check_can_continue()?;
        task_context.check_range_access(&query.range)?;
        // A range has a routing key if all its keys hash to one slot. That key selects the cluster.
        let is_elsewhere = |key| store.ownership().is_some_and(|it| !it.serves(key));
        if routing_key(&query.range).is_some_and(is_elsewhere) {
            return Ok::<_, Status>(None);
        }
        let header = task_context.header_at(store.revision());
        let listed = store.query(&query, RESPONSE_BYTES_MAX);
        Ok(Some(listed.map(|listed| convert::range_response(header, listed))))
    };
    match context.in_background(read).await? {
        Some(Ok(response)) => Ok(response),
        Some(Err(Refusal::ResultsTooLarge)) => Err(Status::new(
            Code::ResourceExhausted,
            "the range is larger than 256 MiB; set a limit to read it in pages",
        )),
        Some(Err(refusal)) => Err(from_reason(refusal.into())),
        // Another cluster owns these keys. Use a transaction, because transactions are forwarded to
        // the owner.
        None => match execute(context, Op::RequestRange(request)).await? {
            (header, Response::ResponseRange(response)) => Ok(RangeResponse { header, ..response }),
            _ => Err(unexpected_answer()),
        },
    }
}

pub async fn put(context: Arc<Context>, request: PutRequest) -> Result<PutResponse, Status> {
    if request.lease != 0 || request.prev_kv || request.ignore_value || request.ignore_lease {
        return match Box::pin(execute(context, Op::RequestPut(request))).await? {
            (header, Response::ResponsePut(response)) => Ok(PutResponse { header, ..response }),
            _ => Err(unexpected_answer()),
        };
    }
    let (key, value) = (convert::key(&request.key)?, request.value);
    let put = Request::Put { key, value, condition: Condition::default() };
    let Answer::Put { revision, .. } = context.serve_request(put).await? else {
        return Err(unexpected_answer());
    };
    Ok(PutResponse { header: context.header_at(revision), prev_kv: None })
}

pub async fn delete_range(
    context: Arc<Context>,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Status> {
    match execute(context, Op::RequestDeleteRange(request)).await? {
        (header, Response::ResponseDeleteRange(response)) => {
            Ok(DeleteRangeResponse { header, ..response })
        }
        _ => Err(unexpected_answer()),
    }
}

/// Executes one operation as a transaction. Returns the transaction's header and the operation's
/// response.
async fn execute(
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
    let (mut oldest, current) = view.map(|store| (store.oldest_revision(), store.revision()))?;
    if current < revision {
        return Err(Status::FUTURE_REVISION);
    }
    if revision <= oldest && oldest != 0 {
        return Err(Status::COMPACTED);
    }
    let oldest_before = oldest;
    while oldest < revision {
        oldest = match context.serve_request(Request::Compact { revision }).await {
            Ok(Answer::Compacted { oldest: new_oldest }) if oldest < new_oldest => new_oldest,
            Ok(_) => return Err(unexpected_answer()),
            // A long history is compacted in steps. If a step has already succeeded, report a
            // timeout, because other errors would tell the client that nothing was applied.
            Err(_) if oldest_before < oldest => return Err(Status::TIMED_OUT),
            Err(status) => return Err(status),
        };
    }
    Ok(CompactionResponse { header: context.header() })
}
