//! Summaries of revisions, and their undoing, beside a plain model.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_api::json::history::UndoScope;
use kv_api::key_range::KeyRange;
use kv_api::keys::{EventId, ListQuery};
use kv_api::transaction::{Command, KeyOrRange, Operation};
use proptest::collection::{btree_set, vec};
use proptest::prelude::*;
use raft_core::state_machine::StateMachine;
use raft_core::types::LogPosition;

use crate::store::Store;
use crate::store::command::CommandEncoding;
use crate::store::command::encode_compact;
use crate::store::folders::size_of_range;
use crate::store::level::encode_raise;
use crate::store::revisions::summarize;
use crate::store::shared::SharedStore;
use crate::store::undo::{Obstacle, UndoPlan, UntouchedKeys};

fn any_operation() -> impl Strategy<Value = Operation> {
    let key = || "[ab]{1,3}".prop_map(Bytes::from);
    prop_oneof![
        4 => (key(), "[01]?").prop_map(|(key, value)| Operation::Put { key, value: value.into() }),
        1 => key().prop_map(|it| Operation::Delete(KeyOrRange::One(it))),
        1 => key().prop_map(|it| Operation::Delete(KeyOrRange::Range(KeyRange::with_prefix(&it)))),
    ]
}

fn any_store() -> impl Strategy<Value = Store> {
    vec(vec(any_operation(), 1..4), 1..12).prop_map(|transactions| {
        let mut store = Store::default();
        for then in transactions {
            store.apply(&Command { then, ..Command::default() }.encode());
        }
        store
    })
}

fn values_at(store: &Store, revision: u64) -> BTreeMap<Bytes, Bytes> {
    let page = store.list_at(&ListQuery { limit: 100, ..ListQuery::default() }, revision).unwrap();
    page.items.into_iter().map(|(key, record)| (key, record.value)).collect()
}

fn changes_from(store: &Store, range: &KeyRange, revision: u64) -> Vec<(u64, Bytes)> {
    let (events, _) = store.changes(range, EventId { revision, number: 0 }, 999, 999).unwrap();
    events.into_iter().map(|it| (it.id.revision, it.key)).collect()
}

fn carry_out(store: &mut Store, plan: &UndoPlan) {
    for reversal in plan.batches.iter().flatten() {
        let value = reversal.before.as_ref().map(|it| it.value.clone()).unwrap_or_default();
        store.apply(&reversal.command(value).encode());
    }
}

/// The values after an undo, and the keys that it leaves alone.
fn model(
    store: &Store,
    scope: &UndoScope,
    range: &KeyRange,
) -> (BTreeMap<Bytes, Bytes>, Vec<(Bytes, Obstacle)>) {
    let is_undone = |revision: &u64| match scope {
        UndoScope::Revisions(revisions) => revisions.contains(revision),
        UndoScope::After(last_kept) => last_kept < revision,
    };
    let changes = changes_from(store, range, 0);
    let (mut values, mut left) = (values_at(store, store.revision()), Vec::new());
    for key in BTreeSet::from_iter(changes.iter().map(|it| it.1.clone())) {
        let revisions = changes.iter().filter(|it| it.1 == key).map(|it| it.0);
        let revisions = Vec::from_iter(revisions.skip_while(|it| !is_undone(it)));
        let Some(first) = revisions.first() else { continue };
        match values_at(store, first - 1).remove(&key) {
            old if old.as_ref() == values.get(&key) => {}
            _ if !revisions.iter().all(is_undone) => left.push((key, Obstacle::Changed)),
            Some(old) => _ = values.insert(key, old),
            None => _ = values.remove(&key),
        }
    }
    (values, left)
}

#[test]
fn a_key_that_is_created_and_deleted_during_an_undo_stays_deleted() {
    let create_and_delete = |store: &mut SharedStore, key: &'static str| {
        let put = Operation::Put { key: key.into(), value: "v".into() };
        for operation in [put, Operation::Delete(KeyOrRange::One(key.into()))] {
            apply(store, Command { then: vec![operation], ..Command::default() }.encode());
        }
    };
    for case in 0..16 {
        let [is_same_key, is_in_commit, is_compacted, is_old] =
            [1, 2, 4, 8].map(|it| case & it != 0);
        let mut store = SharedStore::new();
        apply(&mut store, encode_raise(if is_old { 7 } else { 8 }));
        create_and_delete(&mut store, "k");
        let planned = store.view();
        let scope = UndoScope::Revisions([planned.revision()].into());
        let mut plan = UndoPlan::new(&planned, &scope, &KeyRange::default(), |_| true).unwrap();
        create_and_delete(&mut store, if is_same_key { "k" } else { "other" });
        if is_compacted {
            create_and_delete(&mut store, "last");
            let compact = encode_compact(store.revision());
            apply(&mut store, compact);
        }
        let mut store = store.view();
        UntouchedKeys::of(&plan)
            .take_overtaken(&mut plan.batches[0], if is_in_commit { &planned } else { &store });
        carry_out(&mut store, &plan);
        // Below level 8, all replicas have to apply the write as 0.4.0 does.
        let is_restored = !is_same_key && !is_compacted || is_old && is_in_commit;
        assert_eq!(store.get(b"k").unwrap().is_some(), is_restored, "case {case}");
    }
}

fn apply(store: &mut SharedStore, command: Bytes) {
    store.apply(LogPosition::ORIGIN, &command);
}

proptest! {
    #[test]
    fn an_undo_takes_back_exactly_the_keys_that_have_not_changed_since(
        mut store in any_store(),
        revisions in btree_set(1..12_u64, 1..8),
        goes_back_to_first: bool,
        prefix in "[ab]?",
    ) {
        let revisions = BTreeSet::from_iter(revisions.iter().map(|it| store.revision().min(*it)));
        let scope = match goes_back_to_first {
            true => UndoScope::After(*revisions.first().unwrap()),
            false => UndoScope::Revisions(revisions),
        };
        let (range, planned_at) = (KeyRange::with_prefix(prefix.as_bytes()), store.revision());
        let expected = model(&store, &scope, &range);
        let plan = UndoPlan::new(&store, &scope, &range, |_| true).unwrap();
        carry_out(&mut store, &plan);
        prop_assert_eq!((values_at(&store, store.revision()), plan.left.clone()), expected);

        // A dry run shows the plan.
        let written = changes_from(&store, &KeyRange::default(), planned_at + 1);
        prop_assert!(written.iter().map(|it| &it.1).eq(plan.batches.iter().flatten().map(|it| &it.key)));

        // Neither a late copy of its transactions nor a second undo changes anything.
        let done_at = store.revision();
        carry_out(&mut store, &plan);
        let again = UndoPlan::new(&store, &scope, &range, |_| true).unwrap();
        prop_assert_eq!((store.revision(), again.batches.len(), again.left), (done_at, 0, plan.left));
    }

    #[test]
    fn pages_of_summaries_have_each_change_once(store in any_store(), prefix in "[ab]{0,2}", limit in 1..4_usize) {
        let range = KeyRange::with_prefix(prefix.as_bytes());
        let (mut changes, mut before) = (changes_from(&store, &range, 0), None);
        loop {
            let page;
            (page, before) = summarize(&store, |key| range.contains(key), before, limit);
            for summary in page {
                let own = changes.split_off(changes.partition_point(|it| it.0 < summary.revision));
                prop_assert_eq!(own.len() as u64, summary.created + summary.replaced + summary.deleted);
                prop_assert!(own.iter().all(|it| it.0 == summary.revision && it.1.starts_with(&summary.prefix)));
            }
            if before.is_none() {
                break;
            }
        }
        prop_assert_eq!(changes, []);

        let values = values_at(&store, store.revision());
        let sizes = Vec::from_iter(values.iter().filter(|it| range.contains(it.0)).map(|(key, it)| key.len() + it.len()));
        prop_assert_eq!(size_of_range(&store, &range), (sizes.len() as u64, sizes.iter().sum::<usize>() as u64));
    }
}
