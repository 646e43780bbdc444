//! Helpers shared by the integration tests. Each test file uses the parts that it needs:
//!
//! | module | contents |
//! |---|---|
//! | `http` | an HTTP client that gives a test full control over the request |
//! | `one_node` | a node in the test process |
//! | `daemon`, `cluster` | a `kv-daemon` process, and a cluster of such processes |
//! | `no_write_timeout` | such a cluster for clients that do not read |
//! | `members` | adding and removing the members of such a cluster |
//! | `load` | clients that read and write while nodes fail or slots move, and a check of the answers they get |
//! | `sharded_clusters` | clusters that share a shard map |
//! | `kv`, `fake_server` | running the `kv` program, and a server that gives it scripted answers |
//! | `dev` | clusters that `kv dev up` starts |
//! | `etcd` | a blocking gRPC client, and a real etcd process to compare against |
//! | `rights` | clients with a token, and their users and roles |
//! | `browser` | a headless Chromium, for the web page |
//! | `nginx` | a proxy in front of nodes |
//! | `peers` | the transport between nodes, with a fake Raft core |
//! | `host_cluster` | a cluster on simulated hosts that can be disconnected |
//! | `name_server` | a simulated host with a name server that the test controls |
//! | `heavy` | a limit on the tests that keep the processor busy, and a longer wait for them |
//! | `cgroup`, `small_disk` | a limit on the memory of a process; a small file system |
//! | `certificates`, `problems` | certificates that end soon; the list in `/health` |
//! | `files`, `random` | damaged files, random numbers |
//! | `command`, `process`, `log`, `sandbox` | from `kv-harness`: any process, its output, a directory and ports |
//!
//! A test that leaves out a check because the machine lacks something calls [`skip`].

pub mod browser;
pub mod certificates;
pub mod cgroup;
pub mod cluster;
pub mod daemon;
pub mod dev;
pub mod etcd;
pub mod fake_server;
pub mod files;
pub mod forwarded_port;
pub mod heavy;
#[cfg(target_os = "linux")]
pub mod host_cluster;
pub mod http;
pub mod kv;
pub mod load;
pub mod members;
pub mod mounts;
#[cfg(target_os = "linux")]
pub mod name_server;
pub mod nginx;
pub mod no_write_timeout;
pub mod one_node;
pub mod peers;
pub mod problems;
pub mod random;
pub mod rights;
pub mod sharded_clusters;
pub mod small_disk;

use std::sync::atomic::{AtomicBool, Ordering};

pub use kv_harness::internal::log::{self, print_end_of_log};
pub use kv_harness::internal::skip::skip;
pub use kv_harness::internal::wait::{TIMEOUT, poll, wait_for, wait_until};
pub use kv_harness::internal::{command, process, sandbox};

/// Sets a flag when it is dropped, so that other threads stop even if the test fails.
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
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
