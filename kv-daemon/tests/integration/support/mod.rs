//! Helpers shared by the integration tests. Each test file uses the parts that it needs:
//!
//! | module | contents |
//! |---|---|
//! | `http` | an HTTP client that gives a test full control over the request |
//! | `one_node` | a node in the test process |
//! | `daemon`, `cluster` | a `kv-daemon` process, and a cluster of such processes |
//! | `members` | adding and removing the members of such a cluster |
//! | `load` | clients that read and write while nodes fail, and a check of the answers they get |
//! | `sharded_clusters`, `client_load` | clusters that share a shard map, and clients that put load on them |
//! | `kv`, `fake_server` | running the `kv` program, and a server that gives it scripted answers |
//! | `background` | a command that runs while the test goes on |
//! | `dev` | clusters that `kv dev up` starts |
//! | `etcd` | a blocking gRPC client, and a real etcd process to compare against |
//! | `browser` | a headless Chromium, for the web page |
//! | `peers` | the transport between nodes, with a fake Raft core |
//! | `host_cluster` | a cluster on simulated hosts that can be disconnected |
//! | `name_server` | a simulated host with a name server that the test controls |
//! | `heavy` | a limit on the tests that keep the processor busy |
//! | `sandbox`, `files`, `random` | directories and ports, damaged files, random numbers |

pub mod background;
pub mod browser;
pub mod client_load;
pub mod cluster;
pub mod daemon;
pub mod dev;
pub mod etcd;
pub mod fake_server;
pub mod files;
pub mod heavy;
#[cfg(target_os = "linux")]
pub mod host_cluster;
pub mod http;
pub mod kv;
pub mod load;
pub mod members;
#[cfg(target_os = "linux")]
pub mod name_server;
pub mod one_node;
pub mod peers;
pub mod random;
pub mod sandbox;
pub mod sharded_clusters;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How long a test waits for anything before it fails. This is far longer than anything should
/// take, because the machine may be busy. No test checks how fast something is.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Calls `ask` until it returns a value. Returns `None` after [`TIMEOUT`].
pub fn poll<T>(mut ask: impl FnMut() -> Option<T>) -> Option<T> {
    let started_at = Instant::now();
    while started_at.elapsed() < TIMEOUT {
        let answer = ask();
        if answer.is_some() {
            return answer;
        }
        // Each question costs processor time, which the other tests need.
        let pause = started_at.elapsed() / 4;
        std::thread::sleep(pause.clamp(Duration::from_millis(5), Duration::from_millis(100)));
    }
    None
}

/// Calls `ask` until it returns a value. The test fails after [`TIMEOUT`].
pub fn wait_for<T>(description: &str, ask: impl FnMut() -> Option<T>) -> T {
    poll(ask).unwrap_or_else(|| panic!("timed out after {TIMEOUT:?} waiting until {description}"))
}

/// Calls `condition` until it returns true. The test fails after [`TIMEOUT`].
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    wait_for(description, || condition().then_some(()));
}

/// Sets a flag when it is dropped, so that other threads stop even if the test fails.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Prints the last lines of a log if the test has failed.
pub fn print_end_of_log(name: &str, read_log: impl FnOnce() -> String) {
    if std::thread::panicking() {
        let log = read_log();
        let lines: Vec<&str> = log.lines().collect();
        let last_lines = &lines[lines.len().saturating_sub(150)..];
        eprintln!("---- the end of the log of {name} ----\n{}", last_lines.join("\n"));
    }
}

/// Reads a number from an environment variable, or returns `default` if the variable is not set.
/// Example: `KILLS=100 cargo test ...`.
pub fn number_from_env(variable: &str, default: usize) -> usize {
    match std::env::var(variable) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not a number")),
        Err(_) => default,
    }
}
