//! The quotas for prefixes claim their room in the cluster, so that no leak of one team refuses another.
//!
//! Leases, and keys that no quota covers, such as those of locks, are *uncovered*. A team gets for them the
//! room that is unclaimed, and then the reserve:
//!
//! - Its first half is for those that hold at most half of all that is uncovered.
//! - The second half has an equal share for each user.
//!
//! All of this follows from the store. Nothing is claimed against a user to whom all quotas belong, nor
//! without rights and two teams, nor if the quotas leave too little room, or others have taken it.

use kv_api::key_range::KeyRange;
use kv_api::transaction::{Command, KeyOrRange, Operation};

use super::reserve::QUOTA_PER_RESERVE;
use super::{LEASE_OVERHEAD_BYTES, Meter, Shortage};
use crate::quota::CommandAdditions;
use crate::request::Request;
use crate::rights::Principal;
use crate::store::Store;
use crate::store::owners::Owner;
use crate::store::shared::SharedStore;

/// The quotas for prefixes have to leave this part of the cluster's quota.
const QUOTA_PER_UNCLAIMED_MIN: u64 = 20;

/// The room that the quotas for prefixes leave of one quota of the cluster.
#[derive(Clone, Copy)]
pub(super) struct Unclaimed {
    pub limit: u64,
    /// With what prefixes have beyond their quotas.
    pub used: u64,
    reserve: u64,
}

impl Unclaimed {
    /// Whether this much is more than teams can have taken under these rules. Then it is older than
    /// the quotas, or an administrator has written it.
    fn is_overrun_by(self, used: u64) -> bool {
        self.limit.saturating_add(2 * self.reserve) < used
    }
}

impl Meter {
    /// `None` if the quotas claim nothing.
    pub(super) fn unclaimed(&self, store: &Store) -> Option<Unclaimed> {
        let mut teams = store.rights().users().filter(|(_, it)| !it.is_root());
        self.left_by_quotas(store).filter(|_| store.rights().is_enabled && teams.nth(1).is_some())
    }

    fn left_by_quotas(&self, store: &Store) -> Option<Unclaimed> {
        let (total, quota) = (store.enforced_usage()?.total, self.limit());
        let limit = quota
            .checked_sub(total.limit.try_into().unwrap_or(u64::MAX))
            .filter(|it| quota / QUOTA_PER_UNCLAIMED_MIN <= *it)?;
        let covered = self.measure.of_keys(total.used_bytes, total.filed);
        let used = self.measure.of_store(store).saturating_sub(covered) + total.excess_bytes;
        Some(Unclaimed { limit, used, reserve: quota / QUOTA_PER_RESERVE })
    }

    /// Whether all that this user is allowed to add fits into the cluster's quota and its reserve.
    pub(super) fn has_room_set_aside_for(&self, owner: &Owner<'_>, store: &Store) -> bool {
        self.unclaimed(store).is_some_and(|it| !it.is_overrun_by(it.used)) && is_team(owner, store)
    }

    /// Judges a write that adds at most `bytes_max` uncovered bytes, while others hold `taken_bytes`.
    pub(crate) fn check_unclaimed_room(
        &self,
        request: &Request,
        who: &Principal,
        [bytes_max, taken_bytes]: [u64; 2],
        store: &SharedStore,
    ) -> Result<(), Shortage> {
        let meters = || [self].into_iter().chain(self.disk());
        let is_ample = |it: Unclaimed| it.used + taken_bytes + bytes_max <= it.limit;
        if store
            .with_store(|store| meters().filter_map(|it| it.left_by_quotas(store)).all(is_ample))
        {
            return Ok(());
        }
        let store = &store.view();
        meters().try_for_each(|it| {
            it.draw_on_unclaimed(it.uncovered_growth(request, store), taken_bytes, who, store)
        })
    }

    /// Whether a value of this length for this key fits, even without the reserve.
    pub(crate) fn has_unclaimed_room_for(&self, key: &[u8], length: usize, store: &Store) -> bool {
        let bytes = self.measure.of_value(length, store.layout());
        (store.has_quota_for(key)
            || self.unclaimed(store).is_none_or(|it| it.used + bytes <= it.limit))
            && self.disk().is_none_or(|it| it.has_unclaimed_room_for(key, length, store))
    }

    /// Judges `bytes` more that are uncovered.
    pub(super) fn draw_on_unclaimed(
        &self,
        bytes: u64,
        taken_bytes: u64,
        who: &Principal,
        store: &Store,
    ) -> Result<(), Shortage> {
        let room = self.unclaimed(store).filter(|it| it.limit < it.used + taken_bytes + bytes);
        let team = store.owner_for(who).filter(|it| bytes != 0 && is_team(it, store));
        let Some((room, team)) = room.zip(team) else { return Ok(()) };
        let (Unclaimed { limit, used, reserve }, held) = (room, self.uncovered_of(&team, store));
        let user_count = store.rights().user_count() as u64;
        let admits = |bytes| {
            used + bytes <= limit
                || held + bytes <= used / 2 && used + bytes <= limit + reserve / 2
                || held + bytes <= reserve / 2 / user_count
        };
        if admits(bytes + taken_bytes) || room.is_overrun_by(used.saturating_sub(held)) {
            return Ok(());
        }
        Err(if admits(bytes) { Shortage::Taken } else { Shortage::Full })
    }

    /// What a user holds that is uncovered: its leases, the keys that it may write, and their excess.
    pub(super) fn uncovered_of(&self, owner: &Owner<'_>, store: &Store) -> u64 {
        let Some(usage) = store.enforced_usage() else { return 0 };
        let writable = owner.access.writable.ranges().iter();
        let excess_bytes: u64 = writable.clone().map(|it| usage.excess_in(it)).sum();
        let ranges = Vec::from_iter(writable.flat_map(|it| usage.uncovered_parts(it)));
        // A time to live has no owner, and a lock has one key for its lease.
        let lease_count = store.leases.owners.held_by(&owner.name).0;
        self.size_of(&ranges, lease_count.max(store.leases.key_count_in(&ranges)), store)
            + excess_bytes
    }

    /// What a write adds that is uncovered; 0 if it frees as much.
    fn uncovered_growth(&self, request: &Request, store: &Store) -> u64 {
        if store.has_answered(request) {
            return 0;
        }
        let lease_bytes = self.measure.of_keys(LEASE_OVERHEAD_BYTES, Default::default());
        let Some((mut command, staged)) = store.command_of(request) else { return lease_bytes };
        retain_uncovered(command.to_mut(), store);
        let mut bytes = store.growth_of_either_branch(&command, staged, self.measure).unwrap_or(0);
        command.visit_additions(&mut |key, length| {
            bytes += if length.is_none() && !store.leases.has_ttl(key) { lease_bytes } else { 0 };
        });
        bytes
    }
}

impl Store {
    pub(super) fn has_quota_for(&self, key: &[u8]) -> bool {
        self.enforced_usage().is_some_and(|it| it.quota_of(key).is_some())
    }
}

/// Whether any quota is another's.
fn is_team(owner: &Owner<'_>, store: &Store) -> bool {
    let mut quotas = store.enforced_usage().into_iter().flat_map(|it| it.quotas());
    !owner.is_admin()
        && quotas.any(|it| !owner.access.writable.covers(&KeyRange::with_prefix(&it.prefix)))
}

fn retain_uncovered(command: &mut Command, store: &Store) {
    for branch in [&mut command.then, &mut command.otherwise] {
        branch.retain_mut(|operation| match operation {
            Operation::Put { key, .. }
            | Operation::PutKeepingExpiry { key, .. }
            | Operation::Expire { key, .. }
            | Operation::Delete(KeyOrRange::One(key)) => !store.has_quota_for(key),
            Operation::Transaction(inner) => {
                retain_uncovered(inner, store);
                true
            }
            _ => false,
        });
    }
}
