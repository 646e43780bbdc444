//! What an undo does with keys that expire, and with leases that its user may not use.

use std::rc::Rc;

use bytes::Bytes;
use kv_api::json::history::UndoScope;
use kv_api::json::rights::Modes;
use kv_api::key_range::KeyRange;
use kv_api::keys::Expiry;
use kv_api::transaction::{KeyOrRange, Operation};
use kv_service::call::view::Viewer;
use kv_service::request::{LeaseAction, Request};
use kv_service::rights::{Change, Principal, Proof, RightsCommand};
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::undo::{Obstacle, UndoPlan, batch_request};

use super::client::{KEY_COUNT, key, on_lease, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::{World, in_world, members, start_clusters, text, transaction, with_store};

const LEASE: Expiry = Expiry::WithLease { id: 1 };
const TTL: Expiry = Expiry::After { ttl_ms: 3_600_000 };

fn grant(id: u64) -> Request {
    on_lease(LeaseAction::Grant { id, ttl_ms: 3_600_000 })
}

fn write(key: impl Into<Bytes>, value: &'static str, expiry: Expiry) -> Request {
    let key = key.into();
    let put = Operation::Put { key: key.clone(), value: value.into() };
    transaction([put, Operation::Expire { key, expiry }])
}

fn plan_for(user: &Principal, cluster: &Cluster, scope: &UndoScope) -> Checked<UndoPlan> {
    let viewer = Viewer { user: user.clone(), ..Viewer::default() };
    let changes = viewer.changes(&cluster.store, KeyRange::default()).map_err(text)?;
    Ok(changes.plan_undo(scope).map_err(text)?.0)
}

async fn carry_out(user: &Principal, cluster: &Cluster, plan: &UndoPlan) -> Checked {
    for batch in &plan.batches {
        let commands = batch
            .iter()
            .map(|it| it.command(it.before.clone().map(|it| it.value).unwrap_or_default()));
        cluster.serve_for(user, batch_request(commands)).await?;
    }
    Ok(())
}

fn value_of(cluster: &Cluster, key: &str) -> Option<Bytes> {
    cluster.store.get(key.as_bytes()).ok()?.0.map(|it| it.value)
}

/// The lock may be new, or replace a permanent key or one on a lease.
#[test]
fn an_undo_leaves_a_key_alone_that_expires() -> Checked {
    in_world(async |world| {
        let (user, befores) = (Principal::Anonymous, [None, Some(Expiry::Never), Some(LEASE)]);
        for (before, case) in befores.iter().flat_map(|it| (0..16).map(move |case| (it, case))) {
            let [is_old, has_lease, is_named, is_late] = [1, 2, 4, 8].map(|it| case & it != 0);
            let cluster = Cluster::alone(world, if is_old { 10 } else { 11 });
            cluster.must(grant(1)).await?;
            cluster.must(put("other".into(), "old".into())).await?;
            if let Some(expiry) = before {
                cluster.must(write("lock", "old", *expiry)).await?;
            }
            let (good, expiry) = (cluster.store.revision(), if has_lease { LEASE } else { TTL });
            cluster
                .must(write("lock", "held", if is_late { Expiry::Never } else { expiry }))
                .await?;
            cluster.must(put("other".into(), "new".into())).await?;
            let scope = match is_named {
                true => UndoScope::Revisions([good + 1, good + 2].into()),
                false => UndoScope::After(good),
            };
            let plan = plan_for(&user, &cluster, &scope)?;
            if is_late {
                cluster
                    .must(transaction([Operation::Expire { key: "lock".into(), expiry }]))
                    .await?;
            }
            carry_out(&user, &cluster, &plan).await?;
            let left = (!is_old && !is_late).then(|| (Bytes::from("lock"), Obstacle::Expires));
            let lock = if is_old { before.map(|_| "old") } else { Some("held") };
            let values = ["lock", "other"].map(|it| value_of(&cluster, it));
            ensure!(
                plan.left == Vec::from_iter(left)
                    && values == [lock.map(Bytes::from), Some("old".into())],
                "case {case} after {before:?} leaves {values:?} by {plan:?}"
            );
        }
        Ok(())
    })
}

#[test]
fn an_undo_leaves_a_key_alone_that_expires_at_its_new_owner() -> Checked {
    with_store(false, async |store| {
        let [a, b] = start_clusters(store, ["a", "b"], false);
        a.must(grant(1)).await?;
        for number in 0..KEY_COUNT {
            a.must(write(key(number), "old", [LEASE, Expiry::Never][number as usize % 2])).await?;
        }
        let first = a.store.revision() + 1;
        for number in 0..KEY_COUNT {
            a.must(write(key(number), "held", TTL)).await?;
        }
        store.must(members(carp::Change::Add(b.member()))).await?;
        store.settle().await?;
        let scope = UndoScope::Revisions((first..first + KEY_COUNT).collect());
        let (plan, owner) = (plan_for(&Principal::Trusted, &a, &scope)?, b.store.view());
        ensure!(!plan.batches.is_empty(), "no key has moved");
        for mut reversal in plan.batches.concat() {
            let key = reversal.departure().ok_or("a key that has stayed is taken back")?;
            // The lease has stayed behind, and that alone would stop half of the keys.
            let why = reversal.hear_owner(owner.revision(), None, key.loses_ttl(&owner));
            ensure!(why == Some(Obstacle::Expires), "{reversal:?} has the obstacle {why:?}");
        }
        Ok(())
    })
}

/// A cluster with a user that may read and write `pay/`, and the leases 1 and 2 of somebody else.
async fn with_team(world: &Rc<World>, level: u32) -> Checked<(Rc<Cluster>, Principal)> {
    let (cluster, name) = (Cluster::alone(world, level), || "pay".to_owned());
    for id in [1, 2] {
        cluster.must(grant(id)).await?;
    }
    let range = KeyRange::with_prefix(b"pay/");
    let changes = vec![
        Change::EnsureRoot,
        Change::AddRole(name()),
        Change::AddUser(name()),
        Change::GrantRole { user: name(), role: name() },
        Change::Grant { role: name(), range, modes: Modes::BOTH, replaces: false },
        Change::Enable([0; 32]),
    ];
    cluster.apply(&RightsCommand::Change(changes).encode());
    Ok((cluster, Principal::user("pay", Proof::Certificate, false)))
}

#[test]
fn an_undo_goes_on_past_a_lease_that_holds_only_keys_of_others() -> Checked {
    in_world(async |world| {
        for level in [10, LEVEL_MAX] {
            let (cluster, team) = with_team(world, level).await?;
            let own_lease = Expiry::WithLease { id: 2 };
            for (key, expiry) in
                [("pay/a", Expiry::Never), ("pay/b", LEASE), ("pay/c", own_lease), ("web/x", LEASE)]
            {
                cluster.serve_for(&Principal::Trusted, write(key, "v", expiry)).await?;
            }
            let scope = UndoScope::After(cluster.store.revision());
            let all = KeyOrRange::Range(KeyRange::with_prefix(b"pay/"));
            cluster.serve_for(&team, transaction([Operation::Delete(all)])).await?;
            // Below level 11 the undo removes this key, and with it the right to the lease.
            if level == 10 {
                cluster.serve_for(&Principal::Trusted, write("pay/new", "v", LEASE)).await?;
            }
            let plan = plan_for(&team, &cluster, &scope)?;
            let refusal = plan.first_refusal(&cluster.store.view(), &team, &cluster.quota, 9);
            carry_out(&team, &cluster, &plan).await?;
            let exist = ["pay/a", "pay/b", "pay/c"].map(|it| value_of(&cluster, it).is_some());
            ensure!(
                plan.left == [("pay/b".into(), Obstacle::LeaseDenied)]
                    && refusal.is_none()
                    && exist == [true, false, true],
                "level {level} has {exist:?} after {plan:?}, and foresees {refusal:?}"
            );
        }
        Ok(())
    })
}
