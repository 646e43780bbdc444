//! Finds the watches to wake when a key has changed.
//!
//! A watch of a single key is found by that key. A watch of a range is found by the longest prefix
//! that all keys of the range share. So such a watch can also be woken for keys outside its range,
//! but it never misses a key inside the range.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use kv_api::key_range::KeyRange;
use kv_api::keys::EventId;

use super::signal::Signal;

/// The watches of one key or prefix. Each is stored as the signal that wakes it, under its id.
#[derive(Debug, Default)]
struct WatchGroup {
    signals_by_id: BTreeMap<u64, Arc<Signal>>,
    /// The batch of changes for which these watches were last woken; see `WatchIndex::wake`.
    last_woken_batch: Cell<Option<EventId>>,
}

/// All open watches, indexed by the key or key prefix that they watch.
#[derive(Debug, Default)]
pub struct WatchIndex {
    by_key: BTreeMap<Bytes, WatchGroup>,
    by_prefix: BTreeMap<Bytes, WatchGroup>,
}

impl WatchIndex {
    pub fn add(&mut self, range: &KeyRange, watch_id: u64, signal: Arc<Signal>) {
        let group = match range.single_key() {
            Some(key) => self.by_key.entry(key.clone()).or_default(),
            None => {
                let prefix = Bytes::copy_from_slice(range.common_prefix());
                self.by_prefix.entry(prefix).or_default()
            }
        };
        group.signals_by_id.insert(watch_id, signal);
    }

    pub fn remove(&mut self, range: &KeyRange, watch_id: u64) {
        // Removes the watch, and returns whether no watch is left.
        let remove_watch = |group: &mut WatchGroup| {
            group.signals_by_id.remove(&watch_id);
            group.signals_by_id.is_empty()
        };
        match range.single_key() {
            Some(key) => {
                if self.by_key.get_mut(key).is_some_and(remove_watch) {
                    self.by_key.remove(key);
                }
            }
            None => {
                if self.by_prefix.get_mut(range.common_prefix()).is_some_and(remove_watch) {
                    self.by_prefix.remove(range.common_prefix());
                }
            }
        }
    }

    /// Wakes the watches whose range might contain this key. The caller reports changed keys in
    /// batches, and `batch_id` is the id of the first change in the current batch. One wakeup per
    /// batch is enough, because a woken watch reads all changes from that first change on.
    pub fn wake(&self, key: &[u8], batch_id: EventId) {
        let wake_group = |group: &WatchGroup| {
            if group.last_woken_batch.replace(Some(batch_id)) != Some(batch_id) {
                group.signals_by_id.values().for_each(|signal| signal.raise(batch_id.revision));
            }
        };
        if let Some(group) = self.by_key.get(key) {
            wake_group(group);
        }
        // Find all entries of `by_prefix` that are prefixes of `key`. They all sort at or before
        // `key`, so search backwards from `key`, and jump over unrelated entries.
        //
        // For example, the key is `abc`, and the search finds `aaz`. The map cannot contain `ab`:
        // `ab` sorts between `aaz` and `abc`, so the search would have found it first. The search
        // therefore jumps to `a`, the prefix that `abc` and `aaz` share.
        let mut upper_bound = Bound::Included(key);
        while let Some((prefix, group)) =
            self.by_prefix.range::<[u8], _>((Bound::Unbounded, upper_bound)).next_back()
        {
            let common_len = key.iter().zip(prefix).take_while(|(a, b)| a == b).count();
            if common_len == prefix.len() {
                wake_group(group);
                upper_bound = Bound::Excluded(&key[..common_len]);
            } else {
                upper_bound = Bound::Included(&key[..common_len]);
            }
        }
    }

    /// Wakes every watch. The signals are raised with revision 0, so that each watch checks all
    /// changes that it has not read yet.
    pub fn wake_all(&self) {
        for (_, signal) in
            self.by_key.values().chain(self.by_prefix.values()).flat_map(|it| &it.signals_by_id)
        {
            signal.raise(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use proptest::prelude::*;

    use super::*;

    fn was_woken(signal: &Signal) -> bool {
        signal.take_first_unread_revision() != u64::MAX
    }

    fn quiet_signal() -> Arc<Signal> {
        let signal = Arc::new(Signal::new(Waker::noop().clone()));
        signal.take_first_unread_revision();
        signal
    }

    #[test]
    fn a_watch_of_a_key_is_not_woken_by_longer_keys() {
        let mut index = WatchIndex::default();
        let signal = quiet_signal();
        let range = KeyRange::of_key(b"a");
        index.add(&range, 1, Arc::clone(&signal));
        index.wake(b"ab", EventId::default());
        assert!(!was_woken(&signal));
        index.wake(b"a", EventId::default());
        assert!(was_woken(&signal));
        index.wake(b"a", EventId::default());
        assert!(!was_woken(&signal), "a watch wakes at most once per batch");
        index.remove(&range, 1);
        index.wake(b"a", EventId::default());
        assert!(!was_woken(&signal) && index.by_key.is_empty());
    }

    fn any_key() -> impl Strategy<Value = Bytes> {
        "[ab]{0,4}".prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn every_watch_whose_range_contains_the_key_is_woken(
            ranges in prop::collection::vec((any_key(), any_key()), 1..9),
            removed in any::<prop::sample::Index>(),
            key in any_key(),
        ) {
            let mut index = WatchIndex::default();
            let watches: Vec<_> = (0..)
                .zip(ranges)
                .map(|(watch_id, (start, end))| {
                    let (range, signal) = (KeyRange { start, end }, quiet_signal());
                    index.add(&range, watch_id, Arc::clone(&signal));
                    (range, signal)
                })
                .collect();
            let removed = removed.index(watches.len());
            index.remove(&watches[removed].0, removed as u64);
            index.wake(&key, EventId::default());
            for (watch_id, (range, signal)) in watches.iter().enumerate() {
                let is_woken = was_woken(signal);
                if watch_id == removed {
                    prop_assert!(!is_woken);
                } else if range.contains(&key) {
                    prop_assert!(is_woken, "{range:?} {key:?}");
                }
            }
        }
    }
}
