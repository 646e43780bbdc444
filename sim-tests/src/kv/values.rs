//! Checks invariant I16: every value that a read returns was written by someone.
//!
//! Each value in the answer to a read, list or transaction must come from a put to that key. The
//! put must have begun before the read ended, and must not have been refused. This also holds for
//! reads that are allowed to be stale. The order of operations is not checked here.

use bytes::Bytes;
use kv_api::keys::{ListResult, ListShape, OperationResult};
use kv_api::transaction::{self, Command};
use kv_service::request::{Answer, Request};
use twox_hash::XxHash64;

use super::Inconsistency;
use super::history::{History, Operation};
use super::random_transactions::{all_operations, with_nested};

/// Returns an error for the first read whose value has no matching put.
pub fn check(history: &History) -> Result<(), Inconsistency> {
    // The puts that may have taken effect, sorted by a hash of their values.
    let mut puts = Vec::new();
    let hash = |value: &Bytes| XxHash64::oneshot(0, value);
    for operation in history.operations().iter().filter(|it| may_be_visible(it)) {
        for (key, value) in written_values(operation) {
            puts.push((hash(&value), key, value, operation.begin.sequence_number));
        }
    }
    puts.sort_unstable_by_key(|(hash, ..)| *hash);
    for operation in history.operations() {
        for (key, value) in returned_values(operation) {
            let (read_hash, read_end) =
                (hash(&value), operation.end.map_or(0, |end| end.sequence_number));
            let remaining_puts =
                puts[puts.partition_point(|(hash, ..)| *hash < read_hash)..].iter();
            let mut puts_with_same_hash =
                remaining_puts.take_while(|(hash, ..)| *hash == read_hash);
            if !puts_with_same_hash.any(|(_, put_key, put_value, put_begin)| {
                (put_key, put_value) == (&key, &value) && *put_begin < read_end
            }) {
                let what =
                    format!("{value:?} was read from key {key:?}, but no valid put wrote it");
                let checker = "I16 (values)";
                return Err(Inconsistency { checker, what, operations: vec![operation.id] });
            }
        }
    }
    Ok(())
}

/// Whether reads are allowed to return the values of this write: the write succeeded, or its
/// outcome is unknown.
fn may_be_visible(write: &Operation) -> bool {
    matches!(write.answer_and_index(), Some((Answer::Put { .. } | Answer::Transaction(_), _)))
        || write.may_take_effect()
}

/// The keys and values that an operation may have written.
fn written_values(write: &Operation) -> Vec<(Bytes, Bytes)> {
    match &write.request {
        Request::Put { key, value, .. } => vec![(key.clone(), value.clone())],
        Request::Transaction { command, .. } => {
            let command = Command::clone(command);
            let operations = match write.answer_and_index() {
                Some((Answer::Transaction(it), _)) => with_nested(branch(&command, it.succeeded)),
                _ => all_operations(&command).collect(),
            };
            let key_and_value = |operation: &transaction::Operation| match operation {
                transaction::Operation::Put { key, value }
                | transaction::Operation::PutKeepingExpiry { key, value: Some(value) } => {
                    Some((key.clone(), value.clone()))
                }
                _ => None,
            };
            operations.into_iter().filter_map(key_and_value).collect()
        }
        _ => Vec::new(),
    }
}

fn branch(command: &Command, succeeded: bool) -> &[transaction::Operation] {
    if succeeded { &command.then } else { &command.otherwise }
}

/// The keys and values in the answer to an operation.
fn returned_values(operation: &Operation) -> Vec<(Bytes, Bytes)> {
    let Some((answer, _)) = operation.answer_and_index() else {
        return Vec::new();
    };
    let listed_values = |listed: &ListResult| -> Vec<(Bytes, Bytes)> {
        let items = listed.items.iter().filter(|_| listed.shape == ListShape::Items);
        items.map(|(key, record)| (key.clone(), record.value.clone())).collect()
    };
    match (&operation.request, answer) {
        (Request::Get { key, .. }, Answer::Got { record: Some(record), .. }) => {
            vec![(key.clone(), record.value.clone())]
        }
        (Request::List { .. }, Answer::Listed(page)) => listed_values(page),
        (Request::Transaction { command, .. }, Answer::Transaction(result)) => {
            let command = Command::clone(command);
            let mut pending = Vec::from_iter(branch(&command, result.succeeded).iter().rev());
            let mut values = Vec::new();
            for result in &result.operations {
                let Some(operation) = pending.pop() else { break };
                match (operation, result) {
                    (
                        transaction::Operation::Transaction(inner),
                        OperationResult::Transaction { succeeded, .. },
                    ) => pending.extend(branch(inner, *succeeded).iter().rev()),
                    (transaction::Operation::Get(key), OperationResult::Got(Some(record))) => {
                        values.push((key.clone(), record.value.clone()));
                    }
                    (_, OperationResult::Listed(page)) => values.extend(listed_values(page)),
                    _ => {}
                }
            }
            values
        }
        _ => Vec::new(),
    }
}
