//! Scenarios: a few coordinated faults together with a burst of requests.
//!
//! Faults at random times seldom create the situations in which bugs show: a deposed leader that
//! still considers itself the leader, or a snapshot that is overtaken by a newer one. A scenario
//! combines faults to create such a situation. The scenario's times are multiples of the election
//! timeout, and its clients send requests to all machines. In the plan, a scenario consists of
//! ordinary faults and requests.

use std::time::Duration;

use super::*;
use crate::rng::Rng;

/// Makes scenarios for a plan.
pub(super) struct Scenarios<'a> {
    pub(super) plan: &'a Plan,
    /// The machines whose disks the faults are allowed to damage.
    pub(super) damageable: MachineSet,
    /// Whether this plan damages disks.
    pub(super) damages: bool,
}

/// The faults and requests that scenarios add to a plan. Each is one line of the plan's text.
#[derive(Default)]
pub(super) struct PlanLines {
    pub(super) faults: Vec<Timed<Fault>>,
    pub(super) ops: Vec<Timed<ClientOp>>,
}

impl PlanLines {
    fn fault(&mut self, at: Duration, what: Fault) {
        self.faults.push(Timed { at, what });
    }
}

/// The number of the first client that scenarios use, and how many clients they use. Clients with
/// lower numbers send the plan's ordinary requests. Each client waits for its answer. A leader
/// without a quorum never answers, so filling its log takes many clients.
const FIRST_CLIENT: u8 = 16;
const CLIENTS: u8 = 24;

/// The first key that scenarios use. Each scenario client has a key of its own, so that the many
/// requests with an unknown outcome do not make the history of one key hard to check.
const FIRST_KEY: u16 = 64;

impl Scenarios<'_> {
    /// Makes this many scenarios, at random times of the fault phase.
    pub(super) fn draw(&self, rng: &mut Rng, count: u64) -> PlanLines {
        let mut lines = PlanLines::default();
        for _ in 0..count {
            let at = rng.uniform_duration(Duration::from_secs(2), self.plan.fault_phase * 9 / 10);
            // With a single voter, prefer the scenario in which more nodes join.
            let prefers_joins = self.plan.voters == 1 && 1 < self.plan.spares && rng.coin();
            match if prefers_joins { 14 } else { rng.below(16) } {
                14 | 15 => self.members_change_together(rng, at, &mut lines),
                0..=2 => self.isolated_leader(rng, at, &mut lines),
                3 | 4 => self.paused_leader(rng, at, &mut lines),
                5 | 6 => self.lagging_follower(rng, at, &mut lines),
                7 => self.rapid_elections(rng, at, &mut lines),
                8 | 9 if self.damages => self.damaged_last_batch(rng, at, &mut lines),
                8 => self.isolated_leader(rng, at, &mut lines),
                9 | 10 => self.slow_disks(rng, at, &mut lines),
                _ => self.power_failure(rng, at, &mut lines),
            }
        }
        lines
    }

    /// The leader is cut off from its peers, but not from its clients. For a while it still
    /// considers itself the leader. Delayed answers from its peers prolong that time. The peers
    /// elect a new leader, which may crash before the old leader learns of the election.
    fn isolated_leader(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let timeout = self.timeout();
        if rng.coin() {
            let duplicate_ppm = rng.range(0..900_000) as u32;
            let duplicate_delay_max = timeout * rng.range(1..6) as u32;
            // With long delays, entries sent before the cut may reach many nodes, while their
            // acknowledgements are lost.
            let delay_max =
                LinkQuality::GOOD.delay_max + rng.uniform_duration(Duration::ZERO, timeout / 6);
            let quality =
                LinkQuality { duplicate_ppm, duplicate_delay_max, delay_max, ..LinkQuality::GOOD };
            let (before, lasts) = (at.saturating_sub(timeout * 4), timeout * 8);
            lines.fault(before, Fault::Links { links: Links::All, quality, lasts });
        }
        let shape = rng.below(4);
        let lasts = match shape {
            0 => rng.uniform_duration(timeout * 3 / 2, timeout * 3),
            _ => rng.uniform_duration(timeout, timeout * 4),
        };
        if rng.below(3) == 0 {
            // When the cut ends, the old leader may still have several unsynced writes. The new
            // leader then truncates their entries.
            let (target, by) = (Target::Leader, rng.uniform_duration(timeout / 4, lasts));
            lines.fault(at, Fault::SlowDisk { target, by, lasts });
        }
        let links = Links::Around(Target::Leader);
        lines.fault(at, Fault::Cut { links, lasts, flaps: Duration::ZERO });
        match shape {
            // Only the log of the old leader grows, so it becomes the longest.
            0 => {
                self.burst(rng, (at, timeout / 2), timeout / 240, (100, timeout / 8), lines);
                // The new leader crashes before the old one hears of it.
                let (target, down) = (Target::Leader, timeout * rng.range(3..7) as u32);
                let soon = at + lasts - Duration::from_millis(1);
                let loss = CrashLoss::Some;
                lines.fault(soon, Fault::Crash { target, down, after_disk_ops: 0, loss });
            }
            // When the cut ends, the new leader has a snapshot that covers the log indexes of the
            // old leader's pending requests.
            1 => {
                let before = at.saturating_sub(timeout / 2);
                self.burst(rng, (before, lasts), timeout / 40, (90, Duration::from_secs(5)), lines);
                self.request_snapshots(rng, at + lasts * 3 / 4, lines);
                self.request_snapshots(rng, at + lasts, lines);
            }
            2 => self.burst(rng, (at, lasts), timeout / 40, (60, timeout * 3), lines),
            // Many reads and few writes.
            _ => {
                self.burst(rng, (at + timeout, timeout), timeout / 100, (25, timeout * 3), lines);
            }
        }
    }

    /// Several nodes join at once, or the leader is removed, and the leader crashes while only some
    /// nodes know of the change. If the old and new sets of voters differ by more than one node,
    /// their majorities need not overlap.
    fn members_change_together(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let timeout = self.timeout();
        if rng.below(3) == 0 {
            let (target, change) = (Target::Leader, Change::Remove);
            lines.fault(at, Fault::Membership { target, change });
        } else {
            for spare in self.plan.clusters().flat_map(|it| self.plan.spares_of(it)) {
                let (target, change) = (Target::Machine(spare), Change::Join);
                lines.fault(at, Fault::Membership { target, change });
            }
        }
        for _ in 0..rng.range(1..4) {
            let effect = TriggeredFault::Crash {
                down: timeout * rng.range(1..6) as u32,
                after_disk_ops: (rng.below(2) * rng.below(8)) as u8,
                loss: CrashLoss::Some,
            };
            let (target, moment) = (Target::Leader, Moment::ChangingVoters);
            let soon = at + rng.uniform_duration(Duration::ZERO, timeout * 6);
            lines.fault(soon, Fault::Triggered { target, moment, lasts: timeout * 12, effect });
        }
        self.burst(rng, (at, timeout * 12), timeout / 20, (90, timeout * 3), lines);
    }

    /// The leader is paused while links are slow, and then cut off. After the pause it processes
    /// old answers of its followers together with newer requests.
    fn paused_leader(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let (timeout, heartbeat) = (self.timeout(), self.plan.settings.heartbeat);
        let delay_min = rng.uniform_duration(Duration::from_micros(50), heartbeat / 4);
        let delay_max = delay_min + rng.uniform_duration(Duration::from_micros(100), heartbeat);
        let quality = LinkQuality { delay_min, delay_max, ..LinkQuality::GOOD };
        let lasts = timeout * 6;
        lines.fault(at.saturating_sub(timeout), Fault::Links { links: Links::All, quality, lasts });
        let lasts = rng.uniform_duration(timeout * 2, timeout * 4);
        let target = Target::Leader;
        lines.fault(at, Fault::Pause { target, lasts });
        let links = Links::Around(target);
        let cut = at + delay_max;
        lines.fault(cut, Fault::Cut { links, lasts, flaps: Duration::ZERO });
        self.burst(rng, (at + timeout, lasts - timeout), timeout / 60, (40, timeout * 3), lines);
    }

    /// A follower is cut off until it needs a snapshot. During the transfer, newer snapshots are
    /// taken, the leader changes, and chunks are duplicated.
    fn lagging_follower(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let timeout = self.timeout();
        let victim = self.victim(rng).filter(|_| rng.coin());
        let anyone = Machine(rng.below(self.plan.machine_count().into()) as u8);
        let follower = Target::Machine(victim.unwrap_or(anyone));
        let lasts = timeout * rng.range(4..16) as u32;
        let links = Links::Around(follower);
        lines.fault(at, Fault::Cut { links, lasts, flaps: Duration::ZERO });
        self.burst(rng, (at, lasts), timeout / 20, (90, timeout * 3), lines);
        self.request_snapshots(rng, at + lasts * 3 / 4, lines);
        self.request_snapshots(rng, at + lasts * 7 / 8, lines);
        let reconnects_at = at + lasts;
        let quality = LinkQuality {
            duplicate_ppm: rng.range(100_000..900_000) as u32,
            duplicate_delay_max: rng.log_uniform_duration(timeout, Duration::from_secs(60)),
            delay_max: rng.log_uniform_duration(Duration::from_millis(1), timeout / 4),
            ..LinkQuality::GOOD
        };
        lines.fault(reconnects_at, Fault::Links { links: Links::All, quality, lasts: timeout * 4 });
        match rng.below(4) {
            // The follower's disk has space for the log, but not for the snapshot.
            0 => {
                let (room_for, lasts) = (Some(FileKind::Wal), timeout * 4);
                lines.fault(reconnects_at, Fault::FullDisk { target: follower, room_for, lasts });
            }
            // The follower's disk hangs when the first chunks arrive.
            1 => {
                let by = rng.uniform_duration(timeout, timeout * 12);
                lines.fault(
                    reconnects_at,
                    Fault::SlowDisk { target: follower, by, lasts: timeout * 3 },
                );
            }
            _ => {}
        }
        if rng.below(3) == 0 {
            // A byzantine peer mixes corrupt chunks in with the leader's chunks.
            lines.fault(
                reconnects_at,
                Fault::ByzantinePeer { target: follower, lasts: timeout * 3 },
            );
        }
        self.burst(rng, (reconnects_at, timeout * 3), timeout / 20, (90, timeout * 3), lines);
        for _ in 0..rng.below(4) {
            let soon =
                reconnects_at + rng.log_uniform_duration(Duration::from_millis(1), timeout * 2);
            match rng.below(3) {
                0 => lines.fault(soon, Fault::Transfer { target: Target::Leader, to: None }),
                1 => self.request_snapshots(rng, soon, lines),
                _ => {
                    let (target, down) = (Target::Leader, timeout * rng.range(1..4) as u32);
                    let (after_disk_ops, loss) = (rng.below(4) as u8, CrashLoss::Some);
                    lines.fault(soon, Fault::Crash { target, down, after_disk_ops, loss });
                }
            }
        }
        if victim.is_some() {
            // The snapshot that the follower has just received is damaged. Only an older snapshot
            // is left intact.
            let soon = reconnects_at + rng.uniform_duration(timeout / 2, timeout * 4);
            let (rot, file) = (Rot::Flip, FileKind::Snapshot);
            lines.fault(soon, Fault::Rot { target: follower, rot, file });
            let (down, loss) = (Duration::from_millis(50), CrashLoss::Nothing);
            lines.fault(soon, Fault::Crash { target: follower, down, after_disk_ops: 0, loss });
        }
    }

    /// Elections follow each other quickly, and old answers arrive in new terms.
    fn rapid_elections(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let timeout = self.timeout();
        let round_count = rng.range(2..6) as u32;
        let quality = LinkQuality {
            duplicate_ppm: rng.range(300_000..900_000) as u32,
            duplicate_delay_max: timeout * rng.range(1..8) as u32,
            ..LinkQuality::GOOD
        };
        let lasts = timeout * 3 * round_count;
        lines.fault(at, Fault::Links { links: Links::All, quality, lasts });
        self.burst(rng, (at, lasts), timeout / 20, (70, timeout * 3), lines);
        for time in 1..round_count {
            let then = at + timeout * 3 * time;
            match rng.below(3) {
                0 => lines.fault(then, Fault::Transfer { target: Target::Leader, to: None }),
                1 => {
                    let (links, lasts) = (Links::Around(Target::Leader), timeout * 2);
                    lines.fault(then, Fault::Cut { links, lasts, flaps: Duration::ZERO });
                }
                _ => {
                    let (target, down) = (Target::Leader, timeout / 2);
                    let (after_disk_ops, loss) = (rng.below(4) as u8, CrashLoss::Some);
                    lines.fault(then, Fault::Crash { target, down, after_disk_ops, loss });
                }
            }
        }
    }

    /// A node syncs a batch of large values with many zeroes, and crashes. That batch is then
    /// damaged before the next start. A sector of zeroes looks as if it was never written, so
    /// recovery could mistake the damage for a torn write.
    fn damaged_last_batch(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let Some(victim) = self.victim(rng) else { return };
        let mut then = at;
        while then < at + Duration::from_millis(60) {
            let number = rng.below(CLIENTS.into());
            let (client, key) = (FIRST_CLIENT + number as u8, FIRST_KEY + number as u16);
            let (kind, via) = (OpKind::Put, None);
            let size = 2 * rng.range(2_000..15_000) as u32;
            let timeout = Duration::from_secs(1);
            let what = ClientOp { client, via, kind, key, size, timeout };
            lines.ops.push(Timed { at: then, what });
            then += Duration::from_millis(3);
        }
        let target = Target::Machine(victim);
        let crashes_at =
            at + rng.uniform_duration(Duration::from_millis(10), Duration::from_millis(60));
        let (down, loss) = (Duration::from_secs(1), CrashLoss::Nothing);
        lines.fault(crashes_at, Fault::Crash { target, down, after_disk_ops: 0, loss });
        let (rot, file) = (Rot::Flip, FileKind::Wal);
        lines.fault(crashes_at + down / 2, Fault::Rot { target, rot, file });
    }

    /// All disks become so slow that a vote may take longer than an election timeout. Then the
    /// leader is cut off, perhaps with several of its writes under way on each disk.
    fn slow_disks(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let timeout = self.timeout();
        let by = rng.log_uniform_duration(Duration::from_millis(300), Duration::from_secs(2));
        let lasts = by * rng.range(5..20) as u32;
        for machine in self.plan.machines() {
            lines.fault(at, Fault::SlowDisk { target: Target::Machine(machine), by, lasts });
        }
        self.burst(rng, (at, lasts.min(timeout * 8)), timeout / 20, (90, by * 4), lines);
        let (links, lasts) = (Links::Around(Target::Leader), timeout * 3);
        lines.fault(at + by * 3 / 2, Fault::Cut { links, lasts, flaps: Duration::ZERO });
    }

    /// All machines lose power during many writes.
    fn power_failure(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let timeout = self.timeout();
        let burst = rng.log_uniform_duration(Duration::from_millis(2), Duration::from_millis(60));
        self.burst(rng, (at, burst), burst / 60, (100, timeout * 3), lines);
        for machine in self.plan.machines() {
            let (target, down) =
                (Target::Machine(machine), rng.uniform_duration(timeout / 8, timeout));
            let (after_disk_ops, loss) = (rng.range(1..4) as u8, CrashLoss::Some);
            let at = at + burst + rng.uniform_duration(Duration::ZERO, Duration::from_millis(2));
            lines.fault(at, Fault::Crash { target, down, after_disk_ops, loss });
        }
    }

    /// Adds a burst of requests from many clients to all machines. `mean_interval` is the mean time
    /// between requests, and `write_percent` is the percentage of writes. Each request has a random
    /// timeout up to `timeout_max`.
    fn burst(
        &self,
        rng: &mut Rng,
        (from, lasts): (Duration, Duration),
        mean_interval: Duration,
        (write_percent, timeout_max): (u64, Duration),
        lines: &mut PlanLines,
    ) {
        let mut at = from;
        let until = (from + lasts).min(self.plan.fault_phase);
        while at < until {
            let number = rng.below(CLIENTS.into()) as u8;
            let via = Some(Machine(rng.below(self.plan.machine_count().into()) as u8));
            let kind = match rng.below(100) {
                it if it < write_percent => OpKind::Put,
                _ => OpKind::Get,
            };
            let key = FIRST_KEY + u16::from(number);
            let timeout = rng.uniform_duration(timeout_max / 8, timeout_max);
            let client = FIRST_CLIENT + number;
            let size = rng.range(1..64) as u32;
            let what = ClientOp { client, via, kind, key, size, timeout };
            lines.ops.push(Timed { at, what });
            at += rng.uniform_duration(Duration::ZERO, mean_interval * 2);
        }
    }

    /// An operator asks every node to take a snapshot.
    fn request_snapshots(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        for machine in self.plan.machines() {
            let at = at + rng.uniform_duration(Duration::ZERO, self.timeout() / 4);
            lines.fault(at, Fault::Snapshot { target: Target::Machine(machine) });
        }
    }

    /// The minimum election timeout, which is the unit of time in scenarios.
    fn timeout(&self) -> Duration {
        self.plan.settings.election_timeout_min
    }

    /// A machine whose disk may be damaged, if this plan damages disks at all.
    fn victim(&self, rng: &mut Rng) -> Option<Machine> {
        if self.damages { self.damageable.pick(rng) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::generate;

    /// A plan that has only one scenario, which begins at `at`.
    struct DrawnScenario {
        at: Duration,
        timeout: Duration,
        plan: Plan,
    }

    impl DrawnScenario {
        fn all<T>(&self, select: impl Fn(Duration, &Fault) -> Option<T>) -> Vec<T> {
            self.plan.faults.iter().filter_map(|it| select(it.at, &it.what)).collect()
        }

        /// Like `all`, but asserts that `select` matches exactly one fault.
        fn one<T>(&self, select: impl Fn(Duration, &Fault) -> Option<T>) -> T {
            let mut all = self.all(select);
            assert_eq!(all.len(), 1, "{}", self.plan);
            all.remove(0)
        }

        /// Start, end and target of each cut.
        fn cuts(&self) -> Vec<(Duration, Duration, Target)> {
            self.all(|at, it| match it {
                Fault::Cut { links: Links::Around(target), lasts, .. } => {
                    Some((at, at + *lasts, *target))
                }
                _ => None,
            })
        }
    }

    const DAMAGEABLE: Machine = Machine(1);

    type Make = fn(&Scenarios<'_>, &mut Rng, Duration, &mut PlanLines);

    /// Makes a scenario for each of many plans with three voters or more. Damage is allowed only on
    /// the second machine. Checks that the lines are valid in a plan, and use only the clients
    /// reserved for scenarios.
    fn draw(damages: bool, make: Make) -> Vec<DrawnScenario> {
        let plans = (0..90).map(generate).filter(|plan| 3 <= plan.voters);
        let drawn = plans.map(|plan| {
            let mut plan = Plan { faults: Vec::new(), ops: Vec::new(), ..plan };
            let (at, mut lines) = (plan.fault_phase / 2, PlanLines::default());
            let scenarios =
                Scenarios { plan: &plan, damageable: [DAMAGEABLE].into_iter().collect(), damages };
            make(&scenarios, &mut Rng::new(plan.seed), at, &mut lines);
            let timeout = scenarios.timeout();
            lines.faults.sort_by_key(|it| it.at);
            lines.ops.sort_by_key(|it| it.at);
            (plan.faults, plan.ops) = (lines.faults, lines.ops);
            assert_eq!(plan.to_string().parse().as_ref(), Ok(&plan));
            assert_eq!(plan.validation_error(), None);
            for Timed { what, .. } in &plan.ops {
                let number = what.client.checked_sub(FIRST_CLIENT).expect("a client of scenarios");
                assert!(number < CLIENTS && what.key == FIRST_KEY + u16::from(number));
                assert!(what.via.is_none_or(|via| via.0 < plan.machine_count()));
            }
            DrawnScenario { at, timeout, plan }
        });
        let drawn: Vec<DrawnScenario> = drawn.collect();
        assert!(30 < drawn.len());
        drawn
    }

    #[test]
    fn an_isolated_leader_still_gets_requests() {
        for scenario in draw(true, |it, rng, at, lines| it.isolated_leader(rng, at, lines)) {
            let cuts = scenario.cuts();
            let &[(from, until, target)] = &cuts[..] else { panic!("{cuts:?}") };
            assert_eq!((from, target), (scenario.at, Target::Leader));
            assert!(scenario.timeout <= until - from, "long enough for an election");
            let meanwhile = scenario.plan.ops.iter().filter(|op| (from..until).contains(&op.at));
            assert!(0 < meanwhile.count());
        }
    }

    #[test]
    fn a_leader_is_paused_before_it_is_cut_off() {
        for scenario in draw(true, |it, rng, at, lines| it.paused_leader(rng, at, lines)) {
            let (paused_at, resumes_at) = scenario.one(|at, it| match it {
                Fault::Pause { target: Target::Leader, lasts } => Some((at, at + *lasts)),
                _ => None,
            });
            let cuts = scenario.cuts();
            let &[(from, until, target)] = &cuts[..] else { panic!("{cuts:?}") };
            assert_eq!((paused_at, target), (scenario.at, Target::Leader));
            assert!(paused_at < from && from < resumes_at && resumes_at < until);
            assert!(scenario.plan.ops.iter().all(|op| paused_at < op.at && op.at < resumes_at));
            assert!(!scenario.plan.ops.is_empty());
        }
    }

    #[test]
    fn a_lagging_follower_misses_two_snapshots_of_each_node() {
        for damages in [true, false] {
            let mut rots = 0;
            for scenario in draw(damages, |it, rng, at, lines| it.lagging_follower(rng, at, lines))
            {
                let (from, until, target) = scenario.cuts()[0];
                assert!(from == scenario.at && scenario.timeout * 4 <= until - from);
                for machine in scenario.plan.machines() {
                    let taken = scenario.all(|at, it| {
                        let is_of_machine =
                            *it == Fault::Snapshot { target: Target::Machine(machine) };
                        (is_of_machine && from < at && at < until).then_some(())
                    });
                    assert_eq!(taken.len(), 2);
                }
                let rotten = scenario.all(|at, it| match it {
                    Fault::Rot { target, .. } => Some((at, *target)),
                    _ => None,
                });
                for (at, on) in rotten {
                    assert!(on == target && on == Target::Machine(Machine(1)) && until < at);
                    rots += 1;
                }
            }
            assert_eq!(0 < rots, damages);
        }
    }

    #[test]
    fn leaders_change_while_messages_are_duplicated() {
        for scenario in draw(true, |it, rng, at, lines| it.rapid_elections(rng, at, lines)) {
            let until = scenario.one(|at, it| match it {
                Fault::Links { links: Links::All, quality, lasts } => {
                    assert!(
                        300_000 <= quality.duplicate_ppm
                            && scenario.timeout <= quality.duplicate_delay_max
                    );
                    Some(at + *lasts)
                }
                _ => None,
            });
            let changes = scenario.all(|at, it| match it {
                Fault::Transfer { .. }
                | Fault::Cut { links: Links::Around(Target::Leader), .. }
                | Fault::Crash { target: Target::Leader, .. } => Some(at),
                _ => None,
            });
            assert!((1..5).contains(&changes.len()));
            assert_eq!(changes.len() + 1, scenario.plan.faults.len());
            assert!(changes.iter().all(|at| scenario.at < *at && *at < until));
        }
    }

    #[test]
    fn the_last_batch_is_large_and_damaged_before_the_restart() {
        for scenario in draw(true, |it, rng, at, lines| it.damaged_last_batch(rng, at, lines)) {
            let victim = Target::Machine(Machine(1));
            let (crashes_at, restarts_at) = scenario.one(|at, it| match it {
                Fault::Crash { target, down, loss: CrashLoss::Nothing, .. } => {
                    assert_eq!(*target, victim);
                    Some((at, at + *down))
                }
                _ => None,
            });
            let damaged_at = scenario.one(|at, it| {
                let (rot, file) = (Rot::Flip, FileKind::Wal);
                (*it == Fault::Rot { target: victim, rot, file }).then_some(at)
            });
            assert!(crashes_at < damaged_at && damaged_at < restarts_at);
            assert!(scenario.plan.ops.iter().any(|op| op.at < crashes_at));
            // The application fills half of a large value with zeroes if its size is even.
            let fits = |op: &ClientOp| op.kind == OpKind::Put && 4_000 <= op.size;
            assert!(scenario.plan.ops.iter().all(|op| fits(&op.what) && op.what.size % 2 == 0));
        }
        let none = draw(false, |it, rng, at, lines| it.damaged_last_batch(rng, at, lines));
        assert!(none.iter().all(|it| it.plan.faults.is_empty() && it.plan.ops.is_empty()));
    }

    #[test]
    fn a_power_failure_stops_all_machines_after_a_burst() {
        for scenario in draw(true, |it, rng, at, lines| it.power_failure(rng, at, lines)) {
            let mut crashed = Vec::new();
            let (mut last, mut first_back) = (Duration::ZERO, Duration::MAX);
            for Timed { at, what } in &scenario.plan.faults {
                let Fault::Crash { target: Target::Machine(machine), down, loss, .. } = what else {
                    panic!("{what}")
                };
                assert_eq!(*loss, CrashLoss::Some);
                crashed.push(*machine);
                (last, first_back) = (last.max(*at), first_back.min(*at + *down));
            }
            crashed.sort_unstable();
            assert_eq!(crashed, scenario.plan.machines().collect::<Vec<_>>());
            assert!(last < first_back);
            let before = scenario.plan.faults[0].at;
            assert!(
                scenario.plan.ops.iter().all(|op| op.at < before && op.what.kind == OpKind::Put)
            );
            assert!(!scenario.plan.ops.is_empty());
        }
    }

    #[test]
    fn scenarios_damage_only_the_allowed_disks() {
        let rot_targets = |damages| {
            let plan = Plan { voters: 3, learners: 0, ..generate(1) };
            let scenarios =
                Scenarios { plan: &plan, damageable: [DAMAGEABLE].into_iter().collect(), damages };
            let lines = scenarios.draw(&mut Rng::new(5), 200);
            assert!(lines.ops.len() > 200);
            let rots = lines.faults.into_iter().filter_map(|it| match it.what {
                Fault::Rot { target, .. } => Some(target),
                _ => None,
            });
            rots.collect::<Vec<Target>>()
        };
        assert!(rot_targets(false).is_empty());
        let rots = rot_targets(true);
        assert!(!rots.is_empty() && rots.iter().all(|it| *it == Target::Machine(Machine(1))));
    }
}
