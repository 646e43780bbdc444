//! Members are away, forgotten, replaced twice or copied.

use kv_api::store_id::StoreId;
use kv_service::admin::map_change::MapChange;
use kv_service::sharding::serving::{Event, Serving, State};
use kv_service::store::store_id::StoreIdOf;

use super::*;
use crate::kv::drills::stores::cluster::lost_leader;

#[test]
fn a_member_that_is_away_has_to_be_named() -> Checked {
    with_members(["a", "b"], async |store, [a, b]| {
        let (backup, c) = (copy_of(&b.store), store.add("c").await?);
        let keys = keys_of(&c);
        write_all(&a, "new").await?;
        c.is_cut_off.set(true);
        // Only the member that stays knows c.
        let b = store.replace(&b, &backup, false);
        expect_failure(attach(&b, with_loss(attaching([&b]))).await, NEEDS_ALL)?;
        let wish = Wish { forgotten: vec![name("c")], ..attaching([&b]) };
        expect_failure(attach(&b, wish.clone()).await, NEEDS_CONSENT)?;
        c.is_cut_off.set(false);
        expect_failure(attach(&b, with_loss(wish.clone())).await, "still answers")?;
        c.is_cut_off.set(true);
        attach(&b, with_loss(wish)).await?;
        c.is_cut_off.set(false);
        store.world.sleep(ROUND).await;
        expect_refusal(&c).await?;
        expect_kept(&c, &keys, "new")
    })
}

#[test]
fn the_heir_of_a_forgotten_coordinator_outlasts_the_maps_that_nobody_has_seen() -> Checked {
    with_members(["a", "b", "c"], async |store, [a, b, c]| {
        let keys = keys_of(&a);
        a.is_cut_off.set(true);
        for limit in 1..4 {
            let intent = MapChange::LimitCopyRate(limit << 30);
            a.change_map(intent, &store.first_map).await.map_err(text)?;
        }
        attach(&c, forgetting(&[name("a")])).await?;
        a.is_cut_off.set(false);
        store.world.sleep(ROUND).await;
        expect_refusal(&a).await?;
        expect_kept(&a, &keys, "old")?;
        store.stop(&a);
        ensure!(store.coordinator().id == b.id, "b does not coordinate");
        store.must(members(Change::Weight(name("c"), 300))).await?;
        store.settle().await?;
        expect_values(&b, |it| (!keys.contains(it)).then_some("old")).await
    })
}

#[test]
fn of_two_successors_the_earlier_one_stops() -> Checked {
    with_members(["a", "b"], async |store, [a, b]| {
        let backup = copy_of(&a.store);
        let first = store.replace(&a, &backup, true);
        attach(&first, attaching([&first])).await?;
        let second = store.restore_elsewhere(&backup);
        expect_failure(attach(&second, attaching([&second])).await, "still answers")?;
        first.is_cut_off.set(true);
        attach(&second, attaching([&second])).await?;
        write_all(&second, "new").await?;
        first.is_cut_off.set(false);
        store.world.sleep(ROUND).await;
        expect_refusal(&first).await?;
        expect_refusal(&a.boot_again()).await?;
        expect_values(&b, |_| Some("new")).await
    })
}

#[test]
fn a_new_store_runs_beside_the_one_that_its_data_is_from() -> Checked {
    with_members(["a", "b"], async |store, [a, b]| {
        let (map, copies) = (store.map(), [&a, &b].map(|it| store.restore_elsewhere(&it.store)));
        expect_failure(attach(&copies[0], attaching(&copies)).await, "--new-store")?;
        let apart = |wish| Wish { makes_new_store: true, ..wish };
        expect_failure(attach(&copies[0], apart(attaching([&copies[0]]))).await, NEEDS_ALL)?;
        expect_failure(
            attach(&copies[0], apart(attaching([&copies[0], &b]))).await,
            "only restored",
        )?;
        attach(&copies[0], apart(attaching(&copies))).await?;
        ensure!(StoreId::of(&copies[1].store) != StoreId::of(&b.store), "both stores have one id");
        write_all(&copies[1], "copy").await?;
        // Its later term means nothing to the first store, even at a URL of that.
        b.url.swap(&copies[1].url);
        store.world.sleep(2 * ROUND).await;
        b.url.swap(&copies[1].url);
        ensure!(store.map() == map, "the first store has another map");
        expect_values(&a, |_| Some("old")).await?;
        expect_values(&copies[0], |_| Some("copy")).await
    })
}

#[test]
fn both_sides_of_a_partition_serve_until_the_earlier_one_reaches_the_later() -> Checked {
    with_members(["a", "b", "c"], async |store, [a, b, c]| {
        let copy = store.restore_elsewhere(&c.store);
        for (near, far) in [(&a, &b), (&a, &c), (&copy, &b), (&copy, &c)] {
            store.world.cut(near, far);
        }
        attach(&a, with_loss(Wish { forgotten: vec![name("b")], ..attaching([&copy]) })).await?;
        attach(&b, forgetting(&[name("a")])).await?;
        store.world.cuts.take();
        store.world.sleep(2 * ROUND).await;
        write_all(&a, "earlier").await?;
        write_all(&b, "later").await?;
        let keys = keys_of(&a);
        c.move_to(copy.url.take().ok_or("it runs")?);
        attach(&c, attaching([&c])).await?;
        store.world.sleep(ROUND).await;
        expect_refusal(&a).await?;
        expect_kept(&a, &keys, "earlier")?;
        expect_values(&b, |_| Some("later")).await
    })
}

#[test]
fn a_cluster_that_has_had_a_key_is_not_added_again() -> Checked {
    with_members(["a", "b"], async |store, [a, b]| {
        for change in [Change::Drain, Change::Remove] {
            store.must(members(change(name("b")))).await?;
            store.settle().await?;
        }
        store.expect("b is empty", || b.store.view().key_count() == 0).await?;
        expect_failure(store.change(members(Change::Add(b.member()))).await, "has had keys")?;
        store.stop(&b);
        store.add("b").await?;
        expect_values(&a, |_| Some("old")).await
    })
}

#[test]
fn a_copied_directory_does_not_serve_beside_its_original() -> Checked {
    with_members(["a", "b"], async |store, [a, b]| {
        let twin = b.copy_directory();
        twin.start_at(format!("{}twin:1", store.domain));
        twin.tell(Event::Moved);
        expect_refusal(&twin).await?;
        expect_failure(attach(&a, attaching([&twin])).await, "copies of one directory")?;
        expect_values(&b, |_| Some("old")).await
    })
}

#[test]
fn a_store_without_a_name_keeps_serving_at_the_address_of_a_member() -> Checked {
    with_members(["a", "b"], async |store, [_, b]| {
        let other = Cluster::new(&store.world, name("b"), (store.access, LEVEL_MAX), None);
        write_all(&other, "own").await?;
        other.serving.replace(Serving::new(None, false));
        other.record.replace(Some(Default::default()));
        other.start_at(b.url.take().ok_or("it runs")?);
        store.world.sleep(2 * ROUND).await;
        ensure_matches!(
            "its state",
            (other.asked_count.get(), other.state()),
            (1.., State::Unsharded)
        );
        expect_values(&other, |_| Some("own")).await
    })
}

#[test]
fn a_first_map_from_a_file_serves_once_all_its_clusters_have_their_ids() -> Checked {
    run(World::new(0, false), async |world| {
        let store = Store::new(world, 0, true);
        let [a, b, c] = start_clusters(&store, ["a", "b", "c"], true);
        // It answers, but stores no map.
        c.map_failure.replace(Some(lost_leader()));
        store
            .expect("two have the map", || !keys_of(&a).is_empty() && !keys_of(&b).is_empty())
            .await?;
        expect_refusal(&a).await?;
        c.map_failure.take();
        store.await_ids().await?;
        write_all(&b, "new").await?;
        expect_values(&c, |_| Some("new")).await
    })
}
