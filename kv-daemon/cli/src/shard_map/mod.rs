//! `kv carp`: the commands for the shard map, which assigns slots (groups of keys) to members
//! (clusters). Only the commands in the module `change` alter a map that is in use.

mod change;
mod charts;
mod check;
mod draft;
mod moves;
mod new;
mod plan;
mod preview;
mod progress;
mod ring;
mod route;
mod show;
mod stats;
mod take;

pub use new::pretty_json;

use std::path::Path;

use carp::{Change, ClusterName, Member, PlanError, ShardMap};
use kv_api::json::shard_map::warnings_about;
use kv_api::text::{bounded, json};
use kv_client::ServerUrl;

use crate::args::{CarpCommand, ChangeCommand};
use crate::distribution::distribution;
use crate::exit::CliError;
use crate::session::Session;

pub async fn run(session: &Session, command: CarpCommand) -> Result<(), CliError> {
    match command {
        CarpCommand::Show(args) => show::show(session, &args).await,
        CarpCommand::Route(args) => route::route(session, &args).await,
        CarpCommand::Plan(args) => plan::plan(session, args).await,
        CarpCommand::Add { member, options } => {
            change::change_members(session, ChangeCommand::Add(member), &options).await
        }
        CarpCommand::Drain { member, options } => {
            change::change_members(session, ChangeCommand::Drain(member), &options).await
        }
        CarpCommand::Remove { member, options } => {
            change::change_members(session, ChangeCommand::Remove(member), &options).await
        }
        CarpCommand::Weight { member, options } => {
            change::change_members(session, ChangeCommand::Weight(member), &options).await
        }
        CarpCommand::Move { tag, cluster, options } => {
            change::move_tag(session, &tag, &cluster, &options).await
        }
        CarpCommand::Forget(args) => change::forget(session, &args).await,
        CarpCommand::Apply(args) => change::apply(session, &args).await,
        CarpCommand::Moves(args) => moves::moves(session, &args).await,
        CarpCommand::Limit { bytes_per_s } => change::set_speed_limit(session, bytes_per_s).await,
        CarpCommand::Pause => change::pause(session).await,
        CarpCommand::Resume => change::resume(session).await,
        CarpCommand::Attach(args) => take::attach(session, &args).await,
        CarpCommand::Adopt { cluster, accept_data_loss } => {
            take::adopt(session, &cluster, accept_data_loss).await
        }
        CarpCommand::Cancel(options) => change::cancel(session, &options).await,
        CarpCommand::Stats(args) => stats::stats(session, &args).await,
        CarpCommand::Check => check::check(session).await,
        CarpCommand::Distribution(args) => distribution(session, &args),
        CarpCommand::New(args) => new::new(session, args),
        CarpCommand::Draft(command) => draft::run(session, command),
    }
}

/// Reads the shard map from a file, or fetches it from the servers.
async fn load_map(session: &Session, file: Option<&Path>) -> Result<ShardMap, CliError> {
    if let Some(path) = file {
        return read_map_file("--map", path, None);
    }
    let no_map_message =
        "there is no shard map: the servers are a single cluster, which owns every key";
    session.client.shard_map().await?.ok_or_else(|| CliError::other(no_map_message))
}

/// Reads a shard map from a file; `-` is standard input. If the file lists only members, this
/// function assigns the slots to them. As many slots as possible then keep the owner that they have
/// in `current_map`. `argument` is the flag or command that names the file.
pub fn read_map_file(
    argument: &str,
    path: &Path,
    current_map: Option<&ShardMap>,
) -> Result<ShardMap, CliError> {
    let file = if path.as_os_str() == "-" { Path::new("/dev/stdin") } else { path };
    let text = std::fs::File::open(file).and_then(|it| json::read(it, &bounded::SHARD_MAP));
    let text = text.map_err(|error| CliError::flag(argument, path, error))?.into_bytes();
    let map = match current_map {
        Some(current_map) => current_map.update_from_json(&text),
        None => ShardMap::create_from_json(&text),
    };
    let map = map.map_err(|error| CliError::file(path, error))?;
    for warning in warnings_about(&text, &map) {
        CliError::file(path, warning).print();
    }
    Ok(map)
}

/// Writes a file, and tells the user where it is. `what` describes the contents.
fn write_file(session: &Session, what: &str, path: &Path, text: &str) -> Result<(), CliError> {
    std::fs::write(path, text).map_err(|error| CliError::file(path, error))?;
    session.print_note(format!("{what} is in {}", path.display()));
    Ok(())
}

/// For each slot, returns the index of the slot's owner in `member_names`. Returns `None` if some
/// owner is not in `member_names`.
pub fn slot_owner_indexes(map: &ShardMap, member_names: &[&str]) -> Option<Vec<usize>> {
    let owner_index = |slot| {
        let owner = map.owner(slot)?.id.as_str();
        member_names.iter().position(|name| *name == owner)
    };
    map.slot_bits().all_slots().map(owner_index).collect()
}

/// The URLs of a member's servers. Invalid URLs are skipped.
pub fn server_urls(member: &Member) -> Vec<ServerUrl> {
    member.urls.iter().filter_map(|url| url.parse().ok()).collect()
}

/// Converts command line arguments to a change of the map's members.
fn parse_change(session: &Session, command: ChangeCommand) -> Result<Change, CliError> {
    Ok(match command {
        ChangeCommand::Add(new_member) => Change::Add(build_member(
            session,
            &new_member.name,
            &new_member.urls,
            new_member.weight,
        )?),
        ChangeCommand::Drain(member) => Change::Drain(parse_cluster_name(&member.name)?),
        ChangeCommand::Remove(member) => Change::Remove(parse_cluster_name(&member.name)?),
        ChangeCommand::Weight(member) => {
            Change::Weight(parse_cluster_name(&member.name)?, member.weight)
        }
    })
}

fn plan_error(error: PlanError) -> CliError {
    CliError::other(format!("this change is not possible: {error}"))
}

fn parse_cluster_name(name: &str) -> Result<ClusterName, CliError> {
    ClusterName::new(name).ok_or_else(|| {
        CliError::usage(format!(
            "`{name}` is not a valid name; use 1 to 128 of the characters a-z A-Z 0-9 . - _ :"
        ))
    })
}

/// Clients send their tokens to the URLs in a map, so `http://` is not guessed for those.
fn url_for_map(session: &Session, url: &ServerUrl) -> Result<String, CliError> {
    let settings = session.client.settings();
    let url = url.clone().with_tls_by_default(settings.tls.is_some());
    if settings.token.is_some() && !url.has_scheme() && !url.is_loopback() {
        let address = url.authority();
        return Err(CliError::usage(format!(
            "write https://{address}, or http://{address} if tokens may travel there in plain text"
        )));
    }
    Ok(url.to_string())
}

/// Builds a member from command line arguments.
fn build_member(
    session: &Session,
    name: &str,
    urls: &[ServerUrl],
    weight: u32,
) -> Result<Member, CliError> {
    let urls = urls.iter().map(|it| url_for_map(session, it)).collect::<Result<_, _>>()?;
    let mut member = Member::new(parse_cluster_name(name)?, urls);
    member.weight = weight;
    member.validate().map_err(|error| CliError::usage(error.to_string()))?;
    Ok(member)
}
