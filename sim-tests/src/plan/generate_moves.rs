//! Makes slots (groups of keys) move between the clusters of a generated plan. This module adds
//! shard map changes, which start the moves, and faults that target the moves. Both happen during
//! the fault phase, the part of a run in which faults are injected. The module also changes some
//! requests so that their data is harder to move.

use std::time::Duration;

use super::generate::SLOW_SYNC;
use super::*;
use crate::rng::Rng;

/// Adding this to the key number of a lease operation puts the key into a different slot.
const OTHER_SLOT_KEY_OFFSET: u16 = 64;

pub(super) fn add_moves(plan: &mut Plan) {
    let rng_for = |name| Rng::stream(plan.seed, name, 0);
    let (mut size_rng, mut request_rng) = (rng_for("move sizes"), rng_for("move requests"));
    let (mut change_rng, mut fault_rng) = (rng_for("map changes"), rng_for("move faults"));
    plan.moves = move_settings(&mut size_rng, plan);
    adapt_requests(&mut request_rng, plan);
    let new_faults =
        [map_changes(&mut change_rng, plan), move_faults(&mut fault_rng, plan)].concat();
    plan.faults.extend(new_faults.into_iter().filter(|fault| fault.at < plan.fault_phase));
    plan.faults.sort_by_key(|fault| fault.at);
}

fn move_settings(rng: &mut Rng, plan: &Plan) -> MoveSettings {
    // Each step of a move needs a disk sync. On slow disks, a move with many small steps would
    // rarely finish, so the steps are larger there.
    let has_slow_disks = SLOW_SYNC <= plan.disk.sync_min;
    MoveSettings {
        slot_bits: rng.range(4..7) as u8,
        last_joins_later: plan.clusters == CLUSTERS_MAX || rng.coin(),
        slots_per_move: rng.log_uniform(if has_slow_disks { 16 } else { 1 }, 32) as u16,
        piece_bytes: rng.log_uniform(if has_slow_disks { 2048 } else { 64 }, 4096) as u32,
    }
}

fn adapt_requests(rng: &mut Rng, plan: &mut Plan) {
    let entry_limits = plan.machines().map(|machine| plan.settings_of(machine).entry_bytes_max);
    // Keep values small enough to move. The store saves the answer to a write, in case the client
    // retries. A saved answer moves with its slot, so it must fit into one log entry of the
    // destination cluster. An answer contains up to eight values. To leave a margin, limit each
    // value to a sixteenth of the smallest `entry_bytes_max`.
    let size_limit = u32::try_from(entry_limits.min().unwrap_or(u64::MAX) / 16).unwrap_or(u32::MAX);
    let has_two_lease_slots = rng.coin();
    for Timed { what: op, .. } in &mut plan.ops {
        op.size %= size_limit;
        // Give more writes an idempotency key. `kv/app.rs` adds an idempotency key to a write
        // if bits 3 and 4 of `op.size` are both 0, so clear those bits.
        if rng.below(3) == 0 {
            op.size &= !0b11000;
        }
        // A lease with keys in two slots prevents both slots from moving.
        if op.kind == OpKind::Lease && has_two_lease_slots && rng.below(6) == 0 {
            op.key += OTHER_SLOT_KEY_OFFSET;
        }
    }
    if has_two_lease_slots && rng.coin() {
        // One lease keeps gaining and losing its second slot, so that this also happens in the
        // middle of a move. In `kv/app.rs`, the size selects what a lease operation does.
        let (grant, attach, detach, other) = (57, 31, 15, 3 + OTHER_SLOT_KEY_OFFSET);
        let steps = [(3, grant), (3, attach), (other, attach), (other, detach)];
        for (op, step) in plan.ops.iter_mut().step_by(3).zip(steps.into_iter().cycle()) {
            (op.what.kind, (op.what.key, op.what.size)) = (OpKind::Lease, step);
        }
    }
}

/// Changes the shard map every few seconds, often while the moves from the previous change are
/// still running.
fn map_changes(rng: &mut Rng, plan: &Plan) -> Vec<Timed<Fault>> {
    let clusters: Vec<Cluster> = plan.clusters().collect();
    let mean_interval = rng.log_uniform_duration(Duration::from_secs(2), Duration::from_secs(12));
    let mut changes = Vec::new();
    let mut add = |at, change| changes.push(Timed { at, what: Fault::ShardMap { change } });
    let mut at = rng.uniform_duration(Duration::from_secs(2), Duration::from_secs(8));
    if plan.moves.last_joins_later {
        add(at, MapChange::Add(Cluster(plan.clusters - 1)));
    }
    while at < plan.fault_phase {
        at += rng.uniform_duration(Duration::ZERO, mean_interval * 2);
        let cluster = *rng.pick(&clusters);
        let soon = at + rng.log_uniform_duration(Duration::from_millis(5), Duration::from_secs(2));
        let later = soon + rng.uniform_duration(Duration::from_secs(1), Duration::from_secs(12));
        let weight_change = MapChange::Weight(cluster, rng.log_uniform(1, 16) as u32);
        match rng.below(10) {
            0..=2 => {
                add(at, MapChange::Drain(cluster));
                add(soon, MapChange::Remove(cluster));
                add(later, MapChange::Add(cluster));
                // If `Remove` was refused, the cluster is still draining (giving away all its
                // slots). Setting a weight ends the draining.
                add(later + Duration::from_secs(1), weight_change);
            }
            3 | 4 => {
                add(at, weight_change);
                add(soon, MapChange::Cancel);
            }
            5 => {
                add(at, weight_change);
                add(soon, MapChange::Pause);
                add(later, MapChange::Resume);
            }
            6 => {
                add(at, MapChange::Limit(rng.log_uniform(100, 20_000)));
                add(soon, weight_change);
                add(later, MapChange::Limit(0));
            }
            _ => {
                add(at, MapChange::Add(cluster));
                add(soon, weight_change);
            }
        }
    }
    changes
}

/// Generates faults that disturb moves, for three out of four plans. There are three kinds: a
/// leader fails at a step of a move, a cluster is cut off from the others, or answers are lost.
/// Lost answers make clients repeat their writes after a move.
fn move_faults(rng: &mut Rng, plan: &Plan) -> Vec<Timed<Fault>> {
    let count = if rng.below(4) == 0 { 0 } else { rng.log_uniform(4, 30) };
    let clusters: Vec<Cluster> = plan.clusters().collect();
    let random_fault = |_| {
        let at = rng.uniform_duration(Duration::from_secs(1), plan.fault_phase);
        let duration =
            rng.log_uniform_duration(Duration::from_millis(100), Duration::from_secs(10));
        let cluster = *rng.pick(&clusters);
        let what = match rng.below(8) {
            0 => {
                let links = Links::Split(plan.machines_of(cluster).collect());
                Fault::Cut { links, lasts: duration, flap_interval: Duration::ZERO }
            }
            1 | 2 => Fault::LostAnswers { target: Target::LeaderOf(cluster), lasts: duration },
            _ => leader_fault_during_move(rng, duration),
        };
        Timed { at, what }
    };
    (0..count).map(random_fault).collect()
}

/// At a step of a move, a leader crashes or is paused. In both cases it is unavailable for
/// `downtime`.
fn leader_fault_during_move(rng: &mut Rng, downtime: Duration) -> Fault {
    use MoveRole::*;
    use MoveStep::*;
    let steps = [Begun, Exporting, Copying, Frozen, Ready, Released, Activated, Dropping];
    let step = *rng.pick(&steps);
    let role = *rng.pick(&[Source, Source, Destination, Destination, Coordinator]);
    let loss = if rng.coin() { CrashLoss::RandomSectors } else { CrashLoss::Nothing };
    let effect = match rng.coin() {
        true => TriggeredFault::Crash { down: downtime, after_disk_ops: rng.below(4) as u8, loss },
        false => TriggeredFault::Pause(downtime),
    };
    Fault::DuringMove { step, role, lasts: Duration::from_secs(20), effect }
}
