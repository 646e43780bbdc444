//! Tests which maps a cluster accepts, and which slots it then serves. Moves are in `moves.rs`.

use carp::{Change, Epoch, MapRefused, Member, MemberId, Ownership, ShardMap, ShardMapError};
use carp::{SlotBits, SlotState};

fn id(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

fn member(name: &str) -> Member {
    Member::new(id(name), vec![format!("http://{name}:1")])
}

fn map(names: &[&str]) -> ShardMap {
    let members = names.iter().map(|name| member(name)).collect();
    ShardMap::with_members("kv", SlotBits::new(4).unwrap(), 0, members).unwrap()
}

fn after_change(map: &ShardMap, change: Change) -> ShardMap {
    let mut next = map.clone();
    next.apply_plan(&map.plan(change).unwrap()).unwrap();
    next
}

/// Installs a map in a cluster without keys.
fn install(
    current: Option<&Ownership>,
    me: &str,
    map: &ShardMap,
) -> Result<Option<Ownership>, MapRefused> {
    Ownership::install(current, &id(me), map.clone(), |_| 0)
}

fn installed(current: Option<&Ownership>, me: &str, map: &ShardMap) -> Ownership {
    install(current, me, map).unwrap().expect("the map was already installed")
}

#[test]
fn the_first_owners_of_a_map_serve_at_once() {
    let map = map(&["a", "b"]);
    let (a, b) = (installed(None, "a", &map), installed(None, "b", &map));
    assert_eq!((a.slots_serving(), b.slots_serving()), (8, 8));
    assert_eq!(a.slots_digest().wrapping_add(b.slots_digest()), a.digest_of_all_slots());
    assert_eq!(installed(None, "c", &map).slots_serving(), 0, "a non-member serves slots");
    for slot in map.slots().all() {
        let serve = |own: &Ownership| own.slot_state(slot) == SlotState::Serving;
        assert!(serve(&a) != serve(&b));
    }
    assert_eq!(install(Some(&a), "a", &map), Ok(None), "the same map was installed twice");
}

#[test]
fn a_map_that_would_lose_keys_is_refused_with_their_number() {
    let first = map(&["a", "b"]);
    let seven_keys = |_: &[bool]| 7;
    let refused = Ownership::install(None, &id("a"), first.clone(), seven_keys).unwrap_err();
    assert_eq!(refused, MapRefused::HoldsForeignKeys { keys: 7 });
    assert!(refused.to_string().contains("7 keys"));
    let one_key_per_slot = |lost: &[bool]| lost.iter().filter(|is_lost| **is_lost).count() as u64;
    let refused = Ownership::install(None, &id("a"), first.clone(), one_key_per_slot).unwrap_err();
    assert_eq!(
        refused,
        MapRefused::HoldsForeignKeys { keys: 8 },
        "only keys in slots of other clusters must be counted"
    );

    let a = installed(None, "a", &first);
    let urls_only = first.update_from_json(
        br#"{"carp":2,"name":"kv","epoch":2,
            "members":[{"id":"a","urls":["http://x"]},{"id":"b"}]}"#,
    );
    let not_called = |_: &[bool]| unreachable!("keys were counted although no slot is lost");
    let a =
        Ownership::install(Some(&a), &id("a"), urls_only.unwrap(), not_called).unwrap().unwrap();
    assert_eq!(a.shard_map().epoch(), Epoch(2));
}

#[test]
fn a_map_with_a_wrong_name_or_epoch_is_refused() {
    let (first, other) = (map(&["a", "b"]), map(&["b", "a"]));
    let second = after_change(&first, Change::Weight(id("a"), 2));
    let a = installed(None, "a", &second);
    let (ours, theirs) = (id("a"), id("b"));
    assert_eq!(install(Some(&a), "b", &second), Err(MapRefused::WrongClusterName { ours, theirs }));
    let older = ShardMapError::OlderEpoch { ours: Epoch(2), theirs: Epoch(1) };
    assert_eq!(install(Some(&a), "a", &first), Err(MapRefused::Invalid(older)));
    let a = installed(None, "a", &first);
    let conflicting = ShardMapError::ConflictingEpoch(Epoch(1));
    assert_eq!(install(Some(&a), "a", &other), Err(MapRefused::Invalid(conflicting)));
}

#[test]
fn a_client_is_redirected_to_the_owner() {
    let map = map(&["a", "b"]);
    let a = installed(None, "a", &map);
    let key = |n: u32| format!("k{n}").into_bytes();
    let foreign = (0..).map(key).find(|key| !a.serves(key)).unwrap();
    let moved = a.redirect(&foreign).unwrap();
    assert_eq!((moved.owner, moved.epoch, moved.slot_epoch), (id("b"), Epoch(1), 1));
    assert_eq!((moved.slot, moved.urls), (map.slot(&foreign), vec!["http://b:1".to_owned()]));
    let own = (0..).map(key).find(|key| a.serves(key)).unwrap();
    assert_eq!(a.redirect(&own), None);
}
