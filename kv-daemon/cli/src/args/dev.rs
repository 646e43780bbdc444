//! The arguments of `kv dev`.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

/// The default directory of `kv dev`.
pub const DEV_DIR: &str = "kv-dev";

/// `kv dev`.
#[derive(Debug, Subcommand)]
pub enum DevCommand {
    /// Start clusters and keep them running until Ctrl-C
    Up(UpArgs),
    /// Stop the clusters that were started in this directory
    Down(DirArgs),
    /// Show the nodes and whether they are ready
    Status(DirArgs),
    /// Make certificates for nodes and clients; CAs that are already in DIR are kept
    Certs(CertsArgs),
}

/// `kv dev certs`.
#[derive(Debug, Parser)]
pub struct CertsArgs {
    /// The directory for the files
    pub dir: PathBuf,
    /// Names and addresses of the nodes, besides localhost
    #[arg(value_name = "HOST")]
    pub hosts: Vec<String>,
}

/// `kv dev up`.
#[derive(Debug, Parser)]
pub struct UpArgs {
    /// Nodes in each cluster [default: as stored in --dir, otherwise 3]
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: Option<u16>,
    /// Number of clusters; several share a shard map [default: as stored in --dir, otherwise 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=26))]
    pub clusters: Option<u16>,
    /// The port of the first node; the others get the next ports [default: free ports from 8001 on]
    #[arg(long, env = "KV_DEV_PORT_BASE", value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub port_base: Option<u16>,
    /// The directory for data and logs; if it has data already, the clusters continue with it
    #[arg(long, default_value = DEV_DIR, value_name = "DIR")]
    pub dir: PathBuf,
    /// Return when the clusters are ready, and leave them running
    #[arg(long)]
    pub detach: bool,
}

/// The arguments of `kv dev down` and `kv dev status`.
#[derive(Debug, Parser)]
pub struct DirArgs {
    /// The directory in which the clusters were started
    #[arg(long, default_value = DEV_DIR, value_name = "DIR")]
    pub dir: PathBuf,
}
