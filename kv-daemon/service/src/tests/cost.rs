//! A read costs what it returns. The cost is the number of nodes that it visits in the store's
//! trees, once the blocks of the history that it needs are sorted.

use std::sync::Arc;
use std::task::Waker;

use kv_api::keys::EventId;
use kv_api::transaction::{Operation, Query, SortBy};
use raft_core::state_machine::StateMachine;
use raft_core::types::{LogPosition, Time};

use super::ownership::{map_of, set_map_command};
use super::*;
use crate::store::Store;
use crate::store::command::CommandEncoding;
use crate::store::command::{Abort, encode_compact};
use crate::store::level::{LEVEL_MAX, encode_raise};
use crate::store::ordered_map::VISITS;
use crate::store::shared::SharedStore;
use crate::watch::Watch;
use crate::watch::registry::WatchRegistration;
use crate::watch::subscription::{Subscription, WatchOptions, WatchStep};

const PREFIX: &str = "{pods}/";

fn key(number: u64) -> Bytes {
    format!("{PREFIX}{:03}/{number:08}", number % 100).into()
}

fn prefix() -> KeyRange {
    KeyRange::with_prefix(PREFIX.as_bytes())
}

fn write(store: &mut SharedStore, keys: impl IntoIterator<Item = Bytes>) {
    let put = |key| Operation::Put { key, value: Bytes::new() };
    let command = Command { then: keys.into_iter().map(put).collect(), ..Command::default() };
    let reply = store.apply(LogPosition::default(), &command.encode());
    assert!(matches!(reply, Reply::Transaction(_)), "{reply:?}");
}

/// A store with a shard map. It has written "first" at revision 2, then its keys, and then "last".
fn filled(key_count: u64) -> SharedStore {
    let mut store = SharedStore::new();
    for command in [encode_raise(LEVEL_MAX), set_map_command("a", &map_of(&["a"]))] {
        store.apply(LogPosition::default(), &command);
    }
    write(&mut store, [bytes("first")]);
    (0..key_count).step_by(100).for_each(|first| write(&mut store, (first..first + 100).map(key)));
    write(&mut store, [bytes("last")]);
    store
}

fn visits(read: impl Fn()) -> u64 {
    read();
    let before = VISITS.get();
    read();
    VISITS.get() - before
}

fn in_transaction(store: &Store, query: Query, writes: bool) -> Reply {
    let put = writes.then(|| Operation::Put { key: key(0), value: Bytes::new() });
    let then = [Operation::Query(Box::new(query))].into_iter().chain(put).collect();
    store.clone().apply(&Command { then, ..Command::default() }.encode())
}

/// Follows a watch from revision 2 to its first event.
fn first_event(store: &SharedStore, range: KeyRange) -> Bytes {
    let source = WatchRegistration::new(Arc::default(), range.clone(), Waker::noop().clone());
    let watch = Watch::starting_at(range, EventId { revision: 2, number: 0 });
    let mut watch = Subscription::new(
        Default::default(),
        Arc::new(source),
        watch,
        WatchOptions::default(),
        Time(0),
    );
    loop {
        match watch.step(Time(0), store, u64::MAX, |_| true).unwrap() {
            WatchStep::Send(events) => return events[0].key.clone(),
            WatchStep::Skip => watch.skip_other_keys(store),
            step => assert_eq!(step, WatchStep::Yield),
        }
    }
}

#[test]
fn a_small_answer_takes_few_visits_in_a_store_of_any_size() {
    for key_count in [20_000, 200_000] {
        let store = filled(key_count);
        let view = store.view();
        let check = |what: &str, visits_max: u64, read: &dyn Fn()| {
            let visits = visits(read);
            assert!(visits <= visits_max, "{what} of {key_count} keys: {visits} visits");
        };
        let count = Query { shape: ListShape::Count, ..Query::of(prefix()) };
        let first = Query { limit: 1, ..Query::of(prefix()) };
        let last = Query { reverse: true, ..first.clone() };
        for query in [count, first, last] {
            let run = |query| assert_eq!(view.query(query, usize::MAX).unwrap().count, key_count);
            check("a query", 30, &|| run(&query));
            for writes in [false, true] {
                check("a transaction", 50, &|| {
                    let reply = in_transaction(&view, query.clone(), writes);
                    assert!(matches!(reply, Reply::Transaction(_)), "{reply:?}");
                });
            }
        }
        let count = ListQuery { range: prefix(), shape: ListShape::Count, ..ListQuery::default() };
        check("a count", 30, &|| assert_eq!(view.list(&count).count, key_count));

        // Up to 255 changes at either end are in no block.
        check("an old count", 200, &|| assert_eq!(view.list_at(&count, 3).unwrap().count, 100));
        check("an old get", 200, &|| assert!(view.get_at(b"first", 2).unwrap().is_some()));
        let old_get = Query { revision: Some(2), ..Query::of(KeyRange::of_key(b"first")) };
        check("an old get in a transaction", 200, &|| {
            assert!(matches!(in_transaction(&view, old_get.clone(), false), Reply::Transaction(_)));
        });
        // A watch reads 1,000 changes before it skips.
        for range in [KeyRange::of_key(b"last"), KeyRange::with_prefix(b"la")] {
            check("a watch", 300, &|| assert_eq!(first_event(&store, range.clone()), "last"));
        }
    }
}

#[test]
fn the_pages_of_one_revision_cost_their_keys_also_under_writes() {
    let visits_for = |key_count: u64| {
        let mut store = filled(key_count);
        let (mut range, revision) = (prefix(), Some(store.revision()));
        let (mut listed_count, mut total_visits) = (0, 0);
        while listed_count < key_count {
            let written = listed_count..listed_count + 200;
            write(&mut store, written.map(|it| key(it * 7919 % (2 * key_count))));
            let query = Query { limit: 500, revision, ..Query::of(range.clone()) };
            let before = VISITS.get();
            let page = store.view().query(&query, usize::MAX).unwrap();
            total_visits += VISITS.get() - before;
            assert_eq!((page.count, page.items.len()), (key_count - listed_count, 500));
            range.start = KeyRange::of_key(&page.items[499].0).end;
            listed_count += 500;
        }
        total_visits
    };
    let (few, many) = (visits_for(10_000), visits_for(100_000));
    // The trees are deeper too. Visiting all later changes for each page would take a hundred times.
    assert!(many <= 17 * few, "{few} visits, and {many} for ten times the keys");
}

#[test]
fn a_transaction_is_refused_for_the_keys_and_changes_that_it_would_visit() {
    let view = filled(100_100).view();
    let first = Query { limit: 1, ..Query::of(prefix()) };
    for (query, writes) in [
        (Query { shape: ListShape::Keys, ..Query::of(prefix()) }, false),
        (Query { sort_by: SortBy::CreateRevision, ..first.clone() }, false),
        (Query { mod_revisions: 0..=1, ..first.clone() }, false),
        (Query { revision: Some(2), ..first.clone() }, false),
        (Query { revision: Some(2), ..Query::of(KeyRange::of_key(b"first")) }, true),
    ] {
        assert_eq!(in_transaction(&view, query, writes), Reply::Aborted(Abort::TooManyKeys));
    }
    let of_level_6 = Store { level: 6, ..view };
    assert_eq!(in_transaction(&of_level_6, first, true), Reply::Aborted(Abort::TooManyKeys));
}

#[test]
fn the_index_counts_as_memory_until_it_is_compacted_and_shortens_no_history() {
    let mut store = filled(10_000);
    let (digest, (_, history_bytes)) = (store.view().digest(), store.history_size());
    assert_eq!(store.view().history_memory_bytes(), history_bytes);

    store.view().get_at(b"first", 2).unwrap();
    let index_bytes = store.view().history_memory_bytes() - history_bytes;
    assert!((38 * 10_000..=40 * 10_000).contains(&index_bytes), "{index_bytes}");
    assert_eq!(store.due_compaction_revision(history_bytes, usize::MAX), None);
    assert_eq!(store.view().digest(), digest);

    store.apply(LogPosition::default(), &encode_compact(store.revision()));
    assert_eq!(store.view().history.index_bytes(), 0);
}

#[test]
fn a_query_is_quick_if_it_visits_little_and_sorts_no_block() {
    let view = filled(5000).view();
    let old_get = Query { revision: Some(2), ..Query::of(KeyRange::of_key(b"first")) };
    let page = Query { limit: 500, ..Query::of(prefix()) };
    for (query, is_quick) in [
        (page.clone(), true),
        (Query { revision: Some(view.revision() - 3), ..page.clone() }, true),
        (Query::of(KeyRange::with_prefix(b"{pods}/007/")), true),
        (Query::of(prefix()), false),
        (Query { sort_by: SortBy::Version, ..page.clone() }, false),
        (Query { revision: Some(2), ..page }, false),
        (old_get.clone(), false),
    ] {
        assert_eq!(view.is_quick(&query), is_quick, "{query:?}");
    }
    view.query(&old_get, usize::MAX).unwrap();
    assert!(view.is_quick(&old_get));
}
