//! `kv dev down`: stops exactly the processes that `kv dev up` started in a directory.

use std::path::Path;
use std::time::{Duration, Instant};

use super::state::State;
use super::supervise::{self, POLL_INTERVAL};
use crate::exit::CliError;
use crate::session::Session;

/// How long the processes may take to stop. This is longer than the time that `kv dev up` gives its
/// nodes to stop, because `kv dev up` exits only after them.
const STOP_TIMEOUT: Duration = supervise::STOP_TIMEOUT.saturating_add(Duration::from_secs(5));

/// `kv dev down`. Succeeds even if no process runs.
pub async fn down(session: &Session, dir: &Path) -> Result<(), CliError> {
    let state = State::load(dir)?;
    let Some(state) = state.filter(|state| !state.running_processes().is_empty()) else {
        session.print_note(format!("no clusters are running in {}", dir.display()));
        return Ok(());
    };
    let names: Vec<String> =
        state.running_processes().iter().map(|(name, _)| (*name).to_owned()).collect();
    // Signal the supervisor (the `kv dev up` process), which then stops its nodes. If that process
    // is gone, signal the nodes directly.
    match state.supervisor.as_ref().filter(|supervisor| supervisor.is_running()) {
        Some(supervisor) => supervisor.terminate(),
        None => state.running_processes().iter().for_each(|(_, process)| process.terminate()),
    }
    let deadline = Instant::now() + STOP_TIMEOUT;
    while !state.running_processes().is_empty() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let still_running = state.running_processes();
    for (name, process) in &still_running {
        session.print_warning(format!("{name} did not stop in time and was killed"));
        process.kill();
    }
    // Forget the processes, but keep the layout of the clusters.
    State::new(state.layout.clone()).save(dir)?;
    session.print_note(format!("stopped {}; the data is kept", names.join(", ")));
    Ok(())
}
