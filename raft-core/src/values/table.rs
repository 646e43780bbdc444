//! Where each live value is, and the sums that follow from that.
//!
//! A value is *live* while a reference holds it or a snapshot pins it. Then it is *durable* (in a
//! pack), *unpacked* (in memory), or *wanted* (to be fetched from a peer). A value that dies leaves
//! the table at once, and counts as new if it is added again. So a pack regains live bytes only
//! through the job that was to remove it, and one that has none can be removed without a race.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::num::NonZeroU32;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::pin::Pins;
use super::{PackReader, ValueId, ValueStats};
use crate::integrity::Findings;
use crate::types::{ClusterId, Index, NodeId};

pub const PACK_BYTES_MAX: u64 = 32 << 20;

/// Further failed reads wait for the next round of fetching.
const URGENT_MAX: usize = 64;

#[derive(Default)]
pub struct Table {
    // Only `update` changes the fields of this paragraph.
    pub entries: BTreeMap<ValueId, Entry>,
    pub unpacked: BTreeMap<ValueId, Bytes>,
    pub wanted: BTreeSet<ValueId>,
    /// The unpacked values that do not wait for the next snapshot.
    pub due: BTreeSet<ValueId>,
    pub due_bytes: u64,
    /// The unpacked values that a pack has too. They need room only if that copy is damaged.
    pub duplicate_bytes: u64,
    /// Values to drop once the table is unlocked.
    pub freed: Vec<Bytes>,

    /// Wanted values for which a reader waits.
    pub urgent: Vec<ValueId>,
    pub findings: Findings,
    /// How many values have got a reference although no pack has them, and are not reported yet.
    pub missing_count: u64,
    pub pins: Pins,
    pub counts: ValueStats,
    pub packs: BTreeMap<u32, Pack>,
    /// The segments of the log that are packs too, by their sequence.
    pub linked_segments: BTreeMap<u64, LinkedSegment>,
    /// The last segment that the log has begun to remove.
    pub removed_sequence: u64,
    /// The values that both a pack and the log have, except for those in the segments up to
    /// `unlisted_sequence`.
    pub copied: Vec<CopiedValues>,
    pub unlisted_sequence: u64,
    /// Whether a repair has kept segments that this process has not searched yet.
    pub has_kept_segments: bool,
    pub last_pack: u32,
    pub pack_bytes_set: Option<u64>,
    /// The size of packs that suits the disk.
    pub pack_bytes_allowed: Option<u64>,
    pub reader: Option<Arc<dyn PackReader>>,
    /// Whose packs these are.
    pub owner: Option<(ClusterId, NodeId)>,
}

#[derive(Clone, Copy, Default)]
pub struct Entry {
    pub holders: u32,
    /// One bit for each slot of [`Pins`].
    pub pins: u32,
    /// A damaged value keeps its place until it has a better one: the error may be transient.
    pub place: Option<Place>,
    pub is_damaged: bool,
    /// Whether the sender of a snapshot lacks it too. No snapshot waits for it while it is wanted.
    pub is_lost: bool,
    pub is_unpacked: bool,
    pub is_due: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub pack: u32,
    pub offset: NonZeroU32,
}

#[derive(Clone, Copy, Default)]
pub struct Pack {
    pub file_bytes: u64,
    /// The [`packed_bytes`] of all its values, of the live ones, and of the damaged live ones. The
    /// rest of a linked segment counts as dead values.
    pub value_bytes: u64,
    pub live_bytes: u64,
    pub damaged_bytes: u64,
    pub is_link: bool,
    pub is_being_written: bool,
    pub needs_rewrite: bool,
    /// Whether its index was unreadable, so that it may have values of which nobody knows.
    pub was_scanned: bool,
}

#[derive(Clone, Copy)]
pub struct LinkedSegment {
    pub pack: u32,
    pub bytes: u64,
}

/// The values that a snapshot has copied from the segments up to `last_sequence`.
pub struct CopiedValues {
    pub snapshot: Index,
    pub last_sequence: u64,
    pub ids: Vec<ValueId>,
}

/// What a value takes in a pack: the head of its record, its bytes, and its id in the index.
pub fn packed_bytes(id: ValueId) -> u64 {
    8 + id.length() as u64 + ValueId::BYTES as u64
}

/// The range of ids after `last`.
pub fn after(last: Option<ValueId>) -> (Bound<ValueId>, Bound<ValueId>) {
    (last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
}

impl Entry {
    fn is_live(&self) -> bool {
        self.holders != 0 || self.pins != 0
    }

    pub fn is_durable(&self) -> bool {
        self.place.is_some() && !self.is_damaged
    }

    fn is_wanted(&self) -> bool {
        self.is_live() && !self.is_durable() && !self.is_unpacked
    }

    fn holds_up_snapshots(&self) -> bool {
        !self.is_durable() && (self.is_unpacked || !self.is_lost)
    }
}

impl Table {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.packs.is_empty()
    }

    pub fn pack_bytes(&self) -> u64 {
        let limits = [self.pack_bytes_set, self.pack_bytes_allowed];
        limits.into_iter().flatten().fold(PACK_BYTES_MAX, u64::min)
    }

    pub fn stats(&self) -> ValueStats {
        ValueStats { packs: self.packs.len() as u64, ..self.counts }
    }

    /// Adds a holder. Keeps the bytes even if a pack has them, since that copy may have rotted.
    pub fn add(&mut self, id: ValueId, value: &Bytes) {
        self.supply(id, value);
        let mut is_new = false;
        self.update(id, |entry| {
            is_new = !std::mem::replace(&mut entry.is_unpacked, true);
            entry.holders += 1;
        });
        if is_new {
            self.unpacked.insert(id, value.clone());
        }
    }

    /// Adds a holder to a value that should be here already.
    pub fn hold(&mut self, id: ValueId) {
        let mut is_missing = false;
        self.update(id, |entry| {
            is_missing = entry.holders == 0 && entry.place.is_none() && !entry.is_unpacked;
            entry.holders += 1;
        });
        self.missing_count += u64::from(is_missing);
    }

    /// Keeps the bytes of a value if it is wanted, and returns whether it was.
    pub fn supply(&mut self, id: ValueId, value: &Bytes) -> bool {
        if !self.wanted.contains(&id) {
            return false;
        }
        let entry = self.entries[&id];
        self.counts.repaired += u64::from(entry.is_damaged || entry.holders != 0);
        self.update(id, |entry| (entry.is_unpacked, entry.is_due) = (true, true));
        self.unpacked.insert(id, value.clone());
        true
    }

    /// Records that a durable pack has the value.
    pub fn set_place(&mut self, id: ValueId, place: Place) {
        self.update(id, |entry| {
            let Entry { holders, pins, .. } = *entry;
            *entry = Entry { holders, pins, place: Some(place), ..Entry::default() };
        });
    }

    pub fn note_damage(&mut self, id: ValueId) {
        self.update(id, |entry| entry.is_damaged = true);
        if self.urgent.len() < URGENT_MAX {
            self.urgent.push(id);
        }
    }

    pub fn note_loss(&mut self, id: ValueId) {
        self.update(id, |entry| entry.is_lost |= entry.is_wanted());
    }

    /// Call this when packs may have got values of the log other than by a snapshot of this process.
    pub fn note_unlisted_copies(&mut self) {
        self.unlisted_sequence = self.findings.log_end().sequence;
    }

    pub fn pack_mut(&mut self, number: u32) -> &mut Pack {
        self.packs.get_mut(&number).expect("a pack that is in use is in the table")
    }

    /// Changes an entry, and everything that follows from it.
    pub fn update(&mut self, id: ValueId, change: impl FnOnce(&mut Entry)) {
        let mut slot = match self.entries.entry(id) {
            btree_map::Entry::Occupied(slot) => slot,
            btree_map::Entry::Vacant(slot) => {
                let mut new = Entry::default();
                change(&mut new);
                if new.is_live() {
                    slot.insert(new);
                    self.account_for(id, Entry::default(), new);
                }
                return;
            }
        };
        let old = *slot.get();
        change(slot.get_mut());
        let mut new = *slot.get();
        if !new.is_live() {
            slot.remove();
            new = Entry::default();
        }
        self.account_for(id, old, new);
    }

    fn account_for(&mut self, id: ValueId, old: Entry, new: Entry) {
        self.count(id, old, |sum, amount| *sum -= amount);
        self.count(id, new, |sum, amount| *sum += amount);
        for (set, was_in, is_in) in [
            (&mut self.wanted, old.is_wanted(), new.is_wanted()),
            (&mut self.due, old.is_due, new.is_due),
        ] {
            match (was_in, is_in) {
                (false, true) => _ = set.insert(id),
                (true, false) => _ = set.remove(&id),
                _ => {}
            }
        }
        if old.is_unpacked && !new.is_unpacked {
            self.freed.extend(self.unpacked.remove(&id));
        }
    }

    fn count(&mut self, id: ValueId, entry: Entry, apply: impl Fn(&mut u64, u64)) {
        let bytes_if = |condition: bool| if condition { packed_bytes(id) } else { 0 };
        let is_held = entry.holders != 0;
        apply(&mut self.counts.live_bytes, bytes_if(is_held && entry.place.is_some()));
        apply(&mut self.counts.unpacked_bytes, bytes_if(entry.is_unpacked));
        apply(&mut self.counts.wanted_bytes, bytes_if(entry.is_wanted()));
        apply(&mut self.counts.damaged, u64::from(is_held && entry.is_wanted()));
        apply(&mut self.duplicate_bytes, bytes_if(entry.is_unpacked && entry.is_durable()));
        apply(&mut self.due_bytes, bytes_if(entry.is_due));
        if let Some(place) = entry.place {
            let pack = self.pack_mut(place.pack);
            apply(&mut pack.live_bytes, packed_bytes(id));
            apply(&mut pack.damaged_bytes, bytes_if(entry.is_damaged));
            pack.needs_rewrite |= entry.is_damaged;
        }
        let mut bits = entry.pins;
        while bits != 0 {
            let slot = &mut self.pins.slots[bits.trailing_zeros() as usize];
            apply(&mut slot.not_durable, u64::from(entry.holds_up_snapshots()));
            apply(&mut slot.unheld_bytes, bytes_if(!is_held));
            apply(&mut slot.unheld_wanted, u64::from(!is_held && entry.is_wanted()));
            bits &= bits - 1;
        }
    }
}
