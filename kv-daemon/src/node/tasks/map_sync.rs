//! Keeps this cluster's copy of the shard map up to date. Every node notices when the map in its store
//! has changed. The leader also runs the rounds of [`MapSync`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use carp::Epoch;
use kv_service::sharding::map_sync::{MapSync, Notice};
use kv_service::sharding::serving::Event;
use kv_service::sharding::steps::Input;
use raft_core::node::random_bits;

use crate::node::admin::map_steps::carry_out;
use crate::node::ticks::next_tick;
use crate::node::{KvNode, RunningRaft};
use crate::sharding::Polls;
use crate::spawn;

/// How often a store that already has a map is checked for a newer one. A longer interval delays
/// the answers to clients that wait for a map.
const MAP_CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// How often a store without a map is checked for one. The interval is longer, because most
/// clusters never get a map.
const NO_MAP_CHECK_INTERVAL: Duration = Duration::from_millis(200);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn run(node: Arc<KvNode>) {
    let Some(raft) = node.raft() else { return };
    let (sharding, mut sync) = (&node.sharding, None);
    while !node.is_stopping() {
        let needs_map = raft.store.map_epoch().is_some() || sharding.initial_map.is_some();
        next_tick(if needs_map { MAP_CHECK_INTERVAL } else { NO_MAP_CHECK_INTERVAL }).await;
        if let Some(ownership) = raft.store.ownership() {
            sharding.set_current_map(&ownership);
        }
        let is_active =
            needs_map && node.require_original().is_ok() && raft.handle.status().is_leader();
        sync = match sync.take() {
            _ if !is_active => None,
            Some(sync) => run_round_if_due(&node, raft, sync).await,
            None => {
                let barrier =
                    raft.handle.read_barrier(Some(Instant::now() + BARRIER_TIMEOUT)).await;
                let file = sharding.initial_map.clone();
                barrier.ok().map(|_| {
                    MapSync::new(file, raft.cluster.0, node.client_access(), random_bits())
                })
            }
        };
        if sync.is_none() {
            sharding.set_polls(Polls::default());
        }
        let problems = sync.as_ref().map_or(&[][..], |it| it.problems(raft.handle.now()));
        problems.clone_into(&mut node.surroundings().store_problems);
    }
}

/// `None` if `sync` has panicked.
async fn run_round_if_due(node: &KvNode, raft: &RunningRaft, mut sync: MapSync) -> Option<MapSync> {
    let is_due = sync.is_due(raft.handle.now(), raft.store.ownership().as_deref());
    let Some(own) = is_due.then(|| node.cluster_name()).flatten() else { return Some(sync) };
    sync.set_verdict(node.verdict());
    let mut input = Input::Done;
    loop {
        let (now, store, step);
        (now, store) = (raft.handle.now(), raft.store.view());
        sync.on_map_refused(now, Epoch(node.sharding.epoch_at_refusal.load(Ordering::Relaxed)));
        (step, sync) = spawn::blocking(move || (sync.step(now, &store, input), sync)).await.ok()?;
        for notice in sync.take_notices() {
            match notice {
                Notice::Adopted(text) => log::info!("{text}"),
                Notice::Refused(text) => log::warn!("{text}"),
            }
        }
        node.sharding.set_polls(Polls {
            relies_on_coordinator: sync.relies_on_coordinator(),
            vouches_until: sync.vouches_until(),
        });
        if let Some(map) = sync.take_ousting_map() {
            node.sharding.serving.tell(Event::Saw(map.into()));
        }
        let Some(step) = step else { return Some(sync) };
        input = carry_out(node, &own, step).await;
    }
}
