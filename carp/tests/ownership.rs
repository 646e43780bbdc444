//! Tests which slots clusters serve when shard maps reach them late, out of order or not at all: no
//! slot is ever served by two clusters, and every slot is served again in the end.

use std::collections::BTreeMap;

use carp::ownership::MapProgress;
use carp::shard_map::Epoch;
use carp::{
    Change, MapRefused, Member, MemberId, Ownership, ShardMap, ShardMapError, SlotBits, SlotState,
};
use proptest::prelude::*;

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

fn after(map: &ShardMap, change: Change) -> ShardMap {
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
    install(current, me, map).unwrap().expect("the map differs from the one in force")
}

/// Reports of clusters that have released everything up to their epoch.
fn reports(epochs: &[(&str, u64)]) -> BTreeMap<MemberId, MapProgress> {
    let report = |epoch: u64| MapProgress { epoch: Epoch(epoch), released_up_to: Epoch(epoch) };
    epochs.iter().map(|(name, epoch)| (id(name), report(*epoch))).collect()
}

#[test]
fn the_first_owners_of_a_map_serve_at_once() {
    let map = map(&["a", "b"]);
    let (a, b) = (installed(None, "a", &map), installed(None, "b", &map));
    assert_eq!((a.slots_serving(), b.slots_serving(), a.slots_importing()), (8, 8, 0));
    for slot in map.slots().all() {
        let serve = |own: &Ownership| own.slot_state(slot) == SlotState::Serving;
        assert!(serve(&a) != serve(&b));
    }
    assert_eq!(install(Some(&a), "a", &map), Ok(None), "the map is already in force");
}

#[test]
fn a_slot_is_served_once_its_previous_owner_has_released_it() {
    let first = map(&["a", "b"]);
    let second = after(&first, Change::Add(member("c")));
    let a = installed(None, "a", &first);
    let mut c = installed(None, "c", &second);
    assert_eq!((c.slots_serving(), c.slots_importing()), (0, second.slot_counts()[2]));
    let slot = first.diff(&second)[0].slot;
    assert_eq!(
        c.slot_state(slot),
        SlotState::Importing(None),
        "c has never seen a map with the previous owner"
    );

    assert!(!c.complete_handoffs(&reports(&[("a", 1), ("b", 2)])), "a has not released it");
    assert!(
        !c.complete_handoffs(&reports(&[("a", 2), ("b", 3)])),
        "b has a newer map than c, so b may own the slot again"
    );
    assert!(c.complete_handoffs(&reports(&[("a", 2), ("b", 2)])));
    assert_eq!((c.slots_serving(), c.slots_importing()), (second.slot_counts()[2], 0));

    // If a cluster has seen both maps, it knows the previous owner.
    let third = after(&second, Change::Drain(id("c")));
    let moved = second.diff(&third).into_iter().find(|change| *change.to == id("a")).unwrap().slot;
    let mut a = installed(Some(&installed(Some(&a), "a", &second)), "a", &third);
    let SlotState::Importing(Some(previous_owner)) = a.slot_state(moved) else {
        panic!("{:?}", a.slot_state(moved))
    };
    assert_eq!(
        (&previous_owner.id, &previous_owner.urls[..]),
        (&id("c"), &["http://c:1".to_owned()][..])
    );
    assert!(
        a.can_complete_handoffs(&reports(&[("c", 3)]))
            && !a.can_complete_handoffs(&reports(&[("b", 3)]))
    );
    assert!(a.complete_handoffs(&reports(&[("c", 3)])));
    assert_eq!(a.slots_importing(), 0);
}

/// Slots are assigned to `a`, then `b`, then `c`, but `b` never serves them. Until `a` has released
/// them, the report of `b` must not let `c` start serving them.
#[test]
fn a_slot_that_was_never_served_is_not_released() {
    let first = map(&["a", "b"]);
    let second = after(&first, Change::Drain(id("a")));
    let third = after(&second, Change::Add(member("c")));
    let fourth = after(&third, Change::Drain(id("b")));
    let mut b = installed(Some(&installed(None, "b", &first)), "b", &second);
    b = installed(Some(&b), "b", &fourth);
    assert_eq!(
        (b.slots_importing(), b.progress().epoch, b.progress().released_up_to),
        (0, Epoch(4), Epoch(2))
    );

    let mut c = installed(None, "c", &third);
    c.complete_handoffs(&reports(&[("a", 3), ("b", 3)]));
    c = installed(Some(&c), "c", &fourth);
    let from_b = c.slots_importing();
    assert!(0 < from_b && !c.complete_handoffs(&BTreeMap::from([(id("b"), b.progress())])));

    assert!(b.complete_handoffs(&reports(&[("a", 4)])));
    assert_eq!(b.progress().released_up_to, Epoch(4));
    assert!(
        c.complete_handoffs(&BTreeMap::from([(id("b"), b.progress())])) && c.slots_importing() == 0
    );
}

#[test]
fn a_map_that_would_lose_keys_is_refused_with_their_number() {
    let first = map(&["a", "b"]);
    let seven_keys = |_: &[bool]| 7;
    let refused = Ownership::install(None, &id("a"), first.clone(), seven_keys).unwrap_err();
    assert_eq!(refused, MapRefused::HoldsKeys { keys: 7 });
    assert!(refused.to_string().contains("7 keys"));
    let one_key_per_slot = |lost: &[bool]| lost.iter().filter(|is_lost| **is_lost).count() as u64;
    let refused = Ownership::install(None, &id("a"), first.clone(), one_key_per_slot).unwrap_err();
    assert_eq!(
        refused,
        MapRefused::HoldsKeys { keys: 8 },
        "only keys in slots of other clusters are counted"
    );

    let a = installed(None, "a", &first);
    let urls_only = first.update_from_json(
        br#"{"carp":2,"name":"kv","epoch":2,"members":[{"id":"a","urls":["http://x"]},{"id":"b"}]}"#,
    );
    let not_called = |_: &[bool]| unreachable!("nothing is lost");
    let a =
        Ownership::install(Some(&a), &id("a"), urls_only.unwrap(), not_called).unwrap().unwrap();
    assert_eq!(a.shard_map().epoch(), Epoch(2));
}

#[test]
fn a_map_with_a_wrong_name_or_epoch_is_refused() {
    let (first, other) = (map(&["a", "b"]), map(&["b", "a"]));
    let second = after(&first, Change::Weight(id("a"), 2));
    let a = installed(None, "a", &second);
    assert_eq!(install(None, "c", &first), Err(MapRefused::NotAMember(id("c"))));
    let (ours, theirs) = (id("a"), id("b"));
    assert_eq!(install(Some(&a), "b", &second), Err(MapRefused::OtherName { ours, theirs }));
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

#[test]
fn an_ownership_is_the_same_after_json() {
    let first = map(&["a", "b"]);
    let a = installed(None, "a", &first);
    let b =
        installed(Some(&installed(None, "b", &first)), "b", &after(&first, Change::Drain(id("a"))));
    assert_eq!(b.slots_importing(), 8);
    for own in [&a, &b] {
        assert_eq!(Ownership::from_json(own.to_json().as_bytes()).as_ref(), Ok(own));
    }
    for (part, other) in [
        ("\"cluster\":\"b\"", "\"cluster\":\"c\""),
        ("\"cluster\":\"b\"", "\"cluster\":\"b c\""),
        ("\"assigned_at\":2", "\"assigned_at\":3"),
        ("\"assigned_at\":2", "\"assigned_at\":0"),
        ("\"cluster\":\"b\"", "\"cluster\":\"a\""),
        ("\\\"carp\\\":2", "\\\"carp\\\":3"),
    ] {
        let text = b.to_json();
        assert!(text.contains(part), "{part} in {text}");
        let changed = text.replacen(part, other, 1);
        Ownership::from_json(changed.as_bytes()).expect_err(other);
    }
}

/// Parsing fails, and does not panic, if the index of an importing handoff does not fit in a `u16`.
/// Such a text could come from a damaged snapshot.
#[test]
fn an_import_after_too_many_handoffs_is_an_error() {
    let first = map(&["a", "b"]);
    let b = installed(None, "b", &first);
    let b = installed(Some(&b), "b", &after(&first, Change::Drain(id("a"))));
    let released = r#"{"assigned_at":1,"reassigned_at":1,"previous_owner":null,"slots":[]},"#;
    let with_handoffs = |count| {
        let list = format!("\"handoffs\":[{}", released.repeat(count));
        Ownership::from_json(b.to_json().replacen("\"handoffs\":[", &list, 1).as_bytes())
    };
    assert_eq!(with_handoffs(65_535).unwrap().slots_importing(), 8);
    with_handoffs(65_536).unwrap_err();
}

/// One step of the property test. Clusters are identified by their index in `NAMES`.
#[derive(Clone, Debug)]
enum Event {
    /// A change creates the next map: kind of change, member, weight.
    Plan(usize, usize, u32),
    /// A map reaches a cluster: the newest one, or one that is this many epochs older.
    Deliver(usize, usize),
    /// A cluster completes the handoffs that its collected reports allow.
    CompleteHandoffs(usize),
    /// A cluster asks another for its report.
    Ask(usize, usize),
    /// A cluster writes a key into this slot, if it serves the slot.
    Write(usize, u16),
    /// A cluster deletes all its keys.
    Clear(usize),
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        2 => (0..6usize, 0..5usize, 1..5u32).prop_map(|(kind, who, w)| Event::Plan(kind, who, w)),
        8 => (0..5usize, 0..4usize).prop_map(|(who, back)| Event::Deliver(who, back)),
        6 => (0..5usize).prop_map(Event::CompleteHandoffs),
        12 => (0..5usize, 0..5usize).prop_map(|(who, whom)| Event::Ask(who, whom)),
        1 => (0..5usize, 0..16u16).prop_map(|(who, slot)| Event::Write(who, slot)),
        1 => (0..5usize).prop_map(Event::Clear),
    ]
}

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

#[derive(Default)]
struct Cluster {
    own: Option<Ownership>,
    /// Slots that hold a key.
    keys: Vec<u16>,
    /// The latest progress report from each of the other clusters.
    reports: BTreeMap<MemberId, MapProgress>,
}

impl Cluster {
    fn install(&mut self, me: &str, map: &ShardMap) {
        let held = |lost: &[bool]| self.keys.iter().filter(|at| lost[usize::from(**at)]).count();
        let next = Ownership::install(self.own.as_ref(), &id(me), map.clone(), |l| held(l) as u64);
        if let Ok(Some(next)) = next {
            self.own = Some(next);
        }
    }
}

/// The newest map after this change; `None` if the change is not possible.
fn planned(newest: &ShardMap, kind: usize, who: usize, weight: u32) -> Option<ShardMap> {
    let name = id(NAMES[who]);
    let change = match kind {
        0 | 1 => Change::Add(member(NAMES[who])),
        2 => Change::Drain(name),
        _ => Change::Weight(name, weight),
    };
    let mut next = newest.clone();
    next.apply_plan(&newest.plan(change).ok()?).ok()?;
    Some(next)
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200_000, ..ProptestConfig::with_cases(cases()) })]

    /// In whatever order maps and reports arrive, at most one cluster serves each slot. Once all
    /// maps and reports have arrived, exactly one cluster does.
    #[test]
    fn no_slot_has_two_owners(events in prop::collection::vec(any_event(), 1..200)) {
        let mut history = vec![map(&NAMES[..2])];
        let mut clusters: [Cluster; 5] = Default::default();
        clusters[0].install("a", &history[0]);
        clusters[1].install("b", &history[0]);
        let slots = history[0].slots();
        let check = |clusters: &[Cluster; 5]| {
            for slot in slots.all() {
                let serve = clusters.iter().filter(|one| {
                    one.own.as_ref().is_some_and(|own| own.slot_state(slot) == SlotState::Serving)
                });
                prop_assert!(serve.count() <= 1, "slot {slot} is served by two clusters");
            }
            Ok(())
        };
        for event in events {
            match event {
                Event::Plan(kind, who, weight) => {
                    let newest = history.last().unwrap();
                    history.extend(planned(newest, kind, who, weight));
                }
                Event::Deliver(who, back) => {
                    let at = history.len().saturating_sub(1 + back);
                    clusters[who].install(NAMES[who], &history[at]);
                }
                Event::Ask(who, whom) => {
                    let report = clusters[whom].own.as_ref().map(Ownership::progress);
                    clusters[who].reports.extend(report.map(|report| (id(NAMES[whom]), report)));
                }
                Event::CompleteHandoffs(who) => {
                    let Cluster { own, reports, .. } = &mut clusters[who];
                    if let Some(own) = own {
                        let can_complete = own.can_complete_handoffs(reports);
                        prop_assert_eq!(can_complete, own.complete_handoffs(reports));
                        let text = own.to_json();
                        prop_assert_eq!(Ownership::from_json(text.as_bytes()), Ok(own.clone()));
                    }
                }
                Event::Write(who, slot) => {
                    let one = &mut clusters[who];
                    let serves = |own: &Ownership| own.slot_state(carp::Slot(slot)) == SlotState::Serving;
                    if one.own.as_ref().is_some_and(serves) {
                        one.keys.push(slot);
                    }
                }
                Event::Clear(who) => clusters[who].keys.clear(),
            }
            check(&clusters)?;
        }
        // All clusters remove their keys and get all maps and reports, as often as it takes.
        clusters.iter_mut().for_each(|one| one.keys.clear());
        for _ in 0..4 * history.len() {
            for (at, one) in clusters.iter_mut().enumerate() {
                for map in &history {
                    one.install(NAMES[at], map);
                }
            }
            let all: Vec<Option<MapProgress>> =
                clusters.iter().map(|one| one.own.as_ref().map(Ownership::progress)).collect();
            for one in &mut clusters {
                for (name, report) in NAMES.iter().zip(&all) {
                    one.reports.extend(report.map(|report| (id(name), report)));
                }
                if let Some(own) = &mut one.own {
                    own.complete_handoffs(&one.reports);
                }
            }
            check(&clusters)?;
        }
        for slot in slots.all() {
            let serve = clusters.iter().filter(|one| {
                one.own.as_ref().is_some_and(|own| own.slot_state(slot) == SlotState::Serving)
            });
            prop_assert_eq!(serve.count(), 1, "slot {} must be served by one cluster", slot);
        }
    }
}

/// The number of cases; `PROPTEST_CASES` overrides it.
fn cases() -> u32 {
    std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok()).unwrap_or(400)
}
