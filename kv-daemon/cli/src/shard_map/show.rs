//! `kv carp show`: shows the members (clusters) of the shard map, and how many slots (hash buckets
//! of keys) each member owns.

use std::io::Write;

use carp::ShardMap;
use carp::plan::compare_members;

use crate::args::{Format, ShowArgs};
use crate::exit::CliError;
use crate::output::{self, Table};
use crate::session::Session;

pub async fn show(session: &Session, args: &ShowArgs) -> Result<(), CliError> {
    let map = super::load_map(session, args.map.path.as_deref()).await?;
    let mut out = output::stdout();
    match session.format {
        Format::Json => writeln!(out, "{}", map.to_json())?,
        Format::Plain | Format::Table => {
            session.print_note(format!(
                "shard map {}, epoch {}, {} slots",
                map.name(),
                map.epoch(),
                map.slot_bits().slot_count(),
            ));
            member_table(&map).write_as(session.format, &mut out)?;
        }
    }
    out.flush()?;
    if let Some(path) = &args.svg {
        super::write_file(session, "the chart", path, &super::charts::slot_grid(&map))?;
    }
    Ok(())
}

fn member_table(map: &ShardMap) -> Table {
    // A `>` aligns the column to the right.
    let mut table =
        Table::new(&["member", ">weight", "state", ">slots", ">share", ">after moves", "urls"]);
    let slot_count = map.slot_bits().slot_count() as f64;
    // Comparing the map with itself gives each member's slots now, and after the planned moves.
    for (member, comparison) in map.members().iter().zip(compare_members(Some(map), map)) {
        table.add_row([
            member.id.to_string(),
            member.weight.to_string(),
            member.state.name().to_owned(),
            comparison.slots_before.to_string(),
            format!("{:.2}%", 100.0 * comparison.slots_before as f64 / slot_count),
            comparison.slots_after.to_string(),
            member.urls.join(","),
        ]);
    }
    table
}
