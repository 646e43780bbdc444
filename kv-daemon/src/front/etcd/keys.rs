//! Writes and deletes keys, and compacts their history. An etcd request without a direct
//! equivalent in the store becomes a transaction with one operation.

use std::sync::Arc;

use kv_api::keys::ReadLevel;
use kv_proto::request_op::Request as Op;
use kv_proto::response_op::Response;
use kv_proto::status::Status;
use kv_proto::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RequestOp, ResponseHeader, TxnRequest,
};
use kv_service::request::{Answer, Condition, Request};

use super::context::Context;
use super::errors::unexpected_answer;
use super::{convert, scatter, transaction};
use crate::front::large_values::LargeValues;

pub async fn put(
    context: Arc<Context>,
    request: PutRequest,
) -> Result<(PutResponse, LargeValues), Status> {
    if request.lease != 0 || request.prev_kv || request.ignore_value || request.ignore_lease {
        return match Box::pin(execute_as_transaction(context, Op::RequestPut(request))).await? {
            (header, Response::ResponsePut(response), large_values) => {
                Ok((PutResponse { header, ..response }, large_values))
            }
            _ => Err(unexpected_answer()),
        };
    }
    let (key, value) = (convert::checked_key(&request.key)?, request.value);
    let put = Request::Put { key, value, condition: Condition::default() };
    let Answer::Put { revision, .. } = context.serve_request(put).await? else {
        return Err(unexpected_answer());
    };
    let header = context.response_header_at(revision);
    Ok((PutResponse { header, prev_kv: None }, LargeValues::default()))
}

pub async fn delete_range(
    context: Arc<Context>,
    request: DeleteRangeRequest,
) -> Result<(DeleteRangeResponse, LargeValues), Status> {
    if context.may_scatter {
        context.await_map().await?;
        let range = convert::range(&request.key, &request.range_end)?;
        if context.spans_clusters(&range) {
            let response = Box::pin(scatter::delete(&context, range, request.prev_kv)).await?;
            return Ok((response, LargeValues::default()));
        }
    }
    match execute_as_transaction(context, Op::RequestDeleteRange(request)).await? {
        (header, Response::ResponseDeleteRange(response), large_values) => {
            Ok((DeleteRangeResponse { header, ..response }, large_values))
        }
        _ => Err(unexpected_answer()),
    }
}

/// Executes one operation as a transaction. Returns the transaction's header, the operation's
/// response, and its large values.
pub async fn execute_as_transaction(
    context: Arc<Context>,
    operation: Op,
) -> Result<(Option<ResponseHeader>, Response, LargeValues), Status> {
    let success = vec![RequestOp { request: Some(operation) }];
    let (mut result, large_values) =
        transaction::txn(context, TxnRequest { success, ..Default::default() }).await?;
    Ok((
        result.header,
        result.responses.pop().and_then(|it| it.response).ok_or_else(unexpected_answer)?,
        large_values,
    ))
}

pub async fn compact(
    context: Arc<Context>,
    request: CompactionRequest,
) -> Result<CompactionResponse, Status> {
    let revision = u64::try_from(request.revision).map_err(|_| Status::COMPACTED)?;
    let advice =
        "and each has its own revisions: let --history-age and --history-bytes compact them";
    let view = context.whole_store(ReadLevel::Linearizable, advice).await;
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
