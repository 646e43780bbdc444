//! The holder of each lease, from level 8 on: the stamp of the user that has asked this cluster for it.
//! `lease_rights` says what follows from that.

use std::ops::Bound;

use super::ordered_map::OrderedMap;

/// Leases are named by their internal numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Holders {
    by_lease: OrderedMap<u64, u64>,
    by_stamp: OrderedMap<(u64, u64), ()>,
}

impl Holders {
    pub fn len(&self) -> usize {
        self.by_lease.len()
    }

    /// Each lease with its stamp, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&u64, &u64)> {
        self.by_lease.iter()
    }

    pub fn get(&self, number: &u64) -> Option<&u64> {
        self.by_lease.get(number)
    }

    pub fn leases_of(&self, stamp: u64) -> impl Iterator<Item = u64> {
        let pairs = self.by_stamp.range(Bound::Included(&(stamp, 0)));
        pairs.map_while(move |((other, number), ())| (*other == stamp).then_some(*number))
    }

    pub fn insert(&mut self, number: u64, stamp: u64) {
        self.remove(&number);
        self.by_lease.insert(number, stamp);
        self.by_stamp.insert((stamp, number), ());
    }

    pub fn remove(&mut self, number: &u64) {
        if let Some(stamp) = self.by_lease.remove(number) {
            self.by_stamp.remove(&(stamp, *number));
        }
    }
}
