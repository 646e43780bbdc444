//! Changes of the shard map that have to fail, each with its own reason and outcome.

use std::rc::Rc;
use std::time::Duration;

use carp::{Change, Member, ShardMap};
use kv_service::admin::map_change::MapChange;
use kv_service::call::LEADER_WAIT_MAX;
use kv_service::internal::rights::{self, RightsCommand};
use kv_service::internal::sharding::{ClientAccess, Intent, Sender, StoreId, Verdict};
use kv_service::request::{Failure, Outcome, Reason, Request};
use kv_service::store::level::LEVEL_MAX;

use super::cluster::{Cluster, REQUEST_TIMEOUT};
use super::executor::Checked;
use super::operator::{members, name};
use super::restore::restore;
use super::{Store, text};

const ANY_CHANGE: Intent = Intent::Change(MapChange::LimitCopyRate(1 << 30));

impl Store {
    pub(super) async fn fail_changes(&self, coordinator: &Cluster, other: &Rc<Cluster>) -> Checked {
        self.fail_to_order(coordinator, other).await?;
        self.fail_to_add().await?;
        self.fail_to_adopt().await?;
        self.change_at_copy(other).await
    }

    async fn fail_to_order(&self, coordinator: &Cluster, via: &Rc<Cluster>) -> Checked {
        let map = self.map();
        // Only a refusal may have a newer map as its cause, which is worth a wait.
        for (failure, waits) in [(lost_leader(), false), (refusal(), true)] {
            coordinator.map_failure.replace(Some(failure.clone()));
            let late = self.world.now() + LEADER_WAIT_MAX * 9 / 10;
            let result = via.change_map(ANY_CHANGE, &map, false).await;
            ensure_matches!(text(&failure), result, Err(it) if *it == failure);
            ensure!((late < self.world.now()) == waits, "{failure:?} comes at the wrong time");
        }
        coordinator.map_failure.take();
        via.change_timeout.set(Duration::ZERO);
        let due = Failure { reason: Reason::Deadline, outcome: Some(Outcome::NotApplied) };
        let result = via.change_map(ANY_CHANGE, &map, false).await;
        ensure_matches!("a change without time", result, Err(it) if *it == due);
        via.change_timeout.set(REQUEST_TIMEOUT);

        let foreign = map.to_json().replacen('{', r#"{"store_id":"0000000000000001","#, 1);
        expect_failure(via.serve(set_map(via, foreign), 0).await, "of store")?;
        let verdict = Sender::default().judge(&set_map(via, "{".into()), &via.store, None, true);
        ensure_matches!("a malformed map", verdict, Verdict::Refuse(_));

        // A change that may be in force is not made again.
        coordinator.loses_map_answers.set(true);
        let change = Intent::Change(MapChange::LimitCopyRate(1 << 29));
        expect_failure(via.change_map(change, &map, false).await, "Unknown")?;
        coordinator.loses_map_answers.set(false);
        self.settle().await
    }

    async fn fail_to_add(&self) -> Checked {
        for turn in 0..4 {
            // Without its tasks, it makes no id, for which it would be refused first.
            let new = Cluster::new(&self.world, name("new"), (self.access, LEVEL_MAX), None);
            new.url.replace(Some(format!("{}new:1", self.domain)));
            self.world.clusters.borrow_mut().push(Rc::clone(&new));
            let why = match turn {
                0 => {
                    new.must(set_map(&new, self.map_of(vec![new.member()])?.to_json())).await?;
                    "owns slots of another shard map"
                }
                1 => {
                    enable_rights(&new);
                    "has turned rights on"
                }
                2 => {
                    new.must(set_map(&new, self.first_map.to_json())).await?;
                    new.map_failure.replace(Some(refusal()));
                    "cannot be added: it is unwanted"
                }
                // Whatever has become of the new cluster, the map is as it was.
                _ => {
                    new.map_failure.replace(Some(lost_leader()));
                    "LeaderLost, outcome: Some(NotApplied)"
                }
            };
            expect_failure(self.change(members(Change::Add(new.member()))).await, why)?;
            new.url.take();
        }
        Ok(())
    }

    /// A cluster cannot take the map of its file, and says why.
    async fn fail_to_adopt(&self) -> Checked {
        let member = |it| Member::new(name(it), vec![format!("{}{it}:1", self.domain)]);
        for (members, failure, why) in [
            (vec![member("outsider")], Some(refusal()), "it is unwanted"),
            (vec![member("outsider")], Some(lost_leader()), "cannot store the shard map"),
            (vec![member("outsider"), member("absent")], None, "rights are on"),
        ] {
            let new = self.outsider(name("outsider"), self.access, Some(&self.map_of(members)?));
            if failure.is_none() {
                enable_rights(&new);
            }
            new.map_failure.replace(failure);
            let complains = || new.problems.borrow().iter().any(|it| it.contains(why));
            self.expect(&format!("a cluster says that {why}"), complains).await?;
            ensure!(new.store.ownership().is_none(), "a map is adopted although {why}");
            new.url.take();
        }
        Ok(())
    }

    /// While the original is away, its copy can only take its place.
    async fn change_at_copy(&self, original: &Rc<Cluster>) -> Checked {
        let (map, attach) = (self.map(), Intent::Change(MapChange::Attach));
        let copy_with = |access| {
            let copy = Cluster::new(&self.world, original.name.clone(), (access, LEVEL_MAX), None);
            restore(&mut copy.store.clone(), &original.store);
            copy.url.replace(Some(format!("{}copy:1", self.domain)));
            copy
        };
        let copy = copy_with(self.access);
        original.url.replace(Some(format!("{}moved:1", self.domain)));
        expect_failure(copy.change_map(ANY_CHANGE, &map, true).await, "is a copy")?;
        if self.access == ClientAccess::Tokens {
            let result = copy_with(ClientAccess::Open).change_map(attach.clone(), &map, true).await;
            expect_failure(result, "requires tokens")?;
        }
        let next = original.change_map(attach, &map, false).await.map_err(text)?;
        let sender = Sender { map_name: None, store_id: StoreId::of(&original.store) };
        let verdict = sender.judge(&set_map(&copy, next.to_json()), &copy.store, None, false);
        ensure_matches!("a map with new URLs at a copy", verdict, Verdict::Serve);
        let follow = Intent::Change(MapChange::FollowNodes);
        expect_failure(copy.change_map(follow, &map, false).await, "have just changed")?;

        // It passes over the newer map if the report names another store, and so builds on its old one.
        copy.reported_id.set(Some(StoreId::new(1)));
        expect_failure(copy.change_map(ANY_CHANGE, &map, false).await, "MapRefused")
    }

    fn map_of(&self, members: Vec<Member>) -> Checked<ShardMap> {
        ShardMap::with_members("other", self.first_map.slot_bits(), 0, members).map_err(text)
    }
}

pub(super) fn expect_failure<T>(result: Result<T, Failure>, why: &str) -> Checked {
    let found = text(result.err());
    ensure!(found.contains(why), "a change of the map fails with {found}, and not with {why:?}");
    Ok(())
}

pub(super) fn set_map(cluster: &Cluster, json: String) -> Request {
    Request::SetMap { cluster: cluster.name.clone(), map_json: json.into() }
}

fn enable_rights(cluster: &Cluster) {
    let changes = vec![rights::Change::EnsureRoot, rights::Change::Enable([1; 32])];
    cluster.apply(&RightsCommand::Change(changes).encode());
}

pub(super) fn lost_leader() -> Failure {
    Failure { reason: Reason::LeaderLost, outcome: Some(Outcome::Unknown) }
}

fn refusal() -> Failure {
    let reason = Reason::MapRefused { why: "it is unwanted".into() };
    Failure { reason, outcome: Some(Outcome::NotApplied) }
}
