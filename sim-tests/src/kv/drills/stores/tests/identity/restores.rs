//! Clusters are restored, recovered or emptied. None serves before it is attached.

use kv_service::rights;
use kv_service::rights::Principal;

use super::super::with_certificates;
use super::*;

/// The coordinator is restored once, and c is added. Returns c, and a and b from the set before all that.
async fn restore_set_from_before_c(
    store: &Store,
    [a, b]: [Rc<Cluster>; 2],
) -> Checked<[Rc<Cluster>; 3]> {
    let set = [&a, &b].map(|it| copy_of(&it.store));
    let a = store.replace(&a, &set[0], false);
    attach(&a, attaching([&a])).await?;
    let c = store.add("c").await?;
    write_all(&a, "new").await?;
    Ok([store.replace(&a, &set[0], false), store.replace(&b, &set[1], false), c])
}

#[test]
fn a_cluster_that_was_away_during_the_restore_of_an_older_set_stops_and_keeps_its_keys() -> Checked
{
    with_members(["a", "b"], async |store, clusters| {
        let [a, b, c] = restore_set_from_before_c(store, clusters).await?;
        let keys = keys_of(&c);
        store.stop(&c);
        attach(&a, attaching([&a, &b])).await?;
        write_all(&a, "newest").await?;
        let c = c.boot_again();
        expect_refusal(&c).await?;
        store.world.sleep(2 * ROUND).await;
        expect_values(&b, |_| Some("newest")).await?;
        expect_kept(&c, &keys, "new")
    })
}

#[test]
fn a_cluster_that_runs_during_the_restore_of_an_older_set_stays_with_its_slots() -> Checked {
    with_members(["a", "b"], async |store, clusters| {
        let [a, b, c] = restore_set_from_before_c(store, clusters).await?;
        let keys = keys_of(&c);
        attach(&a, attaching([&a, &b])).await?;
        expect_kept(&c, &keys, "new")?;
        expect_values(&b, |it| Some(if keys.contains(it) { "new" } else { "old" })).await
    })
}

#[test]
fn a_restored_cluster_serves_only_once_it_is_attached() -> Checked {
    [(0, false), (0, true), (1, false), (1, true)].into_iter().try_for_each(|(index, moves)| {
        with_members(["a", "b"], async move |store, clusters| {
            let (lost, other) = (&clusters[index], &clusters[1 - index]);
            let (backup, keys) = (copy_of(&lost.store), keys_of(lost));
            write_all(lost, "new").await?;
            let new = store.replace(lost, &backup, moves);
            expect_refusal(&new).await?;
            expect_failure(other.serve(get(keys[0].clone()), 0).await, "Unreachable")?;
            let new = store.restart(&new);
            expect_refusal(&new).await?;
            attach(if moves { other } else { &new }, attaching([&new])).await?;
            expect_values(&new, |it| Some(if keys.contains(it) { "old" } else { "new" })).await
        })
    })
}

#[test]
fn a_set_serves_once_one_command_names_all_its_clusters() -> Checked {
    [false, true].into_iter().try_for_each(|moves| {
        with_members(["a", "b"], async move |store, clusters| {
            let set = clusters.each_ref().map(|it| copy_of(&it.store));
            store.must(members(Change::Drain(name("b")))).await?;
            store.settle().await?;
            let [a, b] = [0, 1].map(|it| store.replace(&clusters[it], &set[it], moves));
            expect_failure(attach(&a, attaching([&a])).await, NEEDS_ALL)?;
            expect_refusal(&a).await?;
            attach(&b, attaching([&a, &b])).await?;
            expect_values(&a, |_| Some("old")).await
        })
    })
}

#[test]
fn files_of_different_sets_show_as_slots_that_nobody_holds() -> Checked {
    with_members(["a", "b"], async |store, [a, b]| {
        let (early, keys_before) = (copy_of(&b.store), keys_of(&b));
        store.must(members(Change::Weight(name("b"), 1000))).await?;
        store.settle().await?;
        let (late, keys_after) = (copy_of(&a.store), keys_of(&b));
        let (a, b) = (store.replace(&a, &late, false), store.replace(&b, &early, false));
        expect_failure(attach(&a, attaching([&a, &b])).await, NEEDS_CONSENT)?;
        expect_refusal(&a).await?;
        ensure_matches!("the loss", attach(&a, with_loss(attaching([&a, &b]))).await?, 1..);
        let is_kept = |it: &Bytes| keys_before.contains(it) || !keys_after.contains(it);
        expect_values(&a, |it| is_kept(it).then_some("old")).await
    })
}

#[test]
fn an_emptied_cluster_takes_no_write_and_calls_no_key_missing() -> Checked {
    [0, 1].into_iter().try_for_each(|index| {
        with_members(["a", "b"], async move |store, clusters| {
            let (lost, keys) = (&clusters[index], keys_of(&clusters[index]));
            store.stop(lost);
            let [emptied] = start_clusters(store, [lost.name.as_str()], false);
            // It takes this long to form.
            store.world.sleep(ROUND).await;
            expect_refusal(&emptied).await?;
            clusters[1 - index].is_cut_off.set(true);
            let emptied = store.restart(&emptied);
            expect_refusal(&emptied).await?;
            clusters[1 - index].is_cut_off.set(false);
            store.world.sleep(ROUND).await;
            expect_failure(attach(&emptied, attaching([&emptied])).await, NEEDS_CONSENT)?;
            attach(&emptied, with_loss(attaching([&emptied]))).await?;
            expect_values(&emptied, |it| (!keys.contains(it)).then_some("old")).await
        })
    })
}

#[test]
fn a_backup_from_before_sharding_keeps_only_the_slots_that_nobody_else_holds() -> Checked {
    with_members(["a"], async |store, [a]| {
        let backup = copy_of(&a.store);
        let b = store.add("b").await?;
        write_all(&a, "new").await?;
        let (keys, a) = (keys_of(&a), store.replace(&a, &backup, false));
        store.world.sleep(ROUND).await;
        expect_refusal(&a).await?;
        attach(&a, attaching([&a])).await?;
        expect_values(&b, |it| Some(if keys.contains(it) { "old" } else { "new" })).await?;
        let has_only_its_own = || a.store.view().key_count() == keys.len() as u64;
        store.expect("the keys of the others are dropped", has_only_its_own).await
    })
}

#[test]
fn a_backup_that_knows_no_other_cluster_finds_the_store_by_its_callers() -> Checked {
    with_members(["a", "b"], async |store, [a, b]| {
        for change in [Change::Drain, Change::Remove] {
            store.must(members(change(name("b")))).await?;
            store.settle().await?;
        }
        store.stop(&b);
        let (backup, c) = (copy_of(&a.store), store.add("c").await?);
        write_all(&a, "new").await?;
        let (keys, a) = (keys_of(&a), store.replace(&a, &backup, false));
        attach(&a, attaching([&a])).await?;
        store.world.sleep(ROUND).await;
        expect_values(&c, |it| Some(if keys.contains(it) { "old" } else { "new" })).await
    })
}

#[test]
fn a_newcomer_does_not_serve_by_the_rights_of_its_backup() -> Checked {
    with_certificates(async |world| {
        let store = Store::new(world, 0, false);
        store.start(LEVEL_MAX, false).await?;
        store.await_same_rights().await?;
        let lost = store.cluster(&name("b"));
        let backup = copy_of(&lost.store);
        store
            .change_everywhere(vec![rights::Change::EnsureRoot, rights::Change::Enable([1; 32])])
            .await?;
        let new = store.replace(&lost, &backup, false);
        new.misses_rights.set(true);
        attach(&new, attaching([&new])).await?;
        let read =
            async || new.serve_as(Principal::Anonymous, get(keys_of(&new).remove(0)), 0).await;
        expect_failure(read().await, "Awaited")?;
        new.misses_rights.set(false);
        store.await_same_rights().await?;
        expect_failure(read().await, "NoToken")
    })
}
