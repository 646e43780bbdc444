//! `kv carp apply`: installs a shard map from a file. First shows what would move and, on a
//! terminal, asks for confirmation.

use std::io::{self, IsTerminal, Write as _};

use carp::plan::compare_members;
use carp::{Member, ShardMap};
use kv_client::Error;
use serde_json::json;

use super::plan;
use crate::args::{ApplyArgs, Format};
use crate::cluster::ask_in_turn;
use crate::exit::{CliError, FAILURE, UNHEALTHY};
use crate::output;
use crate::session::Session;

pub async fn apply(session: &Session, args: &ApplyArgs) -> Result<(), CliError> {
    let before = session.client.shard_map().await?;
    let after = super::read_file(&args.file, before.as_ref())?;
    if session.format != Format::Json {
        let mut out = output::stdout();
        plan::member_table(before.as_ref(), &after).show(session.format, &mut out)?;
        out.flush()?;
    }
    let moved = before.as_ref().map_or(0, |before| before.diff(&after).len());
    let epoch = before.as_ref().map_or("none".to_owned(), |before| before.epoch().to_string());
    let slots = after.slots().count();
    session.note(format!("{moved} of {slots} slots move; epoch {epoch} becomes {}", after.epoch()));
    if !args.yes && !is_confirmed()? {
        return Err(CliError::new(FAILURE, "nothing was changed"));
    }

    let installed = session.client.set_shard_map(&after).await?;
    // Send the map to every cluster. Clusters that have a map fetch newer maps from each other, but
    // a new cluster has none yet. Besides, only a cluster's answer confirms that it uses the map.
    let mut not_reached = Vec::new();
    for member in after.members() {
        if let Err(why) = send(session, member, &after).await {
            not_reached.push(format!("{}: {why}", member.id));
        }
    }
    if session.format == Format::Json {
        output::print_json(&json!({
            "epoch": installed.epoch, "changed": installed.changed, "moved": moved,
            "members": compare_members(before.as_ref(), &after), "not_reached": not_reached,
        }))?;
    }
    let done = match (installed.changed, not_reached.is_empty()) {
        (true, true) => "is in force in every cluster",
        (false, true) => "was in force already",
        (_, false) => "is in force, but not in every cluster",
    };
    session.note(format!("epoch {} {done}", installed.epoch));
    match not_reached.is_empty() {
        true => Ok(()),
        false => Err(CliError::new(
            UNHEALTHY,
            format!(
                "not every cluster has the shard map yet; apply it again, or see kv carp check: {}",
                not_reached.join("; ")
            ),
        )),
    }
}

/// Asks for confirmation. Without a terminal there is nobody to ask, and the answer is yes.
fn is_confirmed() -> Result<bool, CliError> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(true);
    }
    let _ = write!(io::stderr(), "Install this shard map? [y/N] ");
    let mut answer = String::new();
    let read = io::stdin().read_line(&mut answer);
    read.map_err(|error| CliError::other(format!("cannot read the answer: {error}")))?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Sends the shard map to a member cluster, trying its nodes in turn. Sending a map twice does no
/// harm.
async fn send(session: &Session, member: &Member, map: &ShardMap) -> Result<(), String> {
    ask_in_turn(&super::servers(member), async |server| {
        match session.client.set_shard_map_at(server, map).await {
            Ok(_) => Ok(Ok(())),
            // The other nodes of the cluster would refuse the map too.
            Err(refused @ Error::InvalidRequest(_)) => Ok(Err(refused.to_string())),
            Err(error) => Err(error.to_string()),
        }
    })
    .await?
}
