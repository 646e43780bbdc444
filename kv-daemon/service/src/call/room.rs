//! The order in which an undo, an import or a mirror makes changes that do not fit beside what they replace.
//!
//! Writes that need no room come first. A delete comes before a batch only if that batch needs its room, and
//! otherwise last. There is no order unless every batch fits, so nothing is deleted for a result that does not.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::ops::Bound;

use bytes::Bytes;

use crate::quota::charges;
use crate::store::prefix_usage::LEASE_OVERHEAD_BYTES;

/// The index of the measure in [`charges`] that counts only values in files.
const FILES: usize = 2;

/// What a key takes, beside its name.
#[derive(Clone, Copy, Debug, Default)]
pub struct Size {
    /// The length of its value.
    pub value_bytes: usize,
    /// Whether it has a time to live of its own, and so a lease.
    pub has_ttl: bool,
}

/// The change of one key.
#[derive(Clone, Debug)]
pub struct Effect {
    /// The key.
    pub key: Bytes,
    /// `None` if the key is new.
    pub old: Option<Size>,
    /// `None` for a delete.
    pub new: Option<Size>,
}

/// A quota of one cluster.
#[derive(Clone, Debug)]
pub struct Limit {
    /// `None` for a quota of the whole cluster.
    pub prefix: Option<Bytes>,
    /// In bytes.
    pub used: u64,
    /// In bytes.
    pub limit: u64,
    /// Which of the [`charges`] it counts.
    measure: usize,
    counts_ttl: bool,
    /// What a key counts besides its name and its value.
    key_overhead: u64,
}

/// The quotas after the batches so far, and after the deletes for the open one.
struct Ledger<'a> {
    limits: &'a [Limit],
    by_prefix: BTreeMap<&'a [u8], usize>,
    of_cluster: Vec<usize>,
    free: Vec<i128>,
    /// What the open batch needs.
    held: Vec<i128>,
}

impl Limit {
    /// The quota of a prefix.
    pub fn of_prefix(prefix: Bytes, used: u64, limit: u64, key_overhead: u64) -> Limit {
        Limit { prefix: Some(prefix), used, limit, measure: 0, counts_ttl: true, key_overhead }
    }

    /// From the usage and the limit of `--quota`, and perhaps of `--disk-quota`.
    pub fn of_cluster(quotas: &[(u64, u64)], key_overhead: u64) -> impl Iterator<Item = Limit> {
        // With a disk quota, the first one counts only memory.
        let measures = usize::from(1 < quotas.len())..=FILES;
        quotas.iter().zip(measures).map(move |(&(used, limit), measure)| Limit {
            prefix: None,
            used,
            limit,
            measure,
            counts_ttl: measure != FILES,
            key_overhead,
        })
    }

    /// What a key that it covers counts.
    pub fn charge(&self, key: &[u8], size: Option<Size>) -> u64 {
        size.map_or(0, |it| {
            let lease_bytes = LEASE_OVERHEAD_BYTES * u64::from(it.has_ttl && self.counts_ttl);
            charges(key, it.value_bytes, self.key_overhead)[self.measure] + lease_bytes
        })
    }

    /// The room that a write needs before it is applied. It does not count on the end of a time to live.
    fn need(&self, Effect { key, old, new }: &Effect) -> i128 {
        let has_ttl = new.is_some_and(|it| it.has_ttl);
        let old = old.map(|it| Size { has_ttl: it.has_ttl && has_ttl, ..it });
        let (old, new) = (self.charge(key, old), self.charge(key, *new));
        // A cluster needs room for the new value beside the old one.
        let is_beside = self.prefix.is_none() && old < new;
        (if is_beside { new } else { new.saturating_sub(old) }).into()
    }
}

/// Returns batches of indexes into `effects`, or the index of a limit that the result would exceed. Each key
/// has one effect. A batch has at most so many keys and bytes, or a single key.
pub fn order(
    limits: &[Limit],
    effects: &[Effect],
    (keys_max, bytes_max): (usize, usize),
) -> Result<Vec<Vec<usize>>, usize> {
    let bytes_of = |index: usize| {
        3 * effects[index].key.len() + effects[index].new.map_or(0, |it| it.value_bytes)
    };
    let split = |indexes: Vec<usize>| {
        let (mut batches, mut bytes) = (Vec::<Vec<usize>>::new(), 0);
        for index in indexes {
            bytes += bytes_of(index);
            match batches.last_mut() {
                Some(batch) if batch.len() < keys_max && bytes <= bytes_max => batch.push(index),
                _ => {
                    bytes = bytes_of(index);
                    batches.push(vec![index]);
                }
            }
        }
        batches
    };
    let mut ledger = Ledger::new(limits);
    let (puts, deletes): (Vec<_>, Vec<_>) =
        (0..effects.len()).partition(|it| effects[*it].new.is_some());
    let (growing, others): (Vec<_>, Vec<_>) =
        puts.into_iter().partition(|it| ledger.needs(&effects[*it]).next().is_some());
    others.iter().for_each(|it| ledger.apply(&effects[*it]));
    let mut batches = split(others);

    let mut spare = vec![VecDeque::new(); limits.len()];
    for &index in &deletes {
        let Effect { key, old, .. } = &effects[index];
        let freed = ledger.covering(key).filter(|it| limits[*it].charge(key, *old) != 0);
        freed.for_each(|it| spare[it].push_back(index));
    }
    let (mut is_made, mut waiting) = (vec![false; effects.len()], VecDeque::from(split(growing)));
    while let Some(mut batch) = waiting.pop_front() {
        let (mut early, mut shortage) = (Vec::new(), None);
        'keys: for (position, index) in batch.iter().enumerate() {
            for (number, need) in Vec::from_iter(ledger.needs(&effects[*index])) {
                ledger.held[number] += need;
                while ledger.free[number] < ledger.held[number] {
                    let Some(delete) = spare[number].pop_front() else {
                        shortage = Some((position, number));
                        break 'keys;
                    };
                    if !mem::replace(&mut is_made[delete], true) {
                        ledger.apply(&effects[delete]);
                        early.push(delete);
                    }
                }
            }
        }
        match shortage {
            Some((0, number)) => return Err(number),
            // The rest may fit once these keys have given up their old values.
            Some((position, _)) => waiting.push_front(batch.split_off(position)),
            None => {}
        }
        ledger.held.fill(0);
        batch.iter().for_each(|it| ledger.apply(&effects[*it]));
        batches.extend(split(early));
        batches.push(batch);
    }
    batches.extend(split(deletes.into_iter().filter(|it| !is_made[*it]).collect()));
    Ok(batches)
}

impl<'a> Ledger<'a> {
    fn new(limits: &'a [Limit]) -> Ledger<'a> {
        let prefixes = limits.iter().enumerate();
        // A cluster refuses the write that would reach its quota.
        let free = |it: &Limit| {
            i128::from(it.limit) - i128::from(it.used) - i128::from(it.prefix.is_none())
        };
        Ledger {
            limits,
            by_prefix: prefixes.filter_map(|(at, it)| Some((it.prefix.as_deref()?, at))).collect(),
            of_cluster: (0..limits.len()).filter(|it| limits[*it].prefix.is_none()).collect(),
            free: limits.iter().map(free).collect(),
            held: vec![0; limits.len()],
        }
    }

    fn covering(&self, key: &[u8]) -> impl Iterator<Item = usize> + use<> {
        let before =
            self.by_prefix.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        let of_prefix = before.filter(|it| key.starts_with(it.0)).map(|it| *it.1);
        of_prefix.into_iter().chain(self.of_cluster.clone())
    }

    fn needs(&self, effect: &Effect) -> impl Iterator<Item = (usize, i128)> {
        let needs = self.covering(&effect.key).map(|it| (it, self.limits[it].need(effect)));
        needs.filter(|it| it.1 != 0)
    }

    fn apply(&mut self, Effect { key, old, new }: &Effect) {
        for number in self.covering(key) {
            let [old, new] = [old, new].map(|it| i128::from(self.limits[number].charge(key, *it)));
            self.free[number] += old - new;
        }
    }
}
