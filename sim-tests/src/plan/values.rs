//! Values in files (`raft_core::values`), and how they are added to half of the generated plans.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::sequences::{add, draw_machine};
use super::space::make_room_for_large_values;
use super::*;
use crate::rng::Rng;

/// The sizes with which all clusters keep values in files, once their level allows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ValueSettings {
    /// Smaller values stay in memory.
    pub threshold_bytes: usize,
    /// Larger values are cut into chunks.
    pub chunk_bytes: usize,
    /// The size at which a pack is closed.
    pub pack_bytes: u64,
    /// The memory for values that were read.
    pub cache_bytes: u64,
}

pub(super) fn add_values(plan: &mut Plan) {
    let levels = &mut plan.levels;
    let mut rng = Rng::stream(plan.seed, "values", 0);
    if !(levels.rises_at_once || levels.finishes_at_end) || rng.below(9) < 4 {
        return;
    }
    // Values cannot move between a cluster with files and one without.
    levels.finishes_at_end = true;
    // Each chunk may take a round trip, so the largest value has only a few.
    let has_large_values = plan.ops.iter().any(|op| 1000 < op.what.size);
    let chunk_bytes = rng.range(if has_large_values { 2048..4000 } else { 16..48 });
    plan.values = Some(ValueSettings {
        threshold_bytes: rng.range(1..chunk_bytes.min(64)) as usize,
        chunk_bytes: chunk_bytes as usize,
        pack_bytes: rng.log_uniform(512 + 4 * chunk_bytes, 64 << 10),
        cache_bytes: if rng.coin() { 0 } else { rng.log_uniform(256, 16 << 10) },
    });
    // A second takes longer to simulate with values. Small disks need the whole time to fill.
    if !plan.space.is_limited() {
        let end = plan.fault_phase * 7 / 10;
        plan.fault_phase = end;
        plan.ops.retain(|op| op.at < end);
        plan.faults.retain(|fault| fault.at < end);
    }
    for _ in 0..rng.below(8) {
        let at = rng.uniform_duration(Duration::ZERO, plan.fault_phase);
        add_fault(plan, &mut rng, at);
    }
    if rng.coin() {
        // Earlier damage mostly ends when its key is written again.
        let target = draw_machine(plan, &mut rng);
        let at = plan.fault_phase - Duration::from_millis(1);
        (0..3).for_each(|_| add(plan, at, Fault::RotPack { target }));
    }
    plan.faults.sort_by_key(|fault| fault.at);
    add_concurrent_transactions(plan, &mut rng);
    let is_possible = plan.clusters == 1 && plan.disk.sync_min < generate::SLOW_SYNC;
    if is_possible && rng.below(if plan.space.is_limited() { 2 } else { 3 }) == 0 {
        fill_segments_with_values(plan, &mut rng);
    }
}

/// Writes large values in bursts, so that segments of the log become packs, and strikes during the
/// snapshot after each burst.
fn fill_segments_with_values(plan: &mut Plan, rng: &mut Rng) {
    make_room_for_large_values(plan);
    let values = plan.values.as_mut().expect("the plan has values");
    (values.chunk_bytes, values.pack_bytes) = (rng.range(8000..24_000) as usize, 64 << 10);
    let settings = &mut plan.settings;
    settings.segment_bytes_first = 4096 * rng.range(12..25);
    settings.segment_bytes_max = settings.segment_bytes_first;
    settings.snapshot_bytes = settings.snapshot_bytes.max(rng.range(64..256) << 10);
    settings.snapshot_entries = settings.snapshot_entries.max(60);
    for _ in 0..3 {
        let at = rng.uniform_duration(Duration::ZERO, plan.fault_phase);
        for _ in 0..rng.range(8..16) {
            let (key, size) = (500 + rng.below(16) as u16, rng.range(7000..24_000) as u32);
            let (kind, timeout) = (OpKind::Put, Duration::from_secs(2));
            let what = ClientOp { client: BULK_CLIENT, via: None, kind, key, size, timeout };
            plan.ops.push(Timed { at, what });
        }
        let (target, moment) = (draw_machine(plan, rng), Moment::Packing(0));
        add_crash(plan, rng, at, target, moment, 14);
    }
    plan.ops.sort_by_key(|op| op.at);
    plan.faults.sort_by_key(|fault| fault.at);
}

/// Lets values change between a leader's look at them and the entry that depends on it.
fn add_concurrent_transactions(plan: &mut Plan, rng: &mut Rng) {
    for _ in 0..4 {
        let Timed { at, what } = *rng.pick(&plan.ops);
        for client in 0..8 {
            let (kind, size) = (OpKind::Transaction, rng.range(32..64) as u32);
            plan.ops.push(Timed { at, what: ClientOp { client, kind, size, ..what } });
        }
    }
    plan.ops.sort_by_key(|op| op.at);
}

fn add_fault(plan: &mut Plan, rng: &mut Rng, at: Duration) {
    let (target, steps) = (draw_machine(plan, rng), rng.range(1..4) as u8);
    let (victim, moment) = match rng.below(7) {
        0 => (target, Moment::Packing(steps)),
        1 => (target, Moment::TendingPacks(steps - 1)),
        2 => (target, Moment::Fetching),
        3 => (Target::Leader, Moment::SendingValues),
        4 => {
            // The next start may have to fall back to the older snapshot.
            add(plan, at, Fault::Rot { target, rot: BitRot::Flip, file: FileKind::Snapshot });
            (target, Moment::Writing)
        }
        _ => return add(plan, at, Fault::RotPack { target }),
    };
    if matches!(moment, Moment::Fetching | Moment::SendingValues) {
        // A node falls behind the leader's log.
        plan.settings.retained_bytes_min = 0;
        let down = rng.uniform_duration(Duration::from_secs(1), Duration::from_secs(8));
        let fault =
            if rng.coin() { Fault::Wipe { target, down } } else { Fault::Stop { target, down } };
        add(plan, at, fault);
        add(plan, at + down, Fault::Snapshot { target: Target::Leader });
    }
    add_crash(plan, rng, at, victim, moment, 6);
}

fn add_crash(
    plan: &mut Plan,
    rng: &mut Rng,
    at: Duration,
    victim: Target,
    moment: Moment,
    disk_ops: u64,
) {
    let effect = TriggeredFault::Crash {
        down: rng.log_uniform_duration(Duration::from_millis(10), Duration::from_secs(3)),
        after_disk_ops: rng.below(disk_ops) as u8,
        loss: if rng.coin() { CrashLoss::Nothing } else { CrashLoss::RandomSectors },
    };
    let lasts = Duration::from_secs(20);
    add(plan, at, Fault::Triggered { target: victim, moment, lasts, effect });
}
