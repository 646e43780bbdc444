//! When the coordinator `a` counts as restored, and how it applies the claims in a log of level 10.

use super::*;
use crate::store::command::Reply;
use crate::store::level::{LINEAGE_LEVEL, encode_raise};
use crate::store::lineage::{Claim, SKIPPED_EPOCHS, skipped};
use crate::store::ownership::SetMap;
use crate::tests::snapshot::{collect_pieces, restore};

fn raised(mut store: SharedStore) -> SharedStore {
    store.apply(position_at(2), &encode_raise(LINEAGE_LEVEL));
    store
}

/// Returns whether the map is taken.
fn set(store: &mut SharedStore, map: &ShardMap, claim: Option<Claim>) -> bool {
    let cluster = store.ownership().map_or(name("a"), |it| it.cluster().clone());
    let mut json: Value = serde_json::from_str(&map.to_json()).unwrap();
    json["claim"] = claim.map(|it| format!("{it:?}").to_lowercase()).into();
    let command = SetMap { cluster, map_json: json.to_string().into() }.encode();
    matches!(store.apply(position_at(3), &command), Reply::MapSet { .. })
}

#[test]
fn from_level_10_on_a_high_revision_is_no_restore() {
    for (store, is_restored) in
        [(cluster("a", &first_map()), true), (raised(cluster("a", &first_map())), false)]
    {
        let mut store = store.view();
        store.revision = REVISION_BUMP;
        assert_eq!(store.is_restored(), is_restored);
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
