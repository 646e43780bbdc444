//! Backups, recoveries, and copies of keys between stores.

mod backup_periodic;
mod backup_sets;
mod import_export;
mod keys_back;
pub mod mirror;
mod recover;
mod restore_peers;
