//! Tests which shard maps a cluster accepts, and which slots (groups of keys) the cluster then
//! serves. The tests for moving slots between clusters are in `moves.rs`.

use carp::{Change, ClusterName, Epoch, MapRefused, Member, Ownership, ShardMap, ShardMapError};
use carp::{SlotBits, SlotState};

fn cluster_name(name: &str) -> ClusterName {
    ClusterName::new(name).unwrap()
}

fn member(name: &str) -> Member {
    Member::new(cluster_name(name), vec![format!("http://{name}:1")])
}

fn new_map(names: &[&str]) -> ShardMap {
    let members = names.iter().map(|name| member(name)).collect();
    ShardMap::with_members("kv", SlotBits::new(4).unwrap(), 0, members).unwrap()
}

fn after_change(map: &ShardMap, change: Change) -> ShardMap {
    let mut next = map.clone();
    next.apply_plan_at_once(&map.plan(change).unwrap()).unwrap();
    next
}

/// Installs a map in a cluster without keys. Returns `Ok(None)` if the cluster already has the map.
fn install(
    current_ownership: Option<&Ownership>,
    own_name: &str,
    map: &ShardMap,
) -> Result<Option<Ownership>, MapRefused> {
    Ownership::after_installing(current_ownership, &cluster_name(own_name), map.clone(), |_| 0)
}

fn must_install(
    current_ownership: Option<&Ownership>,
    own_name: &str,
    map: &ShardMap,
) -> Ownership {
    install(current_ownership, own_name, map).unwrap().expect("the map was already installed")
}

#[test]
fn the_first_owners_of_a_map_serve_at_once() {
    let map = new_map(&["a", "b"]);
    let (a, b) = (must_install(None, "a", &map), must_install(None, "b", &map));
    assert_eq!((a.slots_serving(), b.slots_serving()), (8, 8));
    assert_eq!(a.slots_digest().wrapping_add(b.slots_digest()), a.digest_of_all_slots());
    assert_eq!(must_install(None, "c", &map).slots_serving(), 0, "a non-member serves slots");
    for slot in map.slot_bits().all_slots() {
        let is_served_by = |ownership: &Ownership| ownership.slot_state(slot) == SlotState::Serving;
        assert!(is_served_by(&a) != is_served_by(&b));
    }
    assert_eq!(install(Some(&a), "a", &map), Ok(None), "the same map was installed twice");
}

#[test]
fn a_map_that_would_lose_keys_is_refused_with_the_key_count() {
    let first = new_map(&["a", "b"]);
    let seven_keys = |_: &[bool]| 7;
    let refusal = Ownership::after_installing(None, &cluster_name("a"), first.clone(), seven_keys)
        .unwrap_err();
    assert_eq!(refusal, MapRefused::HoldsForeignKeys { key_count: 7 });
    assert!(refusal.to_string().contains("7 keys"));
    let one_key_per_slot =
        |is_slot_lost: &[bool]| is_slot_lost.iter().filter(|is_lost| **is_lost).count() as u64;
    let refusal =
        Ownership::after_installing(None, &cluster_name("a"), first.clone(), one_key_per_slot)
            .unwrap_err();
    assert_eq!(
        refusal,
        MapRefused::HoldsForeignKeys { key_count: 8 },
        "only keys in slots of other clusters must be counted"
    );

    let a = must_install(None, "a", &first);
    let map_with_new_urls = first.update_from_json(
        br#"{"carp":2,"name":"kv","epoch":2,
            "members":[{"id":"a","urls":["http://x"]},{"id":"b"}]}"#,
    );
    let must_not_count_keys =
        |_: &[bool]| unreachable!("keys were counted although no slot is lost");
    let a = Ownership::after_installing(
        Some(&a),
        &cluster_name("a"),
        map_with_new_urls.unwrap(),
        must_not_count_keys,
    )
    .unwrap()
    .unwrap();
    assert_eq!(a.shard_map().epoch(), Epoch(2));
}

#[test]
fn a_map_with_a_wrong_name_or_epoch_is_refused() {
    let (first, conflicting_map) = (new_map(&["a", "b"]), new_map(&["b", "a"]));
    let second = after_change(&first, Change::Weight(cluster_name("a"), 2));
    let a = must_install(None, "a", &second);
    let (ours, theirs) = (cluster_name("a"), cluster_name("b"));
    assert_eq!(install(Some(&a), "b", &second), Err(MapRefused::WrongClusterName { ours, theirs }));
    let older_epoch_error = ShardMapError::OlderEpoch { ours: Epoch(2), theirs: Epoch(1) };
    assert_eq!(install(Some(&a), "a", &first), Err(MapRefused::Invalid(older_epoch_error)));
    let a = must_install(None, "a", &first);
    let conflict_error = ShardMapError::ConflictingEpoch(Epoch(1));
    assert_eq!(install(Some(&a), "a", &conflicting_map), Err(MapRefused::Invalid(conflict_error)));
}

#[test]
fn a_client_is_redirected_to_the_owner() {
    let map = new_map(&["a", "b"]);
    let a = must_install(None, "a", &map);
    let key = |n: u32| format!("k{n}").into_bytes();
    let foreign_key = (0..).map(key).find(|key| !a.serves(key)).unwrap();
    let redirect = a.redirect(&foreign_key).unwrap();
    assert_eq!(
        (redirect.owner, redirect.epoch, redirect.slot_epoch),
        (cluster_name("b"), Epoch(1), 1)
    );
    assert_eq!(
        (redirect.slot, redirect.urls),
        (map.slot(&foreign_key), vec!["http://b:1".to_owned()])
    );
    let own_key = (0..).map(key).find(|key| a.serves(key)).unwrap();
    assert_eq!(a.redirect(&own_key), None);
}
