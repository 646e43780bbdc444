//! Finds for how many cores this node may start threads. Each thread counts towards the user's limit
//! on processes (`ulimit -u`), and towards that of a container or a service (`pids.max`).

use std::sync::RwLock;
use std::{io, thread};

use rustix::process::{Resource, getrlimit};

use crate::config::cgroup;
use crate::spawn;

/// The threads that every node has, and room for as many that come and go, such as readers of values.
const FIXED_THREADS: u64 = 30;
/// One serves connections, and one reads lists.
const THREADS_PER_CORE: u64 = 2;
/// The cores get a quarter of what the fixed threads leave, because other processes share the limits.
const CORES_SHARE: u64 = 4;
/// The main thread and that of the log.
const RUNNING_THREADS: u64 = 2;
const TRIAL_STACK_BYTES: usize = 128 << 10;

/// How many of `cores` get threads. If there is no room for one, the error names the limits.
pub fn usable_cores(cores: usize) -> Result<usize, String> {
    let lowest_limit = limits().into_iter().map(|(_, limit)| limit).min();
    let planned = cores_within(cores, lowest_limit.unwrap_or(u64::MAX));
    // Other processes may have used up a limit, and a container cannot see that of its pod.
    let room = RUNNING_THREADS + try_threads(threads_for(planned) - RUNNING_THREADS);
    if room < threads_for(1) {
        let needed = threads_for(1);
        return Err(format!("a node needs {needed} threads, but got only {room}: {}", advice()));
    }
    spawn::prepare_blocking();
    let usable = if room < threads_for(planned) { cores_within(planned, room) } else { planned };
    if usable < cores {
        log::info!("for lack of threads, clients get {usable} of {cores} cores: {}", advice());
    }
    Ok(usable)
}

/// The message for a thread that could not be started.
pub fn explain(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::WouldBlock => format!("cannot start a thread: {}", advice()),
        _ => format!("cannot start threads: {error}"),
    }
}

fn cores_within(cores: usize, threads_max: u64) -> usize {
    let fitting = threads_max.saturating_sub(FIXED_THREADS) / CORES_SHARE / THREADS_PER_CORE;
    fitting.clamp(1, cores as u64) as usize
}

fn threads_for(cores: usize) -> u64 {
    FIXED_THREADS + THREADS_PER_CORE * cores as u64
}

/// The limits that this process can see, each with its name.
fn limits() -> Vec<(String, u64)> {
    let of_user = getrlimit(Resource::Nproc).current.map(|it| ("`ulimit -u`".to_owned(), it));
    of_user.into_iter().chain(cgroup::limits("pids", &["max"], "max")).collect()
}

fn advice() -> String {
    let mut limits = limits();
    limits.sort_by_key(|(_, limit)| *limit);
    let facts = String::from_iter(limits.iter().map(|(name, it)| format!("{name} is {it}; ")));
    format!(
        "{facts}raise the limit on processes with `ulimit -u`, with TasksMax= in a systemd unit, or \
         with the pids limit of the container"
    )
}

/// Starts up to `count` threads that exist at the same time, and ends them. Returns how many it got.
fn try_threads(count: u64) -> u64 {
    let gate = RwLock::new(());
    thread::scope(|scope| {
        let closed = gate.write();
        let start = |_| {
            let builder = thread::Builder::new().stack_size(TRIAL_STACK_BYTES);
            builder.spawn_scoped(scope, || drop(gate.read())).ok()
        };
        let threads = Vec::from_iter((0..count).map_while(start));
        drop(closed);
        // The end of the scope would not wait until the system has their places back.
        threads.into_iter().filter_map(|it| it.join().ok()).count() as u64
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cores_follow_the_limit_on_threads() {
        let limits = [0, 32, 46, 300, 1566, u64::MAX];
        assert_eq!(limits.map(|it| cores_within(192, it)), [1, 1, 2, 33, 192, 192]);
        assert_eq!(limits.map(|it| cores_within(2, it)), [1, 1, 2, 2, 2, 2]);
        assert!((threads_for(1)..2000).all(|it| threads_for(cores_within(192, it)) <= it));
    }
}
