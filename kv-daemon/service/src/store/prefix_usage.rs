//! How much the keys under each prefix with a quota take. Every replica counts as it applies, so a new
//! leader knows it at once. The counts are in no snapshot, and `apply` decides nothing by them.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use kv_api::failure::{Denial, OverQuota};
use kv_api::key_range::KeyRange;

use super::Store;
use super::files::Filed;
use super::level::TTL_CHARGE_LEVEL;
use super::shared::SharedStore;

/// The memory overhead of a key or a lease, in addition to the bytes of the key and its value.
pub(crate) const KEY_OVERHEAD_BYTES: u64 = 200;

/// The quotas of a store that has any. The *number* of a quota is its index in each list.
#[derive(Clone, Debug)]
pub(crate) struct PrefixUsage {
    /// In the order of their prefixes.
    pub quotas: Arc<[Quota]>,
    /// With the hidden keys of a move.
    pub used_bytes: Vec<u64>,
    /// How much of that is in files.
    filed: Vec<Filed>,
    pub total: Total,
    /// That of the last change. It spares an overwrite its second search.
    last_number: usize,
}

/// The sums over all quotas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Total {
    pub limit: u64,
    pub used_bytes: u64,
    pub filed: Filed,
    /// What prefixes use beyond their quotas.
    pub excess_bytes: u64,
}

#[derive(Debug)]
pub(crate) struct Quota {
    pub prefix: Bytes,
    pub limit: u64,
    /// The room of the writes that this node has admitted, and that have no outcome yet.
    pub held: Arc<Held>,
}

/// What all writes hold of one quota (`quota::holds`).
#[derive(Debug, Default)]
pub(crate) struct Held {
    pub bytes: AtomicU64,
    /// The part of the calls that have lately ended without an outcome.
    pub abandoned_bytes: AtomicU64,
}

/// The quota of a prefix in one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixQuota {
    /// The beginning of its keys.
    pub prefix: Bytes,
    /// In bytes.
    pub limit: u64,
    /// The size of the keys and their values, with an overhead for each key and each time to live.
    pub used: u64,
}

impl PrefixUsage {
    /// The quota that covers a key.
    pub fn number_of(&self, key: &[u8]) -> Option<usize> {
        let number = self.quotas.partition_point(|it| it.prefix[..] <= *key).checked_sub(1)?;
        key.starts_with(&self.quotas[number].prefix).then_some(number)
    }

    /// The parts of a range that no quota covers.
    pub fn uncovered_parts(&self, range: &KeyRange) -> Vec<KeyRange> {
        let following = || self.quotas.partition_point(|it| it.prefix < range.start);
        let first = self.number_of(&range.start).unwrap_or_else(following);
        let (mut parts, mut start) = (Vec::new(), range.start.clone());
        for Quota { prefix, .. } in &self.quotas[first..] {
            if !range.ends_after(prefix) {
                break;
            }
            parts.extend((start < prefix).then(|| KeyRange { start, end: prefix.clone() }));
            start = KeyRange::with_prefix(prefix).end;
            if start.is_empty() {
                return parts;
            }
        }
        parts.extend(range.ends_after(&start).then(|| KeyRange { start, end: range.end.clone() }));
        parts
    }

    /// What the prefixes that begin in a range use beyond their quotas.
    pub fn excess_in(&self, range: &KeyRange) -> u64 {
        let first = self.quotas.partition_point(|it| it.prefix < range.start);
        let quotas = self.quotas[first..].iter().take_while(|it| range.ends_after(&it.prefix));
        quotas.zip(&self.used_bytes[first..]).map(|(it, used)| used.saturating_sub(it.limit)).sum()
    }

    /// The free bytes of a quota, unless they are fewer than `needed`. `largest` is the greatest
    /// charge of a key that the write grows.
    pub fn room_for(&self, number: usize, needed: u64, largest: u64) -> Result<u64, Denial> {
        let (limit, used) = (self.quotas[number].limit, self.used_bytes[number]);
        let free = limit.saturating_sub(used);
        if free < needed {
            let prefix = self.quotas[number].prefix.escape_ascii().to_string();
            let never_fits = limit < needed.max(largest);
            return Err(Denial::OverQuota(
                OverQuota { prefix, used, limit, needed, never_fits }.into(),
            ));
        }
        Ok(free)
    }

    /// Changes the counts that a key belongs to.
    pub fn count(usage: &mut Arc<Self>, key: &[u8], bytes: i64, refile: impl Fn(&mut Filed)) {
        let last = Some(usage.last_number).filter(|it| key.starts_with(&usage.quotas[*it].prefix));
        let Some(number) = last.or_else(|| usage.number_of(key)) else { return };
        let PrefixUsage { quotas, used_bytes, filed, total, last_number } = Arc::make_mut(usage);
        let (limit, before) = (quotas[number].limit, used_bytes[number]);
        let after = before.saturating_add_signed(bytes);
        (used_bytes[number], *last_number) = (after, number);
        total.used_bytes = total.used_bytes + after - before;
        total.excess_bytes =
            total.excess_bytes + after.saturating_sub(limit) - before.saturating_sub(limit);
        refile(&mut filed[number]);
        refile(&mut total.filed);
    }
}

/// The prefixes and limits are compared with the rights.
impl PartialEq for PrefixUsage {
    fn eq(&self, other: &PrefixUsage) -> bool {
        (&self.used_bytes, &self.filed, self.total)
            == (&other.used_bytes, &other.filed, other.total)
    }
}

impl Eq for PrefixUsage {}

impl Store {
    /// Called after the rights were replaced. Visits the keys of each prefix that had no quota before.
    pub(super) fn follow_quotas(&mut self) {
        let old = self.prefix_usage.take();
        let (mut quotas, mut used_bytes, mut filed) = (Vec::new(), Vec::new(), Vec::new());
        let mut total = Total::default();
        for (prefix, limit) in self.rights().quotas() {
            let known = old.as_ref().and_then(|old| {
                let number = old.number_of(prefix).filter(|it| old.quotas[*it].prefix == prefix)?;
                let counts = (old.used_bytes[number], old.filed[number]);
                Some((Arc::clone(&old.quotas[number].held), counts))
            });
            let (held, (used, in_files)) =
                known.unwrap_or_else(|| (Arc::default(), self.count_prefix(prefix)));
            quotas.push(Quota { prefix: prefix.clone(), limit, held });
            used_bytes.push(used);
            filed.push(in_files);
            total.limit = total.limit.saturating_add(limit);
            total.used_bytes += used;
            total.excess_bytes += used.saturating_sub(limit);
            total.filed.bytes += in_files.bytes;
            total.filed.chunk_count += in_files.chunk_count;
        }
        self.prefix_usage = (!quotas.is_empty()).then(|| {
            Arc::new(PrefixUsage {
                quotas: quotas.into(),
                used_bytes,
                filed,
                total,
                last_number: 0,
            })
        });
    }

    /// Called when the leases were replaced, or begin to count.
    pub(super) fn recount_quotas(&mut self) {
        self.prefix_usage = None;
        self.follow_quotas();
    }

    /// A snapshot has the leases before the keys, so each is counted by itself.
    fn count_prefix(&self, prefix: &[u8]) -> (u64, Filed) {
        let range = KeyRange::with_prefix(prefix);
        let ttl_count = self.leases.keys_with_ttl_in(&range).count() as u64;
        let (mut used, mut filed) = (self.ttl_charge() * ttl_count, Filed::default());
        let records = self.map.range(Bound::Included(prefix));
        for (key, stored) in records.take_while(|it| range.ends_after(it.0.as_bytes())) {
            used += charge(key.as_bytes(), stored.value_length());
            filed.add(stored);
        }
        (used, filed)
    }

    /// The counts, if there are quotas.
    pub(crate) fn enforced_usage(&self) -> Option<&PrefixUsage> {
        self.prefix_usage.as_deref()
    }

    /// What a time to live adds to the [`charge`] of its key.
    pub(crate) fn ttl_charge(&self) -> u64 {
        if TTL_CHARGE_LEVEL <= self.level { KEY_OVERHEAD_BYTES } else { 0 }
    }

    /// What a key counts now, and what its time to live counts.
    pub(crate) fn charges_of(&self, key: &[u8]) -> [u64; 2] {
        let Some(stored) = self.map.get(key) else { return [0; 2] };
        [
            charge(key, stored.value_length()),
            self.ttl_charge() * u64::from(self.leases.has_ttl(key)),
        ]
    }

    /// Gives a key that has no lease a time to live of its own.
    pub(super) fn grant_ttl(&mut self, key: &[u8], ttl_ms: u64) {
        self.leases.grant_key_ttl(key, ttl_ms);
        self.count_ttl(key, 1);
    }

    /// Takes a key off its lease. Returns whether that was a time to live of its own.
    pub(super) fn detach(&mut self, key: &[u8]) -> bool {
        let had_ttl = self.leases.detach(key);
        if had_ttl {
            self.count_ttl(key, -1);
        }
        had_ttl
    }

    fn count_ttl(&mut self, key: &[u8], count: i64) {
        let bytes = count * self.ttl_charge() as i64;
        if let Some(usage) = &mut self.prefix_usage {
            PrefixUsage::count(usage, key, bytes, |_| ());
        }
    }

    pub(crate) fn prefix_quotas(&self) -> impl Iterator<Item = PrefixQuota> {
        let quotas = self.prefix_usage.iter().flat_map(|it| it.quotas.iter().zip(&it.used_bytes));
        quotas.map(|(quota, used)| PrefixQuota {
            prefix: quota.prefix.clone(),
            limit: quota.limit,
            used: *used,
        })
    }
}

/// All quotas, for a node's own reports. Clients get theirs from a `Viewer`.
pub fn prefix_quotas(store: &SharedStore) -> Vec<PrefixQuota> {
    store.with_store(|it| it.prefix_quotas().collect())
}

/// What a key counts towards its quota, whether its value is in memory or in a file.
pub(crate) fn charge(key: &[u8], value_length: usize) -> u64 {
    KEY_OVERHEAD_BYTES + (key.len() + value_length) as u64
}
