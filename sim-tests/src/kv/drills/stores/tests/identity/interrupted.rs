//! `attach` and `add` die halfway, or miss a member.

use std::ops::ControlFlow;

use kv_service::admin::map_change::MapChange;
use kv_service::sharding::attach::Step;

use super::*;
use crate::kv::drills::stores::executor::unless;

/// Runs the command until it has sent this many rounds of orders: the promises of those that stay, those of the
/// newcomers, and the map for those that stay.
async fn attach_and_die(via: &Cluster, wish: Wish, mut rounds_left: u64) -> Checked {
    let mut command = via.begin_attach(via.world.operator(), wish);
    while 0 < rounds_left {
        let ControlFlow::Continue(step) = command.step() else {
            return Err("the command has ended".to_owned());
        };
        rounds_left -= u64::from(matches!(step, Step::Order(..)));
        command.carry_out(step).await;
    }
    Ok(())
}

#[test]
fn an_interrupted_attach_is_run_again() -> Checked {
    (1..=3).try_for_each(|rounds| {
        with_members(["a", "b", "c"], async move |store, [a, b, c]| {
            let new = store.replace(&b, &b.store, rounds == 2);
            attach_and_die(&new, attaching([&new]), rounds).await?;
            expect_refusal(&new).await?;
            a.must(put(keys_of(&c).remove(0), "old".into())).await?;
            attach(&c, attaching([&new])).await?;
            store.must(members(Change::Drain(name("b")))).await?;
            store.settle().await?;
            expect_values(&new, |_| Some("old")).await
        })
    })
}

#[test]
fn a_promise_stops_moves_and_maps_until_its_term_begins() -> Checked {
    with_members(["a", "b", "c"], async |store, [a, b, c]| {
        store.world.cut(&b, &c);
        let key = keys_of(&b).remove(0);
        a.change_map(MapChange::Pin(key.clone(), name("c")), &store.first_map)
            .await
            .map_err(text)?;
        attach_and_die(&a, Wish::default(), 1).await?;
        store.world.cuts.take();
        store.world.sleep(2 * ROUND).await;
        ensure!(keys_of(&b).contains(&key), "a slot has moved after a promise");
        expect_failure(store.change(members(Change::Drain(name("c")))).await, "run it again")?;
        write_all(&c, "new").await?;
        attach(&b, Wish::default()).await?;
        store.settle().await?;
        ensure!(keys_of(&c).contains(&key), "the move has not gone on");
        expect_values(&a, |_| Some("new")).await
    })
}

#[test]
fn a_cluster_is_added_only_while_all_members_answer() -> Checked {
    with_members(["a", "b"], async |store, [a, b]| {
        let ([c], map) = (start_clusters(store, ["c"], false), store.map());
        b.is_cut_off.set(true);
        let added = a.change_map(members(Change::Add(c.member())), &map).await;
        expect_failure(added, "only while all members answer")?;
        ensure!(store.map() == map, "the map has changed");
        Ok(())
    })
}

#[test]
fn an_interrupted_add_ends_by_itself_once_all_members_know_the_cluster() -> Checked {
    with_members(["a", "b"], async |store, [a, b]| {
        let ([c], map) = (start_clusters(store, ["c"], false), store.map());
        let add = a.change_map(members(Change::Add(c.member())), &map);
        let died = unless(|| map.epoch() < store.map().epoch(), add).await;
        ensure!(died.is_none(), "the command has ended");
        b.is_cut_off.set(true);
        store.world.sleep(3 * ROUND).await;
        ensure!(keys_of(&c).is_empty(), "c has slots, and b does not know it");
        b.is_cut_off.set(false);
        store.settle().await?;
        expect_kept(&c, &keys_of(&c), "old")?;
        expect_values(&c, |_| Some("old")).await
    })
}
