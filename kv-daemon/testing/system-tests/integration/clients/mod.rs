//! `kv`, the client library and other clients, with several nodes or other programs.

mod advice;
mod cli_bench;
mod cli_cluster;
mod cli_dev;
mod cli_history;
mod cli_tools;
mod cli_undo;
mod client_connections;
mod client_failover;
mod client_recipes;
mod client_refusals;
mod http2;
mod http_cluster;
#[cfg(target_os = "linux")]
mod lock_jobs;
mod locks;
mod proxy;
mod watch;
