//! Finds the watches to wake when a key has changed.
//!
//! A watch of a single key is found by that key. A watch of a range is found by the longest prefix
//! that all keys of the range share. So such a watch can also be woken for keys outside its range,
//! but never misses a key inside it.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::signal::Signal;
use kv_service::key_range::KeyRange;
use kv_service::request::EventId;

/// The watches of one key or prefix, indexed by the unique number of each watch.
#[derive(Debug, Default)]
struct Watchers {
    by_number: BTreeMap<u64, Arc<Signal>>,
    /// The batch of changes (`batch` in `Interests::wake`) for which these watches were last woken.
    last_woken_batch: Cell<Option<EventId>>,
}

/// All open watches, indexed by the key or key prefix that they watch.
#[derive(Debug, Default)]
pub struct Interests {
    keys: HashMap<Bytes, Watchers>,
    prefixes: BTreeMap<Bytes, Watchers>,
}

impl Interests {
    pub fn add(&mut self, range: &KeyRange, number: u64, signal: Arc<Signal>) {
        let watchers = match range.single_key() {
            Some(key) => self.keys.entry(key.clone()).or_default(),
            None => {
                let prefix = Bytes::copy_from_slice(range.common_prefix());
                self.prefixes.entry(prefix).or_default()
            }
        };
        watchers.by_number.insert(number, signal);
    }

    pub fn remove(&mut self, range: &KeyRange, number: u64) {
        // Removes the watch, and returns whether no watch is left.
        let remove_watch = |watchers: &mut Watchers| {
            watchers.by_number.remove(&number);
            watchers.by_number.is_empty()
        };
        match range.single_key() {
            Some(key) => {
                if self.keys.get_mut(key).is_some_and(remove_watch) {
                    self.keys.remove(key);
                }
            }
            None => {
                if self.prefixes.get_mut(range.common_prefix()).is_some_and(remove_watch) {
                    self.prefixes.remove(range.common_prefix());
                }
            }
        }
    }

    /// Wakes the watches whose range might contain this key. Changes are processed in batches, and
    /// `batch` is the id of the first change in the current batch. A watch wakes at most once per
    /// batch.
    pub fn wake(&self, key: &[u8], batch: EventId) {
        let wake = |watchers: &Watchers| {
            if watchers.last_woken_batch.replace(Some(batch)) != Some(batch) {
                watchers.by_number.values().for_each(|signal| signal.raise(batch.revision));
            }
        };
        if let Some(watchers) = self.keys.get(key) {
            wake(watchers);
        }
        // Visit the registered prefixes of `key`, longest first, and jump over the unrelated
        // entries that sort between them.
        let mut end = Bound::Included(key);
        while let Some((prefix, watchers)) =
            self.prefixes.range::<[u8], _>((Bound::Unbounded, end)).next_back()
        {
            let common = key.iter().zip(prefix).take_while(|(a, b)| a == b).count();
            if common == prefix.len() {
                wake(watchers);
                end = Bound::Excluded(&key[..common]);
            } else {
                end = Bound::Included(&key[..common]);
            }
        }
    }

    pub fn wake_all(&self) {
        for (_, signal) in
            self.keys.values().chain(self.prefixes.values()).flat_map(|it| &it.by_number)
        {
            signal.raise(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use proptest::prelude::*;

    use super::*;

    fn was_woken(signal: &Signal) -> bool {
        signal.raised().now_or_never().is_some()
    }

    #[test]
    fn a_watch_of_a_key_is_not_woken_by_longer_keys() {
        let mut interests = Interests::default();
        let signal = Arc::new(Signal::default());
        let range = KeyRange::of_key(b"a");
        interests.add(&range, 1, Arc::clone(&signal));
        interests.wake(b"ab", EventId::default());
        assert!(!was_woken(&signal));
        interests.wake(b"a", EventId::default());
        assert!(was_woken(&signal));
        interests.wake(b"a", EventId::default());
        assert!(!was_woken(&signal), "a watch wakes at most once per batch");
        interests.remove(&range, 1);
        interests.wake(b"a", EventId::default());
        assert!(!was_woken(&signal) && interests.keys.is_empty());
    }

    fn any_key() -> impl Strategy<Value = Bytes> {
        "[ab]{0,4}".prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn every_watch_of_a_range_with_the_key_is_woken(
            ranges in prop::collection::vec((any_key(), any_key()), 1..9),
            removed in any::<prop::sample::Index>(),
            key in any_key(),
        ) {
            let mut interests = Interests::default();
            let watches: Vec<_> = (0..)
                .zip(ranges)
                .map(|(number, (start, end))| {
                    let (range, signal) = (KeyRange { start, end }, Arc::new(Signal::default()));
                    interests.add(&range, number, Arc::clone(&signal));
                    (range, signal)
                })
                .collect();
            let removed = removed.index(watches.len());
            interests.remove(&watches[removed].0, removed as u64);
            interests.wake(&key, EventId::default());
            for (number, (range, signal)) in watches.iter().enumerate() {
                let woken = was_woken(signal);
                if number == removed {
                    prop_assert!(!woken);
                } else if range.contains(&key) {
                    prop_assert!(woken, "{range:?} {key:?}");
                }
            }
        }
    }
}
