//! The arguments of the commands for administrators: backups, export, import, mirroring, checks,
//! tokens, members and recovery.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use encoding_rs::Encoding;
use kv_api::units::{parse_duration, parse_size};
use kv_client::ServerUrl;

/// `kv backup`.
#[derive(Debug, Parser)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples:
    kv backup all.backup
    kv backup backups/ --keep 48
    kv backup backups/ --every 1h --keep 48
    kv backup - | restic backup --stdin
    kv backup --list backups/
    kv backup verify all.backup
    kv serve --restore all.backup --data-dir data/restored"
)]
pub struct BackupArgs {
    /// The file to write; - is standard output. A later backup, or that of another cluster, is not replaced.
    /// With --keep or --every: a directory
    pub file: Option<PathBuf>,
    /// Keep running, and write a backup at this interval
    #[arg(long, value_name = "INTERVAL", value_parser = parse_duration)]
    pub every: Option<Duration>,
    /// Add a backup to the directory, and keep the newest N [with --every: 24]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub keep: Option<u16>,
    /// Write files although the cluster is encrypted. A backup is not, so without this it only goes to a pipe
    #[arg(long, env = "KV_BACKUP_PLAIN", value_parser = clap::builder::BoolishValueParser::new())]
    pub plain: bool,
    /// List the backups in a directory, with their times, revisions and sizes; needs no server
    #[arg(long, value_name = "DIR", conflicts_with_all = ["file", "every", "keep"])]
    pub list: Option<PathBuf>,
    /// The command.
    #[command(subcommand)]
    pub command: Option<BackupCommand>,
}

/// `kv backup verify`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Check a backup; needs no server
    Verify {
        /// The file
        file: PathBuf,
    },
}

/// `kv export`.
#[derive(Debug, Parser)]
#[command(after_help = "\
Examples:
    kv export app/ > keys.ndjson
    kv export --format csv > keys.csv
    kv export app/ --backup backups/ --before 26h | kv import - --missing --dry-run")]
pub struct ExportArgs {
    /// Only keys that start with this prefix
    #[arg(default_value = "")]
    pub prefix: OsString,
    #[command(flatten)]
    pub at: super::At,
    /// Read a backup, the manifest of a set, or a directory of backups, and no server. Keys that had a
    /// lease or a time to live are left out
    #[arg(long, value_name = "PATH", conflicts_with = "position")]
    pub backup: Option<PathBuf>,
    /// Take the directory's newest backup before this time: '2027-01-01 14:05', ISO 8601, or an age like 26h
    #[arg(long, value_name = "TIME", requires = "backup", conflicts_with = "position", value_parser = crate::backup::time::parse)]
    pub before: Option<jiff::Timestamp>,
    /// Also export the keys that expire as CSV, which has no times to live. An import makes them permanent
    #[arg(long, conflicts_with = "backup")]
    pub include_expiring: bool,
    #[arg(skip)]
    pub is_csv: bool,
}

/// `kv import`.
#[derive(Debug, Parser)]
#[command(after_help = "\
Examples:
    echo '{\"key\":\"color\",\"value\":\"blue\"}' | kv import -
    printf 'color\\tblue\\n' | kv import -
    kv import app.ndjson --replace app/")]
pub struct ImportArgs {
    /// The file, or a directory whose files become keys; - reads standard input
    pub file: String,
    /// The format of the file, which settles all doubts about it [default: recognized from its content and name]
    #[arg(long, value_enum, ignore_case = true, value_name = "FORMAT")]
    pub from: Option<ImportFormat>,
    /// The encoding of a file that is not UTF-8 and has no byte order mark, such as windows-1252
    #[arg(long, value_parser = parse_encoding)]
    pub encoding: Option<&'static Encoding>,
    /// Put this before each key
    #[arg(long)]
    pub prefix: Option<OsString>,
    /// Print what would be created, changed and deleted, and write nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Write only the keys that do not exist
    #[arg(long, conflicts_with = "replace")]
    pub missing: bool,
    /// After the import, delete all keys that start with PREFIX and are not in the file. It asks
    /// first, unless the file is a whole export of exactly that prefix
    #[arg(long, value_name = "PREFIX")]
    pub replace: Option<OsString>,
    /// Do not ask before --replace deletes
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub expiry: super::ExpiryArgs,
}

/// The values of `kv import --from`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ImportFormat {
    /// Each line is JSON from `kv export`, or a key, a tab and a value, byte for byte
    #[value(aliases = ["ndjson", "jsonl"])]
    Lines,
    /// The plain output of `kv list`, with its escapes
    List,
    /// A spreadsheet's table, with commas or semicolons
    Csv,
    /// A spreadsheet's table, with tabs
    Tsv,
    /// The JSON of `kv list`, `consul kv export` or `etcdctl get -w json`, or an object
    Json,
    /// The JSON of Consul, whose values are base64
    Consul,
    /// The JSON of etcd, whose keys and values are base64
    #[value(alias = "etcdctl")]
    Etcd,
    /// A JSON object in which each field is a key, even one named `key`
    Object,
    /// Lines of NAME=VALUE
    #[value(alias = "dotenv")]
    Env,
    /// A properties file of Java
    Properties,
}

fn parse_encoding(name: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label(name.as_bytes()).ok_or("use a name like windows-1252, gbk or shift_jis")
}

/// `kv check`.
#[derive(Clone, Copy, Debug, Subcommand)]
pub enum CheckCommand {
    /// Compare the data of all members of each cluster
    Consistency,
    /// Write for five seconds, and check that the writes are fast enough
    Perf,
}

/// `kv debug`.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Examples:\n    kv debug log data/node1\n    kv debug keys data/node1 | kv import -"
)]
pub enum DebugCommand {
    /// Show the log of a stopped node
    #[command(visible_alias = "wal")]
    Log {
        /// Its data directory
        dir: PathBuf,
        #[command(flatten)]
        key: KeyFileArg,
    },
    /// Print the keys of a stopped node as `kv export` does, with all writes in its log, even
    /// uncommitted ones
    Keys {
        /// Its data directory
        dir: PathBuf,
        #[command(flatten)]
        key: KeyFileArg,
    },
}

/// The `--encryption-key-file` option of the commands that read data directories.
#[derive(Debug, clap::Args)]
pub struct KeyFileArg {
    /// The key file with which the data directory was encrypted
    #[arg(long, env = "KV_ENCRYPTION_KEY_FILE", value_name = "FILE")]
    encryption_key_file: Option<PathBuf>,
}

impl KeyFileArg {
    /// The path of the key file, if one was given.
    pub fn path(&self) -> Option<&Path> {
        self.encryption_key_file.as_deref()
    }
}

/// `kv mirror`.
#[derive(Debug, Parser)]
#[command(after_help = "\
The options --token, --ca, --cert and --cert-key apply only to the source.

Two clusters can mirror each other: run one mirror in each direction, with the same --prefix.

Examples:
    kv -p 8001 mirror http://backup.example:8001 --prefix app/
    KV_DEST_TOKEN=$(cat backup.token) kv mirror https://backup.example:8001 --dest-ca ca.pem")]
pub struct MirrorArgs {
    /// Servers of the other cluster; its keys with the same names are overwritten
    #[arg(value_name = "URL,...", value_delimiter = ',', required = true)]
    pub to: Vec<ServerUrl>,
    /// Only keys that start with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    pub prefix: OsString,
    /// At the start, delete each key in the destination that the source does not have. With
    /// --prefix, keys outside the prefix are kept
    #[arg(long)]
    pub delete: bool,
    /// Also copy the keys with a lease or a time to live. Their copies are permanent, and are deleted
    /// only if the original expires while the mirror runs
    #[arg(long)]
    pub include_expiring: bool,
    /// Copy from the cluster with this id, although the destination has keys from another one. The
    /// mirror prints the id when it refuses a source
    #[arg(long, value_name = "ID")]
    pub accept_source: Option<String>,
    /// Do not ask if the prefix ends in the middle of a name
    #[arg(long, short)]
    pub yes: bool,
    /// The token for the other cluster, if it requires one. Prefer KV_DEST_TOKEN, because other
    /// users of this machine can see the arguments
    #[arg(long, env = "KV_DEST_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    #[arg(allow_hyphen_values = true)]
    pub dest_token: Option<String>,
    #[command(flatten)]
    pub tls: DestTlsArgs,
}

/// `kv to-etcd`.
#[derive(Debug, Parser)]
#[command(after_help = "\
Keys with a lease or a time to live are left out. Stop all clients first. etcd must be empty, and
restored by `etcdutl snapshot restore --mark-compacted`, with the --bump-revision of --check.

Examples:
    kv to-etcd --check
    kv to-etcd https://etcd.example:2379 --dest-ca ca.pem")]
pub struct ToEtcdArgs {
    /// A member of etcd
    #[arg(value_name = "URL", required_unless_present = "check")]
    pub etcd: Option<ServerUrl>,
    /// Copy nothing: name the values that are too large, or print the revision and the quota that etcd needs
    #[arg(long, conflicts_with = "etcd")]
    pub check: bool,
    /// What etcd's flag of this name is set to
    #[arg(long, value_name = "SIZE", default_value = "1572864", value_parser = parse_size)]
    pub max_request_bytes: u64,
    /// Do not ask before keys that require credentials go to an etcd without a login
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub tls: DestTlsArgs,
}

// The certificates for the destination of a copy. clap would take a doc comment for the command's.
#[derive(Clone, Debug, clap::Args)]
pub struct DestTlsArgs {
    /// The CA that signed the other cluster's certificates [default: the CAs that this machine
    /// trusts]
    #[arg(long, env = "KV_DEST_CA", value_name = "FILE")]
    pub dest_ca: Option<PathBuf>,
    /// Your certificate for the other cluster, if it requires one
    #[arg(long, env = "KV_DEST_CERT", value_name = "FILE", requires = "dest_cert_key")]
    pub dest_cert: Option<PathBuf>,
    /// The private key for --dest-cert
    #[arg(long, env = "KV_DEST_CERT_KEY", value_name = "FILE", requires = "dest_cert")]
    pub dest_cert_key: Option<PathBuf>,
}

impl DestTlsArgs {
    /// The CAs, the certificate and the key, each with its flag.
    pub fn files(&self) -> [(&str, Option<&PathBuf>); 3] {
        [
            ("--dest-ca", self.dest_ca.as_ref()),
            ("--dest-cert", self.dest_cert.as_ref()),
            ("--dest-cert-key", self.dest_cert_key.as_ref()),
        ]
    }
}

impl DestTlsArgs {
    /// The files for a suggested command, which has these flags for the CA, the certificate and the key.
    pub fn flags(&self, names: [&str; 3]) -> String {
        let files = names.into_iter().zip([&self.dest_ca, &self.dest_cert, &self.dest_cert_key]);
        files.filter_map(|(name, file)| Some(crate::suggest::flag(name, file.as_ref()?))).collect()
    }
}

/// `kv token`.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Examples:\n    export KV_TOKEN=$(kv token new ada --role admin)\n    kv token new web --role write --prefix app/ --file /etc/kv/tokens"
)]
pub enum TokenCommand {
    /// Print a new token, and add its digest to the file that servers read with --auth-file
    New {
        /// The name of the client, for the log
        name: String,
        /// What the client may do [default: read]
        #[arg(long, value_enum)]
        role: Option<Role>,
        /// Allow only keys, and locks, that start with PREFIX; can be given several times
        #[arg(long = "prefix", value_name = "PREFIX")]
        prefixes: Vec<String>,
        /// Revoke the tokens that this name already has, and keep their role and prefixes unless others are given
        #[arg(long)]
        replace: bool,
        /// The file to which the token's digest is added
        #[arg(long, default_value = "tokens")]
        file: PathBuf,
    },
    /// Show the name, the role and the prefixes of each token
    List {
        /// The file that servers read with --auth-file
        #[arg(long, default_value = "tokens")]
        file: PathBuf,
    },
    /// Remove all tokens of a name, or one token, from the file
    Revoke {
        /// The name of the client, or the digest of one token as `kv token list` prints it
        name: String,
        /// Keep the newest token of the name, to finish a rotation
        #[arg(long)]
        keep_newest: bool,
        /// The file that servers read with --auth-file
        #[arg(long, default_value = "tokens")]
        file: PathBuf,
    },
}

/// What the owner of a token may do. Each role includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// Read keys, and the state of the cluster
    Read,
    /// Write keys
    Write,
    /// Change members and the shard map, and make backups
    Admin,
}

/// `kv member`.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// Show the members
    List,
    /// Add a running node that has no cluster yet; it becomes a voter when it has caught up
    Add {
        /// The name of the node
        name: String,
        /// Its address
        #[arg(value_name = "HOST:PORT")]
        address: String,
        /// Add it as a read replica, which never becomes a voter by itself
        #[arg(long)]
        learner: bool,
    },
    /// Make a read replica a voter
    Promote {
        /// The name of the node
        name: String,
    },
    /// Remove a node, which may be the leader
    Remove {
        /// The name of the node
        name: String,
    },
}

/// `kv leader`.
#[derive(Debug, Subcommand)]
pub enum LeaderCommand {
    /// Transfer leadership to another member
    Transfer {
        /// The name of the new leader [default: the most up-to-date member]
        to: Option<String>,
    },
}

/// `kv recover`.
#[derive(Debug, Parser)]
pub struct RecoverArgs {
    /// The remaining data directories, of stopped nodes; they are not changed
    #[arg(required = true, value_name = "DIR")]
    pub dirs: Vec<PathBuf>,
    /// Write the new directory; without this flag, only show what would happen
    #[arg(short, long)]
    pub yes: bool,
    /// The new directory [default: the most up-to-date DIR with `.recovered` appended]
    #[arg(long, value_name = "DIR")]
    pub to: Option<PathBuf>,
    /// Put the new directory in the place of the most up-to-date DIR, and keep that one beside it
    #[arg(long, conflicts_with = "to")]
    pub in_place: bool,
    /// Do not check that the old members at these addresses are stopped. Use this if an unrelated
    /// program now listens at such an address
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    pub ignore: Vec<String>,
    /// Also use distrusted directories, for what no other one has. Their data may be wrong
    #[arg(long)]
    pub use_distrusted: bool,
    /// Raise all revisions by this much, and at least by 4294967296. This keeps them short enough for
    /// clients in Lua, but fencing numbers go back if an earlier recovery or restore got further
    /// [default: up to a number of 16 digits that follows the clock]
    #[arg(long, alias = "revision-bump", value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u64).range(..=1 << 52))]
    pub restore_revision_bump: Option<u64>,
    /// The encryption key of the old directories, which is also used for the new directory.
    #[command(flatten)]
    pub key: KeyFileArg,
}

/// The subcommands of `kv upgrade`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Subcommand)]
pub enum UpgradeCommand {
    /// Show the level of each cluster, and the versions and levels of its members
    Status,
    /// Raise each cluster to the level that all its members support. Older programs cannot come back
    Finish,
}
