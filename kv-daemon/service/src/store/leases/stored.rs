//! The leases in a snapshot.

use std::ops::Bound;

use kv_api::keys::KEY_BYTES_MAX;
use serde::ser::SerializeSeq;
use serde::{Deserialize, Serialize, Serializer};

use super::{Lease, Leases, PrivateLease};
use crate::store::record::{COUNTER_MAX, Key};

/// What [`Leases`] is encoded as.
#[derive(Debug, Deserialize)]
pub(crate) struct StoredLeases {
    last_number: u64,
    last_generated_id: u64,
    all: Vec<(u64, Lease)>,
    /// Each key that has a lease, with the internal number of that lease. Sorted by key.
    keys: Vec<(Key, u64)>,
}

/// The field [`StoredLeases::all`].
struct AllLeases<'a>(&'a Leases);

/// It copies no list, which could take more memory than the leases themselves.
impl Serialize for Leases {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.last_number, self.last_generated_id, AllLeases(self), &self.number_by_key)
            .serialize(serializer)
    }
}

impl Serialize for AllLeases<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut list = serializer.serialize_seq(Some(self.0.len()))?;
        self.0.granted_after(0).try_for_each(|it| list.serialize_element(&it))?;
        list.end()
    }
}

impl Leases {
    /// Rebuilds the leases from a snapshot, and validates them. The error says what is wrong with
    /// them.
    pub fn restore(stored: StoredLeases) -> Result<Leases, &'static str> {
        let StoredLeases { last_number, last_generated_id, .. } = stored;
        if COUNTER_MAX < last_number.max(last_generated_id) {
            return Err("a lease counter is impossibly large");
        }
        let mut leases = Leases { last_number, last_generated_id, ..Leases::default() };
        let mut previous_number = 0;
        for (number, lease) in stored.all {
            if number <= previous_number || last_number < number {
                return Err("the numbers of the leases are not in order");
            }
            previous_number = number;
            leases.restore_lease(number, lease)?;
        }
        for (key, number) in stored.keys {
            let previous_entry =
                leases.number_by_key.reverse_range(Bound::Unbounded::<&[u8]>).next();
            let is_in_order = previous_entry.is_none_or(|(last, _)| *last < key);
            if !is_in_order || !(1..=KEY_BYTES_MAX).contains(&key.as_bytes().len()) {
                return Err("the keys with a lease are not valid or not in order");
            }
            leases.restore_key(key.as_bytes(), number)?;
        }
        if leases.private.len() + leases.attached_keys.len() != leases.number_by_key.len() {
            return Err("a private lease has no key");
        }
        Ok(leases)
    }

    /// A private lease has the empty key until its own is read.
    fn restore_lease(&mut self, number: u64, lease: Lease) -> Result<(), &'static str> {
        match lease {
            Lease { id: 0, routing_key: Some(_), .. } => {
                return Err("a private lease has a routing key");
            }
            Lease { id: 0, ttl_ms, .. } => {
                self.private.append(number, PrivateLease { ttl_ms, key: Key::new(b"") });
            }
            Lease { id, .. } => {
                if self.number_by_id.insert(id, number).is_some() {
                    return Err("two leases have the same id");
                }
                self.key_bytes += lease.routing_key_bytes();
                self.by_number.append(number, lease);
            }
        }
        Ok(())
    }

    fn restore_key(&mut self, key: &[u8], number: u64) -> Result<(), &'static str> {
        if self.by_number.get(&number).is_some() {
            self.attach(key, number);
            return Ok(());
        }
        let key = self.add_key(key, number);
        let lease = self.private.get_mut(&number).ok_or("a key has a lease that does not exist")?;
        match std::mem::replace(&mut lease.key, key).as_bytes() {
            [] => Ok(()),
            _ => Err("two keys share a private lease"),
        }
    }
}
