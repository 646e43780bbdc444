//! The arguments of `kv auth`, `kv role`, `kv user` and `kv quota`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use kv_api::units::{parse_duration, parse_size};
use kv_service::rights::check_name;

/// `kv auth`.
#[derive(Debug, Subcommand)]
pub enum AuthCommand {
    /// Require every client to be a user, and print a new token for the user root
    Enable,
    /// Turn rights off. The users and roles are kept
    Disable,
    /// Show whether rights are on
    Status,
    /// Show who you are, and which keys you may read and write
    Whoami,
}

/// `kv role`.
#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// Let a role read or write keys, and add the role if it is missing
    Grant {
        #[command(flatten)]
        role: Name,
        /// What the role may do
        #[arg(value_enum)]
        mode: Mode,
        /// The beginning of the keys, such as pay/
        #[arg(required_unless_present = "all", conflicts_with = "all")]
        prefix: Option<OsString>,
        #[command(flatten)]
        extent: Extent,
        /// With write: do not grant read, which conditions and comparisons need too
        #[arg(long)]
        write_only: bool,
    },
    /// Take a grant from a role, named by exactly its keys
    #[command(override_usage = "kv role revoke [OPTIONS] <NAME> [read|write] <PREFIX>")]
    Revoke {
        #[command(flatten)]
        role: Name,
        /// The prefix. With read or write before it, the role keeps the other of the two
        #[arg(num_args = 1..=2, value_names = ["read|write", "PREFIX"])]
        words: Vec<OsString>,
        #[command(flatten)]
        extent: Extent,
    },
    /// Add a role without grants
    Add(Name),
    /// Delete a role, and take it from its users
    Delete(Name),
    /// Show the grants of all roles
    List,
    /// Show the grants of a role
    Show(Name),
}

/// `kv user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user
    Add {
        #[command(flatten)]
        user: Name,
        /// A role of the user; can be given several times
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Read a password for etcd's API from standard input
        #[arg(long)]
        password_stdin: bool,
        /// Take a colon as a part of the name
        #[arg(long, conflicts_with = "password_stdin")]
        no_password: bool,
    },
    /// Delete a user and its tokens
    Delete(Name),
    /// Show all users
    List,
    /// Show a user, with the ids and ends of its tokens
    Show(Name),
    /// Give a user a role
    Grant {
        #[command(flatten)]
        user: Name,
        /// The role; root may do everything
        role: String,
    },
    /// Take a role from a user
    Revoke {
        #[command(flatten)]
        user: Name,
        /// The role
        role: String,
    },
    /// Read a new password for etcd's API from standard input. Logins with the old one end
    Password {
        #[command(flatten)]
        user: Name,
        /// Remove the password instead
        #[arg(long)]
        remove: bool,
        /// Only accepted to be refused, because the error of clap would quote it.
        #[arg(hide = true)]
        password: Option<OsString>,
    },
    /// Print a new token for a user. Its other tokens stay valid
    Token {
        #[command(flatten)]
        user: Name,
        /// How long the token is valid, such as 90d [default: until it is revoked]
        #[arg(long, value_parser = parse_duration)]
        ttl: Option<Duration>,
    },
    /// End one token
    RevokeToken {
        /// Its id, as kv user show prints it
        id: String,
    },
}

/// `kv quota`.
#[derive(Debug, Subcommand)]
pub enum QuotaCommand {
    /// Set or change the quota of a prefix
    Set {
        /// The beginning of the keys, such as pay/
        prefix: OsString,
        /// How much they may take in each cluster, such as 200MiB
        #[arg(value_parser = parse_size)]
        size: u64,
    },
    /// Show the quotas, and how much of each is used
    List,
    /// Remove the quota of a prefix. Its keys stay
    Remove {
        /// The prefix, as kv quota list prints it
        prefix: OsString,
    },
}

/// The user or role that a command is about.
#[derive(Debug, Parser)]
pub struct Name {
    /// Its name
    #[arg(value_parser = parse_name)]
    pub name: String,
}

/// What a grant allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Read, list and watch the keys
    Read,
    /// Write and read the keys, and take the locks whose names begin with the prefix
    Write,
}

/// The keys of a grant, if they are not a prefix.
#[derive(Debug, Parser)]
#[group(multiple = false)]
pub struct Extent {
    /// PREFIX is one key
    #[arg(long)]
    pub key: bool,
    /// The keys from PREFIX to before END
    #[arg(long)]
    pub end: Option<OsString>,
    /// All keys, in place of PREFIX
    #[arg(long)]
    pub all: bool,
}

fn parse_name(text: &str) -> Result<String, String> {
    check_name(text).map(|()| text.to_owned()).map_err(|why| why.to_string())
}
