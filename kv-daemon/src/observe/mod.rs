//! What operators can see of a node: its status, its metrics, and its log on stderr.

mod disk;
pub mod etcd_calls;
pub mod joining;
pub mod log_lines;
pub mod members;
pub mod metrics;
pub mod prometheus;
pub mod role_history;
pub mod status;
