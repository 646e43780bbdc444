//! How much memory the store takes, and which writes need more memory.
//!
//! The store itself does not check the quota: nodes with different quotas would end up with
//! different data. Instead, the leader refuses writes before it proposes them. The leader never
//! refuses a delete, or a value that is not larger than the one it replaces.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use crate::request::{LeaseAction, Request};
use crate::store::Store;
use crate::store::command::{Command, KeyOrRange, Operation};
use crate::store::shared::SharedStore;

/// The memory overhead of a key or a lease, in addition to the bytes of the key and its value.
const KEY_OVERHEAD_BYTES: u64 = 200;

/// The quota, and how much of it is used. Every write checks the quota, so the check has to be cheap.
/// The usage is therefore only an estimate, which the node corrects regularly.
#[derive(Debug)]
pub struct Meter {
    /// The quota.
    pub bytes_max: u64,
    used_bytes: AtomicU64,
}

impl Meter {
    /// A meter for an empty store.
    pub fn new(bytes_max: u64) -> Meter {
        Meter { bytes_max, used_bytes: AtomicU64::new(0) }
    }

    /// The estimate.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Replaces the estimate with the real usage.
    pub fn set_used_bytes(&self, bytes: u64) {
        self.used_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Whether a write of this size would bring the estimate up to the quota or above it.
    pub fn would_be_reached_by(&self, bytes: u64) -> bool {
        self.bytes_max <= self.used_bytes().saturating_add(bytes)
    }

    /// Adds a write to the estimate. Returns `false` and adds nothing if the store has reached its
    /// quota and the write needs more memory.
    pub fn try_reserve(&self, request: &Request, store: &SharedStore) -> bool {
        let bytes = written_bytes_max(request);
        let exceeds_quota = self.would_be_reached_by(bytes) && {
            // Refresh the estimate: keys may have been deleted a moment ago.
            self.set_used_bytes(store.used_bytes());
            self.would_be_reached_by(bytes) && needs_more_memory(request, store)
        };
        if !exceeds_quota && bytes != 0 {
            self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        !exceeds_quota
    }

    /// Whether a piece of the slots that move to this cluster stays within the quota.
    pub fn has_room_for_piece(&self, piece: &[u8], store: &SharedStore) -> bool {
        store.used_bytes() + piece.len() as u64 <= self.bytes_max
    }
}

impl Store {
    /// About how much memory all keys, values and leases take, in bytes. The history of changes and
    /// the saved answers to retried writes are not counted, because they have limits of their own.
    pub fn used_bytes(&self) -> u64 {
        self.bytes() + KEY_OVERHEAD_BYTES * (self.key_count() + self.lease_count())
    }

    /// The memory that a key and its value take; 0 if the key does not exist.
    fn used_bytes_of(&self, key: &[u8]) -> u64 {
        let stored = self.map.get(key);
        stored.map_or(0, |stored| KEY_OVERHEAD_BYTES + (key.len() + stored.value.len()) as u64)
    }

    /// Whether these operations add more bytes than they free. Bytes freed by range deletes are not
    /// counted.
    fn would_grow(&self, operations: &[Operation]) -> bool {
        let (mut added_bytes, mut freed_bytes) = (0, 0);
        // Count the freed bytes of a key only once, even if several operations touch the key.
        let mut freed_keys = BTreeSet::new();
        let mut bytes_freed_by =
            |key: &Bytes| if freed_keys.insert(key.clone()) { self.used_bytes_of(key) } else { 0 };
        for operation in operations {
            match operation {
                Operation::Put { key, value }
                | Operation::PutKeepingExpiry { key, value: Some(value) } => {
                    added_bytes += KEY_OVERHEAD_BYTES + (key.len() + value.len()) as u64;
                    freed_bytes += bytes_freed_by(key);
                }
                Operation::Delete(KeyOrRange::One(key)) => freed_bytes += bytes_freed_by(key),
                Operation::Transaction(inner) if self.either_branch_would_grow(inner) => {
                    return true;
                }
                _ => {}
            }
        }
        freed_bytes < added_bytes
    }

    /// Whether either branch of the transaction adds more bytes than it frees.
    fn either_branch_would_grow(&self, command: &Command) -> bool {
        self.would_grow(&command.then) || self.would_grow(&command.otherwise)
    }
}

/// An upper bound for the size of the values that a request writes.
pub fn written_bytes_max(request: &Request) -> u64 {
    match request {
        Request::Put { value, .. } => value.len() as u64,
        Request::Transaction { command, .. } => command.len() as u64,
        _ => 0,
    }
}

/// Whether a write might make the store use more memory. Such a write is refused once the store has
/// reached its quota.
pub fn needs_more_memory(request: &Request, store: &SharedStore) -> bool {
    // A retry of a write that was already applied needs no memory: the store only repeats the
    // answer that it has saved under the request's idempotency key.
    if request
        .idempotency_key()
        .is_some_and(|key| store.with_store(|store| store.saved_answers.contains(key)))
    {
        return false;
    }
    let put_operation =
        |key: &Bytes, value: &Bytes| Operation::Put { key: key.clone(), value: value.clone() };
    match request {
        Request::Put { key, value, .. } => {
            store.with_store(|store| store.would_grow(&[put_operation(key, value)]))
        }
        Request::Transaction { command, only_reads: false, .. } => Command::decode(command)
            .is_ok_and(|command| {
                store.with_store(|store| store.either_branch_would_grow(&command))
            }),
        Request::Lease { action: LeaseAction::Grant { .. }, .. } => true,
        Request::Get { .. }
        | Request::List { .. }
        | Request::Delete { .. }
        | Request::Transaction { .. }
        | Request::Lease { .. }
        | Request::SetMap { .. }
        | Request::Shard(_)
        | Request::Compact { .. } => false,
    }
}
