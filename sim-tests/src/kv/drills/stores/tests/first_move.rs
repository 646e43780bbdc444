//! A store gets its second cluster. What moves is what the preview has said, with its leases and saved answers.

use std::time::Duration;

use bytes::Bytes;
use carp::{Change, ShardMap, SlotState};
use kv_api::failure::{Denial, Failure, Reason};
use kv_api::keys::Expiry;
use kv_api::transaction::{Command, Operation};
use kv_service::call::{Call, Limits};
use kv_service::request::{LeaseAction, Request};
use kv_service::rights;
use kv_service::rights::{RightsCommand, conclude_poll};
use kv_service::sharding::lease_ids::{key_in_lease_id, lease_id_for};
use kv_service::store::command::{CommandEncoding, CommandRules, Reply};
use kv_service::store::files::{FileCommand, Layout};
use kv_service::store::moves::leases::leases_blocking;
use kv_service::store::moves::preview::planned_loads;
use kv_service::store::ownership::WrongCluster;
use kv_service::store::rights::{awaits_rights, renew_rights};

use super::client::{KEY_COUNT, key, on_lease, put};
use super::executor::Checked;
use super::lone::load_with_damage;
use super::operator::members;
use super::{
    Store, expect_failure, in_world, start_clusters, text, transaction, with_store,
    with_two_clusters,
};

#[test]
fn a_move_takes_what_its_preview_has_said_with_leases_and_saved_answers() -> Checked {
    with_store(false, async |store| {
        let world = &store.world;
        let [a, b] = start_clusters(store, ["a", "b"], false);
        let add = Change::Add(b.member());
        let (map, moving, staying) = plan(store, &add)?;

        // Only a saved answer keeps the damaged value.
        let _files = load_with_damage(world, &a, &moving[0]).await?;
        b.apply(&FileCommand::Start(Layout::STANDARD).encode());
        let overwrite = Operation::Put { key: moving[0].clone(), value: Bytes::new() };
        let swap = transaction([Operation::Get(moving[0].clone()), overwrite])
            .with_idempotency_key(Some("once".into()));
        a.must(swap.clone()).await?;
        for number in 0..KEY_COUNT {
            a.must(put(key(number), vec![0; number as usize].into())).await?;
        }

        let id = lease_id_for(&map, &moving[0], world.below(u64::MAX)).ok_or("a slot has no id")?;
        let slots = [id, 1].map(|it| key_in_lease_id(it).map(|it| map.slot(&it)));
        ensure!(slots == [Some(map.slot(&moving[0])), None], "lease ids name the slots {slots:?}");
        for (id, keys) in
            [(id, vec![&moving[0]]), (1, vec![&moving[1], &staying[1]]), (2, vec![&staying[2]])]
        {
            a.must(on_lease(LeaseAction::Grant { id, ttl_ms: 3_600_000 })).await?;
            for key in keys {
                a.must(attach(key, id).into_request()).await?;
            }
        }
        ensure_matches!(
            "a preview of leases",
            leases_blocking(&a.store.view(), &map)[..],
            [(1, _)]
        );
        a.must(on_lease(LeaseAction::Revoke { id: 1 })).await?;
        let loads = planned_loads(&a.store.view(), &map);

        store.must(members(add)).await?;
        let deadline = world.now() + Duration::from_secs(20);
        while a.store.ownership().is_none_or(|it| it.state_of_key(&moving[0]) != SlotState::Frozen)
        {
            ensure!(world.now() < deadline, "the slot of the lease is never seen frozen");
            world.sleep(Duration::from_millis(1)).await;
        }
        let (_, reply) = a.apply(&attach(&staying[0], id).encode());
        ensure_matches!(
            "a key for a moving lease",
            reply,
            Reply::WrongCluster(WrongCluster::Frozen)
        );
        store.settle().await?;
        store.await_ids().await?;
        let arrived = (&b.name, b.store.view().key_count(), b.store.view().bytes());
        let announced = Vec::from_iter(loads.iter().map(|(to, it)| (to, it.keys, it.bytes)));
        ensure!(announced == [arrived], "{announced:?} was to move, and {arrived:?} has");
        let (action, key) = (LeaseAction::Renew { id, with_keys: true }, key_in_lease_id(id));
        a.must(Request::Lease { action, key, idempotency_key: None }).await?;
        let retry = a.serve(swap, 0).await.map_err(|it| it.reason);
        ensure_matches!(
            "a retry whose answer is damaged",
            retry,
            Err(Reason::IdempotencyKeyReused)
        );
        let read = Call::new(
            transaction([Operation::Get(moving[0].clone())]),
            world.now(),
            0,
            Limits::default(),
        );
        ensure_matches!("a read whose key has just left", read.read(world.now(), &a.store), None);
        Ok(())
    })
}

#[test]
fn beyond_100_000_departed_leases_the_lowest_id_is_forgotten() -> Checked {
    in_world(async |world| {
        let store = &Store::new(world, 0, false);
        let [source, b] = start_clusters(store, ["a", "b"], false);
        let add = Change::Add(b.member());
        let key = plan(store, &add)?.1.remove(0);
        for id in 1..=100_001 {
            let action = LeaseAction::Grant { id, ttl_ms: 3_600_000 };
            source
                .must(Request::Lease { action, key: Some(key.clone()), idempotency_key: None })
                .await?;
        }
        store.must(members(add)).await?;
        store.settle().await?;
        let show = |id| source.must(on_lease(LeaseAction::Show { id }));
        expect_failure(show(1).await, "NoLease")?;
        show(2).await.map(drop)
    })
}

#[test]
fn only_a_coordinator_that_has_the_rights_applies_a_change_of_them() -> Checked {
    with_two_clusters(async |_, coordinator, other| {
        let change = RightsCommand::Change(vec![rights::Change::EnsureRoot]).encode();
        let reply = other.apply(&change).1;
        ensure_matches!(
            "a change of rights elsewhere",
            reply,
            Reply::WrongCluster(WrongCluster::Elsewhere)
        );
        renew_rights(&mut coordinator.store.clone(), [1; 32]);
        let reply = coordinator.apply(&change).1;
        ensure!(
            reply == Reply::Denied(Denial::Awaited),
            "a change of awaited rights gets {reply:?}"
        );

        // Whatever a cluster refuses the poll with, it may have the rights.
        for reason in [Denial::Awaited.into(), Reason::invalid("unknown")] {
            let results = [Err(Failure::from(reason))];
            if let Some(request) = conclude_poll(&coordinator.store, &results) {
                coordinator.must(request).await?;
            }
            ensure!(awaits_rights(&coordinator.store, true), "a poll misjudges {results:?}");
        }
        Ok(())
    })
}

/// The map after the change, the keys that move, and those that stay.
fn plan(store: &Store, change: &Change) -> Checked<(ShardMap, Vec<Bytes>, Vec<Bytes>)> {
    let mut map = store.map();
    map.plan(change.clone()).and_then(|it| map.start_plan(&it)).map_err(text)?;
    let moves =
        |key: &Bytes| map.target(map.slot(key)).is_some_and(|it| it.id != map.route(key).member.id);
    let (moving, staying) = (0..KEY_COUNT).map(key).partition(moves);
    Ok((map, moving, staying))
}

fn attach(key: &Bytes, id: u64) -> Command {
    let then = vec![Operation::Expire { key: key.clone(), expiry: Expiry::WithLease { id } }];
    Command { then, ..Command::default() }
}
