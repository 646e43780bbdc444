//! Nodes are stopped, killed, paused and cut off while clients use them.

mod kill_all;
mod kill_leader;
#[cfg(target_os = "linux")]
mod large_packets;
mod load_check;
#[cfg(target_os = "linux")]
mod partial_partition;
#[cfg(target_os = "linux")]
mod partition;
mod pause;
mod planned_restarts;
mod shutdown;
mod signals;
#[cfg(target_os = "linux")]
mod vanished_clients;
