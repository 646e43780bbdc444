//! Tracks the open watches of a node, and wakes them when their keys change.
//!
//! A watch is a position in the history of the store, so no events are queued for it. One
//! [`WatchDispatcher`] looks at each change once, and wakes the watches whose range might contain the
//! key. Each woken watch then reads the history itself. While there are no watches, the overhead per
//! write is one atomic load.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Waker;
use std::time::Duration;

use kv_api::key_range::KeyRange;
use kv_api::keys::{Event, EventId};
use raft_core::internal::Lag;
use raft_core::types::{NodeId, Time};

use super::index::WatchIndex;
use super::pre_compaction_copies::PreCompactionCopies;
use super::signal::Signal;
use super::subscription::WatchSource;
use super::{Interruption, Watch};
use crate::store::shared::{SharedStore, StoreNotice};

/// How many changes are processed each time the store is locked.
const CHANGES_PER_LOCK_MAX: usize = 1000;

/// A node that has had no leader for this long ends its watches, so that their clients look for
/// another node.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that has been behind without progress for so long is like one without a leader.
const STALL_TIME: Duration = Duration::from_secs(1);

/// The open watches of one store.
#[derive(Debug, Default)]
pub struct Watches {
    index: Mutex<WatchIndex>,
    /// The number of open watches.
    count: AtomicU64,
    /// The counter that gives each watch a unique id.
    next_id: AtomicU64,
    /// `end_all` increments this number. A watch has ended if the number has changed since the
    /// watch was opened.
    generation: AtomicU64,
    is_closed: AtomicBool,
    /// For every change up to this revision, the affected watches have been woken.
    woken_up_to_revision: AtomicU64,
    /// Changes that the store has just compacted (removed from its history). They are kept here for
    /// watches that have not read them yet.
    pre_compaction_copies: PreCompactionCopies,
}

/// The registration that lets a watch be woken. The watch's position is kept separately, in a
/// [`Watch`]. Dropping this value ends the watch.
pub struct WatchRegistration {
    watches: Arc<Watches>,
    range: KeyRange,
    id: u64,
    /// The value of `Watches::generation` when this watch was opened.
    generation: u64,
    /// The copies from this number on were made while the watch was open.
    first_copy: u64,
    signal: Arc<Signal>,
}

impl Watches {
    /// How many watches are open.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Handles a notice from the store that it has changed or is about to compact its history.
    /// Returns whether to call [`WatchDispatcher::on_changes`]. Copies of compacted history may keep
    /// `bytes_max` alive; `compacted_bytes` is the size of all that earlier compactions have dropped.
    pub fn on_store_notice(
        &self,
        notice: StoreNotice<'_>,
        compacted_bytes: u64,
        bytes_max: u64,
    ) -> bool {
        match notice {
            _ if self.count() == 0 => false,
            StoreNotice::Changed => true,
            StoreNotice::Compacting(store) => {
                self.pre_compaction_copies.keep(store.history_only(), compacted_bytes, bytes_max);
                false
            }
        }
    }

    /// Ends all watches, also those that are opened later.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        self.end_all();
    }

    /// Ends all watches.
    pub fn end_all(&self) {
        self.generation.fetch_add(1, Ordering::Relaxed);
        self.lock_index().wake_all();
    }

    fn lock_index(&self) -> std::sync::MutexGuard<'_, WatchIndex> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl WatchRegistration {
    /// Registers a watch. Only later changes wake the watch, so register first and read the store
    /// afterwards.
    pub fn new(watches: Arc<Watches>, range: KeyRange, waker: Waker) -> WatchRegistration {
        let id = watches.next_id.fetch_add(1, Ordering::Relaxed);
        let (signal, generation) =
            (Arc::new(Signal::new(waker)), watches.generation.load(Ordering::Relaxed));
        watches.lock_index().add(&range, id, Arc::clone(&signal));
        watches.count.fetch_add(1, Ordering::Relaxed);
        let first_copy = watches.pre_compaction_copies.next_number();
        WatchRegistration { watches, range, id, generation, first_copy, signal }
    }

    /// The watched keys.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }
}

impl WatchSource for WatchRegistration {
    /// Reads the next events, like [`Watch::read`], but first skips the revisions that are known to
    /// have changed only other keys. So an idle watch does not fail when such revisions are
    /// compacted (removed from the history). If changes remain unread, the watch is woken again.
    fn read(&self, watch: &mut Watch, store: &SharedStore) -> Result<Vec<Event>, Interruption> {
        // Skip to the first revision that might concern this watch. That is the lower of:
        // - the first revision for which the dispatcher has raised this watch's signal;
        // - the first revision that it has not looked at yet, `woken_up_to_revision + 1`.
        //
        // Load `woken_up_to_revision` before taking the signal. In the opposite order, it could
        // raise the signal and advance the revision in between, and the watch would miss a change.
        let woken_up_to_revision = self.watches.woken_up_to_revision.load(Ordering::Acquire);
        watch.skip_to(EventId {
            revision: self.signal.take_first_unread_revision().min(woken_up_to_revision + 1),
            number: 0,
        });
        let events = watch.read(store).or_else(|interruption| {
            let Interruption::Compacted(_) = interruption else { return Err(interruption) };
            let history =
                self.watches.pre_compaction_copies.find(watch.next_id().revision, self.first_copy);
            watch.read_view(&history.ok_or(interruption)?)
        });
        if watch.next_id().revision <= store.revision() {
            // More changes remain, so wake the watch again. The next read may skip up to the
            // revision passed to `raise`, so pass 0 to let it skip nothing.
            self.signal.raise(0);
        }
        events
    }

    fn wake(&self) {
        self.signal.raise(0);
    }

    fn has_ended(&self) -> bool {
        self.generation != self.watches.generation.load(Ordering::Relaxed)
            || self.watches.is_closed.load(Ordering::Relaxed)
    }
}

impl Drop for WatchRegistration {
    fn drop(&mut self) {
        self.watches.lock_index().remove(&self.range, self.id);
        self.watches.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Whether a node's store gets the changes of its cluster. Knowing a leader is not enough for that.
pub fn gets_changes(now: Time, leader: Option<NodeId>, lag: Lag) -> bool {
    leader.is_some() && !lag.is_stalled_for(STALL_TIME, now)
}

/// Wakes the watches whose keys have changed.
pub struct WatchDispatcher {
    watches: Arc<Watches>,
    next_change: EventId,
    first_copy: u64,
    has_map: bool,
    leaderless_since: Option<Time>,
}

impl WatchDispatcher {
    /// Begins with the next change of `store`.
    pub fn new(watches: Arc<Watches>, store: &SharedStore) -> WatchDispatcher {
        let first_copy = watches.pre_compaction_copies.next_number();
        let next_change = EventId { revision: store.revision() + 1, number: 0 };
        let has_map = store.map_epoch().is_some();
        // A watch that is already open may be waiting for one of the earlier changes.
        watches.lock_index().wake_all();
        WatchDispatcher { watches, next_change, first_copy, has_map, leaderless_since: None }
    }

    /// The store has changed.
    pub fn on_changes(&mut self, now: Time, store: &SharedStore) {
        let watches = &self.watches;
        self.next_change = wake_for_changes(watches, self.first_copy, store, self.next_change);
        // The first shard map can give keys to other clusters without a revision.
        if !self.has_map && store.map_epoch().is_some() {
            self.has_map = true;
            watches.lock_index().wake_all();
        }
        watches.woken_up_to_revision.store(self.next_change.revision - 1, Ordering::Release);
        watches.pre_compaction_copies.drop_expired(now);
        self.leaderless_since = None;
    }

    /// Nothing has changed for about a second, perhaps because this node is cut off.
    pub fn on_idle(&mut self, now: Time, gets_changes: bool) {
        self.watches.pre_compaction_copies.drop_expired(now);
        self.leaderless_since = (!gets_changes).then(|| self.leaderless_since.unwrap_or(now));
        if self.leaderless_since.is_some_and(|since| since + LEADERLESS_TIMEOUT < now) {
            self.watches.end_all();
        }
    }
}

/// Wakes the watches for all changes from `next` on. Returns the id of the first change that has
/// not been processed yet.
fn wake_for_changes(
    watches: &Watches,
    first_copy: u64,
    store: &SharedStore,
    mut next: EventId,
) -> EventId {
    loop {
        let index = watches.lock_index();
        let wake = |key: &[u8]| index.wake(key, next);
        let visit_result =
            store.visit_changes(next, CHANGES_PER_LOCK_MAX, wake).or_else(|compacted| {
                let history = watches.pre_compaction_copies.find(next.revision, first_copy);
                history.ok_or(compacted)?.visit_changes(next, CHANGES_PER_LOCK_MAX, wake)
            });
        // The history does not record that keys have moved to another cluster, so the affected
        // watches are unknown. Wake all watches to let them notice the move.
        if next.revision <= store.last_move_revision() {
            index.wake_all();
        }
        match visit_result {
            Ok(first_unvisited) if first_unvisited.revision <= store.revision() => {
                next = first_unvisited
            }
            Ok(first_unvisited) => return first_unvisited,
            // The history was compacted or replaced, so the changed keys are unknown. Wake all
            // watches, and continue after the store's current revision. Read that revision before
            // waking: otherwise a change between the two steps would wake no watch.
            Err(_) => {
                let next = EventId { revision: store.revision() + 1, number: 0 };
                index.wake_all();
                return next;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raft_core::state_machine::StateMachine;
    use raft_core::types::LogPosition;

    use super::*;
    use crate::request::{Condition, Request};
    use crate::store::Compacted;
    use crate::store::command::CommandRules;
    use kv_api::transaction::Command;

    /// The encoded command that removes the changes before revision 3 from the history.
    const COMPACT_TO_3: Bytes = Bytes::from_static(&[4, 3]);

    fn put(key: &'static str) -> Bytes {
        let (value, condition) = (Bytes::new(), Condition::default());
        Command::encode_request(&Request::Put { key: key.into(), value, condition }).unwrap()
    }

    #[test]
    fn a_watch_gets_writes_that_were_compacted_before_it_was_woken() {
        let watches = Arc::new(Watches::default());
        let (mut store, listener) = (SharedStore::new(), Arc::clone(&watches));
        store.set_listener(move |notice| _ = listener.on_store_notice(notice, 0, 0));
        let start = EventId { revision: 2, number: 0 };
        let open_watch = |key: &[u8]| {
            let range = KeyRange::of_key(key);
            (
                WatchRegistration::new(Arc::clone(&watches), range.clone(), Waker::noop().clone()),
                Watch::starting_at(range, start),
            )
        };
        let ((registration_a, mut watch), (registration_c, _)) =
            (open_watch(b"a"), open_watch(b"c"));

        for command in [put("a"), put("b"), COMPACT_TO_3] {
            store.apply(LogPosition::default(), &command);
        }
        assert_eq!(store.view().oldest_revision(), 3);

        let take_signal = |it: &WatchRegistration| it.signal.take_first_unread_revision();
        [&registration_a, &registration_c].into_iter().for_each(|it| _ = take_signal(it));
        wake_for_changes(&watches, 0, &store, start);
        assert_eq!(take_signal(&registration_a), 2);
        assert_eq!(take_signal(&registration_c), u64::MAX, "a watch of another key is not woken");
        let events = registration_a.read(&mut watch, &store).unwrap();
        assert_eq!(Vec::from_iter(events.iter().map(|it| it.id)), [start]);
        assert_eq!(registration_a.read(&mut watch, &store), Ok(Vec::new()));

        // A watch that is opened after the compaction does not get the compacted writes.
        let (late_registration, mut watch) = open_watch(b"a");
        assert_eq!(
            late_registration.read(&mut watch, &store),
            Err(Interruption::Compacted(Compacted { oldest_revision: 3 }))
        );
    }
}
