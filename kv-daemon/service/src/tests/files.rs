//! A store with values in files must answer like one without.

use std::collections::BTreeSet;
use std::time::Duration;

use kv_api::transaction::{Compare, KeyOrRange, Predicate, Relation};
use raft_core::proposals::Outcome;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Term, Time};

use super::snapshot::{collect_pieces, position_at, restore};
use super::strategies::any_command;
use super::*;
use crate::backup::{BackupEncoder, BackupInfo, restore_into};
use crate::quota::Meter;
use crate::reference::Records;
use crate::store::answers::{ValuesInAnswer, encode_with_idempotency_key};
use crate::store::command::CommandEncoding;
use crate::store::command::{CommandRules, Reply};
use crate::store::files::{FILES_LEVEL, FileCommand, Layout};
use crate::store::level::encode_raise;
use crate::store::shared::SharedStore;
use crate::upload::{CHUNKS_PER_ENTRY_MAX, Pace, Proposal, StreamedPut};

pub(super) const LAYOUT: Layout = Layout { threshold_bytes: 2, chunk_bytes: 16 };

fn apply(store: &mut SharedStore, command: &Bytes) -> Reply {
    let mut reply = store.apply(position_at(1), command);
    if let Reply::Transaction(result) = &mut reply {
        result.load(store.values()).unwrap();
    }
    reply
}

pub(super) fn apply_request(store: &mut SharedStore, request: &Request) -> Reply {
    match request {
        Request::Transaction { command, .. } => apply(store, &command.encode()),
        Request::Upload { part, .. } => apply(store, &part.encode()),
        _ => propose(store, &encode_as_command(request)),
    }
}

fn propose(store: &mut SharedStore, command: &Bytes) -> Reply {
    let mut proposal = Proposal::new(command, &store.view(), 7).unwrap();
    loop {
        let (at, reply) = (position_at(1), apply(store, &proposal.next_entry(50)));
        if let Some(Outcome::Applied { reply, .. }) =
            proposal.on_outcome(Outcome::Applied { at, reply })
        {
            return reply;
        }
    }
}

pub(super) fn store_with(layout: Option<Layout>) -> SharedStore {
    let mut store = SharedStore::new();
    apply(&mut store, &encode_raise(FILES_LEVEL));
    if let Some(layout) = layout {
        apply(&mut store, &FileCommand::Start(layout).encode());
    }
    store
}

fn backup_of(store: &SharedStore) -> Vec<u8> {
    let view = store.view();
    let mut encoder =
        BackupEncoder::new(&view, BackupInfo::new(&view, "c".into(), 0, position_at(1)));
    std::iter::from_fn(|| encoder.next_piece()).flatten().collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(case_count(100)))]

    #[test]
    fn files_change_no_reply_and_no_backup(
        commands in prop::collection::vec((any_command(), any::<bool>()), 1..40),
        start in 0..15usize,
    ) {
        let (mut plain, mut filed) = (store_with(None), store_with(None));
        for (number, (command, has_key)) in commands.into_iter().enumerate() {
            if start <= number {
                for upkeep in UPKEEP.due_file_commands(&filed, LAYOUT, Time(0), Term(1)) {
                    apply(&mut filed, &upkeep);
                }
            }
            let (key, mut command) = (bytes(&number.to_string()), command.encode());
            if has_key {
                command = encode_with_idempotency_key(&key, &command, ValuesInAnswer::Keep);
            }
            for _ in 0..2 {
                prop_assert_eq!(propose(&mut filed, &command), apply(&mut plain, &command));
            }
            // The snapshot names exactly the values that a replica holds after restoring it.
            let (mut replica, source) = (SharedStore::new(), filed.snapshot());
            let ids = BTreeSet::from_iter(source.value_ids());
            restore(&mut replica, &collect_pieces(source)).unwrap();
            prop_assert_eq!(replica.view(), filed.view());
            prop_assert_eq!(replica.values().stats().damaged, ids.len() as u64);
        }
        prop_assert_eq!(backup_of(&filed), backup_of(&plain));
        prop_assert_eq!(filed.used_bytes(), plain.used_bytes());
    }
}

#[test]
fn a_backup_has_values_that_span_its_pieces() {
    let (mut plain, mut filed) = (store_with(None), store_with(Some(Layout::STANDARD)));
    for (number, length) in [100_000, 200_000, 5, 1 << 20, 262_144, 700_001].into_iter().enumerate()
    {
        let value = String::from_iter((0..length).map(|it| char::from(b'a' + (it % 23) as u8)));
        let put = put(&number.to_string(), &value);
        assert_eq!(apply_request(&mut filed, &put), apply_request(&mut plain, &put));
    }
    let mut restored = SharedStore::new();
    let file = backup_of(&filed);
    let (verified, _) =
        restore_into(&mut restored, &file[..], Some(Layout::STANDARD), || Ok(())).unwrap();
    assert_eq!(verified.digest, plain.view().without_history().digest());
    assert_eq!(restored.view(), filed.view().without_history());
}

#[test]
fn a_ranking_of_an_older_value_changes_nothing() {
    let mut store = store_with(Some(LAYOUT));
    apply_request(&mut store, &put("k", "aaa"));
    let predicate = Predicate::Value(Relation::Less, bytes("b"));
    let compares = vec![Compare { keys: KeyOrRange::One(bytes("k")), predicate }];
    let command = Command { compares, ..Command::from_request(&delete("k")).unwrap() }.encode();
    let mut proposal = Proposal::new(&command, &store.view(), 1).unwrap();
    apply_request(&mut store, &put("k", "ccc"));
    let before = store.view();
    assert_eq!(apply(&mut store, &proposal.next_entry(1000)), Reply::Unprepared);
    assert_eq!(store.view(), before);
}

#[test]
fn a_streamed_retry_is_recognized_by_its_contents() {
    let mut store = store_with(Some(LAYOUT));
    let with_key = |value: &str| {
        put_if("k", value, if_none_match(RevisionMatch::Any))
            .with_idempotency_key(Some(bytes("once")))
    };
    let first_reply = apply(&mut store, &encode_as_command(&with_key(&"a".repeat(200))));
    for (letter, reply) in [("a", first_reply), ("b", Reply::IdempotencyKeyReused)] {
        let mut put = StreamedPut::begin(with_key(""), Some(200), LAYOUT, 9).unwrap();
        for length in [160, 40] {
            apply_request(&mut store, &put.stage(&bytes(&letter.repeat(length))));
        }
        assert_eq!(apply_request(&mut store, &put.finish()), reply);
        assert_eq!((store.revision(), store.view().staged_bytes()), (2, 0));
    }
}

#[test]
fn a_stalled_upload_counts_until_it_is_dropped() {
    let mut store = store_with(Some(LAYOUT));
    let mut put = StreamedPut::begin(put("k", ""), None, LAYOUT, 9).unwrap();
    let mut used_after = |seconds, part: Option<Request>| {
        part.inspect(|part| drop(apply_request(&mut store, part)));
        let now = Time(0) + Duration::from_secs(seconds);
        for command in UPKEEP.due_file_commands(&store, LAYOUT, now, Term(1)) {
            apply(&mut store, &command);
        }
        store.used_bytes()
    };
    assert_eq!(used_after(0, Some(put.stage(&vec![1; 16].into()))), 16);
    assert_eq!(used_after(200, Some(put.stage(&vec![2; 16].into()))), 32);
    assert_eq!([used_after(499, None), used_after(500, None)], [32, 0]);
    assert_eq!(apply_request(&mut store, &put.finish()), Reply::Unprepared);
}

#[test]
fn values_in_files_count_against_the_disk_quota_only_if_there_is_one() {
    let value = "v".repeat(10_000);
    for (meter, count) in [(Meter::new(25_000), 2), (Meter::new(25_000).with_disk_quota(95_000), 9)]
    {
        let mut store = store_with(Some(Layout::STANDARD));
        let mut write = |request| {
            let fits = meter.try_reserve(&request, &store);
            // The estimates are corrected while the write is under way.
            for meter in meter.disk().into_iter().chain([&meter]) {
                meter.set_used_bytes(meter.measure(&store));
            }
            fits.then(|| apply_request(&mut store, &request))
        };
        assert_eq!((0..20).filter_map(|key| write(put(&key.to_string(), &value))).count(), count);
        for request in [put("0", &value), put("small", "v"), delete("1"), put("new", &value)] {
            assert!(write(request).is_some());
        }
    }
}

#[test]
fn entries_grow_without_small_writes_and_with_the_round_trip() {
    let (mut store, mut pace) = (store_with(Some(LAYOUT)), Pace::default());
    let mut chunks_after = |commit_ms, value: &str| {
        for _ in 0..40 {
            pace.chunks_per_entry(&store);
            pace.record_commit(1, Duration::from_millis(commit_ms));
            apply_request(&mut store, &put("k", value));
        }
        pace.chunks_per_entry(&store)
    };
    assert_eq!(chunks_after(1, &"v".repeat(100)), CHUNKS_PER_ENTRY_MAX);
    assert_eq!([chunks_after(1, "v"), chunks_after(30, "v")], [1, 4]);
}
