//! How much the keys under each prefix with a quota take. Every replica counts as it applies, so a new
//! leader knows it at once. The counts are in no snapshot, and `apply` decides nothing by them.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;

use super::Store;
use super::shared::SharedStore;
use crate::key_range::KeyRange;
use crate::rights::{QUOTAS_LEVEL, Refusal};

/// The memory overhead of a key or a lease, in addition to the bytes of the key and its value.
pub(crate) const KEY_OVERHEAD_BYTES: u64 = 200;

/// The quotas of a store that has any. The *number* of a quota is its index in both lists.
#[derive(Clone, Debug)]
pub(crate) struct PrefixUsage {
    /// In the order of their prefixes.
    pub quotas: Arc<[Quota]>,
    /// With the hidden keys of a move.
    pub used_bytes: Vec<u64>,
    /// That of the last change. It spares an overwrite its second search.
    last_number: usize,
}

#[derive(Debug)]
pub(crate) struct Quota {
    pub prefix: Bytes,
    pub limit: u64,
    /// The room of the writes that this node has admitted, and that have no outcome yet.
    pub held_bytes: Arc<AtomicU64>,
}

/// The quota of a prefix in one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixQuota {
    /// The beginning of its keys.
    pub prefix: Bytes,
    /// In bytes.
    pub limit: u64,
    /// The size of the keys and their values, with an overhead for each key.
    pub used: u64,
    /// Whether the level of the cluster is high enough.
    pub is_enforced: bool,
}

impl PrefixUsage {
    /// The quota that covers a key.
    pub fn number_of(&self, key: &[u8]) -> Option<usize> {
        let number = self.quotas.partition_point(|it| it.prefix[..] <= *key).checked_sub(1)?;
        key.starts_with(&self.quotas[number].prefix).then_some(number)
    }

    /// The free bytes of a quota, unless they are fewer than `needed`.
    pub fn room_for(&self, number: usize, needed: u64) -> Result<u64, Refusal> {
        let (limit, used) = (self.quotas[number].limit, self.used_bytes[number]);
        let free = limit.saturating_sub(used);
        if free < needed {
            let prefix = self.quotas[number].prefix.escape_ascii().to_string();
            return Err(Refusal::OverQuota { prefix, used, limit, needed });
        }
        Ok(free)
    }

    /// The count that a key belongs to.
    pub fn count_of<'a>(usage: &'a mut Arc<Self>, key: &[u8]) -> Option<&'a mut u64> {
        let last = Some(usage.last_number).filter(|it| key.starts_with(&usage.quotas[*it].prefix));
        let number = last.or_else(|| usage.number_of(key))?;
        let usage = Arc::make_mut(usage);
        usage.last_number = number;
        Some(&mut usage.used_bytes[number])
    }
}

/// The prefixes and limits are compared with the rights.
impl PartialEq for PrefixUsage {
    fn eq(&self, other: &PrefixUsage) -> bool {
        self.used_bytes == other.used_bytes
    }
}

impl Eq for PrefixUsage {}

impl Store {
    /// Called after the rights were replaced. Visits the keys of each prefix that had no quota before.
    pub(super) fn follow_quotas(&mut self) {
        let old = self.prefix_usage.take();
        let quotas = self.rights().quotas().map(|(prefix, limit)| {
            let known = old.as_ref().and_then(|old| {
                let number = old.number_of(prefix).filter(|it| old.quotas[*it].prefix == prefix)?;
                Some((Arc::clone(&old.quotas[number].held_bytes), old.used_bytes[number]))
            });
            let (held_bytes, used_bytes) = known.unwrap_or_else(|| {
                let range = KeyRange::with_prefix(prefix);
                (Arc::default(), self.charges_in(&range).map(|it| it.1).sum())
            });
            (Quota { prefix: prefix.clone(), limit, held_bytes }, used_bytes)
        });
        let (quotas, used_bytes): (Vec<_>, Vec<_>) = quotas.unzip();
        self.prefix_usage = (!quotas.is_empty())
            .then(|| Arc::new(PrefixUsage { quotas: quotas.into(), used_bytes, last_number: 0 }));
    }

    /// The keys of a range, hidden or not, each with its [`charge`].
    pub(crate) fn charges_in<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a [u8], u64)> {
        let records = self.map.range(Bound::Included(&range.start[..]));
        records
            .map(|(key, it)| (key.as_bytes(), charge(key.as_bytes(), it.value_length())))
            .take_while(|it| range.ends_after(it.0))
    }

    pub(crate) fn prefix_quotas(&self) -> impl Iterator<Item = PrefixQuota> {
        let quotas = self.prefix_usage.iter().flat_map(|it| it.quotas.iter().zip(&it.used_bytes));
        quotas.map(|(quota, used)| PrefixQuota {
            prefix: quota.prefix.clone(),
            limit: quota.limit,
            used: *used,
            is_enforced: QUOTAS_LEVEL <= self.level,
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
