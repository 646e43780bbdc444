//! Adds the drills of the application.

use std::time::Duration;

use super::sequences::add;
use super::*;
use crate::rng::Rng;

pub(super) fn add_app_drills(plan: &mut Plan) {
    let mut rng = Rng::stream(plan.seed, "application drills", 0);
    if Rng::stream(plan.seed, "priorities", 0).below(5) == 0 {
        let at = plan.fault_phase - Duration::from_micros(1600);
        add(plan, at, Fault::Drill { drill: Drill::Priority });
    }
    // Probes are costly, so only plans in which the drill can run get it.
    let is_possible = plan.recoverable
        && plan.clusters == 1
        && 3 <= plan.machine_count()
        && plan.has_time_for_slow_transfers()
        && plan.levels.rises_at_once
        && !plan.space.is_limited();
    if Rng::stream(plan.seed, "slow nodes", 0).below(5) == 0 && is_possible {
        let at = plan.fault_phase - Duration::from_micros(1200);
        add(plan, at, Fault::Drill { drill: Drill::SlowNode });
    }
    // After the other drills, except for the one that has to be last.
    let at = plan.fault_phase - Duration::from_micros(1500);
    for (drill, one_in) in [(Drill::Locks, 8), (Drill::Reservations, 4)] {
        let is_possible = plan.clusters == 1 && (drill == Drill::Locks || 0 < plan.spares);
        if rng.below(one_in) == 0 && is_possible {
            add(plan, at, Fault::Drill { drill });
        }
    }
    if Rng::stream(plan.seed, "folders", 0).below(4) == 0 {
        add(plan, at + Duration::from_micros(100), Fault::Drill { drill: Drill::Folders });
    }
    if Rng::stream(plan.seed, "stores", 0).below(3) == 0 && plan.clusters == 1 {
        add(plan, at + Duration::from_micros(150), Fault::Drill { drill: Drill::Stores });
    }
    if Rng::stream(plan.seed, "rights", 0).below(3) == 0 && plan.clusters == 1 {
        add(plan, at + Duration::from_micros(200), Fault::Drill { drill: Drill::Rights });
    }
    plan.faults.sort_by_key(|fault| fault.at);
}

impl Plan {
    /// Whether a leader that is slow enough to be judged so can still hand over within a timeout.
    pub(crate) fn has_time_for_slow_transfers(&self) -> bool {
        Duration::from_millis(400).max(self.disk.sync_max * 8) <= self.settings.election_timeout_min
    }
}
