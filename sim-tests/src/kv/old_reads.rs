//! Checks reads far back in the history, which use its index. Clients ask only for recent revisions.

use std::collections::BTreeMap;

use kv_service::key_range::KeyRange;
use kv_service::request::{EventId, ListShape};
use kv_service::store::Store;
use kv_service::store::query::Query;

use crate::rng::Rng;

/// Compares a query at any revision with what remains when the later events are undone.
pub(super) fn check(store: &Store, rng: &mut Rng) {
    let revision = rng.range(store.oldest_revision().min(store.revision())..store.revision() + 1);
    let range = KeyRange::with_prefix(rng.pick::<&[u8]>(&[b"k", b"k1", b"{t}"]));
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
