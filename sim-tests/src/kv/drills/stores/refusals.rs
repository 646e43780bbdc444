//! Requests that a node has to refuse without a change.

use std::rc::Rc;

use bytes::Bytes;
use kv_service::admin::map_change::MapChange;
use kv_service::call::Limits;
use kv_service::internal::Purpose;
use kv_service::internal::rights::{
    Access, Change, Principal, RIGHTS_LEVEL, Refusal, RightsCommand, Role,
};
use kv_service::internal::sharding::Intent;
use kv_service::request::{LeaseAction, Request};
use kv_service::store::command::{Command, Operation};
use kv_service::store::level::LEVEL_MAX;

use super::client::{key, on_lease, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::{Store, World};

pub(super) async fn run(world: &Rc<World>) -> Checked {
    let (new, old) = (Cluster::alone(world, LEVEL_MAX), Cluster::alone(world, RIGHTS_LEVEL - 1));
    let write = |value| {
        let command =
            Command { then: vec![Operation::Put { key: key(0), value }], ..Command::default() }
                .encode();
        Request::Transaction { command, only_reads: false, idempotency_key: Some("once".into()) }
    };
    new.must(write(key(1))).await?;
    old.must(on_lease(LeaseAction::Grant { id: 1, ttl_ms: 3_600_000 })).await?;
    let (nobody, add_root) =
        (Principal::Anonymous, RightsCommand::Change(vec![Change::EnsureRoot]));
    let team = Principal::Declared(
        Access::of_line("team".into(), Role::Write, [0; 32], vec!["team/".into()]).into(),
    );
    let too_large = Bytes::from(vec![0; Limits::default().value_bytes_max as usize + 1]);
    let as_read = Request::Transaction {
        command: add_root.encode(),
        only_reads: true,
        idempotency_key: None,
    };
    for (what, cluster, user, request) in [
        ("a reused idempotency key", &new, &nobody, write(key(2))),
        ("too large a value", &new, &nobody, put(key(0), too_large)),
        ("a change of rights as a read", &new, &nobody, as_read),
        (
            "a write of a stranger",
            &new,
            &Principal::Declared(Access::of_stranger().into()),
            put(key(0), key(2)),
        ),
        ("a change of rights below their level", &old, &nobody, add_root.into_request()),
        (
            "a team's revocation below that level",
            &old,
            &team,
            on_lease(LeaseAction::Revoke { id: 1 }),
        ),
    ] {
        let before = cluster.store.view();
        let result = cluster.serve_as(user.clone(), request, 0).await;
        ensure!(result.is_err() && cluster.store.view() == before, "{what} gets {result:?}");
    }
    ensure!(
        new.readiness().check(Some(&new.store), Purpose::All).is_ok(),
        "a node without doubts waits"
    );
    Ok(())
}

impl Store {
    /// A member that has the map, but neither the id nor the rights, cannot name its client to the coordinator.
    pub(super) async fn change_map_before_id(&self) -> Checked {
        let map = self.map();
        let name = map.members()[1].id.clone();
        let behind = Cluster::new(&self.world, name.clone(), (self.access, LEVEL_MAX), None);
        behind.must(Request::SetMap { cluster: name, map_json: map.to_json().into() }).await?;
        behind.url.replace(Some(format!("{}behind:1", self.domain)));
        let intent = Intent::Change(MapChange::LimitCopyRate(1 << 29));
        let result = behind.change_map_as(Principal::Anonymous, intent, &map, false).await;
        let refusal = result.err().and_then(|it| Refusal::of(&it.reason));
        ensure!(
            refusal == Some(Refusal::Awaited),
            "a change of the map without a token gets {refusal:?}"
        );
        Ok(())
    }
}
