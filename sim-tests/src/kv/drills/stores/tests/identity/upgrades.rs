//! A store at level 10 has no ids in its map, and gets them at level 11.

use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_service::sharding::gate::REVISION_BUMP;
use kv_service::sharding::serving::Record;
use kv_service::store::level::encode_raise;

use super::*;
use crate::kv::drills::stores::client::Client;
use crate::kv::drills::stores::restore::restore;

async fn start_old_store(world: &Rc<World>) -> Checked<(Rc<Store>, [Rc<Cluster>; 3])> {
    let store = Store::with_access(world, 0, true, ClientAccess::Open);
    let clusters = ["a", "b", "c"].map(|it| {
        store.start_cluster(name(it), format!("{}{it}:1", store.domain), LEVEL_FLOOR, true)
    });
    store.settle().await?;
    store.await_ids().await?;
    Ok((store, clusters))
}

fn with_old_store(
    test: impl AsyncFnOnce(&Store, [Rc<Cluster>; 3]) -> Checked + 'static,
) -> Checked {
    run(World::new(0, false), async move |world| {
        let (store, clusters) = start_old_store(world).await?;
        write_all(&clusters[0], "old").await?;
        test(&store, clusters).await
    })
}

fn raise(cluster: &Cluster) {
    cluster.apply(&encode_raise(LEVEL_MAX));
}

#[test]
fn a_store_gets_its_ids_by_itself_while_clients_write_and_slots_move() -> Checked {
    (0..3).try_for_each(|first| {
        run(World::new(first, false), async move |world| {
            let (store, mut clusters) = start_old_store(world).await?;
            world.executor.spawn(Client::run(Rc::clone(&store)));
            clusters.rotate_left(first as usize);
            for cluster in &clusters {
                world.sleep(ROUND).await;
                ensure_matches!("an early id", store.map().cluster_id(&name("a")), None);
                store.must(members(Change::Weight(cluster.name.clone(), 500))).await?;
                raise(cluster);
            }
            store.await_ids().await?;
            store.settle().await?;
            store.check_keys().await
        })
    })
}

#[test]
fn a_cluster_that_is_lost_halfway_through_the_upgrade_is_restored_or_forgotten() -> Checked {
    [(0, false), (0, true), (2, false), (2, true)].into_iter().try_for_each(
        |(index, is_restored)| {
            with_old_store(async move |store, clusters| {
                let (lost, mut keys) = (&clusters[index], keys_of(&clusters[index]));
                raise(&clusters[2 - index]);
                store.stop(lost);
                let mut wish = forgetting(std::slice::from_ref(&lost.name));
                if is_restored {
                    let new = store.replace(lost, &lost.store, false);
                    expect_refusal(&new).await?;
                    (wish, keys) = (attaching([&new]), Vec::new());
                }
                attach(&clusters[1], wish).await?;
                store.await_ids().await?;
                ensure!(store.map().cluster_id(&name("b")).is_some(), "the map has no ids");
                expect_values(&clusters[1], |it| (!keys.contains(it)).then_some("old")).await
            })
        },
    )
}

#[test]
fn a_cluster_that_did_not_serve_before_the_upgrade_does_not_begin_to() -> Checked {
    [false, true].into_iter().try_for_each(|is_restored| {
        with_old_store(async move |store, [a, b, c]| {
            store.stop(&c);
            let new = Cluster::new(&store.world, name("c"), (store.access, LEVEL_FLOOR), None);
            restore(&mut new.store.clone(), &c.store);
            let mut record = Record { has_unchecked_slots: is_restored, ..Record::default() };
            match is_restored {
                true => new.store.clone().raise_revisions(REVISION_BUMP),
                false => record.replaced_at = Some(store.map().epoch()),
            }
            new.record.replace(Some(record));
            new.start_at(c.address.borrow().clone());
            expect_refusal(&new).await?;
            [&a, &b, &new].into_iter().for_each(|it| raise(it));
            store.world.sleep(2 * ROUND).await;
            let new = store.restart(&new);
            expect_refusal(&new).await?;
            attach(&a, attaching([&new])).await?;
            expect_values(&new, |_| Some("old")).await
        })
    })
}

#[test]
fn without_ids_an_emptied_cluster_does_not_take_the_map_of_its_file() -> Checked {
    with_old_store(async |store, [_, _, c]| {
        store.stop(&c);
        let emptied = store.start_cluster(name("c"), c.address.borrow().clone(), LEVEL_FLOOR, true);
        expect_refusal(&emptied).await?;
        store.world.sleep(2 * ROUND).await;
        ensure_matches!("its map", emptied.store.map_epoch(), None);
        Ok(())
    })
}
