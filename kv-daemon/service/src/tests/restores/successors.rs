//! When the coordinator `a` counts as restored, and when it skips epochs.

use carp::Epoch;

use super::*;
use crate::internal::sharding::{ClientAccess, Input, MapSync, SKIPPED_EPOCHS, Step, StoreId};
use crate::sharding::gate::check_new_map;
use crate::sharding::place::is_forgotten;
use crate::sharding::restored::{check_slots, members_to_ask};
use crate::store::command::Reply;
use crate::store::level::{LINEAGE_LEVEL, encode_raise};
use crate::store::lineage::{Claim, skipped};
use crate::store::ownership::SetMap;
use crate::store::store_id::map_json;
use crate::tests::snapshot::{collect_pieces, restore};

fn raised(mut store: SharedStore) -> SharedStore {
    store.apply(position_at(2), &encode_raise(LINEAGE_LEVEL));
    store
}

/// Returns whether the map is taken.
fn set(store: &mut SharedStore, map: &ShardMap, claim: Option<Claim>) -> bool {
    let cluster = store.ownership().map_or(name("a"), |it| it.cluster().clone());
    let command = SetMap { cluster, map_json: map_json(map, None, claim) }.encode();
    matches!(store.apply(position_at(3), &command), Reply::MapSet { .. })
}

#[test]
fn from_level_10_on_a_high_revision_is_no_restore() {
    let foreign = moved("a", "b", 2);
    for (store, is_restored) in
        [(cluster("a", &first_map()), true), (raised(cluster("a", &first_map())), false)]
    {
        let mut store = store.view();
        store.revision = REVISION_BUMP;
        assert_eq!(store.doubtful_ownership().is_some(), is_restored);
        assert_eq!(check_new_map(&store, &foreign, None).is_ok(), is_restored);
    }
}

#[test]
fn a_restore_outlasts_a_raise_and_a_snapshot() {
    let mut restored_later = raised(cluster("a", &first_map()));
    restored_later.raise_revisions(0);
    for store in [raised(restored("a", &first_map())), restored_later] {
        let mut copy = SharedStore::new();
        restore(&mut copy, &collect_pieces(store.snapshot())).unwrap();
        assert!(copy.view().is_restored() && copy.view().due_claim() == Some(Claim::Skips));
    }
}

#[test]
fn a_skip_is_made_once_and_changes_only_the_epoch() {
    let (map, mut store) = (first_map(), raised(cluster("a", &first_map())));
    assert!(!set(&mut store, &skipped(&map), Some(Claim::Skips)));
    let attached = paced(&map, 1);
    assert!(set(&mut store, &attached, Some(Claim::Replaces)) && store.view().is_restored());
    assert!(!set(&mut store, &skipped(&paced(&map, 2)), Some(Claim::Skips)));
    for _ in 0..2 {
        assert!(set(&mut store, &skipped(&attached), Some(Claim::Skips)));
    }
    assert_eq!(store.map_epoch(), Some(2 + SKIPPED_EPOCHS));
    assert!(!set(&mut store, &skipped(&skipped(&attached)), Some(Claim::Skips)));
    let later = paced(&skipped(&attached), 2);
    for due in [Some(Claim::Confirms), None] {
        assert!(set(&mut store, &later, Some(Claim::Confirms)));
        assert_eq!(store.view().due_claim(), due);
    }
}

#[test]
fn a_claim_concerns_only_a_coordinator_at_level_10() {
    for mut store in [cluster("a", &first_map()), raised(cluster("b", &first_map()))] {
        assert!(set(&mut store, &skipped(&first_map()), Some(Claim::Skips)));
        assert!(set(&mut store, &paced(&skipped(&first_map()), 1), Some(Claim::Replaces)));
        assert!(!store.view().is_restored());
    }
}

#[test]
fn alone_in_its_map_only_an_heir_skips() {
    assert_eq!(raised(restored("a", &map_of(&["a"]))).view().due_claim(), None);
    let (map, mut heir) = (map_of(&["b", "a"]), raised(cluster("a", &map_of(&["b", "a"]))));
    set(
        &mut heir,
        &edited(&map, |it| it.forget_member(&name("b")).unwrap()),
        Some(Claim::Inherits),
    );
    assert!(heir.view().due_claim() == Some(Claim::Skips) && !heir.view().is_restored());
}

#[test]
fn a_restored_cluster_that_is_sharded_later_succeeds_nobody() {
    let mut store = raised(SharedStore::new());
    store.raise_revisions(REVISION_BUMP);
    set(&mut store, &first_map(), None);
    assert!(store.view().is_restored() && store.view().due_claim().is_none());
}

#[test]
fn a_successor_skips_only_with_all_members_and_before_any_other_map() {
    let (map, fork) = (paced(&first_map(), 1), paced(&first_map(), 2));
    let mut store = raised(restored("a", &map)).view();
    store.store_id = Some(StoreId::new(1));
    let b = gaining("b", &map, "c");
    for (c, due) in [
        (reporting("c", &map), Some(2 + SKIPPED_EPOCHS)),
        (reporting("c", &first_map()), None),
        (reporting("c", &fork), None),
        (silent(), Some(3)),
    ] {
        let mut sync = MapSync::new(None, ClientAccess::Open, 1);
        sync.step(ms(0), &store, Input::Done);
        let proposed = match sync.step(ms(0), &store, Input::Surveyed(vec![b.clone(), c.clone()])) {
            Some(Step::Send { map_json, .. }) => {
                Some(ShardMap::from_json(&map_json).unwrap().epoch())
            }
            _ => None,
        };
        assert_eq!(proposed, due.map(Epoch), "{c:?}");
    }
}

#[test]
fn a_restored_coordinator_serves_once_all_have_the_skip() {
    let (map, mut store) = (first_map(), raised(restored("a", &first_map())));
    let check = |store: &SharedStore, b, c| {
        check_slots(&store.view(), None, &members_to_ask(&store.view(), None), &[b, c])
    };
    assert_refused(check(&store, reporting("b", &map), reporting("c", &map)), "kv carp check");
    let next = skipped(&map);
    set(&mut store, &next, Some(Claim::Skips));
    assert_refused(
        check(&store, reporting("b", &next), reporting("c", &paced(&map, 1))),
        "kv carp check",
    );
    assert_eq!(check(&store, reporting("b", &next), reporting("c", &next)), Ok(()));
}

#[test]
fn a_member_keeps_its_keys_if_a_successor_has_never_heard_of_it() {
    let store_id = Some(StoreId::new(1));
    let (ours, unaware) = (paced(&moved("a", "c", 2), 1), paced(&map_of(&["a", "b"]), 1));
    let later = (1..4).fold(skipped(&without("c")), |map, it| paced(&map, it));
    for (ours, theirs, is_due) in [
        (paced(&first_map(), 1), skipped(&without("c")), true),
        (first_map(), skipped(&without("c")), false),
        (paced(&first_map(), 1), later, false),
        (ours.clone(), skipped(&unaware), true),
        (ours.clone(), (2..6).fold(skipped(&unaware), |map, it| paced(&map, it)), true),
        (ours, unaware, false),
    ] {
        let mut store = cluster("c", &ours).view();
        store.store_id = store_id;
        assert_eq!(is_forgotten(&store, &Finding { store_id, ..reporting("a", &theirs) }), is_due);
        assert_eq!(check_new_map(&store, &theirs, store_id).is_err(), is_due);
    }
}
