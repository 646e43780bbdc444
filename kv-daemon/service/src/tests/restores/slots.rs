//! Which maps may give the slots of `a` another owner without a move.

use kv_api::store_id::StoreId;
use serde_json::json;

use super::*;
use crate::sharding::gate::check_new_map;

fn with_unpublished(store: &SharedStore, from: &str, to: &str) -> Store {
    with_moves(store, "unpublished", json!({ slot_of(from).0.to_string(): [to, 2] }))
}

#[test]
fn a_map_takes_unreleased_slots_only_within_one_store() {
    let (map, [ours, theirs]) = (moved("a", "b", 2), [1, 2].map(|it| Some(StoreId::new(it))));
    let mut store = restored("a", &first_map()).view();
    assert_refused(check_new_map(&store, &map, None), "have not moved");
    store.store_id = ours;
    assert_eq!(check_new_map(&store, &map, ours), Ok(()));
    assert_refused(check_new_map(&store, &map, theirs), "that of the store");
    assert_refused(check_new_map(&store, &map, None), "have not moved");
}

#[test]
fn without_ids_only_a_forgotten_member_explains_a_new_owner() {
    let store = cluster("a", &first_map());
    for map in [moved("a", "b", 2), moved("a", "b", 3), moved("b", "a", 2)] {
        assert_refused(check_new_map(&store.view(), &map, None), "have not moved");
    }
    let left_after_move = edited(&moved("a", "b", 2), |it| it.forget_member(&name("a")).unwrap());
    assert_refused(check_new_map(&store.view(), &left_after_move, None), "gives 1 slots");
    assert_eq!(check_new_map(&store.view(), &without("b"), None), Ok(()));
    let store = with_unpublished(&store, "b", "a");
    assert_eq!(check_new_map(&store, &without("a"), None), Ok(()));
    assert_refused(check_new_map(&store, &moved("b", "c", 3), None), "have not moved");
}
