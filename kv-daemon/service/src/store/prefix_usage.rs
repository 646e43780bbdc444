//! How much the keys under each prefix with a quota take. Every replica counts as it applies, so a new
//! leader knows it at once. The counts are in no snapshot, and `apply` decides nothing by them.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use kv_api::failure::{Denial, OverQuota};
use kv_api::json::rights::KEY_OVERHEAD_BELOW_LEVEL_11;
use kv_api::key_range::KeyRange;

use super::Store;
use super::files::Filed;
use super::level::{SMALL_KEYS_LEVEL, TTL_CHARGE_LEVEL};
use super::ordered_map::OrderedMap;
use super::shared::SharedStore;
use crate::rights::Rights;

/// What a key counts besides its name and its value. It takes about 90 bytes, and 40 more while a
/// snapshot or a slow reader holds an old copy of its leaf.
const KEY_OVERHEAD_BYTES: u64 = 120;

/// What a lease or a time to live counts.
pub(crate) const LEASE_OVERHEAD_BYTES: u64 = 200;

/// What each of its keys adds to a client's lease.
const ATTACHMENT_OVERHEAD_BYTES: u64 = 120;

/// The quotas of a store that has any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PrefixUsage {
    /// By their prefixes.
    quotas: OrderedMap<Bytes, Quota>,
    pub total: Total,
}

/// The sums over all quotas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Total {
    pub limit: u128,
    pub used_bytes: u64,
    pub filed: Filed,
    /// What prefixes use beyond their quotas.
    pub excess_bytes: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Quota {
    pub prefix: Bytes,
    pub limit: u64,
    /// With the hidden keys of a move.
    pub used_bytes: u64,
    /// How much of that is in files.
    filed: Filed,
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
    /// See [`Store::key_overhead`].
    pub key_overhead: u64,
}

impl PrefixUsage {
    /// All quotas, in the order of their prefixes.
    pub fn quotas(&self) -> impl Iterator<Item = &Quota> {
        self.quotas.iter().map(|(_, quota)| quota)
    }

    /// The quota that covers a key.
    pub fn quota_of(&self, key: &[u8]) -> Option<&Quota> {
        self.quotas.last_up_to(key).map(|(_, quota)| quota).filter(|it| key.starts_with(&it.prefix))
    }

    /// The quota that covers a key, and those after the key.
    fn quotas_from<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = &'a Quota> + use<'a> {
        let first = self.quota_of(key).map_or(key, |it| &it.prefix);
        self.quotas.range(Bound::Included(first)).map(|(_, quota)| quota)
    }

    /// The parts of a range that no quota covers.
    pub fn uncovered_parts(&self, range: &KeyRange) -> Vec<KeyRange> {
        let (mut parts, mut start) = (Vec::new(), range.start.clone());
        for Quota { prefix, .. } in self.quotas_from(&range.start) {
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
        let quotas = self.quotas.range(Bound::Included(&range.start));
        quotas.take_while(|it| range.ends_after(it.0)).map(|it| it.1.excess_bytes()).sum()
    }

    /// Changes the counts that a key belongs to.
    pub fn count(usage: &mut Arc<Self>, key: &[u8], bytes: i64, refile: impl Fn(&mut Filed)) {
        let Some(length) = usage.quota_of(key).map(|it| it.prefix.len()) else { return };
        let PrefixUsage { quotas, total } = Arc::make_mut(usage);
        let quota = quotas.get_mut(&key[..length]).expect("the key begins with its prefix");
        total.subtract(quota);
        quota.used_bytes = quota.used_bytes.saturating_add_signed(bytes);
        refile(&mut quota.filed);
        total.add(quota);
    }
}

impl Total {
    fn add(&mut self, quota: &Quota) {
        self.limit += u128::from(quota.limit);
        self.used_bytes += quota.used_bytes;
        self.excess_bytes += quota.excess_bytes();
        self.filed.bytes += quota.filed.bytes;
        self.filed.chunk_count += quota.filed.chunk_count;
    }

    fn subtract(&mut self, quota: &Quota) {
        self.limit -= u128::from(quota.limit);
        self.used_bytes -= quota.used_bytes;
        self.excess_bytes -= quota.excess_bytes();
        self.filed.bytes -= quota.filed.bytes;
        self.filed.chunk_count -= quota.filed.chunk_count;
    }
}

impl Quota {
    /// Its free bytes, unless they are fewer than `needed`. `largest` is the greatest charge of a key
    /// that the write grows.
    pub fn room_for(&self, needed: u64, largest: u64) -> Result<u64, Denial> {
        let (limit, used) = (self.limit, self.used_bytes);
        let free = limit.saturating_sub(used);
        if free < needed {
            let prefix = self.prefix.escape_ascii().to_string();
            let never_fits = limit < needed.max(largest);
            return Err(Denial::OverQuota(
                OverQuota { prefix, used, limit, needed, never_fits }.into(),
            ));
        }
        Ok(free)
    }

    fn excess_bytes(&self) -> u64 {
        self.used_bytes.saturating_sub(self.limit)
    }
}

/// What is held belongs to one node.
impl PartialEq for Quota {
    fn eq(&self, other: &Quota) -> bool {
        (&self.prefix, self.limit, self.used_bytes, self.filed)
            == (&other.prefix, other.limit, other.used_bytes, other.filed)
    }
}

impl Eq for Quota {}

impl Store {
    /// Called after the rights have replaced `before`. Visits the keys of each prefix that had no quota.
    pub(super) fn follow_quotas(&mut self, before: &Rights) {
        for prefix in self.rights().changed_quotas(before) {
            let mut usage = Arc::unwrap_or_clone(self.prefix_usage.take().unwrap_or_default());
            let old = usage.quotas.remove(&prefix).inspect(|it| usage.total.subtract(it));
            if let Some(limit) = self.rights().quota(&prefix) {
                let known = old.map(|it| (it.held, (it.used_bytes, it.filed)));
                let (held, (used_bytes, filed)) =
                    known.unwrap_or_else(|| (Arc::default(), self.count_prefix(&prefix)));
                let quota = Quota { prefix: prefix.clone(), limit, used_bytes, filed, held };
                usage.total.add(&quota);
                usage.quotas.insert(prefix, quota);
            }
            self.prefix_usage = (usage.quotas.len() != 0).then(|| Arc::new(usage));
        }
    }

    /// Called when the rights or the leases were loaded, or when the level changes what counts.
    pub(super) fn recount_quotas(&mut self) {
        self.prefix_usage = None;
        self.follow_quotas(&Rights::default());
    }

    /// A snapshot has the leases before the keys, so each is counted by itself.
    fn count_prefix(&self, prefix: &[u8]) -> (u64, Filed) {
        let range = KeyRange::with_prefix(prefix);
        let ttl_count = self.leases.keys_with_ttl_in(&range).count() as u64;
        let (mut used, mut filed) = (self.ttl_charge() * ttl_count, Filed::default());
        let records = self.map.range(Bound::Included(prefix));
        for (key, stored) in records.take_while(|it| range.ends_after(it.0.as_bytes())) {
            used += self.charge(key.as_bytes(), stored.value_length());
            filed.add(stored);
        }
        (used, filed)
    }

    /// The counts, if there are quotas.
    pub(crate) fn enforced_usage(&self) -> Option<&PrefixUsage> {
        self.prefix_usage.as_deref()
    }

    /// What a key counts towards a quota besides its name and its value.
    pub fn key_overhead(&self) -> u64 {
        if SMALL_KEYS_LEVEL <= self.level {
            KEY_OVERHEAD_BYTES
        } else {
            KEY_OVERHEAD_BELOW_LEVEL_11
        }
    }

    /// What a key counts towards its quota, whether its value is in memory or in a file.
    pub(crate) fn charge(&self, key: &[u8], value_length: usize) -> u64 {
        self.key_overhead() + (key.len() + value_length) as u64
    }

    /// What all leases and times to live count towards the cluster's quota.
    pub(crate) fn charge_of_leases(&self) -> u64 {
        let attached_count =
            if SMALL_KEYS_LEVEL <= self.level { self.leases.attached_count() } else { 0 };
        LEASE_OVERHEAD_BYTES * self.lease_count() + ATTACHMENT_OVERHEAD_BYTES * attached_count
    }

    /// What a time to live adds to the [`charge`](Store::charge) of its key.
    pub(crate) fn ttl_charge(&self) -> u64 {
        if TTL_CHARGE_LEVEL <= self.level { LEASE_OVERHEAD_BYTES } else { 0 }
    }

    /// What a key counts now, and what its time to live counts.
    pub(crate) fn charges_of(&self, key: &[u8]) -> [u64; 2] {
        let Some(stored) = self.map.get(key) else { return [0; 2] };
        [
            self.charge(key, stored.value_length()),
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

    /// The quotas that cover any key with this prefix.
    pub(crate) fn prefix_quotas(&self, prefix: &[u8]) -> impl Iterator<Item = PrefixQuota> {
        let quotas =
            self.prefix_usage.as_ref().map(|it| it.quotas_from(prefix)).into_iter().flatten();
        let overlaps =
            move |it: &&Quota| it.prefix.starts_with(prefix) || prefix.starts_with(&it.prefix);
        quotas.take_while(overlaps).map(|quota| PrefixQuota {
            prefix: quota.prefix.clone(),
            limit: quota.limit,
            used: quota.used_bytes,
            key_overhead: self.key_overhead(),
        })
    }
}

/// All quotas, for a node's own reports. Clients get theirs from a `Viewer`.
pub fn prefix_quotas(store: &SharedStore) -> Vec<PrefixQuota> {
    store.with_store(|it| it.prefix_quotas(b"").collect())
}
