//! Finds the write at which an undo would be refused, by trying its plan on a copy of the store. It reads no
//! value, and holds no room. It cannot know the quotas and leases of a cluster to which keys have moved.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::quota::{Meter, written_bytes_max};
use crate::request::Reason;
use crate::rights::{Principal, QUOTAS_LEVEL};
use crate::store::Store;
use crate::store::prefix_usage::charge;
use crate::store::undo::{Reversal, UndoPlan, batch_request};

impl UndoPlan {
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

/// Each key has its own condition, so none counts on the room that another frees.
fn check_prefixes(store: &Store, puts: &[(&[u8], usize)]) -> Result<(), Reason> {
    let Some(usage) = store.prefix_usage.as_ref().filter(|_| QUOTAS_LEVEL <= store.level) else {
        return Ok(());
    };
    let mut growths = BTreeMap::<usize, u64>::new();
    for &(key, length) in puts {
        let Some(number) = usage.number_of(key) else { continue };
        let now = store.map.get(key).map_or(0, |it| charge(key, it.value_length()));
        *growths.entry(number).or_default() += charge(key, length).saturating_sub(now);
    }
    for (number, needed) in growths {
        usage.room_for(number, needed)?;
    }
    Ok(())
}

fn check_lease(store: &Store, who: &Principal, batch: &[Reversal]) -> Result<(), Reason> {
    let ids = batch.iter().filter_map(|it| Some(it.before.as_ref()?.lease));
    let ids = Vec::from_iter(ids.filter(|id| *id != 0));
    let Some(id) = ids.first() else { return Ok(()) };
    if !store.leases.have_room_for(store.owner_for(who)) {
        return Err(Reason::Quota);
    }
    if let Some(access) = store.rights().access_of(who)?.filter(|_| store.rights().is_enabled) {
        store.check_attachment(access, *id)?;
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
