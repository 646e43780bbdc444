//! `kv carp plan`: shows which slots (groups of keys) would move if a cluster were added, drained,
//! removed or given another weight. The plan is computed locally, so it also works on a map in a
//! file. The clusters keep their shard map; `--out` writes the changed map to a file.

use kv_client::json::shard_map::PlannedChange;

use super::{charts, preview};
use crate::args::{Format, PlanArgs};
use crate::exit::CliError;
use crate::output;
use crate::session::Session;

pub async fn plan(session: &Session, args: PlanArgs) -> Result<(), CliError> {
    let before = super::load(session, args.map.as_deref()).await?;
    let plan = before.plan(super::change_of(args.change)?).map_err(super::plan_error)?;
    let mut after = before.clone();
    after.start_plan(&plan).map_err(super::plan_error)?;
    let planned = PlannedChange::between(Some(&before), &after);
    match session.format {
        Format::Json => output::print_json(&planned)?,
        Format::Plain | Format::Table => {
            preview::show(session, &planned)?;
            session.note("nothing was changed");
        }
    }
    if let Some(path) = &args.out {
        super::write_file(session, "the changed shard map", path, &super::pretty_json(&after))?;
    }
    if let Some(path) = &args.svg {
        super::write_file(session, "the chart", path, &charts::flow(&planned))?;
    }
    Ok(())
}
