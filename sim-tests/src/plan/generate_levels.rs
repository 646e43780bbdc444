//! Adds programs and upgrades to a generated plan without a floor. In five plans of ten, the clusters
//! rise to the highest level at once. In four, old and new programs mix, and an operator upgrades each
//! cluster during the faults. In one, the programs mix and the level stays 0.

use std::time::Duration;

use super::*;
use crate::rng::Rng;

pub(super) fn add_levels(plan: &mut Plan) {
    let mut rng = Rng::stream(plan.seed, "levels", 0);
    let kind = rng.below(10);
    if kind < 5 {
        plan.levels.rises_at_once = true;
        return;
    }
    let has_upgrades = kind < 9;
    let has_faults = plan.faults.iter().any(|it| !matches!(it.what, Fault::Membership { .. }));
    let mut lines = LevelFaults { plan, rng, faults: Vec::new() };
    let programs = plan.machines().map(|_| lines.any_program()).collect();
    for cluster in plan.clusters() {
        lines.add_random_restarts(cluster);
        if !has_upgrades {
            continue;
        }
        lines.add_random_attempts(cluster);
        for _ in 0..lines.rng.range(1..3) {
            let finish_at = lines.any_time().max(Duration::from_secs(8));
            lines.add_upgrade(cluster, finish_at);
            if has_faults {
                lines.add_faults_between_steps(cluster, finish_at);
            }
        }
    }
    let faults = lines.faults;
    plan.faults.extend(faults.into_iter().filter(|fault| fault.at < plan.fault_phase));
    plan.faults.sort_by_key(|fault| fault.at);
    plan.levels = LevelSettings {
        programs,
        rises_at_once: false,
        finishes_at_end: has_upgrades,
        ..Default::default()
    };
}

struct LevelFaults<'a> {
    plan: &'a Plan,
    rng: Rng,
    faults: Vec<Timed<Fault>>,
}

impl LevelFaults<'_> {
    fn add_random_restarts(&mut self, cluster: Cluster) {
        for _ in 0..self.rng.log_uniform(1, 8) {
            let (at, target) = (self.any_time(), self.any_machine(cluster));
            let program = self.any_program();
            self.add_restart(at, target, program);
        }
    }

    fn add_random_attempts(&mut self, cluster: Cluster) {
        for _ in 0..self.rng.below(4) {
            let target = match self.rng.coin() {
                true => Target::LeaderOf(cluster),
                false => self.any_machine(cluster),
            };
            let at = self.any_time();
            self.add(at, Fault::FinishUpgrade { target });
        }
    }

    /// The operator upgrades the first members and some spares, and then finishes the upgrade while
    /// the membership changes.
    fn add_upgrade(&mut self, cluster: Cluster, finish_at: Duration) {
        let spares: MachineSet = self.plan.spares_of(cluster).collect();
        for machine in self.plan.machines_of(cluster) {
            if !spares.contains(machine) || self.rng.coin() {
                let lead_time = self.millis(2_000, 8_000);
                self.add_restart(finish_at - lead_time, Target::Machine(machine), Program::Newest);
            }
        }
        let finish = Fault::FinishUpgrade { target: Target::LeaderOf(cluster) };
        self.add(finish_at, finish);
        for _ in 0..self.rng.below(3) {
            let delay = self.millis(0, 6_000);
            self.add(finish_at + delay, finish);
        }
        if let Some(spare) = spares.pick(&mut self.rng) {
            // A node needs a tenth of a second to start and ask for its admission.
            let at = finish_at - Duration::from_millis(120) + self.millis(0, 200);
            let (target, change) = (Target::Machine(spare), MembershipAction::Join);
            self.add(at, Fault::Membership { target, change });
        }
        if self.rng.below(4) == 0 {
            let (at, target) = (finish_at - self.millis(0, 5), self.any_machine(cluster));
            self.add(at, Fault::Membership { target, change: MembershipAction::Remove });
        }
    }

    /// Strikes after the members were asked for their levels, and before the level has risen.
    fn add_faults_between_steps(&mut self, cluster: Cluster, finish_at: Duration) {
        let (just_before, lasts) = (finish_at - Duration::from_millis(1), Duration::from_secs(3));
        if self.rng.coin() {
            // The leader admits any node until its own disk is prepared.
            let (target, extra_delay) = (Target::LeaderOf(cluster), self.millis(100, 1_000));
            self.add(just_before, Fault::SlowDisk { target, extra_delay, lasts });
        }
        if self.rng.below(3) == 0 {
            let loss = *self.rng.pick(&[CrashLoss::RandomSectors, CrashLoss::Nothing]);
            let (down, after_disk_ops) = (self.millis(10, 1_000), self.rng.below(8) as u8);
            let effect = TriggeredFault::Crash { down, after_disk_ops, loss };
            let (target, moment) = (self.any_machine(cluster), Moment::PreparingLevel);
            self.add(just_before, Fault::Triggered { target, moment, lasts, effect });
        }
        if self.rng.below(3) == 0 {
            let (at, target) = (finish_at + self.millis(0, 1_000), self.any_machine(cluster));
            let program = Program::Older(self.rng.bits() as u8);
            self.add_restart(at, target, program);
        }
    }

    fn add_restart(&mut self, at: Duration, target: Target, program: Program) {
        let down = self.millis(10, 1_000);
        self.add(at, Fault::Program { target, program, down });
    }

    fn add(&mut self, at: Duration, what: Fault) {
        self.faults.push(Timed { at, what });
    }

    fn any_program(&mut self) -> Program {
        if self.rng.coin() { Program::Newest } else { Program::Older(self.rng.bits() as u8) }
    }

    fn any_machine(&mut self, cluster: Cluster) -> Target {
        Target::Machine(*self.rng.pick(&Vec::from_iter(self.plan.machines_of(cluster))))
    }

    fn any_time(&mut self) -> Duration {
        self.rng.uniform_duration(Duration::from_millis(1), self.plan.fault_phase)
    }

    fn millis(&mut self, low: u64, high: u64) -> Duration {
        Duration::from_millis(self.rng.log_uniform(low, high))
    }
}
