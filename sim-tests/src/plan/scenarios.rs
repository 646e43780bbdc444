//! Scenarios: a few coordinated faults together with a burst of requests.
//!
//! Faults at random times seldom create the situations in which bugs show: a deposed leader that
//! still considers itself the leader, or a snapshot that is still being sent when a newer one is
//! taken. A scenario combines faults to create such a situation. The scenario's times are multiples
//! of the election timeout, and its clients send requests to all machines. In the *plan* (the
//! plan of one simulator run), a scenario consists of ordinary faults and requests.

use std::time::Duration;

use super::*;
use crate::rng::Rng;

/// Makes scenarios for a plan.
pub(super) struct ScenarioGenerator<'a> {
    pub(super) plan: &'a Plan,
    /// The machines whose disks the faults are allowed to damage.
    pub(super) damageable_machines: MachineSet,
    /// Whether the faults of this plan may damage any disk.
    pub(super) allows_damage: bool,
}

/// The faults and requests that scenarios add to a plan. Each is one line of the plan's text.
#[derive(Default)]
pub(super) struct PlanLines {
    pub(super) faults: Vec<Timed<Fault>>,
    pub(super) ops: Vec<Timed<ClientOp>>,
}

impl PlanLines {
    fn add_fault(&mut self, at: Duration, what: Fault) {
        self.faults.push(Timed { at, what });
    }
}

/// The number of the first client that scenarios use, and how many clients they use. Clients with
/// lower numbers send the plan's ordinary requests. Scenarios need many clients to fill the log of
/// a leader without a quorum: such a leader does not answer, and each client waits for its answer
/// before it sends the next request.
const FIRST_CLIENT: u8 = 16;
const CLIENT_COUNT: u8 = 24;

/// The first key that scenarios use. Each scenario client has a key of its own. Scenarios cause
/// many requests with an unknown outcome. If these all used one key, the linearizability checker
/// would have too many possible orders to try.
const FIRST_KEY: u16 = 64;

impl ScenarioGenerator<'_> {
    /// Makes this many scenarios, at random times of the fault phase (the part of a run in which
    /// faults are injected).
    pub(super) fn generate(&self, rng: &mut Rng, count: u64) -> PlanLines {
        let mut lines = PlanLines::default();
        for _ in 0..count {
            let at = rng.uniform_duration(Duration::from_secs(2), self.plan.fault_phase * 9 / 10);
            // With a single voter, prefer case 14 below, in which the spare machines join.
            let prefers_joins = self.plan.voters == 1 && 1 < self.plan.spares && rng.coin();
            match if prefers_joins { 14 } else { rng.below(16) } {
                14 | 15 => self.concurrent_membership_changes(rng, at, &mut lines),
                0..=2 => self.isolated_leader(rng, at, &mut lines),
                3 | 4 => self.paused_leader(rng, at, &mut lines),
                5 | 6 => self.lagging_follower(rng, at, &mut lines),
                7 => self.rapid_elections(rng, at, &mut lines),
                8 | 9 if self.allows_damage => self.damaged_last_batch(rng, at, &mut lines),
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
        let timeout = self.election_timeout();
        if rng.coin() {
            let duplicate_ppm = rng.range(0..900_000) as u32;
            let duplicate_delay_max = timeout * rng.range(1..6) as u32;
            // With long delays, entries sent before the cut may reach many nodes, while their
            // acknowledgements are lost.
            let delay_max =
                LinkQuality::GOOD.delay_max + rng.uniform_duration(Duration::ZERO, timeout / 6);
            let quality =
                LinkQuality { duplicate_ppm, duplicate_delay_max, delay_max, ..LinkQuality::GOOD };
            let (starts_at, lasts) = (at.saturating_sub(timeout * 4), timeout * 8);
            lines.add_fault(starts_at, Fault::Links { links: Links::All, quality, lasts });
        }
        let variant = rng.below(4);
        let lasts = match variant {
            0 => rng.uniform_duration(timeout * 3 / 2, timeout * 3),
            _ => rng.uniform_duration(timeout, timeout * 4),
        };
        if rng.below(3) == 0 {
            // Slow down the old leader's disk, so that some of its writes may still be unsynced at
            // the end of the cut. The new leader then makes it truncate entries of those writes.
            let (target, extra_delay) = (Target::Leader, rng.uniform_duration(timeout / 4, lasts));
            lines.add_fault(at, Fault::SlowDisk { target, extra_delay, lasts });
        }
        let links = Links::Around(Target::Leader);
        lines.add_fault(at, Fault::Cut { links, lasts, flap_interval: Duration::ZERO });
        match variant {
            // Only the log of the old leader grows, so it becomes the longest.
            0 => {
                self.add_burst(rng, (at, timeout / 2), timeout / 240, (100, timeout / 8), lines);
                // The new leader crashes just before the cut ends, so the old one never hears from
                // it.
                let (target, down) = (Target::Leader, timeout * rng.range(3..7) as u32);
                let crashes_at = at + lasts - Duration::from_millis(1);
                let loss = CrashLoss::RandomSectors;
                lines.add_fault(crashes_at, Fault::Crash { target, down, after_disk_ops: 0, loss });
            }
            // When the cut ends, the new leader has a snapshot that covers the log indexes of the
            // old leader's pending requests.
            1 => {
                let starts_at = at.saturating_sub(timeout / 2);
                self.add_burst(
                    rng,
                    (starts_at, lasts),
                    timeout / 40,
                    (90, Duration::from_secs(5)),
                    lines,
                );
                self.request_snapshots(rng, at + lasts * 3 / 4, lines);
                self.request_snapshots(rng, at + lasts, lines);
            }
            2 => self.add_burst(rng, (at, lasts), timeout / 40, (60, timeout * 3), lines),
            // Many reads and few writes.
            _ => {
                self.add_burst(
                    rng,
                    (at + timeout, timeout),
                    timeout / 100,
                    (25, timeout * 3),
                    lines,
                );
            }
        }
    }

    /// Either several nodes join at once, or the leader is removed. Then the leader crashes while
    /// only some nodes know of the change. A bug could now lead to two leaders: if the old and new
    /// sets of voters differ by more than one node, their majorities need not overlap.
    fn concurrent_membership_changes(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let timeout = self.election_timeout();
        if rng.below(3) == 0 {
            let (target, change) = (Target::Leader, MembershipAction::Remove);
            lines.add_fault(at, Fault::Membership { target, change });
        } else {
            for spare in self.plan.clusters().flat_map(|it| self.plan.spares_of(it)) {
                let (target, change) = (Target::Machine(spare), MembershipAction::Join);
                lines.add_fault(at, Fault::Membership { target, change });
            }
        }
        for _ in 0..rng.range(1..4) {
            let effect = TriggeredFault::Crash {
                down: timeout * rng.range(1..6) as u32,
                after_disk_ops: (rng.below(2) * rng.below(8)) as u8,
                loss: CrashLoss::RandomSectors,
            };
            let (target, moment) = (Target::Leader, Moment::ChangingVoters);
            let armed_at = at + rng.uniform_duration(Duration::ZERO, timeout * 6);
            lines.add_fault(
                armed_at,
                Fault::Triggered { target, moment, lasts: timeout * 12, effect },
            );
        }
        self.add_burst(rng, (at, timeout * 12), timeout / 20, (90, timeout * 3), lines);
    }

    /// The leader is paused while links are slow, and then cut off. After the pause it processes
    /// old answers of its followers together with newer requests.
    fn paused_leader(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let (timeout, heartbeat) = (self.election_timeout(), self.plan.settings.heartbeat);
        let delay_min = rng.uniform_duration(Duration::from_micros(50), heartbeat / 4);
        let delay_max = delay_min + rng.uniform_duration(Duration::from_micros(100), heartbeat);
        let quality = LinkQuality { delay_min, delay_max, ..LinkQuality::GOOD };
        let lasts = timeout * 6;
        lines.add_fault(
            at.saturating_sub(timeout),
            Fault::Links { links: Links::All, quality, lasts },
        );
        let lasts = rng.uniform_duration(timeout * 2, timeout * 4);
        let target = Target::Leader;
        lines.add_fault(at, Fault::Pause { target, lasts });
        let links = Links::Around(target);
        let cut_at = at + delay_max;
        lines.add_fault(cut_at, Fault::Cut { links, lasts, flap_interval: Duration::ZERO });
        self.add_burst(
            rng,
            (at + timeout, lasts - timeout),
            timeout / 60,
            (40, timeout * 3),
            lines,
        );
    }

    /// A follower is cut off until it needs a snapshot. While the snapshot is sent to it, newer
    /// snapshots are taken, the leader changes, and chunks of the snapshot are duplicated.
    fn lagging_follower(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let timeout = self.election_timeout();
        let damageable = self.pick_damageable(rng).filter(|_| rng.coin());
        let random_machine = Machine(rng.below(self.plan.machine_count().into()) as u8);
        let follower = Target::Machine(damageable.unwrap_or(random_machine));
        let lasts = timeout * rng.range(4..16) as u32;
        let links = Links::Around(follower);
        lines.add_fault(at, Fault::Cut { links, lasts, flap_interval: Duration::ZERO });
        self.add_burst(rng, (at, lasts), timeout / 20, (90, timeout * 3), lines);
        self.request_snapshots(rng, at + lasts * 3 / 4, lines);
        self.request_snapshots(rng, at + lasts * 7 / 8, lines);
        let reconnects_at = at + lasts;
        let quality = LinkQuality {
            duplicate_ppm: rng.range(100_000..900_000) as u32,
            duplicate_delay_max: rng.log_uniform_duration(timeout, Duration::from_secs(60)),
            delay_max: rng.log_uniform_duration(Duration::from_millis(1), timeout / 4),
            ..LinkQuality::GOOD
        };
        lines.add_fault(
            reconnects_at,
            Fault::Links { links: Links::All, quality, lasts: timeout * 4 },
        );
        match rng.below(4) {
            // The follower's disk has space for the log, but not for the snapshot.
            0 => {
                let (exempt_file_kind, lasts) = (Some(FileKind::Wal), timeout * 4);
                lines.add_fault(
                    reconnects_at,
                    Fault::FullDisk { target: follower, exempt_file_kind, lasts },
                );
            }
            // The follower's disk hangs when the first chunks arrive.
            1 => {
                let extra_delay = rng.uniform_duration(timeout, timeout * 12);
                lines.add_fault(
                    reconnects_at,
                    Fault::SlowDisk { target: follower, extra_delay, lasts: timeout * 3 },
                );
            }
            _ => {}
        }
        if rng.below(3) == 0 {
            // A byzantine (misbehaving) peer sends corrupt chunks between the leader's chunks.
            lines.add_fault(
                reconnects_at,
                Fault::ByzantinePeer { target: follower, lasts: timeout * 3 },
            );
        }
        self.add_burst(rng, (reconnects_at, timeout * 3), timeout / 20, (90, timeout * 3), lines);
        for _ in 0..rng.below(4) {
            let fault_at =
                reconnects_at + rng.log_uniform_duration(Duration::from_millis(1), timeout * 2);
            match rng.below(3) {
                0 => {
                    lines.add_fault(fault_at, Fault::Transfer { target: Target::Leader, to: None })
                }
                1 => self.request_snapshots(rng, fault_at, lines),
                _ => {
                    let (target, down) = (Target::Leader, timeout * rng.range(1..4) as u32);
                    let (after_disk_ops, loss) = (rng.below(4) as u8, CrashLoss::RandomSectors);
                    lines.add_fault(fault_at, Fault::Crash { target, down, after_disk_ops, loss });
                }
            }
        }
        if damageable.is_some() {
            // The snapshot that the follower has just received is damaged. Only an older snapshot
            // is left intact.
            let damaged_at = reconnects_at + rng.uniform_duration(timeout / 2, timeout * 4);
            let (rot, file) = (BitRot::Flip, FileKind::Snapshot);
            lines.add_fault(damaged_at, Fault::Rot { target: follower, rot, file });
            let (down, loss) = (Duration::from_millis(50), CrashLoss::Nothing);
            lines.add_fault(
                damaged_at,
                Fault::Crash { target: follower, down, after_disk_ops: 0, loss },
            );
        }
    }

    /// Elections follow each other quickly, and old answers arrive in new terms.
    fn rapid_elections(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let timeout = self.election_timeout();
        let round_count = rng.range(2..6) as u32;
        let quality = LinkQuality {
            duplicate_ppm: rng.range(300_000..900_000) as u32,
            duplicate_delay_max: timeout * rng.range(1..8) as u32,
            ..LinkQuality::GOOD
        };
        let lasts = timeout * 3 * round_count;
        lines.add_fault(at, Fault::Links { links: Links::All, quality, lasts });
        self.add_burst(rng, (at, lasts), timeout / 20, (70, timeout * 3), lines);
        for round in 1..round_count {
            let round_at = at + timeout * 3 * round;
            match rng.below(3) {
                0 => {
                    lines.add_fault(round_at, Fault::Transfer { target: Target::Leader, to: None })
                }
                1 => {
                    let (links, lasts) = (Links::Around(Target::Leader), timeout * 2);
                    lines.add_fault(
                        round_at,
                        Fault::Cut { links, lasts, flap_interval: Duration::ZERO },
                    );
                }
                _ => {
                    let (target, down) = (Target::Leader, timeout / 2);
                    let (after_disk_ops, loss) = (rng.below(4) as u8, CrashLoss::RandomSectors);
                    lines.add_fault(round_at, Fault::Crash { target, down, after_disk_ops, loss });
                }
            }
        }
    }

    /// A node syncs a batch of large values with many zeroes, and crashes. That batch is then
    /// damaged before the next start. A sector of zeroes looks as if it was never written, so
    /// recovery could mistake the damage for a torn write (a write that the crash interrupted).
    fn damaged_last_batch(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let Some(victim) = self.pick_damageable(rng) else { return };
        let mut put_at = at;
        while put_at < at + Duration::from_millis(60) {
            let number = rng.below(CLIENT_COUNT.into());
            let (client, key) = (FIRST_CLIENT + number as u8, FIRST_KEY + number as u16);
            let (kind, via) = (OpKind::Put, None);
            // Choose an even size: the simulated application (`kv/app.rs`) then pads the value
            // alternately with 1 KiB of zeroes and 1 KiB of letters.
            let size = 2 * rng.range(2_000..15_000) as u32;
            let timeout = Duration::from_secs(1);
            let what = ClientOp { client, via, kind, key, size, timeout };
            lines.ops.push(Timed { at: put_at, what });
            put_at += Duration::from_millis(3);
        }
        let target = Target::Machine(victim);
        let crashes_at =
            at + rng.uniform_duration(Duration::from_millis(10), Duration::from_millis(60));
        let (down, loss) = (Duration::from_secs(1), CrashLoss::Nothing);
        lines.add_fault(crashes_at, Fault::Crash { target, down, after_disk_ops: 0, loss });
        let (rot, file) = (BitRot::Flip, FileKind::Wal);
        lines.add_fault(crashes_at + down / 2, Fault::Rot { target, rot, file });
    }

    /// All disks become so slow that a vote may take longer than an election timeout. Then the
    /// leader is cut off, perhaps with several of its writes under way on each disk.
    fn slow_disks(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let timeout = self.election_timeout();
        let extra_delay =
            rng.log_uniform_duration(Duration::from_millis(300), Duration::from_secs(2));
        let lasts = extra_delay * rng.range(5..20) as u32;
        for machine in self.plan.machines() {
            lines.add_fault(
                at,
                Fault::SlowDisk { target: Target::Machine(machine), extra_delay, lasts },
            );
        }
        self.add_burst(
            rng,
            (at, lasts.min(timeout * 8)),
            timeout / 20,
            (90, extra_delay * 4),
            lines,
        );
        let (links, lasts) = (Links::Around(Target::Leader), timeout * 3);
        lines.add_fault(
            at + extra_delay * 3 / 2,
            Fault::Cut { links, lasts, flap_interval: Duration::ZERO },
        );
    }

    /// All machines lose power while clients send many writes.
    fn power_failure(&self, rng: &mut Rng, at: Duration, lines: &mut PlanLines) {
        let timeout = self.election_timeout();
        let burst_length =
            rng.log_uniform_duration(Duration::from_millis(2), Duration::from_millis(60));
        self.add_burst(rng, (at, burst_length), burst_length / 60, (100, timeout * 3), lines);
        for machine in self.plan.machines() {
            let (target, down) =
                (Target::Machine(machine), rng.uniform_duration(timeout / 8, timeout));
            let (after_disk_ops, loss) = (rng.range(1..4) as u8, CrashLoss::RandomSectors);
            let at =
                at + burst_length + rng.uniform_duration(Duration::ZERO, Duration::from_millis(2));
            lines.add_fault(at, Fault::Crash { target, down, after_disk_ops, loss });
        }
    }

    /// Adds a burst of requests from many clients to all machines. `mean_interval` is the mean time
    /// between requests, and `write_percent` is the percentage of writes. Each request has a random
    /// timeout up to `timeout_max`.
    fn add_burst(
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
            let number = rng.below(CLIENT_COUNT.into()) as u8;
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
            let at = at + rng.uniform_duration(Duration::ZERO, self.election_timeout() / 4);
            lines.add_fault(at, Fault::Snapshot { target: Target::Machine(machine) });
        }
    }

    /// The minimum election timeout, which is the unit of time in scenarios.
    fn election_timeout(&self) -> Duration {
        self.plan.settings.election_timeout_min
    }

    /// A machine whose disk may be damaged, if this plan damages disks at all.
    fn pick_damageable(&self, rng: &mut Rng) -> Option<Machine> {
        if self.allows_damage { self.damageable_machines.pick(rng) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::generate;

    /// A plan that has only one scenario, which begins at `at`.
    struct GeneratedScenario {
        at: Duration,
        election_timeout: Duration,
        plan: Plan,
    }

    impl GeneratedScenario {
        fn select_faults<T>(&self, select: impl Fn(Duration, &Fault) -> Option<T>) -> Vec<T> {
            self.plan.faults.iter().filter_map(|it| select(it.at, &it.what)).collect()
        }

        /// Like `select_faults`, but asserts that `select` matches exactly one fault.
        fn select_one_fault<T>(&self, select: impl Fn(Duration, &Fault) -> Option<T>) -> T {
            let mut selected = self.select_faults(select);
            assert_eq!(selected.len(), 1, "{}", self.plan);
            selected.remove(0)
        }

        /// Start, end and target of each cut.
        fn cuts(&self) -> Vec<(Duration, Duration, Target)> {
            self.select_faults(|at, it| match it {
                Fault::Cut { links: Links::Around(target), lasts, .. } => {
                    Some((at, at + *lasts, *target))
                }
                _ => None,
            })
        }
    }

    const DAMAGEABLE: Machine = Machine(1);

    type AddScenario = fn(&ScenarioGenerator<'_>, &mut Rng, Duration, &mut PlanLines);

    /// Generates many plans with three or more voters, and replaces the faults and requests of each
    /// with one scenario. Only the disk of `DAMAGEABLE` may be damaged. Asserts that each plan is
    /// valid and uses only the clients that are reserved for scenarios.
    fn generate_scenarios(
        allows_damage: bool,
        add_scenario: AddScenario,
    ) -> Vec<GeneratedScenario> {
        let plans = (0..90).map(generate).filter(|plan| 3 <= plan.voters);
        let generated = plans.map(|plan| {
            let mut plan = Plan { faults: Vec::new(), ops: Vec::new(), ..plan };
            let (at, mut lines) = (plan.fault_phase / 2, PlanLines::default());
            let generator = ScenarioGenerator {
                plan: &plan,
                damageable_machines: [DAMAGEABLE].into_iter().collect(),
                allows_damage,
            };
            add_scenario(&generator, &mut Rng::new(plan.seed), at, &mut lines);
            let election_timeout = generator.election_timeout();
            lines.faults.sort_by_key(|it| it.at);
            lines.ops.sort_by_key(|it| it.at);
            (plan.faults, plan.ops) = (lines.faults, lines.ops);
            assert_eq!(plan.to_string().parse().as_ref(), Ok(&plan));
            assert_eq!(plan.validation_error(), None);
            for Timed { what, .. } in &plan.ops {
                let number = what.client.checked_sub(FIRST_CLIENT).expect("a client of scenarios");
                assert!(number < CLIENT_COUNT && what.key == FIRST_KEY + u16::from(number));
                assert!(what.via.is_none_or(|via| via.0 < plan.machine_count()));
            }
            GeneratedScenario { at, election_timeout, plan }
        });
        let generated: Vec<GeneratedScenario> = generated.collect();
        assert!(30 < generated.len());
        generated
    }

    #[test]
    fn an_isolated_leader_still_gets_requests() {
        for scenario in
            generate_scenarios(true, |it, rng, at, lines| it.isolated_leader(rng, at, lines))
        {
            let cuts = scenario.cuts();
            let &[(from, until, target)] = &cuts[..] else { panic!("{cuts:?}") };
            assert_eq!((from, target), (scenario.at, Target::Leader));
            assert!(scenario.election_timeout <= until - from, "long enough for an election");
            let ops_during_cut =
                scenario.plan.ops.iter().filter(|op| (from..until).contains(&op.at));
            assert!(0 < ops_during_cut.count());
        }
    }

    #[test]
    fn a_leader_is_paused_before_it_is_cut_off() {
        for scenario in
            generate_scenarios(true, |it, rng, at, lines| it.paused_leader(rng, at, lines))
        {
            let (paused_at, resumes_at) = scenario.select_one_fault(|at, it| match it {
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
        for allows_damage in [true, false] {
            let mut rot_count = 0;
            for scenario in generate_scenarios(allows_damage, |it, rng, at, lines| {
                it.lagging_follower(rng, at, lines)
            }) {
                let (from, until, target) = scenario.cuts()[0];
                assert!(from == scenario.at && scenario.election_timeout * 4 <= until - from);
                for machine in scenario.plan.machines() {
                    let snapshot_requests = scenario.select_faults(|at, it| {
                        let is_of_machine =
                            *it == Fault::Snapshot { target: Target::Machine(machine) };
                        (is_of_machine && from < at && at < until).then_some(())
                    });
                    assert_eq!(snapshot_requests.len(), 2);
                }
                let rots = scenario.select_faults(|at, it| match it {
                    Fault::Rot { target, .. } => Some((at, *target)),
                    _ => None,
                });
                for (at, rot_target) in rots {
                    assert!(
                        rot_target == target
                            && rot_target == Target::Machine(Machine(1))
                            && until < at
                    );
                    rot_count += 1;
                }
            }
            assert_eq!(0 < rot_count, allows_damage);
        }
    }

    #[test]
    fn leaders_change_while_messages_are_duplicated() {
        for scenario in
            generate_scenarios(true, |it, rng, at, lines| it.rapid_elections(rng, at, lines))
        {
            let until = scenario.select_one_fault(|at, it| match it {
                Fault::Links { links: Links::All, quality, lasts } => {
                    assert!(
                        300_000 <= quality.duplicate_ppm
                            && scenario.election_timeout <= quality.duplicate_delay_max
                    );
                    Some(at + *lasts)
                }
                _ => None,
            });
            let leader_changes = scenario.select_faults(|at, it| match it {
                Fault::Transfer { .. }
                | Fault::Cut { links: Links::Around(Target::Leader), .. }
                | Fault::Crash { target: Target::Leader, .. } => Some(at),
                _ => None,
            });
            assert!((1..5).contains(&leader_changes.len()));
            assert_eq!(leader_changes.len() + 1, scenario.plan.faults.len());
            assert!(leader_changes.iter().all(|at| scenario.at < *at && *at < until));
        }
    }

    #[test]
    fn the_last_batch_is_large_and_damaged_before_the_restart() {
        for scenario in
            generate_scenarios(true, |it, rng, at, lines| it.damaged_last_batch(rng, at, lines))
        {
            let victim = Target::Machine(Machine(1));
            let (crashes_at, restarts_at) = scenario.select_one_fault(|at, it| match it {
                Fault::Crash { target, down, loss: CrashLoss::Nothing, .. } => {
                    assert_eq!(*target, victim);
                    Some((at, at + *down))
                }
                _ => None,
            });
            let damaged_at = scenario.select_one_fault(|at, it| {
                let (rot, file) = (BitRot::Flip, FileKind::Wal);
                (*it == Fault::Rot { target: victim, rot, file }).then_some(at)
            });
            assert!(crashes_at < damaged_at && damaged_at < restarts_at);
            assert!(scenario.plan.ops.iter().any(|op| op.at < crashes_at));
            // The scenario needs values with many zeroes. The simulated application fills half of a
            // large value with zeroes if the value's size is even.
            let is_large_put = |op: &ClientOp| op.kind == OpKind::Put && 4_000 <= op.size;
            assert!(
                scenario.plan.ops.iter().all(|op| is_large_put(&op.what) && op.what.size % 2 == 0)
            );
        }
        let without_damage =
            generate_scenarios(false, |it, rng, at, lines| it.damaged_last_batch(rng, at, lines));
        assert!(
            without_damage.iter().all(|it| it.plan.faults.is_empty() && it.plan.ops.is_empty())
        );
    }

    #[test]
    fn a_power_failure_stops_all_machines_after_a_burst() {
        for scenario in
            generate_scenarios(true, |it, rng, at, lines| it.power_failure(rng, at, lines))
        {
            let mut crashed = Vec::new();
            let (mut last_crash_at, mut first_restart_at) = (Duration::ZERO, Duration::MAX);
            for Timed { at, what } in &scenario.plan.faults {
                let Fault::Crash { target: Target::Machine(machine), down, loss, .. } = what else {
                    panic!("{what}")
                };
                assert_eq!(*loss, CrashLoss::RandomSectors);
                crashed.push(*machine);
                (last_crash_at, first_restart_at) =
                    (last_crash_at.max(*at), first_restart_at.min(*at + *down));
            }
            crashed.sort_unstable();
            assert_eq!(crashed, scenario.plan.machines().collect::<Vec<_>>());
            assert!(last_crash_at < first_restart_at);
            let first_crash_at = scenario.plan.faults[0].at;
            assert!(
                scenario
                    .plan
                    .ops
                    .iter()
                    .all(|op| op.at < first_crash_at && op.what.kind == OpKind::Put)
            );
            assert!(!scenario.plan.ops.is_empty());
        }
    }

    #[test]
    fn scenarios_damage_only_the_allowed_disks() {
        let rot_targets = |allows_damage| {
            let plan = Plan { voters: 3, learners: 0, ..generate(1) };
            let generator = ScenarioGenerator {
                plan: &plan,
                damageable_machines: [DAMAGEABLE].into_iter().collect(),
                allows_damage,
            };
            let lines = generator.generate(&mut Rng::new(5), 200);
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
