//! `kv member`, `kv leader` and `kv snapshot`: manage the members and the leader of one cluster,
//! and make a member take a snapshot.

use kv_api::json::status::{Leader, MemberStatus, Snapshot};
use kv_api::text::bare_address;
use kv_client::Error;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::args::{LeaderCommand, MemberCommand};
use crate::cluster::{first_success, get_json, require_healthy};
use crate::exit::{CliError, OUTCOME_UNKNOWN, UNHEALTHY};
use crate::output::{self, Table, field_text};
use crate::session::Session;
use crate::survey::Cluster;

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
            let why = why.trim_end_matches('.');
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
    let snapshot = Snapshot::deserialize(&snapshot_info).map_err(CliError::from_library)?;
    table.add_row([snapshot.index, snapshot.bytes, snapshot.took_ms].map(field_text));
    Ok(output::print_data(session.format, &table, &snapshot_info)?)
}

async fn show_leader(session: &Session) -> Result<(), CliError> {
    let client = &session.client;
    let ask = |server| get_json::<Leader>(client, server, "/cluster/leader");
    let leader = first_success(client.settings().servers.iter().map(ask))
        .await
        .map_err(CliError::no_server)?;
    let mut table = Table::new(&["leader", "url", ">term"]);
    table.add_row([leader.id.clone(), leader.url.clone(), leader.term.to_string()]);
    Ok(output::print_data(session.format, &table, &leader)?)
}

async fn list_members(session: &Session) -> Result<(), CliError> {
    #[derive(Serialize, Deserialize)]
    struct MemberList {
        members: Option<Value>,
    }
    let status = Cluster::given(session).status(session).await.map_err(CliError::no_server)?;
    let headings = ["member", "role", "becomes", "address", "reachable", ">lag", "problem"];
    let mut table = Table::new(&headings);
    for member in &status.members {
        table.add_row([
            member.id.clone(),
            member.role.clone(),
            field_text(&member.becomes),
            member.address.clone(),
            field_text(member.reachable),
            field_text(member.lag),
            field_text(member.problem.as_ref().or(member.waiting_reason.as_ref())),
        ]);
    }
    let list = MemberList::deserialize(&status.json).map_err(CliError::from_library)?;
    output::print_data(session.format, &table, &list)?;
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
    let member = MemberStatus::deserialize(member).map_err(CliError::from_library)?;
    if wants_learner || member.voter {
        let role = if wants_learner { "a read replica" } else { "a voter" };
        session.print_note(format!("{name} is {role}"));
        return Ok(());
    }
    let why = member.waiting_reason.as_deref().or(member.problem.as_deref());
    let why = why.unwrap_or("it has not caught up yet");
    let message = format!("{name} is not a voter yet: {why}");
    Err(CliError::new(UNHEALTHY, message))
}
