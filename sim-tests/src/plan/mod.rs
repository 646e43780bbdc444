//! A plan: all decisions about a simulation run that are made before the run begins.
//!
//! [`generate()`] makes a plan from a seed, and the module `world` carries it out. In the text of a
//! plan, every fault and every request is a self-contained line, with its own time and duration. So
//! any line can be removed, and the rest is still a valid plan. [`shrink()`] relies on that when it
//! minimises a failing plan.
//!
//! A failed run is saved as a plan and not as a seed, because the same seed gives a different plan
//! once the generator has changed.
//!
//! Machines are numbered from 1 in text (`m1`, `m2`). A machine has a disk, a clock and network
//! links. The node that runs on a machine gets its id from that machine's disk.

mod app_drills;
mod damage;
mod fault;
mod generate;
mod generate_floor;
mod generate_levels;
mod generate_moves;
mod levels;
mod machines;
mod moves;
mod rises;
mod scenarios;
mod sequences;
mod shrink;
mod space;
mod text;
mod user_code;
mod values;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use fault::*;
pub use generate::{generate, generate_for_library, generate_for_service};
pub use levels::{LevelSettings, Program};
pub use machines::{Cluster, Machine, MachineSet, PerMachine};
pub use moves::{MapChange, MoveRole, MoveSettings, MoveStep};
pub use shrink::{ShrinkResult, shrink};
pub(crate) use space::BULK_CLIENT;
#[cfg(feature = "kv")]
pub(crate) use space::BULK_VALUE_BYTES_MIN;
pub use space::{FillMoment, SpaceSettings};
use text::duration;
pub use values::ValueSettings;

/// The largest number of clusters in a plan.
pub const CLUSTERS_MAX: u8 = 4;

/// The largest number of machines in a plan.
pub const MACHINES_MAX: u8 = 12;

/// The most that a clock can run too fast or too slow, in parts per million.
const DRIFT_PPM_MAX: u32 = 100_000;

/// A plan. A field that is missing in the text has its default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Plan {
    /// The seed of all random choices during the run: delays, jitter, which sectors a crash loses.
    /// In a generated plan, this is the seed from which the plan was generated.
    pub seed: u64,
    /// How many clusters there are, 1 to [`CLUSTERS_MAX`]. All have the same size. If there are
    /// several, a shard map defines which cluster owns each key.
    pub clusters: u8,
    /// How keys move between the clusters, if there are several.
    pub moves: MoveSettings,
    /// Voters of each cluster at the beginning, 1 to 7.
    pub voters: u8,
    /// Learners of each cluster at the beginning, 0 to 2. Only with [`Start::Formed`].
    pub learners: u8,
    /// Machines of each cluster whose nodes are not members at the beginning. An operator may add
    /// them ([`MembershipAction::Join`]).
    pub spares: u8,
    /// How the clusters begin.
    pub start: Start,
    /// How long faults are injected and clients send requests. Then all faults are reverted, and
    /// each cluster has to serve requests again if the plan is `recoverable`.
    #[serde(with = "duration")]
    pub fault_phase: Duration,
    /// The settings of every node.
    pub settings: Settings,
    /// If set, these limits override those in `settings` on every second machine (`m2`, `m4` and so
    /// on). This simulates a rolling configuration change.
    #[serde(rename = "other_limits")]
    pub alternate_limits: Option<Limits>,
    /// Drift of each machine's clock in parts per million, from -100 000 to 100 000. Machines
    /// beyond the end of the list have no drift.
    pub drift_ppm: Vec<i32>,
    /// How long disk calls take when nothing is wrong.
    pub disk: DiskLatency,
    /// Whether the nodes encrypt their files.
    pub encrypted: bool,
    /// Whether each cluster has to serve requests again after the fault phase. In a recoverable
    /// plan, the faults damage only a minority of each cluster's disks. In other plans, a cluster
    /// is allowed to halt, but must still never give a wrong answer.
    pub recoverable: bool,
    /// Which programs run, and when the level of the clusters rises.
    pub levels: LevelSettings,
    /// The sizes of the disks, and the application's quota.
    pub space: SpaceSettings,
    /// If set, the nodes keep large values in files.
    pub values: Option<ValueSettings>,
    /// The faults. Generated plans have them in the order of their times.
    #[serde(skip)]
    pub faults: Vec<Timed<Fault>>,
    /// The requests of clients. Generated plans have these sorted by time too.
    #[serde(skip)]
    pub ops: Vec<Timed<ClientOp>>,
}

/// Something that happens at a certain time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timed<T> {
    /// The time since the run began.
    pub at: Duration,
    /// What happens.
    pub what: T,
}

/// How the clusters begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Start {
    /// Every disk already holds its cluster's membership as the first log entry.
    Formed,
    /// The disks are empty, and the nodes find each other as in the daemon
    /// (`raft_core::internal::bootstrap`).
    Forming,
}

/// Settings of every node; units as in `raft_core::config::Config`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// Time between heartbeats.
    #[serde(with = "duration")]
    pub heartbeat: Duration,
    /// Shortest time without a leader before a node campaigns.
    #[serde(with = "duration")]
    pub election_timeout_min: Duration,
    /// Maximum payload bytes of one append.
    pub append_bytes_max: u64,
    /// Maximum entry bytes in flight to one follower.
    pub inflight_bytes_max: u64,
    /// Maximum entry bytes above the commit index.
    pub uncommitted_bytes_max: u64,
    /// Maximum bytes of one command.
    pub entry_bytes_max: u64,
    /// Maximum entry bytes applied in one pass of the node's event loop.
    pub apply_bytes_max: u64,
    /// Maximum number of unconfirmed reads.
    pub reads_max: u64,
    /// Take a snapshot when the log has grown by this many bytes since the last one.
    pub snapshot_bytes: u64,
    /// Take a snapshot when the log has grown by this many entries since the last one.
    pub snapshot_entries: u64,
    /// Minimum bytes of log, already covered by a snapshot, that are kept for slow followers.
    pub retained_bytes_min: u64,
    /// Maximum bytes of log, already covered by a snapshot, that a leader keeps for followers that
    /// are catching up.
    pub retained_bytes_max: u64,
    /// Bytes of a snapshot in one message.
    pub chunk_bytes: u64,
    /// Size of the first log segment.
    pub segment_bytes_first: u64,
    /// Size of the largest log segment.
    pub segment_bytes_max: u64,
    /// Maximum number of proposals that wait for their outcome on one node. The same limit applies
    /// separately to reads.
    pub waiting_max: u64,
}

/// Limits that may differ between the nodes of a cluster; units as in [`Settings`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[expect(missing_docs, reason = "`Settings` explains them")]
pub struct Limits {
    pub append_bytes_max: u64,
    pub inflight_bytes_max: u64,
    pub entry_bytes_max: u64,
    pub chunk_bytes: u64,
}

/// How long a disk call takes when nothing is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DiskLatency {
    /// The time of the fastest write with its sync.
    #[serde(with = "duration")]
    pub sync_min: Duration,
    /// The time of the slowest write with its sync.
    #[serde(with = "duration")]
    pub sync_max: Duration,
}

/// A request of a client. A client has one request open at a time; its later requests wait in a
/// queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientOp {
    /// Which client, numbered from 0.
    pub client: u8,
    /// What the client asks for.
    #[serde(rename = "request")]
    pub kind: OpKind,
    /// The number of the key. The application under test turns this number into a key name.
    pub key: u16,
    /// Size of the value in bytes. The size is chosen at random, so the application under test may
    /// also use it as a random number, for example to choose what a transaction does.
    pub size: u32,
    /// How long the client waits for an answer.
    #[serde(with = "duration")]
    pub timeout: Duration,
    /// The machine that the client asks. If `None`, the client keeps asking the same machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<Machine>,
}

/// Kinds of requests. An application that does not support a kind uses the most similar kind that
/// it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OpKind {
    /// Linearizable read.
    Get,
    /// Read that may return an old value.
    GetStale,
    /// Unconditional write.
    Put,
    /// Compare and swap: write if the key has not changed since this client last saw it.
    Cas,
    /// Write if the key is absent.
    PutNew,
    /// Delete.
    Delete,
    /// List of keys.
    List,
    /// Reads and writes several keys in one step.
    Transaction,
    /// Grants, renews or ends a lease, or writes a key that expires.
    Lease,
}

impl Plan {
    /// The limit of each node's log in memory. One seed in eight has one, of 4 to 32 KiB.
    pub(crate) fn log_bytes_max(&self) -> Option<u64> {
        (self.seed % 8 == 5).then_some(4096 << (self.seed / 8 % 4))
    }

    /// All machines: those of the first cluster, then those of the next.
    pub fn machines(&self) -> impl Iterator<Item = Machine> + Clone + use<> {
        (0..self.machine_count()).map(Machine)
    }

    /// How many machines there are.
    pub fn machine_count(&self) -> u8 {
        self.clusters * self.cluster_size()
    }

    /// All clusters.
    pub fn clusters(&self) -> impl Iterator<Item = Cluster> + use<> {
        (0..self.clusters).map(Cluster)
    }

    /// The cluster to which the node of this machine belongs.
    pub fn cluster_of(&self, machine: Machine) -> Cluster {
        // Skip the slow division in the common case of a single cluster.
        Cluster(if self.clusters == 1 { 0 } else { machine.0 / self.cluster_size() })
    }

    /// The machines of a cluster: its initial voters, then its initial learners, then its spares.
    pub fn machines_of(&self, cluster: Cluster) -> impl Iterator<Item = Machine> + Clone + use<> {
        let first = cluster.0 * self.cluster_size();
        (first..first + self.cluster_size()).map(Machine)
    }

    /// The machines whose nodes are members at the beginning.
    pub fn initial_members_of(&self, cluster: Cluster) -> impl Iterator<Item = Machine> + use<> {
        self.machines_of(cluster).take((self.voters + self.learners).into())
    }

    /// The machines whose nodes vote at the beginning.
    pub fn initial_voters_of(&self, cluster: Cluster) -> impl Iterator<Item = Machine> + use<> {
        self.machines_of(cluster).take(self.voters.into())
    }

    /// The machines whose nodes are learners at the beginning.
    pub fn initial_learners_of(&self, cluster: Cluster) -> impl Iterator<Item = Machine> + use<> {
        self.initial_members_of(cluster).skip(self.voters.into())
    }

    /// The machines whose nodes are not members at the beginning.
    pub fn spares_of(&self, cluster: Cluster) -> impl Iterator<Item = Machine> + use<> {
        self.machines_of(cluster).skip((self.voters + self.learners).into())
    }

    /// The other machines of the same cluster.
    pub fn peers(&self, machine: Machine) -> impl Iterator<Item = Machine> + use<> {
        self.machines_of(self.cluster_of(machine)).filter(move |other| *other != machine)
    }

    /// The settings of the node on this machine.
    pub fn settings_of(&self, machine: Machine) -> Settings {
        let settings = self.settings.clone();
        // `machine.0` counts from 0, so the odd values are `m2`, `m4` and so on.
        match self.alternate_limits {
            Some(limits) if machine.0 % 2 == 1 => Settings {
                append_bytes_max: limits.append_bytes_max,
                inflight_bytes_max: limits.inflight_bytes_max,
                entry_bytes_max: limits.entry_bytes_max,
                chunk_bytes: limits.chunk_bytes,
                ..settings
            },
            _ => settings,
        }
    }

    /// How many faults and requests there are.
    pub fn line_count(&self) -> usize {
        self.faults.len() + self.ops.len()
    }

    fn cluster_size(&self) -> u8 {
        self.voters + self.learners + self.spares
    }

    /// Returns an error message if a line names a machine or cluster that does not exist, or if a
    /// clock drifts too much.
    pub fn validation_error(&self) -> Option<String> {
        self.unknown_name_error().or_else(|| self.drift_error())
    }

    fn drift_error(&self) -> Option<String> {
        let fault_drifts = self.faults.iter().filter_map(|fault| match &fault.what {
            Fault::Drift { ppm, .. } => Some(ppm),
            _ => None,
        });
        let ppm = self
            .drift_ppm
            .iter()
            .chain(fault_drifts)
            .find(|it| DRIFT_PPM_MAX < it.unsigned_abs())?;
        Some(format!("a drift of {ppm} ppm; -{DRIFT_PPM_MAX} to {DRIFT_PPM_MAX} are allowed"))
    }

    fn unknown_name_error(&self) -> Option<String> {
        let unused_machines =
            (self.machine_count()..MACHINES_MAX).map(|it| Machine(it).to_string());
        let unused_clusters = (self.clusters..MACHINES_MAX).map(|it| Cluster(it).to_string());
        let unused_names: Vec<String> = unused_machines.chain(unused_clusters).collect();
        let find_unused_name = |text: &str| {
            let mut words = text.split(|it: char| !it.is_alphanumeric());
            words.find_map(|word| unused_names.iter().find(|name| *name == word))
        };
        let fault_error = self.faults.iter().find_map(|Timed { at, what }| {
            let text = what.to_string();
            Some(format!("there is no {}: {text} at {at:?}", find_unused_name(&text)?))
        });
        fault_error.or_else(|| {
            self.ops.iter().find_map(|Timed { at, what: ClientOp { client, via, .. } }| {
                let unknown_machine = via.filter(|via| self.machine_count() <= via.0)?;
                Some(format!("there is no {unknown_machine}: client {client} uses it at {at:?}"))
            })
        })
    }
}

impl Default for Plan {
    /// A formed cluster of three voters, without faults and requests.
    fn default() -> Plan {
        Plan {
            seed: 0,
            clusters: 1,
            moves: MoveSettings::default(),
            voters: 3,
            learners: 0,
            spares: 0,
            start: Start::Formed,
            fault_phase: Duration::ZERO,
            settings: Settings::default(),
            alternate_limits: None,
            drift_ppm: Vec::new(),
            disk: DiskLatency::default(),
            encrypted: false,
            recoverable: true,
            levels: LevelSettings::default(),
            space: SpaceSettings::default(),
            values: None,
            faults: Vec::new(),
            ops: Vec::new(),
        }
    }
}

impl Default for Settings {
    /// Much like the defaults of the library, but with smaller log files and snapshots, so that
    /// even a short run creates many of them.
    fn default() -> Settings {
        Settings {
            heartbeat: Duration::from_millis(75),
            election_timeout_min: Duration::from_millis(400),
            append_bytes_max: 1 << 20,
            inflight_bytes_max: 8 << 20,
            uncommitted_bytes_max: 256 << 20,
            entry_bytes_max: 1 << 20,
            apply_bytes_max: 4 << 20,
            reads_max: 65_536,
            snapshot_bytes: 64 << 20,
            snapshot_entries: 1_000,
            retained_bytes_min: 64 << 10,
            retained_bytes_max: 256 << 10,
            chunk_bytes: 64 << 10,
            segment_bytes_first: 64 << 10,
            segment_bytes_max: 1 << 20,
            waiting_max: 131_072,
        }
    }
}

impl Default for DiskLatency {
    fn default() -> DiskLatency {
        DiskLatency { sync_min: Duration::from_micros(200), sync_max: Duration::from_millis(2) }
    }
}
