//! `kv member`, `kv leader` and `kv snapshot`: manage the members and the leader of one cluster,
//! and make a member take a snapshot.

use kv_client::{Error, ServerUrl};
use serde_json::{Value, json};

use crate::args::{LeaderCommand, MemberCommand};
use crate::cluster::{ask_until_success, check_status, get_json, leader_status};
use crate::exit::{CliError, OUTCOME_UNKNOWN, UNHEALTHY};
use crate::output::{self, Table, field};
use crate::session::Session;

/// `kv member`.
pub async fn run(session: &Session, command: MemberCommand) -> Result<(), CliError> {
    let client = &session.client;
    match command {
        MemberCommand::List => list(session).await,
        MemberCommand::Add { name, address, learner } => {
            let member =
                client.add_member(&name, &address, !learner).await.map_err(membership_error)?;
            report_role(session, &name, &member, learner)
        }
        MemberCommand::Promote { name } => {
            let member = client.promote_member(&name).await.map_err(membership_error)?;
            report_role(session, &name, &member, false)
        }
        MemberCommand::Remove { name } => {
            match client.remove_member(&name).await.map_err(membership_error)? {
                true => {
                    session.note(format!("removed {name}"));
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
pub async fn leader(session: &Session, command: Option<LeaderCommand>) -> Result<(), CliError> {
    let Some(LeaderCommand::Transfer { to }) = command else { return show_leader(session).await };
    let leader = session.client.transfer_leadership(to.as_deref()).await;
    let leader = leader.map_err(|error| match error {
        Error::OutcomeUnknown(why) => {
            let why = format!("{why}; run kv cluster-status to see the current leader");
            CliError::new(OUTCOME_UNKNOWN, why)
        }
        other => other.into(),
    })?;
    let state = if leader.changed { "leads now" } else { "already leads" };
    session.note(format!("{} {state}", leader.id));
    Ok(())
}

/// `kv snapshot`.
pub async fn snapshot(session: &Session) -> Result<(), CliError> {
    let taken = session.client.take_snapshot().await.map_err(|error| match error {
        Error::OutcomeUnknown(why) => {
            let advice =
                "the node may still be writing the snapshot; raise --timeout to wait longer";
            CliError::new(OUTCOME_UNKNOWN, format!("{why}; {advice}"))
        }
        other => other.into(),
    })?;
    let mut table = Table::new(&[">index", ">bytes", ">took ms"]);
    table.row(["index", "bytes", "took_ms"].map(|name| field(&taken[name])));
    Ok(output::print_data(session.format, &table, &taken)?)
}

async fn show_leader(session: &Session) -> Result<(), CliError> {
    let client = &session.client;
    let ask = async |server: &ServerUrl| get_json(client, server, "/cluster/leader").await;
    let leader =
        ask_until_success(&client.settings().servers, ask).await.map_err(CliError::no_server)?;
    let mut table = Table::new(&["leader", "url", ">term"]);
    table.row(["id", "url", "term"].map(|name| field(&leader[name])));
    Ok(output::print_data(session.format, &table, &leader)?)
}

async fn list(session: &Session) -> Result<(), CliError> {
    let servers = &session.client.settings().servers;
    let status = leader_status(session, servers).await.map_err(CliError::no_server)?;
    let names = ["id", "role", "becomes", "address", "reachable", "lag"];
    let headings = ["member", "role", "becomes", "address", "reachable", ">lag", "problem"];
    let mut table = Table::new(&headings);
    for member in status["members"].as_array().into_iter().flatten() {
        let problem = Some(&member["problem"]).filter(|it| !it.is_null());
        let problem = field(problem.unwrap_or(&member["waiting"]));
        table.row(names.map(|name| field(&member[name])).into_iter().chain([problem]));
    }
    output::print_data(session.format, &table, &json!({ "members": status["members"] }))?;
    check_status(&status).map_err(|why| CliError::new(UNHEALTHY, why))
}

/// Converts the error of a membership change. An unknown outcome gets its own message, because the
/// default message tells the user to read a key.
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

/// Prints the member's new role. `learner` says whether the user asked for a read replica. Fails if
/// the member should be a voter but is not one yet.
fn report_role(
    session: &Session,
    name: &str,
    member: &Value,
    learner: bool,
) -> Result<(), CliError> {
    if learner || member["voter"] == true {
        let role = if learner { "a read replica" } else { "a voter" };
        session.note(format!("{name} is {role}"));
        return Ok(());
    }
    let why = ["waiting", "problem"].iter().find_map(|field| member[field].as_str());
    let why = why.unwrap_or("it has not caught up yet");
    let message = format!("{name} is not a voter yet: {why}");
    Err(CliError::new(UNHEALTHY, message))
}
