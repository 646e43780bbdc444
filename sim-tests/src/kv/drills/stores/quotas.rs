//! Writers and undos race for the quota of a prefix, while slots move, leaders change and the limit changes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use kv_api::failure::Denial;
use kv_api::json::history::UndoScope;
use kv_api::key_range::KeyRange;
use kv_api::transaction::{Command, Operation};
use kv_service::request::{Answer, Condition, Request};
use kv_service::rights::Change;
use kv_service::store::command::CommandRules;
use kv_service::store::folders::size_of_range;
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::prefix_usage::prefix_quotas;
use kv_service::store::revisions::summarize;
use kv_service::store::rights::awaits_rights;
use kv_service::store::undo::UndoPlan;
use raft_core::state_machine::{RestoreStep, StateMachine};

use super::client::{get, put};
use super::cluster::Cluster;
use super::executor::Checked;
use super::operator::members;
use super::{Store, World, text};
use crate::kv::drills::rights::refusal_in;

const PREFIX: &[u8] = b"pay/";
const WRITER_COUNT: u64 = 8;
const VALUE_BYTES_MAX: u64 = 400;

/// A request about one key, and the length of the value that it leaves there.
type Write = (Request, Option<usize>);

/// Runs in a world of its own.
pub(super) fn run(seed: u64) -> Checked {
    let world = World::new(seed, true);
    world.run(story(Store::new(&world, 0, false)))
}

async fn story(store: Rc<Store>) -> Checked {
    let world = &store.world;
    store.start(LEVEL_MAX, false).await?;
    store.await_ids().await?;
    let are_ready = || store.members().iter().all(|it| !awaits_rights(&it.store, true));
    for _ in 0..2 {
        store.expect("all clusters have the rights", are_ready).await?;
        store.race().await?;
        let limit = 1000 + world.below(2000);
        store.change_everywhere(vec![Change::SetQuota { prefix: PREFIX.into(), limit }]).await?;
        let change = match store.members_and_spares().1.pop().filter(|_| world.below(2) == 0) {
            Some(spare) => carp::Change::Add(spare.member()),
            None => {
                carp::Change::Weight(store.any_member().name.clone(), 20 + world.below(400) as u32)
            }
        };
        drop(store.change(members(change)).await);
        for _ in 0..12 {
            store.race().await?;
        }
        store.settle().await?;
        let has_limit =
            |it: &Rc<Cluster>| prefix_quotas(&it.store).iter().any(|it| it.limit == limit);
        store
            .expect("all clusters have the quota", || store.members().iter().all(has_limit))
            .await?;
    }
    Ok(())
}

impl Store {
    /// Writes to different keys at once. Only a move or a new leader lets a cluster grow beyond its quota.
    async fn race(&self) -> Checked {
        let (world, clusters) = (&self.world, self.members());
        let state = |it: &Rc<Cluster>| {
            (prefix_quotas(&it.store).pop(), it.store.view().import_totals().bytes)
        };
        let before = Vec::from_iter(clusters.iter().map(state));
        let writes =
            BTreeMap::from_iter((1..WRITER_COUNT).map(|_| self.any_write()).chain(self.any_undo()));
        let running_count = Rc::new(Cell::new(writes.len()));
        for (key, write) in writes {
            let (via, running_count) = (self.any_member(), Rc::clone(&running_count));
            world.executor.spawn(async move {
                check_write(&via, key, write).await?;
                running_count.set(running_count.get() - 1);
                Ok(())
            });
        }
        let mut margin = 0;
        if world.below(4) == 0 {
            world.delay().await;
            let cluster = self.any_member();
            cluster.elects_until.set(world.now() + Duration::from_millis(world.below(200)));
            restart(&cluster)?;
            margin = running_count.get() as u64 * (VALUE_BYTES_MAX + 210);
        }
        while running_count.get() != 0 {
            world.delay().await;
        }
        for (cluster, before) in clusters.iter().zip(before) {
            let ((Some(old), old_imports), (Some(new), imports)) = (before, state(cluster)) else {
                continue;
            };
            ensure!(
                new.used <= old.used.max(old.limit) + margin || imports != old_imports,
                "writers take {old:?} to {new:?}"
            );
            let view = cluster.store.view();
            let (keys, bytes) = size_of_range(&view, &KeyRange::with_prefix(PREFIX));
            let hides_keys = view.ownership().is_some_and(|it| it.may_have_hidden_keys());
            ensure!(
                hides_keys || new.used == key_overhead(view.level()) * keys + bytes,
                "{keys} keys with {bytes} bytes count as {new:?}"
            );
        }
        Ok(())
    }

    fn any_write(&self) -> (Bytes, Write) {
        let world = &self.world;
        let folder = if world.below(5) == 0 { "pay0" } else { "pay/" };
        let key = Bytes::from(format!("{folder}{}", world.below(24)));
        let value = Bytes::from(vec![b'v'; world.below(VALUE_BYTES_MAX) as usize]);
        let length = Some(value.len());
        let write = match world.below(4) {
            0 => (Request::Delete { key: key.clone(), condition: Condition::default() }, None),
            1 => {
                let then = vec![Operation::Put { key: key.clone(), value }];
                (Command { then, ..Command::default() }.into_request(), length)
            }
            _ => (put(key.clone(), value), length),
        };
        (key, write)
    }

    fn any_undo(&self) -> Option<(Bytes, Write)> {
        let state = self.any_member().store.view();
        let scope = UndoScope::After(summarize(&state, |_| true, None, 6).0.last()?.revision);
        let plan = UndoPlan::new(&state, &scope, &KeyRange::with_prefix(PREFIX), |_| true).ok()?;
        let reversal = self.world.pick(&plan.batches.concat())?;
        let value = reversal.before.as_ref().map(|it| it.value.clone());
        let request = reversal.command(value.clone().unwrap_or_default()).into_request();
        Some((reversal.key, (request, value.map(|it| it.len()))))
    }
}

/// What a key counts besides its name and its value.
fn key_overhead(level: u32) -> u64 {
    if level < 11 { 200 } else { 120 }
}

/// Only a write that grows the prefix beyond its limit is refused.
async fn check_write(via: &Cluster, key: Bytes, (request, length): Write) -> Checked {
    let Ok(Answer::Got { record, .. }) = via.serve(get(key.clone()), 0).await else {
        return Ok(());
    };
    // The level may rise meanwhile, which lowers the charge.
    let overhead = key_overhead(via.store.view().level());
    let charge = |length: Option<usize>| length.map_or(0, |it| overhead + (key.len() + it) as u64);
    let growth = charge(length).saturating_sub(charge(record.map(|it| it.value.len())));
    if let Some(Denial::OverQuota(over)) = refusal_in(&via.serve(request, 0).await) {
        let (used, limit) = (over.used, over.limit);
        ensure!(
            key.starts_with(PREFIX) && limit.saturating_sub(used) < growth,
            "{key:?} may not grow by {growth} at {used} of {limit} bytes"
        );
    }
    Ok(())
}

/// The next leader has its state from a snapshot, and knows of no write that is under way.
pub(super) fn restart(cluster: &Cluster) -> Checked {
    let (mut store, mut source) = (cluster.store.clone(), cluster.store.snapshot());
    let pieces = std::iter::from_fn(|| source.next_piece()).map(RestoreStep::Piece);
    let mut steps = [RestoreStep::Begin].into_iter().chain(pieces).chain([RestoreStep::End]);
    steps.try_for_each(|it| store.restore(it)).map_err(text)?;
    Ok(())
}

#[test]
fn the_quota_of_a_prefix_holds_beside_moves_undos_and_new_leaders() -> Checked {
    (0..8).try_for_each(|seed| run(seed).map_err(|why| format!("in world {seed}: {why}")))
}
