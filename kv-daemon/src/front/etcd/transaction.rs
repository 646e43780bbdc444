//! Translates an etcd transaction to a store transaction, and translates the results back.
//!
//! One etcd operation can become several store operations: a put with `prev_kv` and a lease becomes
//! a get, a put and an expiry. So the translation also records a [`Layout`], which says how to
//! combine their results.

use std::sync::Arc;
use std::vec;

use bytes::Bytes;

use super::call::SHORT_MESSAGE_BYTES_MAX;
use super::context::Context;
use super::convert;
use super::errors::unexpected_answer;
use kv_proto::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_proto::request_op::Request as Op;
use kv_proto::response_op::Response;
use kv_proto::status::Status;
use kv_proto::{
    DeleteRangeResponse, PutRequest, PutResponse, RequestOp, ResponseHeader, ResponseOp,
    TxnRequest, TxnResponse,
};
use kv_service::request::{Answer, Expiry, Listed, OperationResult, Record};
use kv_service::store::command::{Command, Compare, DEPTH_MAX, Field, Operation, Relation, Test};
use kv_service::store::query::Query;

/// The approximate memory that one compare or operation needs, including the copies made while
/// translating it.
const OPERATION_BYTES: usize = 512;

/// Describes which store results make up the response to one etcd operation. `reads_first` means
/// that a read for `prev_kv` precedes the write.
enum Layout {
    Get { key: Bytes },
    Query,
    Put { key: Bytes, reads_first: bool, sets_expiry: bool },
    Delete { reads_first: bool },
    Transaction(Branches),
}

/// The layouts of the operations in the two branches of a transaction.
struct Branches {
    then: Vec<Layout>,
    otherwise: Vec<Layout>,
}

pub async fn txn(context: Arc<Context>, request: TxnRequest) -> Result<TxnResponse, Status> {
    let bytes = OPERATION_BYTES * count_operations(&request);
    let _memory = context.reserve(bytes)?;
    let is_long = SHORT_MESSAGE_BYTES_MAX < bytes;
    let task_context = Arc::clone(&context);
    let translated = context.in_background_if(is_long, async move {
        let (command, branches) = translate(request, 1)?;
        command.key_ranges().iter().try_for_each(|range| task_context.check_range_access(range))?;
        Ok::<_, Status>((command.into_request(), branches))
    });
    let (request, branches) = translated.await?;
    // A read-only transaction is executed by the thread that submits it. Run it in the background,
    // so that it does not block the other connections of this thread.
    let (task_context, is_slow) = (Arc::clone(&context), is_long || !request.is_write());
    let executed = context.in_background_if(is_slow, async move {
        let Answer::Transaction(result) = task_context.serve_request(request).await? else {
            return Err(unexpected_answer());
        };
        let has_changes = result.operations.iter().any(is_change);
        let mut results = Results {
            rest: result.operations.into_iter(),
            // Start with the revision that the store had before the transaction.
            revision: result.revision.saturating_sub(has_changes.into()),
            final_revision: result.revision,
        };
        results.transaction(branches, result.succeeded, task_context.header_at(result.revision))
    });
    executed.await
}

fn count_operations(request: &TxnRequest) -> usize {
    let count = |operation: &RequestOp| match &operation.request {
        Some(Op::RequestTxn(inner)) => 1 + count_operations(inner),
        _ => 1,
    };
    request.compare.len() + request.success.iter().chain(&request.failure).map(count).sum::<usize>()
}

fn translate(request: TxnRequest, depth: usize) -> Result<(Command, Branches), Status> {
    if DEPTH_MAX < depth {
        return Err(Status::invalid(format!("transactions nest at most {DEPTH_MAX} levels deep")));
    }
    let compares = request.compare.into_iter().map(translate_compare).collect::<Result<_, _>>()?;
    let mut command = Command { compares, ..Command::default() };
    let branch = |list: Vec<RequestOp>, out: &mut Vec<Operation>| {
        list.into_iter().map(|it| translate_operation(it, depth, out)).collect::<Result<_, _>>()
    };
    let then = branch(request.success, &mut command.then)?;
    let otherwise = branch(request.failure, &mut command.otherwise)?;
    Ok((command, Branches { then, otherwise }))
}

fn translate_operation(
    operation: RequestOp,
    depth: usize,
    out: &mut Vec<Operation>,
) -> Result<Layout, Status> {
    // etcd also answers "key not found" to an operation without a request.
    Ok(match operation.request.ok_or(Status::KEY_NOT_FOUND)? {
        Op::RequestRange(range) if convert::is_plain_get(&range) => {
            out.push(Operation::Get(convert::key(&range.key)?));
            Layout::Get { key: range.key }
        }
        Op::RequestRange(range) => {
            out.push(Operation::Query(Box::new(convert::query(&range)?)));
            Layout::Query
        }
        Op::RequestPut(request) => translate_put(request, out)?,
        Op::RequestDeleteRange(delete) => {
            if delete.prev_kv {
                let range = convert::range(&delete.key, &delete.range_end)?;
                out.push(Operation::Query(Box::new(Query::of(range))));
            }
            out.push(Operation::Delete(convert::keys(&delete.key, &delete.range_end)?));
            Layout::Delete { reads_first: delete.prev_kv }
        }
        Op::RequestTxn(inner) => {
            let (command, branches) = translate(inner, depth + 1)?;
            out.push(Operation::Transaction(Box::new(command)));
            Layout::Transaction(branches)
        }
    })
}

fn translate_put(request: PutRequest, out: &mut Vec<Operation>) -> Result<Layout, Status> {
    let PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease } = request;
    let key = convert::key(&key)?;
    if ignore_value && !value.is_empty() {
        return Err(Status::VALUE_PROVIDED);
    }
    if ignore_lease && lease != 0 {
        return Err(Status::LEASE_PROVIDED);
    }
    if prev_kv {
        out.push(Operation::Get(key.clone()));
    }
    out.push(match ignore_value || ignore_lease {
        true => Operation::Rewrite { key: key.clone(), value: (!ignore_value).then_some(value) },
        false => Operation::Put { key: key.clone(), value },
    });
    let expiry = match lease {
        // `Rewrite` keeps the old lease, so remove the lease explicitly unless `ignore_lease` is
        // set.
        0 => (ignore_value && !ignore_lease).then_some(Expiry::Never),
        id => Some(Expiry::WithLease { id: id as u64 }),
    };
    out.extend(expiry.map(|expiry| Operation::Expire { key: key.clone(), expiry }));
    Ok(Layout::Put { key, reads_first: prev_kv, sets_expiry: expiry.is_some() })
}

fn translate_compare(compare: kv_proto::Compare) -> Result<Compare, Status> {
    use CompareTarget::{Create, Lease, Mod, Value, Version};

    let keys = convert::keys(&compare.key, &compare.range_end)?;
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
        Value => return Ok(Compare { keys, test: Test::Value(relation, value) }),
        Version => Field::Version,
        Create => Field::CreateRevision,
        Mod => Field::ModRevision,
        Lease => Field::Lease,
    };
    // The store's numbers are unsigned. With a negative operand, `>` becomes a test that is always
    // true, and `<` a test that is always false.
    let test = match relation {
        Relation::Greater if number < 0 => Test::Number(field, Relation::Less, u64::MAX),
        Relation::Less if number < 0 => Test::Number(field, Relation::Less, 0),
        _ => Test::Number(field, relation, number as u64),
    };
    Ok(Compare { keys, test })
}

fn is_change(result: &OperationResult) -> bool {
    matches!(result, OperationResult::Put { .. } | OperationResult::Deleted { deleted: 1.. })
}

/// Translates the results of a store transaction to etcd responses, one result at a time.
struct Results {
    rest: vec::IntoIter<OperationResult>,
    /// The store's revision after the operations whose results have been translated so far.
    revision: u64,
    /// The revision after the whole transaction.
    final_revision: u64,
}

impl Results {
    fn transaction(
        &mut self,
        branches: Branches,
        succeeded: bool,
        header: Option<ResponseHeader>,
    ) -> Result<TxnResponse, Status> {
        let branch = if succeeded { branches.then } else { branches.otherwise };
        let responses =
            branch.into_iter().map(|it| Ok(ResponseOp { response: Some(self.response(it)?) }));
        Ok(TxnResponse { header, succeeded, responses: responses.collect::<Result<_, Status>>()? })
    }

    fn response(&mut self, layout: Layout) -> Result<Response, Status> {
        Ok(match layout {
            Layout::Get { key } => Response::ResponseRange(convert::get_response(
                self.header(),
                key,
                self.take_record()?,
            )),
            Layout::Query => {
                Response::ResponseRange(convert::range_response(self.header(), self.take_listed()?))
            }
            Layout::Put { key, reads_first, sets_expiry } => {
                let previous = if reads_first { self.take_record()? } else { None };
                self.take()?;
                if sets_expiry {
                    self.take()?;
                }
                let prev_kv = previous.map(|record| convert::key_value((key, record)));
                Response::ResponsePut(PutResponse { header: self.header(), prev_kv })
            }
            Layout::Delete { reads_first } => {
                let previous = if reads_first { self.take_listed()?.items } else { Vec::new() };
                let OperationResult::Deleted { deleted } = self.take()? else {
                    return Err(unexpected_answer());
                };
                Response::ResponseDeleteRange(DeleteRangeResponse {
                    header: self.header(),
                    deleted: deleted as i64,
                    prev_kvs: previous.into_iter().map(convert::key_value).collect(),
                })
            }
            Layout::Transaction(branches) => {
                let OperationResult::Transaction { succeeded, .. } = self.take()? else {
                    return Err(unexpected_answer());
                };
                let header = Some(ResponseHeader::default());
                Response::ResponseTxn(self.transaction(branches, succeeded, header)?)
            }
        })
    }

    fn take(&mut self) -> Result<OperationResult, Status> {
        let result = self.rest.next().ok_or_else(unexpected_answer)?;
        if is_change(&result) {
            self.revision = self.final_revision;
        }
        Ok(result)
    }

    fn take_record(&mut self) -> Result<Option<Record>, Status> {
        let OperationResult::Got(record) = self.take()? else { return Err(unexpected_answer()) };
        Ok(record)
    }

    fn take_listed(&mut self) -> Result<Listed, Status> {
        let OperationResult::Listed(listed) = self.take()? else { return Err(unexpected_answer()) };
        Ok(*listed)
    }

    /// The header for the response to one operation of the transaction. It has only the revision.
    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: self.revision as i64, ..Default::default() })
    }
}
