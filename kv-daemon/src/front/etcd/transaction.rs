//! Translates an etcd transaction to a store transaction, and translates the results back.
//!
//! One etcd operation can become several store operations. For example, a put that has a lease and
//! asks for the previous value (`prev_kv`) becomes three: `Get`, `Put` and `Expire`. So the
//! translation also records a [`ResultLayout`], which says how to combine their results into one
//! response.

use std::sync::Arc;
use std::vec;

use bytes::Bytes;
use kv_api::keys::{Expiry, ListResult, OperationResult, Record};
use kv_api::transaction::{
    Command, Compare, NESTING_DEPTH_MAX, Operation, Predicate, Query, RecordField, Relation,
};
use kv_proto::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_proto::request_op::Request as Op;
use kv_proto::response_op::Response;
use kv_proto::status::Status;
use kv_proto::{
    DeleteRangeResponse, PutRequest, PutResponse, RequestOp, ResponseHeader, ResponseOp,
    TxnRequest, TxnResponse,
};
use kv_service::reference::ResultOf;
use kv_service::request::{Answer, Request};
use kv_service::sharding::scatter::whole_or_refused;

use super::call::SHORT_MESSAGE_BYTES_MAX;
use super::context::Context;
use super::convert;
use super::errors::{status_from_reason, status_of_loading, unexpected_answer};
use crate::front::large_values::LargeValues;

/// The approximate memory that one compare or operation needs, including the copies made while
/// translating it.
pub const MEMORY_PER_OPERATION_BYTES: usize = 512;

/// Describes which store results make up the response to one etcd operation. `reads_prev_kv` means
/// that the write is preceded by a read of the old records, which the client requested with
/// `prev_kv`.
enum ResultLayout {
    Get { key: Bytes },
    Query,
    Put { key: Bytes, reads_prev_kv: bool, sets_expiry: bool },
    Delete { reads_prev_kv: bool },
    Transaction(BranchLayouts),
}

/// The layouts of the operations in the two branches of a transaction.
struct BranchLayouts {
    then: Vec<ResultLayout>,
    otherwise: Vec<ResultLayout>,
}

pub async fn txn(
    context: Arc<Context>,
    request: TxnRequest,
) -> Result<(TxnResponse, LargeValues), Status> {
    let memory_bytes = MEMORY_PER_OPERATION_BYTES * count_operations(&request);
    let _reservation = context.reserve(memory_bytes)?;
    let is_large = SHORT_MESSAGE_BYTES_MAX < memory_bytes;
    let task_context = Arc::clone(&context);
    let translation = context.run_in_background_if(is_large, async move {
        let (command, branches) = translate(request, 1)?;
        Ok::<_, Status>((request_for_whole_store(&task_context, command)?, branches))
    });
    let (request, branches) = translation.await?;
    // `serve_request` executes a read-only transaction on the calling thread. Call it on a
    // background thread in that case, because the current thread also serves other connections.
    let (task_context, is_write) = (Arc::clone(&context), request.is_write());
    let execution = context.run_in_background_if(is_large || !is_write, async move {
        let Answer::Transaction(result) = task_context.serve_request(request.clone()).await? else {
            return Err(unexpected_answer());
        };
        let (ResultOf(_, result), large_values) =
            (task_context.load(ResultOf(request, result)).await)
                .map_err(|it| status_of_loading(it, is_write))?;
        let has_changes = result.operations.iter().any(changes_store);
        let mut builder = ResponseBuilder {
            remaining_results: result.operations.into_iter(),
            // Start with the revision that the store had before the transaction. A transaction
            // raises the revision by one if it changes anything.
            revision: result.revision.saturating_sub(has_changes.into()),
            final_revision: result.revision,
        };
        let header = task_context.response_header_at(result.revision);
        Ok((builder.build_txn_response(branches, result.succeeded, header)?, large_values))
    });
    execution.await
}

/// A request that fails unless its ranges cover all of their keys.
pub fn request_for_whole_store(context: &Context, command: Command) -> Result<Request, Status> {
    context.shared.node.refuse_merged_revision_in(&command).map_err(status_from_reason)?;
    let ranges = command.key_ranges();
    ranges.iter().try_for_each(|range| context.check_one_cluster(range))?;
    Ok(whole_or_refused(command, &ranges))
}

fn count_operations(request: &TxnRequest) -> usize {
    let count = |operation: &RequestOp| match &operation.request {
        Some(Op::RequestTxn(inner)) => 1 + count_operations(inner),
        _ => 1,
    };
    request.compare.len() + request.success.iter().chain(&request.failure).map(count).sum::<usize>()
}

fn translate(request: TxnRequest, depth: usize) -> Result<(Command, BranchLayouts), Status> {
    if NESTING_DEPTH_MAX < depth {
        return Err(Status::invalid(format!(
            "transactions nest at most {NESTING_DEPTH_MAX} levels deep"
        )));
    }
    let compares = request.compare.into_iter().map(translate_compare).collect::<Result<_, _>>()?;
    let mut command = Command { compares, ..Command::default() };
    let translate_branch = |list: Vec<RequestOp>, store_operations: &mut Vec<Operation>| {
        list.into_iter()
            .map(|it| translate_operation(it, depth, store_operations))
            .collect::<Result<_, _>>()
    };
    let then = translate_branch(request.success, &mut command.then)?;
    let otherwise = translate_branch(request.failure, &mut command.otherwise)?;
    Ok((command, BranchLayouts { then, otherwise }))
}

fn translate_operation(
    operation: RequestOp,
    depth: usize,
    store_operations: &mut Vec<Operation>,
) -> Result<ResultLayout, Status> {
    // Answer an operation without a request with "key not found", as etcd does.
    Ok(match operation.request.ok_or(Status::KEY_NOT_FOUND)? {
        Op::RequestRange(range) if convert::is_plain_get(&range) => {
            store_operations.push(Operation::Get(convert::checked_key(&range.key)?));
            ResultLayout::Get { key: range.key }
        }
        Op::RequestRange(range) => {
            store_operations.push(Operation::Query(Box::new(convert::query(&range)?)));
            ResultLayout::Query
        }
        Op::RequestPut(request) => translate_put(request, store_operations)?,
        Op::RequestDeleteRange(delete) => {
            if delete.prev_kv {
                let range = convert::range(&delete.key, &delete.range_end)?;
                store_operations.push(Operation::Query(Box::new(Query::of(range))));
            }
            store_operations
                .push(Operation::Delete(convert::key_or_range(&delete.key, &delete.range_end)?));
            ResultLayout::Delete { reads_prev_kv: delete.prev_kv }
        }
        Op::RequestTxn(inner) => {
            let (command, branches) = translate(inner, depth + 1)?;
            store_operations.push(Operation::Transaction(Box::new(command)));
            ResultLayout::Transaction(branches)
        }
    })
}

fn translate_put(
    request: PutRequest,
    store_operations: &mut Vec<Operation>,
) -> Result<ResultLayout, Status> {
    let PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = request;
    let key = convert::checked_key(&key)?;
    if ignore_value && !value.is_empty() {
        return Err(Status::VALUE_PROVIDED);
    }
    if ignore_lease && lease != 0 {
        return Err(Status::LEASE_PROVIDED);
    }
    if prev_kv {
        store_operations.push(Operation::Get(key.clone()));
    }
    store_operations.push(match ignore_value || ignore_lease {
        true => Operation::PutKeepingExpiry {
            key: key.clone(),
            value: (!ignore_value).then_some(value),
        },
        false => Operation::Put { key: key.clone(), value },
    });
    let expiry = match lease {
        // Lease 0 asks to remove the key's old lease, unless `ignore_lease` is set. A plain `Put`
        // removes the lease by itself. With `ignore_value` we used `PutKeepingExpiry` instead, so
        // a separate operation must remove the lease.
        0 => (ignore_value && !ignore_lease).then_some(Expiry::Never),
        id => Some(Expiry::WithLease { id: id as u64 }),
    };
    store_operations.extend(expiry.map(|expiry| Operation::Expire { key: key.clone(), expiry }));
    Ok(ResultLayout::Put { key, reads_prev_kv: prev_kv, sets_expiry: expiry.is_some() })
}

fn translate_compare(compare: kv_proto::Compare) -> Result<Compare, Status> {
    use CompareTarget::{Create, Lease, Mod, Value, Version};

    let keys = convert::key_or_range(&compare.key, &compare.range_end)?;
    let relation = match CompareResult::try_from(compare.result).map_err(Status::invalid)? {
        CompareResult::Equal => Relation::Equal,
        CompareResult::Greater => Relation::Greater,
        CompareResult::Less => Relation::Less,
        CompareResult::NotEqual => Relation::NotEqual,
    };
    let target = CompareTarget::try_from(compare.target).map_err(Status::invalid)?;
    // An operand whose type does not match `target` counts as missing, that is, as 0 or empty.
    let (number, value) = match (target, compare.target_union) {
        (Version, Some(TargetUnion::Version(number)))
        | (Create, Some(TargetUnion::CreateRevision(number)))
        | (Mod, Some(TargetUnion::ModRevision(number)))
        | (Lease, Some(TargetUnion::Lease(number))) => (number, Bytes::new()),
        (Value, Some(TargetUnion::Value(value))) => (0, value),
        _ => (0, Bytes::new()),
    };
    let field = match target {
        Value => return Ok(Compare { keys, predicate: Predicate::Value(relation, value) }),
        Version => RecordField::Version,
        Create => RecordField::CreateRevision,
        Mod => RecordField::ModRevision,
        Lease => RecordField::Lease,
    };
    // etcd's operands are signed, but the store's numbers are unsigned. So replace a test like
    // `> -1` by one that is always true, and a test like `< -1` by one that is always false.
    let predicate = match relation {
        Relation::Greater if number < 0 => Predicate::Number(field, Relation::Less, u64::MAX),
        Relation::Less if number < 0 => Predicate::Number(field, Relation::Less, 0),
        _ => Predicate::Number(field, relation, number as u64),
    };
    Ok(Compare { keys, predicate })
}

fn changes_store(result: &OperationResult) -> bool {
    matches!(result, OperationResult::Put { .. } | OperationResult::Deleted { deleted: 1.. })
}

/// Translates the results of a store transaction to etcd responses, one result at a time.
struct ResponseBuilder {
    remaining_results: vec::IntoIter<OperationResult>,
    /// The store's revision after the operations whose results have been translated so far.
    revision: u64,
    /// The revision after the whole transaction.
    final_revision: u64,
}

impl ResponseBuilder {
    fn build_txn_response(
        &mut self,
        branches: BranchLayouts,
        succeeded: bool,
        header: Option<ResponseHeader>,
    ) -> Result<TxnResponse, Status> {
        let branch = if succeeded { branches.then } else { branches.otherwise };
        let responses = branch
            .into_iter()
            .map(|it| Ok(ResponseOp { response: Some(self.build_response(it)?) }));
        Ok(TxnResponse { header, succeeded, responses: responses.collect::<Result<_, Status>>()? })
    }

    fn build_response(&mut self, layout: ResultLayout) -> Result<Response, Status> {
        Ok(match layout {
            ResultLayout::Get { key } => Response::ResponseRange(convert::get_response(
                self.operation_header(),
                key,
                self.take_record()?,
            )),
            ResultLayout::Query => Response::ResponseRange(convert::range_response(
                self.operation_header(),
                self.take_list_result()?,
            )),
            ResultLayout::Put { key, reads_prev_kv, sets_expiry } => {
                let previous_record = if reads_prev_kv { self.take_record()? } else { None };
                self.take_result()?;
                if sets_expiry {
                    self.take_result()?;
                }
                let prev_kv = previous_record.map(|record| convert::key_value((key, record)));
                Response::ResponsePut(PutResponse { header: self.operation_header(), prev_kv })
            }
            ResultLayout::Delete { reads_prev_kv } => {
                let previous_items =
                    if reads_prev_kv { self.take_list_result()?.items } else { Vec::new() };
                let OperationResult::Deleted { deleted } = self.take_result()? else {
                    return Err(unexpected_answer());
                };
                Response::ResponseDeleteRange(DeleteRangeResponse {
                    header: self.operation_header(),
                    deleted: deleted as i64,
                    prev_kvs: previous_items.into_iter().map(convert::key_value).collect(),
                })
            }
            ResultLayout::Transaction(branches) => {
                let OperationResult::Transaction { succeeded, .. } = self.take_result()? else {
                    return Err(unexpected_answer());
                };
                let header = Some(ResponseHeader::default());
                Response::ResponseTxn(self.build_txn_response(branches, succeeded, header)?)
            }
        })
    }

    fn take_result(&mut self) -> Result<OperationResult, Status> {
        let result = self.remaining_results.next().ok_or_else(unexpected_answer)?;
        if changes_store(&result) {
            self.revision = self.final_revision;
        }
        Ok(result)
    }

    fn take_record(&mut self) -> Result<Option<Record>, Status> {
        let OperationResult::Got(record) = self.take_result()? else {
            return Err(unexpected_answer());
        };
        Ok(record)
    }

    fn take_list_result(&mut self) -> Result<ListResult, Status> {
        let OperationResult::Listed(listed) = self.take_result()? else {
            return Err(unexpected_answer());
        };
        Ok(*listed)
    }

    /// The header for the response to one operation of the transaction. It has only the revision.
    fn operation_header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: self.revision as i64, ..Default::default() })
    }
}
