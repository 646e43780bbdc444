//! Limits the number of clients, because each socket counts towards the limit on open files
//! (`ulimit -n`). At that limit, this node could not open its next log file and would stop.

use kv_client::internal::pool::IDLE_CONNECTIONS_MAX;
use kv_service::shared_limit::SharedLimit;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::connection::accept::PENDING_CONNECTIONS_MAX;

/// File descriptors that are always set aside for the reserve of connections.
const RESERVE_FILES_MIN: u64 = 128;
/// File descriptors set aside for the log, snapshots, threads and outgoing connections.
const INTERNAL_FILES: u64 = 128;
/// All file descriptors beside those for the limit on connections. The idle connections lead to other clusters.
const RESERVED_FILES: u64 =
    INTERNAL_FILES + RESERVE_FILES_MIN + (PENDING_CONNECTIONS_MAX + IDLE_CONNECTIONS_MAX) as u64;
/// For every two client connections that the node allows, it allows one concurrent request to
/// another cluster. Such requests are limited because each needs a socket of its own.
pub const CLIENT_CONNECTIONS_PER_REMOTE_REQUEST: usize = 2;
/// A node that cannot serve this many clients refuses to start.
const CLIENTS_MIN: usize = 16;
/// A limit that allows this many clients is worth no warning.
const CLIENTS_AMPLE: usize = 2000;

/// Raises the limit on open files if it is too low for `clients_wanted` clients. Returns how many
/// clients can connect. If that is fewer than `CLIENTS_MIN`, returns an error that tells the
/// operator how to raise the limit.
pub fn raise_limit_for_clients(clients_wanted: usize) -> Result<usize, String> {
    let limit = getrlimit(Resource::Nofile);
    let files_needed = files_needed_for(clients_wanted) + more_reserve_files(clients_wanted);
    let mut files_max = limit.current.unwrap_or(u64::MAX);
    if files_max < files_needed {
        let raised_files_max = limit.maximum.unwrap_or(u64::MAX).min(files_needed);
        let new_limit = Rlimit { current: Some(raised_files_max), maximum: limit.maximum };
        if setrlimit(Resource::Nofile, new_limit).is_ok() {
            files_max = raised_files_max;
        }
    }
    let clients =
        (1..=clients_wanted).rfind(|clients| files_needed_for(*clients) <= files_max).unwrap_or(0);
    let advice = "raise it with `ulimit -n`, or with LimitNOFILE= in a systemd unit";
    if clients < CLIENTS_MIN {
        let files_min = files_needed_for(CLIENTS_MIN);
        return Err(format!(
            "the limit on open files is {files_max}, but at least {files_min} are needed: {advice}"
        ));
    }
    let fact =
        format!("the limit on open files is {files_max}, so at most {clients} clients can connect");
    if clients < clients_wanted.min(CLIENTS_AMPLE) {
        log::warn!("{fact}: {advice}");
    } else if clients < clients_wanted {
        log::info!("{fact}");
    }
    Ok(clients)
}

/// The limit on connections. Its reserve grows only into files that `clients` leave free.
pub fn connection_limit(clients: usize) -> SharedLimit {
    let files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let free_files = files_max.saturating_sub(files_needed_for(clients));
    let files = RESERVE_FILES_MIN + free_files.min(more_reserve_files(clients));
    // The last fifth is for administrators.
    SharedLimit { common: clients as u64, reserve: files / 5 * 4 }
}

fn more_reserve_files(clients: usize) -> u64 {
    clients as u64 / 8
}

fn files_needed_for(clients: usize) -> u64 {
    RESERVED_FILES + (clients + clients.div_ceil(CLIENT_CONNECTIONS_PER_REMOTE_REQUEST)) as u64
}
