//! The command line, and the sizes of each form of the benchmark.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum};

use crate::cluster::System;

/// The number of values in the store of the part `values`, in the full form.
pub(crate) const STORED_VALUES_FULL: usize = 30_000;

/// Starts clusters of raft-kv and etcd on this machine, measures them in turn, and prints the
/// tables of docs/performance.md
#[derive(Debug, Parser)]
#[command(name = "cargo benchmark", bin_name = "cargo benchmark")]
pub struct Options {
    /// What to measure [default: all parts]
    #[arg(value_enum, value_name = "PART")]
    pub(crate) parts: Vec<Part>,
    /// The size of the run
    #[arg(long, value_enum, default_value_t = Form::Full)]
    pub(crate) form: Form,
    /// The number of keys in the parts restart, memory, maintenance and moves; shapes, kubernetes and footprint use a share of it [default: depends on --form]
    #[arg(long, value_parser = clap::value_parser!(u64).range(100..=10_000_000))]
    keys: Option<u64>,
    /// The number of values of 100 KB in the store of the part values [default: 30000 in the full form]
    #[arg(long, value_parser = clap::value_parser!(u32).range(100..=10_000_000))]
    values: Option<u32>,
    /// Measure only these rows of the part values [default: all]
    #[arg(long, value_enum, value_delimiter = ',', conflicts_with = "update")]
    pub(crate) rows: Vec<ValueRows>,
    /// Measure the programs kv-daemon and kv in this directory [default: make a release build]
    #[arg(long, value_name = "DIR")]
    pub(crate) programs: Option<PathBuf>,
    /// The etcd program to compare with; it is skipped if it does not exist
    #[arg(long, value_name = "PROGRAM", default_value = "etcd")]
    pub(crate) etcd: PathBuf,
    /// The program for the part kubernetes, which is skipped if it does not exist
    #[arg(long, value_name = "PROGRAM", default_value = "kube-apiserver")]
    pub(crate) kube_apiserver: PathBuf,
    /// Keep the nodes' data below this directory, and so on its disk [default: target]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Rewrite the tables of performance.md and the charts of a move in this directory, usually docs
    #[arg(long, value_name = "DIR")]
    pub(crate) update: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// PUT and linearizable GET with 1, 16, 64 and 256 clients
    Throughput,
    /// The latency at nodes that are 1 and 20 ms apart, with TLS, rights and clients at all nodes
    Distance,
    /// Sustained writes, reads and lists of values from 4 KiB to 1 MB
    Sizes,
    /// Counts, pages, old revisions, updates, locks, leases and rights, and how their cost grows with the store
    Shapes,
    /// Kubernetes' API server creates, lists and updates many objects
    Kubernetes,
    /// The gap in writes after the leader is killed, and after its machine vanishes
    Failover,
    /// Writes at the two other nodes while the leader has slow links, or little processor time
    SlowLeader,
    /// Loading many keys, their memory, and the restart of a node that has them
    Restart,
    /// The memory of a key and of a connection, and how many keys fit into a node of 1 GiB
    Footprint,
    /// Peak memory and disk use under overwrites, with a paused follower, a backup and a restart
    Memory,
    /// The time until a change has reached its watchers
    Watches,
    /// Writes beside idle connections, a snapshot and changes of members
    Maintenance,
    /// Writes while slots move to a new cluster
    Moves,
    /// The traffic and processor time of an idle node, in a store of few and of many clusters
    Idle,
    /// Large values beside small ones, and more data than memory
    Values,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ValueRows {
    /// Small writes beside four writers of large values
    Mixed,
    /// Large values alone
    Large,
    /// Reads of cached values
    Cached,
    /// Memory, restart, catching up and disk use of a large store; needs a server with --disk-quota
    Store,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Form {
    /// A million keys; about 40 minutes on two cores
    Full,
    /// Fewer keys and rounds; about 15 minutes
    Short,
    /// Only shows that the benchmark works
    Tiny,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    /// How often throughput and watches are measured, each time on a new cluster.
    pub rounds: usize,
    /// The length of one measurement of throughput. Other waits are multiples of it.
    pub span: Duration,
    /// How often `sizes` is measured, and on how much data.
    pub long_rounds: usize,
    pub live_bytes: usize,
    /// The number of keys that the clients of `throughput` choose from.
    pub hot_keys: u64,
    /// The number of keys in a large store.
    pub keys: u64,
    /// The numbers of users that `shapes` compares.
    pub users: [usize; 2],
    /// How often each kind of failure is caused.
    pub failures: usize,
    /// How long a leader is slow before `slow-leader` measures.
    pub settle_time: Duration,
    /// What `slow-leader` compares. Each costs three new clusters.
    pub slowed_systems: &'static [System],
    pub restarts: usize,
    /// The length of each phase of `memory`.
    pub overwrite_time: Duration,
    pub watchers: usize,
    pub idle_connections: usize,
    pub steady_writes_per_s: u32,
    /// The shard map has `2^slot_bits` slots.
    pub slot_bits: u8,
    /// The numbers of clusters that `idle` compares, and how long it measures each store.
    pub idle_clusters: [usize; 2],
    pub idle_time: Duration,
    pub large_value_bytes: [usize; 2],
    /// The number of values in a store that is larger than memory.
    pub stored_values: usize,
}

impl Options {
    pub(crate) fn sizes(&self) -> Sizes {
        let full = Sizes {
            rounds: 5,
            span: Duration::from_secs(1),
            long_rounds: 3,
            live_bytes: 200_000_000,
            hot_keys: 10_000,
            keys: 1_000_000,
            users: [500, 5000],
            failures: 7,
            settle_time: Duration::from_secs(15),
            slowed_systems: &[System::RaftKv, System::Etcd],
            restarts: 3,
            overwrite_time: Duration::from_secs(12),
            watchers: 1000,
            idle_connections: 10_000,
            steady_writes_per_s: 500,
            slot_bits: 14,
            // Two cores cannot carry 40 new clusters with TLS, which all poll each other.
            idle_clusters: [2, 20],
            idle_time: Duration::from_secs(30),
            large_value_bytes: [16 << 20, 64 << 20],
            stored_values: STORED_VALUES_FULL,
        };
        let sizes = match self.form {
            Form::Full => full,
            Form::Short => Sizes {
                rounds: 3,
                span: full.span / 2,
                long_rounds: 1,
                keys: 100_000,
                failures: 3,
                overwrite_time: full.span,
                idle_time: full.idle_time / 3,
                stored_values: STORED_VALUES_FULL / 10,
                ..full
            },
            Form::Tiny => Sizes {
                rounds: 1,
                span: full.span / 10,
                long_rounds: 1,
                live_bytes: 1_000_000,
                hot_keys: 200,
                keys: 2000,
                users: [2, 20],
                failures: 1,
                settle_time: Duration::from_millis(200),
                slowed_systems: &[System::RaftKv],
                restarts: 1,
                overwrite_time: Duration::from_millis(50),
                watchers: 20,
                idle_connections: 50,
                steady_writes_per_s: 50,
                slot_bits: 8,
                idle_clusters: [2, 3],
                idle_time: Duration::from_millis(200),
                large_value_bytes: [512 << 10, 1 << 20],
                stored_values: 100,
            },
        };
        let stored_values = self.values.map_or(sizes.stored_values, |it| it as usize);
        Sizes { keys: self.keys.unwrap_or(sizes.keys), stored_values, ..sizes }
    }
}

impl Part {
    pub fn name(self) -> &'static str {
        match self {
            Part::Throughput => "throughput",
            Part::Distance => "distance",
            Part::Sizes => "sizes",
            Part::Shapes => "shapes",
            Part::Kubernetes => "kubernetes",
            Part::Failover => "failover",
            Part::SlowLeader => "slow-leader",
            Part::Restart => "restart",
            Part::Footprint => "footprint",
            Part::Memory => "memory",
            Part::Watches => "watches",
            Part::Maintenance => "maintenance",
            Part::Moves => "moves",
            Part::Idle => "idle",
            Part::Values => "values",
        }
    }
}

impl Form {
    pub fn description(self) -> &'static str {
        match self {
            Form::Full => "`cargo benchmark`",
            Form::Short => "`cargo benchmark --form short`",
            Form::Tiny => {
                "`cargo benchmark --form tiny`, **too small for its figures to mean anything**"
            }
        }
    }
}
