//! What the tests of the server, the nemesis and the benchmark share. It is no interface for users.
//!
//! | module | contents |
//! |---|---|
//! | `http`, `events` | an HTTP client that gives a test full control over the request; the stream of `/events` |
//! | `one_node` | a node in the test process |
//! | `daemon`, `cluster` | a `kv-daemon` process, and a cluster of such processes |
//! | `budget` | a limit on the nodes of all tests together |
//! | `members` | adding and removing the members of such a cluster |
//! | `sharded_clusters` | clusters that share a shard map |
//! | `restores` | restoring and attaching such clusters |
//! | `settle` | waiting until a cluster, or a sharded store, has come to rest |
//! | `kv`, `fake_server` | running the `kv` program, and a server that gives it scripted answers |
//! | `etcd`, `range_streams` | a blocking gRPC client, and a real etcd process to compare against; calls of `RangeStream` |
//! | `interface` | the names of all routes, and of all calls of etcd's API |
//! | `rights` | clients with a token, and their users and roles |
//! | `pages`, `transcript` | running the commands and the requests of a page of the manual |
//! | `releases` | opening the data that a release has stored |
//! | `certificates`, `problems` | certificates that end soon; the list in `/health` |
//! | `files`, `random` | damaged files, random numbers |
//! | `paths`, `programs` | where the programs and the sources are |
//! | `command`, `process`, `log`, `sandbox` | any process, its output, a directory and ports. Each is released when it is dropped |
//!
//! A test that leaves out a check because the machine lacks something calls [`skip`].

#![allow(missing_docs, reason = "only tests use this crate")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a failed test shows what it prints")]

pub mod backups;
pub mod budget;
pub mod certificates;
pub mod cluster;
pub mod command;
pub mod daemon;
pub mod etcd;
pub mod events;
pub mod fake_server;
pub mod files;
pub mod http;
pub mod interface;
pub mod kv;
pub mod log;
pub mod members;
pub mod one_node;
pub mod pages;
pub mod paths;
pub mod ports;
pub mod problems;
pub mod process;
pub mod programs;
pub mod random;
pub mod range_streams;
pub mod releases;
pub mod restores;
pub mod rights;
pub mod sandbox;
mod settle;
pub mod sharded_clusters;
mod skip;
pub mod transcript;
mod wait;

use std::sync::atomic::{AtomicBool, Ordering};

pub use self::log::print_end_of_log;
pub use self::skip::skip;
pub use self::wait::{TIMEOUT, poll, wait_for, wait_until};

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

/// Like [`number_from_env`], for the rounds of a long test: `few`, or `all` if `ALL_CASES` is set.
pub fn round_count(variable: &str, few: usize, all: usize) -> usize {
    number_from_env(variable, if std::env::var_os("ALL_CASES").is_some() { all } else { few })
}
