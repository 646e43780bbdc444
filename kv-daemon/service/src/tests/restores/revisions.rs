//! The revisions of a restored or recovered cluster, which are the fencing numbers of its locks.

use std::time::Duration;

use crate::sharding::gate::REVISION_BUMP;
use crate::store::Store;
use crate::store::restored::DataOrigin::{self, Backup, Recovery};

const NOW: Duration = Duration::from_secs(1_800_000_000);
const CLOCK: u64 = NOW.as_secs() << 20;

fn at_revision(revision: u64) -> Store {
    Store { revision, ..Store::default() }
}

fn renewed(old: &Store, origin: DataOrigin, bump: Option<u64>, unix_time: Duration) -> Store {
    old.with_revisions_raised(old.revision_bump(origin, bump, unix_time))
}

/// Each new cluster begins a millisecond after the one before it, with the data of any earlier one.
#[test]
fn each_new_cluster_begins_above_all_earlier_ones() {
    let mut stores = vec![at_revision(7)];
    for (step, origin) in (0..).zip([Backup, Recovery, Backup, Recovery, Recovery, Backup]) {
        let time = NOW + Duration::from_millis(step);
        let highest = stores.iter().map(Store::revision).max().unwrap();
        let next = Vec::from_iter(stores.iter().map(|it| renewed(it, origin, None, time)));
        assert!(next.iter().all(|it| highest + 100 < it.revision()), "step {step}");
        stores.extend(next);
    }
}

#[test]
fn a_store_ahead_of_the_clock_goes_on_from_its_own_revision() {
    let ahead = at_revision(CLOCK + 5);
    assert_eq!(renewed(&ahead, Recovery, None, NOW).revision(), CLOCK + 6);
    assert_eq!(renewed(&ahead, Backup, None, NOW).revision(), CLOCK + 6 + REVISION_BUMP);
}

#[test]
fn a_bump_overrides_the_clock() {
    for origin in [Backup, Recovery] {
        let after = |bump| renewed(&at_revision(7), origin, Some(bump), NOW).revision();
        assert_eq!(after(5_000_000_000), 5_000_000_008);
        assert_eq!(after(1), REVISION_BUMP + 8);
    }
}

/// Otherwise it would end at twice the clock's number, which no later restore reaches.
#[test]
fn keys_that_are_arriving_from_a_restored_cluster_do_not_take_a_store_past_the_clock() {
    let mut importer = at_revision(7);
    importer.moves.source_revision_max = CLOCK - 1000;
    assert_eq!(renewed(&importer, Backup, None, NOW).revision(), CLOCK + 1);
}

#[test]
fn a_store_of_level_0_counts_as_restored_even_if_the_clock_is_not_set() {
    assert!(renewed(&at_revision(7), Recovery, None, Duration::ZERO).is_restored());
}
