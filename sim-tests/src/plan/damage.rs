//! Adds damage to all disks at once, restarts after damage, old copies of disks, and drills.

use std::time::Duration;

use super::sequences::{add, draw_machine};
use super::*;
use crate::rng::Rng;

pub(super) fn add_damage(plan: &mut Plan) {
    let (mut rng, end) = (Rng::stream(plan.seed, "damage", 0), plan.fault_phase);
    if rng.below(3) == 0 {
        add(plan, Duration::ZERO, Fault::RotEverywhere {});
    }
    for _ in 0..if rng.below(4) == 0 { rng.range(1..5) } else { 0 } {
        let (at, target) =
            (rng.uniform_duration(Duration::ZERO, end), draw_machine(plan, &mut rng));
        let time = rng.log_uniform_duration(Duration::from_millis(100), Duration::from_secs(8));
        if rng.below(3) == 0 {
            let target = if rng.coin() { Target::Leader } else { target };
            add(plan, at, Fault::RollBack { target, lasts: time });
            continue;
        }
        for _ in 0..rng.range(1..5) {
            let (rot, file) =
                (*rng.pick(&BitRot::ALL), *rng.pick(&[FileKind::Wal, FileKind::Snapshot]));
            add(plan, at, Fault::Rot { target, rot, file });
        }
        add(plan, at + Duration::from_millis(1), Fault::Stop { target, down: time });
    }
    use Drill::*;
    for (order, drill) in [
        (5, LastCopy),
        (4, RecentCopy),
        (3, SecondCluster),
        (2, LoneCopy),
        (1, Comparison),
        (6, LostValue),
    ] {
        if rng.below(3) == 0 {
            add(plan, end - Duration::from_millis(order), Fault::Drill { drill });
        }
    }
    if plan.values.is_some() && rng.coin() {
        add(plan, end - Duration::from_micros(1500), Fault::Drill { drill: Removal });
    }
    plan.faults.sort_by_key(|fault| fault.at);
}
