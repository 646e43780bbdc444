//! Runs the requests of clients that have been let in. `kv_service` has the rules, and these files do the
//! waiting, the sending and the reading.

pub(super) mod calls;
pub(super) mod clusters;
pub mod leases;
pub mod merged_revision;
pub mod scatter;
pub mod undo;
pub mod uploads;
pub mod value_reader;
pub(super) mod views;
