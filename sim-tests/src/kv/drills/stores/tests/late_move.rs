//! An operator's map names no targets. The move that follows is published late, and takes a lease along.

use bytes::Bytes;
use carp::{Change, ShardMap};
use kv_api::json::history::UndoScope;
use kv_api::key_range::KeyRange;
use kv_api::keys::ReadLevel;
use kv_service::admin::map_change::MapChange;
use kv_service::call::{ForwardResult, Input, Step};
use kv_service::request::{Answer, Condition, LeaseAction, Request};
use kv_service::sharding::gate::REVISION_BUMP;
use kv_service::sharding::serving::Record;
use kv_service::store::command::CommandRules;
use kv_service::store::undo::{Obstacle, UndoPlan, UntouchedKeys};
use raft_core::types::NodeId;
use serde_json::{Map, Value};

use super::calls::Driver;
use super::client::{key, on_lease, put};
use super::cluster::{Cluster, lost_leader};
use super::executor::Checked;
use super::{set_map, start_clusters, text, with_store};

#[test]
fn a_move_that_is_published_late_holds_back_undos() -> Checked {
    with_store(true, async |store| {
        let [a, b, _] = start_clusters(store, ["a", "b", "c"], true);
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
        a.map_failure.take();
        store.settle().await?;
        expect_obstacle(&a, &mut undo, Obstacle::Moved).await?;
        let staying = staying.ok_or("no key stays")?;
        compact_during_undo(&a, &staying).await?;
        revoke_at_follower(&a, &staying)?;

        a.store.clone().raise_revisions(REVISION_BUMP);
        a.record.replace(Some(Record { has_unchecked_slots: true, ..Record::default() }));
        a.open_directory();
        let step = Driver::new(&a, NodeId(2)).begin(put(staying, "v".into())).1;
        ensure_matches!("a write at a restored follower", step, Step::WaitToRetry { .. });
        Ok(())
    })
}

/// A text with only the members moves as many slots as the plan for the same change.
fn without_targets(map: &ShardMap, change: Change) -> Checked<ShardMap> {
    let planned =
        MapChange::Members(change).apply(map.clone(), &map.coordinator().id, &[]).map_err(text)?;
    let mut json: Map<String, Value> = serde_json::from_str(&planned.to_json()).map_err(text)?;
    json.retain(|field, _| !field.starts_with("slot"));
    let replace = MapChange::Replace(Value::from(json).to_string().into());
    let next = replace.apply(map.clone(), &map.coordinator().id, &[]).map_err(text)?;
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

/// Creates the key and deletes it.
async fn plan_undo_of_delete(cluster: &Cluster, key: Bytes) -> Checked<UndoPlan> {
    cluster.must(put(key.clone(), "v".into())).await?;
    cluster.must(Request::Delete { key, condition: Condition::default() }).await?;
    let state = cluster.store.view();
    let scope = UndoScope::Revisions([state.revision()].into());
    UndoPlan::new(&state, &scope, &KeyRange::default(), |_| true).map_err(text)
}

/// The history loses the changes that have overtaken an undo.
async fn compact_during_undo(cluster: &Cluster, key: &Bytes) -> Checked {
    let mut plan = plan_undo_of_delete(cluster, key.clone()).await?;
    plan_undo_of_delete(cluster, key.clone()).await?;
    cluster.must(put([b"{", &key[..], b"}other"].concat().into(), "v".into())).await?;
    cluster.must(Request::Compact { revision: cluster.store.revision() }).await?;
    expect_obstacle(cluster, &mut plan, Obstacle::Changed).await
}

/// The only key of the plan is left out, and its write would fail too.
async fn expect_obstacle(cluster: &Cluster, plan: &mut UndoPlan, due: Obstacle) -> Checked {
    let write = plan.batches[0][0].command("v".into()).into_request();
    let left = UntouchedKeys::of(plan).take_overtaken(&mut plan.batches[0], &cluster.store.view());
    ensure_matches!("an undo in doubt", left[..], [(_, why)] if *why == due);
    ensure_matches!("its write", cluster.must(write).await?, Answer::Transaction(it) if !it.succeeded);
    Ok(())
}
