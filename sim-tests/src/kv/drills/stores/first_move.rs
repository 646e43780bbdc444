//! A store gets its second cluster. What moves is what the preview has said, with its leases and saved answers.
//! Then lists, deletes and changes of the map meet failures.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use carp::{Change, SlotState};
use kv_service::call::{Call, Limits};
use kv_service::internal::rights::{
    self, Refusal, RightsCommand, awaits_rights, conclude_poll, renew_rights,
};
use kv_service::internal::sharding::{key_in_lease_id, lease_id_for};
use kv_service::internal::{leases_blocking, planned_loads};
use kv_service::request::{Expiry, Failure, LeaseAction, Reason, Request};
use kv_service::store::command::{Command, Operation, Reply};
use kv_service::store::files::{FileCommand, Layout};
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::ownership::WrongCluster;

use super::client::{KEY_COUNT, key, on_lease, put, transaction};
use super::cluster::Cluster;
use super::executor::Checked;
use super::lone::load_with_damage;
use super::operator::{members, name};
use super::{Store, World, text};

pub(super) async fn run(world: Rc<World>) -> Checked {
    let store = Store::new(&world, 0, false);
    let [a, b] = ["a", "b"].map(|it| {
        store.start_cluster(name(it), format!("{}{it}:1", store.domain), LEVEL_MAX, false)
    });
    let (mut map, add) = (store.map(), Change::Add(b.member()));
    map.plan(add.clone()).and_then(|it| map.start_plan(&it)).map_err(text)?;
    let moves = |key: &Bytes| map.target(map.slot(key)).is_some_and(|it| it.id == b.name);
    let (moving, staying): (Vec<_>, Vec<_>) = (0..KEY_COUNT).map(key).partition(moves);
    if world.below(40) == 0 {
        return move_many_leases(&store, &a, &moving[0], add).await;
    }

    // Only a saved answer keeps the damaged value.
    let _files = load_with_damage(&world, &a, &moving[0]).await?;
    b.apply(&FileCommand::Start(Layout::STANDARD).encode());
    let overwrite = Operation::Put { key: moving[0].clone(), value: Bytes::new() };
    let swap = transaction([Operation::Get(moving[0].clone()), overwrite])
        .with_idempotency_key(Some("once".into()));
    a.must(swap.clone()).await?;
    for key in (0..KEY_COUNT).map(key) {
        a.must(put(key, vec![0; world.below(30) as usize].into())).await?;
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
    ensure_matches!("a preview of leases", leases_blocking(&a.store.view(), &map)[..], [(1, _)]);
    a.must(on_lease(LeaseAction::Revoke { id: 1 })).await?;
    let loads = planned_loads(&a.store.view(), &map);

    store.must(members(add)).await?;
    for _ in 0..10_000 {
        match a.store.ownership().map(|it| it.state_of_key(&moving[0])) {
            Some(SlotState::Serving | SlotState::Exporting) => {}
            Some(SlotState::Frozen) => {
                let (_, reply) = a.apply(&attach(&staying[0], id).encode());
                ensure_matches!(
                    "a key for a moving lease",
                    reply,
                    Reply::WrongCluster(WrongCluster::Frozen)
                );
            }
            _ => break,
        }
        world.sleep(Duration::from_millis(2)).await;
    }
    store.settle().await?;
    store.await_ids().await?;
    let arrived = (&b.name, b.store.view().key_count(), b.store.view().bytes());
    let announced = Vec::from_iter(loads.iter().map(|(to, it)| (to, it.keys, it.bytes)));
    ensure!(announced == [arrived], "{announced:?} was to move, and {arrived:?} has");
    let (action, key) = (LeaseAction::Renew { id }, key_in_lease_id(id));
    a.must(Request::Lease { action, key, idempotency_key: None }).await?;
    let retry = a.serve(swap, 0).await.map_err(|it| it.reason);
    ensure_matches!("a retry whose answer is damaged", retry, Err(Reason::IdempotencyKeyReused));
    let read = Call::new(
        transaction([Operation::Get(moving[0].clone())]),
        world.now(),
        0,
        Limits::default(),
    );
    ensure_matches!("a read whose key has just left", read.read(world.now(), &a.store), None);

    store.fail_during_list(&a, &b).await?;
    store.fail_during_delete(&a, &b).await?;
    store.fail_changes(&a, &b).await?;
    change_rights_late(&a, &b).await
}

/// A cluster remembers where 100,000 leases have gone, and forgets the lowest id first.
async fn move_many_leases(store: &Store, source: &Cluster, key: &Bytes, add: Change) -> Checked {
    for id in 1..=100_001 {
        let action = LeaseAction::Grant { id, ttl_ms: 3_600_000 };
        source
            .must(Request::Lease { action, key: Some(key.clone()), idempotency_key: None })
            .await?;
    }
    store.must(members(add)).await?;
    store.settle().await?;
    for id in [1, 2] {
        let result = source.serve(on_lease(LeaseAction::Show { id }), 0).await;
        ensure!(result.is_ok() == (id == 2), "a lookup of the departed lease {id} gets {result:?}");
    }
    Ok(())
}

/// A change of rights is applied at a cluster that is no longer the coordinator, or that awaits the rights.
async fn change_rights_late(coordinator: &Cluster, other: &Cluster) -> Checked {
    let change = RightsCommand::Change(vec![rights::Change::EnsureRoot]).encode();
    let reply = other.apply(&change).1;
    ensure_matches!(
        "a change of rights elsewhere",
        reply,
        Reply::WrongCluster(WrongCluster::Elsewhere)
    );
    renew_rights(&mut coordinator.store.clone(), [1; 32]);
    let reply = coordinator.apply(&change).1;
    ensure!(reply == Refusal::Awaited.into(), "a change of awaited rights gets {reply:?}");

    // An older program does not understand the poll, and so has no rights to wait for.
    for (reason, waits) in [(Refusal::Awaited.into(), true), (Reason::invalid("unknown"), false)] {
        let results = [Err(Failure::from_reason(reason))];
        if let Some(request) = conclude_poll(&coordinator.store, &results) {
            coordinator.must(request).await?;
        }
        ensure!(awaits_rights(&coordinator.store, true) == waits, "a poll misjudges {results:?}");
    }
    Ok(())
}

fn attach(key: &Bytes, id: u64) -> Command {
    let then = vec![Operation::Expire { key: key.clone(), expiry: Expiry::WithLease { id } }];
    Command { then, ..Command::default() }
}
