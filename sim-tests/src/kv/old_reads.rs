//! Checks reads far back in the history, which use its index, and the plan that would undo such a revision.
//! Clients ask only for recent revisions.

use std::collections::BTreeMap;

use kv_api::json::history::UndoScope;
use kv_api::key_range::KeyRange;
use kv_api::keys::{EventId, ListShape};
use kv_api::transaction::{Command, Query};
use kv_service::reference::Reference;
use kv_service::store::Store;
use kv_service::store::command::{CommandEncoding, Reply};
use kv_service::store::folders::size_of_range;
use kv_service::store::revisions::summarize;
use kv_service::store::undo::{Obstacle, UndoPlan};

use crate::rng::Rng;

/// Compares a query at any revision with what remains when the later events are undone.
pub(super) fn check(store: &Store, rng: &mut Rng) {
    let revision = rng.range(store.oldest_revision().min(store.revision())..store.revision() + 1);
    let range = KeyRange::with_prefix(rng.pick::<&[u8]>(&[b"k", b"k1", b"{t}"]));
    // A store that was emptied to make room for a snapshot has no history, and serves no reads.
    if revision < store.oldest_revision() {
        return;
    }
    check_undo(store, revision, &range);
    check_size(store, &range);
    let now = Query { shape: ListShape::Keys, ..Query::of(range.clone()) };
    let then = Query { revision: Some(revision), reverse: rng.coin(), ..now.clone() };
    // A move may have made the revision unreadable.
    let (Ok(now), Ok(mut found)) = (store.query(&now, usize::MAX), store.query(&then, usize::MAX))
    else {
        return;
    };
    let mut expected =
        BTreeMap::from_iter(now.items.into_iter().map(|it| (it.0, it.1.mod_revision)));
    let later = EventId { revision: revision + 1, number: 0 };
    let (events, _) = store.changes(&range, later, usize::MAX, usize::MAX).expect("it is readable");
    for event in events.into_iter().rev() {
        match event.previous {
            Some(record) => expected.insert(event.key, record.mod_revision),
            None => expected.remove(&event.key),
        };
    }
    if then.reverse {
        found.items.reverse();
    }
    let items = Vec::from_iter(found.items.into_iter().map(|it| (it.0, it.1.mod_revision)));
    assert_eq!((found.count, items), (expected.len() as u64, Vec::from_iter(expected)), "{then:?}");
}

/// An undo puts back what the revision's first event of a key had replaced, and only for keys without a later
/// event. Unless a move has brought the key since, the conditions of its writes hold.
fn check_undo(store: &Store, revision: u64, range: &KeyRange) {
    let from = EventId { revision, number: 0 };
    let (events, _) = store.changes(range, from, usize::MAX, usize::MAX).expect("it is kept");
    let (own, later) = events.split_at(events.partition_point(|it| it.id.revision == revision));
    let (summaries, _) = summarize(store, |key| range.contains(key), Some(revision + 1), 1);
    let summary = summaries.iter().find(|it| it.revision == revision);
    assert_eq!(summary.map_or(0, |it| it.created + it.replaced + it.deleted), own.len() as u64);

    let scope = UndoScope::Revisions([revision].into());
    let plan = UndoPlan::new(store, &scope, range, |_| true).expect("it is kept");
    for reversal in plan.batches.iter().flatten() {
        let first = own.iter().find(|it| it.key == reversal.key).expect("it has an event");
        assert_eq!(first.previous, reversal.before);
        assert!(later.iter().all(|it| it.key != reversal.key), "{reversal:?} has changed since");
        if store.get_at(&reversal.key, revision).is_ok() && store.get(&reversal.key).is_ok() {
            let condition = Command { then: Vec::new(), ..reversal.command(Default::default()) };
            let reply = store.clone().apply(&condition.encode());
            assert!(!matches!(reply, Reply::Transaction(it) if !it.succeeded), "{reversal:?}");
        }
    }
    for (key, obstacle) in &plan.left {
        assert_eq!(later.iter().any(|it| it.key == key), *obstacle == Obstacle::Changed);
    }
}

fn check_size(store: &Store, range: &KeyRange) {
    let all = store.query(&Query::of(range.clone()), usize::MAX).expect("it is current");
    let sizes = all.items.iter().map(|(key, record)| (key.len() + record.value_length()) as u64);
    assert_eq!(size_of_range(store, range), (all.count, sizes.sum()));
}
