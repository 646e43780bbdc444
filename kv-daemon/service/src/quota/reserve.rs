//! The room beyond a quota, so that the user that has filled the store does not shut out the others.
//!
//! Where the quotas for prefixes claim their room, those rules have already judged a team's write (`claims`).
//! Elsewhere, a user holds its leases, and the keys that it may write. Most users have far more than the reserve,
//! so only what they have added since the store became full counts, unless they hold more than half of it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kv_api::key_range::KeyRange;

use super::{LEASE_OVERHEAD_BYTES, Meter, Reservation, Shortage};
use crate::rights::Principal;
use crate::shared_limit::SharedLimit;
use crate::store::Store;
use crate::store::files::Filed;
use crate::store::owners::Owner;

/// The reserve is this part of the quota.
pub(super) const QUOTA_PER_RESERVE: u64 = 32;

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
        let is_judged = self.has_room_set_aside_for(&owner, store);
        let held_bytes =
            if owner.is_admin() || is_judged { 0 } else { self.held_by(&owner, store) };
        if quota.max(used_bytes) / 2 < held_bytes {
            return Err(Shortage::Full);
        }
        let mut start = self.reserve.start();
        let common = *start.used_bytes.get_or_insert(used_bytes);
        let common = common.clamp(quota, quota.saturating_add(OVERSHOOT_BYTES_MAX));
        let limit = SharedLimit { common, reserve: quota / QUOTA_PER_RESERVE };
        let added_bytes = (!is_judged).then(|| {
            let before = start.held_bytes.entry(owner.name.to_string()).or_insert(held_bytes);
            held_bytes.saturating_sub(*before)
        });
        let admits = |bytes| {
            let added_bytes = added_bytes.map_or(0, |it| it + bytes);
            limit.admits(used_bytes + bytes, added_bytes, owner.is_admin())
        };
        let reserved_bytes = Arc::clone(&self.reserve.reserved_bytes);
        if !admits(bytes + reserved_bytes.load(Ordering::SeqCst)) {
            return Err(if admits(bytes) { Shortage::Taken } else { Shortage::Full });
        }
        reserved_bytes.fetch_add(bytes, Ordering::SeqCst);
        Ok(Reservation { reserved_bytes, bytes, of_disk_quota: None })
    }

    /// How much of this quota a user holds. The first call visits all keys.
    pub(super) fn held_by(&self, owner: &Owner<'_>, store: &Store) -> u64 {
        let lease_count = store.leases.owners.held_by(&owner.name).0;
        self.size_of(owner.access.writable.ranges(), lease_count, store)
    }

    /// How much of this quota the keys of some ranges take, and some leases.
    pub(super) fn size_of(&self, ranges: &[KeyRange], lease_count: u64, store: &Store) -> u64 {
        let (key_count, [bytes, filed_bytes, chunk_count]) = store.map.size_of_ranges(ranges);
        let bytes = bytes + store.key_overhead() * key_count + LEASE_OVERHEAD_BYTES * lease_count;
        self.measure.of_keys(bytes, Filed { bytes: filed_bytes, chunk_count })
    }
}
