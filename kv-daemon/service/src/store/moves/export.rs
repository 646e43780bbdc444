//! The source cluster's side of a move, called an export. A move transfers slots (groups of keys)
//! to another cluster. The source notes which keys of those slots change, and reads their data in
//! chunks called pieces. At the end the source either releases the slots, or cancels the move and
//! keeps them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use carp::moves::{CancelReason, ExportState, MoveId};
use carp::{Ownership, Slot, SlotState};
use serde::{Deserialize, Serialize};

use super::ExportStep;
use super::piece::{Cursor, Ending, MovedRecord, Piece, Position, digest_of};
use crate::store::leases::Lease;
use crate::store::ordered_map::OrderedMap;
use crate::store::record::{COUNTER_MAX, Key, Stored};
use crate::store::{Store, codec};

/// How many keys or answers (kept for retried writes) a piece contains at most. The destination
/// needs about a millisecond to add that many.
const PIECE_ITEMS_MAX: usize = 1000;

/// The maximum number of keys or answers scanned for one piece. Most of them belong to slots that
/// are not moving.
const PIECE_VISITED_MAX: usize = 100_000;

/// The size counted for each key of a piece, in addition to its name and its value.
const RECORD_OVERHEAD_BYTES: usize = 20;

/// Bounds the memory for the list of changed keys. An export is cancelled if that list exceeds the
/// number of keys in the store by more than this. The list includes deleted keys, so it gets that
/// long only if many keys are created and deleted again while the move makes no progress.
const EXTRA_CHANGES_MAX: usize = 1_000_000;

/// The keys of an export that have changed since it began. Changes are numbered from 1, and each
/// key is listed only with its last change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredChanges", into = "StoredChanges")]
pub(super) struct ChangedKeys {
    /// The [`MoveId::number`] of the export.
    pub move_number: u64,
    /// How the digest (checksum) of the moving keys has changed since the export began: the XOR of
    /// the digest at that time and the current digest.
    digest_change: u64,
    key_by_number: OrderedMap<u64, Key>,
    numbers: OrderedMap<Key, u64>,
}

/// The fields of [`ChangedKeys`] as they are stored in a snapshot.
type StoredChanges = (u64, u64, Vec<(u64, Key)>);

impl ChangedKeys {
    fn insert(&mut self, number: u64, key: Key) {
        if let Some(earlier) = self.numbers.insert(key.clone(), number) {
            self.key_by_number.remove(&earlier);
        }
        self.key_by_number.insert(number, key);
    }

    fn last_number(&self) -> u64 {
        self.key_by_number.range_down(Bound::Unbounded::<&u64>).next().map_or(0, |(last, _)| *last)
    }
}

impl From<StoredChanges> for ChangedKeys {
    fn from((move_number, digest_change, changes): StoredChanges) -> ChangedKeys {
        let mut changed = ChangedKeys { move_number, digest_change, ..ChangedKeys::default() };
        changes.into_iter().for_each(|(number, key)| changed.insert(number.min(COUNTER_MAX), key));
        changed
    }
}

impl From<ChangedKeys> for StoredChanges {
    fn from(changed: ChangedKeys) -> StoredChanges {
        let changes = changed.key_by_number.iter().map(|(number, key)| (*number, key.clone()));
        (changed.move_number, changed.digest_change, changes.collect())
    }
}

impl Store {
    /// The state of a move from this cluster; `None` if the cluster has not heard of it.
    pub(crate) fn export_state(&self, id: &MoveId) -> Option<ExportState> {
        self.ownership.as_ref()?.export_state(id)
    }

    pub(super) fn apply_export(&mut self, id: &MoveId, step: ExportStep) {
        match step {
            ExportStep::Begin { slots, epoch } => {
                let pinned_slots = self.slots_pinned_by_leases();
                let lease_of = |slot| pinned_slots.get(&slot).copied();
                self.change_ownership(None, |it| it.begin_export(id, &slots, epoch, lease_of));
                if self.export_state(id).is_some_and(ExportState::is_open) {
                    let no_changes =
                        || ChangedKeys { move_number: id.number, ..ChangedKeys::default() };
                    self.moves.changed.entry(id.to.clone()).or_insert_with(no_changes);
                }
            }
            ExportStep::Freeze => {
                // Check the leases again: since the export began, a lease might have gained a key
                // that keeps one of the slots from moving.
                let (pinned_slots, slots) =
                    (self.slots_pinned_by_leases(), self.exported_slots(id));
                self.change_ownership(None, |it| {
                    match slots.iter().find_map(|it| pinned_slots.get(it)) {
                        Some(lease) => it.cancel(id, CancelReason::Lease(*lease)),
                        None => it.freeze(id),
                    }
                });
            }
            ExportStep::Release => {
                if self.export_state(id) == Some(ExportState::Frozen) {
                    let slots = self.exported_slots(id);
                    let leases = self.leases_in(&slots).map(|(number, _)| number);
                    Vec::from_iter(leases).into_iter().for_each(|it| self.leases.remove(it));
                }
                // `set_ownership` raises the revision by one when slots leave.
                let revision = self.revision + 1;
                self.change_ownership(None, |it| it.release(id, revision));
            }
        }
    }

    /// Runs `change`, which writes or deletes a key or sets its expiry. If the key is being
    /// exported, notes that it has to be sent again.
    #[inline]
    pub(in crate::store) fn change_key<T>(
        &mut self,
        key: &[u8],
        change: impl FnOnce(&mut Store) -> T,
    ) -> T {
        let export = if self.moves.changed.is_empty() { None } else { self.export_of(key) };
        let before = export.as_ref().map(|_| self.digest_of_key(key));
        let result = change(self);
        if let Some((id, before)) = export.zip(before) {
            self.note_change(&id, key, before);
        }
        result
    }

    fn note_change(&mut self, id: &MoveId, key: &[u8], digest_before: u64) {
        let digest_change = digest_before ^ self.digest_of_key(key);
        let Some(changed) = self.moves.changed.get_mut(&id.to) else { return };
        changed.digest_change ^= digest_change;
        changed.insert(changed.last_number() + 1, Key::new(key));
        if self.map.len() + EXTRA_CHANGES_MAX < changed.numbers.len() {
            self.change_ownership(None, |it| it.cancel(id, CancelReason::TooManyChanges));
        }
    }

    /// Reads the piece that begins at `from`. It has about `bytes_max` bytes, or a single larger
    /// record. `None` if the export is not open (in progress). When a piece reaches the last key,
    /// this method also scans the whole store to compute the digest.
    pub(crate) fn read_piece(&self, id: &MoveId, from: &Cursor, bytes_max: usize) -> Option<Bytes> {
        let state = self.export_state(id).filter(|state| state.is_open())?;
        let (ownership, changed) = (self.ownership.as_deref()?, self.moves.changed.get(&id.to)?);
        let slots = self.exported_slots(id);
        let piece = Piece { from: from.clone(), revision: self.revision, ..Piece::default() };
        let mut reader =
            PieceReader { store: self, ownership, slots: &slots, piece, bytes_left: bytes_max };
        let next = match &from.0 {
            Position::Beginning => reader.read_keys(Bound::Unbounded, changed),
            Position::AfterKey(key) => reader.read_keys(Bound::Excluded(key), changed),
            changes => reader.read_changes(changes.clone(), changed),
        };
        let mut piece = Piece { next: Cursor(next), ..reader.piece };
        if let Position::Changes { digest_at_begin, .. } = piece.next.0
            && piece.is_up_to_date
            && state == ExportState::Frozen
        {
            let with_keys = |(number, lease): (u64, &Lease)| {
                (lease.clone(), self.leases.keys(number).cloned().collect())
            };
            piece.ending = Some(Ending {
                slots: ownership.exported_slots(id),
                leases: self.leases_in(&slots).map(with_keys).collect(),
                digest: digest_at_begin ^ changed.digest_change,
            });
        }
        let mut bytes = Vec::new();
        codec::encode(&piece, &mut bytes);
        Some(bytes.into())
    }

    /// The open export that contains a key.
    fn export_of(&self, key: &[u8]) -> Option<MoveId> {
        let ownership = self.ownership.as_ref()?;
        let slot = ownership.shard_map().slot(key);
        if ownership.slot_state(slot) == SlotState::Serving {
            return None;
        }
        let mut exports = ownership.open_exports();
        exports.find(|(_, export)| export.slots.binary_search(&slot).is_ok()).map(|(id, _)| id)
    }

    fn exported_slots(&self, id: &MoveId) -> BTreeSet<Slot> {
        let exported = self.ownership.iter().flat_map(|ownership| ownership.exported_slots(id));
        exported.map(|(slot, _)| slot).collect()
    }

    fn slot_of_lease(&self, lease: &Lease) -> Option<Slot> {
        Some(self.ownership.as_ref()?.shard_map().slot(lease.routing_key.as_ref()?.as_bytes()))
    }

    /// The leases that belong to these slots, each with its internal number (not its id). A lease
    /// belongs to the slot of its routing key, which is the key that the client named when it
    /// requested the lease.
    fn leases_in(&self, slots: &BTreeSet<Slot>) -> impl Iterator<Item = (u64, &Lease)> {
        let is_in_slots =
            |lease| self.slot_of_lease(lease).is_some_and(|slot| slots.contains(&slot));
        self.leases.client_leases().filter(move |(_, lease)| is_in_slots(lease))
    }

    /// The slots that cannot move, each with the id of a lease that prevents the move. A lease is
    /// renewed in only one cluster, so all its keys must stay in that cluster. Therefore, if a
    /// lease has a key outside the slot of its routing key, neither slot can move.
    fn slots_pinned_by_leases(&self) -> BTreeMap<Slot, u64> {
        let mut pinned_slots = BTreeMap::new();
        let Some(ownership) = &self.ownership else { return pinned_slots };
        for (number, lease) in self.leases.client_leases() {
            let lease_slot = self.slot_of_lease(lease);
            let slots =
                self.leases.keys(number).map(|it| ownership.shard_map().slot(it.as_bytes()));
            for slot in slots.filter(|slot| Some(*slot) != lease_slot) {
                pinned_slots
                    .extend(lease_slot.into_iter().chain([slot]).map(|slot| (slot, lease.id)));
            }
        }
        pinned_slots
    }
}

/// Fills one piece.
struct PieceReader<'a> {
    store: &'a Store,
    ownership: &'a Ownership,
    slots: &'a BTreeSet<Slot>,
    piece: Piece,
    bytes_left: usize,
}

impl PieceReader<'_> {
    /// Adds the keys from `start` on. Returns where the next piece begins.
    fn read_keys(&mut self, start: Bound<&Key>, changed: &ChangedKeys) -> Position {
        let (store, mut last) = (self.store, None);
        for (visited, (key, stored)) in store.map.range(start).enumerate() {
            let is_handled = visited < PIECE_VISITED_MAX
                && (!self.is_moving(key) || self.add_record(key, Some(stored)));
            if !is_handled && let Some(last) = last {
                return Position::AfterKey(Key::clone(last));
            }
            last = Some(key);
        }
        // The digest of all moving keys is slow to compute, so compute it now, while writes are
        // still allowed. Writes are blocked when the last piece is read. At that point, one XOR
        // with `digest_change` brings the digest up to date.
        let moving_records = store.map.iter().filter(|(key, _)| self.is_moving(key));
        let digest = moving_records.fold(0, |digest, (key, stored)| {
            digest ^ digest_of(key.as_bytes(), stored, store.own_ttl_ms(key.as_bytes()))
        });
        Position::Changes {
            change: 0,
            answer: None,
            digest_at_begin: digest ^ changed.digest_change,
        }
    }

    /// Adds the changed keys and the answers after `position`. Returns where the next piece begins.
    fn read_changes(&mut self, mut position: Position, changed: &ChangedKeys) -> Position {
        let Position::Changes { change, answer, .. } = &mut position else { return position };
        let (store, last_change, last_answer) = (self.store, *change, answer.clone());
        for (number, key) in changed.key_by_number.range(Bound::Excluded(&last_change)) {
            if !self.add_record(key, store.map.get(key)) {
                return position;
            }
            *change = *number;
        }
        for (visited, (at, answered)) in store.answers.after(last_answer.as_ref()).enumerate() {
            let is_moving = answered.routing_key.as_ref().is_some_and(|key| self.is_moving(key));
            if visited == PIECE_VISITED_MAX
                || (is_moving && !self.reserve(answered.bytes(&at.1) as usize))
            {
                return position;
            }
            if is_moving {
                self.piece.answers.push((at.1.clone(), answered));
            }
            *answer = Some(at.clone());
        }
        self.piece.is_up_to_date = true;
        position
    }

    /// Returns false if the piece has no room for the record.
    fn add_record(&mut self, key: &Key, stored: Option<&Stored>) -> bool {
        let value_bytes = stored.map_or(0, |stored| stored.value.len());
        let fits = self.reserve(RECORD_OVERHEAD_BYTES + key.as_bytes().len() + value_bytes);
        if fits {
            let ttl_ms = self.store.own_ttl_ms(key.as_bytes());
            let record = stored.map(|stored| MovedRecord { stored: stored.clone(), ttl_ms });
            self.piece.records.push((key.clone(), record));
        }
        fits
    }

    /// Reserves room in the piece for an item, and returns whether it fits. The first item always
    /// fits.
    fn reserve(&mut self, bytes: usize) -> bool {
        let items = self.piece.records.len() + self.piece.answers.len();
        let fits = items == 0 || (items < PIECE_ITEMS_MAX && bytes <= self.bytes_left);
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        fits
    }

    fn is_moving(&self, key: &Key) -> bool {
        let slot = self.ownership.shard_map().slot(key.as_bytes());
        // Looking up the state is faster than searching the set, and excludes most keys.
        self.ownership.slot_state(slot) != SlotState::Serving && self.slots.contains(&slot)
    }
}
