//! Small disks and quotas, and how they are added to one generated plan in six.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::*;
use crate::rng::Rng;

/// The limits of a plan. By default there are none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SpaceSettings {
    /// The size of each machine's disk. Disks beyond the end of the list have no size.
    pub disk_bytes: Vec<u64>,
    /// The application's limit for its state.
    pub quota_bytes: Option<u64>,
    /// Whether the disks need free space even to overwrite.
    pub copies_on_write: bool,
}

/// When another program fills a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FillMoment {
    /// At once.
    Now(Target),
    /// As [`Fault::Triggered`].
    Process(Target, Moment),
    /// As [`Fault::DuringMove`].
    Move(MoveStep, MoveRole),
}

/// The client that writes large values, and deletes them after the faults.
pub(crate) const BULK_CLIENT: u8 = 11;

/// The smallest of these values.
pub(crate) const BULK_VALUE_BYTES_MIN: u64 = 4096;

impl SpaceSettings {
    pub(crate) fn is_limited(&self) -> bool {
        !self.disk_bytes.is_empty() || self.quota_bytes.is_some()
    }
}

pub(super) fn add_space_limits(plan: &mut Plan) {
    plan.space.copies_on_write = Rng::stream(plan.seed, "copy on write", 0).below(3) == 0;
    let mut rng = Rng::stream(plan.seed, "space", 0);
    if rng.below(6) != 0 || !plan.recoverable || generate::SLOW_SYNC <= plan.disk.sync_min {
        return;
    }
    make_room_for_large_values(plan);
    plan.settings.segment_bytes_first = plan.settings.segment_bytes_first.min(128 << 10);
    plan.settings.snapshot_entries *= 100;
    add_large_values(plan, &mut rng);

    // Old data waits for a lost member until its replacement has caught up, and nobody here removes one.
    let has_old_data = plan.levels.has_floor && !plan.levels.programs.is_empty();
    let (common_bytes, are_equal) =
        (rng.log_uniform(1200 << 10, 4 << 20), rng.coin() || has_old_data);
    let disk_bytes = plan.machines().map(|_| match rng.below(3) {
        _ if are_equal => common_bytes,
        0 => 32 << 20,
        _ => rng.log_uniform(1200 << 10, 3 << 20),
    });
    plan.space.disk_bytes = disk_bytes.collect();
    plan.space.quota_bytes = (rng.below(3) == 0).then(|| rng.log_uniform(64 << 10, 512 << 10));
    let mut inode_rng = Rng::stream(plan.seed, "inodes", 0);
    for _ in 0..rng.log_uniform(0, 10) {
        let what = Fault::FillDisk {
            when: draw_moment(plan, &mut rng),
            lasts: plan.fault_phase,
            stays: rng.log_uniform_duration(Duration::from_secs(1), plan.fault_phase * 10),
            keeps_filling: rng.below(3) == 0,
            takes_inodes: inode_rng.below(3) == 0,
        };
        let at = rng.uniform_duration(Duration::from_millis(1), plan.fault_phase);
        plan.faults.push(Timed { at, what });
    }
    plan.faults.sort_by_key(|fault| fault.at);
}

/// Large values must fit into entries, and be sent and stored in reasonable time.
pub(super) fn make_room_for_large_values(plan: &mut Plan) {
    let Settings { append_bytes_max, inflight_bytes_max, entry_bytes_max, chunk_bytes, .. } =
        &mut plan.settings;
    for bytes in [append_bytes_max, inflight_bytes_max, entry_bytes_max, chunk_bytes] {
        *bytes = (*bytes).max(32 << 10);
    }
    plan.alternate_limits = None;
}

/// Lets the state grow until the end of the faults, to keys that other clients seldom touch.
fn add_large_values(plan: &mut Plan, rng: &mut Rng) {
    let key_count = rng.range(10..60) * u64::from(plan.clusters);
    for _ in 0..3 * key_count {
        let what = ClientOp {
            client: BULK_CLIENT,
            via: None,
            kind: if rng.below(8) == 0 { OpKind::Delete } else { OpKind::Put },
            key: (500 + rng.below(key_count)) as u16,
            size: rng.range(BULK_VALUE_BYTES_MIN..24_000) as u32,
            timeout: Duration::from_secs(2),
        };
        let at = rng.uniform_duration(plan.fault_phase / 3, plan.fault_phase);
        plan.ops.push(Timed { at, what });
    }
    plan.ops.sort_by_key(|op| op.at);
}

fn draw_moment(plan: &Plan, rng: &mut Rng) -> FillMoment {
    use {Moment::*, MoveStep::*};
    let target = match rng.below(3) {
        0 => Target::Leader,
        _ => Target::Machine(Machine(rng.below(plan.machine_count().into()) as u8)),
    };
    if 1 < plan.clusters && rng.coin() {
        let step =
            *rng.pick(&[Begun, Exporting, Copying, Frozen, Ready, Released, Activated, Dropping]);
        return FillMoment::Move(step, *rng.pick(&[MoveRole::Source, MoveRole::Destination]));
    }
    let moments =
        [Recovering, Campaigning, JustElected, Voting, Restoring, Snapshotting, Receiving, Sending];
    if rng.coin() {
        FillMoment::Now(target)
    } else {
        FillMoment::Process(target, *rng.pick(&moments))
    }
}
