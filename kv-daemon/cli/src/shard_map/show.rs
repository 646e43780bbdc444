//! `kv carp show`: shows the members of the shard map and their slots.

use std::io::Write;

use carp::ShardMap;
use carp::plan::compare_members;

use crate::args::{Format, ShowArgs};
use crate::exit::CliError;
use crate::output::{self, Table};
use crate::session::Session;

pub async fn show(session: &Session, args: &ShowArgs) -> Result<(), CliError> {
    let map = super::load(session, args.map.path.as_deref()).await?;
    let mut out = output::stdout();
    match session.format {
        Format::Json => writeln!(out, "{}", map.to_json())?,
        Format::Plain | Format::Table => {
            session.note(format!(
                "shard map {}, epoch {}, {} slots",
                map.name(),
                map.epoch(),
                map.slots().count(),
            ));
            member_table(&map).show(session.format, &mut out)?;
        }
    }
    out.flush()?;
    if let Some(path) = &args.svg {
        super::write_file(session, "the chart", path, &super::charts::slots(&map))?;
    }
    Ok(())
}

fn member_table(map: &ShardMap) -> Table {
    let mut table =
        Table::new(&["member", ">weight", "state", ">slots", ">share", ">after moves", "urls"]);
    let all = map.slots().count() as f64;
    for (member, slots) in map.members().iter().zip(compare_members(Some(map), map)) {
        table.row([
            member.id.to_string(),
            member.weight.to_string(),
            member.state.name().to_owned(),
            slots.slots_before.to_string(),
            format!("{:.2}%", 100.0 * slots.slots_before as f64 / all),
            slots.slots_after.to_string(),
            member.urls.join(","),
        ]);
    }
    table
}
