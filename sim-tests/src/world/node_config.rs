//! Names, addresses and settings of nodes, as an operator would give them on the command line.

use raft_core::config::Config;
use raft_core::internal::bootstrap::Identity;
use raft_core::storage::StorageOptions;
use raft_core::types::NodeId;

use crate::plan::{MACHINES_MAX, Machine, Settings};

/// Putting this prefix before a machine's address gives a second address for that machine.
pub(super) const ALIAS_PREFIX: &str = "lan.";

pub(super) fn node_name(machine: Machine) -> String {
    format!("node{}", machine.0 + 1)
}

/// The node id of the data directory on this machine after `wipe_count` disk wipes. A real node
/// draws its id at random, but simulated ids are made to be unique and easy to read: the last hex
/// digit is the machine's number, counted from 1, and the other digits count the wipes of its disk.
pub(super) fn node_id_for(machine: Machine, wipe_count: u64) -> u64 {
    wipe_count << 4 | (u64::from(machine.0) + 1)
}

/// The machine on which this node id was created. `None` if the last hex digit of the id is not a
/// valid machine number.
pub(super) fn machine_of_node(id: NodeId) -> Option<Machine> {
    let number = (id.0 & 0xf) as u8;
    number.checked_sub(1).filter(|number| *number < MACHINES_MAX).map(Machine)
}

/// The identity of the node on this machine. With `has_alias`, its address starts with
/// `ALIAS_PREFIX`.
pub(super) fn identity(machine: Machine, id: NodeId, has_alias: bool) -> Identity {
    let prefix = if has_alias { ALIAS_PREFIX } else { "" };
    let address = format!("{prefix}{}", machine.address());
    Identity { node_id: id, name: node_name(machine), address }
}

pub(super) fn storage_options(settings: &Settings, seed: u64) -> StorageOptions {
    StorageOptions {
        segment_bytes_first: settings.segment_bytes_first,
        segment_bytes_max: settings.segment_bytes_max,
        ..StorageOptions::new(seed)
    }
}

pub(super) fn raft_config(settings: &Settings, id: NodeId, seed: u64) -> Config {
    let mut config = Config::new(id);
    config.seed = seed;
    config.heartbeat_interval = settings.heartbeat;
    config.election_timeout_min = settings.election_timeout_min;
    config.append_bytes_max = settings.append_bytes_max;
    config.inflight_bytes_max = settings.inflight_bytes_max;
    config.entry_bytes_max = settings.entry_bytes_max;
    config.uncommitted_bytes_max = settings.uncommitted_bytes_max;
    config.apply_bytes_max = settings.apply_bytes_max;
    config.reads_max = settings.reads_max as usize;
    config.snapshot_bytes = settings.snapshot_bytes;
    config.snapshot_entries = settings.snapshot_entries;
    config.retained_bytes_min = settings.retained_bytes_min;
    config.retained_bytes_max = settings.retained_bytes_max;
    config.chunk_bytes = settings.chunk_bytes;
    config
}
