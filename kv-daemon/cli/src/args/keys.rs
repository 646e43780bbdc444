//! The arguments of the commands for keys, leases and locks.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};
use kv_api::params::parse_lease_id;
use kv_api::units::parse_duration;
use kv_client::Expiry;

use super::At;

/// A duration, or a number of seconds, as other stores take a time to live.
fn parse_seconds(text: &str) -> Result<Duration, String> {
    parse_duration(text).or_else(|why| match text.trim().parse::<f64>().is_ok() {
        true => parse_duration(&format!("{text}s")).map_err(|_| why),
        false => Err(why),
    })
}

/// `kv put`.
#[derive(Debug, Parser)]
pub struct PutArgs {
    /// The key
    pub key: OsString,
    /// The value; - reads it from standard input
    #[arg(
        required_unless_present = "file",
        conflicts_with = "file",
        allow_negative_numbers = true
    )]
    pub value: Option<OsString>,
    /// Read the value from this file
    #[arg(long)]
    pub file: Option<PathBuf>,
    /// Write only if the key is at this revision (0: only if it does not exist)
    #[arg(long, value_name = "REV", conflicts_with = "create")]
    pub if_rev: Option<u64>,
    /// Write only if the key does not exist
    #[arg(long)]
    pub create: bool,
    #[command(flatten)]
    pub expiry: ExpiryArgs,
}

/// The options of the commands that write values.
#[derive(Debug, Default, Parser)]
pub struct ExpiryArgs {
    /// Delete the key after this time
    #[arg(long, value_parser = parse_seconds, conflicts_with = "lease")]
    pub ttl: Option<Duration>,
    /// Delete the key when this lease ends (see: kv lease)
    #[arg(long, value_name = "ID", value_parser = parse_lease_id)]
    pub lease: Option<u64>,
    /// An existing key keeps its lease, or the time that it has left. --ttl and --lease then apply only to
    /// a new key
    #[arg(long)]
    pub keep_ttl: bool,
}

impl ExpiryArgs {
    /// Whether a value that follows from the old one keeps the key's lease or time to live.
    pub fn is_kept_by_update(&self) -> bool {
        self.keep_ttl || self.expiry() == Expiry::Never
    }

    pub fn expiry(&self) -> Expiry {
        match (self.ttl, self.lease) {
            (Some(ttl), _) => {
                Expiry::After { ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX) }
            }
            (None, Some(id)) => Expiry::WithLease { id },
            (None, None) => Expiry::Never,
        }
    }
}

/// `kv get`.
#[derive(Debug, Parser)]
pub struct GetArgs {
    /// The key
    pub key: OsString,
    /// Print exactly the bytes of the value, even on a terminal or with --format json
    #[arg(long)]
    pub raw: bool,
    /// Print only the revision of the key, for use with --if-rev
    #[arg(long, conflicts_with = "raw")]
    pub rev: bool,
    /// Print revisions, size, lease and time to live of the key instead of its value
    #[arg(long, conflicts_with_all = ["raw", "rev"])]
    pub meta: bool,
    #[command(flatten)]
    pub at: At,
}

/// `kv delete`.
#[derive(Debug, Parser)]
pub struct DeleteArgs {
    /// The key
    pub key: OsString,
    /// Delete only if the key is at this revision
    #[arg(long, value_name = "REV")]
    pub if_rev: Option<u64>,
    /// Delete all keys that start with KEY
    #[arg(long, conflicts_with = "if_rev")]
    pub prefix: bool,
    /// Print the keys that would be deleted, and delete nothing
    #[arg(long, conflicts_with = "if_rev")]
    pub dry_run: bool,
    /// Do not ask if the prefix ends in the middle of a name, as pay does in payroll/
    #[arg(long, short)]
    pub yes: bool,
}

/// `kv watch`.
#[derive(Debug, Parser)]
#[command(after_help = "\
Examples:
    kv watch app/ --prefix
    kv watch config -- sh -c 'echo \"$KV_KEY is now $KV_VALUE\"'")]
pub struct WatchArgs {
    /// The key [default: all keys]
    #[arg(default_value = "", hide_default_value = true)]
    pub key: OsString,
    /// Watch all keys that start with KEY
    #[arg(long)]
    pub prefix: bool,
    /// Begin with the changes of this revision instead of the next change. A range in several clusters
    /// needs the position that an earlier watch has given
    #[arg(long, value_name = "REV|POSITION", value_parser = crate::watch::parse_start)]
    pub from: Option<crate::watch::Start>,
    /// With --format json, also show the key's previous record for each change
    #[arg(long)]
    pub prev: bool,
    /// End after this many changes
    #[arg(long, value_name = "N")]
    pub count: Option<u64>,
    /// Run this command for each change, with the environment variables KV_EVENT (put or delete),
    /// KV_KEY, KV_VALUE and KV_REVISION. A value that is too long for a variable, or has a zero
    /// byte, is in the file KV_VALUE_FILE. A range in several clusters also gets KV_POSITION
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

/// `kv lease`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Example:
    id=$(kv lease grant 30s)
    kv put services/web-1 10.0.0.1:80 --lease $id
    kv lease keepalive $id

If several clusters share a shard map, a lease belongs to the cluster that owns --key.")]
pub enum LeaseCommand {
    /// Create a lease and print its id
    Grant {
        /// How long the lease lasts without being renewed
        #[arg(value_parser = parse_seconds)]
        ttl: Duration,
        /// With several clusters: a key with the same {tag} as the keys of the lease
        #[arg(long, default_value = "", hide_default_value = true)]
        key: String,
    },
    /// Renew a lease until this command is stopped
    Keepalive {
        /// Its id
        #[arg(value_parser = parse_lease_id)]
        id: u64,
        /// Renew it only once
        #[arg(long)]
        once: bool,
        /// With several clusters: a key with the same {tag} as the keys of the lease
        #[arg(long, default_value = "", hide_default_value = true)]
        key: String,
    },
    /// Show the remaining time of a lease, and its keys
    Show {
        /// Its id
        #[arg(value_parser = parse_lease_id)]
        id: u64,
        /// With several clusters: a key with the same {tag} as the keys of the lease
        #[arg(long, default_value = "", hide_default_value = true)]
        key: String,
    },
    /// End a lease and delete its keys
    Revoke {
        /// Its id
        #[arg(value_parser = parse_lease_id, required_unless_present = "user")]
        id: Option<u64>,
        /// End all leases that this user has asked for, in all clusters; file:NAME is a token of the file
        #[arg(long, conflicts_with_all = ["id", "key"])]
        user: Option<String>,
        /// With several clusters: a key with the same {tag} as the keys of the lease
        #[arg(long, default_value = "", hide_default_value = true)]
        key: String,
    },
    /// Print the ids of all leases
    List {
        /// Only those that this user has asked for, in all clusters; file:NAME is a token of the file
        #[arg(long, conflicts_with = "key")]
        user: Option<String>,
        /// Only those of the cluster that owns this key
        #[arg(long, default_value = "", hide_default_value = true)]
        key: String,
    },
}

/// `kv lock`.
#[derive(Debug, Parser)]
#[command(after_help = "\
Example:
    kv lock backups -- sh -c 'echo \"only one at a time, this is number $KV_FENCE\"'")]
pub struct LockArgs {
    /// The name of the lock
    pub name: String,
    /// Wait at most this long for the lock
    #[arg(long, value_parser = parse_seconds)]
    pub wait: Option<Duration>,
    /// How long the lock stays taken if this program is killed or cut off
    #[arg(long, default_value = "15s", value_parser = parse_seconds)]
    pub ttl: Duration,
    /// The command to run. It gets three environment variables. KV_LOCK is the name of the lock.
    /// KV_LOCK_KEY is a key that exists while the lock is held. KV_FENCE is the revision at which
    /// that key was created, so it is higher for each new holder. Do not write to that key
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

/// `kv txn`.
#[derive(Debug, Parser)]
#[command(after_help = "\
Example:
    echo '{\"compare\": [{\"key\": \"a\", \"target\": \"version\", \"value\": 0}],
           \"success\": [{\"put\": {\"key\": \"a\", \"value\": \"1\"}}, {\"delete\": {\"prefix\": \"old/\"}}],
           \"failure\": [{\"get\": {\"key\": \"a\"}}]}' | kv txn -")]
pub struct TxnArgs {
    /// A file with the transaction as JSON; - reads it from standard input
    pub file: String,
    /// Do not ask if a deleted prefix ends in the middle of a name, as pay does in payroll/
    #[arg(long, short)]
    pub yes: bool,
}

/// `kv cas`.
#[derive(Debug, Parser)]
pub struct CasArgs {
    /// The key
    pub key: OsString,
    /// The expected value
    pub old: OsString,
    /// The new value
    pub new: OsString,
    #[command(flatten)]
    pub expiry: ExpiryArgs,
}

/// `kv incr`.
#[derive(Debug, Parser)]
pub struct IncrArgs {
    /// The key; it counts as 0 if it does not exist
    pub key: OsString,
    /// How much to add; may be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    pub by: i64,
    #[command(flatten)]
    pub expiry: ExpiryArgs,
}

/// `kv list`.
#[derive(Debug, Parser)]
pub struct ListArgs {
    /// List only keys that start with this prefix
    #[arg(default_value = "")]
    pub prefix: OsString,
    /// List only keys at or after this one
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    pub start: OsString,
    /// List only keys before this one
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    pub end: OsString,
    /// List in descending order
    #[arg(long)]
    pub reverse: bool,
    /// List the keys without their values
    #[arg(long)]
    pub keys: bool,
    /// List at most this many keys
    #[arg(long, conflicts_with = "all")]
    pub limit: Option<u64>,
    /// List all keys, which is the default
    #[arg(long)]
    pub all: bool,
    #[command(flatten)]
    pub at: At,
}
