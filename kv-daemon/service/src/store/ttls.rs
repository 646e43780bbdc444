//! The time to live that lists and events show for a record. A record does not hold it: the store knows
//! that of each present key, and the history knows whether an earlier record had one.

use kv_api::key_range::KeyRange;
use kv_api::keys::{EventId, Record};

use super::Store;

impl Store {
    /// The time to live in milliseconds, its own or its lease's, of the record that `key` had just before
    /// the change `next`. `None` for a permanent record, and 0 if that time to live has ended since.
    pub fn ttl_ms_of(&self, key: &[u8], record: &Record, next: EventId) -> Option<u64> {
        let present = self.lease_of(key).map(|(_, ttl_ms)| ttl_ms);
        if self.map.get(key).is_some_and(|it| it.mod_revision == record.mod_revision) {
            return present;
        }
        // An expiry can change without a revision, so the change that replaced the record knows best.
        let first_run = self.history.runs(&KeyRange::of_key(key), next).next();
        let change = first_run.and_then(|run| self.history.get(run.keys[0].first_change()));
        let replaced = change.and_then(|it| Some((it.before.as_ref()?, it.had_ttl)));
        let (lease, had_ttl) = replaced
            .filter(|(before, _)| before.mod_revision == record.mod_revision)
            .map_or((record.lease, None), |(before, had_ttl)| (before.lease(), had_ttl));
        match (lease, had_ttl) {
            (0, Some(false)) => None,
            (0, Some(true)) => Some(present.unwrap_or(0)),
            (0, None) => present,
            (id, _) => {
                let lease = self.leases.number_of(id).and_then(|number| self.leases.get(number));
                Some(lease.map_or(0, |it| it.ttl_ms))
            }
        }
    }
}
