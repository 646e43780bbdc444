//! The tests of one node with its clients, and a few of whole stores. They need neither root nor an
//! optional program; tests that do, or that start many nodes, are in `system-tests`. Run the tests
//! of one file with `cargo test --test integration http_kv::`.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "long runs print what they measure")]

// Tests start in the order of their names, and this one is the longest.
#[path = "releases.rs"]
mod all_releases;
mod backup;
mod backup_encrypted;
mod backup_keys;
mod backup_replacing;
mod backup_rounds;
mod cli_bench;
mod cli_commands;
mod cli_copies;
mod cli_expiry;
mod cli_given_store;
mod cli_history;
mod cli_import;
mod cli_lists;
mod cli_mirror_sources;
mod cli_mistakes;
mod cli_prefixes;
mod cli_tools;
mod cli_transfers;
mod client_library;
mod client_loops;
mod client_values;
mod docs;
mod etcd_api;
mod etcd_files;
mod etcd_limits;
mod etcd_range_stream;
mod etcd_watch;
mod expiring_keys;
mod handshakes;
mod http_admin;
mod http_api_v1;
mod http_events;
mod http_kv;
mod http_leases;
mod http_limits;
mod http_txn;
mod http_ui;
mod http_value_files;
mod http_watch;
#[cfg(target_os = "linux")]
mod input_limits;
mod one_move;
mod openapi;
mod preflight;
mod reference_pages;
mod rights_cli;
mod rights_secrets;
mod rights_teams;
mod shard_maps;
mod unreadable_map;
mod user_files;
mod whole_revisions;

use kv_test_support as support;
