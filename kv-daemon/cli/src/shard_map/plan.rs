//! `kv carp plan`: shows which slots (groups of keys) would move if a cluster were added, drained,
//! removed or given another weight. The plan is computed locally, so it also works on a map in a
//! file. The command never changes the shard map of the running clusters, but `--out` writes the
//! changed map to a file.

use kv_api::json::shard_map::PlannedChange;

use super::charts;
use super::preview::Preview;
use crate::args::{Format, PlanArgs};
use crate::exit::CliError;
use crate::output;
use crate::session::Session;

pub async fn plan(session: &Session, args: PlanArgs) -> Result<(), CliError> {
    let current_map = super::load_map(session, args.map.as_deref()).await?;
    let plan =
        current_map.plan(super::parse_change(session, args.change)?).map_err(super::plan_error)?;
    let mut changed_map = current_map.clone();
    changed_map.start_plan(&plan).map_err(super::plan_error)?;
    let planned_change = PlannedChange::between(Some(&current_map), &changed_map);
    match session.format {
        Format::Json => output::print_json(&planned_change)?,
        Format::Plain | Format::Table => {
            let preview = match args.map {
                Some(_) => Preview::new(planned_change.clone(), Vec::new()),
                None => Preview::fetch(session, planned_change.clone(), Some(&changed_map)).await,
            };
            preview.show(session)?;
            session.print_note("nothing was changed");
        }
    }
    if let Some(path) = &args.out {
        super::write_file(
            session,
            "the changed shard map",
            path,
            &super::pretty_json(&changed_map),
        )?;
    }
    if let Some(path) = &args.svg {
        super::write_file(session, "the chart", path, &charts::move_diagram(&planned_change))?;
    }
    Ok(())
}
