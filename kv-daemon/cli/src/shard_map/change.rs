//! The commands that change the live shard map. Those that decide where slots go (`add`, `drain`,
//! `remove`, `weight`, `forget`, `cancel`, `apply`) all take the same steps: show a preview, ask
//! for confirmation, make the change, and show the progress until the slots have moved. `pause`,
//! `resume` and `limit` act at once.

use carp::{Member, ShardMap};
use kv_client::json::shard_map::PlannedChange;
use kv_client::{Error, InstalledMap, MapChange};
use kv_service::units::format_size;
use serde_json::json;

use super::{moves, preview};
use crate::args::{ApplyArgs, ChangeCommand, ChangeOptions, ForgetArgs, Format};
use crate::cluster::ask_until_success;
use crate::exit::{CliError, UNHEALTHY};
use crate::output::{self, counted};
use crate::session::Session;

/// `kv carp add`, `drain`, `remove` and `weight`.
pub async fn members(
    session: &Session,
    command: ChangeCommand,
    options: &ChangeOptions,
) -> Result<(), CliError> {
    let change = super::change_of(command)?;
    let plan = session.client.plan_change(&change).await?;
    let make_change =
        async || Ok(session.client.change_shard_map(&MapChange::Members(change)).await?);
    confirm_and_apply(session, options, &plan, None, make_change).await
}

/// `kv carp forget`.
pub async fn forget(session: &Session, args: &ForgetArgs) -> Result<(), CliError> {
    let id = super::member_id(&args.name)?;
    if !args.accept_data_loss && !args.options.dry_run {
        return Err(CliError::usage(format!(
            "all keys of {id} would be lost. If the cluster still works, use kv carp drain; if \
             some of its data is left, use kv recover; otherwise add --accept-data-loss"
        )));
    }
    let before = super::load(session, None).await?;
    let mut after = before.clone();
    after.forget(&id).map_err(super::plan_error)?;
    let lost_slots = counted(before.diff(&after).len(), "slot");
    let warning = format!("the keys in the {lost_slots} of {id} will be lost");
    let plan = PlannedChange::between(Some(&before), &after);
    let make_change = async || Ok(session.client.change_shard_map(&MapChange::Forget(id)).await?);
    confirm_and_apply(session, &args.options, &plan, Some(warning), make_change).await
}

/// `kv carp cancel`.
pub async fn cancel(session: &Session, options: &ChangeOptions) -> Result<(), CliError> {
    let before = super::load(session, None).await?;
    let mut after = before.clone();
    after.cancel_moves();
    let cancelled_slots = counted(before.slots_left(), "slot");
    let warning = format!("the planned moves of {cancelled_slots} will be cancelled");
    let plan = PlannedChange::between(Some(&before), &after);
    let make_change = async || Ok(session.client.change_shard_map(&MapChange::Cancel).await?);
    confirm_and_apply(session, options, &plan, Some(warning), make_change).await
}

/// `kv carp apply`.
pub async fn apply(session: &Session, args: &ApplyArgs) -> Result<(), CliError> {
    let before = session.client.shard_map().await?;
    let after = super::read_file(&args.file, before.as_ref())?;
    let make_change = async || {
        let installed = session.client.set_shard_map(&after).await?;
        // Clusters without a map do not know each other, so each needs its own copy.
        if before.is_none() {
            for member in after.members() {
                send_first_map(session, member, &after).await?;
            }
        }
        Ok(installed)
    };
    let plan = PlannedChange::between(before.as_ref(), &after);
    confirm_and_apply(session, &args.options, &plan, None, make_change).await
}

/// `kv carp pause`.
pub async fn pause(session: &Session) -> Result<(), CliError> {
    let success_message = "moves are paused; continue them with kv carp resume";
    set_pace(session, &MapChange::Pause, success_message).await
}

/// `kv carp resume`.
pub async fn resume(session: &Session) -> Result<(), CliError> {
    let success_message = "moves continue; follow them with kv carp moves --watch";
    set_pace(session, &MapChange::Resume, success_message).await
}

/// `kv carp limit`.
pub async fn limit(session: &Session, bytes_per_s: u64) -> Result<(), CliError> {
    let success_message = match bytes_per_s {
        0 => "slots move without a speed limit".to_owned(),
        _ => format!("each cluster sends at most {} per second", format_size(bytes_per_s)),
    };
    set_pace(session, &MapChange::Limit(bytes_per_s), &success_message).await
}

/// Pauses, resumes or throttles the moves, then prints the message `success_message`.
async fn set_pace(
    session: &Session,
    change: &MapChange,
    success_message: &str,
) -> Result<(), CliError> {
    let InstalledMap { epoch, changed } = session.client.change_shard_map(change).await?;
    if session.format == Format::Json {
        output::print_json(&json!({ "epoch": epoch, "changed": changed }))?;
    }
    session.note(success_message);
    Ok(())
}

/// Shows the plan and the warning, asks for confirmation, calls `make_change` to make the change,
/// and follows the moves.
async fn confirm_and_apply(
    session: &Session,
    options: &ChangeOptions,
    plan: &PlannedChange,
    warning: Option<String>,
    make_change: impl AsyncFnOnce() -> Result<InstalledMap, CliError>,
) -> Result<(), CliError> {
    let is_json = options.follow.json || session.format == Format::Json;
    if !is_json {
        preview::show(session, plan)?;
    }
    if let Some(warning) = warning {
        session.note(warning);
    }
    if options.dry_run {
        if is_json {
            output::print_json(&json!({ "plan": plan, "changed": false }))?;
        }
        session.note("nothing was changed");
        return Ok(());
    }
    if !options.yes && !preview::ask_to_confirm("Make this change?")? {
        return Err(CliError::other("nothing was changed"));
    }
    let InstalledMap { epoch, changed } = make_change().await?;
    if is_json {
        output::print_json(&json!({ "plan": plan, "changed": changed, "epoch": epoch }))?;
    }
    if options.no_wait {
        session.note(format!(
            "epoch {epoch} is committed; follow the moves with kv carp moves --watch"
        ));
        return Ok(());
    }
    moves::follow(session, epoch, options.follow.stall_timeout).await.map(drop)
}

/// Sends the initial map to a member, trying its nodes in turn. Sending a map twice does no harm.
async fn send_first_map(
    session: &Session,
    member: &Member,
    map: &ShardMap,
) -> Result<(), CliError> {
    let servers = super::servers(member);
    let sent = ask_until_success(&servers, async |server| {
        match session.client.set_shard_map_at(server, map).await {
            Ok(_) => Ok(Ok(())),
            // The outer `Ok` stops `ask_until_success`: the other nodes would refuse the map too.
            Err(refused @ Error::InvalidRequest(_)) => Ok(Err(refused.to_string())),
            Err(error) => Err(error.to_string()),
        }
    });
    sent.await.and_then(|accepted| accepted).map_err(|why| {
        let id = &member.id;
        CliError::new(UNHEALTHY, format!("{id} does not have the shard map yet: {why}"))
    })
}
