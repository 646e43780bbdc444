//! A member seems lost, so it is forgotten, or its backup is restored elsewhere and attached. Then it returns. It may
//! take writes only while it reaches no other cluster, and the store keeps its map.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use carp::Change;
use kv_service::admin::map_change::MapChange;
use kv_service::sharding::serving::State;
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::place::Seat;
use kv_service::store::shared::SharedStore;

use super::attach::attaching;
use super::client::{KEY_COUNT, key, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::operator::members;
use super::restore::copy_of;
use super::{Store, expect_failure, expect_no_member, text};
use crate::observers::marks::CoverageMark;

impl Store {
    pub(super) async fn replace_member(&self) -> Checked {
        self.settle().await?;
        let world = &self.world;
        let lost = if world.below(2) == 0 { self.coordinator() } else { self.any_member() };
        let own_key = (0..KEY_COUNT)
            .map(key)
            .find(|key| lost.store.ownership().is_some_and(|it| it.serves(key)));
        let Some(own_key) = own_key.filter(|_| 1 < self.members().len()) else { return Ok(()) };
        let (backup, has_unseen_maps) = self.lose_with_unseen_maps(&lost).await?;
        let false_start = self.make_false_start(&backup).await?;
        let new = self.attach_backup(&backup).await?;
        self.clusters.borrow_mut().push(Rc::clone(&new));
        self.wants_quiet.set(false);
        self.expect("the replacement serves", || new.state() == State::Member).await?;
        world.sleep(Duration::from_millis(world.below(2) * world.below(2000))).await;

        self.bring_back(&lost, &new, own_key).await?;
        if has_unseen_maps {
            world.hit(CoverageMark::ReplacementOutlastedUnseenMaps);
        }
        if let Some(false_start) = false_start {
            let booted = false_start.boot_again();
            booted.is_cut_off.set(world.below(2) == 0);
            self.cut_one_way(&booted, &new);
            for _ in 0..80 {
                booted.is_cut_off.set(booted.is_cut_off.get() && world.below(20) != 0);
                ensure!(!booted.speaks(), "the false start of {} serves", new.name);
                world.sleep(Duration::from_millis(50)).await;
            }
            booted.url.take();
            world.hit(CoverageMark::FalseStartStayedOut);
        }
        // A former member may have fetched a map from the old URL, and must not pass it on.
        world.sleep(Duration::from_secs(4)).await;
        let mut misled = self.clusters.borrow().clone();
        misled.retain(|it| {
            let own = it.store.ownership();
            own.is_some_and(|it| {
                it.shard_map().member(&new.name).is_some_and(|it| it.urls != new.member().urls)
            })
        });
        if let Some(member) =
            misled.iter().find(|it| it.store.ownership().is_some_and(|it| it.is_member()))
        {
            return Err(format!("{} has taken the map of a replaced coordinator", member.name));
        }
        self.retire(misled.iter());
        self.check_keys().await
    }

    /// A coordinator without slots is forgotten, and returns with a higher epoch than it was forgotten at.
    pub(super) async fn forget_coordinator(&self) -> Checked {
        self.settle().await?;
        let (world, lost) = (&self.world, self.coordinator());
        if self.change(members(Change::Drain(lost.name.clone()))).await.is_err() {
            return Ok(());
        }
        self.settle().await?;
        if lost.store.ownership().is_none_or(|it| 0 < it.slots_serving()) {
            return Ok(());
        }
        self.lose_with_unseen_maps(&lost).await?;
        self.forget(std::slice::from_ref(&lost.name)).await?;
        self.wants_quiet.set(false);
        let old = lost.boot_again();
        self.cut_one_way(&old, &self.any_member());
        world.sleep(Duration::from_secs(3)).await;
        old.unreachable.take();
        self.expect("it has left", || old.store.ownership().is_some_and(|it| !it.is_member()))
            .await?;
        ensure!(
            self.map().member(&lost.name).is_none(),
            "the forgotten {} is a member again",
            lost.name
        );
        old.url.take();
        world.hit(CoverageMark::ForgottenCoordinatorYielded);
        self.retire_stale_spares().await;
        self.start_cluster(lost.name.clone(), lost.address.borrow().clone(), LEVEL_MAX, false);
        self.check_keys().await
    }

    /// Returns a backup with all its writes, and whether it has made maps since. The client stays quiet.
    pub(super) async fn lose_with_unseen_maps(
        &self,
        lost: &Rc<Cluster>,
    ) -> Checked<(SharedStore, bool)> {
        self.quieten().await;
        let backup = copy_of(&lost.store);
        lost.is_cut_off.set(true);
        // Answers that are under way must not carry those maps.
        self.world.sleep(Duration::from_millis(1200)).await;
        let count = if self.map().coordinator().id == lost.name { self.world.below(5) } else { 0 };
        for _ in 0..count {
            let limit = MapChange::LimitCopyRate((1 << 40) + self.world.below(1 << 40));
            lost.change_map(limit, &self.first_map).await.map_err(text)?;
        }
        self.retire([lost].into_iter());
        self.loss_count.set(self.loss_count.get() + 1);
        Ok((backup, 0 < count))
    }

    /// Starts a cluster with that backup, at a new address.
    pub(super) fn restore_elsewhere(&self, backup: &SharedStore) -> Rc<Cluster> {
        let new = Cluster::restored(&self.world, backup, self.access, None);
        new.start_at(format!("{}{}-{}:1", self.domain, new.name, new.id));
        new
    }

    async fn attach_backup(&self, backup: &SharedStore) -> Checked<Rc<Cluster>> {
        let new = self.restore_elsewhere(backup);
        let via = if self.world.below(2) == 0 { self.any_member() } else { Rc::clone(&new) };
        via.attach(attaching([&new])).await.map_err(text)?;
        Ok(new)
    }

    /// A backup cannot be attached while another member is away, and its machine is switched off again.
    async fn make_false_start(&self, backup: &SharedStore) -> Checked<Option<Rc<Cluster>>> {
        if self.world.below(2) == 0 {
            return Ok(None);
        }
        let (away, first) = (self.any_member(), self.restore_elsewhere(backup));
        away.is_cut_off.set(true);
        expect_failure(first.attach(attaching([&first])).await, "has to answer, or be named")?;
        first.url.take();
        away.is_cut_off.set(false);
        Ok(Some(first))
    }

    /// `old` reaches at least one member besides `rival`, unless there is none.
    fn cut_one_way(&self, old: &Cluster, rival: &Rc<Cluster>) {
        let mut others = self.members();
        others.retain(|it| it.name != rival.name);
        let reached = self.world.pick(&others).unwrap_or_else(|| Rc::clone(rival));
        others.push(Rc::clone(rival));
        others.retain(|it| it.name != reached.name && self.world.below(3) != 0);
        old.unreachable.replace(others.iter().flat_map(|it| it.member().urls).collect());
    }

    async fn bring_back(&self, lost: &Cluster, new: &Rc<Cluster>, own_key: Bytes) -> Checked {
        let (world, was_only_cut_off) = (&self.world, self.world.below(2) == 0);
        // It then serves until it hears of the others, also what a former member forwards to it.
        if was_only_cut_off {
            self.quieten().await;
        }
        let old = lost.boot_again();
        self.cut_one_way(&old, new);
        if was_only_cut_off {
            old.is_cut_off.set(true);
            self.expect("the old cluster serves alone", || old.state() == State::Member).await?;
            old.is_cut_off.set(false);
            self.expect("the old cluster has doubts", || old.state() != State::Member).await?;
            self.wants_quiet.set(false);
        }
        let writer = Rc::clone(&old);
        old.spawn(async move {
            while writer.is_running() {
                expect_no_member(writer.serve(put(own_key.clone(), "lost".into()), 0).await)?;
                writer.world.sleep(Duration::from_millis(100)).await;
            }
            Ok(())
        });
        // Silence takes back nothing that it has learnt.
        world.sleep(Duration::from_millis(1000 + world.below(3000))).await;
        old.is_cut_off.set(world.below(2) == 0);
        world.sleep(Duration::from_millis(world.below(2500))).await;
        old.is_cut_off.set(false);
        old.unreachable.take();
        let is_recorded = || old.store.view().place().seat == Seat::Lost;
        self.expect("the old cluster knows its rival", is_recorded).await?;
        old.url.take();
        let restarted = old.boot_again();
        restarted.is_cut_off.set(true);
        world.sleep(Duration::from_millis(world.below(3000))).await;
        ensure!(
            restarted.state() == State::NotTheMember,
            "a restart has given {} its place back",
            old.name
        );
        restarted.url.take();
        world.hit(CoverageMark::ReplacedClusterTookNoWrite);
        Ok(())
    }
}
