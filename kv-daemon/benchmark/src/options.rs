//! The command line, and the sizes of each form of the benchmark.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum};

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
    /// The number of keys in the parts restart, memory, maintenance and moves [default: depends on --form]
    #[arg(long, value_parser = clap::value_parser!(u64).range(100..=10_000_000))]
    keys: Option<u64>,
    /// Measure the programs kv-daemon and kv in this directory [default: make a release build]
    #[arg(long, value_name = "DIR")]
    pub(crate) programs: Option<PathBuf>,
    /// The etcd program to compare with; it is skipped if it does not exist
    #[arg(long, value_name = "PROGRAM", default_value = "etcd")]
    pub(crate) etcd: PathBuf,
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
    /// The gap in writes after the leader is killed, and after its machine vanishes
    Failover,
    /// Loading many keys, their memory, and the restart of a node that has them
    Restart,
    /// Peak memory and disk use under overwrites, with a paused follower, a backup and a restart
    Memory,
    /// The time until a change has reached its watchers
    Watches,
    /// Writes beside idle connections, a snapshot and changes of members
    Maintenance,
    /// Writes while slots move to a new cluster
    Moves,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Form {
    /// A million keys; about fifteen minutes on two cores
    Full,
    /// Fewer keys and rounds; about three minutes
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
    /// The number of keys that the clients of `throughput` choose from.
    pub hot_keys: u64,
    /// The number of keys in a large store.
    pub keys: u64,
    /// How often each kind of failure is caused.
    pub failures: usize,
    pub restarts: usize,
    /// The length of each phase of `memory`.
    pub overwrite_time: Duration,
    pub watchers: usize,
    pub idle_connections: usize,
    pub steady_writes_per_s: u32,
    /// The shard map has `2^slot_bits` slots.
    pub slot_bits: u8,
}

impl Options {
    pub(crate) fn sizes(&self) -> Sizes {
        let full = Sizes {
            rounds: 5,
            span: Duration::from_secs(1),
            hot_keys: 10_000,
            keys: 1_000_000,
            failures: 7,
            restarts: 3,
            overwrite_time: Duration::from_secs(12),
            watchers: 1000,
            idle_connections: 10_000,
            steady_writes_per_s: 500,
            slot_bits: 14,
        };
        let sizes = match self.form {
            Form::Full => full,
            Form::Short => Sizes {
                rounds: 3,
                span: full.span / 2,
                keys: 100_000,
                failures: 3,
                overwrite_time: full.span,
                ..full
            },
            Form::Tiny => Sizes {
                rounds: 1,
                span: full.span / 10,
                hot_keys: 200,
                keys: 2000,
                failures: 1,
                restarts: 1,
                overwrite_time: Duration::from_millis(50),
                watchers: 20,
                idle_connections: 50,
                steady_writes_per_s: 50,
                slot_bits: 8,
            },
        };
        Sizes { keys: self.keys.unwrap_or(sizes.keys), ..sizes }
    }
}

impl Part {
    pub fn name(self) -> &'static str {
        match self {
            Part::Throughput => "throughput",
            Part::Failover => "failover",
            Part::Restart => "restart",
            Part::Memory => "memory",
            Part::Watches => "watches",
            Part::Maintenance => "maintenance",
            Part::Moves => "moves",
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
