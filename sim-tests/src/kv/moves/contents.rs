//! Checks that slots (groups of keys) have the same contents before and after a move to another
//! cluster. The check compares what clients would see in the two stores. It does not rely on the
//! digest with which the store itself checks a move.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_api::keys::{LIST_ITEMS_MAX, LeaseInfo, ListQuery, Record};
use kv_service::call::{Call, Limits};
use kv_service::reference::Records;
use kv_service::request::{Answer, LeaseAction, Request};
use kv_service::store::command::Reply;
use kv_service::store::shared::SharedStore;
use raft_core::types::Time;

use crate::rules::{CheckResult, Rule, ensure};

/// The contents of some slots in one store.
pub(super) struct Contents {
    /// Each key with its record, and with the id and the time to live of its lease.
    pub keys: BTreeMap<Bytes, (Record, Option<(u64, u64)>)>,
    /// The leases that were granted for keys of the slots, by lease id.
    pub leases: BTreeMap<u64, LeaseInfo>,
}

impl Contents {
    /// Reads the keys for which `is_in_slots` is true, and those leases in `lease_ids` that exist.
    pub fn of(
        store: &SharedStore,
        is_in_slots: impl Fn(&[u8]) -> bool,
        lease_ids: impl Iterator<Item = u64>,
    ) -> Contents {
        let listing = store.list(&ListQuery { limit: LIST_ITEMS_MAX, ..ListQuery::default() });
        let listing = loaded(listing, store);
        let with_lease = |(key, record): (Bytes, Record)| {
            let lease = store.lease_of(&key);
            (key, (record, lease))
        };
        let keys = listing.items.into_iter().filter(|(key, _)| is_in_slots(key)).map(with_lease);
        let leases = lease_ids.filter_map(|id| Some((id, show_lease(store, id)?)));
        Contents { keys: keys.collect(), leases: leases.collect() }
    }

    pub fn key_count(&self) -> u64 {
        self.keys.len() as u64
    }

    /// Checks that the destination of a move has the same contents as the source, which is `self`.
    pub fn check_same_at_destination(&self, destination: &Contents) -> CheckResult {
        for key in self.keys.keys().chain(destination.keys.keys()) {
            let (at_source, at_destination) = (self.keys.get(key), destination.keys.get(key));
            ensure(at_source == at_destination, Rule::I18, || {
                format!(
                    "key {key:?} was frozen as {at_source:?}, but has arrived as {at_destination:?}"
                )
            })?;
        }
        let (at_source, at_destination) = (&self.leases, &destination.leases);
        ensure(at_source == at_destination, Rule::I18, || {
            format!("the leases {at_source:?} were frozen, but {at_destination:?} have arrived")
        })
    }
}

/// A result of one of the checker's stores, with values in the place of references.
pub(super) fn loaded<T: Records>(mut result: T, store: &SharedStore) -> T {
    result.load(store.values()).expect("a store without a disk has all its values");
    result
}

/// Whether a store keeps this reply, so that a retry of the same write gets the same reply.
pub(super) fn was_carried_out(reply: &Reply) -> bool {
    matches!(reply, Reply::Transaction(_) | Reply::Granted { .. } | Reply::LeasesEnded { .. })
}

fn show_lease(store: &SharedStore, id: u64) -> Option<LeaseInfo> {
    let request =
        Request::Lease { action: LeaseAction::Show { id }, key: None, idempotency_key: None };
    match Call::new(request, Time::NEVER, 0, Limits::default()).read(Time(0), store)? {
        Ok(Answer::Lease(lease)) => Some(lease),
        _ => None,
    }
}
