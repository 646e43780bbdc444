//! The arguments of `kv carp`, the commands that show and change the shard map.
//!
//! Each key belongs to a *slot*, and the shard map assigns each slot to one of its *members*, which
//! are whole clusters. CARP is the Cache Array Routing Protocol; "the draft" is its Internet-Draft
//! of 1998.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand};
use kv_api::units::{parse_duration, parse_size};
use kv_client::ServerUrl;

use super::DistributionArgs;

/// `kv carp`.
#[derive(Debug, Subcommand)]
pub enum CarpCommand {
    /// Show the members of the shard map and how many slots they own
    Show(ShowArgs),
    /// Show the slot of a key, the cluster that owns the slot, and the best candidates to own it
    Route(RouteArgs),
    /// Add an empty running cluster, and move its share of the slots to it
    Add {
        /// The cluster.
        #[command(flatten)]
        member: NewMember,
        /// How to make the change.
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Move all slots of a cluster to the others
    Drain {
        /// The cluster.
        #[command(flatten)]
        member: MemberName,
        /// How to make the change.
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Remove a drained cluster from the shard map
    Remove {
        /// The cluster.
        #[command(flatten)]
        member: MemberName,
        /// How to make the change.
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Change the weight of a cluster and move slots to match; a draining one becomes active again
    Weight {
        /// The cluster.
        #[command(flatten)]
        member: MemberWeight,
        /// How to make the change.
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Move the keys of one {tag} to a cluster, where later changes leave them
    Move {
        /// The tag, with or without its braces
        tag: String,
        /// The name of the cluster
        cluster: String,
        /// How to make the change.
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Remove clusters that are lost for good; their keys are lost
    Forget(ForgetArgs),
    /// Show how far the slots have moved
    Moves(MovesArgs),
    /// Set how much each cluster may send in a second while slots move
    Limit {
        /// A size such as 64MiB, or `off`
        #[arg(value_name = "SIZE|off", value_parser = parse_speed_limit)]
        bytes_per_s: u64,
    },
    /// Suspend the moves
    Pause,
    /// Continue the moves after `pause`
    Resume,
    /// Put restored clusters in the place of lost ones: kv carp attach a=URL,URL b=URL
    Attach(AttachArgs),
    /// End a conflict between two maps: the given server's cluster takes the map of another
    Adopt {
        /// The cluster whose map is right
        cluster: String,
        /// Go on although slots get another owner without their keys
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// Give up the remaining moves; slots that have moved stay where they are now
    Cancel(ChangeOptions),
    /// Show which slots a change would move, also for a map in a file; changes nothing
    Plan(PlanArgs),
    /// Install a shard map from a file written by `new` or `plan --out`, and move slots to match
    Apply(ApplyArgs),
    /// Show how many keys each cluster holds
    Stats(StatsArgs),
    /// Check that every node of every cluster has the same shard map
    Check,
    /// Measure how evenly keys are spread, compared with the CARP draft of 1998; needs no server
    Distribution(DistributionArgs),
    /// Print a new shard map: kv carp new --member a=URL,URL --member b=URL > carp.json
    New(NewArgs),
    /// Compute hashes and routes of the CARP draft of 1998, for comparison; needs no server
    #[command(subcommand)]
    Draft(DraftCommand),
}

/// Where to read the shard map from.
#[derive(Debug, Parser)]
pub struct MapFile {
    /// Read the shard map from this file instead of from the servers
    #[arg(long = "map", value_name = "FILE")]
    pub path: Option<PathBuf>,
}

/// `kv carp show`.
#[derive(Debug, Parser)]
pub struct ShowArgs {
    /// Where to read the shard map from.
    #[command(flatten)]
    pub map: MapFile,
    /// Also draw the current and the planned owner of each slot into this file
    #[arg(long, value_name = "FILE")]
    pub svg: Option<PathBuf>,
}

/// `kv carp route`.
#[derive(Debug, Parser)]
pub struct RouteArgs {
    /// The keys
    #[arg(required = true)]
    pub keys: Vec<String>,
    /// Where to read the shard map from.
    #[command(flatten)]
    pub map: MapFile,
}

/// `kv carp plan`.
#[derive(Debug, Parser)]
pub struct PlanArgs {
    /// The change.
    #[command(subcommand)]
    pub change: ChangeCommand,
    /// Read the shard map from this file instead of from the servers
    #[arg(long, value_name = "FILE", global = true)]
    pub map: Option<PathBuf>,
    /// Write the changed shard map to this file
    #[arg(long, value_name = "FILE", global = true)]
    pub out: Option<PathBuf>,
    /// Write a diagram of the slot moves between clusters to this file
    #[arg(long, value_name = "FILE", global = true)]
    pub svg: Option<PathBuf>,
}

/// `kv carp apply`.
#[derive(Debug, Parser)]
pub struct ApplyArgs {
    /// A file with the new shard map
    pub file: PathBuf,
    /// Let an empty cluster serve although others do not answer, which may know that it has lost its keys
    #[arg(long)]
    pub accept_data_loss: bool,
    /// How to make the change.
    #[command(flatten)]
    pub options: ChangeOptions,
}

/// `kv carp attach`.
#[derive(Debug, Parser)]
pub struct AttachArgs {
    /// Each cluster that was restored or has moved, with its URLs [default: that of the given server]
    #[arg(value_name = "NAME=URL,...", value_parser = parse_member_spec)]
    pub clusters: Vec<MemberSpec>,
    /// Also remove these clusters, which are lost for good
    #[arg(long, value_name = "NAME", num_args = 1..)]
    pub forget: Vec<String>,
    /// Go on although no cluster has the keys of some slots
    #[arg(long)]
    pub accept_data_loss: bool,
    /// Make a separate store of the clusters, while the one that they were restored from runs on
    #[arg(long)]
    pub new_store: bool,
}

/// `kv carp forget`.
#[derive(Debug, Parser)]
pub struct ForgetArgs {
    /// The names of all clusters that do not answer
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Confirm that all keys of these clusters are given up
    #[arg(long)]
    pub accept_data_loss: bool,
    /// How to make the change.
    #[command(flatten)]
    pub options: ChangeOptions,
}

/// `kv carp moves`.
#[derive(Debug, Parser)]
pub struct MovesArgs {
    /// Show a progress bar until all slots have moved
    #[arg(long)]
    pub watch: bool,
    /// How to follow the moves.
    #[command(flatten)]
    pub progress: ProgressOptions,
}

/// The options of the commands that decide where slots go.
#[derive(Debug, Parser)]
pub struct ChangeOptions {
    /// Only show what would move
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation; without a terminal, kv never asks
    #[arg(short, long)]
    pub yes: bool,
    /// Return when the change is decided, and let the slots move in the background
    #[arg(long)]
    pub no_wait: bool,
    /// How to follow the moves.
    #[command(flatten)]
    pub progress: ProgressOptions,
}

/// The options of the commands that wait for slots to move and show the progress.
#[derive(Debug, Parser)]
pub struct ProgressOptions {
    /// Stop waiting, with exit code 8, if nothing has moved for this long
    #[arg(long, default_value = "1m", value_name = "DURATION", value_parser = parse_duration)]
    pub stall_timeout: Duration,
    /// The same as --format json
    #[arg(long)]
    pub json: bool,
}

/// A change of the members of the shard map.
#[derive(Debug, Subcommand)]
pub enum ChangeCommand {
    /// Add a cluster, which gets its share of the slots
    Add(NewMember),
    /// Take all slots from a cluster
    Drain(MemberName),
    /// Remove a drained cluster from the shard map
    Remove(MemberName),
    /// Change the weight of a cluster; a draining one becomes active again
    Weight(MemberWeight),
}

/// A cluster to add.
#[derive(Debug, Parser)]
pub struct NewMember {
    /// The permanent name of the cluster
    pub name: String,
    /// The URLs of its nodes
    #[arg(long = "url", value_name = "URL,...", value_delimiter = ',', required = true)]
    pub urls: Vec<ServerUrl>,
    /// How many slots it gets, relative to the weights of the others
    #[arg(long, default_value_t = 1)]
    pub weight: u32,
}

/// A cluster in the shard map.
#[derive(Debug, Parser)]
pub struct MemberName {
    /// The name of the cluster
    pub name: String,
}

/// A cluster in the shard map, with its new weight.
#[derive(Debug, Parser)]
pub struct MemberWeight {
    /// The name of the cluster
    pub name: String,
    /// How many slots it gets, relative to the weights of the others
    pub weight: u32,
}

/// `kv carp stats`.
#[derive(Debug, Parser)]
pub struct StatsArgs {
    /// Show the N largest slots of each cluster instead of totals
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub top: u64,
}

/// `kv carp new`.
#[derive(Debug, Parser)]
pub struct NewArgs {
    /// A cluster and the URLs of its nodes, preferred ones first
    #[arg(long = "member", value_name = "NAME=URL,...", required = true, value_parser = parse_member_spec)]
    pub members: Vec<MemberSpec>,
    /// The weight of a cluster [default: 1]
    #[arg(long = "weight", value_name = "NAME=N", value_parser = parse_weight_spec)]
    pub weights: Vec<WeightSpec>,
    /// The name of the shard map
    #[arg(long, default_value = "kv")]
    pub name: String,
    /// Place the slots by consistent hashing of each host:port, in uneven shares
    #[arg(long, conflicts_with = "weights")]
    pub ring: bool,
}

/// A `--member` argument, such as `a=http://127.0.0.1:8001,http://127.0.0.1:8002`.
#[derive(Clone, Debug)]
pub struct MemberSpec {
    /// The name of the cluster.
    pub name: String,
    /// The URLs of its nodes.
    pub urls: Vec<ServerUrl>,
}

/// A member's name and weight, such as `a=2`. The CARP draft calls the weight a load factor.
#[derive(Clone, Debug)]
pub struct WeightSpec {
    /// The name of the cluster.
    pub name: String,
    /// Its weight.
    pub weight: u32,
}

/// `kv carp draft`.
#[derive(Debug, Subcommand)]
pub enum DraftCommand {
    /// Print the hashes of keys and members, and the combined hash of each key with each member
    Hash {
        /// The keys
        #[arg(required = true)]
        keys: Vec<String>,
        /// A member to combine each key with
        #[arg(long = "member", value_name = "NAME")]
        members: Vec<String>,
    },
    /// Print all members for each key, best first, with their scores
    Route {
        /// The keys
        #[arg(required = true)]
        keys: Vec<String>,
        /// A member [default load factor: 1]
        #[arg(long = "member", value_name = "NAME[=LOAD]", required = true, value_parser = parse_load_factor_spec)]
        members: Vec<WeightSpec>,
    },
    /// Print the members in the draft's text format, the Proxy Array Membership Table
    Table {
        /// A member, named by host and port [default load factor: 1]
        #[arg(long = "member", value_name = "HOST:PORT[=LOAD]", required = true, value_parser = parse_load_factor_spec)]
        members: Vec<WeightSpec>,
        /// The name of the proxy array
        #[arg(long, default_value = "kv")]
        name: String,
    },
}

/// Parses a speed limit. `off` becomes 0, which the servers treat as no limit. A literal `0` is
/// refused, because a user could expect it to pause the moves.
fn parse_speed_limit(text: &str) -> Result<u64, String> {
    if text == "off" {
        return Ok(0);
    }
    match parse_size(text.strip_suffix("/s").unwrap_or(text))? {
        0 => Err("use `off` for no limit, or kv carp pause to suspend the moves".to_owned()),
        bytes => Ok(bytes),
    }
}

fn parse_member_spec(text: &str) -> Result<MemberSpec, String> {
    let (name, urls) = text.split_once('=').ok_or("use the form NAME=URL,URL")?;
    let urls: Result<Vec<ServerUrl>, String> = urls.split(',').map(str::parse).collect();
    Ok(MemberSpec { name: name.to_owned(), urls: urls? })
}

fn parse_weight_spec(text: &str) -> Result<WeightSpec, String> {
    let (name, weight) = text.split_once('=').ok_or("use the form NAME=N, for example a=2")?;
    let weight = weight.parse().map_err(|_| format!("`{weight}` is not a whole number"))?;
    Ok(WeightSpec { name: name.to_owned(), weight })
}

/// Parses `NAME=N`, or a bare `NAME`, which gets the weight 1.
fn parse_load_factor_spec(text: &str) -> Result<WeightSpec, String> {
    match text.contains('=') {
        true => parse_weight_spec(text),
        false => Ok(WeightSpec { name: text.to_owned(), weight: 1 }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_arguments_are_parsed() {
        let spec = parse_member_spec("a=http://127.0.0.1:8001,127.0.0.1:8002").unwrap();
        assert_eq!((spec.name.as_str(), spec.urls.len()), ("a", 2));
        assert!(parse_member_spec("a").is_err() && parse_member_spec("a=").is_err());
        assert_eq!(parse_load_factor_spec("a:80=3").unwrap().weight, 3);
        assert_eq!(parse_load_factor_spec("a:80").unwrap().weight, 1);
        assert!(parse_weight_spec("a").is_err() && parse_weight_spec("a=-1").is_err());
    }
}
