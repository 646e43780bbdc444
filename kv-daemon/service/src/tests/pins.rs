//! What readers may keep alive, and what they see while a snapshot replaces the store.

use kv_api::failure::Reason;
use kv_api::keys::ReadLevel;
use raft_core::state_machine::{RestoreStep, StateMachine};
use raft_core::types::{LogPosition, Time};

use super::files::{LAYOUT, store_with};
use super::{bytes, encode_as_command, put};
use crate::call::{Call, Limits};
use crate::request::{Answer, Request};
use crate::store::command::encode_compact;
use crate::store::record::RECORD_BYTES;
use crate::store::shared::SharedStore;

const KEY_BYTES: u64 = RECORD_BYTES + 100;

/// The keys `a` to `d`, of 100 bytes each. Readers may pin two and a half of them.
fn full_store() -> SharedStore {
    let mut store = SharedStore::new();
    store.pins().limit(0, KEY_BYTES * 5 / 2);
    ["a", "b", "c", "d"].iter().for_each(|key| overwrite(&mut store, key));
    store
}

/// Writes a key, and drops its old value from the history.
fn overwrite(store: &mut SharedStore, key: &str) {
    for request in [put(key, &"x".repeat(100)), put(&store.revision().to_string(), "")] {
        store.apply(LogPosition::default(), &encode_as_command(&request));
    }
    store.apply(LogPosition::default(), &encode_compact(u64::MAX));
}

#[test]
fn a_view_first_slows_writes_and_is_then_cancelled() {
    let mut store = full_store();
    let view = store.pins().view(store.view(), |view| view);
    (0..10).for_each(|_| overwrite(&mut store, "a"));
    assert_eq!((store.pins().bytes(), store.is_short_of_memory()), (KEY_BYTES, false));
    overwrite(&mut store, "b");
    assert!(store.is_short_of_memory() && view.get().is_some());

    let newer_view = store.pins().view(store.view(), |view| view);
    overwrite(&mut store, "c");
    assert!(view.get().is_none() && newer_view.get().is_some());
    assert_eq!((store.pins().bytes(), store.is_short_of_memory()), (KEY_BYTES, false));
}

#[test]
fn a_value_counts_once_for_all_its_readers() {
    let mut store = full_store();
    let value = store.get(b"a").unwrap().0.unwrap().value;
    let guards = [(); 5].map(|()| store.pins().value(&value, || panic!("cancelled")));
    overwrite(&mut store, "a");
    assert_eq!(store.pins().bytes(), KEY_BYTES);
    drop(guards);
    assert_eq!(store.pins().bytes(), 0);
}

#[test]
fn a_restore_frees_the_old_keys_and_no_read_takes_them_for_deleted() {
    let mut store = full_store();
    let (mut snapshot, view) = (store.snapshot(), store.pins().view(store.view(), |view| view));
    let get = Request::Get { key: bytes("a"), revision: None, level: ReadLevel::Linearizable };
    let call = Call::new(get, Time::NEVER, 0, Limits { value_bytes_max: 100 });
    let overlapping_read = store.clone().unless_vacated(|_| {
        store.restore(RestoreStep::Begin).unwrap();
        assert!(store.used_bytes() == 0 && view.get().is_none());
        assert_eq!(call.read(Time(0), &store).unwrap().unwrap_err().reason, Reason::Restoring);
        while let Some(piece) = snapshot.next_piece() {
            store.restore(RestoreStep::Piece(piece)).unwrap();
        }
        store.restore(RestoreStep::End).unwrap();
    });
    assert_eq!(overlapping_read, None);
    assert!(matches!(call.read(Time(0), &store), Some(Ok(Answer::Got { record: Some(_), .. }))));
}

/// No snapshot names these values, so they never reach a file.
#[test]
fn values_that_are_overwritten_before_they_reach_a_file_count_as_memory_once() {
    let mut store = store_with(Some(LAYOUT));
    store.pins().limit(0, 250);
    ["a", "b", "c"].iter().for_each(|key| overwrite(&mut store, key));
    let older_view = store.pins().view(store.view(), |view| view);
    overwrite(&mut store, "d");
    let view = store.pins().view(store.view(), |view| view);
    overwrite(&mut store, "a");
    assert_eq!(store.pins().bytes(), 100);
    ["b", "c"].iter().for_each(|key| overwrite(&mut store, key));
    assert!(older_view.get().is_none() && view.get().is_none());
}
