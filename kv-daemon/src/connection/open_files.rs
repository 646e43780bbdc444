//! Limits the number of clients, because each socket counts towards the limit on open files
//! (`ulimit -n`). At that limit, this node could not open its next log file and would stop.

use kv_client::pool::IDLE_CONNECTIONS_MAX;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::connection::accept::RESERVED_CONNECTIONS_MAX;

/// File descriptors set aside for the log, snapshots, threads and outgoing connections.
const INTERNAL_FILES: u64 = 128;
const RESERVED_FILES: u64 =
    INTERNAL_FILES + RESERVED_CONNECTIONS_MAX as u64 + IDLE_CONNECTIONS_MAX as u64;
/// The limit on client connections, divided by this number, is the limit on concurrent requests to
/// other clusters. Such requests are limited because each needs a socket of its own.
pub const CLIENTS_PER_REMOTE_REQUEST: usize = 2;
/// A node that cannot serve this many clients refuses to start.
const CLIENTS_MIN: usize = 16;

/// Raises the limit on open files if `wanted` clients need more. Returns how many clients can
/// connect. The error says what to do.
pub fn limit_clients(wanted: usize) -> Result<usize, String> {
    let limit = getrlimit(Resource::Nofile);
    let needed = files_needed_for(wanted);
    let mut files = limit.current.unwrap_or(u64::MAX);
    if files < needed {
        let raised = limit.maximum.unwrap_or(u64::MAX).min(needed);
        let new = Rlimit { current: Some(raised), maximum: limit.maximum };
        if setrlimit(Resource::Nofile, new).is_ok() {
            files = raised;
        }
    }
    let clients = (1..=wanted).rfind(|clients| files_needed_for(*clients) <= files).unwrap_or(0);
    let advice = "raise it with `ulimit -n`, or with LimitNOFILE= in a systemd unit";
    if clients < CLIENTS_MIN {
        let files_min = files_needed_for(CLIENTS_MIN);
        return Err(format!(
            "the limit on open files is {files}, but at least {files_min} are needed: {advice}"
        ));
    }
    if clients < wanted {
        log::warn!(
            "the limit on open files is {files}, so at most {clients} clients can connect: {advice}"
        );
    }
    Ok(clients)
}

fn files_needed_for(clients: usize) -> u64 {
    RESERVED_FILES + (clients + clients.div_ceil(CLIENTS_PER_REMOTE_REQUEST)) as u64
}
