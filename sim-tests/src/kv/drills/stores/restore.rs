//! A member is backed up, gives slots away, is lost, and is restored and attached while the client is at work.

use std::rc::Rc;
use std::time::Duration;

use carp::Change;
use kv_service::call::Phase;
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::shared::SharedStore;
use raft_core::state_machine::{RestoreStep, StateMachine};

use super::attach::attaching;
use super::client::{KEY_COUNT, key, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::operator::members;
use super::{Store, expect_failure, text};
use crate::observers::marks::CoverageMark;

impl Store {
    pub(super) async fn restore_after_move(&self) -> Checked {
        self.settle().await?;
        let (world, lost) = (&self.world, self.any_member());
        let coordinator = self.cluster(&self.map().coordinator().id);
        let is_importing = world.below(3) == 0 && self.await_import(&lost).await?;
        let backup = copy_of(&lost.store);
        if self.change(members(Change::Drain(lost.name.clone()))).await.is_err() {
            return Ok(());
        }
        // The backup lacks what arrives after it, so that has to leave again.
        if is_importing {
            self.settle().await?;
        }
        // Without a leader, the coordinator publishes no moves.
        if world.below(2) == 0 {
            coordinator.elects_until.set(world.now() + Duration::from_secs(3));
        }
        world.sleep(Duration::from_millis(world.below(600))).await;
        let mut place = self.lose(&[lost]).await.remove(0);
        let restored = Cluster::restored(world, &backup, self.access, None);
        restored.start_at(place.urls.remove(0));
        self.clusters.borrow_mut().push(Rc::clone(&restored));
        world.sleep(Duration::from_millis(world.below(3000))).await;
        ensure!(!restored.speaks(), "{} serves before it is attached", restored.name);
        self.any_member().attach(attaching([&restored])).await.map_err(text)?;
        self.check_owners()?;
        world.hit(CoverageMark::RestoredClusterAttached);
        self.check_keys().await?;
        self.settle().await?;

        let loading = Cluster::new(world, restored.name.clone(), (self.access, LEVEL_MAX), None);
        loading.record.replace(restored.record.borrow().clone());
        loading.open_directory();
        loading.phase.set(Phase::Restoring);
        expect_failure(loading.serve(put(key(0), "early".into()), 0).await, "Restoring")
    }

    /// Lets slots move to `cluster`. Returns whether it has just received some, which their source has not released.
    async fn await_import(&self, cluster: &Cluster) -> Checked<bool> {
        self.must(members(Change::Weight(cluster.name.clone(), 1000))).await?;
        for _ in 0..2000 {
            if cluster
                .store
                .ownership()
                .is_some_and(|it| it.import().is_some_and(|it| it.is_ready()))
            {
                return Ok(true);
            }
            self.world.sleep(Duration::from_millis(1)).await;
        }
        self.settle().await.map(|()| false)
    }

    /// Digests are computed from snapshots, and so cannot show that one lacks a field.
    pub(super) fn check_snapshots(&self) -> Checked {
        match self.clusters.borrow().iter().find(|it| copy_of(&it.store).view() != it.store.view())
        {
            Some(cluster) => {
                Err(format!("the snapshot of {} differs from its state", cluster.name))
            }
            None => Ok(()),
        }
    }

    /// No key is served by two members.
    pub(super) fn check_owners(&self) -> Checked {
        (0..KEY_COUNT).map(key).try_for_each(|key| {
            let serves = |it: &Rc<Cluster>| it.store.ownership().is_some_and(|it| it.serves(&key));
            let owners =
                Vec::from_iter(self.members().into_iter().filter(serves).map(|it| it.name.clone()));
            if owners.len() < 2 { Ok(()) } else { Err(format!("{key:?} is served by {owners:?}")) }
        })
    }
}

pub(super) fn copy_of(original: &SharedStore) -> SharedStore {
    let mut copy = SharedStore::new();
    restore(&mut copy, original);
    copy
}

pub(super) fn restore(target: &mut SharedStore, original: &SharedStore) {
    let mut source = original.snapshot();
    let pieces = std::iter::from_fn(|| source.next_piece()).map(RestoreStep::Piece);
    for step in [RestoreStep::Begin].into_iter().chain(pieces).chain([RestoreStep::End]) {
        target.restore(step).expect("the snapshot is whole");
    }
}
