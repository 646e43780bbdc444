//! `kv carp plan`: shows which slots (groups of keys) would move if a cluster were added, drained,
//! removed or given another weight. The clusters keep their shard map; `--out` writes the changed
//! map to a file.

use std::io::Write;

use carp::plan::compare_members;
use carp::{Change, MemberId, Plan, ShardMap};
use serde_json::{Value, json};

use crate::args::{ChangeCommand, Format, PlanArgs};
use crate::exit::CliError;
use crate::output::{self, Table};
use crate::session::Session;

pub async fn plan(session: &Session, args: PlanArgs) -> Result<(), CliError> {
    let map = super::load(session, args.map.as_deref()).await?;
    let change = change(args.change)?;
    let impossible =
        |error: carp::PlanError| CliError::other(format!("this change is not possible: {error}"));
    let plan = map.plan(change).map_err(impossible)?;
    let mut after = map.clone();
    after.apply_plan(&plan).map_err(impossible)?;

    match session.format {
        Format::Json => output::print_json(&plan_json(&map, &plan, &after))?,
        format => {
            let mut out = output::stdout();
            member_table(Some(&map), &after).show(format, &mut out)?;
            if format == Format::Table && plan.moved() != 0 {
                writeln!(out)?;
                move_table(&plan).show(format, &mut out)?;
            }
            out.flush()?;
            session.note(format!(
                "{} of {} slots move ({:.2}%); epoch {} would become {}; nothing was changed",
                plan.moved(),
                map.slots().count(),
                100.0 * plan.moved_fraction(),
                map.epoch(),
                after.epoch(),
            ));
        }
    }
    if let Some(path) = &args.out {
        std::fs::write(path, super::pretty_json(&after))
            .map_err(|error| CliError::file(path, error))?;
        session.note(format!("the changed shard map is in {}", path.display()));
    }
    Ok(())
}

fn change(command: ChangeCommand) -> Result<Change, CliError> {
    let id = |name: String| {
        let wrong = CliError::usage(format!("`{name}` is not a valid name of a member"));
        MemberId::new(name).ok_or(wrong)
    };
    Ok(match command {
        ChangeCommand::Add { name, urls, weight } => {
            Change::Add(super::member(&name, &urls, weight)?)
        }
        ChangeCommand::Drain { name } => Change::Drain(id(name)?),
        ChangeCommand::Remove { name } => Change::Remove(id(name)?),
        ChangeCommand::Weight { name, weight } => Change::Weight(id(name)?, weight),
    })
}

/// The members before and after a change, as a table.
pub fn member_table(before: Option<&ShardMap>, after: &ShardMap) -> Table {
    let mut table =
        Table::new(&["member", ">weight", "state", ">slots before", ">slots after", ">change"]);
    for member in compare_members(before, after) {
        let change = member.slots_after as i64 - member.slots_before as i64;
        table.row([
            member.id.to_string(),
            member.weight.to_string(),
            member.state.to_owned(),
            member.slots_before.to_string(),
            member.slots_after.to_string(),
            if change == 0 { "0".to_owned() } else { format!("{change:+}") },
        ]);
    }
    table
}

fn move_table(plan: &Plan) -> Table {
    let mut table = Table::new(&["from", "to", ">slots"]);
    for one in plan.moves() {
        table.row([one.from.to_string(), one.to.to_string(), one.slots.len().to_string()]);
    }
    table
}

fn plan_json(before: &ShardMap, plan: &Plan, after: &ShardMap) -> Value {
    let moves: Vec<Value> = plan
        .moves()
        .iter()
        .map(|one| json!({ "from": one.from, "to": one.to, "slots": one.slots.len() }))
        .collect();
    json!({
        "epoch": before.epoch(), "epoch_after": after.epoch(), "slots": before.slots().count(),
        "moved": plan.moved(), "members": compare_members(Some(before), after), "moves": moves,
    })
}
