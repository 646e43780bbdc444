//! The coordinator `a` meets a map that contradicts its own.

use carp::{Epoch, SlotBits};
use kv_api::store_id::StoreId;

use super::*;
use crate::sharding::fork::{Fork, adopted_map};
use crate::sharding::map_sync::MapSync;
use crate::sharding::steps::{ClientAccess, Input, Step};

fn fork(ours: &ShardMap, theirs: &ShardMap) -> Option<Fork> {
    Fork::of(&name("a"), ours, reporting("b", theirs).with_map().unwrap())
}

fn adopt(ours: &ShardMap, found: &[Finding], accepts_data_loss: bool) -> Result<ShardMap, String> {
    let reports = Vec::from_iter(found.iter().filter_map(Finding::with_map));
    adopted_map(ours, &name("b"), &reports, accepts_data_loss)
}

fn with_other_seed() -> ShardMap {
    ShardMap::with_members("kv", SlotBits::new(4).unwrap(), 1, first_map().members().to_vec())
        .unwrap()
}

struct Leader {
    sync: MapSync,
    store: Store,
    now_ms: u64,
    has_asked_for_equal_maps: bool,
}

impl Leader {
    fn of(store: &SharedStore) -> Leader {
        let sync = MapSync::new(None, 1, ClientAccess::Open, 1);
        let mut store = store.view();
        // Without an id, a coordinator first proposes one.
        store.store_id = Some(StoreId::new(1));
        Leader { sync, store, now_ms: 0, has_asked_for_equal_maps: false }
    }

    /// Runs a round after `pause_ms`, and returns whether it proposes a map.
    fn round(&mut self, pause_ms: u64, findings: impl Into<Vec<Finding>>) -> bool {
        self.now_ms += pause_ms;
        let (now, mut findings) = (ms(self.now_ms), findings.into());
        let Some(Step::Survey { known_epoch, .. }) = self.sync.step(now, &self.store, Input::Done)
        else {
            panic!("a round begins with a survey")
        };
        self.has_asked_for_equal_maps =
            known_epoch < self.store.ownership().unwrap().shard_map().epoch();
        for report in findings.iter_mut().flat_map(|it| &mut it.report).flatten() {
            report.map.take_if(|_| report.epoch <= known_epoch);
        }
        let step = self.sync.step(now, &self.store, Input::Surveyed(findings));
        let Some(Step::Send { members, .. }) = step else { return false };
        if members[0].id != name("a") {
            self.sync.step(now, &self.store, Input::Sent(vec![Ok(()); members.len()]));
        }
        members[0].id == name("a")
    }

    fn reports_fork(&self) -> bool {
        self.sync.problems(ms(self.now_ms + 10_000)).iter().any(|it| it.contains("kv carp adopt"))
    }
}

#[test]
fn maps_of_which_one_follows_from_the_other_are_no_fork() {
    let (old, new) = (first_map(), moved("a", "b", 2));
    for (ours, theirs) in [(&old, &old), (&old, &new), (&new, &old)] {
        assert!(fork(ours, theirs).is_none());
    }
}

#[test]
fn a_fork_names_the_command_that_keeps_the_later_moves() {
    let (still, later) = (paced(&first_map(), 1), moved("a", "b", 2));
    for (ours, theirs, has_other_owners, advice) in [
        (&still, &later, true, "so run kv carp adopt b --accept-data-loss -s http://a:1"),
        (
            &later,
            &paced(&still, 2),
            true,
            "so run kv carp adopt a --accept-data-loss -s http://b:1",
        ),
        (&later, &moved("a", "c", 2), true, "choose one"),
        (
            &later,
            &edited(&moved("a", "c", 2), |it| {
                _ = it.record_gained_slots(&name("b"), &[(slot_of("c"), 2)])
            }),
            true,
            "choose one",
        ),
        (
            &still,
            &paced(&first_map(), 2),
            false,
            "choose one, and run kv carp adopt b -s http://a:1",
        ),
        (&still, &with_other_seed(), false, "name, seed or number of slots"),
    ] {
        let fork = fork(ours, theirs).unwrap();
        assert!(fork.message.contains(advice), "{}", fork.message);
        assert_eq!(fork.has_other_owners, has_other_owners, "{advice}");
    }
}

#[test]
fn an_adopted_map_has_the_chosen_owners_and_replaces_both_maps() {
    let (short, long) = (moved("a", "b", 2), paced(&moved("c", "b", 5), 1));
    for (ours, theirs) in [(&short, &long), (&long, &short)] {
        let found = [reporting("a", ours), reporting("b", theirs)];
        assert_refused(adopt(ours, &found, false), "--accept-data-loss");
        let map = adopt(ours, &found, true).unwrap();
        assert_eq!((map.epoch(), map.diff(theirs)), (Epoch(4), Vec::new()));
        assert_eq!(map.slot_epoch(slot_of("b")), Some(1));
        assert_eq!([ours, theirs].map(|it| it.clone().replace(map.clone())), [Ok(true), Ok(true)]);
    }
}

#[test]
fn adopting_keeps_the_unpublished_moves_of_the_chosen_side_only() {
    let [ours, theirs] = [1, 2].map(|it| paced(&first_map(), it));
    let map = adopt(&ours, &[gaining("a", &ours, "b"), gaining("b", &theirs, "c")], true).unwrap();
    assert_eq!(map.diff(&moved("c", "b", 2)), []);
}

#[test]
fn a_map_that_lags_or_is_unrelated_is_not_adopted() {
    let ours = moved("a", "b", 2);
    assert_eq!(adopt(&ours, &[reporting("b", &first_map())], true), Ok(ours.clone()));
    assert!(adopt(&ours, &[reporting("b", &with_other_seed())], true).is_err());
    assert_refused(adopt(&ours, &[reporting("c", &ours)], true), "no cluster b");
}

#[test]
fn no_move_is_recorded_while_owners_are_disputed_even_if_the_other_side_falls_silent() {
    let ours = moved("a", "b", 2);
    for theirs in [moved("a", "c", 2), paced(&moved("a", "c", 2), 1)] {
        let (mut leader, b) = (Leader::of(&cluster("a", &ours)), || gaining("b", &ours, "c"));
        assert!(!leader.round(1000, [b(), reporting("c", &theirs)]));
        assert!(leader.reports_fork());
        assert!(!leader.round(1000, [b(), silent()]));
        let next = paced(&ours, 1);
        leader.store = cluster("a", &next).view();
        assert!(leader.round(1000, [gaining("b", &next, "c"), silent()]));
    }
}

#[test]
fn a_fork_with_the_same_owners_holds_up_no_move() {
    let [ours, theirs] = [1, 2].map(|it| paced(&first_map(), it));
    assert!(
        Leader::of(&cluster("a", &ours))
            .round(1000, [gaining("b", &ours, "c"), reporting("c", &theirs)])
    );
}

#[test]
fn the_map_of_a_late_cluster_is_fetched_and_compared_once_it_has_our_epoch() {
    let [ours, theirs] = [1, 2].map(|it| paced(&first_map(), it));
    let mut leader = Leader::of(&cluster("a", &ours));
    let asked = [&first_map(), &first_map(), &theirs, &theirs].map(|map| {
        leader.round(1000, [reporting("b", &ours), reporting("c", map)]);
        leader.has_asked_for_equal_maps
    });
    assert_eq!(asked, [true, false, false, true]);
    assert!(leader.reports_fork());
    leader.round(100, []);
    assert!(!leader.has_asked_for_equal_maps, "the frequent rounds fetch no equal maps");
}
