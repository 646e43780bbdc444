//! Tests of how much history is kept.

use std::time::Duration;

use kv_api::keys::EventId;
use kv_api::transaction::{KeyOrRange, Operation};
use raft_core::state_machine::StateMachine;
use raft_core::types::Time;

use super::files::store_with;
use super::snapshot::position_at;
use super::*;
use crate::retention::Retention;
use crate::store::command::CommandEncoding;
use crate::store::files::Layout;
use crate::store::shared::SharedStore;
use crate::watch::Watch;

const AGE: Duration = Duration::from_secs(32);
const SMALL_BYTES: u64 = 50_000;

fn second(number: u64) -> Time {
    Time(0) + Duration::from_secs(number)
}

/// Writes 100 values of 10 kB to this many keys.
fn write(store: &mut SharedStore, key_count: usize) {
    for number in 0..100 {
        let request = put(&format!("k{}", number % key_count), &"v".repeat(10_000));
        store.apply(position_at(1), &encode_as_command(&request));
    }
}

/// Applies the due commands until none is left. Returns the size of the history.
fn settle(retention: &mut Retention, store: &mut SharedStore, now: Time) -> u64 {
    for _ in 0..10 {
        retention.observe(store.revision(), now);
        let Some(command) = retention.due_command(store, &[]) else {
            return store.history_size().1;
        };
        store.apply(position_at(1), &command);
    }
    panic!("the leader never becomes idle");
}

#[test]
fn recent_changes_are_kept_and_old_ones_only_in_proportion_to_the_data() {
    for (key_count, kept_bytes) in [(1, 30_000..=SMALL_BYTES), (30, 60_000..=76_000)] {
        let mut retention = Retention::new(u64::MAX, AGE, SMALL_BYTES);
        let mut store = SharedStore::new();
        write(&mut store, key_count);
        let (old_revision, all_bytes) = (store.revision(), store.history_size().1);
        assert_eq!(settle(&mut retention, &mut store, second(0)), all_bytes);
        write(&mut store, key_count);
        settle(&mut retention, &mut store, second(31));
        assert_eq!(store.view().oldest_revision(), 0);
        settle(&mut retention, &mut store, second(62));
        assert_eq!(store.view().oldest_revision(), old_revision);
        assert!(kept_bytes.contains(&settle(&mut retention, &mut store, second(63))));
    }
}

#[test]
fn the_limit_of_the_size_holds_for_recent_changes_too() {
    let mut store = SharedStore::new();
    write(&mut store, 1);
    let kept_bytes = settle(&mut Retention::new(200_000, AGE, SMALL_BYTES), &mut store, second(0));
    assert!((170_000..=200_000).contains(&kept_bytes), "{kept_bytes}");
}

/// No compaction drops the newest revision, so the leader has to make another one.
#[test]
fn the_values_of_a_large_delete_leave_the_history_without_another_write() {
    let (mut store, mut retention) =
        (SharedStore::new(), Retention::new(u64::MAX, AGE, SMALL_BYTES));
    store.apply(position_at(1), &encode_as_command(&put(".kv-compact/0", "of a user")));
    write(&mut store, 100);
    let then = vec![Operation::Delete(KeyOrRange::Range(KeyRange::with_prefix(b"k")))];
    store.apply(position_at(1), &Command { then, ..Command::default() }.encode());
    assert!(1_000_000 < settle(&mut retention, &mut store, second(0)));
    assert!(settle(&mut retention, &mut store, second(32)) < 1000);
    assert_eq!(store.view().key_count(), 1);
    let step = EventId { revision: store.revision(), number: 0 };
    assert_eq!(Watch::starting_at(KeyRange::default(), step).read(&store), Ok(Vec::new()));
}

#[test]
fn watchers_get_time_for_a_delete_beyond_the_limit() {
    let (mut store, mut retention) =
        (SharedStore::new(), Retention::new(200_000, 10 * AGE, SMALL_BYTES));
    write(&mut store, 100);
    let then = vec![Operation::Delete(KeyOrRange::Range(KeyRange::default()))];
    store.apply(position_at(1), &Command { then, ..Command::default() }.encode());
    assert!(1_000_000 < settle(&mut retention, &mut store, second(100)));
    assert!(settle(&mut retention, &mut store, second(130)) < 1000);
}

/// The disk has room for twice the values in files, and eight times the history.
#[test]
fn values_in_files_do_not_count_as_if_they_were_in_each_snapshot() {
    let mut store = store_with(Some(Layout::STANDARD));
    write(&mut store, 70);
    let due_on = |capacity_bytes: u64| {
        let disk = serde_json::json!({
            "capacity_bytes": capacity_bytes,
            "snapshot_bytes_max": 1_000_000,
            "priority_min": "ordinary",
            "needs_snapshot": false,
        });
        let disks = [serde_json::from_value(disk).unwrap()];
        Retention::new(u64::MAX, AGE, SMALL_BYTES).due_command(&store, &disks)
    };
    assert!(due_on(4_200_000).is_none() && due_on(3_500_000).is_some());
}
