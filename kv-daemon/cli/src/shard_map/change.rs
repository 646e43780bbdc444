//! The commands that change the live shard map, which assigns slots (groups of keys) to its members
//! (clusters). The commands `add`, `drain`, `remove`, `weight`, `move`, `forget`, `cancel` and
//! `apply` decide where slots go. They all take the same steps: show a preview, ask for confirmation, make
//! the change, and show the progress until the slots have moved. The commands `pause`, `resume` and
//! `limit` act at once.

use carp::{Member, MemberState, ShardMap};
use kv_api::json::rights::AuthStatus;
use kv_api::json::shard_map::PlannedChange;
use kv_api::units::format_size;
use kv_client::internal::rights::read;
use kv_client::internal::{plan_with_map, put_map};
use kv_client::{Error, InstalledMap, MapChange};
use serde_json::json;

use super::moves::{self, Goal};
use super::preview::Preview;
use crate::args::{ApplyArgs, ChangeCommand, ChangeOptions, ForgetArgs, Format};
use crate::cluster::ask_until_success;
use crate::exit::{CliError, UNHEALTHY};
use crate::output::{self, count_with_noun};
use crate::session::Session;

/// `kv carp add`, `drain`, `remove` and `weight`.
pub async fn change_members(
    session: &Session,
    command: ChangeCommand,
    options: &ChangeOptions,
) -> Result<(), CliError> {
    let change = super::parse_change(session, command)?;
    let (plan, after) = plan_with_map(&session.client, &change).await?;
    let preview = Preview::fetch(session, plan, after.as_ref()).await;
    let make_change =
        async || Ok(session.client.change_shard_map(&MapChange::Members(change)).await?);
    confirm_and_apply(session, options, preview, make_change).await
}

/// `kv carp move`.
pub async fn move_tag(
    session: &Session,
    tag: &str,
    cluster: &str,
    options: &ChangeOptions,
) -> Result<(), CliError> {
    let (to, before) = (super::parse_cluster_name(cluster)?, super::load_map(session, None).await?);
    if tag.is_empty() {
        return Err(CliError::usage("the tag must not be empty"));
    }
    if before.member(&to).is_some_and(|it| it.state == MemberState::Draining) {
        return Err(CliError::other(format!(
            "{to} is draining; give it a weight first, with kv carp weight"
        )));
    }
    let mut after = before.clone();
    after.pin(tag.as_bytes(), &to).map_err(super::plan_error)?;
    let plan = PlannedChange::between(Some(&before), &after);
    let preview = Preview::fetch(session, plan, Some(&after)).await;
    let make_change = async || Ok(session.client.move_tag(tag, &to).await?);
    confirm_and_apply(session, options, preview, make_change).await
}

/// `kv carp forget`: removes lost clusters from the map without moving their keys.
pub async fn forget(session: &Session, args: &ForgetArgs) -> Result<(), CliError> {
    let lost = args.names.iter().map(|it| super::parse_cluster_name(it));
    let lost = Vec::from_iter(lost.collect::<Result<std::collections::BTreeSet<_>, _>>()?);
    let names = args.names.join(" and ");
    if !args.accept_data_loss && !args.options.dry_run {
        return Err(CliError::usage(format!(
            "all keys of {names} would be lost. If the cluster still works, use kv carp drain; if \
             some of its data is left, use kv recover; otherwise add --accept-data-loss"
        )));
    }
    let before = super::load_map(session, None).await?;
    let mut after = before.clone();
    // If only draining clusters are left, the servers may end the drain of one.
    let mut others = before.members().iter().filter(|it| !lost.contains(&it.id));
    if others.clone().all(|it| it.state == MemberState::Draining)
        && let Some(heir) = others.next()
    {
        let plan = after.plan(carp::Change::Weight(heir.id.clone(), heir.weight));
        plan.and_then(|it| after.start_plan(&it)).map_err(super::plan_error)?;
    }
    lost.iter().try_for_each(|id| after.forget_member(id)).map_err(super::plan_error)?;
    carp::internal::count_as_one_change(&mut after, before.epoch());
    let lost_slots = count_with_noun(before.diff(&after).len(), "slot");
    let warning = format!(
        "the keys in the {lost_slots} of {names} will be lost. Make sure that {names} cannot start again with the old data, and take writes"
    );
    let plan = PlannedChange::between(Some(&before), &after);
    let preview = Preview { begins_term: true, ..Preview::new(plan, vec![warning]) };
    let make_change =
        async || session.client.forget_clusters(&lost).await.map_err(with_rerun_advice);
    let Some(epoch) = confirm(session, &args.options, preview, make_change).await? else {
        return Ok(());
    };
    // Other clusters may be lost too.
    follow_moves(session, &args.options, Goal { epoch_min: epoch, needs_all_clusters: false }).await
}

/// `kv carp cancel`: cancels the planned moves.
pub async fn cancel(session: &Session, options: &ChangeOptions) -> Result<(), CliError> {
    let before = super::load_map(session, None).await?;
    let mut after = before.clone();
    after.cancel_moves();
    let cancelled_slots = count_with_noun(before.slots_to_move(), "slot");
    let warning = format!("the planned moves of {cancelled_slots} will be cancelled");
    let plan = PlannedChange::between(Some(&before), &after);
    let make_change = async || Ok(session.client.change_shard_map(&MapChange::Cancel).await?);
    confirm_and_apply(session, options, Preview::new(plan, vec![warning]), make_change).await
}

/// `kv carp apply`: installs a shard map from a file.
pub async fn apply(session: &Session, args: &ApplyArgs) -> Result<(), CliError> {
    let before = session.client.shard_map().await?;
    let after = super::read_map_file("carp apply", &args.file, before.as_ref())?;
    let make_change = async || {
        let installed = put_map(&session.client, None, &after, args.accept_data_loss).await?;
        // Clusters normally fetch a new map from each other. But before the first map they do not
        // know each other, so this command sends the first map to every cluster.
        if before.is_none() {
            for member in after.members() {
                send_initial_map(session, member, &after, args.accept_data_loss).await?;
            }
        }
        Ok(installed)
    };
    let plan = PlannedChange::between(before.as_ref(), &after);
    let mut preview = Preview::fetch(session, plan, before.as_ref().and(Some(&after))).await;
    let kept = after.pinned_slots();
    let pinned = before.iter().flat_map(ShardMap::pinned_slots);
    let freed_count = pinned.filter(|it| !kept.contains(it)).count();
    if freed_count != 0 {
        let slots = count_with_noun(freed_count, "slot");
        preview.warnings.push(format!("warning: this takes back the manual move of {slots}"));
    }
    confirm_and_apply(session, &args.options, preview, make_change).await
}

/// `kv carp pause`.
pub async fn pause(session: &Session) -> Result<(), CliError> {
    let success_message = "moves are paused; continue them with kv carp resume";
    change_move_pace(session, &MapChange::Pause, success_message).await
}

/// `kv carp resume`.
pub async fn resume(session: &Session) -> Result<(), CliError> {
    let success_message = "moves continue; follow them with kv carp moves --watch";
    change_move_pace(session, &MapChange::Resume, success_message).await
}

/// `kv carp limit`: limits the speed of the moves. 0 removes the limit.
pub async fn set_speed_limit(session: &Session, bytes_per_s: u64) -> Result<(), CliError> {
    let success_message = match bytes_per_s {
        0 => "slots move without a speed limit".to_owned(),
        _ => format!("each cluster sends at most {} per second", format_size(bytes_per_s)),
    };
    change_move_pace(session, &MapChange::LimitCopyRate(bytes_per_s), &success_message).await
}

/// Pauses, resumes or throttles the moves, then prints `success_message`.
async fn change_move_pace(
    session: &Session,
    change: &MapChange,
    success_message: &str,
) -> Result<(), CliError> {
    let InstalledMap { epoch, changed } = session.client.change_shard_map(change).await?;
    if session.format == Format::Json {
        output::print_json(&json!({ "epoch": epoch, "changed": changed }))?;
    }
    session.print_note(success_message);
    Ok(())
}

async fn confirm_and_apply(
    session: &Session,
    options: &ChangeOptions,
    preview: Preview,
    make_change: impl AsyncFnOnce() -> Result<InstalledMap, CliError>,
) -> Result<(), CliError> {
    let Some(epoch_min) = confirm(session, options, preview, make_change).await? else {
        return Ok(());
    };
    follow_moves(session, options, Goal { epoch_min, needs_all_clusters: true }).await
}

/// Shows the preview, asks for confirmation, and calls `make_change`. Returns the new epoch, except after a
/// dry run.
async fn confirm(
    session: &Session,
    options: &ChangeOptions,
    preview: Preview,
    make_change: impl AsyncFnOnce() -> Result<InstalledMap, CliError>,
) -> Result<Option<u64>, CliError> {
    let is_json = options.progress.json || session.format == Format::Json;
    if !is_json {
        preview.show(session)?;
    }
    preview.warnings.iter().for_each(|warning| session.print_note(warning));
    let Preview { plan, moving, .. } = &preview;
    if options.dry_run {
        if is_json {
            output::print_json(&json!({ "plan": plan, "moving": moving, "changed": false }))?;
        }
        if read::<AuthStatus>(&session.client, "/auth").await.is_ok_and(|it| !it.root) {
            session.print_warning("this change would be refused: it needs an administrator");
        }
        session.print_note("nothing was changed");
        return Ok(None);
    }
    // Without a terminal there is nobody to ask, and scripts go on.
    if !options.yes && crate::confirm::ask("Make this change?")? == Some(false) {
        return Err(CliError::other("nothing was changed"));
    }
    let InstalledMap { epoch, changed } = make_change().await?;
    if is_json {
        let change = json!({ "plan": plan, "moving": moving, "changed": changed, "epoch": epoch });
        output::print_json(&change)?;
    }
    Ok(Some(epoch))
}

async fn follow_moves(
    session: &Session,
    options: &ChangeOptions,
    goal: Goal,
) -> Result<(), CliError> {
    if options.no_wait {
        session.print_note(format!(
            "epoch {} is committed; follow the moves with kv carp moves --watch",
            goal.epoch_min
        ));
        return Ok(());
    }
    moves::show_progress_until_finished(session, goal, options.progress.stall_timeout)
        .await
        .map(drop)
}

/// Sends the initial map to a member, trying its nodes in turn. Sending a map twice does no harm.
async fn send_initial_map(
    session: &Session,
    member: &Member,
    map: &ShardMap,
    accepts_data_loss: bool,
) -> Result<(), CliError> {
    let servers = super::server_urls(member);
    let send_attempts = ask_until_success(&servers, async |server| {
        match put_map(&session.client, Some(server), map, accepts_data_loss).await {
            Ok(_) => Ok(Ok(())),
            // The outer `Ok` stops `ask_until_success`: the other nodes would refuse the map too.
            Err(refusal @ Error::InvalidRequest(_)) => Ok(Err(refusal.to_string())),
            Err(error) => Err(error.to_string()),
        }
    });
    send_attempts.await.and_then(|send_result| send_result).map_err(|why| {
        let id = &member.id;
        CliError::new(UNHEALTHY, format!("{id} does not have the shard map yet: {why}"))
    })
}

/// For the commands that begin a term, which take several steps.
pub(super) fn with_rerun_advice(error: Error) -> CliError {
    let Error::OutcomeUnknown(why) = error else { return error.into() };
    let advice = format!(
        "the command was interrupted ({why}); run it again, unless kv carp check shows that it has ended"
    );
    CliError::new(crate::exit::OUTCOME_UNKNOWN, advice)
}
