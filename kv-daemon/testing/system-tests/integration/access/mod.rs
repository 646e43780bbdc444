//! Certificates, tokens, rights and encryption, on several nodes.

#[cfg(target_os = "linux")]
mod closed_to_the_network;
mod encrypted;
mod host_names;
mod open_by_mistake;
mod rights;
mod rights_clusters;
mod rights_lagging;
mod rights_table;
pub mod secure;
mod top;
