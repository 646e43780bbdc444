//! Generates a plan from a seed.
//!
//! Faults are grouped into classes (network, disk, clock and so on), and each class is enabled in
//! half of the plans. One plan in eight has no class enabled, and one in eight has them all. Rates
//! and durations vary by orders of magnitude. In nine plans of ten, faults damage at most a
//! minority of a cluster's disks, so the cluster has to serve again after the faults. In the other
//! plans, faults can damage all disks.
//!
//! The names of random streams must not change, or every seed would give a different plan. That is
//! why some streams are not named after the function that uses them ("knobs" for `settings`).

use std::time::Duration;

use serde_json::json;

use super::generate_moves::add_moves;
use super::scenarios::{PlanLines, Scenarios};
use super::*;
use crate::rng::Rng;

/// One plan in this many has several clusters.
const SEVERAL_CLUSTERS_ONE_IN: u64 = 10;

/// The largest number of machines in a generated plan. Only plans with four clusters can have more.
const USUAL_MACHINES_MAX: u8 = 9;

/// A disk counts as slow if every sync takes at least this long.
pub(super) const SLOW_SYNC: Duration = Duration::from_millis(200);

/// The plan of a seed.
pub fn generate(seed: u64) -> Plan {
    let stream = |name| Rng::stream(seed, name, 0);
    let mut shape = stream("shape");
    let voters = match shape.below(16) {
        0 => 1,
        1 => 2,
        2..=9 => 3,
        10 | 11 => 4,
        12..=14 => 5,
        _ => 7,
    };
    let start = if shape.coin() { Start::Formed } else { Start::Forming };
    let learners = match start {
        Start::Formed if voters < 6 && shape.below(4) == 0 => 1 + shape.below(2) as u8,
        _ => 0,
    };
    let fault_phase = shape.log_uniform_duration(Duration::from_secs(60), Duration::from_secs(220));
    let recoverable = shape.below(10) != 0;
    let classes = Classes::draw(&mut stream("classes"));
    let mut plan =
        Plan { seed, voters, learners, start, fault_phase, recoverable, ..Plan::default() };
    let mut cluster_rng = stream("clusters");
    if cluster_rng.below(SEVERAL_CLUSTERS_ONE_IN) == 0 {
        plan.clusters = cluster_rng.range(2..u64::from(CLUSTERS_MAX) + 1) as u8;
        let size = (USUAL_MACHINES_MAX / plan.clusters).max(3);
        plan.voters = voters.min(size);
        plan.learners = learners.min(size - plan.voters);
        // With more machines and with moves, a second takes several times as long to simulate.
        plan.fault_phase /= 2;
    }
    let mut members = stream("members");
    if plan.clusters == 1 {
        let spares = members.log_uniform(0, 7) as u8;
        plan.spares = spares.min(USUAL_MACHINES_MAX - plan.voters - plan.learners);
    }
    let mut drifts = stream("drift");
    let drift = |_| if classes.clock { drifts.range(0..200_001) as i32 - 100_000 } else { 0 };
    plan.drift_ppm = plan.machines().map(drift).collect();
    plan.settings = settings(&mut stream("knobs"), classes.settings);
    if 1 < plan.clusters {
        // The shard map has to fit into an entry of the log.
        plan.settings.entry_bytes_max = plan.settings.entry_bytes_max.max(8 << 10);
        // Moves add many small entries. Frequent snapshots would then dominate the run time.
        plan.settings.snapshot_entries = plan.settings.snapshot_entries.max(20);
    }
    plan.other_limits = other_limits(&mut stream("other limits"), &plan);
    plan.disk = disk_latency(&mut stream("pace"));
    plan.encrypted = stream("encryption").below(4) == 0;
    plan.ops = ops(&mut stream("ops"), plan.fault_phase, plan.machine_count());
    if SLOW_SYNC <= plan.disk.sync_min {
        // Give clients longer timeouts on slow disks, or most requests would time out.
        plan.ops.iter_mut().for_each(|op| op.what.timeout += plan.disk.sync_max * 6);
        // Raise tiny limits: at a few bytes per sync, a follower would need minutes to catch up.
        let Settings { append_bytes_max, inflight_bytes_max, chunk_bytes, .. } = &mut plan.settings;
        let limits = plan.other_limits.iter_mut().flat_map(|it| {
            [&mut it.append_bytes_max, &mut it.inflight_bytes_max, &mut it.chunk_bytes]
        });
        let all = [append_bytes_max, inflight_bytes_max, chunk_bytes].into_iter().chain(limits);
        all.for_each(|bytes| *bytes = (*bytes).max(16 << 10));
    }
    let damageable = damageable(&mut stream("budget"), &plan);
    plan.faults = faults(&plan, &classes, damageable);

    let mut scenarios = stream("scenes");
    let count = if classes.scenarios { scenarios.log_uniform(1, 8) } else { 0 };
    let maker = Scenarios { plan: &plan, damageable, damages: classes.damage };
    let PlanLines { faults, ops } = maker.draw(&mut scenarios, count);
    plan.faults.extend(faults);
    plan.ops.extend(ops);
    plan.ops.sort_by_key(|op| op.at);
    let has_links = 1 < plan.machine_count();
    plan.faults.retain(|fault| !matches!(fault.what, Fault::Reset { .. }) || has_links);
    plan.faults.sort_by_key(|fault| fault.at);
    if 1 < plan.clusters {
        spread_over_clusters(&mut plan, &mut cluster_rng);
        add_moves(&mut plan);
    }
    plan
}

/// Replaces the target `leader` of each fault by the leader of a random cluster.
fn spread_over_clusters(plan: &mut Plan, rng: &mut Rng) {
    let clusters: Vec<Cluster> = plan.clusters().collect();
    for fault in &mut plan.faults {
        fault.what = fault.what.edited(|value| {
            if value == "leader" {
                *value = json!({ "leader-of": rng.pick(&clusters) });
            }
        });
    }
}

/// Generates the independent faults of each enabled class. `scenarios.rs` adds combined faults.
fn faults<'a>(plan: &'a Plan, classes: &Classes, damageable: MachineSet) -> Vec<Timed<Fault>> {
    let maker = FaultMaker { machines: plan.machine_count(), plan, damageable };
    let make = |name, is_on, make: fn(&FaultMaker<'a>, &mut Rng) -> Fault, count_max| {
        let mut rng = Rng::stream(plan.seed, name, 0);
        let count = if is_on { rng.log_uniform(1, count_max) } else { 0 };
        let mut one = |_| {
            let at = rng.uniform_duration(Duration::from_millis(1), plan.fault_phase);
            Timed { at, what: make(&maker, &mut rng) }
        };
        (0..count).map(&mut one).collect::<Vec<_>>()
    };
    // A fault that waits for cluster formation has to begin early, or it would miss that moment.
    let mut triggered = make("ambushes", classes.process, FaultMaker::triggered, 20);
    for fault in triggered.iter_mut().filter(|_| plan.start == Start::Forming) {
        if let Fault::Triggered { moment: Moment::Forming, .. } = fault.what {
            fault.at /= 1_000;
        }
    }
    // A wrong list of peers matters most while nodes form a cluster, so about half of these faults
    // are moved to the beginning.
    let has_wrong_lists =
        classes.operators && plan.start == Start::Forming && 2 < plan.voters + plan.learners;
    let mut peer_lists = make("spellings", has_wrong_lists, FaultMaker::wrong_peer_list, 4);
    for fault in peer_lists.iter_mut().filter(|it| it.at < plan.fault_phase / 2) {
        fault.at /= 40;
    }
    [
        make("weather", classes.network, FaultMaker::links, 20),
        make("cuts", classes.cuts, FaultMaker::cut, 25),
        make("crashes", classes.process, FaultMaker::process, 40),
        make("disks", classes.disk, FaultMaker::disk, 12),
        make("clocks", classes.clock, FaultMaker::clock, 8),
        make("clients", classes.clients, FaultMaker::lost_answers, 6),
        make("operators", classes.operators, FaultMaker::operator, 15),
        triggered,
        make("rotting", classes.damage, FaultMaker::rot_while_sending, 3),
        make("strangers", classes.network, FaultMaker::foreign_peer, 2),
        make("liars", classes.network, FaultMaker::byzantine_peer, 4),
        make("wrong files", classes.operators, FaultMaker::wrong_file, 6),
        peer_lists,
        // Memberships change in all plans, even in those without faults.
        make("memberships", true, FaultMaker::membership, 16),
        make("damage", classes.damage, FaultMaker::damage, 3),
    ]
    .concat()
}

/// Which classes of faults are enabled.
struct Classes {
    network: bool,
    cuts: bool,
    process: bool,
    disk: bool,
    damage: bool,
    clock: bool,
    clients: bool,
    operators: bool,
    settings: bool,
    scenarios: bool,
}

impl Classes {
    fn draw(rng: &mut Rng) -> Classes {
        let all = match rng.below(8) {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        };
        let mut on = || {
            let coin = rng.coin();
            all.unwrap_or(coin)
        };
        Classes {
            network: on(),
            cuts: on(),
            process: on(),
            disk: on(),
            damage: on(),
            clock: on(),
            clients: on(),
            operators: on(),
            settings: on(),
            scenarios: on(),
        }
    }
}

/// Draws the settings of the nodes. Unless `is_varied` is set, most of them keep their defaults.
fn settings(rng: &mut Rng, is_varied: bool) -> Settings {
    let election_timeout_min =
        rng.log_uniform_duration(Duration::from_millis(200), Duration::from_millis(1200));
    let base = Settings {
        snapshot_entries: rng.log_uniform(20, 1_000),
        // Small enough that a snapshot takes several messages.
        chunk_bytes: rng.log_uniform(256, 64 << 10),
        ..Settings::default()
    };
    // In a third of the plans, the log is short and snapshots are sent in small chunks. Then a
    // follower that was away needs a snapshot in many messages.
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

/// In a quarter of the plans, half of the nodes have different size limits than the rest.
fn other_limits(rng: &mut Rng, plan: &Plan) -> Option<Limits> {
    let limits = Limits {
        append_bytes_max: rng.log_uniform(64, 1 << 20),
        inflight_bytes_max: rng.log_uniform(64, 8 << 20),
        // The shard map has to fit into an entry of the log.
        entry_bytes_max: rng.log_uniform(if plan.clusters == 1 { 256 } else { 8 << 10 }, 1 << 20),
        chunk_bytes: rng.log_uniform(256, 64 << 10),
    };
    (rng.below(4) == 0).then_some(limits)
}

/// In one plan of ten, all disks are so slow that a vote may take longer than an election timeout.
fn disk_latency(rng: &mut Rng) -> DiskLatency {
    let sync_min = rng.log_uniform_duration(Duration::from_micros(50), Duration::from_millis(5));
    let latency = DiskLatency { sync_min, sync_max: sync_min * rng.range(2..20) as u32 };
    if rng.below(10) == 0 {
        let sync_min = rng.log_uniform_duration(SLOW_SYNC, SLOW_SYNC * 5);
        return DiskLatency { sync_min, sync_max: sync_min * rng.range(2..7) as u32 / 2 };
    }
    latency
}

/// Generates client requests for the whole fault phase, 20 to 28 per second.
fn ops(rng: &mut Rng, fault_phase: Duration, machines: u8) -> Vec<Timed<ClientOp>> {
    let clients = rng.range(3..11);
    let keys = rng.log_uniform(2, 40);
    let mean_interval = rng.uniform_duration(Duration::from_millis(36), Duration::from_millis(50));
    let has_large_values = rng.below(4) == 0;
    let write_percent = rng.range(30..80);
    let mut ops = Vec::new();
    let mut at = Duration::from_millis(200);
    while at < fault_phase {
        let kind = if rng.below(100) < write_percent {
            match rng.below(12) {
                0..=4 => OpKind::Put,
                5 | 6 => OpKind::Cas,
                7 => OpKind::PutNew,
                8 => OpKind::Transaction,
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
        let via = (rng.below(8) == 0).then(|| Machine(rng.below(machines.into()) as u8));
        let client = rng.below(clients) as u8;
        let key = rng.below(keys) as u16;
        let what = ClientOp { client, via, kind, key, size: size as u32, timeout };
        ops.push(Timed { at, what });
        at += rng.uniform_duration(Duration::ZERO, mean_interval * 2);
    }
    ops
}

/// The machines whose disks the faults are allowed to damage. If the cluster has to recover, these
/// are all learners plus a minority of the voters.
fn damageable(rng: &mut Rng, plan: &Plan) -> MachineSet {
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
    machines: u8,
    /// The machines whose disks the faults are allowed to damage.
    damageable: MachineSet,
}

impl FaultMaker<'_> {
    fn machine(&self, rng: &mut Rng) -> Machine {
        Machine(rng.below(self.machines.into()) as u8)
    }

    fn target(&self, rng: &mut Rng) -> Target {
        match rng.below(5) {
            0 | 1 => Target::Leader,
            2 => Target::Follower(rng.below(self.machines.into()) as u8),
            _ => Target::Machine(self.machine(rng)),
        }
    }

    /// Draws the duration of a fault.
    fn lasts(&self, rng: &mut Rng) -> Duration {
        rng.log_uniform_duration(Duration::from_millis(50), self.plan.fault_phase / 4)
    }

    /// Draws how long a process stays down.
    fn down(&self, rng: &mut Rng) -> Duration {
        rng.log_uniform_duration(Duration::from_millis(10), Duration::from_secs(20))
    }

    fn some_links(&self, rng: &mut Rng) -> Links {
        match rng.below(10) {
            0 | 1 => Links::Around(self.target(rng)),
            2 => Links::Out(self.target(rng)),
            3 => Links::Into(self.target(rng)),
            4 => Links::From(self.machine(rng), self.machine(rng)),
            5 | 6 => Links::Split(MachineSet::from_bits(rng.below(1 << self.machines) as u16)),
            7 => Links::NotRing,
            8 => Links::Bridge(self.machine(rng)),
            _ => Links::All,
        }
    }

    fn links(&self, rng: &mut Rng) -> Fault {
        // Each probability is 0 half of the time.
        let mut chance = |ppm: u64| if rng.coin() { rng.log_uniform(0, ppm) as u32 } else { 0 };
        let (loss_ppm, duplicate_ppm) = (chance(300_000), chance(500_000));
        let (stall_ppm, corrupt_ppm) = (chance(20_000), chance(50_000));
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
        let links = if rng.coin() { Links::All } else { self.some_links(rng) };
        Fault::Links { links, quality, lasts: self.lasts(rng) }
    }

    fn cut(&self, rng: &mut Rng) -> Fault {
        if rng.below(8) == 0 {
            return Fault::Reset { target: self.target(rng) };
        }
        let lasts = rng.log_uniform_duration(Duration::from_millis(50), self.plan.fault_phase / 8);
        let flaps = if rng.below(5) == 0 {
            rng.log_uniform_duration(Duration::from_millis(10), Duration::from_secs(1))
        } else {
            Duration::ZERO
        };
        Fault::Cut { links: self.some_links(rng), lasts, flaps }
    }

    fn process(&self, rng: &mut Rng) -> Fault {
        let target = self.target(rng);
        match rng.below(12) {
            0 => Fault::Stop { target, down: self.down(rng) },
            1..=3 => {
                let lasts =
                    rng.log_uniform_duration(Duration::from_millis(10), Duration::from_secs(30));
                Fault::Pause { target, lasts }
            }
            4 => Fault::SecondProcess { target },
            _ => {
                let loss = if rng.coin() { CrashLoss::Some } else { CrashLoss::Nothing };
                let after_disk_ops = rng.log_uniform(0, 11) as u8;
                Fault::Crash { target, down: self.down(rng), after_disk_ops, loss }
            }
        }
    }

    fn disk(&self, rng: &mut Rng) -> Fault {
        let target = self.target(rng);
        let after = rng.log_uniform(0, 2_000) as u32;
        match rng.below(10) {
            0 => Fault::DiskError { target, error: DiskError::Read, after: after / 20 },
            1 => Fault::DiskError { target, error: DiskError::Write, after },
            2 => Fault::DiskError { target, error: DiskError::ShortWrite, after },
            3 => Fault::DiskError { target, error: DiskError::Sync, after },
            4..=6 => {
                let room_for = match rng.below(4) {
                    0 | 1 => None,
                    2 => Some(FileKind::Wal),
                    _ => Some(FileKind::Snapshot),
                };
                Fault::FullDisk { target, room_for, lasts: self.lasts(rng) }
            }
            _ => {
                let by = rng.log_uniform_duration(Duration::from_millis(1), Duration::from_secs(1));
                let by = if rng.below(20) == 0 { by * 60 } else { by };
                let lasts =
                    rng.log_uniform_duration(Duration::from_millis(100), self.plan.fault_phase / 6);
                Fault::SlowDisk { target, by, lasts }
            }
        }
    }

    fn clock(&self, rng: &mut Rng) -> Fault {
        let target = self.target(rng);
        if rng.coin() {
            return Fault::Drift { target, ppm: rng.range(0..200_001) as i32 - 100_000 };
        }
        let by = rng.log_uniform_duration(Duration::from_millis(1), Duration::from_secs(1));
        Fault::LateTimers { target, by, lasts: self.lasts(rng) }
    }

    fn lost_answers(&self, rng: &mut Rng) -> Fault {
        Fault::LostAnswers { target: self.target(rng), lasts: self.lasts(rng) }
    }

    fn operator(&self, rng: &mut Rng) -> Fault {
        if rng.coin() {
            return Fault::Snapshot { target: self.target(rng) };
        }
        Fault::Transfer { target: Target::Leader, to: rng.coin().then(|| self.machine(rng)) }
    }

    fn membership(&self, rng: &mut Rng) -> Fault {
        let (target, change) = match rng.below(16) {
            0..=5 => (Target::Machine(self.machine(rng)), Change::Join),
            6 => (Target::Machine(self.machine(rng)), Change::JoinAsReader),
            7 | 8 => (Target::Machine(self.machine(rng)), Change::Promote),
            9..=11 => (Target::Machine(self.machine(rng)), Change::Remove),
            12 | 13 => (Target::Leader, Change::Remove),
            _ => (self.target(rng), Change::Readdress),
        };
        Fault::Membership { target, change }
    }

    fn triggered(&self, rng: &mut Rng) -> Fault {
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
            _ => Target::Machine(self.machine(rng)),
        };
        let lasts = rng.log_uniform_duration(Duration::from_secs(1), self.plan.fault_phase / 2);
        let loss = if rng.coin() { CrashLoss::Some } else { CrashLoss::Nothing };
        let effect = TriggeredFault::Crash {
            down: self.down(rng),
            after_disk_ops: rng.below(4) as u8,
            loss,
        };
        Fault::Triggered { target, moment, lasts, effect }
    }

    /// Damages a snapshot while it is being sent, after the sender has verified it.
    fn rot_while_sending(&self, rng: &mut Rng) -> Fault {
        let Some(victim) = self.damageable.pick(rng) else { return self.triggered(rng) };
        let rot = *rng.pick(&[Rot::Flip, Rot::Zero, Rot::Cut]);
        let (target, moment) = (Target::Machine(victim), Moment::Sending);
        Fault::Triggered {
            target,
            moment,
            lasts: self.plan.fault_phase,
            effect: TriggeredFault::Rot(rot),
        }
    }

    fn foreign_peer(&self, rng: &mut Rng) -> Fault {
        Fault::ForeignPeer { target: self.target(rng), lasts: self.lasts(rng) }
    }

    fn byzantine_peer(&self, rng: &mut Rng) -> Fault {
        Fault::ByzantinePeer { target: self.target(rng), lasts: self.lasts(rng) }
    }

    /// The original file is restored later, so this fault does not count as disk damage and is
    /// allowed on any machine.
    fn wrong_file(&self, rng: &mut Rng) -> Fault {
        let origin = match rng.below(8) {
            0 | 1 => Origin::Machine(self.machine(rng)),
            2 => Origin::Cluster,
            3 => Origin::Newer,
            _ => Origin::BuggyProgram,
        };
        let file = match rng.below(8) {
            0 | 1 => FileKind::Meta,
            2..=4 => FileKind::Snapshot,
            _ => FileKind::Wal,
        };
        let lasts = rng.log_uniform_duration(Duration::from_millis(100), Duration::from_secs(5));
        Fault::WrongFile { target: self.target(rng), file, origin, lasts }
    }

    fn wrong_peer_list(&self, rng: &mut Rng) -> Fault {
        let errors = [
            PeerListError::Missing,
            PeerListError::Unknown,
            PeerListError::Itself,
            PeerListError::Alias,
        ];
        let target = Target::Machine(self.machine(rng));
        let lasts = rng.log_uniform_duration(Duration::from_millis(100), Duration::from_secs(5));
        Fault::WrongPeerList { target, error: *rng.pick(&errors), lasts }
    }

    /// Makes a fault that damages or destroys synced data.
    fn damage(&self, rng: &mut Rng) -> Fault {
        let Some(victim) = self.damageable.pick(rng) else {
            return Fault::Snapshot { target: self.target(rng) };
        };
        let target = Target::Machine(victim);
        match rng.below(10) {
            0 => Fault::Wipe { target, down: self.down(rng) },
            1 | 2 if !self.plan.recoverable && 1 < self.machines => {
                let other = Machine((victim.0 + 1) % self.machines);
                Fault::Swap { one: victim, other, lasts: self.lasts(rng) }
            }
            2 | 3 => {
                let (down, after_disk_ops) = (self.down(rng), rng.below(12) as u8);
                Fault::Crash { target, down, after_disk_ops, loss: CrashLoss::Garbage }
            }
            _ => {
                let rots =
                    [Rot::Flip, Rot::Zero, Rot::Stale, Rot::Misdirected, Rot::Cut, Rot::Gone];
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
        let count = |of: &dyn Fn(&Plan) -> bool| plans.iter().filter(|it| of(it)).count();
        assert!((150..250).contains(&count(&|it| it.voters == 3)));
        assert!((20..70).contains(&count(&|it| 1 < it.clusters)));
        assert!((20..70).contains(&count(&|it| !it.recoverable)));
        assert!(5 < count(&|it| (it.clusters, it.voters) == (4, 3)));
        let is_change = |it: &Timed<Fault>| matches!(it.what, Fault::Membership { .. });
        assert!((20..120).contains(&count(&|it| it.faults.iter().all(is_change))));
        assert_eq!(count(&|it| it.faults.iter().any(is_change)), plans.len());
        let has = |of: fn(&Fault) -> bool| count(&|it| it.faults.iter().any(|it| of(&it.what)));
        assert!(100 < has(|it| matches!(it, Fault::Links { .. })));
        assert!(100 < has(|it| matches!(it, Fault::Cut { .. })));
        assert!(100 < has(|it| matches!(it, Fault::Crash { .. })));
        assert!(50 < has(|it| matches!(it, Fault::Rot { .. })));
        assert!(0 < has(|it| matches!(it, Fault::Swap { .. })));
        assert!(0 < has(|it| matches!(it, Fault::Wipe { .. })));
    }
}
