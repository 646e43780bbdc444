//! The settings of a node: its flags, the matching `KV_...` environment variables, the defaults,
//! and the checks. The checks may look up host names, but open no files and no sockets. Each error
//! is one sentence that says what to do.

mod addresses;
pub(crate) mod cgroup;
pub(crate) mod data_dir_opener;
pub(crate) mod etcd;
pub(crate) mod file;
mod flags;
mod help;
pub(crate) mod memory;
pub mod preflight;
pub(crate) mod security;

use std::net::{IpAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use carp::ClusterName;
use kv_api::units::format_size;
use kv_service::retention::{Retention, SMALL_HISTORY_BYTES};
use kv_service::store::command::TRANSACTION_BYTES_MAX;
use raft_core::internal::bootstrap::address::split_address;
use raft_core::internal::bootstrap::{PeerSpec, default_formation_delay};
use raft_core::internal::packs::PACK_DIR;
use raft_core::membership::NAME_BYTES_MAX;
use raft_core::types::NodeId;
use serde_json::{Value, json};

use self::security::SecurityConfig;
use crate::config::preflight::{check_reachability, is_local_only, own_address};

pub use self::flags::{Flags, LogFormat};
pub(crate) use crate::config::preflight::format_host_port;

/// The validated settings. [`Config::from_flags`] checks them, so code that uses them does not need
/// to check them again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The flags. `flags.host` and `flags.port` are always the main address to listen on, even if
    /// the user gave that address with `--bind-address` or `--http-port`.
    ///
    /// Some flags also have a field in `Config`, which holds the checked value. For example, use
    /// `config.peers` rather than `config.flags.peers`.
    pub flags: Flags,
    /// The other nodes, in the given order and without duplicate addresses.
    pub peers: Vec<PeerSpec>,
    /// The nodes of `--join`, in the given order and without duplicate addresses.
    pub join: Vec<PeerSpec>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The name of this cluster in the shard map.
    pub cluster_name: Option<ClusterName>,
    /// The settings for TLS, tokens and encryption.
    pub security: SecurityConfig,
    /// The limits of the HTTP server. They have no flags yet.
    pub http: HttpLimits,
}

/// The limits of the HTTP server. Some apply to each client, others to all clients together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpLimits {
    /// The maximum number of open connections. Default: 16,384. Further clients get a 503 response
    /// and are disconnected. A lower limit refuses clients earlier. A higher one allows more memory
    /// use: about 30 KiB per connection, plus the body that is being read.
    pub connections_max: usize,
    /// How many threads serve connections, and at most how many read lists. Default: the cores that
    /// this process may use. A start lowers it to fit the limits on threads and on open files.
    pub cores: usize,
    /// The maximum time from the first byte of a request to the end of its headers. Default: 10 s.
    /// A shorter limit fails clients with slow networks. With a longer one, a client that sends
    /// very slowly occupies a connection for longer.
    pub header_timeout: Duration,
    /// The longest pause between two parts of a request body. Default: 10 s. The same trade-off as
    /// for `header_timeout` applies.
    pub body_timeout: Duration,
    /// How long a connection without a request stays open. Default: 75 s. With a shorter limit,
    /// clients reconnect more often.
    pub idle_timeout: Duration,
    /// How long the server waits for a client that does not read its response. Default: 30 s.
    pub write_timeout: Duration,
    /// The maximum size of the request line and headers together, in bytes. Default: 32 KiB. A key
    /// of 4096 bytes fits, even if each byte is percent-encoded.
    pub header_bytes_max: usize,
    /// The memory budget for all large uploads together, in bytes. Large JSON responses have a
    /// separate budget of the same size. Default: 512 MiB, or twice the maximum size of a value if
    /// that is more. Requests that exceed a budget get a 429 response. A node with little memory
    /// uses smaller budgets.
    pub total_body_bytes_max: u64,
}

impl Default for HttpLimits {
    fn default() -> HttpLimits {
        HttpLimits {
            connections_max: 16_384,
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            header_timeout: Duration::from_secs(10),
            body_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(75),
            write_timeout: Duration::from_secs(30),
            header_bytes_max: 32 << 10,
            total_body_bytes_max: 512 << 20,
        }
    }
}

impl Config {
    /// Checks the flags and computes the settings that depend on them. The error is one sentence
    /// that names the flag and says what to do.
    pub fn from_flags(mut flags: Flags) -> Result<Config, String> {
        addresses::normalize(&mut flags)?;
        match (&flags.bind_address, flags.http_port) {
            (Some(address), _) => {
                let (host, port) = split_address(address).ok_or_else(|| {
                    format!("--bind-address `{address}` must be HOST:PORT, like 127.0.0.1:7001")
                })?;
                (flags.host, flags.port) = (host.to_owned(), port);
            }
            // Without `--bind-address`, `--http-port` is an alias of `--port`.
            (None, Some(port)) => {
                flags.port = port;
                flags.http_port = None;
            }
            (None, None) => {}
        }
        if let Some(name) = &flags.id {
            check_name(name)?;
        }
        if flags.host.is_empty() || flags.host.contains(['/', ' ']) {
            return Err(format!(
                "--host `{}` is not a host name or address; use one like 127.0.0.1",
                flags.host
            ));
        }
        own_address(&flags.host, flags.port, flags.advertise.as_deref())?;
        let peers = parse_peers("--peers", &flags.peers)?;
        let join = parse_peers("--join", &flags.join)?;
        check_reachability(&flags.host, &[&peers[..], &join[..]].concat(), resolve_host)?;
        let is_local = is_local_only(&flags.host, resolve_host);
        let security = flags.security.check(is_local, !peers.is_empty() || !join.is_empty())?;
        // The flag, its value, and the lowest and highest value allowed.
        let limits = [
            ("--snapshot-bytes", flags.snapshot_bytes, 1 << 10, 1 << 40),
            ("--snapshot-entries", flags.snapshot_entries, 1, 1 << 40),
            ("--segment-bytes", flags.segment_bytes, 64 << 10, 1 << 30),
            // A value has to fit into one log entry and into one network frame. Both store their
            // length in 32 bits.
            ("--max-value-size", flags.max_value_size, 1, 1 << 30),
            ("--quota", flags.quota.unwrap_or(1 << 30), 1 << 20, 1 << 50),
        ];
        for (flag, value, min, max) in limits {
            if !(min..=max).contains(&value) {
                let (min, max) = match flag {
                    "--snapshot-entries" => (min.to_string(), max.to_string()),
                    _ => (format_size(min), format_size(max)),
                };
                return Err(format!("{flag} must be between {min} and {max}"));
            }
        }
        let cluster_name = match flags
            .cluster_name
            .as_ref()
            .map(|name| (ClusterName::new(name), name))
        {
            None => None,
            Some((Some(cluster_name), _)) => Some(cluster_name),
            Some((None, name)) => {
                return Err(format!(
                    "--cluster-name `{name}` is not a valid name; use 1 to 128 of the characters \
                     A-Z a-z 0-9 . _ - :"
                ));
            }
        };
        if flags.carp.is_some() && cluster_name.is_none() {
            return Err(
                "--carp requires --cluster-name, the name of this cluster in the shard map".into(),
            );
        }
        let data_dir = flags.data_dir.clone().unwrap_or_else(|| {
            let name = flags.id.clone().unwrap_or_else(|| default_name(flags.port));
            PathBuf::from("data").join(name)
        });
        let mut http = HttpLimits::default();
        http.total_body_bytes_max = http.total_body_bytes_max.max(2 * flags.max_value_size);
        let config = Config { flags, peers, join, data_dir, cluster_name, security, http };
        if let Some(error) = config.raft_config(NodeId(0)).first_error() {
            return Err(format!("{error}: change --heartbeat or --election-timeout"));
        }
        if config.flags.metrics_port.is_some_and(|port| port != 0 && port == config.flags.port) {
            return Err("--metrics-port must differ from --port".to_owned());
        }
        Ok(config)
    }

    /// How long a new node waits before it forms a new cluster.
    ///
    /// A node that seems new may have belonged to a cluster and then lost its disk. The
    /// delay gives the other members time to contact the node. If they have no leader, they make
    /// contact only at their next election, which may be two election timeouts away.
    pub(crate) fn formation_delay(&self) -> Duration {
        self.flags.form_after.unwrap_or(default_formation_delay(self.flags.election_timeout))
    }

    /// The memory for keys and values, in bytes.
    pub(crate) fn quota_bytes(&self) -> u64 {
        self.memory_shares().store
    }

    pub(crate) fn memory_shares(&self) -> memory::Shares {
        memory::Shares::new(memory::usable_bytes(), self.flags.quota)
    }

    /// The shares and quotas for the machine as it is now. Reads files.
    pub(crate) fn shares(&self) -> memory::Shares {
        let memory = self.memory_shares().with_history(self.flags.history_bytes);
        memory::Shares { disk: self.disk_quota_bytes(), ..memory }
    }

    /// Files take up to twice their live values, and the log comes on top.
    fn disk_quota_bytes(&self) -> Option<u64> {
        if self.flags.disk_quota.is_some() || self.flags.quota.is_some() {
            return self.flags.disk_quota;
        }
        // The folder may not exist yet.
        let folder = std::path::absolute(self.data_dir.join(PACK_DIR)).ok()?;
        let disk = folder.ancestors().find_map(|it| rustix::fs::statvfs(it).ok())?;
        Some(disk.f_blocks.saturating_mul(disk.f_frsize) / 3).filter(|bytes| *bytes != 0)
    }

    pub(crate) fn retention(&self) -> Retention {
        let bytes_max = self.flags.history_bytes_max(self.quota_bytes());
        Retention::new(bytes_max, self.flags.history_age(), SMALL_HISTORY_BYTES)
    }

    /// The settings of the Raft core.
    pub(crate) fn raft_config(&self, id: NodeId) -> raft_core::config::Config {
        let (shares, defaults) = (self.memory_shares(), raft_core::config::Config::new(id));
        raft_core::config::Config {
            uncommitted_bytes_max: defaults
                .uncommitted_bytes_max
                .min(shares.queue(self.flags.max_value_size)),
            retained_bytes_max: shares.log,
            inflight_bytes_max: defaults.inflight_bytes_max.min(shares.log / 2),
            heartbeat_interval: self.flags.heartbeat,
            election_timeout_min: self.flags.election_timeout,
            snapshot_bytes: self.flags.snapshot_bytes,
            snapshot_entries: self.flags.snapshot_entries,
            // A log entry holds a transaction, which may have one large value.
            entry_bytes_max: self.flags.max_value_size + TRANSACTION_BYTES_MAX as u64 + (64 << 10),
            ..defaults
        }
    }

    /// The address at which clients and other nodes reach this node. `port` is the port that the
    /// node actually listens on, which differs from `--port` if that is 0.
    pub(crate) fn advertised_address(&self, port: u16) -> String {
        own_address(&self.flags.host, port, self.flags.advertise.as_deref())
            .expect("from_flags checked the host and --advertise")
    }

    /// The settings that affect a running node, as JSON for `/config`. None of them is secret.
    pub(crate) fn to_json(&self) -> Value {
        let (flags, quota_bytes) = (&self.flags, self.quota_bytes());
        let peers: Vec<String> = self.peers.iter().map(PeerSpec::to_string).collect();
        json!({
            "id": flags.id, "host": flags.host, "port": flags.port, "advertise": flags.advertise,
            "peers": peers, "join": flags.join, "data_dir": self.data_dir.display().to_string(),
            "cluster_name": self.cluster_name,
            "carp": flags.carp.as_ref().map(|path| path.display().to_string()),
            "heartbeat_ms": flags.heartbeat.as_millis() as u64,
            "election_timeout_ms": flags.election_timeout.as_millis() as u64,
            "snapshot_bytes": flags.snapshot_bytes, "snapshot_entries": flags.snapshot_entries,
            "segment_bytes": flags.segment_bytes, "value_bytes_max": flags.max_value_size,
            "quota": quota_bytes, "client_tls": self.security.client_tls.is_some(),
            "peer_tls": self.security.node_tls.is_some(), "tokens": self.security.token_file.is_some(),
            "encrypted": self.security.encryption_key_file.is_some(), "insecure": self.security.insecure,
            "ui": !flags.no_ui, "max_level": flags.max_level, "leader_priority": flags.leader_priority,
            "metrics_port": flags.metrics_port, "restore_alone": flags.restore_alone,
            "allow_no_tokens": flags.allow_no_tokens, "audit_writes": flags.audit_writes,
            "etcd_version": flags.etcd_version, "restore_partial": flags.restore_partial,
            "restore_revision_bump": flags.restore_revision_bump,
            "history_bytes": flags.history_bytes_max(quota_bytes),
            "history_age_ms": flags.history_age().as_millis() as u64, "disk_quota": flags.disk_quota,
            "scrub_interval_ms": flags.scrub_interval().as_millis() as u64,
            "compare_interval_ms": flags.compare_interval().as_millis() as u64,
        })
    }

    /// A summary of the settings, for `--check`.
    pub(crate) fn describe(&self) -> String {
        let peers = match self.peers.as_slice() {
            [] if !self.join.is_empty() => "joining a cluster".to_owned(),
            [] => "alone".to_owned(),
            peers => {
                let peers: Vec<String> = peers.iter().map(PeerSpec::to_string).collect();
                format!("with {}", peers.join(" and "))
            }
        };
        format!(
            "the settings are fine: {} at {}, {peers}, data in {}",
            self.flags.id.clone().unwrap_or_else(|| default_name(self.flags.port)),
            self.advertised_address(self.flags.port),
            self.data_dir.display()
        )
    }

    /// Says why, if the data directory or one of its folders exists and cannot be written.
    pub(crate) fn unwritable_folder(&self) -> Option<String> {
        use kv_client::internal::denied;
        use rustix::fs::{Access, access};
        ["", "wal", "snap", "values"].into_iter().find_map(|name| {
            let path = self.data_dir.join(name);
            let error =
                access(&path, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK).err()?;
            let explain = || denied::explain(format!("{}: {error}", path.display()), &error.into());
            (error != rustix::io::Errno::NOENT).then(explain)
        })
    }

    /// Whether a node has been started on the data directory before.
    pub(crate) fn has_data_dir(&self) -> bool {
        self.data_dir.join(raft_core::storage::meta::META_FILE).exists()
    }
}

pub(crate) const DEFAULT_PORT: u16 = 8001;

/// The default name of a node, as in `node-8001`.
pub(crate) fn default_name(port: u16) -> String {
    format!("node-{port}")
}

/// Checks that a node's name is safe to use as a directory name, in logs and in HTTP headers.
fn check_name(name: &str) -> Result<(), String> {
    let starts_with_alphanumeric = name.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric());
    let all_allowed = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b));
    if starts_with_alphanumeric && all_allowed && name.len() <= NAME_BYTES_MAX {
        return Ok(());
    }
    Err(format!(
        "--id `{name}` is not a valid name; use 1 to 63 of the characters A-Z a-z 0-9 . _ - \
         starting with a letter or digit"
    ))
}

/// Parses the peers and removes duplicates.
fn parse_peers(flag: &str, peers: &[String]) -> Result<Vec<PeerSpec>, String> {
    let mut unique_peers: Vec<PeerSpec> = Vec::new();
    for peer in peers.iter().map(|peer| peer.trim()).filter(|peer| !peer.is_empty()) {
        let peer: PeerSpec = peer.parse().map_err(|why| format!("{flag}: {why}"))?;
        if let Some(name) = &peer.name
            && check_name(name).is_err()
        {
            return Err(format!(
                "{flag} {peer}: `{name}` is not a valid node name; write it like node2=HOST:PORT"
            ));
        }
        if unique_peers.iter().all(|other| other.address != peer.address) {
            unique_peers.push(peer);
        }
    }
    Ok(unique_peers)
}

/// Looks up the addresses of a host name. Returns an empty list if the name is unknown.
fn resolve_host(host: &str) -> Vec<IpAddr> {
    let resolved = (host, 0).to_socket_addrs();
    resolved.map(|found| found.map(|address| address.ip()).collect()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn parse_config(args: &str) -> Result<Config, String> {
        let args = std::iter::once("kv-daemon").chain(args.split_whitespace());
        Config::from_flags(Flags::try_parse_from(args).map_err(|error| error.to_string())?)
    }

    #[test]
    fn the_default_is_one_node_on_port_8001() {
        let config = parse_config("").unwrap();
        assert_eq!((config.flags.host.as_str(), config.flags.port), ("127.0.0.1", 8001));
        assert_eq!(config.data_dir, PathBuf::from("data/node-8001"));
        assert_eq!(config.advertised_address(8001), "127.0.0.1:8001");
        assert_eq!((config.flags.id, config.peers), (None, vec![]));
    }

    #[test]
    fn flag_aliases_give_the_same_config() {
        let a = parse_config("--node-id n1 --http-port 9001").unwrap();
        let b = parse_config("--id n1 --port 9001").unwrap();
        assert_eq!(a, b);
        assert_eq!(a.data_dir, PathBuf::from("data/n1"));
    }

    #[test]
    fn duplicate_peers_are_removed() {
        let config =
            parse_config("--peers localhost:8002,b=127.0.0.1:8003,localhost:8002,").unwrap();
        let peers: Vec<String> = config.peers.iter().map(PeerSpec::to_string).collect();
        assert_eq!(peers, ["localhost:8002", "b=127.0.0.1:8003"]);
    }

    #[test]
    fn flags_are_passed_to_the_raft_config() {
        let config =
            parse_config("--heartbeat 50ms --election-timeout 300ms --max-value-size 1KiB");
        let raft = config.unwrap().raft_config(NodeId(7));
        assert_eq!(raft.heartbeat_interval, Duration::from_millis(50));
        assert_eq!(raft.election_timeout_min, Duration::from_millis(300));
        assert!((4 << 20) + (64 << 10) < raft.entry_bytes_max, "a shard map must fit in an entry");
        assert_eq!(raft.id, NodeId(7));
    }

    /// Every error is one sentence that names the flag and says what to do.
    #[test]
    fn invalid_settings_are_refused_with_a_helpful_error() {
        let cases = [
            ("--id -x", "unexpected argument"),
            ("--id=../x", "letter or digit"),
            ("--id=é", "letter or digit"),
            ("--peers localhost", "as in localhost:8002"),
            ("--peers localhost:0", "port 0"),
            ("--peers http://localhost:8002/kv", "as in localhost:8002"),
            ("--peers https://localhost:8002", "no certificate"),
            ("--host localhost:8002", "--port"),
            ("--peers :8002", "as in localhost:8002"),
            ("--peers ../a=localhost:8002", "not a valid node name"),
            ("--peers 10.1.2.3:8001", "add --host 0.0.0.0 and --advertise"),
            ("--host 0.0.0.0", "--advertise"),
            ("--host 0.0.0.0 --advertise 0.0.0.0:8001", "db1.example:8001"),
            ("--advertise nowhere", "db1.example:8001"),
            ("--cluster-name a/b", "not a valid name"),
            ("--carp carp.json", "--carp requires --cluster-name"),
            ("--heartbeat 75", "75ms"),
            ("--heartbeat 300ms", "--election-timeout"),
            ("--segment-bytes 1", "between 64KiB and 1GiB"),
            ("--snapshot-entries 0", "between 1 and"),
            ("--max-value-size 2GiB", "between 1B and 1GiB"),
            ("--metrics-port 8001", "must differ from --port"),
            ("--port 70000", "70000"),
            ("--log-format xml", "json"),
        ];
        for (args, expected_text) in cases {
            let error = parse_config(args).expect_err(args);
            assert!(error.contains(expected_text), "{args}: {error}");
        }
    }

    #[test]
    fn settings_with_reachable_hosts_are_accepted() {
        assert!(
            parse_config("--host 0.0.0.0 --advertise db1:8001 --peers db2:8001 --insecure").is_ok()
        );
        assert!(parse_config("--host 10.0.0.1 --peers 10.0.0.2:8001 --insecure").is_ok());
        assert!(parse_config("--host ::1 --peers [::1]:8002,localhost:8003").is_ok());
        assert_eq!(parse_config("--host ::1").unwrap().advertised_address(1), "[::1]:1");
    }

    #[test]
    fn help_starts_with_the_examples() {
        let help = Flags::grouped_command().render_help().to_string();
        assert!(help.starts_with("One durable node"), "{help}");
        assert!(help.contains("--peers localhost:8002,localhost:8003"));
    }

    #[test]
    fn every_flag_has_an_environment_variable() {
        for arg in Flags::grouped_command().get_arguments() {
            let name = arg.get_id().as_str();
            // `--config-path` and `--env-file` have no variable in clap: `config_file.rs` handles
            // them before clap reads the environment.
            if !["help", "version", "config_path", "env_file"].contains(&name) {
                let expected_variable = format!("KV_{}", name.to_uppercase());
                assert_eq!(
                    arg.get_env().and_then(|env| env.to_str()),
                    Some(expected_variable.as_str())
                );
            }
        }
    }
}
