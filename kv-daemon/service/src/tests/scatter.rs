//! Lists and range deletes over the clusters `a`, where they begin, and `b`.

use std::ops::ControlFlow;

use carp::{Change, ShardMap};

use super::ownership::{map_after, map_of, set_map_command, to_cluster_name};
use super::*;
use crate::call::ForwardResult;
use crate::internal::{ListStep, Listing, RangeDelete};
use crate::request::{Answer, ListResult, Outcome};
use crate::store::Store;

fn store_of(cluster: &str, map: &ShardMap) -> Store {
    let mut store = Store::default();
    store.apply(&set_map_command(cluster, map));
    // The store refuses the keys of the other cluster.
    for number in 0..100 {
        store.apply(&encode_as_command(&put(&format!("k{number:02}"), "v")));
    }
    store
}

/// `None` for a restart.
fn list(query: ListQuery, a: &Store, b: &Store) -> Option<ListResult> {
    let mut listing = Listing::new(query, a.ownership().map(|it| &**it));
    let mut pages = Vec::new();
    loop {
        pages = match listing.step(pages, true) {
            ListStep::Fetch(queries) => Vec::from_iter(queries.iter().map(|(remote, query)| {
                let store = if remote.is_some() { b } else { a };
                ListResult {
                    slots_digest: store.ownership().unwrap().slots_digest(),
                    ..store.list(query)
                }
            })),
            ListStep::Done(listed, _) => return Some(listed),
            ListStep::Restart => return None,
        };
    }
}

#[test]
fn the_pages_of_a_list_have_every_key_once_and_in_order() {
    let map = map_of(&["a", "b"]);
    let (a, b) = (store_of("a", &map), store_of("b", &map));
    for (limit, reverse) in [(1, false), (7, true), (40, false), (1000, true)] {
        let (mut query, mut keys) = (ListQuery { limit, reverse, ..ListQuery::default() }, vec![]);
        loop {
            let page = list(query.clone(), &a, &b).unwrap();
            keys.extend(page.items.into_iter().map(|(key, _)| key));
            let Some(next) = page.next else { break };
            query.after = Some(next);
        }
        let number = |it| if reverse { 99 - it } else { it };
        assert_eq!(keys, Vec::from_iter((0..100).map(|it| format!("k{:02}", number(it)))));
    }
    let count = ListQuery { limit: 1, shape: ListShape::Count, ..ListQuery::default() };
    assert_eq!(list(count, &a, &b).unwrap().count, 100);
}

#[test]
fn a_list_starts_over_if_the_clusters_disagree_about_their_slots() {
    let map = map_of(&["a", "b"]);
    let newer = map_after(&map, Change::Weight(to_cluster_name("a"), 3));
    let query = ListQuery { limit: 100, ..ListQuery::default() };
    assert_eq!(list(query, &store_of("a", &map), &store_of("b", &newer)), None);
}

#[test]
fn a_range_delete_is_repeated_without_its_idempotency_key_if_slots_have_moved() {
    let request = delete("k").with_idempotency_key(Some(bytes("once")));
    let deleted = |revision| {
        let operations = vec![OperationResult::Deleted { deleted: 2 }];
        Answer::Transaction(TransactionResult { succeeded: true, revision, operations })
    };
    let (mut range, b) = (RangeDelete::new(request.clone()), to_cluster_name("b"));
    assert_eq!(range.on_survey(Ok(vec![1, 2])), Ok(ControlFlow::Continue(request)));
    range.on_own_answer(Ok(deleted(7))).unwrap();
    range.on_answer(&b, ForwardResult::Answered(Ok(deleted(90)))).unwrap();
    assert_eq!(range.on_survey(Ok(vec![2, 1])), Ok(ControlFlow::Continue(delete("k"))));
    range.on_own_answer(Ok(deleted(8))).unwrap();
    let failure = range.on_answer(&b, ForwardResult::NothingSent).unwrap_err();
    assert_eq!(failure.outcome, Some(Outcome::Unknown));
    assert_eq!(range.on_survey(Ok(vec![2, 1])), Ok(ControlFlow::Break((6, 8))));
}

#[test]
fn a_list_starts_over_if_its_cluster_joins_a_store_without_slots() {
    for has_joined in [false, true] {
        let mut listing = Listing::new(RangeDelete::survey(), None);
        assert!(matches!(listing.step(Vec::new(), false), ListStep::Fetch(_)));
        let step = listing.step(vec![ListResult::default()], has_joined);
        assert_eq!(matches!(step, ListStep::Restart), has_joined);
    }
}
