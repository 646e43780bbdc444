//! Tests of what an open watch sends next, and when it ends. An empty store is at revision 1, so
//! the first write makes revision 2.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kv_api::keys::{Event, EventId};
use kv_api::transaction::Operation;
use raft_core::state_machine::StateMachine;
use raft_core::types::{LogPosition, Time};

use super::*;
use crate::store::Compacted;
use crate::store::command::CommandEncoding;
use crate::store::command::encode_compact;
use crate::store::shared::SharedStore;
use crate::watch::batching::Batching;
use crate::watch::subscription::{Subscription, WatchEnd, WatchOptions, WatchSource, WatchStep};
use crate::watch::{Interruption, Watch};

#[derive(Default)]
struct Node {
    was_woken: AtomicBool,
    has_ended: AtomicBool,
}

impl WatchSource for Node {
    fn wake(&self) {
        self.was_woken.store(true, Ordering::Relaxed);
    }

    fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }
}

/// A watch of all keys from revision 2, on an empty store.
struct Fixture {
    store: SharedStore,
    node: Arc<Node>,
    subscription: Subscription,
}

impl Fixture {
    fn new(options: WatchOptions) -> Fixture {
        let node = Arc::new(Node::default());
        let watch = Watch::starting_at(KeyRange::default(), EventId { revision: 2, number: 0 });
        let subscription =
            Subscription::new(Default::default(), node.clone(), watch, options, Time(0));
        Fixture { store: SharedStore::new(), node, subscription }
    }

    fn with_batching(batching: Batching) -> Fixture {
        Fixture::new(WatchOptions { batching, ..WatchOptions::default() })
    }

    fn apply(&mut self, command: Bytes) {
        self.store.apply(LogPosition::default(), &command);
    }

    /// Puts `count` keys in one revision.
    fn put_keys(&mut self, count: usize, value_bytes: usize) {
        let value = Bytes::from(vec![7; value_bytes]);
        let put = |n: usize| Operation::Put { key: bytes(&n.to_string()), value: value.clone() };
        self.apply(Command { then: (0..count).map(put).collect(), ..Command::default() }.encode());
    }

    fn step_at(&mut self, seconds: u64, has_memory: bool) -> Result<WatchStep, WatchEnd> {
        let now = Time(0) + Duration::from_secs(seconds);
        self.subscription.step(now, &self.store, u64::MAX, |_| has_memory)
    }

    fn step(&mut self) -> Result<WatchStep, WatchEnd> {
        self.step_at(0, true)
    }

    fn take_wake_up(&self) -> bool {
        self.node.was_woken.swap(false, Ordering::Relaxed)
    }
}

fn batch(step: Result<WatchStep, WatchEnd>) -> Vec<Event> {
    let Ok(WatchStep::Send(events)) = step else { panic!("expected a batch, got {step:?}") };
    events
}

fn ids(step: Result<WatchStep, WatchEnd>) -> Vec<String> {
    batch(step).iter().map(|event| event.id.to_string()).collect()
}

#[test]
fn a_batch_of_events_may_end_inside_a_revision() {
    let mut it = Fixture::with_batching(Batching::Events);
    it.put_keys(3, 30 << 10);
    assert_eq!(ids(it.step()), ["2.0", "2.1"]);
    assert!(it.take_wake_up(), "the event that was left out is read again");
    assert_eq!(ids(it.step()), ["2.2"]);
    assert_eq!(it.step(), Ok(WatchStep::WaitForChange));
    assert!(!it.take_wake_up());
}

#[test]
fn an_event_knows_whether_more_of_its_revision_follow() {
    let all = Vec::from_iter(0..2500);
    // The reads stop after 1,000 changes, and the batches after two large values.
    for (watched, value_bytes, from) in [
        (&all[..], 1, 0),
        (&all[..], 1, 1700),
        (&[0, 1, 2, 3, 4], 30 << 10, 0),
        (&[0, 2499], 1, 0),
        (&[0, 999], 1, 0),
        (&[0], 1, 0),
    ] {
        let mut it = Fixture::with_batching(Batching::Events);
        let put = |n: &u32| match watched.contains(n) {
            true => {
                Operation::Put { key: bytes(&format!("w{n}")), value: vec![7; value_bytes].into() }
            }
            false => Operation::Put { key: bytes(&n.to_string()), value: Bytes::new() },
        };
        let command = Command { then: all.iter().map(put).collect(), ..Command::default() };
        (0..2).for_each(|_| it.apply(command.encode()));
        let from = EventId { revision: 2, number: from };
        let watch = Watch::starting_at(KeyRange::with_prefix(b"w"), from);
        let (node, options) = (Arc::new(Node::default()), WatchOptions::default());
        it.subscription = Subscription::new(Default::default(), node, watch, options, Time(0));
        let mut last_ids = Vec::new();
        while it.subscription.is_behind(&it.store, u64::MAX) {
            let Ok(WatchStep::Send(events)) = it.step() else { continue };
            for (index, event) in events.iter().enumerate() {
                if !it.subscription.more_follows(event.id, &events[index + 1..]) {
                    last_ids.push(event.id);
                }
            }
        }
        let number = *watched.last().unwrap();
        assert_eq!(last_ids, [2, 3].map(|revision| EventId { revision, number }));
    }
}

#[test]
fn a_batch_of_revisions_leaves_out_a_revision_that_was_read_in_part() {
    let mut it = Fixture::with_batching(Batching::Revisions);
    it.put_keys(1, 1);
    it.put_keys(2500, 1);
    assert_eq!(ids(it.step()), ["2.0"]);
    assert_eq!(it.step(), Ok(WatchStep::ReadRevision));
    it.subscription.read_revision(&it.store).unwrap();
    assert_eq!(batch(it.step()).len(), 2500);
    assert_eq!(it.step(), Ok(WatchStep::WaitForChange));
}

#[test]
fn only_fragments_split_a_revision() {
    let mut it = Fixture::with_batching(Batching::Fragments);
    it.put_keys(3, 400 << 10);
    assert_eq!(it.step(), Ok(WatchStep::ReadRevision));
    it.subscription.read_revision(&it.store).unwrap();
    let events = batch(it.step());
    assert_eq!(Batching::Fragments.message_length(&events), 2);
    assert_eq!(Batching::Revisions.message_length(&events), 3);
}

#[test]
fn no_revision_after_the_last_one_is_sent() {
    let mut it = Fixture::with_batching(Batching::Revisions);
    (0..3).for_each(|_| it.put_keys(1, 1));
    assert_eq!(ids(it.subscription.step(Time(0), &it.store, 3, |_| true)), ["2.0", "3.0"]);
    assert!(!it.subscription.is_behind(&it.store, 3));
    assert_eq!(ids(it.step()), ["4.0"]);
}

#[test]
fn filters_leave_out_events_and_previous_records() {
    let sent = |options| {
        let mut it = Fixture::new(options);
        for request in [put("a", "1"), delete("a")] {
            it.apply(encode_as_command(&request));
        }
        Vec::from_iter(batch(it.step()).iter().map(|it| (it.id.revision, it.previous.is_some())))
    };
    let all = WatchOptions::default();
    assert_eq!(sent(WatchOptions { wants_previous_record: true, ..all }), [(2, false), (3, true)]);
    assert_eq!(sent(WatchOptions { skips_puts: true, ..all }), [(3, false)]);
    assert_eq!(sent(WatchOptions { skips_deletes: true, ..all }), [(2, false)]);
}

#[test]
fn a_batch_waits_for_memory_until_the_timeout() {
    let (batching, memory_timeout) = (Batching::Revisions, Duration::from_secs(10));
    let mut it = Fixture::new(WatchOptions { batching, memory_timeout, ..WatchOptions::default() });
    it.put_keys(1, 1);
    assert_eq!((it.step_at(0, false), it.take_wake_up()), (Ok(WatchStep::Yield), true));
    assert_eq!((it.step_at(10, false), it.take_wake_up()), (Ok(WatchStep::WaitForMemory), true));
    assert_eq!(ids(it.step_at(10, true)), ["2.0"]);

    it.put_keys(1, 1);
    assert_eq!(it.step_at(20, false), Ok(WatchStep::Yield));
    assert_eq!(it.step_at(30, false), Ok(WatchStep::WaitForMemory));
    assert_eq!(it.step_at(31, false), Err(WatchEnd::NoMemory));
}

#[test]
fn progress_is_due_one_interval_after_the_last_message() {
    let progress_interval = Some(Duration::from_secs(15));
    let mut it = Fixture::new(WatchOptions { progress_interval, ..WatchOptions::default() });
    it.subscription.on_sent(Time(0) + Duration::from_secs(5));
    assert_eq!(it.step_at(19, true), Ok(WatchStep::WaitForChange));
    assert_eq!(it.step_at(20, true), Ok(WatchStep::Progress));
    it.put_keys(1, 1);
    assert_eq!(ids(it.step_at(20, true)), ["2.0"], "events come first");
}

#[test]
fn a_watch_that_its_node_has_ended_first_catches_up() {
    let mut it = Fixture::new(WatchOptions { skips_puts: true, ..WatchOptions::default() });
    it.put_keys(1500, 1);
    it.apply(encode_as_command(&delete("0")));
    it.node.has_ended.store(true, Ordering::Relaxed);
    assert_eq!(it.step(), Ok(WatchStep::Yield));
    assert_eq!(ids(it.step()), ["3.0"]);
    assert_eq!(it.step(), Err(WatchEnd::Unavailable));
}

#[test]
fn missing_changes_are_not_called_compacted_while_a_snapshot_is_restored() {
    let mut it = Fixture::with_batching(Batching::Events);
    (0..2).for_each(|_| it.put_keys(1, 1));
    it.apply(encode_compact(3));
    let compacted = Interruption::Compacted(Compacted { oldest_revision: 3 });
    assert_eq!(it.step(), Err(WatchEnd::Interrupted(compacted)));
    // Only a store with a limit of memory is emptied for a restore.
    it.store.pins().limit(0, 0);
    it.store.begin_restore(None);
    assert_eq!(it.step(), Err(WatchEnd::Unavailable));
}
