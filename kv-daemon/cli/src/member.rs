//! `kv member`, `kv leader` and `kv snapshot`: manage the members and the leader of one cluster,
//! and make a member take a snapshot.

use kv_client::Error;
use kv_service::text::bare_address;
use serde_json::{Value, json};

use crate::args::{LeaderCommand, MemberCommand};
use crate::cluster::{get_json_from_any, leader_status, require_healthy};
use crate::exit::{CliError, OUTCOME_UNKNOWN, UNHEALTHY};
use crate::output::{self, Table, field_text};
use crate::session::Session;

/// `kv member`.
pub async fn run(session: &Session, command: MemberCommand) -> Result<(), CliError> {
    let client = &session.client;
    match command {
        MemberCommand::List => list_members(session).await,
        MemberCommand::Add { name, address, learner } => {
            let member = client
                .add_member(&name, bare_address(&address), !learner)
                .await
                .map_err(membership_error)?;
            report_role(session, &name, &member, learner)
        }
        MemberCommand::Promote { name } => {
            let member = client.promote_member(&name).await.map_err(membership_error)?;
            report_role(session, &name, &member, false)
        }
        MemberCommand::Remove { name } => {
            match client.remove_member(&name).await.map_err(membership_error)? {
                true => {
                    session.print_note(format!("removed {name}"));
                    Ok(())
                }
                false => Err(CliError::new(
                    UNHEALTHY,
                    format!("{name} is still being removed; see kv member list"),
                )),
            }
        }
    }
}

/// `kv leader`.
pub async fn run_leader(session: &Session, command: Option<LeaderCommand>) -> Result<(), CliError> {
    let Some(LeaderCommand::Transfer { to }) = command else { return show_leader(session).await };
    let result = session.client.transfer_leadership(to.as_deref()).await;
    let transfer = result.map_err(|error| match error {
        Error::OutcomeUnknown(why) => {
            let why = format!("{why}; run kv cluster-status to see the current leader");
            CliError::new(OUTCOME_UNKNOWN, why)
        }
        other => other.into(),
    })?;
    let state = if transfer.changed { "leads now" } else { "already leads" };
    session.print_note(format!("{} {state}", transfer.id));
    Ok(())
}

/// `kv snapshot`.
pub async fn run_snapshot(session: &Session) -> Result<(), CliError> {
    let snapshot_info = session.client.take_snapshot().await.map_err(|error| match error {
        Error::OutcomeUnknown(why) => {
            let advice =
                "the node may still be writing the snapshot; raise --timeout to wait longer";
            CliError::new(OUTCOME_UNKNOWN, format!("{why}; {advice}"))
        }
        other => other.into(),
    })?;
    let mut table = Table::new(&[">index", ">bytes", ">took ms"]);
    table.add_row(["index", "bytes", "took_ms"].map(|name| field_text(&snapshot_info[name])));
    Ok(output::print_data(session.format, &table, &snapshot_info)?)
}

async fn show_leader(session: &Session) -> Result<(), CliError> {
    let client = &session.client;
    let leader = get_json_from_any(client, &client.settings().servers, "/cluster/leader")
        .await
        .map_err(CliError::no_server)?;
    let mut table = Table::new(&["leader", "url", ">term"]);
    table.add_row(["id", "url", "term"].map(|name| field_text(&leader[name])));
    Ok(output::print_data(session.format, &table, &leader)?)
}

async fn list_members(session: &Session) -> Result<(), CliError> {
    let servers = &session.client.settings().servers;
    let status = leader_status(session, servers).await.map_err(CliError::no_server)?;
    let json_fields = ["id", "role", "becomes", "address", "reachable", "lag"];
    let headings = ["member", "role", "becomes", "address", "reachable", ">lag", "problem"];
    let mut table = Table::new(&headings);
    for member in status["members"].as_array().into_iter().flatten() {
        let problem = Some(&member["problem"]).filter(|it| !it.is_null());
        let problem = field_text(problem.unwrap_or(&member["waiting"]));
        table.add_row(
            json_fields.map(|name| field_text(&member[name])).into_iter().chain([problem]),
        );
    }
    output::print_data(session.format, &table, &json!({ "members": status["members"] }))?;
    require_healthy(&status).map_err(|why| CliError::new(UNHEALTHY, why))
}

/// Converts the error of a membership change. An unknown outcome gets its own message, because the
/// default message tells the user to read the written key, and this request has no key.
fn membership_error(error: Error) -> CliError {
    match error {
        Error::OutcomeUnknown(why) => CliError::new(
            OUTCOME_UNKNOWN,
            format!(
                "the change may have been made ({why}); see kv member list, and repeat the command if \
                 it was not"
            ),
        ),
        other => other.into(),
    }
}

/// Prints the member's new role. Fails if the user asked for a voter, but the member is still a
/// learner (a read replica without a vote).
fn report_role(
    session: &Session,
    name: &str,
    member: &Value,
    wants_learner: bool,
) -> Result<(), CliError> {
    if wants_learner || member["voter"] == true {
        let role = if wants_learner { "a read replica" } else { "a voter" };
        session.print_note(format!("{name} is {role}"));
        return Ok(());
    }
    let why = ["waiting", "problem"].iter().find_map(|field| member[field].as_str());
    let why = why.unwrap_or("it has not caught up yet");
    let message = format!("{name} is not a voter yet: {why}");
    Err(CliError::new(UNHEALTHY, message))
}
