//! The command line of `kv`: the commands, and the options that all of them take. The files in
//! `args/` define the arguments of each command.

mod admin;
mod dev;
mod examples;
mod help;
mod history;
mod keys;
mod measure;
mod rights;
mod shard_map;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use kv_api::units::parse_duration;
use kv_client::ServerUrl;

pub use admin::*;
pub use dev::*;
pub use help::command_with_help;
pub use history::*;
pub use keys::*;
pub use measure::{BenchArgs, Chart, DistributionArgs, KeyFamilyArg};
pub use rights::*;
pub use shard_map::*;

/// The beginning of `kv --help`.
const HELP_EXAMPLES: &str = "\
Write and read keys, through any node (choose another with -p, -s or KV_SERVER):
    kv put color blue
    kv get color
    kv list app/ --keys

Take a mistake back:
    kv history app/ --prefix
    kv undo 7

Start three clusters of three nodes on this machine, and look at them:
    kv dev up --clusters 3
    kv cluster-status";

/// The command line.
#[derive(Debug, Parser)]
#[command(name = "kv", about = None, before_help = HELP_EXAMPLES)]
#[command(version = kv_service::version::with_build())]
pub struct Args {
    /// The options that every command takes.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// Which of the servers' two APIs to use.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Protocol {
    Http,
    Grpc,
}

/// The options that every command takes, before or after its name.
#[derive(Debug, Parser)]
#[command(next_help_heading = "Options of every command", next_display_order = 100)]
pub struct GlobalArgs {
    /// Servers to ask, in this order [default: those of kv dev up, or http://127.0.0.1:8001]
    #[arg(
        short = 's',
        long = "server",
        env = "KV_SERVER",
        value_name = "URL,...",
        value_delimiter = ',',
        global = true
    )]
    pub servers: Vec<ServerUrl>,

    /// Ask the server on this machine that listens on PORT; overrides -s and KV_SERVER
    #[arg(short = 'p', value_name = "PORT", global = true)]
    pub local_port: Option<u16>,

    /// The token that says who you are, if the servers require one. Prefer KV_TOKEN, because other
    /// users of this machine can see the arguments
    #[arg(long, env = "KV_TOKEN", hide_env_values = true, value_name = "TOKEN", global = true)]
    #[arg(allow_hyphen_values = true)]
    pub token: Option<String>,

    /// The CA that signed the servers' certificates [default: the CAs that this machine trusts]
    #[arg(long, env = "KV_CA", value_name = "FILE", global = true)]
    pub ca: Option<PathBuf>,

    /// Your certificate, if the servers require one
    #[arg(long, env = "KV_CERT", value_name = "FILE", requires = "cert_key", global = true)]
    pub cert: Option<PathBuf>,

    /// The private key for --cert
    #[arg(long, env = "KV_CERT_KEY", value_name = "FILE", requires = "cert", global = true)]
    pub cert_key: Option<PathBuf>,

    /// The API to put, read, delete and list keys with
    #[arg(long, value_enum, default_value_t = Protocol::Http, global = true)]
    pub protocol: Protocol,

    /// Output format [default: table on a terminal, otherwise plain]
    #[arg(long, value_enum, global = true)]
    pub format: Option<FormatArg>,

    /// How long a request may take, including retries
    #[arg(long, default_value = "5s", value_parser = parse_duration, global = true)]
    pub timeout: Duration,

    #[arg(skip)]
    pub has_default_timeout: bool,

    /// A stale read needs no leader, and may return outdated data
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable, global = true)]
    pub consistency: Consistency,

    /// Keys and values in the arguments have escapes, as `kv list` prints them: \x00, \n, \\
    #[arg(long, global = true)]
    pub escaped: bool,

    /// Print only data, errors, and warnings that a result is not whole
    #[arg(short, long, conflicts_with = "verbose", global = true)]
    pub quiet: bool,

    /// Print each request to a server as a curl command that repeats it
    #[arg(long, global = true)]
    pub verbose: bool,
}

/// The values of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FormatArg {
    Plain,
    Json,
    Table,
    // For `kv list`: one JSON object per line. For other commands: the same as JSON.
    Ndjson,
    // Only for `kv export` and `kv import`.
    Csv,
}

/// The output formats that every command supports: those of [`FormatArg`] without NDJSON and CSV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Plain,
    Json,
    Table,
}

/// Whether reads may return outdated data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Consistency {
    Linearizable,
    Stale,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Write a value
    Put(PutArgs),
    /// Read a value
    Get(GetArgs),
    /// Delete a key; succeeds even if the key does not exist
    Delete(DeleteArgs),
    /// List keys in order, from all clusters
    List(ListArgs),
    /// Print changes as they happen
    Watch(WatchArgs),
    /// Show what recent revisions have changed
    History(HistoryArgs),
    /// Take a revision back, except for the keys that have changed since
    Undo(UndoArgs),
    /// Show the keys and bytes of each folder, beside the quotas
    Du(DuArgs),
    /// Show or change how much the keys under a prefix may take
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Read and write several keys in one step
    Txn(TxnArgs),
    /// Replace a value if the key still has the expected one; keeps its time to live
    Cas(CasArgs),
    /// Add to a number and print the sum; keeps its time to live
    Incr(IncrArgs),
    /// Create or renew a lease: a time to live that several keys share
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Run a command while no other `kv lock` with the same name does
    Lock(LockArgs),
    /// Write a backup of the whole cluster to a file, or check one
    Backup(BackupArgs),
    /// Print keys and values as lines of JSON, or as CSV
    Export(ExportArgs),
    /// Write keys and values from JSON, CSV, TSV, an env or properties file, or a directory
    Import(ImportArgs),
    /// Copy all keys and every later change to another cluster
    Mirror(MirrorArgs),
    /// Copy the permanent keys to an empty etcd, to go back to it
    ToEtcd(ToEtcdArgs),
    /// Show or change the shard map: which cluster owns which keys
    #[command(subcommand)]
    Carp(CarpCommand),
    /// Measure how fast the servers answer
    Bench(BenchArgs),
    /// Check the data or the speed of the clusters
    #[command(subcommand)]
    Check(CheckCommand),
    /// Look for problems, and say what to do about them
    Doctor,
    /// Show the heaviest clients of the last minute, over all nodes
    Top {
        /// Show this many clients, and the sum of the others
        #[arg(long, value_name = "N", default_value_t = 20)]
        limit: usize,
    },
    /// Look into the files of a node
    #[command(subcommand)]
    Debug(DebugCommand),
    /// Run commands line by line, with history and completion
    Shell,
    /// Print the completions for a shell: source <(kv completions bash)
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Write manual pages to a directory
    Man {
        /// The directory
        dir: PathBuf,
    },
    /// Translate the settings of a member of etcd to ours, for --env-file
    FromEtcd {
        /// Its YAML file, env file, unit of systemd, pod or command line; - for standard input. They
        /// override ETCD_ variables, and a later file overrides an earlier one
        files: Vec<PathBuf>,
        /// Its flags
        #[arg(last = true)]
        flags: Vec<String>,
    },
    /// Check the health of each node
    Health,
    /// Check that the node on this machine has started; needs no certificates or tokens
    Probe {
        /// The node's --metrics-port
        #[arg(long, env = "KV_METRICS_PORT", value_name = "PORT")]
        metrics_port: u16,
        /// The node's --host
        #[arg(long, env = "KV_HOST", default_value = "127.0.0.1")]
        host: String,
    },
    /// Show the members of each cluster, as reported by its leader
    #[command(visible_alias = "status")]
    ClusterStatus,
    /// Show or change the members of a cluster
    #[command(subcommand)]
    Member(MemberCommand),
    /// Turn the rights of users on or off, or show your own
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Show or change the roles, which say what their users may read and write
    #[command(subcommand)]
    Role(RoleCommand),
    /// Show or change the users, and make tokens for them
    #[command(subcommand)]
    User(UserCommand),
    /// Make tokens for clients, in the file that servers read with --auth-file
    #[command(subcommand)]
    Token(TokenCommand),
    /// Show or choose which member leads
    Leader {
        /// Without a command, the leader is shown.
        #[command(subcommand)]
        command: Option<LeaderCommand>,
    },
    /// Make a node take a snapshot now and compact its log
    Snapshot,
    /// Show or finish an upgrade to a newer version
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Make a new cluster from the remaining data when a majority is lost for good
    Recover(RecoverArgs),
    /// Run clusters on this machine, for testing
    #[command(subcommand)]
    Dev(DevCommand),
    /// Let an empty node that runs alone join a cluster. If the port of -p is free, run a server that
    /// joins, like kv serve --join
    JoinCluster {
        /// Members of the cluster to join
        #[arg(
            long,
            alias = "join",
            required = true,
            value_name = "HOST:PORT,...",
            value_delimiter = ','
        )]
        known_cluster_node: Vec<String>,
        /// Join as a read replica, which never votes
        #[arg(long)]
        learner: bool,
    },
    /// Run a server; takes the flags of kv-daemon (see: kv serve --help)
    Serve,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_arguments_are_consistent_and_help_starts_with_examples() {
        Args::command().debug_assert();
        let help = Args::command().render_help().to_string();
        assert!(help.starts_with("Write and read"), "{help}");
    }
}
