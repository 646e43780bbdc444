//! Tracks the open watches of this node, and wakes them when their keys change.
//!
//! A watch is a position in the history of the store ([`kv_service::watch::Watch`]), so no events
//! are queued for it. One task looks at each change once, and wakes the watches whose range might
//! contain the key. Each woken watch then reads the history itself. While there are no watches, the
//! overhead per write is one atomic load.

mod compacted_history;
mod interests;
mod signal;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use self::compacted_history::CompactedHistory;
use self::interests::Interests;
use self::signal::Signal;
use crate::node::KvNode;
use kv_service::key_range::KeyRange;
use kv_service::request::{Event, EventId};
use kv_service::store::shared::{Notice, SharedStore};
use kv_service::watch::{Interruption, Watch};

/// How many changes are processed each time the store is locked.
const CHANGES_PER_STEP: usize = 1000;

/// A node that has had no leader for this long ends its watches, so that their clients look for
/// another node.
const LEADERLESS_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct Watches {
    interests: Mutex<Interests>,
    /// The number of open watches.
    count: AtomicU64,
    /// The counter that gives each watch a unique number.
    last_number: AtomicU64,
    /// Counts the calls of `end_all`. A watch has ended if this count has changed since it opened.
    end_all_calls: AtomicU64,
    /// For every change up to this revision, the affected watches have been woken.
    woken_up_to: AtomicU64,
    /// Notified when the store has changed and there are watches.
    changed: Notify,
    compacted_history: CompactedHistory,
}

/// An open watch. Dropping this value ends the watch.
pub struct OpenWatch {
    node: Arc<KvNode>,
    range: KeyRange,
    number: u64,
    /// The value of `Watches::end_all_calls` when this watch was opened.
    end_all_calls: u64,
    opened_at: Instant,
    signal: Arc<Signal>,
}

impl Watches {
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Handles a notice from the store that it has changed or is about to compact its history.
    pub fn store_changed(&self, notice: Notice<'_>) {
        match notice {
            _ if self.count() == 0 => {}
            Notice::Changed => self.changed.notify_one(),
            Notice::Compacting(store) => self.compacted_history.keep(store.only_history()),
        }
    }

    /// Ends all watches.
    pub fn end_all(&self) {
        self.end_all_calls.fetch_add(1, Ordering::Relaxed);
        self.lock().wake_all();
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Interests> {
        self.interests.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl OpenWatch {
    /// Registers a watch. Only later changes wake the watch, so register first and read the store
    /// afterwards.
    pub fn new(node: Arc<KvNode>, range: KeyRange) -> OpenWatch {
        let watches = &node.watches;
        let number = watches.last_number.fetch_add(1, Ordering::Relaxed);
        let (signal, end_all_calls) =
            (Arc::default(), watches.end_all_calls.load(Ordering::Relaxed));
        watches.lock().add(&range, number, Arc::clone(&signal));
        watches.count.fetch_add(1, Ordering::Relaxed);
        OpenWatch { node, range, number, end_all_calls, opened_at: Instant::now(), signal }
    }

    pub fn node(&self) -> &KvNode {
        &self.node
    }

    /// Waits until a key of the range might have changed, or the watch has ended.
    pub async fn changed(&self) {
        self.signal.raised().await;
    }

    /// Reads the next events, like [`Watch::read`]. The watch first skips ahead over changes to
    /// keys outside its range, so the read succeeds even if those changes were compacted. If more
    /// events remain afterwards, the watch is woken again.
    pub fn read(&self, watch: &mut Watch, store: &SharedStore) -> Result<Vec<Event>, Interruption> {
        // Load `woken_up_to` before calling `signal.take()`. `run` increases `woken_up_to` only
        // after waking the watches, so `take` then covers every change up to the loaded revision.
        let woken_up_to = self.node.watches.woken_up_to.load(Ordering::Acquire);
        watch.skip_to(EventId { revision: self.signal.take().min(woken_up_to + 1), number: 0 });
        let events = watch.read(store).or_else(|interruption| {
            let Interruption::Compacted(_) = interruption else { return Err(interruption) };
            let history =
                self.node.watches.compacted_history.find(watch.next().revision, self.opened_at);
            watch.read_view(&history.ok_or(interruption)?)
        });
        if watch.next().revision <= store.revision() {
            self.signal.raise(0);
        }
        events
    }

    /// Moves a watch back, so that its next read starts at `revision` again.
    pub fn rewind(&self, watch: &mut Watch, revision: u64) {
        *watch = Watch::from(self.range.clone(), EventId { revision, number: 0 });
        self.signal.raise(0);
    }

    /// Whether the client has to continue on another node.
    pub fn has_ended(&self) -> bool {
        self.end_all_calls != self.node.watches.end_all_calls.load(Ordering::Relaxed)
            || self.node.is_stopping()
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.node.watches.lock().remove(&self.range, self.number);
        self.node.watches.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Wakes the watches whose keys have changed.
pub async fn run(node: Arc<KvNode>) {
    let Some(serving) = node.serving() else { return };
    let mut next_change = EventId { revision: serving.store.revision() + 1, number: 0 };
    // This task skips the changes before `next_change`. A watch that is already open may be waiting
    // for one of those changes, so wake all watches once.
    node.watches.lock().wake_all();
    let mut leaderless_since = None;
    while !serving.handle.status().stopped {
        node.watches.compacted_history.drop_old();
        let changed = node.watches.changed.notified();
        if tokio::time::timeout(Duration::from_secs(1), changed).await.is_ok() {
            next_change = wake_for_changes(&node, &serving.store, next_change);
            node.watches.woken_up_to.store(next_change.revision - 1, Ordering::Release);
            leaderless_since = None;
            continue;
        }
        // Nothing has changed for a second. Check whether this node is cut off from the leader.
        let since = match serving.handle.status().leader() {
            Some(_) => None,
            None => leaderless_since.or_else(|| Some(Instant::now())),
        };
        leaderless_since = since;
        if since.is_some_and(|since| LEADERLESS_MAX < since.elapsed()) && node.watches.count() != 0
        {
            node.watches.end_all();
        }
    }
    node.watches.end_all();
}

/// Wakes the watches for all changes from `next` on. Returns the id to continue with.
fn wake_for_changes(node: &KvNode, store: &SharedStore, mut next: EventId) -> EventId {
    loop {
        let interests = node.watches.lock();
        let wake = |key: &[u8]| interests.wake(key, next);
        let visited = store.visit_changes(next, CHANGES_PER_STEP, wake).or_else(|compacted| {
            let history = node.watches.compacted_history.find(next.revision, node.started_at);
            history.ok_or(compacted)?.visit_changes(next, CHANGES_PER_STEP, wake)
        });
        // When keys move to another cluster, the history records no change of them. So wake all
        // watches to let them notice the move.
        if next.revision <= store.last_move_revision() {
            interests.wake_all();
        }
        match visited {
            Ok(after) if after.revision <= store.revision() => next = after,
            Ok(after) => return after,
            // The history was compacted or replaced, so every watch has to read the store. The
            // position to continue from is read before the watches are woken, so that no later
            // change is skipped.
            Err(_) => {
                let next = EventId { revision: store.revision() + 1, number: 0 };
                interests.wake_all();
                return next;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt;
    use raft_core::bootstrap::Identity;
    use raft_core::state_machine::StateMachine;
    use raft_core::types::{LogPosition, NodeId};

    use super::*;
    use crate::node::NodeTls;
    use crate::quota::Quota;
    use crate::sharding::ShardingState;
    use kv_service::request::{Condition, Request};
    use kv_service::store::Compacted;
    use kv_service::store::command::Command;

    /// The encoded command that removes the changes before revision 3 from the history.
    const COMPACT_TO_3: Bytes = Bytes::from_static(&[4, 3]);

    fn put(key: &'static str) -> Bytes {
        let (value, condition) = (Bytes::new(), Condition::default());
        Command::encode_request(&Request::Put { key: key.into(), value, condition }).unwrap()
    }

    #[test]
    fn a_watch_gets_writes_that_were_compacted_before_it_was_woken() {
        let me = Identity { node_id: NodeId(1), name: "node1".into(), address: "a:1".into() };
        let (sharding, tls) = (ShardingState::new(None, None, None, 1), NodeTls::default());
        let node =
            Arc::new(KvNode::new(me, 1, Quota::new(1), sharding, tls, serde_json::Value::Null));
        let (mut store, listener) = (SharedStore::new(), Arc::clone(&node));
        store.on_change(move |notice| listener.watches.store_changed(notice));
        let start = EventId { revision: 2, number: 0 };
        let open_watch = |key: &[u8]| {
            let range = KeyRange::of_key(key);
            (OpenWatch::new(Arc::clone(&node), range.clone()), Watch::from(range, start))
        };
        let ((open, mut watch), (idle, _)) = (open_watch(b"a"), open_watch(b"c"));

        for command in [put("a"), put("b"), COMPACT_TO_3] {
            store.apply(LogPosition::default(), &command);
        }
        assert_eq!(store.view().oldest_revision(), 3);

        wake_for_changes(&node, &store, start);
        assert!(open.changed().now_or_never().is_some());
        assert!(idle.changed().now_or_never().is_none(), "a watch of another key is not woken");
        let events = open.read(&mut watch, &store).unwrap();
        assert_eq!(Vec::from_iter(events.iter().map(|it| it.id)), [start]);
        assert_eq!(open.read(&mut watch, &store), Ok(Vec::new()));

        // Let the clock advance, so that the next watch is opened after the compaction.
        std::thread::sleep(Duration::from_millis(1));
        let (late, mut watch) = open_watch(b"a");
        assert_eq!(
            late.read(&mut watch, &store),
            Err(Interruption::Compacted(Compacted { oldest: 3 }))
        );
    }
}
