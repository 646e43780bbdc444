//! Checks rule I16: no read returns a value that nobody wrote.
//!
//! Each value in the answer to a read, list or transaction must come from a put to that key. The
//! put must have begun before the read ended, and must not have been refused. This also holds for
//! reads that may be stale. The order of operations is not checked here.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_service::request::{Answer, ListShape, Listed, OperationResult, Request};
use kv_service::store::command::{self, Command};

use super::Inconsistency;
use super::history::{History, Operation};

/// Finds the first read that returned a value that no put can have written.
pub fn check(history: &History) -> Result<(), Inconsistency> {
    // By key and value: when the first put that may have taken effect began.
    let mut written: BTreeMap<(Bytes, Bytes), u64> = BTreeMap::new();
    for operation in history.operations().iter().filter(|it| may_be_read(it)) {
        for value in written_values(&operation.request) {
            written.entry(value).or_insert(operation.begin.order);
        }
    }
    for operation in history.operations() {
        for read in read_values(operation) {
            let begin = written.get(&read).copied();
            let is_written = begin.zip(operation.end).is_some_and(|(begin, end)| begin < end.order);
            if !is_written {
                let (key, value) = read;
                let what =
                    format!("{value:?} was read from key {key:?}, but no valid put wrote it");
                let checker = "I16 (values)";
                return Err(Inconsistency { checker, what, operations: vec![operation.id] });
            }
        }
    }
    Ok(())
}

/// Whether reads may return the values of this write: it succeeded, or its outcome is unknown.
fn may_be_read(write: &Operation) -> bool {
    let is_done = match write.answered() {
        Some((Answer::Put { .. }, _)) => true,
        Some((Answer::Transaction(result), _)) => result.succeeded,
        _ => false,
    };
    is_done || write.may_take_effect()
}

/// The keys and values that a request writes if its conditions hold.
fn written_values(request: &Request) -> Vec<(Bytes, Bytes)> {
    match request {
        Request::Put { key, value, .. } => vec![(key.clone(), value.clone())],
        Request::Transaction { command, .. } => {
            let command = Command::decode(command).unwrap_or_default();
            let written = |operation| match operation {
                command::Operation::Put { key, value } => Some((key, value)),
                _ => None,
            };
            command.then.into_iter().filter_map(written).collect()
        }
        _ => Vec::new(),
    }
}

/// The keys and values in the answer to an operation.
fn read_values(operation: &Operation) -> Vec<(Bytes, Bytes)> {
    let Some((answer, _)) = operation.answered() else {
        return Vec::new();
    };
    let listed = |listed: &Listed| -> Vec<(Bytes, Bytes)> {
        let items = listed.items.iter().filter(|_| listed.shape == ListShape::Items);
        items.map(|(key, record)| (key.clone(), record.value.clone())).collect()
    };
    match (&operation.request, answer) {
        (Request::Get { key, .. }, Answer::Got { record: Some(record), .. }) => {
            vec![(key.clone(), record.value.clone())]
        }
        (Request::List { .. }, Answer::Listed(page)) => listed(page),
        (Request::Transaction { command, .. }, Answer::Transaction(result)) => {
            let command = Command::decode(command).unwrap_or_default();
            let operations = if result.succeeded { command.then } else { command.otherwise };
            let mut values = Vec::new();
            for (operation, result) in operations.iter().zip(&result.operations) {
                match (operation, result) {
                    (command::Operation::Get(key), OperationResult::Got(Some(record))) => {
                        values.push((key.clone(), record.value.clone()));
                    }
                    (_, OperationResult::Listed(page)) => values.extend(listed(page)),
                    _ => {}
                }
            }
            values
        }
        _ => Vec::new(),
    }
}
