//! A member seems lost, so its backup is restored elsewhere and attached. Then it returns, and must take no write.

use std::rc::Rc;
use std::time::Duration;

use kv_service::admin::map_change::MapChange;
use kv_service::internal::sharding::{Intent, Place, REVISION_BUMP};
use kv_service::request::Request;
use kv_service::store::level::LEVEL_MAX;

use super::client::{KEY_COUNT, key, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::restore::restore;
use super::{Store, expect_failure, text};
use crate::observers::marks::AddedMark;

impl Store {
    pub(super) async fn replace_member(&self) -> Checked {
        self.settle().await?;
        let (world, lost) = (&self.world, self.any_member());
        let own_key = (0..KEY_COUNT)
            .map(key)
            .find(|key| lost.store.ownership().is_some_and(|it| it.serves(key)));
        let Some(own_key) = own_key.filter(|_| 1 < self.members().len()) else { return Ok(()) };
        let mut place = self.lose(std::slice::from_ref(&lost)).await.remove(0);
        self.quieten().await;

        let url = format!("{}{}-{}:1", self.domain, lost.name, self.loss_count.get());
        let new = self.start_cluster(lost.name.clone(), url, LEVEL_MAX, false);
        restore(&mut new.store.clone(), &lost.store);
        new.store.clone().raise_revisions(REVISION_BUMP);
        new.has_unchecked_slots.set(true);
        new.change_map(Intent::Change(MapChange::Attach), &self.first_map, true)
            .await
            .map_err(text)?;
        world.executor.spawn(Rc::clone(&new).check_slots());
        self.expect("the replacement serves", || !new.has_unchecked_slots.get()).await?;
        self.settle().await?;

        if self.map().coordinator().id == lost.name {
            self.return_with_unseen_maps(&lost, place.urls[0].clone()).await?;
        }
        new.is_cut_off.set(world.below(2) == 0);
        let old = Cluster::new(world, place.id, (self.access, LEVEL_MAX), None);
        restore(&mut old.store.clone(), &lost.store);
        // It has restarted. Or it was only cut off, and serves until it hears of the others.
        old.place.set([Place::Unasked, Place::Uncontested][world.below(2) as usize]);
        old.start_at(place.urls.remove(0));
        self.expect("the old cluster has doubts", || old.place.get() != Place::Uncontested).await?;
        let writer = Rc::clone(&old);
        world.executor.spawn(async move {
            while writer.is_running() {
                expect_failure(
                    writer.serve(put(own_key.clone(), "lost".into()), 0).await,
                    "MapMissing",
                )?;
            }
            Ok(())
        });
        // Silence takes back nothing that it has learnt.
        self.expect("the old cluster has asked", || old.newest_map.borrow().is_some()).await?;
        old.is_cut_off.set(world.below(2) == 0);
        world.sleep(Duration::from_millis(world.below(1500))).await;
        old.is_cut_off.set(false);
        new.is_cut_off.set(false);
        self.expect("the old cluster knows its rival", || old.place.get().taken_at().is_some())
            .await?;
        new.is_cut_off.set(true);
        world.sleep(Duration::from_millis(world.below(1000))).await;
        new.is_cut_off.set(false);
        old.url.take();
        world.hit(AddedMark::ReplacedClusterTookNoWrite);
        self.check_keys().await
    }

    async fn return_with_unseen_maps(&self, lost: &Cluster, url: String) -> Checked {
        let old = Cluster::new(&self.world, lost.name.clone(), (self.access, LEVEL_MAX), None);
        restore(&mut old.store.clone(), &lost.store);
        let mut map = lost.store.ownership().ok_or("a member has a map")?.shard_map().clone();
        carp::internal::count_as_one_change(&mut map, self.map().epoch());
        old.must(Request::SetMap { cluster: lost.name.clone(), map_json: map.to_json().into() })
            .await?;
        old.start_at(url);
        self.expect("the higher epoch yields", || old.place.get().taken_at().is_some()).await?;
        old.url.take();
        // A former member may have fetched that map from the old URL, and must not pass it on.
        self.world.sleep(Duration::from_secs(4)).await;
        let mut misled = self.clusters.borrow().clone();
        misled.retain(|it| it.store.map_epoch() == Some(map.epoch().0));
        if let Some(member) = misled.iter().find(|it| map.member(&it.name).is_some()) {
            return Err(format!("{} has taken the map of a replaced coordinator", member.name));
        }
        self.retire(misled.iter());
        Ok(())
    }
}
