//! Tests of the store's history: the history holds every change (event) in order, and older states
//! can be read from it. Compaction drops the oldest changes. An empty store is at revision 1, so
//! the first write makes revision 2.

use kv_api::keys::{Event, EventId};
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, LogPosition, Term, Time};

use super::snapshot::position_at;
use super::*;
use crate::store::command::CommandEncoding;
use crate::store::command::encode_compact;
use crate::store::shared::SharedStore;
use crate::store::{Compacted, Store};
use crate::watch::Watch;

fn compact(store: &mut Store, revision: u64) {
    store.apply(&encode_compact(revision));
}

fn event_id(revision: u64, number: u32) -> EventId {
    EventId { revision, number }
}

#[test]
fn a_change_has_the_records_before_and_after_it() {
    let mut store = Store::default();
    for request in [put("a", "1"), put("b", "1"), put("a", "2"), delete("a")] {
        store.apply(&encode_as_command(&request));
    }
    let range = KeyRange::of_key(b"a");
    let (events, next) = store.changes(&range, EventId::default(), 100, usize::MAX).unwrap();
    let versions = |event: &Event| {
        let version = |record: &Option<kv_api::keys::Record>| record.as_ref().map(|it| it.version);
        (event.id, version(&event.previous), version(&event.record))
    };
    let expected = [
        (event_id(2, 0), None, Some(1)),
        (event_id(4, 0), Some(1), Some(2)),
        (event_id(5, 0), Some(2), None),
    ];
    assert_eq!(events.iter().map(versions).collect::<Vec<_>>(), expected);
    assert_eq!(next, event_id(6, 0));
}

#[test]
fn reads_of_compacted_revisions_are_refused() {
    let mut store = Store::default();
    (1..=9).for_each(|n| drop(store.apply(&encode_as_command(&put("a", &n.to_string())))));
    compact(&mut store, 5);
    let changes = |store: &Store, from| store.changes(&KeyRange::default(), from, 100, 100);
    assert_eq!(changes(&store, event_id(4, 0)), Err(Compacted { oldest_revision: 5 }));
    assert_eq!(changes(&store, event_id(5, 0)).unwrap().0.len(), 6, "revision 5 itself is kept");
    assert_eq!(store.get_at(b"a", 4), Err(Compacted { oldest_revision: 5 }));
    assert_eq!(store.get_at(b"a", 5).unwrap().unwrap().value, "4");
    compact(&mut store, 2);
    assert_eq!(store.oldest_revision(), 5, "compacting to an older revision must have no effect");
    compact(&mut store, 100);
    assert_eq!(
        (store.oldest_revision(), changes(&store, event_id(10, 0)).unwrap().0.len()),
        (10, 1)
    );
    let raised_store = store.with_revisions_raised(100);
    assert_eq!(
        (raised_store.get(b"a").unwrap().unwrap().mod_revision, raised_store.oldest_revision()),
        (110, 111)
    );
    assert_eq!(changes(&raised_store, event_id(110, 0)), Err(Compacted { oldest_revision: 111 }));
    assert_eq!(changes(&raised_store, event_id(111, 0)).unwrap().0, []);
}

#[test]
fn a_watch_of_a_future_revision_waits_for_that_revision() {
    let mut store = SharedStore::new();
    let mut watch = Watch::starting_at(KeyRange::default(), event_id(4, 0));
    for n in 1..=2 {
        store.apply(position_at(n), &encode_as_command(&put("a", "old")));
        assert_eq!((watch.read(&store), watch.next_id()), (Ok(vec![]), event_id(4, 0)));
    }
    store.apply(position_at(3), &encode_as_command(&put("a", "new")));
    assert_eq!(watch.read(&store).unwrap()[0].id, event_id(4, 0));
    assert_eq!(watch.next_id(), event_id(5, 0));
}

/// The leader compacts the history in steps until the history fits in `history_bytes_max`. A large
/// transaction does not stall the compaction.
#[test]
fn the_leader_compacts_a_history_that_is_too_large() {
    let mut store = SharedStore::new();
    let mut index = 0;
    let mut apply = |store: &mut SharedStore, command: &Bytes| {
        index += 1;
        store.apply(position_at(index), command)
    };
    let put = |n: usize| kv_api::transaction::Operation::Put {
        key: bytes(&format!("{n}")),
        value: bytes("v"),
    };
    for put_count in [1, 15_000, 12_000, 1] {
        let command = Command { then: (0..put_count).map(put).collect(), ..Command::default() };
        apply(&mut store, &command.encode());
    }
    let due_commands = |store: &SharedStore, history_bytes_max| {
        let upkeep = Upkeep { history_bytes_max, ..UPKEEP };
        upkeep.due_commands(store, || Time(0), Term(1), Index(1))
    };
    let mut steps = 0;
    loop {
        let commands = due_commands(&store, 1000);
        if commands.is_empty() {
            break;
        }
        commands.iter().for_each(|command| drop(apply(&mut store, command)));
        steps += 1;
        assert!(steps < 9, "compaction must finish in a few steps");
    }
    assert_eq!(store.view().oldest_revision(), 5);
    assert!(due_commands(&store, 1).is_empty(), "the last change is kept");
}

#[test]
fn a_compaction_drops_only_as_many_changes_as_needed() {
    let mut store = SharedStore::new();
    for number in 0..1000 {
        store.apply(
            LogPosition::default(),
            &encode_as_command(&put("a", &format!("{number:1000}"))),
        );
    }
    let (change_count, history_bytes) = store.view().history_size();
    let revision = store.due_compaction_revision(history_bytes - 1, 10_000).unwrap();
    assert!((2..101).contains(&revision), "{revision} of {change_count} changes");
    assert_eq!(store.due_compaction_revision(history_bytes, 10_000), None);
    assert_eq!(store.due_compaction_revision(0, 10), Some(12), "must drop at most ten changes");
}
