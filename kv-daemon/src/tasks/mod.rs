//! What a running node does in the background.

pub mod compare;
pub mod damaged_keys;
pub mod disk_reports;
pub mod first_level;
pub mod import;
pub mod joining;
pub mod map_sync;
pub mod membership;
pub mod own_urls;
mod reservations;
pub mod upkeep;
