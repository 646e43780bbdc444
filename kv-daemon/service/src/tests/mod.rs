//! Tests of the service. They check that formats do not change, and that a client is told the true
//! outcome of a write. They also check that restoring a snapshot and applying the rest of the log
//! gives the same store as applying the whole log. `sim-tests/tests/reference` compares the store
//! with a simple model.

mod backup;
mod call;
mod codec;
mod command;
mod contention;
mod cost;
mod files;
mod fingerprint;
mod folders;
mod history;
mod leases;
mod legacy;
mod level;
mod lock;
mod map_sync;
mod moves;
mod old_revisions;
mod outsiders;
mod owners;
mod ownership;
mod pins;
mod prefix_quota;
mod query;
mod quota;
mod recorded_logs;
mod reservations;
mod restores;
mod retention;
mod retries;
mod rights;
mod rights_changes;
mod room;
mod scatter;
mod snapshot;
mod space;
mod store;
mod strategies;
mod teams;
mod ttls;
mod undo;
mod watch;

use bytes::Bytes;
use kv_api::key_range::KeyRange;
use kv_api::keys::{ANSWERS_KEPT_FOR, ListQuery, ListShape, OperationResult, TransactionResult};
use kv_api::transaction::Command;
use proptest::prelude::*;

use self::strategies::any_list_query;
use crate::request::{Condition, Request, RevisionMatch};
use crate::store::command::{CommandRules, Reply};
use crate::upkeep::{FREEZE_TIMEOUT, Upkeep};

/// Settings for the store's periodic cleanup: the default durations, and no limit on the size of
/// the history.
const UPKEEP: Upkeep = Upkeep {
    floor: 0,
    history_bytes_max: u64::MAX,
    answers_kept_for: ANSWERS_KEPT_FOR,
    freeze_timeout: FREEZE_TIMEOUT,
};

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put(key: &str, value: &str) -> Request {
    put_if(key, value, Condition::default())
}

fn put_if(key: &str, value: &str, condition: Condition) -> Request {
    Request::Put { key: bytes(key), value: bytes(value), condition }
}

fn delete(key: &str) -> Request {
    Request::Delete { key: bytes(key), condition: Condition::default() }
}

fn if_match(revisions: RevisionMatch) -> Condition {
    Condition { if_match: Some(revisions), ..Condition::default() }
}

fn if_none_match(revisions: RevisionMatch) -> Condition {
    Condition { if_none_match: Some(revisions), ..Condition::default() }
}

fn encode_as_command(request: &Request) -> Bytes {
    Command::encode_request(request).expect("the request is a put or delete")
}

/// The reply to a transaction whose comparisons were all true.
fn success_reply(revision: u64, operations: Vec<OperationResult>) -> Reply {
    Reply::Transaction(TransactionResult { succeeded: true, revision, operations })
}

/// The reply to a transaction with a comparison that was false.
fn failed_compare_reply(revision: u64, operations: Vec<OperationResult>) -> Reply {
    Reply::Transaction(TransactionResult { succeeded: false, revision, operations })
}

/// How many of its cases a long random test tries.
pub(crate) fn case_count(all: u32) -> u32 {
    if std::env::var_os("ALL_CASES").is_some() { all } else { all / 8 }
}
