//! The flags of a node, as clap reads them. [`Config`](super::Config) checks them together.

use std::path::PathBuf;
use std::time::Duration;

use clap::{CommandFactory, Parser, ValueEnum};
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_api::units::{parse_duration, parse_size};
use kv_service::retention::HISTORY_AGE;
use kv_service::store::level::LEVEL_MAX;
use raft_core::storage::Scrubber;

use super::DEFAULT_PORT;
use super::security::SecurityFlags;

/// The start of `--help`: the three examples of the README.
const EXAMPLES: &str = "\
One durable node on http://127.0.0.1:8001, with its data in ./data/node-8001:
    cargo run

One of three nodes (start the other two in the same way, in any order):
    cargo run -- --id node1 --port 8001 --peers localhost:8002,localhost:8003

Write and read a key, on any node:
    curl -X PUT localhost:8001/kv/color -d blue && curl localhost:8001/kv/color
";

/// The flags. A flag overrides its environment variable, which overrides the default.
#[derive(Clone, Debug, PartialEq, Eq, Parser)]
#[command(name = "kv-daemon", about = None, long_about = None, before_help = EXAMPLES)]
#[command(version = crate::version::with_build())]
pub struct Flags {
    /// The name of this node: 1 to 63 of the characters A-Z a-z 0-9 . _ - starting with a letter or
    /// digit. Default: the name stored in --data-dir, or node-PORT for a new data directory
    #[arg(long, alias = "node-id", env = "KV_ID", value_name = "NAME")]
    pub id: Option<String>,

    /// The address to listen on. 0.0.0.0 means all interfaces and requires --advertise
    #[arg(long, env = "KV_HOST", default_value = "127.0.0.1", value_name = "HOST")]
    pub host: String,

    /// The port for clients and other nodes. 0 selects a free port
    #[arg(short, long, env = "KV_PORT", default_value_t = DEFAULT_PORT, value_name = "PORT")]
    pub port: u16,

    /// With --bind-address: an extra port for clients, for scripts that expect separate ports for
    /// clients and nodes. Without --bind-address: the same as --port
    #[arg(long, env = "KV_HTTP_PORT", value_name = "PORT")]
    pub http_port: Option<u16>,

    /// An extra port, for clients that expect a separate gRPC port such as etcd's 2379. Every port
    /// serves both gRPC and HTTP
    #[arg(long, env = "KV_GRPC_PORT", value_name = "PORT")]
    pub grpc_port: Option<u16>,

    /// The same as --host and --port
    #[arg(long, env = "KV_BIND_ADDRESS", value_name = "HOST:PORT", conflicts_with_all = ["host", "port"])]
    pub bind_address: Option<String>,

    /// Start a cluster of one node. Optional: a new node without --peers and --join does this
    /// anyway
    #[arg(long, env = "KV_BOOTSTRAP", conflicts_with_all = ["peers", "join"])]
    pub bootstrap: bool,

    /// Read settings from this JSON file, with the names of flags. Flags and environment variables
    /// take precedence
    #[arg(long, alias = "config", value_name = "FILE")]
    pub config_path: Option<PathBuf>,

    /// Read environment variables from this file
    #[arg(long, value_name = "FILE")]
    pub env_file: Option<PathBuf>,

    /// The address at which clients and other nodes reach this node. Default: --host:--port
    #[arg(long, env = "KV_ADVERTISE", value_name = "HOST:PORT")]
    pub advertise: Option<String>,

    /// The other nodes of the cluster, separated by commas. All of them must be running when the
    /// cluster is started for the first time
    #[arg(long, env = "KV_PEERS", value_name = "HOST:PORT,...", value_delimiter = ',')]
    pub peers: Vec<String>,

    /// Nodes of an existing cluster, separated by commas. A node with a new data directory asks to
    /// be added to it. A node that is already a member uses these addresses only to find members
    /// that have moved
    #[arg(
        long,
        env = "KV_JOIN",
        alias = "known-cluster-node",
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        conflicts_with = "peers"
    )]
    pub join: Vec<String>,

    /// Join as a read replica, which gets all data but has no vote
    #[arg(long, env = "KV_LEARNER", requires = "join", conflicts_with = "peers")]
    pub learner: bool,

    /// How long a new node listens for a cluster that expects it at its address, before it forms a
    /// new one [default: two election timeouts and 700ms]
    #[arg(long, env = "KV_FORM_AFTER", value_parser = parse_duration)]
    pub form_after: Option<Duration>,

    /// The directory for all data of this node. Default: data/ID
    #[arg(long, env = "KV_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,

    /// With a new data directory: begin with the content of this backup or snapshot of etcd. With
    /// --peers, give all nodes the same file. Later starts of the restored cluster ignore it
    #[arg(long, env = "KV_RESTORE", value_name = "FILE", conflicts_with = "join")]
    pub restore: Option<PathBuf>,

    /// The name of this cluster in the shard map. Must be the same on all nodes of the cluster
    #[arg(long, env = "KV_CLUSTER_NAME", value_name = "NAME")]
    pub cluster_name: Option<String>,

    /// A file with the initial shard map. Ignored if the cluster already has the same or a newer
    /// one
    #[arg(long, env = "KV_CARP", value_name = "FILE")]
    pub carp: Option<PathBuf>,

    /// The time between two heartbeats of the leader
    #[arg(long, env = "KV_HEARTBEAT", default_value = "75ms", value_parser = parse_duration)]
    pub heartbeat: Duration,

    /// The shortest time without contact to a leader before a node starts an election. The actual
    /// time is random, up to twice as long
    #[arg(long, env = "KV_ELECTION_TIMEOUT", default_value = "400ms", value_parser = parse_duration)]
    pub election_timeout: Duration,

    /// Take a snapshot after this many bytes of log
    #[arg(long, env = "KV_SNAPSHOT_BYTES", default_value = "64MiB", value_parser = parse_size)]
    pub snapshot_bytes: u64,

    /// Take a snapshot after this many log entries
    #[arg(long, env = "KV_SNAPSHOT_ENTRIES", default_value_t = 1_000_000)]
    pub snapshot_entries: u64,

    /// The maximum size of one file of the write-ahead log
    #[arg(long, env = "KV_SEGMENT_BYTES", default_value = "64MiB", value_parser = parse_size)]
    pub segment_bytes: u64,

    /// The maximum size of a value
    #[arg(long, env = "KV_MAX_VALUE_SIZE", default_value = "64MiB", value_parser = parse_size)]
    pub max_value_size: u64,

    /// The quota for keys and values; see also --disk-quota. Beyond it, writes that need more are
    /// refused. The same on all nodes. A node needs up to twice as much memory [default: half of the
    /// memory that it may use]
    #[arg(long, env = "KV_QUOTA", value_parser = parse_size)]
    pub quota: Option<u64>,

    /// The flags for TLS, tokens and encryption.
    #[command(flatten)]
    pub security: SecurityFlags,

    /// Do not serve the web UI at /ui
    #[arg(long, env = "KV_NO_UI")]
    pub no_ui: bool,

    /// The format of the log on stderr
    #[arg(long, env = "KV_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    pub log_format: LogFormat,

    /// Check the settings, print a summary, and exit
    #[arg(long, env = "KV_CHECK")]
    pub check: bool,

    /// Print the resulting settings as JSON, and exit
    #[arg(long, env = "KV_PRINT_CONFIG")]
    pub print_config: bool,

    /// Let the cluster rise no higher than this level. With 10, the lowest, a new cluster stays open
    /// to nodes of 0.7.0. Default: the highest level of this program
    #[arg(long, env = "KV_MAX_LEVEL", value_name = "LEVEL", value_parser = parse_max_level)]
    pub max_level: Option<u32>,

    /// Also serve /livez, /readyz, /health and /metrics on this port, without TLS and tokens
    #[arg(long, env = "KV_METRICS_PORT", value_name = "PORT")]
    pub metrics_port: Option<u16>,

    #[arg(long, env = "KV_RESTORE_URLS", hide = true, value_parser = refuse_for_attach)]
    restore_urls: Option<String>,

    /// With --restore: drop the shard map, and serve this file's keys without the other clusters
    #[arg(long, env = "KV_RESTORE_ALONE", requires = "restore")]
    pub restore_alone: bool,

    #[arg(long, env = "KV_RESTORE_MAP", hide = true, value_parser = refuse_for_attach)]
    restore_map: Option<String>,

    /// With --restore and a snapshot of etcd: go on without what cannot be migrated
    #[arg(long, env = "KV_RESTORE_PARTIAL", requires = "restore")]
    pub restore_partial: bool,

    /// With --restore: raise all revisions by this much, and at least by 4294967296. This keeps them
    /// short enough for clients in Lua, but fencing numbers go back if the old cluster, or an earlier
    /// restore, got further [default: up to a number of 16 digits that follows the clock]
    #[arg(long, env = "KV_RESTORE_REVISION_BUMP", value_name = "N", requires = "restore")]
    #[arg(value_parser = clap::value_parser!(u64).range(..=1 << 52))]
    pub restore_revision_bump: Option<u64>,

    /// The most memory for the history, from which watches resume and old revisions are read. The
    /// same on all nodes [default: an eighth of the quota]
    #[arg(long, env = "KV_HISTORY_BYTES", value_parser = parse_size)]
    pub history_bytes: Option<u64>,

    /// Keep the changes of this long, within --history-bytes. Older ones are dropped while the
    /// history is larger than both 64MiB and a quarter of the data [default: 5m]
    #[arg(long, env = "KV_HISTORY_AGE", value_parser = parse_duration)]
    pub history_age: Option<Duration>,

    /// The quota for values of 1KiB or more, which are kept in files and then do not count towards
    /// --quota. The same on all nodes [default: without --quota, a third of the file system]
    #[arg(long, env = "KV_DISK_QUOTA", value_parser = parse_disk_quota)]
    pub disk_quota: Option<u64>,

    /// The pause between two passes in which the node reads all its files to find damage. It reads
    /// 60MiB in this time. 0s turns it off [default: 1m]
    #[arg(long, env = "KV_SCRUB_INTERVAL", value_parser = parse_duration)]
    pub scrub_interval: Option<Duration>,

    /// How often the replicas compare their keys while this node leads, for each 256MiB of them. 0s
    /// turns it off [default: 5m]
    #[arg(long, env = "KV_COMPARE_INTERVAL", value_parser = parse_duration)]
    pub compare_interval: Option<Duration>,

    /// Prefer this node as the leader: a leader hands over to a healthy voter with a higher priority
    #[arg(long, env = "KV_LEADER_PRIORITY", value_name = "N", default_value_t = 0)]
    pub leader_priority: u32,

    /// Serve clients without tokens, even as a new node of a cluster that requires them
    #[arg(long, env = "KV_ALLOW_NO_TOKENS")]
    pub allow_no_tokens: bool,

    /// Put every write that this node's clients send into the audit log, not only deletes of ranges
    #[arg(long, env = "KV_AUDIT_WRITES")]
    pub audit_writes: bool,

    /// The version of etcd that the node reports. Some clients refuse 3.5
    #[arg(long, env = "KV_ETCD_VERSION", default_value = "3.5", value_parser = ["3.5", "3.6"])]
    #[arg(value_name = "VERSION")]
    pub etcd_version: String,
}

/// The format of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Lines of text.
    Text,
    /// One JSON object per line.
    Json,
}

impl Flags {
    /// The command line, with the flags under their headings.
    pub(crate) fn grouped_command() -> clap::Command {
        super::help::group_flags(Flags::command())
    }

    pub(crate) fn level_max(&self) -> u32 {
        self.max_level.unwrap_or(LEVEL_MAX).min(LEVEL_MAX)
    }

    pub(crate) fn scrub_interval(&self) -> Duration {
        self.scrub_interval.unwrap_or(Scrubber::INTERVAL)
    }

    pub(crate) fn compare_interval(&self) -> Duration {
        self.compare_interval.unwrap_or(Duration::from_secs(300))
    }

    pub(super) fn history_bytes_max(&self, quota_bytes: u64) -> u64 {
        self.history_bytes.unwrap_or(quota_bytes / 8)
    }

    pub(super) fn history_age(&self) -> Duration {
        self.history_age.unwrap_or(HISTORY_AGE)
    }
}

fn parse_max_level(text: &str) -> Result<u32, String> {
    text.parse().ok().filter(|it| LEVEL_FLOOR <= *it).ok_or_else(|| {
        format!("this program serves only from level {LEVEL_FLOOR} on: give at least that, or leave the flag out")
    })
}

/// Without an error, a variable in the environment would be ignored.
fn refuse_for_attach(_: &str) -> Result<String, String> {
    let step = "this flag is gone. Restore without it, and then run kv carp attach with NAME=URL for each restored cluster";
    Err(step.to_owned())
}

fn parse_disk_quota(text: &str) -> Result<u64, String> {
    let bytes = Some(parse_size(text)?).filter(|bytes| (1 << 20..=1 << 50).contains(bytes));
    bytes.ok_or_else(|| "expected 1MiB to 1024TiB, such as 8GiB".to_owned())
}
