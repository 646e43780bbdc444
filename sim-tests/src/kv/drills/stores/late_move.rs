//! An operator's map names no targets. The move that follows is published late, and takes a lease along.

use std::rc::Rc;

use bytes::Bytes;
use carp::{Change, ShardMap};
use kv_service::admin::map_change::MapChange;
use kv_service::call::{ForwardResult, Input, Step};
use kv_service::internal::history::Obstacle;
use kv_service::internal::sharding::{Intent, REVISION_BUMP};
use kv_service::request::{Answer, LeaseAction, ReadLevel, Request};
use kv_service::store::level::LEVEL_MAX;
use raft_core::types::NodeId;
use serde_json::{Map, Value};

use super::calls::Driver;
use super::client::{key, on_lease, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::failed_changes::{expect_failure, lost_leader, set_map};
use super::operator::name;
use super::undos::{compact_during_undo, expect_obstacle, plan_undo_of_delete};
use super::{Store, World, text};

pub(super) async fn run(world: &Rc<World>) -> Checked {
    let store = Store::new(world, 0, true);
    let [a, b, c] = ["a", "b", "c"].map(|it| {
        store.start_cluster(name(it), format!("{}{it}:1", store.domain), LEVEL_MAX, true)
    });
    store.settle().await?;
    store.await_ids().await?;
    store.settle().await?;
    let next =
        without_targets(&store.map(), Change::Weight(b.name.clone(), 2 * b.member().weight))?;
    let [moving, staying] = [&b, &a].map(|target| {
        let goes_there =
            |key: &Bytes| next.target(next.slot(key)).is_some_and(|it| it.id == target.name);
        (0..1000).map(key).filter(|it| next.route(it).member.id == a.name).find(goes_there)
    });
    let mut undo = plan_undo_of_delete(&a, moving.clone().ok_or("no key moves")?).await?;
    for (id, key) in [(1, moving), (2, staying.clone())] {
        let action = LeaseAction::Grant { id, ttl_ms: 3_600_000 };
        a.must(Request::Lease { action, key, idempotency_key: None }).await?;
    }

    // The coordinator stores no later map, and so publishes no move.
    a.must(set_map(&a, next.to_json())).await?;
    a.map_failure.replace(Some(lost_leader()));
    let has_gained =
        || b.store.ownership().is_some_and(|it| !it.unpublished_own_slots().is_empty());
    store.expect("a slot has moved", has_gained).await?;
    c.is_cut_off.set(true);
    let forget = Intent::Forget(vec![c.name.clone()]);
    expect_failure(a.change_map(forget, &next, false).await, "slots have just moved")?;
    c.is_cut_off.set(false);
    a.map_failure.take();
    store.settle().await?;
    expect_obstacle(&a, &mut undo, Obstacle::Moved).await?;
    let staying = staying.ok_or("no key stays")?;
    compact_during_undo(&a, &staying).await?;
    revoke_at_follower(&a, &staying)?;

    a.store.clone().raise_revisions(REVISION_BUMP);
    a.has_unchecked_slots.set(true);
    let step = Driver::new(&a, NodeId(2)).begin(put(staying, "v".into())).1;
    ensure_matches!("a write at a restored follower", step, Step::WaitToRetry { .. });
    Ok(())
}

/// A text with only the members moves as many slots as the plan for the same change.
fn without_targets(map: &ShardMap, change: Change) -> Checked<ShardMap> {
    let planned = MapChange::Members(change).apply(map.clone()).map_err(text)?;
    let mut json: Map<String, Value> = serde_json::from_str(&planned.to_json()).map_err(text)?;
    json.retain(|field, _| !field.starts_with("slot"));
    let replace = MapChange::Replace(Value::from(json).to_string().into());
    let next = replace.apply(map.clone()).map_err(text)?;
    ensure_matches!("a map without targets", next.slots_to_move(), it @ 1.. if *it == planned.slots_to_move());
    Ok(next)
}

/// A stale read waits for a revocation, unless the lease has left: that revision is another cluster's.
fn revoke_at_follower(cluster: &Cluster, key: &Bytes) -> Checked {
    let follower = Driver::new(cluster, NodeId(2));
    let steps = [1, 2].map(|id| {
        let (mut call, _) = follower.begin(on_lease(LeaseAction::Revoke { id }));
        let answer = Answer::LeaseRevoked { deleted: 1, revision: cluster.store.revision() + 1 };
        follower.step(&mut call, Input::Forwarded(ForwardResult::Answered(Ok(answer))));
        let level = ReadLevel::Stale { max_stale: None };
        follower.begin(Request::Get { key: key.clone(), revision: None, level }).1
    });
    ensure_matches!("reading after revocations", steps, [Step::Read, Step::WaitToRetry { .. }]);
    Ok(())
}
