//! The means of reporting: Prometheus text and log lines. `observe` decides what is reported.

pub mod log_lines;
pub mod prometheus;
pub mod role_history;
