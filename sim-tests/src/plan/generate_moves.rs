//! Adds slot moves to a generated plan with several clusters. It adds shard map changes throughout
//! the fault phase and faults that target moves. It also changes some requests so that their data
//! is harder to move.

use std::time::Duration;

use super::generate::SLOW_SYNC;
use super::*;
use crate::rng::Rng;

/// Adding this to the key number of a lease operation puts the key into a different slot.
const OTHER_SLOT_KEY_OFFSET: u16 = 64;

pub(super) fn add_moves(plan: &mut Plan) {
    let stream = |name| Rng::stream(plan.seed, name, 0);
    let (mut sizes, mut requests) = (stream("move sizes"), stream("move requests"));
    let (mut changes, mut faults) = (stream("map changes"), stream("move faults"));
    plan.moves = settings(&mut sizes, plan);
    adapt_requests(&mut requests, plan);
    let lines = [map_changes(&mut changes, plan), move_faults(&mut faults, plan)].concat();
    plan.faults.extend(lines.into_iter().filter(|line| line.at < plan.fault_phase));
    plan.faults.sort_by_key(|fault| fault.at);
}

fn settings(rng: &mut Rng, plan: &Plan) -> MoveSettings {
    // Each step needs a sync. On slow disks, a move with many small steps would rarely finish.
    let is_slow = SLOW_SYNC <= plan.disk.sync_min;
    MoveSettings {
        slot_bits: rng.range(4..7) as u8,
        last_joins_later: plan.clusters == CLUSTERS_MAX || rng.coin(),
        slots_per_move: rng.log_uniform(if is_slow { 16 } else { 1 }, 32) as u16,
        piece_bytes: rng.log_uniform(if is_slow { 2048 } else { 64 }, 4096) as u32,
    }
}

fn adapt_requests(rng: &mut Rng, plan: &mut Plan) {
    let limits = plan.machines().map(|machine| plan.settings_of(machine).entry_bytes_max);
    // An answer that is saved for retries may contain eight values. That answer moves with its
    // slot, so it has to fit into a log entry of the destination cluster.
    let size_limit = u32::try_from(limits.min().unwrap_or(u64::MAX) / 16).unwrap_or(u32::MAX);
    let has_two_lease_slots = rng.coin();
    for Timed { what: op, .. } in &mut plan.ops {
        op.size %= size_limit;
        // Give the write a retry key: the key-value client adds one if these two bits of the size
        // are 0.
        if rng.below(3) == 0 {
            op.size &= !0b11000;
        }
        // A lease with keys in two slots prevents both slots from moving.
        if op.kind == OpKind::Lease && has_two_lease_slots && rng.below(6) == 0 {
            op.key += OTHER_SLOT_KEY_OFFSET;
        }
    }
}

/// Changes the shard map every few seconds, often while the moves from the previous change are
/// still running.
fn map_changes(rng: &mut Rng, plan: &Plan) -> Vec<Timed<Fault>> {
    let clusters: Vec<Cluster> = plan.clusters().collect();
    let mean_interval = rng.log_uniform_duration(Duration::from_secs(2), Duration::from_secs(12));
    let mut lines = Vec::new();
    let mut add = |at, change| lines.push(Timed { at, what: Fault::ShardMap { change } });
    let mut at = rng.uniform_duration(Duration::from_secs(2), Duration::from_secs(8));
    if plan.moves.last_joins_later {
        add(at, MapChange::Add(Cluster(plan.clusters - 1)));
    }
    while at < plan.fault_phase {
        at += rng.uniform_duration(Duration::ZERO, mean_interval * 2);
        let cluster = *rng.pick(&clusters);
        let soon = at + rng.log_uniform_duration(Duration::from_millis(5), Duration::from_secs(2));
        let later = soon + rng.uniform_duration(Duration::from_secs(1), Duration::from_secs(12));
        let weight = MapChange::Weight(cluster, rng.log_uniform(1, 16) as u32);
        match rng.below(10) {
            0..=2 => {
                add(at, MapChange::Drain(cluster));
                add(soon, MapChange::Remove(cluster));
                add(later, MapChange::Add(cluster));
                // If the removal did not happen, setting a weight stops the cluster's draining.
                add(later + Duration::from_secs(1), weight);
            }
            3 | 4 => {
                add(at, weight);
                add(soon, MapChange::Cancel);
            }
            5 => {
                add(at, weight);
                add(soon, MapChange::Pause);
                add(later, MapChange::Resume);
            }
            6 => {
                add(at, MapChange::Limit(rng.log_uniform(100, 20_000)));
                add(soon, weight);
                add(later, MapChange::Limit(0));
            }
            _ => {
                add(at, MapChange::Add(cluster));
                add(soon, weight);
            }
        }
    }
    lines
}

/// Generates faults that disturb moves, in three plans of four. A leader fails at a step of a move,
/// a cluster is cut off from the others, or answers are lost. Lost answers make clients repeat
/// their writes after a move.
fn move_faults(rng: &mut Rng, plan: &Plan) -> Vec<Timed<Fault>> {
    let count = if rng.below(4) == 0 { 0 } else { rng.log_uniform(4, 30) };
    let clusters: Vec<Cluster> = plan.clusters().collect();
    let one = |_| {
        let at = rng.uniform_duration(Duration::from_secs(1), plan.fault_phase);
        let lasts = rng.log_uniform_duration(Duration::from_millis(100), Duration::from_secs(10));
        let cluster = *rng.pick(&clusters);
        let what = match rng.below(8) {
            0 => {
                let links = Links::Split(plan.machines_of(cluster).collect());
                Fault::Cut { links, lasts, flaps: Duration::ZERO }
            }
            1 | 2 => Fault::LostAnswers { target: Target::LeaderOf(cluster), lasts },
            _ => during_move(rng, lasts),
        };
        Timed { at, what }
    };
    (0..count).map(one).collect()
}

/// At a step of a move, a leader crashes or is paused. In both cases it is unavailable for `down`.
fn during_move(rng: &mut Rng, down: Duration) -> Fault {
    use MoveRole::*;
    use MoveStep::*;
    let steps = [Begun, Exporting, Copying, Frozen, Ready, Released, Activated, Dropping];
    let step = *rng.pick(&steps);
    let role = *rng.pick(&[Source, Source, Destination, Destination, Coordinator]);
    let loss = if rng.coin() { CrashLoss::Some } else { CrashLoss::Nothing };
    let effect = match rng.coin() {
        true => TriggeredFault::Crash { down, after_disk_ops: rng.below(4) as u8, loss },
        false => TriggeredFault::Pause(down),
    };
    Fault::DuringMove { step, role, lasts: Duration::from_secs(20), effect }
}
