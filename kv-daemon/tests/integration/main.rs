//! All tests of the daemon, the client library and the command line that need a running node. They
//! form one test program, so that shared code is compiled and linked only once. Run the tests of
//! one file with `cargo test --test integration membership::`.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "long runs print what they measure")]

mod backup;
mod backup_periodic;
mod backup_sets;
mod benchmark;
mod big_values;
mod bootstrap_network;
mod carp_cluster;
mod carp_identity;
mod carp_kills;
mod carp_moves;
mod carp_rebalance;
mod carp_three_clusters;
mod changing_machine;
mod cli_bench;
mod cli_cluster;
mod cli_commands;
mod cli_dev;
mod cli_moves;
mod cli_tools;
mod cli_transfers;
mod client_failover;
mod client_library;
mod cluster;
mod damage;
mod data_files;
mod debug_log;
mod deploy;
mod docs;
mod embedding;
mod encrypted;
mod etcd_api;
mod etcd_comparison;
mod etcd_floods;
mod etcd_locks;
mod etcd_operations;
mod etcd_programs;
mod etcd_restore;
mod etcd_watch;
mod handshakes;
mod healing;
mod http2;
mod http_admin;
mod http_api_v1;
mod http_events;
mod http_forwarded;
mod http_kv;
mod http_leases;
mod http_limits;
mod http_txn;
mod http_ui;
mod identity;
mod import_export;
mod join_cluster;
mod join_with_data;
mod kill_all;
mod kill_leader;
mod load_check;
#[cfg(target_os = "linux")]
mod lock_jobs;
mod locks;
mod lost_values;
mod membership;
mod membership_load;
mod memory;
mod mirror;
#[cfg(target_os = "linux")]
mod names;
mod no_space;
mod old_copies;
mod open_by_mistake;
mod openapi;
#[cfg(target_os = "linux")]
mod partial_partition;
#[cfg(target_os = "linux")]
mod partition;
mod pause;
mod peers_forward;
mod peers_messages;
mod peers_silence;
mod preflight;
mod problems;
mod process_limits;
mod proxy;
mod recover;
mod release_ac9c422;
mod releases;
mod secure;
mod shutdown;
mod signals;
mod slow_readers;
mod support;
mod transcript;
mod unreadable_map;
mod upgrade;
mod user_files;
mod value_files;
mod version;
mod watch;
mod web_cluster;
mod web_keys;
mod web_shards;
mod web_simulation;
