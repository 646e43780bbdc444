//! The room beyond a quota, so that the user that has filled the store does not shut out the others.
//!
//! A user holds its leases, and the keys that it may write. Most users have far more than the reserve, so only
//! what they have added since the store became full counts, unless they hold more than half of it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{CHUNK_OVERHEAD_BYTES, KEY_OVERHEAD_BYTES, Measure, Meter, Reservation, Shortage};
use crate::rights::Principal;
use crate::shared_limit::SharedLimit;
use crate::store::Store;
use crate::store::owners::Owner;

/// The reserve is this part of the quota.
const QUOTA_PER_RESERVE: u64 = 32;

/// Writes that are admitted together can pass the quota. Up to this much, that does not use up the reserve.
const OVERSHOOT_BYTES_MAX: u64 = 16 << 20;

/// Only the leader has this, so a new one counts from what it finds.
#[derive(Debug, Default)]
pub(super) struct Reserve {
    start: Mutex<Start>,
    /// The sum of its [`Reservation`]s.
    reserved_bytes: Arc<AtomicU64>,
}

/// What the store and each user held when they first needed the reserve.
#[derive(Clone, Debug, Default)]
struct Start {
    used_bytes: Option<u64>,
    held_bytes: BTreeMap<String, u64>,
}

impl Reserve {
    /// Call this when the store is below its quota.
    pub fn reset(&self) {
        *self.start() = Start::default();
    }

    /// The same without its reservations.
    pub fn copy(&self) -> Reserve {
        Reserve { start: Mutex::new(self.start().clone()), ..Reserve::default() }
    }

    fn start(&self) -> MutexGuard<'_, Start> {
        self.start.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Meter {
    /// Admits a write for which the quota has no room.
    pub(super) fn draw_on_reserve(
        &self,
        bytes: u64,
        who: &Principal,
        store: &Store,
    ) -> Result<Reservation, Shortage> {
        let owner = store.owner_for(who).ok_or(Shortage::Full)?;
        let (quota, used_bytes) = (self.limit(), self.measure.of_store(store));
        let held_bytes = if owner.is_admin() { 0 } else { self.held_by(&owner, store) };
        if quota.max(used_bytes) / 2 < held_bytes {
            return Err(Shortage::Full);
        }
        let mut start = self.reserve.start();
        let common = *start.used_bytes.get_or_insert(used_bytes);
        let common = common.clamp(quota, quota.saturating_add(OVERSHOOT_BYTES_MAX));
        let limit = SharedLimit { common, reserve: quota / QUOTA_PER_RESERVE };
        let held_before = *start.held_bytes.entry(owner.name.to_string()).or_insert(held_bytes);
        let added_bytes = held_bytes.saturating_sub(held_before);
        let admits =
            |bytes| limit.admits(used_bytes + bytes, added_bytes + bytes, owner.is_admin());
        let reserved_bytes = Arc::clone(&self.reserve.reserved_bytes);
        if !admits(bytes + reserved_bytes.load(Ordering::SeqCst)) {
            return Err(if admits(bytes) { Shortage::Taken } else { Shortage::Full });
        }
        reserved_bytes.fetch_add(bytes, Ordering::SeqCst);
        Ok(Reservation { reserved_bytes, bytes, of_disk_quota: None })
    }

    /// How much of this quota a user holds. The first call visits all keys.
    pub(super) fn held_by(&self, owner: &Owner<'_>, store: &Store) -> u64 {
        let (key_count, [bytes, filed_bytes, chunk_count]) =
            store.map.size_of_set(&owner.access.writable);
        let lease_count = store.leases.owners.held_by(&owner.name).0;
        let overhead_bytes = KEY_OVERHEAD_BYTES * (key_count + lease_count);
        match self.measure {
            Measure::All => overhead_bytes + bytes,
            Measure::Files => filed_bytes,
            Measure::Memory => {
                overhead_bytes + bytes - filed_bytes + CHUNK_OVERHEAD_BYTES * chunk_count
            }
        }
    }
}
