//! What operators can see of a node: its status and its metrics.

mod disk;
pub mod etcd_calls;
pub mod leader_status;
pub mod metrics;
pub mod status;
mod values;
