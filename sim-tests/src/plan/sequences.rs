//! Adds sequences to a script: faults that each wait for the state that the one before leads to.

use std::time::Duration;

use super::*;
use crate::rng::Rng;

pub(super) fn add_sequences(script: &mut Script) {
    let Plan { seed, clusters, fault_phase, .. } = script.plan;
    let mut rng = Rng::stream(seed, "sequences", 0);
    let draw_times = |rng: &mut Rng| {
        let count = if rng.below(3) == 0 { rng.range(2..6) } else { 0 };
        Vec::from_iter((0..count).map(|_| rng.uniform_duration(Duration::ZERO, fault_phase)))
    };
    for at in draw_times(&mut rng) {
        add_restart_and_power_loss(script, &mut rng, at);
    }
    if clusters == 1 {
        for at in draw_times(&mut rng) {
            add_interrupted_changes(script, &mut rng, at);
        }
    }
    script.faults.sort_by_key(|fault| fault.at);
}

/// A process ends between a write and its sync. The next one reads that data from the cache, and
/// must make it durable before it relies on it, because the power fails soon.
fn add_restart_and_power_loss(script: &mut Script, rng: &mut Rng, at: Duration) {
    let target = draw_machine(&script.plan, rng);
    let lasts = Duration::from_secs(10);
    let crash = |after_disk_ops: u64, loss| TriggeredFault::Crash {
        down: Duration::from_millis(10),
        after_disk_ops: after_disk_ops as u8,
        loss,
    };
    if rng.below(4) == 0 {
        add(script, at, Fault::DiskError { target, error: DiskError::Sync, after: 0 });
    } else {
        let effect = crash(if rng.coin() { 1 } else { rng.below(8) }, CrashLoss::Nothing);
        let moment = AddedMoment::Writing;
        add(script, at, AddedFault::Triggered { target, moment, lasts, effect });
    }
    if rng.coin() {
        // The recovery is interrupted too, and leaves its own repairs unsynced.
        let effect = crash(rng.below(24), CrashLoss::Nothing);
        add(script, at, Fault::Triggered { target, moment: Moment::Recovering, lasts, effect });
    }
    let uptime_max = script.plan.settings.election_timeout_min * rng.below(2) as u32;
    let moment = AddedMoment::Restarted(rng.uniform_duration(Duration::ZERO, uptime_max));
    let effect = crash(0, CrashLoss::RandomSectors);
    add(script, at, AddedFault::Triggered { target, moment, lasts, effect });
}

/// Spare machines join, then a machine is removed, and joins again. A fault awaits each change.
fn add_interrupted_changes(script: &mut Script, rng: &mut Rng, mut at: Duration) {
    use MembershipAction::{Join, Remove};
    let timeout = script.plan.settings.election_timeout_min;
    let spares = script.plan.spares_of(Cluster(0)).take(rng.range(1..3) as usize);
    let spares = spares.map(Target::Machine).collect();
    let departing = draw_machine(&script.plan, rng);
    for (change, targets) in [(Join, spares), (Remove, vec![departing]), (Join, vec![departing])] {
        let cut_lasts = rng.uniform_duration(timeout, timeout * 5);
        let (effect, lasts) = match rng.below(if change == Remove { 4 } else { 2 }) {
            0 => (ChangeFault::KeepOldVoters(cut_lasts), timeout * 12),
            1 => (ChangeFault::KeepNewVoters(cut_lasts), timeout * 12),
            // The leader stays down for longer than the others may take to elect one.
            _ => (ChangeFault::Crash(timeout * 26), timeout * 30),
        };
        let entry = if rng.below(4) == 0 { ChangeEntry::Final } else { ChangeEntry::Joint };
        add(script, at, AddedFault::DuringChange { target: Target::Leader, entry, lasts, effect });
        for target in targets {
            add(script, at, Fault::Membership { target, change });
        }
        at += lasts;
    }
}

/// A node is cut off just after a command was submitted at it. It comes back to a snapshot of a later
/// term, which does not show whether the command was applied.
pub(super) fn add_cut_off_submitters(script: &mut Script) {
    let mut rng = Rng::stream(script.plan.seed, "submitters", 0);
    let timeout = script.plan.settings.election_timeout_min;
    for _ in 0..4 {
        let at = rng.uniform_duration(Duration::ZERO, script.plan.fault_phase / 2);
        let machine = *rng.pick(&Vec::from_iter(script.plan.initial_members_of(Cluster(0))));
        let (kind, via) = (OpKind::Put, Some(machine));
        let what = ClientOp { client: BULK_CLIENT, kind, key: 0, size: 8, timeout, via };
        script.plan.ops.push(Timed { at, what });
        let delay = rng.log_uniform_duration(Duration::from_millis(1), Duration::from_millis(8));
        let (links, lasts) = (Links::Around(Target::Machine(machine)), timeout * 12);
        add(script, at + delay, Fault::Cut { links, lasts, flap_interval: Duration::ZERO });
        add(script, at + timeout * 3, Fault::Transfer { target: Target::Leader, to: None });
        for machine in script.plan.initial_members_of(Cluster(0)) {
            add(script, at + timeout * 8, Fault::Snapshot { target: Target::Machine(machine) });
        }
    }
    script.plan.ops.sort_by_key(|op| op.at);
    script.faults.sort_by_key(|fault| fault.at);
}

pub(super) fn draw_machine(plan: &Plan, rng: &mut Rng) -> Target {
    let members = plan.clusters().flat_map(|it| plan.initial_members_of(it));
    Target::Machine(*rng.pick(&Vec::from_iter(members)))
}

pub(super) fn add(script: &mut Script, at: Duration, fault: impl Into<AnyFault>) {
    if at < script.plan.fault_phase {
        script.faults.push(Timed { at, what: fault.into() });
    }
}
