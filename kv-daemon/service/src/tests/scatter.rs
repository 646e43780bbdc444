//! Lists and range deletes over the clusters `a`, where they begin, and `b`.

use std::ops::ControlFlow;

use carp::{Change, ClusterName, ShardMap};
use kv_api::failure::Outcome;
use kv_api::json::keys::FolderPage;
use kv_api::key_range::KeyRange;
use kv_api::keys::ListResult;
use kv_api::transaction::{Command, KeyOrRange, Operation};

use super::ownership::{map_after, map_of, set_map_command, to_cluster_name};
use super::*;
use crate::call::ForwardResult;
use crate::request::Answer;
use crate::sharding::scatter::{ListStep, Listing, Position, RangeDelete};
use crate::store::Store;
use crate::store::command::CommandEncoding;
use crate::store::folders::FolderPageOf;

fn store_of(cluster: &str, map: &ShardMap) -> Store {
    let mut store = Store::default();
    store.apply(&set_map_command(cluster, map));
    // The store refuses the keys of the other cluster.
    for number in 0..100 {
        store.apply(&encode_as_command(&put(&format!("k{number:02}"), "v")));
    }
    store
}

fn begin(query: &ListQuery, a: &Store) -> Listing {
    Listing::new(query.clone(), a.ownership().map(|it| &**it))
}

/// Carries out a listing, and calls `after_round` with `b` after each round of pages. `None` for a restart.
fn run(
    mut listing: Listing,
    (a, mut b): (&Store, Store),
    mut after_round: impl FnMut(&mut Store),
) -> Option<(ListResult, Position)> {
    let mut pages = Vec::new();
    loop {
        pages = match listing.step(pages, true) {
            ListStep::Fetch(requests) => Vec::from_iter(requests.iter().map(|it| {
                let store = if it.remote.is_some() { &b } else { a };
                ListResult {
                    slots_digest: store.ownership().unwrap().slots_digest(),
                    ..store.list_at(&it.query, it.revision.unwrap_or(store.revision())).unwrap()
                }
            })),
            ListStep::Done(listed, _) => return Some((listed, listing.position())),
            ListStep::Restart => return None,
        };
        after_round(&mut b);
    }
}

fn list(query: ListQuery, a: &Store, b: &Store) -> Option<ListResult> {
    Some(run(begin(&query, a), (a, b.clone()), |_| {})?.0)
}

fn position_of(text: &[(&str, u64)]) -> Position {
    text.iter().map(|(name, revision)| (ClusterName::new(*name), *revision)).collect()
}

#[test]
fn a_page_that_takes_several_rounds_shows_the_keys_as_they_were_at_its_position() {
    let map = map_of(&["a", "b"]);
    let (a, b) = (store_of("a", &map), store_of("b", &map));
    let query = ListQuery { limit: 1000, ..ListQuery::default() };
    let more_keys = (100..300).map(|it| encode_as_command(&put(&format!("k{it}"), "v")));
    let b = more_keys.fold(b, |mut b, command| {
        b.apply(&command);
        b
    });
    let (before, mut round_count) = (list(query.clone(), &a, &b).unwrap(), 0);
    let delete_all = |b: &mut Store| {
        round_count += 1;
        let then = vec![Operation::Delete(KeyOrRange::Range(KeyRange::with_prefix(b"k")))];
        b.apply(&Command { then, ..Command::default() }.encode());
    };
    // A folder begins with small pages.
    let listing = begin(&query, &a).in_folders(b'/');
    let (listed, position) = run(listing, (&a, b.clone()), delete_all).unwrap();
    assert!(1 < round_count);
    assert_eq!(listed.items, before.items);
    assert_eq!(position, position_of(&[("a", a.revision()), ("b", b.revision())]));
}

#[test]
fn a_position_needs_one_revision_of_each_cluster() {
    let a = store_of("a", &map_of(&["a", "b"]));
    let query = ListQuery { limit: 1, ..ListQuery::default() };
    let is_taken = |text: &[(&str, u64)]| begin(&query, &a).at(&position_of(text)).is_ok();
    assert!(is_taken(&[("b", 0), ("a", 3)]));
    assert!(!is_taken(&[("", 3)]));
    assert!(!is_taken(&[("a", 3)]));
    assert!(!is_taken(&[("a", 3), ("a", 4), ("b", 3)]));
    assert!(!is_taken(&[("a", 3), ("b", 3), ("c", 3)]));
}

#[test]
fn the_folders_of_several_clusters_are_those_of_one() {
    let map = map_of(&["a", "b"]);
    let mut stores = [store_of("a", &map), store_of("b", &map), Store::default()];
    // More large subfolders than a page has rounds, between keys and small subfolders.
    let keys = (0..230).flat_map(|folder| {
        let key_count = if folder % 20 == 0 { 1 } else { 70 };
        let keys = (0..key_count).map(move |it| format!("d/{folder}/{it}"));
        keys.chain((folder % 50 == 0).then(|| format!("d/{folder}")))
    });
    for key in keys {
        stores.iter_mut().for_each(|it| drop(it.apply(&encode_as_command(&put(&key, "v")))));
    }
    let ([a, b, whole], range) = (&stores, KeyRange::with_prefix(b"d/"));
    let essence = |page: FolderPage| page.items.into_iter().map(|it| (it.0, it.1.is_some()));
    for (limit, reverse) in [(1, false), (7, true), (1000, false), (1000, true)] {
        let mut query = ListQuery { range: range.clone(), limit, reverse, ..ListQuery::default() };
        let expected = whole.list_folder(&ListQuery { limit: 1000, ..query.clone() }, b'/');
        let mut found = Vec::new();
        loop {
            let listing = begin(&query, a).in_folders(b'/');
            let page =
                FolderPage::of_list(run(listing, (a, b.clone()), |_| {}).unwrap().0, &range, b'/');
            query.after.clone_from(&page.next);
            found.extend(essence(page));
            if query.after.is_none() {
                break;
            }
        }
        assert_eq!(found, Vec::from_iter(essence(expected)), "{limit}, {reverse}");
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
    assert_eq!(range.on_survey(Ok((vec![1, 2], Vec::new()))), Ok(ControlFlow::Continue(request)));
    range.on_own_answer(Ok(deleted(7))).unwrap();
    range.on_answer(&b, ForwardResult::Answered(Ok(deleted(90)))).unwrap();
    assert_eq!(
        range.on_survey(Ok((vec![2, 1], Vec::new()))),
        Ok(ControlFlow::Continue(delete("k")))
    );
    range.on_own_answer(Ok(deleted(8))).unwrap();
    let failure = range.on_answer(&b, ForwardResult::NothingSent).unwrap_err();
    assert_eq!(failure.outcome, Some(Outcome::Unknown));
    assert_eq!(range.on_survey(Ok((vec![2, 1], Vec::new()))), Ok(ControlFlow::Break((6, 8))));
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
