//! Encodes the command of a write, and converts the store's reply to an answer.

use bytes::Bytes;
use kv_api::failure::Reason;
use kv_api::keys::{OperationResult, TransactionResult};
use kv_api::transaction::Command;

use super::Call;
use crate::request::{Answer, LeaseAction, Request};
use crate::shard_messages::{ShardAnswer, ShardRequest};
use crate::store::LeaseCommand;
use crate::store::answers::{ValuesInAnswer, encode_with_idempotency_key};
use crate::store::command::{CommandRules, Reply, encode_compact};
use crate::store::moves::MoveCommand;
use crate::store::ownership::{SetMap, WrongCluster};

impl Call {
    pub(super) fn encode_command(&self) -> Bytes {
        let command = match &self.request {
            Request::SetMap { cluster, map_json: text } => {
                let (cluster, map_json) = (cluster.clone(), text.clone());
                SetMap { cluster, map_json }.encode()
            }
            Request::Shard(request) => match &**request {
                ShardRequest::Export(id, step) => {
                    MoveCommand::Export(id.clone(), step.clone()).encode()
                }
                _ => unreachable!("only writes are proposed"),
            },
            // The last part has its idempotency key inside.
            Request::Upload { part, .. } => return part.bytes().clone(),
            Request::Transaction { command, .. } => command.bytes().clone(),
            Request::Rights(command) => command.encode(),
            Request::Compact { revision } => encode_compact(*revision),
            Request::Lease { action: LeaseAction::Grant { id, ttl_ms }, key, .. } => {
                let key = key.clone().unwrap_or_default();
                LeaseCommand::Grant { id: *id, ttl_ms: *ttl_ms, key }.encode()
            }
            Request::Lease { action: LeaseAction::Revoke { id }, key, .. } => {
                LeaseCommand::Revoke { id: *id, key: key.clone().unwrap_or_default() }.encode()
            }
            request => {
                return Command::encode_request(request).expect("only writes are proposed");
            }
        };
        match self.request.idempotency_key() {
            Some(idempotency_key) => {
                encode_with_idempotency_key(idempotency_key, &command, ValuesInAnswer::Keep)
            }
            None => command,
        }
    }
}

/// Converts the store's reply to the answer for `request`, or to the reason why nothing changed.
///
/// # Panics
/// If `reply` is not a possible reply to `request`.
pub fn answer_of(request: &Request, reply: Reply) -> Result<Answer, Reason> {
    match reply {
        Reply::Transaction(result) => {
            answer_of_transaction(request, result).ok_or(Reason::IdempotencyKeyReused)
        }
        Reply::Rights { report, revision } => Ok(Answer::Transaction(report.into_result(revision))),
        Reply::Aborted(refusal) => Err(refusal.into()),
        Reply::NoLease { id } => Err(Reason::NoLease { id }),
        Reply::Granted { id, ttl_ms } => Ok(Answer::LeaseGranted { id, ttl_ms }),
        Reply::LeasesEnded { deleted, revision } => Ok(Answer::LeaseRevoked { deleted, revision }),
        Reply::LeaseExists { id } => Err(Reason::LeaseExists { id }),
        Reply::IdempotencyKeyReused => Err(Reason::IdempotencyKeyReused),
        Reply::TooManyIdempotencyKeys => Err(Reason::TooManyIdempotencyKeys),
        Reply::NoRoomForLeases => Err(Reason::Quota),
        Reply::Denied(denial) => Err(denial.into()),
        Reply::Malformed(why) => Err(Reason::Invalid { why: why.0 }),
        Reply::WrongCluster(WrongCluster::SeveralClusters(owners)) => {
            Err(Reason::SeveralClusters { owners })
        }
        Reply::Unprepared | Reply::WrongCluster(WrongCluster::Elsewhere | WrongCluster::Frozen) => {
            unreachable!("the caller retries after these replies")
        }
        Reply::ExportStep(state) => Ok(Answer::Shard(ShardAnswer::Export(state))),
        Reply::MapSet { epoch, changed } => Ok(Answer::MapSet { epoch: epoch.0, changed }),
        Reply::MapRefused(why) => Err(Reason::MapRefused { why: why.to_string() }),
        Reply::Compacted { oldest } => Ok(Answer::Compacted { oldest }),
        Reply::AnswersForgotten | Reply::Checkpoint | Reply::ImportStep { .. } => {
            unreachable!("no client request produces this reply")
        }
    }
}

/// Converts the result of a transaction to the answer for `request`. Returns `None` if the result
/// does not fit the request, for example the result of a delete for a put.
///
/// Such a mismatch needs a hash collision. The store saves the result of each write that has an
/// idempotency key. If a later write has the same idempotency key and the same command hash,
/// the store takes that write for a retry, and replies with the saved result.
fn answer_of_transaction(request: &Request, result: TransactionResult) -> Option<Answer> {
    let TransactionResult { succeeded, revision, operations } = &result;
    Some(match (request, *succeeded, &operations[..]) {
        (Request::Transaction { .. } | Request::Upload { .. } | Request::Rights(_), ..) => {
            Answer::Transaction(result)
        }
        (Request::Put { .. }, true, &[OperationResult::Put { created, version }]) => {
            Answer::Put { revision: *revision, created, version }
        }
        (Request::Delete { .. }, true, &[OperationResult::Deleted { deleted }]) => {
            Answer::Deleted { deleted, revision: *revision }
        }
        (Request::Put { .. } | Request::Delete { .. }, false, [OperationResult::Got(record)]) => {
            let current = record.as_ref().map(|record| record.mod_revision);
            Answer::ConditionFailed { current, revision: *revision }
        }
        _ => return None,
    })
}

/// Whether `answer` is the right kind of answer for `request`.
pub(super) fn is_answer_to(request: &Request, answer: &Answer) -> bool {
    match (request, answer) {
        (Request::Get { .. }, Answer::Got { .. })
        | (Request::Put { .. }, Answer::Put { .. })
        | (Request::Delete { .. }, Answer::Deleted { .. })
        | (Request::Put { .. } | Request::Delete { .. }, Answer::ConditionFailed { .. })
        | (
            Request::Transaction { .. } | Request::Upload { .. } | Request::Rights(_),
            Answer::Transaction(_),
        )
        | (Request::Lease { action: LeaseAction::Grant { .. }, .. }, Answer::LeaseGranted { .. })
        | (
            Request::Lease { action: LeaseAction::Revoke { .. }, .. },
            Answer::LeaseRevoked { .. },
        )
        | (
            Request::Lease { action: LeaseAction::Renew { .. } | LeaseAction::Show { .. }, .. },
            Answer::Lease(_),
        )
        | (Request::Lease { action: LeaseAction::List { .. }, .. }, Answer::Leases(_))
        | (Request::List { .. }, Answer::Listed(_))
        | (Request::SetMap { .. }, Answer::MapSet { .. })
        | (Request::Shard(_), Answer::Shard(_))
        | (Request::Compact { .. }, Answer::Compacted { .. }) => true,
        (
            _,
            Answer::Got { .. }
            | Answer::Put { .. }
            | Answer::Deleted { .. }
            | Answer::ConditionFailed { .. }
            | Answer::Transaction(_)
            | Answer::LeaseGranted { .. }
            | Answer::LeaseRevoked { .. }
            | Answer::Lease(_)
            | Answer::Leases(_)
            | Answer::Listed(_)
            | Answer::MapSet { .. }
            | Answer::Shard(_)
            | Answer::Compacted { .. },
        ) => false,
    }
}
