//! Large values beside small ones (`traffic`), and more data than memory (`store`).

mod store;
mod traffic;

use clap::ValueEnum;

use crate::options::ValueRows;
use crate::{Result, Run, note};

pub async fn measure(run: &Run) -> Result<String> {
    let is_selected =
        |rows: &&ValueRows| run.value_rows.is_empty() || run.value_rows.contains(rows);
    let mut tables = Vec::new();
    for rows in ValueRows::value_variants().iter().filter(is_selected) {
        let table = match rows {
            ValueRows::Mixed => traffic::mixed(run).await,
            ValueRows::Large => traffic::large(run).await,
            ValueRows::Cached => traffic::cached(run).await,
            ValueRows::Store => store::measure(run).await,
        };
        // What took minutes to measure is still of use.
        let table = table.inspect_err(|_| note(format_args!("{}", tables.join("\n\n"))))?;
        tables.push(table);
    }
    Ok(tables.join("\n\n"))
}
