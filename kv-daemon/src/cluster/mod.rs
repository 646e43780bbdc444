//! Communication with the other nodes of this node's cluster.

pub mod addresses;
pub mod discovery;
pub(crate) mod disk_reports;
pub mod transport;
