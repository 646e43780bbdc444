//! `kv carp`: the commands for the shard map, which assigns slots (groups of keys) to members
//! (clusters). Each command has its own file; only `apply` changes a map that is in use.

mod apply;
mod check;
mod draft;
mod new;
mod plan;
mod route;
mod show;
mod stats;

pub use new::pretty_json;

use std::path::Path;

use carp::{Member, MemberId, ShardMap};
use kv_client::ServerUrl;

use crate::args::CarpCommand;
use crate::distribution::distribution;
use crate::exit::CliError;
use crate::session::Session;

pub async fn run(session: &Session, command: CarpCommand) -> Result<(), CliError> {
    match command {
        CarpCommand::Show(map) => show::show(session, &map).await,
        CarpCommand::Route(args) => route::route(session, &args).await,
        CarpCommand::Plan(args) => plan::plan(session, args).await,
        CarpCommand::Apply(args) => apply::apply(session, &args).await,
        CarpCommand::Stats(args) => stats::stats(session, &args).await,
        CarpCommand::Check => check::check(session).await,
        CarpCommand::Distribution(args) => distribution(session, &args),
        CarpCommand::New(args) => new::new(args),
        CarpCommand::Draft(command) => draft::run(session, command),
    }
}

/// Reads the shard map from a file, or fetches it from the servers.
async fn load(session: &Session, file: Option<&Path>) -> Result<ShardMap, CliError> {
    if let Some(path) = file {
        return read_file(path, None);
    }
    let no_map = "there is no shard map: the servers are a single cluster, which owns every key";
    session.client.shard_map().await?.ok_or_else(|| CliError::other(no_map))
}

/// Reads a shard map from a file; `-` is standard input. If the file lists only members, this
/// function assigns the slots, moving as few as possible compared with the current map `in_force`.
pub fn read_file(path: &Path, in_force: Option<&ShardMap>) -> Result<ShardMap, CliError> {
    let file = if path.as_os_str() == "-" { Path::new("/dev/stdin") } else { path };
    let text = std::fs::read(file).map_err(|error| CliError::file(path, error))?;
    let map = match in_force {
        Some(in_force) => in_force.update_from_json(&text),
        None => ShardMap::create_from_json(&text),
    };
    map.map_err(|error| CliError::file(path, error))
}

/// For each slot the index of its owner in `names`; `None` if some owner is not in `names`.
pub fn slot_owners(map: &ShardMap, names: &[&str]) -> Option<Vec<usize>> {
    let index = |slot| {
        let owner = map.owner(slot)?.id.as_str();
        names.iter().position(|name| *name == owner)
    };
    map.slots().all().map(index).collect()
}

/// The servers of a member.
pub fn servers(member: &Member) -> Vec<ServerUrl> {
    member.urls.iter().filter_map(|url| url.parse().ok()).collect()
}

/// A member from its arguments on the command line.
fn member(name: &str, urls: &[ServerUrl], weight: u32) -> Result<Member, CliError> {
    let id = MemberId::new(name).ok_or_else(|| {
        CliError::usage(format!(
            "`{name}` is not a valid name; use 1 to 128 of the characters a-z A-Z 0-9 . - _ :"
        ))
    })?;
    let mut member = Member::new(id, urls.iter().map(ServerUrl::to_string).collect());
    member.weight = weight;
    member.validate().map_err(|error| CliError::usage(error.to_string()))?;
    Ok(member)
}
