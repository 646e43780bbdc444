//! When slots (groups of keys) move to another cluster, their data is sent in pieces.
//! Pieces are encoded by `store::codec`.
//!
//! 1. The first pieces contain all keys of the slots, in order. The source cluster keeps accepting
//!    writes meanwhile, so these pieces do not form a consistent snapshot.
//! 2. The later pieces contain the keys that have changed since the move began, and the answers to
//!    recent writes. The destination needs these answers in case a client retries a write.
//! 3. The last piece is read after the slots are frozen (closed to writes). Once the destination
//!    has applied it, both clusters have exactly the same data in these slots. The last piece
//!    carries a digest (checksum), with which the destination verifies its copy.

#[cfg(test)]
#[path = "../../../../tests/wire/pieces.rs"]
mod wire;

use std::hash::Hasher;

use bytes::Bytes;
use carp::Slot;
use kv_api::failure::Reason;
use kv_api::keys::{KEY_BYTES_MAX, Record, TTL_MS_RANGE, VALUE_BYTES_MAX};
use raft_core::values::ValueStore;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use crate::reference::{REFERENCE_BIT, Reference, read_value};
use crate::shard_messages::Cursor;
use crate::store::answers::{AnswerList, is_valid_idempotency_key};
use crate::store::leases::Lease;
use crate::store::record::{COUNTER_MAX, Key, StoredRecord, is_valid_at};
use crate::store::{Store, codec};

/// The largest revision or version that is accepted from the source cluster. It is only half of
/// `COUNTER_MAX`, the limit in snapshots, so that the destination has room to keep incrementing
/// revisions and versions.
pub(super) const MOVED_COUNTER_MAX: u64 = COUNTER_MAX / 2;

/// One part of the data that a move transfers.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Piece {
    pub start: Cursor,
    /// Where the next piece begins.
    pub next: Cursor,
    /// The revision of the source's store when the piece was read.
    pub revision: u64,
    /// `None` stands for a key that was deleted.
    pub records: Vec<(Key, Option<MovedRecord>)>,
    pub answers: AnswerList,
    /// Whether the source had no more changes or answers to send when the piece was read.
    pub is_up_to_date: bool,
    /// Set only in the last piece.
    pub trailer: Option<Trailer>,
}

/// The record of a key, and the time to live that was set directly on the key, if any.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct MovedRecord {
    pub stored: Record,
    pub ttl_ms: Option<u64>,
}

/// The extra data in the last piece, which is read while the slots are frozen.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Trailer {
    /// The slots that move, each with its slot epoch (the version of its ownership).
    pub slots: Vec<(Slot, u32)>,
    pub leases: Vec<MovedLease>,
    /// The XOR of the [`Store::digest_of_key`] of all keys in the slots.
    pub digest: u64,
}

/// A lease and the keys attached to it. The lease's id is never 0. The store uses id 0 for a time
/// to live that was set directly on a key, and a move sends that time in [`MovedRecord`] instead.
pub(super) type MovedLease = (Lease, Vec<Key>);

impl Piece {
    /// Whether the data is within the store's limits, and `is_moving` is true for all its keys.
    pub fn is_valid(&self, is_moving: impl Fn(&Key) -> bool) -> bool {
        let is_valid_record = |MovedRecord { stored, ttl_ms }: &MovedRecord| {
            is_valid_at(stored, self.revision)
                && stored.version <= MOVED_COUNTER_MAX
                && stored.value.len() as u64 <= VALUE_BYTES_MAX
                && ttl_ms.is_none_or(|ttl_ms| TTL_MS_RANGE.contains(&ttl_ms))
        };
        let mut leases = self.trailer.iter().flat_map(|trailer| &trailer.leases);
        self.revision <= MOVED_COUNTER_MAX
            && self.records.iter().all(|(key, record)| {
                is_valid_key(key) && is_moving(key) && record.as_ref().is_none_or(is_valid_record)
            })
            && self
                .answers
                .iter()
                .all(|(idempotency_key, _)| is_valid_idempotency_key(idempotency_key))
            && leases.all(|lease| is_valid_lease(lease) && lease.1.iter().all(&is_moving))
    }

    /// Replaces references by their values, before the piece is sent. May wait for the disk.
    pub fn load(&mut self, values: &ValueStore) -> Result<(), Reason> {
        for stored in self.stored_records().filter(|stored| stored.is_reference()) {
            (stored.value, stored.version) =
                (read_value(values, &stored.value)?, stored.plain_version());
        }
        self.answers.iter_mut().for_each(|(_, answer)| answer.load_or_void(values));
        Ok(())
    }

    /// Puts references in the place of the values that were [taken](with_values_taken).
    pub fn insert_references(&mut self, references: &[Option<Bytes>]) {
        for (stored, reference) in self.stored_records().zip(references) {
            if let Some(reference) = reference {
                stored.value = reference.clone();
                stored.version |= REFERENCE_BIT;
            }
        }
    }

    fn stored_records(&mut self) -> impl Iterator<Item = &mut Record> {
        self.records.iter_mut().filter_map(|(_, record)| Some(&mut record.as_mut()?.stored))
    }
}

/// An encoded piece after `take` was called with each of its values; `None` if it is malformed.
pub(crate) fn with_values_taken(piece: &[u8], take: impl FnMut(&mut Bytes)) -> Option<Bytes> {
    let (mut piece, mut out) = (codec::decode::<Piece>(piece).ok()?, Vec::new());
    piece.stored_records().map(|stored| &mut stored.value).for_each(take);
    codec::encode(&piece, &mut out);
    Some(out.into())
}

pub(super) fn is_valid_lease((lease, keys): &MovedLease) -> bool {
    lease.id != 0 && TTL_MS_RANGE.contains(&lease.ttl_ms) && keys.iter().all(is_valid_key)
}

fn is_valid_key(key: &Key) -> bool {
    (1..=KEY_BYTES_MAX).contains(&key.as_bytes().len())
}

impl Store {
    /// The time to live that was set directly on this key. `None` if the key does not expire, or
    /// expires with a lease that a client created.
    pub(super) fn own_ttl_ms(&self, key: &[u8]) -> Option<u64> {
        self.leases.of_key(key).filter(|lease| lease.id == 0).map(|lease| lease.ttl_ms)
    }

    /// A hash of everything that moves with a key; 0 if the key does not exist.
    pub(super) fn digest_of_key(&self, key: &[u8]) -> u64 {
        self.map.get(key).map_or(0, |stored| self.digest_of(key, stored, self.own_ttl_ms(key)))
    }

    /// With values in files, the digest covers their ids, whether a value is converted yet or not.
    pub(super) fn digest_of(&self, key: &[u8], stored: &StoredRecord, ttl_ms: Option<u64>) -> u64 {
        let (version, ttl_ms) = (stored.version(), ttl_ms.unwrap_or(0));
        let numbers =
            [stored.create_revision, stored.mod_revision, version, stored.lease(), ttl_ms];
        let mut hasher = XxHash64::with_seed(XxHash64::oneshot(0, key));
        hasher.write(numbers.map(u64::to_le_bytes).as_flattened());
        match self.layout() {
            Some(layout) => hasher.write(&layout.stored_form(stored.value())),
            None => hasher.write(stored.bytes()),
        }
        hasher.finish()
    }
}
