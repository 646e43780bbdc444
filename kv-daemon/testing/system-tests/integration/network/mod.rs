//! The transport between nodes, and the names of hosts.

mod bootstrap_network;
mod embedding;
#[cfg(target_os = "linux")]
mod names;
mod peers_forward;
mod peers_messages;
mod peers_silence;
mod peers_stalls;
