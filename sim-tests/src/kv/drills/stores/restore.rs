//! A member is backed up, gives slots away, is lost, and is restored while the client is at work.

use std::rc::Rc;
use std::time::Duration;

use carp::Change;
use kv_service::internal::sharding::REVISION_BUMP;
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::shared::SharedStore;
use raft_core::state_machine::{RestoreStep, StateMachine};

use super::Store;
use super::client::{KEY_COUNT, key};
use super::cluster::Cluster;
use super::executor::Checked;
use super::operator::members;
use crate::observers::marks::AddedMark;

impl Store {
    pub(super) async fn restore_after_move(&self) -> Checked {
        self.settle().await?;
        let (world, lost) = (&self.world, self.any_member());
        let coordinator = self.cluster(&self.map().coordinator().id);
        let backup = copy_of(&lost.store);
        if self.change(members(Change::Drain(lost.name.clone()))).await.is_err() {
            return Ok(());
        }
        // Without a leader, the coordinator publishes no moves.
        if world.below(2) == 0 {
            coordinator.elects_until.set(world.now() + Duration::from_secs(3));
        }
        world.sleep(Duration::from_millis(world.below(600))).await;
        let mut place = self.lose(&[lost]).await.remove(0);
        let away = self.any_member();
        away.is_cut_off.set(true);

        let restored = self.start_cluster(place.id, place.urls.remove(0), LEVEL_MAX, false);
        let mut store = restored.store.clone();
        restore(&mut store, &backup);
        store.raise_revisions(REVISION_BUMP);
        restored.has_unchecked_slots.set(true);
        world.executor.spawn(Rc::clone(&restored).check_slots());
        let back_at = world.now() + Duration::from_millis(world.below(4000));
        while restored.has_unchecked_slots.get() && world.now() < back_at + Duration::from_secs(60)
        {
            away.is_cut_off.set(world.now() < back_at);
            world.sleep(Duration::from_millis(2)).await;
        }
        if restored.has_unchecked_slots.get() {
            return Err(format!("the restored cluster {} waits for ever", restored.name));
        }
        self.check_owners()?;
        away.is_cut_off.set(false);
        world.hit(AddedMark::RestoredClusterCheckedSlots);
        self.check_keys().await?;
        self.settle().await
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

fn copy_of(original: &SharedStore) -> SharedStore {
    let mut copy = SharedStore::new();
    restore(&mut copy, original);
    copy
}

fn restore(target: &mut SharedStore, original: &SharedStore) {
    let mut source = original.snapshot();
    let pieces = std::iter::from_fn(|| source.next_piece()).map(RestoreStep::Piece);
    for step in [RestoreStep::Begin].into_iter().chain(pieces).chain([RestoreStep::End]) {
        target.restore(step).expect("the snapshot is whole");
    }
}
