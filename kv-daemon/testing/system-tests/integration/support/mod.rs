//! All of `kv-test-support`, and what only the system tests need:
//!
//! | module | contents |
//! |---|---|
//! | `load` | clients that read and write while nodes fail or slots move, and a check of the answers they get |
//! | `dev` | clusters that `kv dev up` starts |
//! | `no_write_timeout` | a cluster for clients that do not read |
//! | `browser` | a headless Chromium, for the web page |
//! | `frames` | HTTP/2 without a library |
//! | `nginx`, `forwarded_port` | a proxy in front of nodes; a port that leads to another |
//! | `peers` | the transport between nodes, with a fake Raft core |
//! | `host_cluster` | a cluster on simulated hosts that can be disconnected |
//! | `name_server` | a simulated host with a name server that the test controls |
//! | `cgroup`, `small_disk`, `mounts` | a limit on the memory of a process; a small file system; volumes |

pub mod browser;
pub mod cgroup;
pub mod dev;
pub mod forwarded_port;
pub mod frames;
#[cfg(target_os = "linux")]
pub mod host_cluster;
pub mod load;
pub mod mounts;
#[cfg(target_os = "linux")]
pub mod name_server;
pub mod nginx;
pub mod no_write_timeout;
pub mod peers;
pub mod small_disk;

pub use kv_test_support::*;
