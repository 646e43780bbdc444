//! Generates a plan from a seed.
//!
//! Faults are grouped into classes (network, disk, clock and so on), and each class is enabled in
//! half of the plans. One plan in eight has no class enabled, and one in eight has them all. Rates
//! and durations vary by orders of magnitude. In nine plans of ten, faults damage at most a
//! minority of a cluster's disks, so the cluster has to serve again after the faults. In the other
//! plans, faults can damage all disks.
//!
//! Each part of a plan is drawn from its own stream of random numbers, which is derived from the
//! seed and a name, such as "knobs" or "weather". The names are arbitrary labels. Do not change
//! them, or every seed would give a different plan.

use std::time::Duration;

use serde_json::json;

use super::app_drills::add_app_drills;
use super::damage::add_damage;
use super::generate_floor::add_floor;
use super::generate_levels::add_levels;
use super::generate_moves::add_moves;
use super::scenarios::{PlanLines, ScenarioGenerator};
use super::sequences::{add_cut_off_submitters, add_sequences};
use super::space::add_space_limits;
use super::user_code::add_user_code_faults;
use super::values::add_values;
use super::*;
use crate::rng::Rng;

/// One plan in this many has several clusters.
const SEVERAL_CLUSTERS_ONE_IN: u64 = 10;

/// The largest number of machines in a generated plan. The exception is a plan with four clusters,
/// which can have twelve machines, three per cluster.
const USUAL_MACHINES_MAX: u8 = 9;

/// A disk counts as slow if every sync takes at least this long.
pub(super) const SLOW_SYNC: Duration = Duration::from_millis(200);

/// The plan of [`generate()`], with what the key-value service can meet besides: programs, upgrades,
/// small disks, quotas, sequences of faults, values in files, more damage, and faults of the state
/// machine.
pub fn generate_for_service(seed: u64) -> Plan {
    let mut plan = generate(seed);
    if !add_floor(&mut plan) {
        add_levels(&mut plan);
    }
    add_space_limits(&mut plan);
    add_sequences(&mut plan);
    add_values(&mut plan);
    add_damage(&mut plan);
    add_user_code_faults(&mut plan);
    add_app_drills(&mut plan);
    plan
}

/// The plan of [`generate()`], with submitters that are cut off, and faults of the state machine.
pub fn generate_for_library(seed: u64) -> Plan {
    let mut plan = generate(seed);
    add_cut_off_submitters(&mut plan);
    add_user_code_faults(&mut plan);
    plan
}

/// Generates the plan for `seed`, with the faults that suit any application.
pub fn generate(seed: u64) -> Plan {
    let stream = |name| Rng::stream(seed, name, 0);
    let mut shape_rng = stream("shape");
    let voters = match shape_rng.below(16) {
        0 => 1,
        1 => 2,
        2..=9 => 3,
        10 | 11 => 4,
        12..=14 => 5,
        _ => 7,
    };
    let start = if shape_rng.coin() { Start::Formed } else { Start::Forming };
    let learners = match start {
        Start::Formed if voters < 6 && shape_rng.below(4) == 0 => 1 + shape_rng.below(2) as u8,
        _ => 0,
    };
    let fault_phase =
        shape_rng.log_uniform_duration(Duration::from_secs(60), Duration::from_secs(220));
    let recoverable = shape_rng.below(10) != 0;
    let classes = FaultClasses::draw(&mut stream("classes"));
    let mut plan =
        Plan { seed, voters, learners, start, fault_phase, recoverable, ..Plan::default() };
    let mut cluster_rng = stream("clusters");
    if cluster_rng.below(SEVERAL_CLUSTERS_ONE_IN) == 0 {
        plan.clusters = cluster_rng.range(2..u64::from(CLUSTERS_MAX) + 1) as u8;
        let cluster_size_max = (USUAL_MACHINES_MAX / plan.clusters).max(3);
        plan.voters = voters.min(cluster_size_max);
        plan.learners = learners.min(cluster_size_max - plan.voters);
        // Shorten the run: with more machines, and with keys that move between clusters, a second
        // takes several times as long to simulate.
        plan.fault_phase /= 2;
    }
    let mut member_rng = stream("members");
    if plan.clusters == 1 {
        let spares = member_rng.log_uniform(0, 7) as u8;
        plan.spares = spares.min(USUAL_MACHINES_MAX - plan.voters - plan.learners);
    }
    let mut drift_rng = stream("drift");
    let draw_drift =
        |_| if classes.clock { drift_rng.range(0..200_001) as i32 - 100_000 } else { 0 };
    plan.drift_ppm = plan.machines().map(draw_drift).collect();
    plan.settings = draw_settings(&mut stream("knobs"), classes.varied_settings);
    if 1 < plan.clusters {
        // The shard map has to fit into an entry of the log.
        plan.settings.entry_bytes_max = plan.settings.entry_bytes_max.max(8 << 10);
        // Moving keys between clusters adds many small log entries. With a snapshot every few
        // entries, the run would spend most of its time on snapshots.
        plan.settings.snapshot_entries = plan.settings.snapshot_entries.max(20);
    }
    plan.alternate_limits = draw_alternate_limits(&mut stream("other limits"), &plan);
    plan.disk = draw_disk_latency(&mut stream("pace"));
    plan.encrypted = stream("encryption").below(4) == 0;
    plan.ops = draw_client_ops(&mut stream("ops"), plan.fault_phase, plan.machine_count());
    if SLOW_SYNC <= plan.disk.sync_min {
        // Give clients longer timeouts on slow disks, or most requests would time out.
        plan.ops.iter_mut().for_each(|op| op.what.timeout += plan.disk.sync_max * 6);
        // Raise tiny limits: at a few bytes per sync, a follower would need minutes to catch up.
        let Settings { append_bytes_max, inflight_bytes_max, chunk_bytes, .. } = &mut plan.settings;
        let alternate_limits = plan.alternate_limits.iter_mut().flat_map(|it| {
            [&mut it.append_bytes_max, &mut it.inflight_bytes_max, &mut it.chunk_bytes]
        });
        let all_limits =
            [append_bytes_max, inflight_bytes_max, chunk_bytes].into_iter().chain(alternate_limits);
        all_limits.for_each(|bytes| *bytes = (*bytes).max(16 << 10));
    }
    let damageable_machines = draw_damageable_machines(&mut stream("budget"), &plan);
    plan.faults = draw_faults(&plan, &classes, damageable_machines);

    let mut scenario_rng = stream("scenes");
    let scenario_count = if classes.scenarios { scenario_rng.log_uniform(1, 8) } else { 0 };
    let scenario_generator =
        ScenarioGenerator { plan: &plan, damageable_machines, allows_damage: classes.damage };
    let PlanLines { faults, ops } = scenario_generator.generate(&mut scenario_rng, scenario_count);
    plan.faults.extend(faults);
    plan.ops.extend(ops);
    plan.ops.sort_by_key(|op| op.at);
    let has_links = 1 < plan.machine_count();
    plan.faults.retain(|fault| !matches!(fault.what, Fault::Reset { .. }) || has_links);
    plan.faults.sort_by_key(|fault| fault.at);
    if 1 < plan.clusters {
        spread_leader_faults_over_clusters(&mut plan, &mut cluster_rng);
        add_moves(&mut plan);
    }
    plan
}

/// Replaces the target `leader` of each fault by the leader of a random cluster.
fn spread_leader_faults_over_clusters(plan: &mut Plan, rng: &mut Rng) {
    let clusters: Vec<Cluster> = plan.clusters().collect();
    for fault in &mut plan.faults {
        fault.what = fault.what.with_edited_values(|value| {
            if value == "leader" {
                *value = json!({ "leader-of": rng.pick(&clusters) });
            }
        });
    }
}

/// Generates the independent faults of each enabled class. `scenarios.rs` adds combined faults.
fn draw_faults<'a>(
    plan: &'a Plan,
    classes: &FaultClasses,
    damageable: MachineSet,
) -> Vec<Timed<Fault>> {
    let maker = FaultMaker { machine_count: plan.machine_count(), plan, damageable };
    let draw_group = |name, is_enabled, make: fn(&FaultMaker<'a>, &mut Rng) -> Fault, count_max| {
        let mut rng = Rng::stream(plan.seed, name, 0);
        let count = if is_enabled { rng.log_uniform(1, count_max) } else { 0 };
        let mut draw_fault = |_| {
            let at = rng.uniform_duration(Duration::from_millis(1), plan.fault_phase);
            Timed { at, what: make(&maker, &mut rng) }
        };
        (0..count).map(&mut draw_fault).collect::<Vec<_>>()
    };
    // A triggered fault waits from its start time until a certain moment, such as a vote.
    // Nodes form their cluster at the start of the run, so a fault that waits for the formation
    // has to start very early.
    let mut triggered = draw_group("ambushes", classes.process, FaultMaker::triggered_fault, 20);
    for fault in triggered.iter_mut().filter(|_| plan.start == Start::Forming) {
        if let Fault::Triggered { moment: Moment::Forming, .. } = fault.what {
            fault.at /= 1_000;
        }
    }
    // A wrong list of peers matters most while nodes form a cluster, so move the faults that
    // fall in the first half of the fault phase to the very beginning of the run.
    let has_wrong_lists =
        classes.operators && plan.start == Start::Forming && 2 < plan.voters + plan.learners;
    let mut peer_list_faults =
        draw_group("spellings", has_wrong_lists, FaultMaker::wrong_peer_list, 4);
    for fault in peer_list_faults.iter_mut().filter(|it| it.at < plan.fault_phase / 2) {
        fault.at /= 40;
    }
    [
        draw_group("weather", classes.network, FaultMaker::link_quality_fault, 20),
        draw_group("cuts", classes.link_cuts, FaultMaker::cut_fault, 25),
        draw_group("crashes", classes.process, FaultMaker::process_fault, 40),
        draw_group("disks", classes.disk, FaultMaker::disk_fault, 12),
        draw_group("clocks", classes.clock, FaultMaker::clock_fault, 8),
        draw_group("clients", classes.clients, FaultMaker::lost_answers, 6),
        draw_group("operators", classes.operators, FaultMaker::operator_fault, 15),
        triggered,
        draw_group("rotting", classes.damage, FaultMaker::damage_while_sending, 3),
        draw_group("strangers", classes.network, FaultMaker::foreign_peer, 2),
        draw_group("liars", classes.network, FaultMaker::byzantine_peer, 4),
        draw_group("wrong files", classes.operators, FaultMaker::wrong_file, 6),
        peer_list_faults,
        // Memberships change in all plans, even in those without faults.
        draw_group("memberships", true, FaultMaker::membership_fault, 16),
        draw_group("damage", classes.damage, FaultMaker::damage_fault, 3),
    ]
    .concat()
}

/// Which classes of faults are enabled. `draw_faults` shows which faults belong to each class.
struct FaultClasses {
    network: bool,
    link_cuts: bool,
    process: bool,
    disk: bool,
    damage: bool,
    clock: bool,
    clients: bool,
    operators: bool,
    /// Whether nearly all settings of the nodes are random, instead of mostly the defaults.
    varied_settings: bool,
    /// Whether the plan has combinations of faults from `scenarios.rs`.
    scenarios: bool,
}

impl FaultClasses {
    fn draw(rng: &mut Rng) -> FaultClasses {
        let same_for_all = match rng.below(8) {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        };
        let mut draw_is_enabled = || {
            let coin = rng.coin();
            same_for_all.unwrap_or(coin)
        };
        FaultClasses {
            network: draw_is_enabled(),
            link_cuts: draw_is_enabled(),
            process: draw_is_enabled(),
            disk: draw_is_enabled(),
            damage: draw_is_enabled(),
            clock: draw_is_enabled(),
            clients: draw_is_enabled(),
            operators: draw_is_enabled(),
            varied_settings: draw_is_enabled(),
            scenarios: draw_is_enabled(),
        }
    }
}

/// Draws the settings of the nodes. Unless `is_varied` is set, most of them keep their defaults.
fn draw_settings(rng: &mut Rng, is_varied: bool) -> Settings {
    let election_timeout_min =
        rng.log_uniform_duration(Duration::from_millis(200), Duration::from_millis(1200));
    let base = Settings {
        snapshot_entries: rng.log_uniform(20, 1_000),
        // Small enough that a snapshot takes several messages.
        chunk_bytes: rng.log_uniform(256, 64 << 10),
        ..Settings::default()
    };
    // In a third of the plans, the log is short and snapshots are sent in small chunks. Then a
    // follower that was away needs a snapshot, and the transfer takes many messages.
    let has_short_log = rng.below(3) == 0;
    if !is_varied && has_short_log {
        return Settings {
            snapshot_entries: rng.range(3..40),
            retained_bytes_min: 0,
            retained_bytes_max: if rng.below(2) == 0 { 0 } else { 4 << 10 },
            chunk_bytes: 256,
            ..base
        };
    }
    if !is_varied {
        return base;
    }
    let segment_bytes_first = 4096 * rng.log_uniform(4, 64);
    Settings {
        heartbeat: election_timeout_min / rng.range(3..8) as u32,
        election_timeout_min,
        append_bytes_max: rng.log_uniform(1, 1 << 20),
        inflight_bytes_max: rng.log_uniform(1, 8 << 20),
        uncommitted_bytes_max: rng.log_uniform(64, 256 << 20),
        entry_bytes_max: rng.log_uniform(256, 1 << 20),
        apply_bytes_max: rng.log_uniform(1, 4 << 20),
        reads_max: rng.log_uniform(1, 65_536),
        snapshot_bytes: rng.log_uniform(1 << 10, 64 << 20),
        snapshot_entries: rng.log_uniform(3, 1_000),
        retained_bytes_min: if has_short_log { 0 } else { rng.log_uniform(0, 1 << 20) },
        retained_bytes_max: if rng.below(2) == 0 { 0 } else { rng.log_uniform(1 << 10, 1 << 20) },
        chunk_bytes: if has_short_log { rng.range(64..1024) } else { rng.log_uniform(64, 1 << 20) },
        segment_bytes_first,
        segment_bytes_max: segment_bytes_first * rng.range(1..9),
        waiting_max: rng.log_uniform(4, 131_072),
    }
}

/// Draws another set of size limits, which every second machine uses. Returns `None` in three
/// plans of four.
fn draw_alternate_limits(rng: &mut Rng, plan: &Plan) -> Option<Limits> {
    let limits = Limits {
        append_bytes_max: rng.log_uniform(64, 1 << 20),
        inflight_bytes_max: rng.log_uniform(64, 8 << 20),
        // The shard map has to fit into an entry of the log.
        entry_bytes_max: rng.log_uniform(if plan.clusters == 1 { 256 } else { 8 << 10 }, 1 << 20),
        chunk_bytes: rng.log_uniform(256, 64 << 10),
    };
    (rng.below(4) == 0).then_some(limits)
}

/// Draws how long a sync takes. In one plan of ten, all disks are so slow that syncing a vote may
/// take longer than an election timeout.
fn draw_disk_latency(rng: &mut Rng) -> DiskLatency {
    let sync_min = rng.log_uniform_duration(Duration::from_micros(50), Duration::from_millis(5));
    let latency = DiskLatency { sync_min, sync_max: sync_min * rng.range(2..20) as u32 };
    if rng.below(10) == 0 {
        let sync_min = rng.log_uniform_duration(SLOW_SYNC, SLOW_SYNC * 5);
        return DiskLatency { sync_min, sync_max: sync_min * rng.range(2..7) as u32 / 2 };
    }
    latency
}

/// Generates client requests for the whole fault phase, 20 to 28 per second.
fn draw_client_ops(
    rng: &mut Rng,
    fault_phase: Duration,
    machine_count: u8,
) -> Vec<Timed<ClientOp>> {
    let client_count = rng.range(3..11);
    let key_count = rng.log_uniform(2, 40);
    let mean_interval = rng.uniform_duration(Duration::from_millis(36), Duration::from_millis(50));
    let has_large_values = rng.below(4) == 0;
    let write_percent = rng.range(30..80);
    let mut ops = Vec::new();
    let mut at = Duration::from_millis(200);
    while at < fault_phase {
        let kind = if rng.below(100) < write_percent {
            match rng.below(12) {
                0..=3 => OpKind::Put,
                5 | 6 => OpKind::Cas,
                7 => OpKind::PutNew,
                4 | 8 => OpKind::Transaction,
                9 | 10 => OpKind::Lease,
                _ => OpKind::Delete,
            }
        } else {
            match rng.below(12) {
                0 => OpKind::List,
                1 => OpKind::GetStale,
                _ => OpKind::Get,
            }
        };
        let size = if has_large_values && rng.below(50) == 0 {
            rng.range(1..20_000)
        } else {
            rng.range(1..64)
        };
        let timeout = rng.log_uniform_duration(Duration::from_millis(50), Duration::from_secs(5));
        let via = (rng.below(8) == 0).then(|| Machine(rng.below(machine_count.into()) as u8));
        let client = rng.below(client_count) as u8;
        let key = rng.below(key_count) as u16;
        let what = ClientOp { client, via, kind, key, size: size as u32, timeout };
        ops.push(Timed { at, what });
        at += rng.uniform_duration(Duration::ZERO, mean_interval * 2);
    }
    ops
}

/// The machines whose disks the faults are allowed to damage. If the cluster has to recover, these
/// are all learners plus a minority of the voters.
fn draw_damageable_machines(rng: &mut Rng, plan: &Plan) -> MachineSet {
    if !plan.recoverable {
        return plan.machines().collect();
    }
    let mut set = MachineSet::default();
    for cluster in plan.clusters() {
        let voters: Vec<Machine> = plan.initial_voters_of(cluster).collect();
        (0..(plan.voters - 1) / 2).for_each(|_| set.insert(*rng.pick(&voters)));
        plan.initial_learners_of(cluster).for_each(|learner| set.insert(learner));
    }
    set
}

/// Makes one fault at a time.
struct FaultMaker<'a> {
    plan: &'a Plan,
    machine_count: u8,
    /// The machines whose disks the faults are allowed to damage.
    damageable: MachineSet,
}

impl FaultMaker<'_> {
    fn random_machine(&self, rng: &mut Rng) -> Machine {
        Machine(rng.below(self.machine_count.into()) as u8)
    }

    fn random_target(&self, rng: &mut Rng) -> Target {
        match rng.below(5) {
            0 | 1 => Target::Leader,
            2 => Target::Follower(rng.below(self.machine_count.into()) as u8),
            _ => Target::Machine(self.random_machine(rng)),
        }
    }

    /// Draws the duration of a fault.
    fn fault_duration(&self, rng: &mut Rng) -> Duration {
        rng.log_uniform_duration(Duration::from_millis(50), self.plan.fault_phase / 4)
    }

    /// Draws how long a process stays down.
    fn downtime(&self, rng: &mut Rng) -> Duration {
        rng.log_uniform_duration(Duration::from_millis(10), Duration::from_secs(20))
    }

    fn random_links(&self, rng: &mut Rng) -> Links {
        match rng.below(10) {
            0 | 1 => Links::Around(self.random_target(rng)),
            2 => Links::Out(self.random_target(rng)),
            3 => Links::Into(self.random_target(rng)),
            4 => Links::OneWay(self.random_machine(rng), self.random_machine(rng)),
            5 | 6 => Links::Split(MachineSet::from_bits(rng.below(1 << self.machine_count) as u16)),
            7 => Links::AllExceptRing,
            8 => Links::Bridge(self.random_machine(rng)),
            _ => Links::All,
        }
    }

    fn link_quality_fault(&self, rng: &mut Rng) -> Fault {
        // Each probability is 0 half of the time.
        let mut draw_ppm =
            |ppm_max: u64| if rng.coin() { rng.log_uniform(0, ppm_max) as u32 } else { 0 };
        let (loss_ppm, duplicate_ppm) = (draw_ppm(300_000), draw_ppm(500_000));
        let (stall_ppm, corrupt_ppm) = (draw_ppm(20_000), draw_ppm(50_000));
        let delay_min =
            rng.log_uniform_duration(Duration::from_micros(50), Duration::from_millis(10));
        let delay_max =
            delay_min + rng.log_uniform_duration(Duration::ZERO, Duration::from_millis(90));
        let duplicate_delay_max =
            rng.log_uniform_duration(Duration::from_millis(1), Duration::from_secs(120));
        let mut quality = LinkQuality {
            loss_ppm,
            duplicate_ppm,
            duplicate_delay_max,
            delay_min,
            delay_max,
            stall_ppm,
            corrupt_ppm,
            ..LinkQuality::GOOD
        };
        if rng.below(4) == 0 {
            // Delay duplicates so long that they arrive in a later term, or after a restart.
            quality.duplicate_ppm = quality.duplicate_ppm.max(50_000);
            quality.duplicate_delay_max =
                rng.uniform_duration(self.plan.fault_phase / 4, self.plan.fault_phase * 2);
        }
        if rng.below(4) == 0 {
            // An intercontinental link: high latency and limited bandwidth.
            quality.delay_min =
                rng.uniform_duration(Duration::from_millis(25), Duration::from_millis(150));
            quality.delay_max = quality.delay_min * 5 / 4;
            quality.bytes_per_second = rng.log_uniform(5_000, 5_000_000);
            quality.queue_bytes_max = quality.bytes_per_second * rng.log_uniform(1, 50) / 10;
        }
        let links = if rng.coin() { Links::All } else { self.random_links(rng) };
        Fault::Links { links, quality, lasts: self.fault_duration(rng) }
    }

    fn cut_fault(&self, rng: &mut Rng) -> Fault {
        if rng.below(8) == 0 {
            return Fault::Reset { target: self.random_target(rng) };
        }
        let lasts = rng.log_uniform_duration(Duration::from_millis(50), self.plan.fault_phase / 8);
        let flap_interval = if rng.below(5) == 0 {
            rng.log_uniform_duration(Duration::from_millis(10), Duration::from_secs(1))
        } else {
            Duration::ZERO
        };
        Fault::Cut { links: self.random_links(rng), lasts, flap_interval }
    }

    fn process_fault(&self, rng: &mut Rng) -> Fault {
        let target = self.random_target(rng);
        match rng.below(12) {
            0 => Fault::Stop { target, down: self.downtime(rng) },
            1..=3 => {
                let lasts =
                    rng.log_uniform_duration(Duration::from_millis(10), Duration::from_secs(30));
                Fault::Pause { target, lasts }
            }
            4 => Fault::SecondProcess { target },
            _ => {
                let loss = if rng.coin() { CrashLoss::RandomSectors } else { CrashLoss::Nothing };
                let after_disk_ops = rng.log_uniform(0, 11) as u8;
                Fault::Crash { target, down: self.downtime(rng), after_disk_ops, loss }
            }
        }
    }

    fn disk_fault(&self, rng: &mut Rng) -> Fault {
        let target = self.random_target(rng);
        let ops_before_error = rng.log_uniform(0, 2_000) as u32;
        match rng.below(10) {
            0 => Fault::DiskError { target, error: DiskError::Read, after: ops_before_error / 20 },
            1 => Fault::DiskError { target, error: DiskError::Write, after: ops_before_error },
            2 => Fault::DiskError { target, error: DiskError::ShortWrite, after: ops_before_error },
            3 => Fault::DiskError { target, error: DiskError::Sync, after: ops_before_error },
            4..=6 => {
                let exempt_file_kind = match rng.below(4) {
                    0 | 1 => None,
                    2 => Some(FileKind::Wal),
                    _ => Some(FileKind::Snapshot),
                };
                Fault::FullDisk { target, exempt_file_kind, lasts: self.fault_duration(rng) }
            }
            _ => {
                let delay =
                    rng.log_uniform_duration(Duration::from_millis(1), Duration::from_secs(1));
                let delay = if rng.below(20) == 0 { delay * 60 } else { delay };
                let lasts =
                    rng.log_uniform_duration(Duration::from_millis(100), self.plan.fault_phase / 6);
                Fault::SlowDisk { target, extra_delay: delay, lasts }
            }
        }
    }

    fn clock_fault(&self, rng: &mut Rng) -> Fault {
        let target = self.random_target(rng);
        if rng.coin() {
            return Fault::Drift { target, ppm: rng.range(0..200_001) as i32 - 100_000 };
        }
        let delay = rng.log_uniform_duration(Duration::from_millis(1), Duration::from_secs(1));
        Fault::LateTimers { target, extra_delay: delay, lasts: self.fault_duration(rng) }
    }

    fn lost_answers(&self, rng: &mut Rng) -> Fault {
        Fault::LostAnswers { target: self.random_target(rng), lasts: self.fault_duration(rng) }
    }

    fn operator_fault(&self, rng: &mut Rng) -> Fault {
        if rng.coin() {
            return Fault::Snapshot { target: self.random_target(rng) };
        }
        Fault::Transfer { target: Target::Leader, to: rng.coin().then(|| self.random_machine(rng)) }
    }

    fn membership_fault(&self, rng: &mut Rng) -> Fault {
        let (target, change) = match rng.below(16) {
            0..=5 => (Target::Machine(self.random_machine(rng)), MembershipAction::Join),
            6 => (Target::Machine(self.random_machine(rng)), MembershipAction::JoinAsReadReplica),
            7 | 8 => (Target::Machine(self.random_machine(rng)), MembershipAction::Promote),
            9..=11 => (Target::Machine(self.random_machine(rng)), MembershipAction::Remove),
            12 | 13 => (Target::Leader, MembershipAction::Remove),
            _ => (self.random_target(rng), MembershipAction::Readdress),
        };
        Fault::Membership { target, change }
    }

    fn triggered_fault(&self, rng: &mut Rng) -> Fault {
        let moment = *rng.pick(&[
            Moment::Recovering,
            Moment::Forming,
            Moment::Campaigning,
            Moment::JustElected,
            Moment::Synced,
            Moment::Voting,
            Moment::Restoring,
            Moment::Snapshotting,
            Moment::Receiving,
            Moment::Sending,
            Moment::ChangingVoters,
        ]);
        let target = match moment {
            Moment::Synced if rng.coin() => Target::Follower(rng.below(8) as u8),
            Moment::JustElected | Moment::Synced | Moment::Sending | Moment::ChangingVoters => {
                Target::Leader
            }
            _ => Target::Machine(self.random_machine(rng)),
        };
        let lasts = rng.log_uniform_duration(Duration::from_secs(1), self.plan.fault_phase / 2);
        let loss = if rng.coin() { CrashLoss::RandomSectors } else { CrashLoss::Nothing };
        let effect = TriggeredFault::Crash {
            down: self.downtime(rng),
            after_disk_ops: rng.below(4) as u8,
            loss,
        };
        Fault::Triggered { target, moment, lasts, effect }
    }

    /// Makes a fault that damages a snapshot file which a leader has verified and is now sending.
    fn damage_while_sending(&self, rng: &mut Rng) -> Fault {
        let Some(victim) = self.damageable.pick(rng) else { return self.triggered_fault(rng) };
        let rot = *rng.pick(&[BitRot::Flip, BitRot::Zero, BitRot::Truncated]);
        let (target, moment) = (Target::Machine(victim), Moment::Sending);
        Fault::Triggered {
            target,
            moment,
            lasts: self.plan.fault_phase,
            effect: TriggeredFault::Rot(rot),
        }
    }

    fn foreign_peer(&self, rng: &mut Rng) -> Fault {
        Fault::ForeignPeer { target: self.random_target(rng), lasts: self.fault_duration(rng) }
    }

    fn byzantine_peer(&self, rng: &mut Rng) -> Fault {
        Fault::ByzantinePeer { target: self.random_target(rng), lasts: self.fault_duration(rng) }
    }

    /// Makes a fault that replaces one of a node's files with a wrong one. The original file is
    /// restored later, so this fault does not count as disk damage and is allowed on any machine.
    fn wrong_file(&self, rng: &mut Rng) -> Fault {
        let origin = match rng.below(8) {
            0 | 1 => WrongFileOrigin::Machine(self.random_machine(rng)),
            2 => WrongFileOrigin::AnotherCluster,
            3 => WrongFileOrigin::NewerProgram,
            _ => WrongFileOrigin::BuggyProgram,
        };
        let file = match rng.below(8) {
            0 | 1 => FileKind::Meta,
            2..=4 => FileKind::Snapshot,
            _ => FileKind::Wal,
        };
        let lasts = rng.log_uniform_duration(Duration::from_millis(100), Duration::from_secs(5));
        Fault::WrongFile { target: self.random_target(rng), file, origin, lasts }
    }

    fn wrong_peer_list(&self, rng: &mut Rng) -> Fault {
        let errors = [
            PeerListError::Missing,
            PeerListError::Unknown,
            PeerListError::Itself,
            PeerListError::Alias,
        ];
        let target = Target::Machine(self.random_machine(rng));
        let lasts = rng.log_uniform_duration(Duration::from_millis(100), Duration::from_secs(5));
        Fault::WrongPeerList { target, error: *rng.pick(&errors), lasts }
    }

    /// Makes a fault that damages or destroys synced data.
    fn damage_fault(&self, rng: &mut Rng) -> Fault {
        let Some(victim) = self.damageable.pick(rng) else {
            return Fault::Snapshot { target: self.random_target(rng) };
        };
        let target = Target::Machine(victim);
        match rng.below(10) {
            0 => Fault::Wipe { target, down: self.downtime(rng) },
            1 | 2 if !self.plan.recoverable && 1 < self.machine_count => {
                let other = Machine((victim.0 + 1) % self.machine_count);
                Fault::Swap { one: victim, other, lasts: self.fault_duration(rng) }
            }
            2 | 3 => {
                let (down, after_disk_ops) = (self.downtime(rng), rng.below(12) as u8);
                Fault::Crash { target, down, after_disk_ops, loss: CrashLoss::Garbage }
            }
            _ => {
                let rots = BitRot::ALL;
                let file = match rng.below(8) {
                    0 => FileKind::Meta,
                    1..=3 => FileKind::Snapshot,
                    _ => FileKind::Wal,
                };
                Fault::Rot { target, rot: *rng.pick(&rots), file }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_always_gives_the_same_plan() {
        assert_eq!(generate(3), generate(3));
        assert_ne!(generate(3), generate(4));
    }

    /// Half of the plans have three voters, and every class of faults occurs.
    #[test]
    fn plans_have_the_intended_mix() {
        let plans: Vec<Plan> = (0..400).map(generate).collect();
        let count_plans =
            |predicate: &dyn Fn(&Plan) -> bool| plans.iter().filter(|it| predicate(it)).count();
        assert!((150..250).contains(&count_plans(&|it| it.voters == 3)));
        assert!((20..70).contains(&count_plans(&|it| 1 < it.clusters)));
        assert!((20..70).contains(&count_plans(&|it| !it.recoverable)));
        assert!(5 < count_plans(&|it| (it.clusters, it.voters) == (4, 3)));
        let is_membership_change = |it: &Timed<Fault>| matches!(it.what, Fault::Membership { .. });
        assert!((20..120).contains(&count_plans(&|it| it.faults.iter().all(is_membership_change))));
        assert_eq!(count_plans(&|it| it.faults.iter().any(is_membership_change)), plans.len());
        let count_plans_with = |predicate: fn(&Fault) -> bool| {
            count_plans(&|it| it.faults.iter().any(|it| predicate(&it.what)))
        };
        assert!(100 < count_plans_with(|it| matches!(it, Fault::Links { .. })));
        assert!(100 < count_plans_with(|it| matches!(it, Fault::Cut { .. })));
        assert!(100 < count_plans_with(|it| matches!(it, Fault::Crash { .. })));
        assert!(50 < count_plans_with(|it| matches!(it, Fault::Rot { .. })));
        assert!(0 < count_plans_with(|it| matches!(it, Fault::Swap { .. })));
        assert!(0 < count_plans_with(|it| matches!(it, Fault::Wipe { .. })));
    }

    #[test]
    fn generated_plans_mix_the_kinds_of_upgrades() {
        let levels = Vec::from_iter((0..400).map(|seed| generate_for_service(seed).levels));
        let count = |holds: fn(&&LevelSettings) -> bool| levels.iter().filter(holds).count();
        assert!((110..190).contains(&count(|it| it.rises_at_once && !it.has_floor)));
        assert!((80..160).contains(&count(|it| it.finishes_at_end && !it.rises_at_once)));
        assert!((20..60).contains(&count(|it| it.has_floor && it.programs.is_empty())));
        assert!((50..100).contains(&count(|it| it.has_floor && !it.programs.is_empty())));
    }
}
