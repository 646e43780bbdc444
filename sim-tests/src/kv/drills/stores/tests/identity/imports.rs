//! A term begins while the import of a slot with a lease is ready.

use carp::SlotState;
use kv_api::keys::Expiry;
use kv_api::transaction::Operation;
use kv_service::admin::map_change::MapChange;
use kv_service::request::{LeaseAction, Request};

use super::super::transaction;
use super::*;

const LEASE: u64 = 7;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fate {
    Stays,
    IsRestored,
    IsForgotten,
}

const FATES: [Fate; 3] = [Fate::Stays, Fate::IsRestored, Fate::IsForgotten];

#[test]
fn a_slot_that_is_not_released_survives_with_either_cluster() -> Checked {
    with_all_fates(SlotState::Frozen, &FATES)
}

#[test]
fn a_released_slot_survives_with_its_destination() -> Checked {
    with_all_fates(SlotState::Released, &FATES)
}

#[test]
fn a_ready_import_does_not_undo_the_writes_of_a_source_that_has_cancelled() -> Checked {
    with_all_fates(SlotState::Serving, &[Fate::Stays, Fate::IsRestored])
}

fn with_all_fates(at_source: SlotState, source_fates: &[Fate]) -> Checked {
    for fates in source_fates.iter().flat_map(|source| FATES.map(|it| [*source, it])) {
        with_members(["a", "b", "c"], async move |store, clusters| {
            attach_beside_import(store, clusters, at_source, fates).await
        })
        .map_err(|why| format!("source and destination {fates:?}: {why}"))?;
    }
    Ok(())
}

async fn attach_beside_import(
    store: &Store,
    [a, source, destination]: [Rc<Cluster>; 3],
    at_source: SlotState,
    fates: [Fate; 2],
) -> Checked {
    let key = keys_of(&source).remove(0);
    let on_lease =
        |action| Request::Lease { action, key: Some(key.clone()), idempotency_key: None };
    let expire = Operation::Expire { key: key.clone(), expiry: Expiry::WithLease { id: LEASE } };
    source.must(on_lease(LeaseAction::Grant { id: LEASE, ttl_ms: 3_600_000 })).await?;
    source.must(transaction([expire])).await?;
    stop_move(store, [&source, &destination], &key, at_source).await?;
    let value = if at_source == SlotState::Serving { "new" } else { "old" };
    if at_source == SlotState::Serving {
        let put = Operation::PutKeepingExpiry { key: key.clone(), value: Some(value.into()) };
        source.must(transaction([put])).await?;
    }

    let mut wish = Wish::default();
    for (cluster, fate) in [&source, &destination].into_iter().zip(fates) {
        match fate {
            Fate::Stays => {}
            Fate::IsRestored => {
                wish.clusters.push(store.replace(cluster, &cluster.store, true).member())
            }
            Fate::IsForgotten => {
                store.stop(cluster);
                wish.forgotten.push(cluster.name.clone());
            }
        }
    }
    // The restored clusters and those that stay must not end the move by themselves.
    let others = Vec::from_iter(store.members().into_iter().filter(|it| it.id != a.id));
    others.iter().for_each(|it| store.world.cut(&others[0], it));
    wish.accepts_data_loss = !wish.forgotten.is_empty();
    attach(&a, wish).await?;
    store.check_owners()?;

    let is_lost = fates[1] == Fate::IsForgotten
        && (fates[0] == Fate::IsForgotten || at_source == SlotState::Released);
    let due = (!is_lost).then(|| Bytes::from(value));
    ensure_matches!("the key", read(&a, &key).await?, it if *it == due);
    store.world.cuts.take();
    store.settle().await?;
    ensure_matches!("the key after all moves", read(&a, &key).await?, it if *it == due);
    let revoked = a.serve(on_lease(LeaseAction::Revoke { id: LEASE }), 0).await;
    if is_lost {
        return expect_failure(revoked, "NoLease");
    }
    ensure_matches!("the end of the lease", revoked, Ok(Answer::LeaseRevoked { deleted: 1, .. }));
    Ok(())
}

/// Moves the slot of `key`, and cuts the link so that the import stays ready, and the source ends in `at_source`.
async fn stop_move(
    store: &Store,
    clusters: [&Rc<Cluster>; 2],
    key: &Bytes,
    at_source: SlotState,
) -> Checked {
    let (pair, moving) = (clusters.map(Rc::clone), key.clone());
    let states =
        move || pair.each_ref().map(|it| it.store.ownership().map(|it| it.state_of_key(&moving)));
    let last = if at_source == SlotState::Released { at_source } else { SlotState::Frozen };
    let ([source, destination], states_now) = (clusters.map(Rc::clone), states.clone());
    store.world.on_apply.replace(Some(Rc::new(move |_| {
        if states_now() == [Some(last), Some(SlotState::Ready)] {
            source.world.cut(&source, &destination);
        }
    })));
    store.must(MapChange::Pin(key.clone(), clusters[1].name.clone())).await?;
    store
        .expect("the move has stopped", || states() == [Some(at_source), Some(SlotState::Ready)])
        .await?;
    store.world.on_apply.take();
    Ok(())
}
