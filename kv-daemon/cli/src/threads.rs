//! Starts the threads of `kv`, which may have to share a low limit on processes with a node.

use std::iter::successors;
use std::{io, thread};

use tokio::runtime::{Builder, Runtime};

use crate::exit::CliError;

/// More threads speed up only the commands that make load.
const WORKERS_MAX: usize = 4;

/// Starts the runtime of a command, with fewer threads if the system refuses some.
pub fn start_runtime(makes_load: bool) -> Result<Runtime, CliError> {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let wanted = if makes_load { cores } else { cores.min(WORKERS_MAX) };
    let start = |count| Builder::new_multi_thread().worker_threads(count).enable_all().build();
    let mut counts = successors(Some(wanted), |it| Some(it / 4)).take_while(|it| 1 < *it);
    let runtime = counts.find_map(|it| start(it).ok()).map_or_else(|| start(1), Ok);
    runtime.map_err(|error| CliError::other(explain(&error)))
}

/// Like [`thread::spawn`], but with an error that names the limit.
pub fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().spawn(work).map(drop).map_err(|error| io::Error::other(explain(&error)))
}

fn explain(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::WouldBlock => "cannot start a thread: raise the limit on processes with \
            `ulimit -u`, with TasksMax= in a systemd unit, or with the pids limit of the container"
            .to_owned(),
        _ => format!("cannot start threads: {error}"),
    }
}
