//! The client's copy of the shard map: only newer redirects and newer maps change it.

use carp::router::REDIRECT_BYTES_MAX;
use carp::{
    Change, Epoch, Member, MemberId, Moved, Router, ShardMap, ShardMapError, Slot, SlotBits,
};

const KEY: &[u8] = b"user:0000001";

fn id(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

fn url(name: &str) -> Vec<String> {
    vec![format!("http://{name}:7001")]
}

/// A map in which cluster `one` owns all 16 slots.
fn map() -> ShardMap {
    let first = Member::new(id("one"), url("one"));
    ShardMap::with_members("kv", SlotBits::new(4).unwrap(), 0, vec![first]).unwrap()
}

/// The map from `map()` after cluster `two` has taken over all slots.
fn map_with_new_owner() -> ShardMap {
    let mut map = map();
    for change in [Change::Add(Member::new(id("two"), url("two"))), Change::Drain(id("one"))] {
        map.apply_plan(&map.plan(change).unwrap()).unwrap();
    }
    map
}

fn redirect_to(map: &ShardMap, owner: &str, slot_epoch: u32, epoch: u64) -> Moved {
    let (owner, urls) = (id(owner), url(owner));
    Moved { slot: map.slot(KEY), owner, slot_epoch, epoch: Epoch(epoch), urls }
}

#[test]
fn a_redirect_changes_one_slot_and_asks_for_a_newer_copy() {
    let map = map();
    let mut router = Router::new(map.clone());
    assert_eq!((router.route(KEY).owner, router.needs_refresh()), (&id("one"), false));
    assert_eq!((router.etag(), router.ttl_s()), ("\"1\"".to_owned(), 60));

    assert!(router.on_redirect(&redirect_to(&map, "two", 2, 3)));
    let target = router.route(KEY);
    assert_eq!((target.owner, target.urls), (&id("two"), &url("two")[..]));
    assert_eq!((target.slot_epoch, target.epoch), (2, Epoch(1)));
    assert!(router.needs_refresh());

    let elsewhere = (0..).map(|n: u32| n.to_le_bytes()).find(|key| map.slot(key) != map.slot(KEY));
    assert_eq!(router.route(&elsewhere.unwrap()).owner, &id("one"));
}

#[test]
fn two_clusters_that_point_at_each_other_are_not_followed_in_circles() {
    let map = map();
    let mut router = Router::new(map.clone());
    assert!(router.on_redirect(&redirect_to(&map, "two", 2, 2)));
    assert!(!router.on_redirect(&redirect_to(&map, "one", 1, 1)), "an older redirect was followed");
    assert!(
        !router.on_redirect(&redirect_to(&map, "one", 2, 2)),
        "an equal slot epoch was accepted"
    );
    assert_eq!(router.route(KEY).owner, &id("two"));
    assert!(router.on_redirect(&redirect_to(&map, "one", 3, 3)));
    assert_eq!(router.route(KEY).owner, &id("one"));
}

#[test]
fn a_newer_copy_keeps_redirects_that_are_even_newer() {
    let mut router = Router::new(map());
    assert!(router.on_redirect(&redirect_to(&map(), "three", 9, 9)));
    assert_eq!(router.update(map_with_new_owner()), Ok(true));
    assert!(!router.needs_refresh());
    assert_eq!((router.route(KEY).owner, router.route(KEY).slot_epoch), (&id("three"), 9));
    assert_eq!(router.route(KEY).urls, url("three"));

    // A redirect is dropped once the fetched map has reached the redirect's slot epoch.
    let mut router = Router::new(map());
    let slot_epoch = map_with_new_owner().route(KEY).slot_epoch;
    assert!(router.on_redirect(&redirect_to(&map(), "three", slot_epoch, 2)));
    assert_eq!(router.update(map_with_new_owner()), Ok(true));
    assert_eq!(router.route(KEY).owner, &id("two"));
}

#[test]
fn an_older_copy_changes_nothing() {
    let mut router = Router::new(map_with_new_owner());
    let error = router.update(map()).unwrap_err();
    assert_eq!(error, ShardMapError::OlderEpoch { ours: Epoch(3), theirs: Epoch(1) });
    assert_eq!(router.route(KEY).owner, &id("two"));
    assert_eq!(router.update(map_with_new_owner()), Ok(false));
}

/// If a cluster claims an epoch that nobody has, the client asks for a newer map once, not after
/// every answer.
#[test]
fn a_claimed_epoch_is_forgotten_after_one_refresh() {
    let mut router = Router::new(map());
    router.note_server_epoch(Epoch(u64::MAX));
    assert!(router.needs_refresh());
    assert_eq!(router.update(map()), Ok(false));
    assert!(!router.needs_refresh());
    router.note_server_epoch(Epoch(u64::MAX));
    router.on_not_modified();
    assert!(!router.needs_refresh());
    router.note_server_epoch(Epoch(0));
    assert!(!router.needs_refresh());
}

#[test]
fn redirects_cannot_make_a_router_grow_without_bound() {
    let map = ShardMap::new("kv", Member::new(id("one"), url("one"))).unwrap();
    let mut router = Router::new(map.clone());
    let mut accepted = 0;
    for number in 0..5000u32 {
        let owner = format!("other-{number}");
        accepted += u32::from(router.on_redirect(&redirect_to(&map, &owner, number + 2, 2)));
    }
    assert_eq!(accepted, 2 * carp::shard_map::MEMBERS_MAX as u32 - 1);
}

#[test]
fn a_redirect_for_an_unknown_slot_changes_nothing() {
    let mut router = Router::new(map());
    let redirect = Moved { slot: Slot(16), ..redirect_to(&map(), "two", 9, 9) };
    assert!(!router.on_redirect(&redirect));
    assert!(router.needs_refresh());
}

#[test]
fn written_redirects_can_be_read_back_and_junk_is_refused() {
    let redirect = redirect_to(&map(), "two", 2, 3);
    assert_eq!(Moved::from_json(redirect.to_json().as_bytes()), Some(redirect));
    let longest = Moved {
        slot: Slot(u16::MAX),
        owner: id(&"o".repeat(carp::shard_map::NAME_BYTES_MAX)),
        slot_epoch: u32::MAX,
        epoch: Epoch(u64::MAX),
        urls: vec!["u".repeat(carp::shard_map::URL_BYTES_MAX); carp::shard_map::URLS_MAX],
    };
    assert_eq!(Moved::from_json(longest.to_json().as_bytes()), Some(longest));
    for junk in [
        r#"{"slot":70000,"owner":"a","slot_epoch":1,"epoch":1,"urls":[]}"#,
        r#"{"slot":1,"owner":"a b","slot_epoch":1,"epoch":1,"urls":[]}"#,
        r#"{"slot":1,"owner":"a","slot_epoch":1,"epoch":1,"urls":["\n"]}"#,
        r#"{"slot":1,"owner":"a","slot_epoch":-1,"epoch":1,"urls":[]}"#,
        "",
    ] {
        assert_eq!(Moved::from_json(junk.as_bytes()), None, "{junk}");
    }
    let spaces = " ".repeat(REDIRECT_BYTES_MAX) + &redirect_to(&map(), "two", 2, 3).to_json();
    assert_eq!(Moved::from_json(spaces.as_bytes()), None);
}
