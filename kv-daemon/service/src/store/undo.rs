//! Takes revisions back, with ordinary transactions. Each write has the condition that its key is still as
//! the plan has found it, so an undo never overwrites later work, and can be repeated after a failure.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_api::failure::Reason;
use kv_api::json::history::UndoScope;
use kv_api::key_range::KeyRange;
use kv_api::keys::{EventId, Expiry, Record};
use kv_api::transaction::{
    Command, Compare, KeyOrRange, Operation, Predicate, RecordField, Relation,
};
use serde::{Deserialize, Serialize};

use super::Store;
use super::history::Change;
use super::level::UNDO_SPARING_LEVEL;
use super::record::{Key, StoredRecord};
use super::records::RangeAt;
use crate::reference::Reference;
use crate::request::Request;
use crate::store::command::CommandRules;

pub(crate) const BATCH_KEYS_MAX: usize = 1000;
/// A larger value has a batch of its own.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;

/// How one key gets back to an earlier state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reversal {
    /// The key.
    pub key: Bytes,
    /// The record to put back, which may be a reference. Without one, the key is deleted.
    pub before: Option<Record>,
    /// Below level 11: whether the key has a lease or a time to live, and is removed or becomes permanent. Of a
    /// key that has departed, only its owner [knows that](DepartedKey::loses_ttl).
    pub loses_ttl: bool,
    /// Whether the key is left alone if it expires.
    spares_expiring: bool,
    /// The `mod_revision` that the key must still have; 0 if it must not exist.
    expected_revision: u64,
    /// The last revision of its owner at which the key was seen unchanged.
    checked_at: u64,
    /// The revision at which its slot has left this cluster, if it has.
    left_at: Option<u64>,
}

/// A key that has moved away. Only its new owner knows whether it has changed there.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DepartedKey {
    key: Vec<u8>,
    left_at: u64,
    lease: u64,
    /// Whether to answer [`loses_ttl`](Self::loses_ttl) too. 0.7.0 does so only if asked.
    #[serde(default)]
    pub asks_for_ttl: bool,
}

/// What the history says about one key.
struct Trace<'a> {
    first_revision: u64,
    /// The first change that is taken back.
    first: &'a Change,
    expected_revision: u64,
    /// Whether it has a later change that is not taken back.
    has_other_change: bool,
}

type Traces<'a> = BTreeMap<&'a Key, Trace<'a>>;

/// Why a key is left alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Obstacle {
    /// It has changed again.
    Changed,
    /// Its lease has ended. Without it, a lock or the address of a dead service would stay for ever.
    LeaseEnded,
    /// Its slot has moved, and its changes since then cannot be known.
    Moved,
    /// It had a time to live of its own, and nobody knows how much of that was left.
    HadTtl,
    /// It has a lease or a time to live now, so it may be a lock that somebody holds. No node sends this.
    #[serde(skip)]
    Expires,
    /// The user may not attach it to the lease that it had. No node sends this.
    #[serde(skip)]
    LeaseDenied,
}

/// What it takes to undo revisions.
#[derive(Debug, Default)]
pub struct UndoPlan {
    /// Each is for one transaction: its keys have the same owner and lease. Before one is written or promised,
    /// that owner has to [check](DepartedKey::obstacle) those that [have departed](Reversal::departure).
    pub batches: Vec<Vec<Reversal>>,
    /// The revision of the store for which it was made.
    planned_at: u64,
    /// The keys that cannot be taken back.
    pub left: Vec<(Bytes, Obstacle)>,
    /// The number of keys that later changes have already taken back.
    pub unchanged_count: u64,
    /// Whether a key may have had a time to live, which changes from below level 9 do not record.
    pub may_lack_ttl: bool,
    /// Those of the revisions that have changed no key in the range.
    pub empty_revisions: BTreeSet<u64>,
    /// What the history needs to keep the revisions, and those between them. 0 for [`UndoScope::After`].
    pub history_bytes: u64,
}

impl UndoPlan {
    /// Plans for the selected keys of a range.
    pub fn new(
        store: &Store,
        scope: &UndoScope,
        range: &KeyRange,
        mut is_selected: impl FnMut(&[u8]) -> bool,
    ) -> Result<UndoPlan, Reason> {
        let (mut plan, mut groups) = (UndoPlan::default(), BTreeMap::<_, Vec<_>>::new());
        plan.planned_at = store.revision;
        let spares_expiring = UNDO_SPARING_LEVEL <= store.level;
        let traces = match scope {
            UndoScope::Revisions(revisions) => plan.trace_revisions(store, revisions, range)?,
            UndoScope::After(revision) => trace_after(store, *revision, range)?,
        };
        for (key, trace) in traces.into_iter().filter(|(key, _)| is_selected(key.as_bytes())) {
            let Trace { first_revision, first, expected_revision, has_other_change } = trace;
            let (before, had_ttl) = (first.before.as_ref(), first.had_ttl == Some(true));
            let (bytes, lease) = (key.as_bytes(), before.map_or(0, StoredRecord::lease));
            let (is_here, boundary) = (store.serves(bytes), store.boundary_of(bytes));
            // A revision may have added only a time to live, which the same value takes away.
            let is_named = matches!(scope, UndoScope::Revisions(_)) && !has_other_change;
            let expires = store.leases.has_key(bytes);
            let has_ttl = lease == 0 && expires;
            let is_rewritten = before.is_some() && (is_named || has_ttl || had_ttl);
            if is_here && !is_rewritten && content(store.map.get(key)) == content(before) {
                plan.unchanged_count += 1;
            } else if has_other_change {
                plan.left.push((key.to_bytes(), Obstacle::Changed));
            } else if first_revision < boundary.arrived_at {
                plan.left.push((key.to_bytes(), Obstacle::Moved));
            } else if before.is_none() && expected_revision == 0 {
                plan.unchanged_count += 1;
            } else if is_here && expires && spares_expiring {
                plan.left.push((key.to_bytes(), Obstacle::Expires));
            } else if is_here && has_ended(store, lease) {
                plan.left.push((key.to_bytes(), Obstacle::LeaseEnded));
            } else if had_ttl {
                plan.left.push((key.to_bytes(), Obstacle::HadTtl));
            } else {
                let is_unknown = first.had_ttl.is_none() && before.is_some() && lease == 0;
                plan.may_lack_ttl |= is_unknown && store.leases.has_had_any();
                let owner = store.ownership().map(|it| &it.owner(it.shard_map().slot(bytes)).0.id);
                groups.entry((is_here, owner, lease)).or_default().push(Reversal {
                    key: key.to_bytes(),
                    before: before.map(StoredRecord::to_record),
                    loses_ttl: is_here && has_ttl,
                    spares_expiring,
                    expected_revision,
                    checked_at: store.revision,
                    left_at: (!is_here).then_some(boundary.left_at),
                });
            }
        }
        groups.into_values().for_each(|group| plan.add_batches(group));
        Ok(plan)
    }

    fn trace_revisions<'a>(
        &mut self,
        store: &'a Store,
        revisions: &BTreeSet<u64>,
        range: &KeyRange,
    ) -> Result<Traces<'a>, Reason> {
        let (first, last) = revisions.first().zip(revisions.last()).unwrap_or((&0, &0));
        check_kept(store, *first, *last)?;
        self.empty_revisions = revisions.clone();
        let mut traces = Traces::new();
        let changes = store.history.changes_from(EventId { revision: *first, number: 0 });
        for (id, change) in changes.take_while(|(id, _)| id.revision <= *last) {
            self.history_bytes += change.bytes();
            if !revisions.contains(&id.revision) {
                traces.entry(&change.key).and_modify(|it| it.has_other_change = true);
            } else if range.contains(change.key.as_bytes())
                && !store.history.is_of_step(*id, change)
            {
                self.empty_revisions.remove(&id.revision);
                let trace = traces.entry(&change.key).or_insert(Trace::new(id.revision, change));
                trace.expected_revision = change.after.as_ref().map_or(0, |_| id.revision);
            }
        }
        if let Some((lowest, highest)) = traces.keys().next().zip(traces.keys().next_back()) {
            let span = KeyRange {
                start: lowest.to_bytes(),
                end: KeyRange::of_key(highest.as_bytes()).end,
            };
            let later = RangeAt::new(store, &span, *last).old_records(false);
            let later = BTreeSet::from_iter(later.map(|(key, _)| key));
            traces.iter_mut().for_each(|(key, it)| it.has_other_change |= later.contains(key));
        }
        Ok(traces)
    }

    pub(crate) fn add_batches(&mut self, group: Vec<Reversal>) {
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

impl<'a> Trace<'a> {
    fn new(first_revision: u64, first: &'a Change) -> Trace<'a> {
        Trace { first_revision, first, expected_revision: 0, has_other_change: false }
    }
}

fn trace_after<'a>(
    store: &'a Store,
    revision: u64,
    range: &'a KeyRange,
) -> Result<Traces<'a>, Reason> {
    check_kept(store, revision, revision)?;
    let then = store.range_at(range, revision).map_err(|it| {
        Reason::invalid(format!(
            "keys have moved between clusters at revision {}, so their state before that is not known: \
             name the revisions to take back, from kv history",
            it.oldest_revision
        ))
    })?;
    Ok(Traces::from_iter(then.first_changes(false).map(|first| {
        let expected_revision = store.map.get(&first.key).map_or(0, |it| it.mod_revision);
        (&first.key, Trace { expected_revision, ..Trace::new(revision, first) })
    })))
}

/// The deleted keys of a plan that nobody has written since. It follows the history from batch to batch, because a
/// large undo may outlast it.
pub struct UntouchedKeys {
    keys: BTreeSet<Bytes>,
    planned_at: u64,
    checked_at: u64,
}

impl UntouchedKeys {
    /// At first, all are untouched.
    pub fn of(plan: &UndoPlan) -> UntouchedKeys {
        let keys = plan
            .batches
            .iter()
            .flatten()
            .filter(|it| it.is_deleted_here())
            .map(|it| it.key.clone());
        UntouchedKeys {
            keys: keys.collect(),
            planned_at: plan.planned_at,
            checked_at: plan.planned_at,
        }
    }

    /// Takes the deleted keys out of a batch that have been written since the plan, or may have been.
    pub fn take_overtaken(
        &mut self,
        batch: &mut Vec<Reversal>,
        store: &Store,
    ) -> Vec<(Bytes, Obstacle)> {
        let from = EventId { revision: self.checked_at + 1, number: 0 };
        if from.revision < store.oldest_revision() {
            self.keys.clear();
        }
        store
            .history
            .changes_from(from)
            .for_each(|(_, it)| _ = self.keys.remove(it.key.as_bytes()));
        self.checked_at = self.checked_at.max(store.revision);
        let mut overtaken = Vec::new();
        batch.retain_mut(|it| {
            if !it.is_deleted_here() {
                return true;
            }
            it.checked_at = self.checked_at;
            let obstacle =
                match store.serves(&it.key) && !store.has_moved_since(&it.key, self.planned_at) {
                    true => (!self.keys.contains(&it.key)).then_some(Obstacle::Changed),
                    false => Some(Obstacle::Moved),
                };
            overtaken.extend(obstacle.map(|why| (it.key.clone(), why)));
            obstacle.is_none()
        });
        overtaken
    }
}

fn check_kept(store: &Store, first: u64, last: u64) -> Result<(), Reason> {
    if store.revision < last {
        return Err(Reason::FutureRevision { current: store.revision });
    }
    let oldest = store.oldest_revision();
    if first < oldest { Err(Reason::Compacted { oldest }) } else { Ok(()) }
}

fn has_ended(store: &Store, lease: u64) -> bool {
    lease != 0 && store.leases.number_of(lease).is_none()
}

impl DepartedKey {
    /// [`Reversal::loses_ttl`], by a current store of the new owner. From level 11 on, it also holds for a key
    /// that would get a lease back.
    pub fn loses_ttl(&self, store: &Store) -> bool {
        (self.lease == 0 || UNDO_SPARING_LEVEL <= store.level) && store.leases.has_key(&self.key)
    }

    /// What a current store of the new owner knows against taking this key back.
    pub fn obstacle(&self, store: &Store) -> Option<Obstacle> {
        let (boundary, range) = (store.boundary_of(&self.key), KeyRange::of_key(&self.key));
        // On any other way, the slot has passed through a cluster whose changes neither of the two has.
        let has_come_directly =
            store.serves(&self.key) && 0 < self.left_at && boundary.released_at == self.left_at;
        let since = store.range_at(&range, boundary.arrived_at).ok().filter(|_| has_come_directly);
        match since.map(|it| it.old_records(false).next()) {
            None => Some(Obstacle::Moved),
            Some(Some(_)) => Some(Obstacle::Changed),
            Some(None) => has_ended(store, self.lease).then_some(Obstacle::LeaseEnded),
        }
    }
}

impl Reversal {
    /// The lease that the key gets back.
    pub fn lease(&self) -> Option<u64> {
        self.before.as_ref().map(|it| it.lease).filter(|id| *id != 0)
    }

    fn is_deleted_here(&self) -> bool {
        self.expected_revision == 0 && self.left_at.is_none()
    }

    /// Changes in a copy of the store what quotas count, without reading the value.
    pub(crate) fn rehearse_on(&self, store: &mut Store) {
        let key = &self.key[..];
        store.detach(key);
        if let Some(replaced) = store.map.remove(key) {
            store.count_out(key, &replaced);
        }
        let Some(record) = self.before.clone() else { return };
        let (lease, stored) = (record.lease, StoredRecord::from(record));
        store.count_in(key, &stored);
        store.map.insert(Key::new(key), stored);
        if let Some(number) = store.leases.number_of(lease) {
            store.leases.attach(key, number);
        }
    }

    /// What to ask the key's owner, if that is another cluster by now.
    pub fn departure(&self) -> Option<DepartedKey> {
        Some(DepartedKey {
            left_at: self.left_at?,
            key: self.key.to_vec(),
            lease: self.lease().unwrap_or(0),
            asks_for_ttl: true,
        })
    }

    /// Takes note of what the new owner of the key knows at its `revision`, and says why the key is left alone.
    pub fn hear_owner(
        &mut self,
        revision: u64,
        obstacle: Option<Obstacle>,
        loses_ttl: bool,
    ) -> Option<Obstacle> {
        (self.checked_at, self.loses_ttl) = (revision, loses_ttl && self.lease().is_none());
        obstacle.or((loses_ttl && self.spares_expiring).then_some(Obstacle::Expires))
    }

    /// For a key that has departed and gets a lease back: a request that changes nothing, and that the owner
    /// refuses if the user may not attach keys to that lease.
    pub fn lease_probe(&self) -> Option<Request> {
        let expiry = Expiry::WithLease { id: self.left_at.and(self.lease())? };
        let never = Predicate::Number(RecordField::Version, Relation::Less, 0);
        let compares = vec![Compare { keys: KeyOrRange::One(self.key.clone()), predicate: never }];
        let then = vec![Operation::Expire { key: self.key.clone(), expiry }];
        Some(Command { compares, then, otherwise: vec![] }.into_request())
    }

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
        // A key that was created and deleted again has the same `mod_revision`, 0.
        let guard =
            (self.expected_revision == 0).then(|| Predicate::UnchangedSince(self.checked_at));
        let compares = [predicate]
            .into_iter()
            .chain(guard)
            .map(|predicate| Compare { keys: one_key(), predicate });
        Command { compares: compares.collect(), then, otherwise: vec![] }
    }
}

/// The request for the [commands](Reversal::command) of a batch.
pub fn batch_request(commands: impl IntoIterator<Item = Command>) -> Request {
    let then = commands.into_iter().map(|it| Operation::Transaction(Box::new(it))).collect();
    Command { then, ..Command::default() }.into_request()
}

/// Equal values have equal references.
fn content(record: Option<&StoredRecord>) -> Option<(&[u8], bool, u64)> {
    record.map(|it| (it.bytes(), it.is_reference(), it.lease()))
}
