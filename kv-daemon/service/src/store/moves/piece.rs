//! When slots (groups of keys) move to another cluster, their data is sent in chunks called pieces.
//! Pieces are encoded by `store::codec`.
//!
//! The first pieces contain all keys of the slots, in order. They are read at different times, so
//! they do not form a consistent snapshot. The later pieces contain the keys that have changed
//! since the move began, and the answers kept for retries. The last piece is read after the slots
//! are frozen (closed to writes). Once the destination has applied that piece, both clusters have
//! exactly the same data in these slots. A digest (checksum) in the last piece confirms that.

use std::hash::Hasher;

use carp::Slot;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use crate::request::{KEY_BYTES_MAX, TTL_MS_RANGE, VALUE_BYTES_MAX};
use crate::store::Store;
use crate::store::answers::{AnswerPosition, StoredAnswers, is_retry_key};
use crate::store::leases::Lease;
use crate::store::record::{COUNTER_MAX, Key, Stored};

/// The largest revision or version that is accepted from a source. The destination keeps
/// incrementing these counters, and they must stay within what a snapshot can hold.
pub(super) const MOVED_COUNTER_MAX: u64 = COUNTER_MAX / 2;

/// A position in the data of a move, at which a piece begins. The default is the beginning.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor(pub(super) Position);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Position {
    #[default]
    Beginning,
    /// In the first pass over all keys, after this key.
    AfterKey(Key),
    /// All keys have been sent once.
    Changes {
        /// The number (in the source's `ChangedKeys`) of the last change that was sent.
        change: u64,
        /// How far the source has scanned the answers that it keeps for retries.
        answer: Option<AnswerPosition>,
        /// The digest that the slots had when the move began.
        digest_at_begin: u64,
    },
}

/// One chunk of the data that a move transfers.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Piece {
    pub from: Cursor,
    /// Where the next piece begins.
    pub next: Cursor,
    /// The revision of the source's store when the piece was read.
    pub revision: u64,
    /// `None` stands for a key that was deleted.
    pub records: Vec<(Key, Option<MovedRecord>)>,
    pub answers: StoredAnswers,
    /// Whether the source had no more changes or answers to send at that time.
    pub is_up_to_date: bool,
    /// Only in the last piece.
    pub ending: Option<Ending>,
}

/// The record of a key, with its own time to live if it has one.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MovedRecord {
    pub stored: Stored,
    pub ttl_ms: Option<u64>,
}

/// The extra data in the last piece, which is read while the slots are frozen.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Ending {
    /// The slots that move, each with its slot epoch (the version of its ownership).
    pub slots: Vec<(Slot, u32)>,
    pub leases: Vec<MovedLease>,
    /// The XOR of the [`Store::digest_of_key`] of all keys in the slots.
    pub digest: u64,
}

/// A lease and the keys attached to it. The lease's id is never 0. Id 0 stands for the time to live
/// of a single key, and such a time to live is sent in [`MovedRecord`] instead.
pub(super) type MovedLease = (Lease, Vec<Key>);

impl Cursor {
    /// Whether all keys have been sent once, so that only changes follow.
    pub fn is_past_first_pass(&self) -> bool {
        matches!(self.0, Position::Changes { .. })
    }
}

impl Piece {
    /// Whether the data is within the store's limits, and `is_moving` is true for all its keys.
    pub fn is_valid(&self, is_moving: impl Fn(&Key) -> bool) -> bool {
        let is_valid = |MovedRecord { stored, ttl_ms }: &MovedRecord| {
            stored.is_valid_at(self.revision)
                && stored.version <= MOVED_COUNTER_MAX
                && stored.value.len() as u64 <= VALUE_BYTES_MAX
                && ttl_ms.is_none_or(|ttl_ms| TTL_MS_RANGE.contains(&ttl_ms))
        };
        let mut leases = self.ending.iter().flat_map(|ending| &ending.leases);
        self.revision <= MOVED_COUNTER_MAX
            && self.records.iter().all(|(key, record)| {
                is_valid_key(key) && is_moving(key) && record.as_ref().is_none_or(is_valid)
            })
            && self.answers.iter().all(|(retry_key, _)| is_retry_key(retry_key))
            && leases.all(|lease| is_valid_lease(lease) && lease.1.iter().all(&is_moving))
    }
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
        self.map.get(key).map_or(0, |stored| digest_of(key, stored, self.own_ttl_ms(key)))
    }
}

pub(super) fn digest_of(key: &[u8], stored: &Stored, ttl_ms: Option<u64>) -> u64 {
    let Stored { value, create_revision, mod_revision, version, lease } = stored;
    let numbers = [*create_revision, *mod_revision, *version, *lease, ttl_ms.unwrap_or(0)];
    let mut hasher = XxHash64::with_seed(XxHash64::oneshot(0, key));
    hasher.write(numbers.map(u64::to_le_bytes).as_flattened());
    hasher.write(value);
    hasher.finish()
}
