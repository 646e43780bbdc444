//! Compares the real store with the reference store on random transactions. The reference store is
//! private, so this file is compiled as a module of it.

#[path = "../../../kv-daemon/service/src/tests/strategies.rs"]
mod strategies;

use kv_service::store::Store;
use kv_service::store::command::{Abort, CommandEncoding, Reply};
use kv_service::store::level::{LEVEL_MAX, encode_raise};
use kv_service::store::shared::SharedStore;
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;
use raft_core::state_machine::{RestoreStep, StateMachine};
use raft_core::types::{Index, LogPosition, Term};

use self::strategies::{any_command, any_query};
use super::*;

proptest! {
    #![proptest_config(ProptestConfig::with_failure_persistence(
        FileFailurePersistence::Direct("../tests/reference/regressions.txt"),
    ))]

    /// The store gives the same replies, revisions, records, counters and lists as the model.
    #[test]
    fn the_store_agrees_with_the_model(
        commands in prop::collection::vec(any_command(), 1..60),
        queries in prop::collection::vec(any_query(), 1..10),
        kept_revisions in 0..20u64,
        level in prop::sample::select(&[0, LEVEL_MAX][..]),
    ) {
        let mut empty = SharedStore::new();
        empty.apply(LogPosition::ORIGIN, &encode_raise(level));
        let (mut store, mut model) = (empty.view(), ReferenceStore { level, ..Default::default() });
        for id in 1..=2 {
            store.apply(&LeaseCommand::Grant { id, ttl_ms: 1000, key: Bytes::new() }.encode());
            model.grant(id, &Bytes::new(), 1000, Time::default());
        }
        for command in &commands {
            let view = store.clone();
            let digest = view.digest();
            prop_assert_eq!(store.apply(&command.encode()), reply_of(&mut model, command));
            prop_assert_eq!(store.revision(), model.revision);
            prop_assert_eq!(view.digest(), digest);
            prop_assert_eq!(store.digest() == digest, store == view);
            model.compacted_revision = model.revision.saturating_sub(kept_revisions);
            store.apply(&encode_compact(model.compacted_revision));
        }
        prop_assert_eq!(store.key_count(), model.records.len() as u64);
        let sizes = model.records.iter().map(|(key, record)| key.len() + record.value.len());
        prop_assert_eq!(store.bytes(), sizes.sum::<usize>() as u64);
        for (key, record) in &model.records {
            prop_assert_eq!(store.get(key), Ok(Some(record.clone())));
            let lease = model.leases.values().find(|lease| lease.keys.contains(key));
            prop_assert_eq!(store.lease_of(key).map(|(id, _)| id), lease.map(|lease| lease.id));
        }
        for query in &queries {
            prop_assert_eq!(store.list(query), model.list(query));
        }
    }

    /// Every older state can be read until it is compacted, and the events lead from each state to
    /// the next one. A store that is restored from a snapshot has the same history.
    #[test]
    fn older_states_and_events_agree_with_the_model(
        commands in prop::collection::vec(any_command(), 1..40),
        query in any_query(),
        batch_size in 1..5usize,
        compact_to in 0..40u64,
    ) {
        let position_at = |index: usize| LogPosition::new(Index(index as u64), Term(1));
        let (mut store, mut model) = (SharedStore::new(), ReferenceStore::default());
        let mut model_by_revision = BTreeMap::from([(1, model.clone())]);
        for (n, command) in commands.iter().enumerate() {
            store.apply(position_at(n + 1), &command.encode());
            reply_of(&mut model, command);
            model_by_revision.insert(model.revision, model.clone());
        }
        let mut replayed_records = BTreeMap::new();
        let events = read_all_changes(&store.view(), EventId::default(), batch_size);
        prop_assert!(events.is_sorted_by(|a, b| a.id < b.id));
        for event in events {
            prop_assert_eq!(replayed_records.get(&event.key), event.previous.as_ref());
            match event.record {
                Some(record) => replayed_records.insert(event.key, record),
                None => replayed_records.remove(&event.key),
            };
        }
        prop_assert_eq!(&replayed_records, &model.records);

        store.apply(position_at(commands.len() + 1), &encode_compact(compact_to));
        let (mut snapshot, mut restored) = (store.snapshot(), SharedStore::new());
        let pieces = std::iter::from_fn(|| snapshot.next_piece()).map(RestoreStep::Piece);
        for step in [RestoreStep::Begin].into_iter().chain(pieces).chain([RestoreStep::End]) {
            restored.restore(step).unwrap();
        }
        prop_assert!(restored.view() == store.view());
        let view = restored.view();
        for (revision, model) in model_by_revision {
            if revision < view.oldest_revision() {
                let oldest = view.list_at(&query, revision).map_err(|it| it.oldest_revision);
                prop_assert_eq!(oldest, Err(view.oldest_revision()));
                continue;
            }
            prop_assert_eq!(view.list_at(&query, revision), Ok(model.list(&query)));
            for key in model.records.keys().chain(&[Bytes::from("a"), Bytes::from("b")]) {
                prop_assert_eq!(view.get_at(key, revision), Ok(model.records.get(key).cloned()));
            }
        }
    }
}

/// Applies a transaction to the model, and returns the reply that the real store has to give.
fn reply_of(model: &mut ReferenceStore, command: &Command) -> Reply {
    for operation in all_operations(command) {
        if let Operation::Expire { expiry: Expiry::WithLease { id }, .. } = *operation
            && model.lease_number(id).is_none()
        {
            return Reply::Aborted(Abort::NoLease { id });
        }
    }
    match model.execute(command, Time::default()) {
        Some(Answer::Transaction(result)) => Reply::Transaction(result),
        _ => Reply::Aborted(reason_for_refusal(model, command)),
    }
}

/// The model does not say why it refuses a transaction. The first step that fails shows why.
fn reason_for_refusal(model: &ReferenceStore, command: &Command) -> Abort {
    let first_steps = |count| {
        let mut steps = Vec::new();
        model.choose_steps(command, &mut steps);
        assert!(count <= steps.len(), "a refused transaction has a step that fails");
        steps.truncate(count);
        steps
    };
    let fails =
        |count: &usize| model.clone().run_steps(first_steps(*count), Time::default()).is_none();
    match (1..).find(fails).and_then(|count| first_steps(count).pop()) {
        Some(Step::Run(Operation::Query(query))) if Some(model.revision) < query.revision => {
            Abort::FutureRevision { current: model.revision }
        }
        Some(Step::Run(Operation::Query(_))) => {
            Abort::Compacted { oldest: model.compacted_revision }
        }
        _ => Abort::KeyNotFound,
    }
}

/// The service keeps its encoder private. A revision below 128 takes one byte after the tag.
fn encode_compact(revision: u64) -> Bytes {
    let command = Bytes::from(vec![4, revision as u8]);
    assert!(matches!(LogCommand::decode(&command), Ok(LogCommand::Compact(it)) if it == revision));
    command
}

/// All changes starting at `from`, read in batches of `batch_size` changes.
fn read_all_changes(store: &Store, mut from: EventId, batch_size: usize) -> Vec<Event> {
    let mut events = Vec::new();
    while from.revision <= store.revision() {
        let (batch, next) =
            store.changes(&KeyRange::default(), from, batch_size, usize::MAX).unwrap();
        assert!(from < next && batch.len() <= batch_size);
        events.extend(batch);
        from = next;
    }
    events
}
