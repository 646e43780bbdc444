//! Gives the newest program a floor. In most of these plans, a cluster serves at a level below it
//! until all its nodes are killed, and come back with the newest program.

use std::time::Duration;

use super::sequences::{add, draw_machine};
use super::*;
use crate::rng::Rng;

/// The highest level that an older program can have, and still be below the service's floor.
const OLD_LEVEL_MAX: u64 = 9;

const MOMENTS: [Moment; 8] = [
    Moment::Rising(RiseMoment::Waiting),
    Moment::Rising(RiseMoment::Replaying),
    Moment::Rising(RiseMoment::Asking),
    Moment::PreparingLevel,
    Moment::Rising(RiseMoment::Prepared),
    Moment::Rising(RiseMoment::Appended),
    Moment::Rising(RiseMoment::Synced),
    Moment::Rising(RiseMoment::Risen),
];

/// Returns whether the plan gets a floor. If not, it is unchanged.
pub(super) fn add_floor(plan: &mut Plan) -> bool {
    let mut rng = Rng::stream(plan.seed, "floor", 0);
    let kind = rng.below(10);
    if 3 <= kind || 1 < plan.clusters {
        return false;
    }
    plan.levels = LevelSettings { has_floor: true, rises_at_once: true, ..Default::default() };
    let start_at = if kind == 0 { Duration::ZERO } else { add_old_data(plan, &mut rng) };
    for _ in 0..rng.below(4) {
        let loss = *rng.pick(&[CrashLoss::RandomSectors, CrashLoss::Nothing]);
        let (down, after_disk_ops) = (millis(&mut rng, 10, 5_000), rng.below(8) as u8);
        let effect = TriggeredFault::Crash { down, after_disk_ops, loss };
        let target = if rng.coin() { Target::Leader } else { draw_machine(plan, &mut rng) };
        let (moment, lasts) = (*rng.pick(&MOMENTS), Duration::from_secs(15));
        add(plan, start_at, Fault::Triggered { target, moment, lasts, effect });
    }
    plan.faults.sort_by_key(|fault| fault.at);
    true
}

/// Returns the time at which the old programs are killed.
fn add_old_data(plan: &mut Plan, rng: &mut Rng) -> Duration {
    let (machines, end) = (Vec::from_iter(plan.machines()), plan.fault_phase);
    let old = Program::Older(rng.below(OLD_LEVEL_MAX + 1) as u8);
    plan.levels.programs = vec![old; machines.len()];
    let kill_at = rng.uniform_duration(end / 4, end * 3 / 4);
    let install = |plan: &mut Plan, at, target, program| {
        let down = Duration::from_millis(100);
        add(plan, at, Fault::Program { target, program, down });
    };
    // By then, a new cluster has ceased to rise.
    let (mistake_at, rise_end) = (kill_at - Duration::from_secs(8), Duration::from_secs(33));
    if rng.coin() && rise_end < mistake_at {
        if rng.below(3) != 0 {
            let last_release = Program::Older(OLD_LEVEL_MAX as u8 + 1);
            for (turn, machine) in (1..).zip(&machines) {
                let at = mistake_at - Duration::from_millis(300) * turn;
                install(plan, at, Target::Machine(*machine), last_release);
            }
        }
        // The operator begins a rolling upgrade by mistake.
        install(plan, mistake_at, draw_machine(plan, rng), Program::Newest);
        let (target, down) = (Target::Leader, millis(rng, 10, 1_000));
        let crash = Fault::Crash { target, down, after_disk_ops: 0, loss: CrashLoss::Nothing };
        add(plan, mistake_at + Duration::from_secs(2), crash);
    }
    // The leader keeps entries that nobody else has.
    let lasts = millis(rng, 50, 3_000);
    let links = Links::Around(Target::Leader);
    add(plan, kill_at - lasts, Fault::Cut { links, lasts, flap_interval: Duration::ZERO });
    for target in machines.into_iter().map(Target::Machine) {
        let (at, down) = (kill_at - millis(rng, 1, 100), millis(rng, 200, 8_000));
        let (after_disk_ops, loss) = (rng.below(8) as u8, CrashLoss::RandomSectors);
        add(plan, at, Fault::Crash { target, down, after_disk_ops, loss });
        install(plan, kill_at, target, Program::Newest);
    }
    kill_at
}

fn millis(rng: &mut Rng, low: u64, high: u64) -> Duration {
    Duration::from_millis(rng.log_uniform(low, high))
}
