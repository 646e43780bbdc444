//! What the audit log says about a request. It names keys, but no values and no secrets.

use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::key_range::KeyRange;
use kv_api::keys::OperationResult;
use kv_api::transaction::{Command, KeyOrRange, Operation};

use super::{RightsCommand, describe_range};
use crate::request::{Answer, LeaseAction, Request};

/// A line names this many operations of a transaction.
const OPERATIONS_MAX: usize = 8;

/// What a request does, if it changes rights or deletes a range. With `takes_all`, also for other writes.
pub fn describe_write(request: &Request, takes_all: bool) -> Option<String> {
    let key = |key| describe_range(&KeyRange::of_key(key));
    match request {
        Request::Rights(command) if let RightsCommand::Change(changes) = &**command => {
            Some(Vec::from_iter(changes.iter().map(ToString::to_string)).join(", "))
        }
        Request::Transaction { .. } | Request::Upload { .. } => {
            let (command, mut writes) = (request.transaction()?, Vec::new());
            add_writes(&command, takes_all, &mut writes);
            // Other writes must not push a range out of the line.
            writes.sort_by_key(|it| !matches!(it, Operation::Delete(KeyOrRange::Range(_))));
            let texts =
                writes.iter().take(OPERATIONS_MAX).filter_map(|operation| match operation {
                    Operation::Delete(KeyOrRange::Range(it)) => {
                        Some(format!("delete {}", describe_range(it)))
                    }
                    Operation::Delete(KeyOrRange::One(it)) => Some(format!("delete {}", key(it))),
                    Operation::Expire { key: it, .. } => {
                        Some(format!("set the expiry of {}", key(it)))
                    }
                    Operation::Put { key: it, .. }
                    | Operation::PutKeepingExpiry { key: it, .. } => {
                        Some(format!("put {}", key(it)))
                    }
                    _ => None,
                });
            let more = writes
                .len()
                .checked_sub(OPERATIONS_MAX + 1)
                .map(|it| format!("and {} more", it + 1));
            texts.chain(more).reduce(|a, b| format!("{a}, {b}"))
        }
        _ if !takes_all => None,
        Request::Put { key: it, .. } => Some(format!("put {}", key(it))),
        Request::Delete { key: it, .. } => Some(format!("delete {}", key(it))),
        Request::Lease { action: LeaseAction::Grant { .. }, .. } => {
            Some("grant a lease".to_owned())
        }
        Request::Lease { action: LeaseAction::Revoke { id }, .. } => {
            Some(format!("revoke the lease {id}"))
        }
        _ => None,
    }
}

fn add_writes<'a>(command: &'a Command, takes_all: bool, writes: &mut Vec<&'a Operation>) {
    for operation in command.then.iter().chain(&command.otherwise) {
        match operation {
            Operation::Transaction(inner) => add_writes(inner, takes_all, writes),
            Operation::Delete(KeyOrRange::Range(it)) => {
                writes.extend(it.ends_after(&it.start).then_some(operation))
            }
            Operation::Get(_) | Operation::List(_) | Operation::Query(_) => {}
            _ => writes.extend(takes_all.then_some(operation)),
        }
    }
}

/// What has become of such a request.
pub fn describe_result(result: Result<&Answer, &Failure>) -> String {
    let (deleted, revision) = match result {
        Err(Failure { outcome: Some(Outcome::Unknown), .. }) => {
            return "the outcome is unknown".to_owned();
        }
        Err(Failure { reason: Reason::Denied(it), .. }) => return format!("refused: {it}"),
        Err(_) => return "not applied".to_owned(),
        Ok(Answer::Transaction(result)) => {
            let counts = result.operations.iter().filter_map(|it| match it {
                OperationResult::Deleted { deleted } => Some(*deleted),
                _ => None,
            });
            (counts.reduce(u64::saturating_add), result.revision)
        }
        Ok(Answer::Deleted { deleted, revision } | Answer::LeaseRevoked { deleted, revision }) => {
            (Some(*deleted), *revision)
        }
        Ok(Answer::Put { revision, .. }) => (None, *revision),
        Ok(Answer::ConditionFailed { .. }) => return "the condition has failed".to_owned(),
        Ok(Answer::LeaseGranted { id, .. }) => return format!("lease {id}"),
        Ok(_) => return "done".to_owned(),
    };
    match deleted {
        Some(1) => format!("1 key deleted, revision {revision}"),
        Some(count) => format!("{count} keys deleted, revision {revision}"),
        None => format!("done, revision {revision}"),
    }
}
