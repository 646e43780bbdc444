//! Limits the number of clients and of their threads, which all count towards the limit on open files
//! (`ulimit -n`). At that limit, this node could not open its next log file and would stop.

use kv_client::internal::pool::IDLE_CONNECTIONS_MAX;
use kv_service::shared_limit::SharedLimit;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::HttpLimits;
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
/// The runtime of each thread that serves connections has this many files open.
const FILES_PER_CORE: u64 = 4;
/// `INTERNAL_FILES` has room for this many cores.
const INCLUDED_CORES: usize = 8;
/// Further cores get at most an eighth of the files beyond this limit, so a low one is left to clients.
const LOW_LIMIT: u64 = 1024;
const CORES_SHARE: u64 = 8;

/// What a node serves with. Both take open files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// The threads that serve connections.
    pub cores: usize,
    pub clients: usize,
}

/// Raises the limit on open files if it is too low for what is `wanted`, and returns what fits. If that
/// is fewer clients than `CLIENTS_MIN`, returns an error that tells the operator how to raise the limit.
pub fn raise_limit_for(wanted: Capacity) -> Result<Capacity, String> {
    let limit = getrlimit(Resource::Nofile);
    let mut files_max = limit.current.unwrap_or(u64::MAX);
    if files_max < wanted.ample_files() {
        let raised_files_max = limit.maximum.unwrap_or(u64::MAX).min(wanted.ample_files());
        let new_limit = Rlimit { current: Some(raised_files_max), maximum: limit.maximum };
        if setrlimit(Resource::Nofile, new_limit).is_ok() {
            files_max = raised_files_max;
        }
    }
    let Capacity { cores, clients } = wanted.within(files_max);
    let advice = "raise it with `ulimit -n`, or with LimitNOFILE= in a systemd unit";
    if clients < CLIENTS_MIN {
        let files_min = Capacity { cores, clients: CLIENTS_MIN }.needed_files();
        return Err(format!(
            "the limit on open files is {files_max}, but at least {files_min} are needed: {advice}"
        ));
    }
    let fact =
        format!("the limit on open files is {files_max}, so at most {clients} clients can connect");
    if clients < wanted.clients.min(CLIENTS_AMPLE) {
        log::warn!("{fact}: {advice}");
    } else if clients < wanted.clients {
        log::info!("{fact}");
    }
    if cores < wanted.cores {
        log::info!(
            "for lack of open files, clients get {cores} of {} cores: {advice}",
            wanted.cores
        );
    }
    Ok(Capacity { cores, clients })
}

/// The limit on connections. Its reserve grows only into files that the clients and cores leave free.
pub fn connection_limit(limits: &HttpLimits) -> SharedLimit {
    let capacity = Capacity { cores: limits.cores, clients: limits.connections_max };
    let files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let free_files = files_max.saturating_sub(capacity.needed_files());
    let files = RESERVE_FILES_MIN + free_files.min(capacity.more_reserve_files());
    // The last fifth is for administrators.
    SharedLimit { common: capacity.clients as u64, reserve: files / 5 * 4 }
}

impl Capacity {
    /// As much of this as fits into `files_max`.
    fn within(self, files_max: u64) -> Capacity {
        let further_cores = files_max.saturating_sub(LOW_LIMIT) / CORES_SHARE / FILES_PER_CORE;
        let cores = (INCLUDED_CORES as u64 + further_cores).min(self.cores as u64) as usize;
        let fits =
            |clients: &usize| Capacity { cores, clients: *clients }.needed_files() <= files_max;
        Capacity { cores, clients: (1..=self.clients).rfind(fits).unwrap_or(0) }
    }

    /// The limit into which all of this fits, with the whole reserve.
    fn ample_files(self) -> u64 {
        let for_cores = LOW_LIMIT + CORES_SHARE * self.files_of_further_cores();
        (self.needed_files() + self.more_reserve_files()).max(for_cores)
    }

    fn needed_files(self) -> u64 {
        let sockets = self.clients + self.clients.div_ceil(CLIENT_CONNECTIONS_PER_REMOTE_REQUEST);
        RESERVED_FILES + self.files_of_further_cores() + sockets as u64
    }

    fn more_reserve_files(self) -> u64 {
        self.clients as u64 / 8
    }

    fn files_of_further_cores(self) -> u64 {
        self.cores.saturating_sub(INCLUDED_CORES) as u64 * FILES_PER_CORE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without a limit of their own, 192 cores would take 768 of 1,024 files.
    #[test]
    fn the_cores_and_the_clients_share_the_limit_on_files() {
        for (cores, files_max, expected) in [
            (2, 730, (2, 60)),
            (192, 730, (8, 60)),
            (192, 1024, (8, 256)),
            (192, 4096, (104, 2048)),
            (8, 25_216, (8, 16_384)),
            (192, 25_216, (192, 15_893)),
            (192, u64::MAX, (192, 16_384)),
        ] {
            let Capacity { cores, clients } = Capacity { cores, clients: 16_384 }.within(files_max);
            assert_eq!((cores, clients), expected, "{files_max} files");
        }
    }

    #[test]
    fn the_raised_limit_takes_nothing_away() {
        for (cores, clients) in [(1, 16), (192, 1024), (192, 16_384)] {
            let wanted = Capacity { cores, clients };
            assert_eq!(wanted.within(wanted.ample_files()), wanted);
        }
    }
}
