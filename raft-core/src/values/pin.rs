//! Keeps the values of snapshots alive, at the cost of one bit per value and snapshot.
//!
//! Dropping a pin takes no time, so any thread may do it. A later *sweep* clears its bit.

use std::collections::BTreeMap;

use super::{ValueId, ValueStore};
use crate::types::LogPosition;

/// Keeps a set of values alive.
pub struct ValuePin {
    store: ValueStore,
    slot: usize,
}

#[derive(Default)]
pub struct Pins {
    pub slots: [Slot; u32::BITS as usize],
    /// The bits that wait for a sweep, and those that the running sweep clears.
    pub released: u32,
    sweeping: u32,
    /// The snapshot files that name values.
    pub snapshots: BTreeMap<LogPosition, PinnedSnapshot>,
    /// The snapshots that followers are receiving from this node.
    pub being_sent: Vec<LogPosition>,
}

/// The sums over the values with one bit.
#[derive(Clone, Copy, Default)]
pub struct Slot {
    users: u32,
    pub not_durable: u64,
    /// The size of the values without a reference, and how many of them are wanted.
    pub unheld_bytes: u64,
    pub unheld_wanted: u64,
}

pub struct PinnedSnapshot {
    pub slot: usize,
    /// Whether the file is to be removed as soon as it is not being sent.
    pub is_obsolete: bool,
}

impl ValuePin {
    pub(crate) fn new(store: &ValueStore) -> ValuePin {
        let pins = &mut store.table().pins;
        let taken = pins.used_bits() | pins.released | pins.sweeping;
        // If all slots are taken, the last is shared. That only keeps values for longer.
        let slot = taken.trailing_ones().min(u32::BITS - 1) as usize;
        pins.slots[slot].users += 1;
        ValuePin { store: store.clone(), slot }
    }

    pub(crate) fn store(&self) -> &ValueStore {
        &self.store
    }

    /// Pins values. Those that the store lacks become wanted.
    pub(crate) fn add(&self, ids: impl IntoIterator<Item = ValueId>) {
        self.store.for_each(ids, |table, id| table.update(id, |it| it.pins |= 1 << self.slot));
    }

    /// Whether all its values are in packs, except for the lost ones.
    pub(crate) fn is_durable(&self) -> bool {
        self.store.table().pins.slots[self.slot].not_durable == 0
    }

    /// Keeps the values until [`Pins::forget_snapshot`].
    pub(crate) fn keep_for_snapshot(&self, position: LogPosition) {
        let pins = &mut self.store.table().pins;
        pins.forget_snapshot(position);
        pins.slots[self.slot].users += 1;
        pins.snapshots.insert(position, PinnedSnapshot { slot: self.slot, is_obsolete: false });
    }
}

impl Drop for ValuePin {
    fn drop(&mut self) {
        self.store.table().pins.release(self.slot);
        self.store.note_news();
    }
}

impl Pins {
    pub fn forget_snapshot(&mut self, position: LogPosition) {
        if let Some(snapshot) = self.snapshots.remove(&position) {
            self.release(snapshot.slot);
        }
    }

    pub fn removable_snapshots(&self) -> Vec<LogPosition> {
        let obsolete = self.snapshots.iter().filter(|(_, it)| it.is_obsolete).map(|(at, _)| *at);
        obsolete.filter(|position| !self.being_sent.contains(position)).collect()
    }

    fn release(&mut self, slot: usize) {
        self.slots[slot].users -= 1;
        self.released |= u32::from(self.slots[slot].users == 0) << slot;
    }

    fn used_bits(&self) -> u32 {
        self.slots.iter().rfold(0, |bits, slot| bits << 1 | u32::from(slot.users != 0))
    }
}

impl ValueStore {
    /// Clears the bits of dropped pins. Only one thread may sweep at a time.
    pub(crate) fn sweep(&self) {
        let bits = {
            let pins = &mut self.table().pins;
            pins.sweeping = std::mem::take(&mut pins.released);
            pins.sweeping
        };
        if bits == 0 {
            return;
        }
        self.scan(
            |entry| entry.pins & bits != 0,
            |table, (id, _)| {
                let kept = !bits | table.pins.used_bits();
                table.update(id, |entry| entry.pins &= kept);
            },
        );
        self.table().pins.sweeping = 0;
    }
}
