//! Takes a revision back, with ordinary transactions. Each write has the condition that its key is still as
//! that revision left it, so an undo never overwrites later work, and can be repeated after a failure.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Store;
use super::command::{Command, Compare, KeyOrRange, Operation, Predicate, RecordField, Relation};
use super::history::Change;
use super::record::StoredRecord;
use super::records::RangeAt;
use crate::key_range::KeyRange;
use crate::request::{EventId, Expiry, Reason, Record};

const BATCH_KEYS_MAX: usize = 1000;
/// A larger value has a batch of its own.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// How one key gets back to its state before a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reversal {
    /// The key.
    pub key: Bytes,
    /// The record to put back, which may be a reference. Without one, the key is deleted.
    pub before: Option<Record>,
    /// The `mod_revision` that the key must still have; 0 if it must not exist.
    expected_revision: u64,
}

/// Why a key is left alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// It has changed again.
    Changed,
    /// Its lease has ended. Without it, a lock or the address of a dead service would stay for ever.
    LeaseEnded,
}

/// What it takes to undo a revision.
#[derive(Debug, Default)]
pub struct UndoPlan {
    /// Each is for one transaction: its keys have the same owner and lease.
    pub batches: Vec<Vec<Reversal>>,
    /// The keys that cannot be taken back.
    pub left: Vec<(Bytes, Obstacle)>,
    /// The number of keys that later changes have already taken back.
    pub unchanged_count: u64,
    /// Whether a key may have had a time to live, which the history does not record.
    pub may_lack_ttl: bool,
}

impl UndoPlan {
    /// Plans for the selected keys of a revision.
    pub fn new(
        store: &Store,
        revision: u64,
        mut is_selected: impl FnMut(&[u8]) -> bool,
    ) -> Result<UndoPlan, Reason> {
        if store.revision < revision {
            return Err(Reason::FutureRevision { current: store.revision });
        }
        if revision < store.oldest_revision() {
            return Err(Reason::Compacted { oldest: store.oldest_revision() });
        }
        let changes = store.history.changes_from(EventId { revision, number: 0 });
        let mut changes = Vec::from_iter(changes.take_while(|(id, _)| id.revision == revision));
        // The sort is stable, so the changes of a key stay in their order.
        changes.sort_by_key(|(_, change)| &change.key);
        let (Some((_, first)), Some((_, last))) = (changes.first(), changes.last()) else {
            return Ok(UndoPlan::default());
        };
        let end = KeyRange::of_key(last.key.as_bytes()).end;
        let span = KeyRange { start: first.key.to_bytes(), end };
        let changed_since = RangeAt::new(store, &span, revision).old_records(false);
        let changed_since = BTreeSet::from_iter(changed_since.map(|(key, _)| key));

        let (mut plan, mut groups) = (UndoPlan::default(), BTreeMap::<_, Vec<_>>::new());
        for of_key in changes.chunk_by(|a, b| a.1.key == b.1.key) {
            let (Change { key, before, .. }, after) =
                (of_key[0].1, &of_key[of_key.len() - 1].1.after);
            let bytes = key.as_bytes();
            if before.is_none() && after.is_none() || !is_selected(bytes) {
                continue;
            }
            // If the key has moved away, its new owner checks the condition and the lease.
            let (is_here, lease) = (store.serves(bytes), before.as_ref().map_or(0, |it| it.lease));
            let has_changed = changed_since.contains(key);
            if has_changed && is_here && content(store.map.get(key)) == content(before.as_ref()) {
                plan.unchanged_count += 1;
            } else if has_changed {
                plan.left.push((key.to_bytes(), Obstacle::Changed));
            } else if is_here && lease != 0 && store.leases.number_of(lease).is_none() {
                plan.left.push((key.to_bytes(), Obstacle::LeaseEnded));
            } else {
                plan.may_lack_ttl |= before.is_some() && lease == 0 && store.leases.has_had_any();
                let owner = store.ownership().map(|it| &it.owner(it.shard_map().slot(bytes)).0.id);
                groups.entry((owner, lease)).or_default().push(Reversal {
                    key: key.to_bytes(),
                    before: before.as_ref().map(StoredRecord::to_record),
                    expected_revision: after.as_ref().map_or(0, |_| revision),
                });
            }
        }
        groups.into_values().for_each(|group| plan.add_batches(group));
        Ok(plan)
    }

    fn add_batches(&mut self, group: Vec<Reversal>) {
        let mut batch_bytes = BATCH_BYTES_MAX;
        for reversal in group {
            let bytes =
                3 * reversal.key.len() + reversal.before.as_ref().map_or(0, Record::value_length);
            batch_bytes += bytes;
            match self.batches.last_mut() {
                Some(batch) if batch.len() < BATCH_KEYS_MAX && batch_bytes <= BATCH_BYTES_MAX => {
                    batch.push(reversal);
                }
                _ => {
                    batch_bytes = bytes;
                    self.batches.push(vec![reversal]);
                }
            }
        }
    }
}

impl Reversal {
    /// The transaction for this key, with the value of `before`. It succeeds unless the key has changed.
    pub fn command(&self, value: Bytes) -> Command {
        let (key, one_key) = (|| self.key.clone(), || KeyOrRange::One(self.key.clone()));
        let predicate =
            Predicate::Number(RecordField::ModRevision, Relation::Equal, self.expected_revision);
        let then = match self.before.as_ref().map(|it| it.lease) {
            None => vec![Operation::Delete(one_key())],
            Some(0) => vec![Operation::Put { key: key(), value }],
            Some(id) => vec![
                Operation::Put { key: key(), value },
                Operation::Expire { key: key(), expiry: Expiry::WithLease { id } },
            ],
        };
        Command { compares: vec![Compare { keys: one_key(), predicate }], then, otherwise: vec![] }
    }
}

/// Equal values have equal references.
fn content(record: Option<&StoredRecord>) -> Option<(&Bytes, bool, u64)> {
    record.map(|it| (&it.value, it.is_reference(), it.lease))
}
