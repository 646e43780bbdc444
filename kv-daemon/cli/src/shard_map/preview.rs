//! The dry run that precedes each change of the shard map: shows what would move, and asks whether
//! to go on. The shard map assigns slots (groups of keys) to members (clusters).

use std::io::{self, IsTerminal, Write as _};

use kv_client::json::shard_map::{PlannedChange, PlannedMove};

use crate::args::Format;
use crate::exit::CliError;
use crate::output::{self, Table};
use crate::session::Session;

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
