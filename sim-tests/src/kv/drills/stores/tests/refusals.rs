//! Requests that a node has to refuse without a change.

use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_api::transaction::Operation;
use kv_service::admin::map_change::MapChange;
use kv_service::call::Limits;
use kv_service::call::readiness::Purpose;
use kv_service::request::{LeaseAction, Request};
use kv_service::rights::{Access, Change, Principal};
use kv_service::store::level::LEVEL_MAX;

use super::client::{key, on_lease, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::{Store, expect_failure, transaction, with_certificates};

#[test]
fn an_idempotency_key_is_not_reused_for_another_write() -> Checked {
    expect_refusal(Principal::Anonymous, write_once(2), "IdempotencyKeyReused")
}

#[test]
fn too_large_a_value_is_refused() -> Checked {
    let value = vec![0; Limits::default().value_bytes_max as usize + 1];
    expect_refusal(Principal::Anonymous, put(key(0), value.into()), "TooLarge")
}

#[test]
fn a_stranger_does_not_write() -> Checked {
    let stranger = Principal::Declared(Access::of_stranger().into());
    expect_refusal(stranger, put(key(0), key(2)), "needs the role `write`")
}

/// A member that has the map, but neither the id nor the rights, cannot name its client to the coordinator.
#[test]
fn a_member_without_the_id_of_its_store_does_not_change_the_map() -> Checked {
    [LEVEL_FLOOR, LEVEL_MAX].into_iter().try_for_each(|level| {
        with_certificates(async move |world| {
            let store = Store::new(world, 0, true);
            store.start(level, true).await?;
            store.await_ids().await?;
            store.await_same_rights().await?;
            store.change_everywhere(vec![Change::EnsureRoot, Change::Enable([1; 32])]).await?;
            let map = store.map();
            let name = map.members()[1].id.clone();
            let id = store.cluster(&name).id;
            let behind =
                Cluster::with_id(world, (name.clone(), id), (store.access, LEVEL_MAX), None);
            behind.must(Request::SetMap { cluster: name, map_json: map.to_json().into() }).await?;
            behind.move_to(format!("{}behind:1", store.domain));
            let intent = MapChange::LimitCopyRate(1 << 29);
            let result = behind.change_map_as(Principal::Anonymous, intent, &map).await;
            expect_failure(result, "Awaited")
        })
    })
}

/// The cluster has the lease 1, and has answered `write_once(1)`.
fn expect_refusal(user: Principal, request: Request, why: &'static str) -> Checked {
    with_certificates(async move |world| {
        let cluster = Cluster::alone(world, LEVEL_MAX);
        cluster.must(write_once(1)).await?;
        cluster.must(on_lease(LeaseAction::Grant { id: 1, ttl_ms: 3_600_000 })).await?;
        let before = cluster.store.view();
        expect_failure(cluster.serve_as(user, request, 0).await, why)?;
        ensure!(cluster.store.view() == before, "a refused request changes the store");
        let readiness = cluster.readiness().check(Some(&cluster.store), Purpose::All);
        ensure!(readiness.is_ok(), "a node without doubts waits");
        Ok(())
    })
}

fn write_once(value: u64) -> Request {
    transaction([Operation::Put { key: key(0), value: key(value) }])
        .with_idempotency_key(Some("once".into()))
}
