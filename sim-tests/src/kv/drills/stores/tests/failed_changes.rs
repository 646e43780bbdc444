//! Changes of the shard map that have to fail, each with its own reason and outcome.

use std::rc::Rc;
use std::time::Duration;

use carp::{Change, Member, ShardMap};
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::store_id::{Sender, StoreId};
use kv_service::admin::map_change::MapChange;
use kv_service::call::LEADER_WAIT_MAX;
use kv_service::rights;
use kv_service::rights::RightsCommand;
use kv_service::sharding::gate::{Receiver, SenderRules, Verdict};
use kv_service::store::level::LEVEL_MAX;

use super::attach::attaching;
use super::cluster::{Cluster, REQUEST_TIMEOUT, lost_leader};
use super::executor::Checked;
use super::operator::{members, name};
use super::{Store, expect_failure, set_map, text, with_two_clusters};

const ANY_CHANGE: MapChange = MapChange::LimitCopyRate(1 << 30);

#[test]
fn a_change_that_the_coordinator_cannot_order_fails_with_its_reason() -> Checked {
    with_two_clusters(async |store, coordinator, via| {
        let map = store.map();
        // Only a refusal may have a newer map as its cause, which is worth a wait.
        for (failure, waits) in [(lost_leader(), false), (refusal(), true)] {
            coordinator.map_failure.replace(Some(failure.clone()));
            let late = store.world.now() + LEADER_WAIT_MAX * 9 / 10;
            let result = via.change_map(ANY_CHANGE, &map).await;
            ensure_matches!(text(&failure), result, Err(it) if *it == failure);
            ensure!((late < store.world.now()) == waits, "{failure:?} comes at the wrong time");
        }
        coordinator.map_failure.take();
        via.change_timeout.set(Duration::ZERO);
        let due = Failure { reason: Reason::Deadline, outcome: Some(Outcome::NotApplied) };
        let result = via.change_map(ANY_CHANGE, &map).await;
        ensure_matches!("a change without time", result, Err(it) if *it == due);
        via.change_timeout.set(REQUEST_TIMEOUT);

        let foreign = map.to_json().replacen('{', r#"{"store_id":"0000000000000001","#, 1);
        expect_failure(via.serve(set_map(via, foreign), 0).await, "of store")?;
        let receiver = Receiver { name: None, speaks: true, is_mistaken: false };
        let verdict = Sender::default().judge(&set_map(via, "{".into()), &via.store, receiver);
        ensure_matches!("a malformed map", verdict, Verdict::Refuse(it) if text(it).contains("in JSON"));

        // A change that may be in force is not made again.
        coordinator.loses_map_answers.set(true);
        let change = MapChange::LimitCopyRate(1 << 29);
        expect_failure(via.change_map(change, &map).await, "Unknown")?;
        coordinator.loses_map_answers.set(false);
        store.settle().await
    })
}

#[test]
fn an_unfit_cluster_is_not_added() -> Checked {
    with_two_clusters(async |store, _, _| {
        for turn in 0..4 {
            // Without its tasks, it makes no id, for which it would be refused first.
            let new = Cluster::new(&store.world, name("new"), (store.access, LEVEL_MAX), None);
            new.move_to(format!("{}new:1", store.domain));
            store.world.clusters.borrow_mut().push(Rc::clone(&new));
            let why = match turn {
                0 => {
                    new.must(set_map(&new, map_of(store, vec![new.member()])?.to_json())).await?;
                    "owns slots of another shard map"
                }
                1 => {
                    enable_rights(&new);
                    "has turned rights on"
                }
                2 => {
                    new.must(set_map(&new, store.first_map.to_json())).await?;
                    new.map_failure.replace(Some(refusal()));
                    "cannot be added: it is unwanted"
                }
                // Whatever has become of the new cluster, the map is as it was.
                _ => {
                    new.map_failure.replace(Some(lost_leader()));
                    "LeaderLost, outcome: Some(NotApplied)"
                }
            };
            expect_failure(store.change(members(Change::Add(new.member()))).await, why)?;
            new.url.take();
        }
        Ok(())
    })
}

#[test]
fn a_cluster_says_why_it_cannot_take_the_map_of_its_file() -> Checked {
    with_two_clusters(async |store, _, _| {
        let member = |it| Member::new(name(it), vec![format!("{}{it}:1", store.domain)]);
        for (members, failure, why) in [
            (vec![member("outsider")], Some(refusal()), "it is unwanted"),
            (vec![member("outsider")], Some(lost_leader()), "cannot store the shard map"),
            (vec![member("outsider"), member("absent")], None, "rights are on"),
        ] {
            let new =
                store.outsider(name("outsider"), store.access, Some(&map_of(store, members)?));
            if failure.is_none() {
                enable_rights(&new);
            }
            new.map_failure.replace(failure);
            let complains = || new.problems.borrow().iter().any(|it| it.contains(why));
            store.expect(&format!("a cluster says that {why}"), complains).await?;
            ensure!(new.store.ownership().is_none(), "a map is adopted although {why}");
            new.url.take();
        }
        Ok(())
    })
}

#[test]
fn a_change_builds_only_on_a_map_that_is_known_to_be_of_its_store() -> Checked {
    with_two_clusters(async |store, _, original| {
        let (map, stale) = (store.map(), original.copy_directory());
        stale.move_to(format!("{}stale:1", store.domain));
        original.move_to(format!("{}moved:1", store.domain));
        original.attach(attaching([original])).await.map_err(text)?;
        let listed = map.members()[1].urls.clone();
        let follow = MapChange::FollowNodes { listed, urls: stale.member().urls };
        expect_failure(stale.change_map(follow, &map).await, "have just changed")?;

        // It passes over the newer map if the report names another store, and so builds on its old one.
        stale.reported_id.set(Some(StoreId::new(1)));
        expect_failure(stale.change_map(ANY_CHANGE, &map).await, "MapRefused")
    })
}

fn map_of(store: &Store, members: Vec<Member>) -> Checked<ShardMap> {
    ShardMap::with_members("other", store.first_map.slot_bits(), 0, members).map_err(text)
}

fn enable_rights(cluster: &Cluster) {
    let changes = vec![rights::Change::EnsureRoot, rights::Change::Enable([1; 32])];
    cluster.apply(&RightsCommand::Change(changes).encode());
}

fn refusal() -> Failure {
    let reason = Reason::MapRefused { why: "it is unwanted".into() };
    Failure { reason, outcome: Some(Outcome::NotApplied) }
}
