//! A cluster is away while the coordinator gets a successor.

use std::rc::Rc;
use std::time::Duration;

use kv_service::admin::map_change::MapChange;
use kv_service::internal::serving::State;
use kv_service::internal::sharding::{Intent, SKIPPED_EPOCHS};

use super::cluster::Cluster;
use super::executor::Checked;
use super::{World, expect_failure, start_clusters, text, with_store};

#[test]
fn a_coordinator_that_gets_its_place_back_waits_for_all_and_skips() -> Checked {
    with_store(true, async |store| {
        let [mut old, b, c] = start_clusters(store, ["a", "b", "c"], true);
        store.settle().await?;
        store.await_ids().await?;
        for has_met_rival in [false, true] {
            let (backup, _) = store.lose_with_unseen_maps(&old).await?;
            let new = store.attach_backup(&backup).await?;
            store.expect("the replacement serves", || new.state() == State::Member).await?;
            new.is_cut_off.set(!has_met_rival);
            old = old.boot_again();
            store
                .expect("it knows", || matches!(old.state(), State::Displaced | State::Replaced(_)))
                .await?;
            ensure_matches!("the rival", old.state().replaced_at(), it if it.is_some() == has_met_rival);
            new.url.take();

            c.is_cut_off.set(true);
            let (epoch, attach) = (store.map().epoch().0, Intent::Change(MapChange::Attach));
            let map =
                old.change_map(attach, &store.first_map, !old.speaks()).await.map_err(text)?;
            store.clusters.borrow_mut().push(Rc::clone(&old));
            store.world.sleep(Duration::from_secs(5)).await;
            ensure_matches!("the wait", (old.state(), map.epoch().0 - epoch), (State::Checking, 1));
            let pause = Intent::Change(MapChange::SetPaused(true));
            expect_failure(b.change_map(pause, &map, false).await, "waits for cluster c")?;
            c.is_cut_off.set(false);
            store.expect("it serves", || old.state() == State::Member).await?;
            for member in store.members() {
                ensure_matches!("the skip", member.store.map_epoch(), Some(it) if *it == epoch + 1 + SKIPPED_EPOCHS);
            }
            // It confirms the skip before it is lost again.
            store.world.sleep(Duration::from_secs(3)).await;
        }
        Ok(())
    })
}

#[test]
fn an_heir_makes_no_map_until_all_have_its_skip() -> Checked {
    with_store(true, async |store| {
        let [a, b, c] = start_clusters(store, ["a", "b", "c"], true);
        store.settle().await?;
        store.await_ids().await?;
        store.lose_with_unseen_maps(&a).await?;
        let (heir, other) = (Rc::clone(&b), Rc::clone(&c));
        store.world.executor.spawn(cut_off_at_skip(Rc::clone(&store.world), heir, other));
        let map = b
            .change_map(Intent::Forget(vec![a.name.clone()]), &store.first_map, false)
            .await
            .map_err(text)?;
        let pause =
            async |it| b.change_map(Intent::Change(MapChange::SetPaused(it)), &map, false).await;
        store.world.sleep(Duration::from_secs(3)).await;
        expect_failure(pause(true).await, "waits for cluster c")?;
        c.is_cut_off.set(false);
        store.world.sleep(Duration::from_secs(3)).await;
        c.is_cut_off.set(true);
        pause(true).await.map(drop).map_err(text)
    })
}

async fn cut_off_at_skip(world: Rc<World>, heir: Rc<Cluster>, other: Rc<Cluster>) -> Checked {
    while heir.store.map_epoch() < Some(SKIPPED_EPOCHS) {
        world.sleep(Duration::from_micros(20)).await;
    }
    other.is_cut_off.set(true);
    Ok(())
}
