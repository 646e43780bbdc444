//! Whose rights a restored cluster awaits, and what ends that wait.

use kv_api::failure::{Failure, Reason, Unready};

use super::*;
use crate::call::readiness::{Purpose, Readiness};
use crate::request::{Answer, Request};
use crate::rights::{RIGHTS_LEVEL, Rights, RightsCommand, conclude_poll, poll};
use crate::store::level::encode_raise;
use crate::store::rights::{awaits_rights, import_rights, renew_rights};

fn raised(mut store: SharedStore) -> SharedStore {
    store.apply(position_at(2), &encode_raise(RIGHTS_LEVEL));
    store
}

fn waiting(own: &str) -> SharedStore {
    raised(restored(own, &first_map()))
}

fn with_rights_on(mut store: SharedStore) -> SharedStore {
    let mut rights = Rights::default();
    rights.is_enabled = true;
    import_rights(&mut store, rights);
    store
}

/// Whether a poll ends the wait of `store`. `None` stands for a silent cluster.
fn ends_wait(store: &SharedStore, others: [Option<&SharedStore>; 2]) -> bool {
    let (asker, known) =
        (store.ownership().unwrap().cluster().clone(), store.view().rights().stamp());
    let fetch = RightsCommand::Fetch { asker, known };
    let results = others.map(|it| match it {
        Some(other) => Ok(Answer::Transaction(other.view().report_rights(&fetch))),
        None => Err(Failure::from(Reason::Deadline)),
    });
    let Some(Request::Rights(command)) = conclude_poll(store, &results) else {
        return false;
    };
    store.clone().apply(position_at(4), &command.encode());
    !awaits_rights(store, true)
}

#[test]
fn the_wait_ends_with_the_rights_of_its_coordinator_or_of_all_others() {
    let serving = |own, map| with_rights_on(raised(cluster(own, &map)));
    let (b, c) = (|| waiting("b"), serving("c", first_map()));
    assert!(ends_wait(&b(), [Some(&serving("a", first_map())), None]));
    assert!(ends_wait(&b(), [Some(&waiting("a")), Some(&waiting("c"))]));
    for other in [&c, &waiting("a"), &serving("a", without("b"))] {
        assert!(!ends_wait(&b(), [Some(other), None]));
    }
    assert!(poll(&b(), false).is_some(), "it polls without certificates too");
    assert_eq!(conclude_poll(&c, &[]), None);
}

#[test]
fn a_cluster_that_brings_its_own_rights_waits_until_the_store_has_some() {
    let mut b = with_rights_on(raised(SharedStore::new()));
    b.apply(position_at(3), &set_map_command("b", &first_map()));
    assert!(awaits_rights(&b, false));
    assert_eq!(conclude_poll(&b, &[]), None);
    assert!(ends_wait(&b, [Some(&with_rights_on(waiting("a"))), None]));
}

#[test]
fn a_restore_starts_the_wait_only_among_other_clusters_at_the_level_of_rights() {
    let mut too_old = restored("a", &first_map());
    too_old.apply(position_at(2), &encode_raise(RIGHTS_LEVEL - 1));
    let alone = raised(restored("a", &map_of(&["a"])));
    for (mut store, waits) in
        [(raised(cluster("a", &first_map())), true), (too_old, false), (alone, false)]
    {
        assert!(!store.view().rights.is_awaited);
        renew_rights(&mut store, [1; 32]);
        assert_eq!(store.view().rights.is_awaited, waits);
    }
}

#[test]
fn a_coordinator_changes_no_rights_while_it_has_others_to_wait_for() {
    let (mut store, change) = (waiting("a"), RightsCommand::Change(Vec::new()).encode());
    store.apply(position_at(3), &change);
    assert_eq!(store.view().rights().version, 0);
    store.apply(
        position_at(4),
        &set_map_command("a", &edited(&without("b"), |it| it.forget_member(&name("c")).unwrap())),
    );
    assert!(!awaits_rights(&store, true));
    store.apply(position_at(5), &change);
    assert_eq!(store.view().rights().version, 1);
}

#[test]
fn only_a_waiting_cluster_takes_any_secret_of_its_own_version() {
    let mut own = with_rights_on(waiting("b")).view().rights;
    let theirs = Arc::clone(&own.rights);
    assert!(!own.would_adopt(&theirs));
    own.is_awaited = true;
    assert!(own.would_adopt(&theirs));
    Arc::make_mut(&mut own.rights).version += 1;
    assert!(!own.would_adopt(&theirs));
}

#[test]
fn with_certificates_no_client_enters_during_the_wait() {
    let verdicts = [true, false].map(|has_certificates| {
        Readiness { has_certificates, ..Readiness::default() }
            .check(Some(&waiting("b")), Purpose::Entry)
    });
    assert_eq!(verdicts, [Err(Unready::RightsOfStore), Ok(())]);
}

#[test]
fn a_node_that_may_lack_the_rights_lets_nobody_in_with_or_without_a_store() {
    let readiness = Readiness { may_lack_rights: true, ..Readiness::default() };
    let store = with_rights_on(raised(SharedStore::new()));
    for store in [None, Some(&store)] {
        for purpose in [Purpose::Entry, Purpose::Keys, Purpose::All] {
            assert_eq!(readiness.check(store, purpose), Err(Unready::RightsOfCluster));
        }
        assert_eq!(readiness.check(store, Purpose::Cluster), Ok(()));
    }
}

#[test]
fn with_rights_on_a_silent_cluster_is_no_new_member() {
    let check =
        |has_rights, found| crate::sharding::gate::check_rights(has_rights, &name("b"), &found);
    assert_refused(check(true, silent()), "have to answer");
    assert_eq!([check(true, emptied()), check(false, silent())], [Ok(()), Ok(())]);
}
