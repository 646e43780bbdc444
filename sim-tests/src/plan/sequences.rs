//! Adds sequences to a plan: faults that each wait for the state that the one before leads to.

use std::time::Duration;

use super::*;
use crate::rng::Rng;

pub(super) fn add_sequences(plan: &mut Plan) {
    let Plan { seed, clusters, fault_phase, .. } = *plan;
    let mut rng = Rng::stream(seed, "sequences", 0);
    let draw_times = |rng: &mut Rng| {
        let count = if rng.below(3) == 0 { rng.range(2..6) } else { 0 };
        Vec::from_iter((0..count).map(|_| rng.uniform_duration(Duration::ZERO, fault_phase)))
    };
    for at in draw_times(&mut rng) {
        add_restart_and_power_loss(plan, &mut rng, at);
    }
    if clusters == 1 {
        for at in draw_times(&mut rng) {
            add_interrupted_changes(plan, &mut rng, at);
        }
    }
    plan.faults.sort_by_key(|fault| fault.at);
}

/// A process ends between a write and its sync. The next one reads that data from the cache, and
/// must make it durable before it relies on it, because the power fails soon.
fn add_restart_and_power_loss(plan: &mut Plan, rng: &mut Rng, at: Duration) {
    let target = draw_machine(plan, rng);
    let lasts = Duration::from_secs(10);
    let crash = |after_disk_ops: u64, loss| TriggeredFault::Crash {
        down: Duration::from_millis(10),
        after_disk_ops: after_disk_ops as u8,
        loss,
    };
    if rng.below(4) == 0 {
        add(plan, at, Fault::DiskError { target, error: DiskError::Sync, after: 0 });
    } else {
        let effect = crash(if rng.coin() { 1 } else { rng.below(8) }, CrashLoss::Nothing);
        let moment = Moment::Writing;
        add(plan, at, Fault::Triggered { target, moment, lasts, effect });
    }
    if rng.coin() {
        // The recovery is interrupted too, and leaves its own repairs unsynced.
        let effect = crash(rng.below(24), CrashLoss::Nothing);
        add(plan, at, Fault::Triggered { target, moment: Moment::Recovering, lasts, effect });
    }
    let uptime_max = plan.settings.election_timeout_min * rng.below(2) as u32;
    let moment = Moment::Restarted(rng.uniform_duration(Duration::ZERO, uptime_max));
    let effect = crash(0, CrashLoss::RandomSectors);
    add(plan, at, Fault::Triggered { target, moment, lasts, effect });
}

/// Spare machines join, then a machine is removed, and joins again. A fault awaits each change.
fn add_interrupted_changes(plan: &mut Plan, rng: &mut Rng, mut at: Duration) {
    use MembershipAction::{Join, Remove};
    let timeout = plan.settings.election_timeout_min;
    let spares = plan.spares_of(Cluster(0)).take(rng.range(1..3) as usize);
    let spares = spares.map(Target::Machine).collect();
    let departing = draw_machine(plan, rng);
    for (change, targets) in [(Join, spares), (Remove, vec![departing]), (Join, vec![departing])] {
        let cut_lasts = rng.uniform_duration(timeout, timeout * 5);
        let (effect, lasts) = match rng.below(if change == Remove { 4 } else { 2 }) {
            0 => (ChangeFault::KeepOldVoters(cut_lasts), timeout * 12),
            1 => (ChangeFault::KeepNewVoters(cut_lasts), timeout * 12),
            // The leader stays down for longer than the others may take to elect one.
            _ => (ChangeFault::Crash(timeout * 26), timeout * 30),
        };
        let entry = if rng.below(4) == 0 { ChangeEntry::Final } else { ChangeEntry::Joint };
        add(plan, at, Fault::DuringChange { target: Target::Leader, entry, lasts, effect });
        for target in targets {
            add(plan, at, Fault::Membership { target, change });
        }
        at += lasts;
    }
}

/// A node is cut off just after a command was submitted at it. It comes back to a snapshot of a later
/// term, which does not show whether the command was applied.
pub(super) fn add_cut_off_submitters(plan: &mut Plan) {
    let mut rng = Rng::stream(plan.seed, "submitters", 0);
    let timeout = plan.settings.election_timeout_min;
    for _ in 0..4 {
        let at = rng.uniform_duration(Duration::ZERO, plan.fault_phase / 2);
        let machine = *rng.pick(&Vec::from_iter(plan.initial_members_of(Cluster(0))));
        let (kind, via) = (OpKind::Put, Some(machine));
        let what = ClientOp { client: BULK_CLIENT, kind, key: 0, size: 8, timeout, via };
        plan.ops.push(Timed { at, what });
        let delay = rng.log_uniform_duration(Duration::from_millis(1), Duration::from_millis(8));
        let (links, lasts) = (Links::Around(Target::Machine(machine)), timeout * 12);
        add(plan, at + delay, Fault::Cut { links, lasts, flap_interval: Duration::ZERO });
        add(plan, at + timeout * 3, Fault::Transfer { target: Target::Leader, to: None });
        for machine in plan.initial_members_of(Cluster(0)) {
            add(plan, at + timeout * 8, Fault::Snapshot { target: Target::Machine(machine) });
        }
    }
    plan.ops.sort_by_key(|op| op.at);
    plan.faults.sort_by_key(|fault| fault.at);
}

pub(super) fn draw_machine(plan: &Plan, rng: &mut Rng) -> Target {
    let members = plan.clusters().flat_map(|it| plan.initial_members_of(it));
    Target::Machine(*rng.pick(&Vec::from_iter(members)))
}

pub(super) fn add(plan: &mut Plan, at: Duration, fault: Fault) {
    if at < plan.fault_phase {
        plan.faults.push(Timed { at, what: fault });
    }
}
