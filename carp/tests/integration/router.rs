//! Tests of `Router`, the client's copy of the shard map. Only newer redirects and newer maps
//! change it. A map is newer if its epoch (version) is larger. A redirect is newer if its slot
//! epoch (the number of owners that the slot has had) is larger.

use carp::router::REDIRECT_BYTES_MAX;
use carp::{
    Change, ClusterName, Epoch, Member, Moved, Router, ShardMap, ShardMapError, Slot, SlotBits,
};

const KEY: &[u8] = b"user:0000001";

fn cluster_name(name: &str) -> ClusterName {
    ClusterName::new(name).unwrap()
}

fn urls_of(name: &str) -> Vec<String> {
    vec![format!("http://{name}:7001")]
}

/// A map in which cluster `one` owns all 16 slots.
fn initial_map() -> ShardMap {
    let first = Member::new(cluster_name("one"), urls_of("one"));
    ShardMap::with_members("kv", SlotBits::new(4).unwrap(), 0, vec![first]).unwrap()
}

/// The initial map after cluster `two` has taken over all slots.
fn map_with_new_owner() -> ShardMap {
    let mut map = initial_map();
    for change in [
        Change::Add(Member::new(cluster_name("two"), urls_of("two"))),
        Change::Drain(cluster_name("one")),
    ] {
        map.apply_plan_at_once(&map.plan(change).unwrap()).unwrap();
    }
    map
}

fn redirect_to(map: &ShardMap, owner: &str, slot_epoch: u32, map_epoch: u64) -> Moved {
    let (owner, urls) = (cluster_name(owner), urls_of(owner));
    Moved { slot: map.slot(KEY), owner, slot_epoch, epoch: Epoch(map_epoch), urls }
}

#[test]
fn a_redirect_changes_one_slot_and_makes_the_router_need_a_refresh() {
    let map = initial_map();
    let mut router = Router::new(map.clone());
    assert_eq!((router.route(KEY).owner, router.needs_refresh()), (&cluster_name("one"), false));
    assert_eq!((router.etag(), router.ttl_s()), ("\"1\"".to_owned(), 60));

    assert!(router.on_redirect(&redirect_to(&map, "two", 2, 3)));
    let target = router.route(KEY);
    assert_eq!((target.owner, target.urls), (&cluster_name("two"), &urls_of("two")[..]));
    assert_eq!((target.slot_epoch, target.epoch), (2, Epoch(1)));
    assert!(router.needs_refresh());

    let key_in_other_slot =
        (0..).map(|n: u32| n.to_le_bytes()).find(|key| map.slot(key) != map.slot(KEY));
    assert_eq!(router.route(&key_in_other_slot.unwrap()).owner, &cluster_name("one"));
}

#[test]
fn two_clusters_that_point_at_each_other_are_not_followed_in_circles() {
    let map = initial_map();
    let mut router = Router::new(map.clone());
    assert!(router.on_redirect(&redirect_to(&map, "two", 2, 2)));
    assert!(!router.on_redirect(&redirect_to(&map, "one", 1, 1)), "an older redirect was followed");
    assert!(
        !router.on_redirect(&redirect_to(&map, "one", 2, 2)),
        "an equal slot epoch was accepted"
    );
    assert_eq!(router.route(KEY).owner, &cluster_name("two"));
    assert!(router.on_redirect(&redirect_to(&map, "one", 3, 3)));
    assert_eq!(router.route(KEY).owner, &cluster_name("one"));
}

#[test]
fn a_map_update_keeps_only_redirects_that_are_newer_than_the_map() {
    let mut router = Router::new(initial_map());
    assert!(router.on_redirect(&redirect_to(&initial_map(), "three", 9, 9)));
    assert_eq!(router.update(map_with_new_owner()), Ok(true));
    assert!(!router.needs_refresh());
    assert_eq!(
        (router.route(KEY).owner, router.route(KEY).slot_epoch),
        (&cluster_name("three"), 9)
    );
    assert_eq!(router.route(KEY).urls, urls_of("three"));

    // A redirect is dropped once the fetched map has reached the redirect's slot epoch.
    let mut router = Router::new(initial_map());
    let slot_epoch = map_with_new_owner().route(KEY).slot_epoch;
    assert!(router.on_redirect(&redirect_to(&initial_map(), "three", slot_epoch, 2)));
    assert_eq!(router.update(map_with_new_owner()), Ok(true));
    assert_eq!(router.route(KEY).owner, &cluster_name("two"));
}

#[test]
fn an_older_map_changes_nothing() {
    let mut router = Router::new(map_with_new_owner());
    let error = router.update(initial_map()).unwrap_err();
    assert_eq!(error, ShardMapError::OlderEpoch { ours: Epoch(3), theirs: Epoch(1) });
    assert_eq!(router.route(KEY).owner, &cluster_name("two"));
    assert_eq!(router.update(map_with_new_owner()), Ok(false));
}

/// A server reports a map epoch that does not exist. The client asks for a newer map once, and then
/// forgets the reported epoch. Otherwise the client would ask forever.
#[test]
fn a_claimed_epoch_is_forgotten_after_one_refresh() {
    let mut router = Router::new(initial_map());
    router.note_server_epoch(Epoch(u64::MAX));
    assert!(router.needs_refresh());
    assert_eq!(router.update(initial_map()), Ok(false));
    assert!(!router.needs_refresh());
    router.note_server_epoch(Epoch(u64::MAX));
    router.on_not_modified();
    assert!(!router.needs_refresh());
    router.note_server_epoch(Epoch(0));
    assert!(!router.needs_refresh());
}

#[test]
fn redirects_cannot_make_a_router_grow_without_bound() {
    let map = ShardMap::new("kv", Member::new(cluster_name("one"), urls_of("one"))).unwrap();
    let mut router = Router::new(map.clone());
    let mut accepted_count = 0;
    for number in 0..5000u32 {
        let owner = format!("other-{number}");
        accepted_count += u32::from(router.on_redirect(&redirect_to(&map, &owner, number + 2, 2)));
    }
    // The router remembers at most twice `MEMBERS_MAX` clusters, and cluster `one` already counts
    // as one of them.
    assert_eq!(accepted_count, 2 * carp::shard_map::MEMBERS_MAX as u32 - 1);
}

#[test]
fn a_redirect_for_an_unknown_slot_changes_nothing() {
    let mut router = Router::new(initial_map());
    let redirect = Moved { slot: Slot(16), ..redirect_to(&initial_map(), "two", 9, 9) };
    assert!(!router.on_redirect(&redirect));
    assert!(router.needs_refresh());
}

#[test]
fn written_redirects_can_be_read_back_and_junk_is_refused() {
    let redirect = redirect_to(&initial_map(), "two", 2, 3);
    assert_eq!(Moved::from_json(redirect.to_json().as_bytes()), Some(redirect));
    let longest = Moved {
        slot: Slot(u16::MAX),
        owner: cluster_name(&"o".repeat(carp::shard_map::NAME_BYTES_MAX)),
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
    let oversized_json =
        " ".repeat(REDIRECT_BYTES_MAX) + &redirect_to(&initial_map(), "two", 2, 3).to_json();
    assert_eq!(Moved::from_json(oversized_json.as_bytes()), None);
}
