//! What a running node does in the background.

pub mod compare;
pub mod damaged_keys;
pub mod disk_reports;
pub mod first_clients;
pub mod import;
pub mod joining;
pub mod machine;
pub mod map_sync;
pub mod membership;
pub mod peer_settings;
pub mod problem_log;
mod reservations;
pub mod rights;
pub mod rise;
pub mod serving;
pub mod slowness;
pub mod stuck_moves;
pub mod upkeep;
