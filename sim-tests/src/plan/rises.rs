//! Adds the upgrades of a program that embeds the library. Its older versions are not at hand, so
//! the same code runs at every level.

use std::time::Duration;

use super::sequences::{add, draw_machine};
use super::*;
use crate::rng::Rng;

/// An attempt fails while any member is away, so the operator repeats it.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(1);

impl Plan {
    /// Raises the level to `level_max` during the faults. A plan that says itself what becomes of
    /// the levels stays as it is.
    pub(crate) fn add_rises(&mut self, level_max: u32) {
        if level_max == 0 || self.levels != LevelSettings::default() {
            return;
        }
        let (mut rng, end) = (Rng::stream(self.seed, "rises", 0), self.fault_phase);
        self.levels.finishes_at_end = true;
        let first_rise_at = rng.uniform_duration(end / 5, end * 2 / 5);
        let mut rise_times = vec![first_rise_at];
        // A cluster rises to the highest level that all its programs support, and skips the others.
        if 1 < level_max && rng.below(4) != 0 {
            let older = Program::Older(rng.range(1..u64::from(level_max.min(256))) as u8);
            self.levels.programs = self.machines().map(|_| older).collect();
            let (at, down) = (end * 3 / 5, Duration::from_millis(100));
            for (turn, machine) in (0..).zip(Vec::from_iter(self.machines())) {
                let (target, program) = (Target::Machine(machine), Program::Newest);
                add(self, at + down * 3 * turn, Fault::Program { target, program, down });
            }
            rise_times.push(at + down * 3 * u32::from(self.machine_count()));
        }
        for cluster in Vec::from_iter(self.clusters()) {
            let times = (0..).map(|attempt| first_rise_at + ATTEMPT_INTERVAL * attempt);
            for at in times.take_while(|at| *at < end) {
                add(self, at, Fault::FinishUpgrade { target: Target::LeaderOf(cluster) });
            }
        }
        for at in rise_times {
            self.add_restarts_around(at, &mut rng);
        }
        self.faults.sort_by_key(|fault| fault.at);
    }

    /// Nodes start from a snapshot: before the rise, across it, and after it.
    fn add_restarts_around(&mut self, rise_at: Duration, rng: &mut Rng) {
        let step = self.fault_phase / 20;
        let (before, after) = (rise_at - step, rise_at + step);
        for (snapshot_at, crash_at) in
            [(before - step, before), (before, after), (after + step, after + step * 2)]
        {
            let target = draw_machine(self, rng);
            let (down, loss) = (Duration::from_millis(100), CrashLoss::RandomSectors);
            add(self, snapshot_at, Fault::Snapshot { target });
            add(self, crash_at, Fault::Crash { target, down, after_disk_ops: 0, loss });
        }
    }
}
