//! Finds the write at which an undo would be refused, by trying its plan on a copy of the store. It reads no
//! value, and holds no room. It cannot know the quotas and leases of a cluster to which keys have moved.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_api::failure::{Denial, Reason};

use super::room::{Effect, Limit, Size, order};
use crate::quota::report::parts_of_quota;
use crate::quota::{Meter, written_bytes_max};
use crate::reference::Reference;
use crate::rights::{Access, Principal};
use crate::store::Store;
use crate::store::undo::{
    BATCH_BYTES_MAX, BATCH_KEYS_MAX, Obstacle, Reversal, UndoPlan, batch_request,
};

impl UndoPlan {
    /// Leaves the keys alone that the user may not attach to their lease. That right depends on the keys that
    /// the lease has by then, which an earlier batch can change.
    pub(super) fn leave_denied_leases(&mut self, store: &Store, access: &Access) {
        if !store.rights().is_enabled || self.batches.iter().all(|it| it[0].lease().is_none()) {
            return;
        }
        let mut store = store.clone();
        self.batches.retain(|batch| {
            if batch[0].departure().is_some() {
                return true;
            }
            if batch[0].lease().is_some_and(|id| store.check_attachment(access, id).is_err()) {
                self.left.extend(batch.iter().map(|it| (it.key.clone(), Obstacle::LeaseDenied)));
                return false;
            }
            batch.iter().for_each(|it| it.rehearse_on(&mut store));
            true
        });
    }

    /// If a quota would stop the plan, gives it an [`order`] in which nothing does, or else puts its deletes last.
    pub fn make_room(&mut self, store: &Store, who: &Principal, quota: &Meter, bytes_max: u64) {
        let refusal = |plan: &UndoPlan| plan.first_refusal(store, who, quota, bytes_max);
        let lacks_room = |(_, reason): (usize, Reason)| {
            matches!(reason, Reason::Quota | Reason::Denied(Denial::OverQuota(_)))
        };
        if !refusal(self).is_some_and(lacks_room) {
            return;
        }
        let (departed, here): (Vec<_>, Vec<_>) =
            self.batches.drain(..).partition(|it| it[0].departure().is_some());
        let here = here.concat();
        let effects = Vec::from_iter(here.iter().map(|it| effect_of(it, store)));
        let mut arrange = |batches: Vec<Vec<usize>>| {
            self.batches.clear();
            for batch in batches {
                let lease_of = |it: &usize| here[*it].lease();
                for group in batch.chunk_by(|a, b| lease_of(a) == lease_of(b)) {
                    self.add_batches(group.iter().map(|it| here[*it].clone()).collect());
                }
            }
            self.batches.extend(departed.iter().cloned());
            refusal(self).is_none()
        };
        let prefixes = store
            .prefix_quotas(b"")
            .map(|it| Limit::of_prefix(it.prefix, it.used, it.limit, it.key_overhead));
        let mut limits = Vec::from_iter(prefixes);
        let prefix_count = limits.len();
        let meters = [quota].into_iter().chain(quota.disk());
        let usage = |it: &Meter| (parts_of_quota(it, store).iter().sum(), it.limit());
        limits.extend(Limit::of_cluster(&Vec::from_iter(meters.map(usage)), store.key_overhead()));
        // The user may get more of the cluster than is free, from the reserve.
        let fits = [&limits[..prefix_count], &limits].into_iter().any(|limits| {
            order(limits, &effects, (BATCH_KEYS_MAX, BATCH_BYTES_MAX)).is_ok_and(&mut arrange)
        });
        if !fits {
            let (puts, deletes) = (0..here.len()).partition(|it| here[*it].before.is_some());
            arrange(vec![puts, deletes]);
        }
    }

    /// The number of batches that would be written before one is refused, and the reason.
    pub fn first_refusal(
        &self,
        store: &Store,
        who: &Principal,
        quota: &Meter,
        value_bytes_max: u64,
    ) -> Option<(usize, Reason)> {
        let (mut store, quota) = (store.clone(), quota.for_rehearsal());
        let mut rehearse = |batch: &[Reversal]| -> Result<(), Reason> {
            let puts = batch
                .iter()
                .filter_map(|it| Some((&it.key[..], it.before.as_ref()?.value_length())));
            let puts = Vec::from_iter(puts);
            if puts.iter().any(|(_, length)| value_bytes_max < *length as u64) {
                return Err(Reason::TooLarge { bytes_max: value_bytes_max });
            }
            if batch.iter().any(|it| it.departure().is_some()) {
                return Ok(());
            }
            check_prefixes(&store, &puts)?;
            if !quota.would_admit(&puts, request_bytes(batch), who, &store) {
                return Err(Reason::Quota);
            }
            check_lease(&store, who, batch)?;
            batch.iter().for_each(|it| it.rehearse_on(&mut store));
            Ok(())
        };
        self.batches.iter().enumerate().find_map(|(number, it)| Some((number, rehearse(it).err()?)))
    }
}

fn effect_of(Reversal { key, before, .. }: &Reversal, store: &Store) -> Effect {
    let old = store
        .map
        .get(&key[..])
        .map(|it| Size { value_bytes: it.value_length(), has_ttl: store.leases.has_ttl(key) });
    let new = before.as_ref().map(|it| Size { value_bytes: it.value_length(), has_ttl: false });
    Effect { key: key.clone(), old, new }
}

/// Each key has its own condition, so none counts on the room that another frees.
fn check_prefixes(store: &Store, puts: &[(&[u8], usize)]) -> Result<(), Reason> {
    let Some(usage) = store.enforced_usage() else {
        return Ok(());
    };
    let mut growths = BTreeMap::new();
    for &(key, length) in puts {
        let Some(quota) = usage.quota_of(key) else { continue };
        let (now, then) = (store.charges_of(key).iter().sum::<u64>(), store.charge(key, length));
        let (_, needed, largest) = growths.entry(&quota.prefix[..]).or_insert((quota, 0, 0));
        if now < then {
            (*needed, *largest) = (*needed + then - now, then.max(*largest));
        }
    }
    for (quota, needed, largest) in growths.into_values() {
        quota.room_for(needed, largest)?;
    }
    Ok(())
}

fn check_lease(store: &Store, who: &Principal, batch: &[Reversal]) -> Result<(), Reason> {
    let ids = Vec::from_iter(batch.iter().filter_map(Reversal::lease));
    if !ids.is_empty() && !store.leases.have_room_for(store.owner_for(who)) {
        return Err(Reason::Quota);
    }
    Ok(store.leases.check_attachable(&ids)?)
}

fn request_bytes(batch: &[Reversal]) -> u64 {
    let without_values = batch_request(batch.iter().map(|it| it.command(Bytes::new())));
    let lengths = batch.iter().filter_map(|it| Some(it.before.as_ref()?.value_length() as u64));
    // A length takes another byte for each seven bits.
    written_bytes_max(&without_values)
        + lengths.map(|it| it + u64::from(it.max(1).ilog2() / 7)).sum::<u64>()
}
