//! The flags that are not in [`Flags`].

use std::time::Duration;

use clap::{ArgAction, ArgMatches, Args, CommandFactory, FromArgMatches};
use kv_service::retention::{HISTORY_AGE, Retention, SMALL_HISTORY_BYTES};
use kv_service::store::level::{LEVEL_FLOOR, LEVEL_MAX};
use kv_service::text::parse_bool;
use kv_service::units::{parse_duration, parse_size};
use raft_core::storage::Scrubber;
use raft_core::storage::packs::PACK_DIR;
use serde_json::{Value, json};

use super::memory::Shares;
use super::{Config, Flags};

#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[command(about = None, long_about = None)]
pub(crate) struct AddedFlags {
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

impl AddedFlags {
    pub fn level_max(&self) -> u32 {
        self.max_level.unwrap_or(LEVEL_MAX).min(LEVEL_MAX)
    }

    /// The shares and quotas for the machine as it is now. Reads files.
    pub fn shares(&self, config: &Config) -> Shares {
        Shares {
            disk: self.disk_quota_bytes(config),
            ..config.memory_shares().with_history(self.history_bytes)
        }
    }

    /// Files take up to twice their live values, and the log comes on top.
    fn disk_quota_bytes(&self, config: &Config) -> Option<u64> {
        if self.disk_quota.is_some() || config.flags.quota.is_some() {
            return self.disk_quota;
        }
        // The folder may not exist yet.
        let folder = std::path::absolute(config.data_dir.join(PACK_DIR)).ok()?;
        let disk = folder.ancestors().find_map(|it| rustix::fs::statvfs(it).ok())?;
        Some(disk.f_blocks.saturating_mul(disk.f_frsize) / 3).filter(|bytes| *bytes != 0)
    }

    /// Adds these settings to those of [`Config::to_json`].
    pub fn add_to(&self, mut settings: Value) -> Value {
        settings["max_level"] = json!(self.max_level);
        settings["leader_priority"] = json!(self.leader_priority);
        settings["metrics_port"] = json!(self.metrics_port);
        settings["restore_alone"] = json!(self.restore_alone);
        settings["allow_no_tokens"] = json!(self.allow_no_tokens);
        settings["audit_writes"] = json!(self.audit_writes);
        settings["etcd_version"] = json!(self.etcd_version);
        settings["restore_partial"] = json!(self.restore_partial);
        settings["restore_revision_bump"] = json!(self.restore_revision_bump);
        let quota_bytes = settings["quota"].as_u64();
        settings["history_bytes"] = json!(quota_bytes.map(|it| self.history_bytes_max(it)));
        settings["history_age_ms"] = json!(self.history_age().as_millis() as u64);
        settings["disk_quota"] = json!(self.disk_quota);
        settings["scrub_interval_ms"] = json!(self.scrub_interval().as_millis() as u64);
        settings["compare_interval_ms"] = json!(self.compare_interval().as_millis() as u64);
        settings
    }

    pub fn scrub_interval(&self) -> Duration {
        self.scrub_interval.unwrap_or(Scrubber::INTERVAL)
    }

    pub fn compare_interval(&self) -> Duration {
        self.compare_interval.unwrap_or(Duration::from_secs(300))
    }

    pub fn history_bytes_max(&self, quota_bytes: u64) -> u64 {
        self.history_bytes.unwrap_or(quota_bytes / 8)
    }

    fn history_age(&self) -> Duration {
        self.history_age.unwrap_or(HISTORY_AGE)
    }

    pub fn retention(&self, quota_bytes: u64) -> Retention {
        Retention::new(self.history_bytes_max(quota_bytes), self.history_age(), SMALL_HISTORY_BYTES)
    }
}

/// The command line with all flags.
pub(crate) fn command() -> clap::Command {
    super::help::group_flags(AddedFlags::augment_args(Flags::command()))
}

pub(crate) fn parse(
    arguments: &[std::ffi::OsString],
) -> Result<(Flags, AddedFlags, ArgMatches), clap::Error> {
    let command = command().mut_args(|flag| {
        if !matches!(flag.get_action(), ArgAction::SetTrue) {
            return kv_cli::hints::hide_secret_variable(flag).ignore_case(true);
        }
        // A switch that is off must neither require nor exclude other flags.
        let variable = flag.get_env().and_then(|name| std::env::var(name).ok());
        match variable.map(|it| parse_bool(&it)) {
            Some(Ok(false)) => flag.env(None),
            _ => flag.value_parser(parse_bool),
        }
    });
    let matches = command.try_get_matches_from(arguments)?;
    Ok((Flags::from_arg_matches(&matches)?, AddedFlags::from_arg_matches(&matches)?, matches))
}
