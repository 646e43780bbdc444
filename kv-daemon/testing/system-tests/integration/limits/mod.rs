//! Memory, threads and open files stay bounded.

mod big_values;
mod full_team;
mod greedy_team;
#[cfg(target_os = "linux")]
mod list_threads;
#[cfg(target_os = "linux")]
mod many_cores;
mod memory;
mod prefix_quotas;
mod process_limits;
mod shared_limits;
mod slow_readers;
