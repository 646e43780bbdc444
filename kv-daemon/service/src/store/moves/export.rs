//! The source cluster's side of a move, called an export. A move transfers slots (groups of keys)
//! to another cluster. The source notes which keys of those slots change, and reads their data in
//! pieces. For the last piece, it freezes the slots (stops writes to them). At the
//! end the source either releases the slots (gives up their ownership), or cancels the move and
//! keeps the slots.

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use carp::moves::{CancelReason, ExportState, MoveId};
use carp::{Ownership, Slot, SlotState};
use kv_api::failure::Reason;
use serde::{Deserialize, Serialize};

use super::ExportStep;
use super::piece::{MovedRecord, Piece, Trailer};
use crate::shard_messages::{Cursor, Position};
use crate::store::ordered_map::OrderedMap;
use crate::store::record::{COUNTER_MAX, Key, StoredRecord};
use crate::store::{Store, codec};

/// The maximum number of items in a piece. An item is a key, or an answer that is kept in case a
/// client retries a write. The destination needs about a millisecond to add that many items.
const PIECE_ITEMS_MAX: usize = 1000;

/// The maximum number of keys or answers scanned for one piece. This is higher than
/// `PIECE_ITEMS_MAX`, because the scan skips all items in slots that are not moving.
const PIECE_SCANNED_ITEMS_MAX: usize = 100_000;

/// The size counted for each key of a piece, in addition to its name and its value.
const RECORD_OVERHEAD_BYTES: usize = 20;

/// Bounds the memory for the list of changed keys. The list also contains deleted keys, so it keeps
/// growing if clients create and delete many keys while a move is stalled. The source cancels the
/// export if the length of the list exceeds the store's key count by more than this number.
const EXTRA_CHANGED_KEYS_MAX: usize = 1_000_000;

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
    number_by_key: OrderedMap<Key, u64>,
}

/// The fields of [`ChangedKeys`] as they are stored in a snapshot.
type StoredChanges = (u64, u64, Vec<(u64, Key)>);

impl ChangedKeys {
    fn insert(&mut self, number: u64, key: Key) {
        if let Some(earlier_number) = self.number_by_key.insert(key.clone(), number) {
            self.key_by_number.remove(&earlier_number);
        }
        self.key_by_number.insert(number, key);
    }

    fn last_number(&self) -> u64 {
        self.key_by_number
            .reverse_range(Bound::Unbounded::<&u64>)
            .next()
            .map_or(0, |(last, _)| *last)
    }
}

impl From<StoredChanges> for ChangedKeys {
    fn from((move_number, digest_change, changes): StoredChanges) -> ChangedKeys {
        let mut changed_keys = ChangedKeys { move_number, digest_change, ..ChangedKeys::default() };
        changes
            .into_iter()
            .for_each(|(number, key)| changed_keys.insert(number.min(COUNTER_MAX), key));
        changed_keys
    }
}

impl From<ChangedKeys> for StoredChanges {
    fn from(changed_keys: ChangedKeys) -> StoredChanges {
        let changes = changed_keys.key_by_number.iter().map(|(number, key)| (*number, key.clone()));
        (changed_keys.move_number, changed_keys.digest_change, changes.collect())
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
                // Only the slots that the move would have without leases count as moving.
                let mut trial = self.ownership.as_deref().cloned();
                trial.iter_mut().for_each(|it| it.begin_export(id, &slots, epoch, |_| None));
                let moving = trial.iter().flat_map(|it| it.exported_slots(id)).map(|it| it.0);
                let pinned_slots = self.slots_pinned_by_leases(&moving.collect());
                let pinning_lease_of = |slot| pinned_slots.get(&slot).copied();
                self.change_ownership(None, |it| {
                    it.begin_export(id, &slots, epoch, pinning_lease_of)
                });
                if self.export_state(id).is_some_and(ExportState::is_open) {
                    let no_changes =
                        || ChangedKeys { move_number: id.number, ..ChangedKeys::default() };
                    self.moves.changed_keys.entry(id.to.clone()).or_insert_with(no_changes);
                }
            }
            ExportStep::Freeze => {
                // Check the leases again: since the export began, a lease might have gained a key
                // that keeps one of the slots from moving.
                let slots = self.exported_slots(id);
                let pinned_slots = self.slots_pinned_by_leases(&slots);
                self.change_ownership(None, |it| {
                    match slots.iter().find_map(|slot| pinned_slots.get(slot)) {
                        Some(lease_id) => it.cancel(id, CancelReason::Lease(*lease_id)),
                        None => it.freeze(id),
                    }
                });
            }
            ExportStep::Release => {
                if self.export_state(id) == Some(ExportState::Frozen) {
                    self.release_leases(&self.exported_slots(id));
                }
                // The release records the revision that the store will have afterwards:
                // `set_ownership` raises the revision by one when the cluster gives up slots.
                let revision = self.revision + 1;
                self.change_ownership(None, |it| it.release(id, revision));
            }
        }
    }

    /// Runs `change`, which writes or deletes a key or sets its expiry. If the key is being
    /// exported, notes that the key has to be sent again.
    #[inline]
    pub(in crate::store) fn with_export_tracking<T>(
        &mut self,
        key: &[u8],
        change: impl FnOnce(&mut Store) -> T,
    ) -> T {
        let export = if self.moves.changed_keys.is_empty() { None } else { self.export_of(key) };
        let digest_before = export.as_ref().map(|_| self.digest_of_key(key));
        let result = change(self);
        if let Some((id, digest_before)) = export.zip(digest_before) {
            self.note_change(&id, key, digest_before);
        }
        result
    }

    fn note_change(&mut self, id: &MoveId, key: &[u8], digest_before: u64) {
        let digest_change = digest_before ^ self.digest_of_key(key);
        let Some(changed_keys) = self.moves.changed_keys.get_mut(&id.to) else { return };
        changed_keys.digest_change ^= digest_change;
        changed_keys.insert(changed_keys.last_number() + 1, Key::new(key));
        if self.map.len() + EXTRA_CHANGED_KEYS_MAX < changed_keys.number_by_key.len() {
            self.change_ownership(None, |it| it.cancel(id, CancelReason::TooManyChanges));
        }
    }

    /// Reads the piece that begins at `from`. The piece has up to about `bytes_max` bytes, unless a
    /// single record is larger. Returns `None` if the export is not open (in progress).
    ///
    /// The pieces carry, in this order:
    ///
    /// 1. All moving keys, in key order. At the end of this phase, the method scans the whole store
    ///    to compute the digest (checksum) of the moving keys.
    /// 2. The keys that have changed since the export began, and the answers kept for retries.
    /// 3. Once the slots are frozen and nothing else is left: a trailer with the slots, their
    ///    leases and the final digest.
    ///
    /// Values in files are read from the disk.
    pub(crate) fn read_piece(
        &self,
        id: &MoveId,
        from: &Cursor,
        bytes_max: usize,
    ) -> Result<Option<Bytes>, Reason> {
        let Some(mut piece) = self.select_piece(id, from, bytes_max) else { return Ok(None) };
        if let Some(files) = &self.files {
            piece.load(&files.values)?;
        }
        let mut bytes = Vec::new();
        codec::encode(&piece, &mut bytes);
        Ok(Some(bytes.into()))
    }

    fn select_piece(&self, id: &MoveId, from: &Cursor, bytes_max: usize) -> Option<Piece> {
        let state = self.export_state(id).filter(|state| state.is_open())?;
        let (ownership, changed_keys) =
            (self.ownership.as_deref()?, self.moves.changed_keys.get(&id.to)?);
        let slots = self.exported_slots(id);
        let piece = Piece { start: from.clone(), revision: self.revision, ..Piece::default() };
        let mut reader =
            PieceReader { store: self, ownership, slots: &slots, piece, bytes_left: bytes_max };
        let next = match &from.0 {
            Position::Beginning => reader.read_keys(Bound::Unbounded, changed_keys),
            Position::AfterKey(key) => reader.read_keys(Bound::Excluded(key), changed_keys),
            changes_position => reader.read_changes(changes_position.clone(), changed_keys),
        };
        let mut piece = Piece { next: Cursor(next), ..reader.piece };
        if let Position::Changes { initial_digest, .. } = piece.next.0
            && piece.is_up_to_date
            && state == ExportState::Frozen
        {
            piece.trailer = Some(Trailer {
                slots: ownership.exported_slots(id),
                leases: self.leases_to_send(&slots),
                digest: initial_digest ^ changed_keys.digest_change,
            });
        }
        Some(piece)
    }

    /// The id of the open export that is moving the slot of `key`, if there is one.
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
    fn read_keys(&mut self, start: Bound<&Key>, changed_keys: &ChangedKeys) -> Position {
        let (store, mut last_key) = (self.store, None);
        for (scanned_count, (key, stored)) in store.map.range(start).enumerate() {
            let is_added_or_skipped = scanned_count < PIECE_SCANNED_ITEMS_MAX
                && (!self.is_moving(key) || self.try_add_record(key, Some(stored)));
            if !is_added_or_skipped && let Some(last_key) = last_key {
                return Position::AfterKey(Key::clone(last_key));
            }
            last_key = Some(key);
        }
        // The last piece needs the digest of all moving keys. Computing that digest is slow, so do
        // it now, before the freeze makes clients wait. No second scan is needed, because at any
        // time: digest = digest at the beginning of the export XOR `digest_change`.
        let moving_records = store.map.iter().filter(|(key, _)| self.is_moving(key));
        let digest = moving_records.fold(0, |digest, (key, stored)| {
            digest ^ store.digest_of(key.as_bytes(), stored, store.own_ttl_ms(key.as_bytes()))
        });
        Position::Changes {
            last_change: 0,
            answer_position: None,
            initial_digest: digest ^ changed_keys.digest_change,
        }
    }

    /// Adds the changed keys, and then the answers that are kept for retried writes, starting after
    /// `position`. Returns where the next piece begins.
    fn read_changes(&mut self, mut position: Position, changed_keys: &ChangedKeys) -> Position {
        let Position::Changes {
            last_change: change_cursor, answer_position: answer_cursor, ..
        } = &mut position
        else {
            return position;
        };
        let (store, last_change, last_answer) = (self.store, *change_cursor, answer_cursor.clone());
        for (number, key) in changed_keys.key_by_number.range(Bound::Excluded(&last_change)) {
            if !self.try_add_record(key, store.map.get(key)) {
                return position;
            }
            *change_cursor = *number;
        }
        for (scanned_count, (answer_position, saved_answer)) in
            store.saved_answers.after(last_answer.as_ref()).enumerate()
        {
            let moving = saved_answer.for_move(|key| self.is_moving(key));
            let bytes = moving.as_ref().map(|it| it.memory_bytes(&answer_position.1) as usize);
            if scanned_count == PIECE_SCANNED_ITEMS_MAX
                || bytes.is_some_and(|bytes| !self.try_reserve(bytes))
            {
                return position;
            }
            if let Some(saved_answer) = moving {
                self.piece.answers.push((answer_position.1.clone(), saved_answer));
            }
            *answer_cursor = Some(answer_position.clone());
        }
        self.piece.is_up_to_date = true;
        position
    }

    /// Adds a record to the piece; `stored` is `None` for a deleted key. Returns false if the piece
    /// has no room for the record.
    fn try_add_record(&mut self, key: &Key, stored: Option<&StoredRecord>) -> bool {
        let value_bytes = stored.map_or(0, |stored| stored.value_length());
        let fits = self.try_reserve(RECORD_OVERHEAD_BYTES + key.as_bytes().len() + value_bytes);
        if fits {
            let ttl_ms = self.store.own_ttl_ms(key.as_bytes());
            let record = stored.map(|stored| MovedRecord { stored: stored.to_record(), ttl_ms });
            self.piece.records.push((key.clone(), record));
        }
        fits
    }

    /// Reserves room in the piece for an item, and returns whether the item fits. The first item
    /// always fits.
    fn try_reserve(&mut self, bytes: usize) -> bool {
        let item_count = self.piece.records.len() + self.piece.answers.len();
        let fits = item_count == 0 || (item_count < PIECE_ITEMS_MAX && bytes <= self.bytes_left);
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        fits
    }

    fn is_moving(&self, key: &Key) -> bool {
        let slot = self.ownership.shard_map().slot(key.as_bytes());
        // Check the slot's state first: that is faster than searching `slots`, and rules out most
        // keys.
        self.ownership.slot_state(slot) != SlotState::Serving && self.slots.contains(&slot)
    }
}
