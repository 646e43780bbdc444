//! The dry run that precedes each change of the shard map: shows what would move, and asks whether
//! to go on. The shard map assigns slots (groups of keys) to members (clusters).

use std::io::{self, IsTerminal, Write as _};

use carp::ShardMap;
use kv_client::internal::{BlockingLease, blocking_leases};
use kv_client::json::shard_map::{PlannedChange, PlannedMove};

use crate::args::Format;
use crate::exit::CliError;
use crate::output::{self, Table};
use crate::session::Session;

const SEVERAL_CLUSTERS_WARNING: &str = "warning: with several clusters, the keys of a transaction or \
    a lease need the same {tag}. Clients of etcd's API can then no longer watch or delete a prefix \
    without a tag, and read one only with the metadata `scatter: true`. Kubernetes cannot work that \
    way (docs/etcd.md)";

/// Prints the members before and after a change. The table format also lists the moves.
pub fn show(session: &Session, plan: &PlannedChange) -> Result<(), CliError> {
    let mut out = output::stdout();
    member_table(plan).write_as(session.format, &mut out)?;
    if session.format == Format::Table && plan.moved != 0 {
        writeln!(out)?;
        move_table(&plan.moves).write_as(session.format, &mut out)?;
    }
    out.flush()?;
    session.print_note(format!(
        "{} of {} slots move ({:.2}%); epoch {} would become {}",
        plan.moved,
        plan.slots,
        100.0 * plan.moved as f64 / plan.slots as f64,
        plan.epoch.map_or("none".to_owned(), |epoch| epoch.to_string()),
        plan.epoch_after,
    ));
    Ok(())
}

/// What the change takes from clients, and which leases would hold it up.
pub async fn warnings(
    session: &Session,
    plan: &PlannedChange,
    map_after: Option<&ShardMap>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let owner_count = plan.members.iter().filter(|it| it.slots_before != 0).count();
    if owner_count <= 1 && plan.members.iter().any(|it| it.slots_before == 0 && it.slots_after != 0)
    {
        warnings.push(SEVERAL_CLUSTERS_WARNING.to_owned());
    }
    let Some(map) = map_after.filter(|_| plan.moved != 0) else { return warnings };
    let found = match blocking_leases(&session.client, map).await {
        Ok(found) => found,
        Err(error) => {
            return [warnings, vec![format!("the leases were not checked: {error}")]].concat();
        }
    };
    warnings.extend(found.leases.iter().map(|BlockingLease { cluster, id, key }| {
        format!(
            "warning: lease {id} in {cluster} has keys that cannot move together, such as `{key}`; \
             their slots stay until it ends or is revoked"
        )
    }));
    if found.more != 0 {
        warnings.push(format!("warning: so do the slots of {} more leases", found.more));
    }
    warnings
        .extend(found.unchecked.iter().map(|it| format!("the leases of {it} were not checked")));
    warnings
}

/// Asks for confirmation. Without a terminal there is nobody to ask, so this returns `true`, and
/// scripts run without a prompt.
pub fn ask_to_confirm(question: &str) -> Result<bool, CliError> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(true);
    }
    let _ = write!(io::stderr(), "{question} [y/N] ");
    let mut answer = String::new();
    let read_result = io::stdin().read_line(&mut answer);
    read_result.map_err(|error| CliError::other(format!("cannot read the answer: {error}")))?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// A table with the source, the destination and the number of slots of each move.
pub fn move_table(moves: &[PlannedMove]) -> Table {
    // A leading `>` aligns a column to the right.
    let mut table = Table::new(&["from", "to", ">slots"]);
    for planned_move in moves {
        table.add_row([
            planned_move.from.to_string(),
            planned_move.to.to_string(),
            planned_move.slots.to_string(),
        ]);
    }
    table
}

fn member_table(plan: &PlannedChange) -> Table {
    let mut table =
        Table::new(&["member", ">weight", "state", ">slots before", ">slots after", ">change"]);
    for member in &plan.members {
        let change = member.slots_after as i64 - member.slots_before as i64;
        table.add_row([
            member.id.to_string(),
            member.weight.to_string(),
            member.state.clone(),
            member.slots_before.to_string(),
            member.slots_after.to_string(),
            if change == 0 { "0".to_owned() } else { format!("{change:+}") },
        ]);
    }
    table
}
