//! Opens the data directory.

use std::path::Path;

use kv_service::store::level::LEVEL_MAX;
use raft_core::node as raft;
use raft_core::storage::Founding;
use raft_core::storage::meta::{DataDir, Meta};

use super::announce::shell_word;
use super::exit::{ExitCause, storage_error_exit};
use super::{DamagedDir, StartupFiles, damaged_dir, forgotten_id, moved_dir};
use crate::config::data_dir_opener::{DataDirOpener, load_meta};
use crate::config::{Config, default_name};
use crate::node::KvNode;

/// Tells the node the cluster of its directory, which it needs to answer while it reads the log.
pub fn load_cluster(node: &KvNode, dir: &DataDir) -> Result<(), ExitCause> {
    if let Some(cluster) = dir.meta().cluster.filter(|_| node.cluster().is_none()) {
        let founding = Founding::load(&**dir.disk()).map_err(|it| storage_error_exit(&it))?;
        node.set_cluster(cluster, founding);
    }
    Ok(())
}

/// Locks the data directory and reads the identity of the node from it, or initializes a new
/// directory. A node that replaces a damaged one uses [`DamagedDir::replacement_path`] instead.
pub fn open_dir(
    config: &Config,
    data_dir_opener: &DataDirOpener,
    damaged: Option<&DamagedDir>,
    port: u16,
) -> Result<DataDir, ExitCause> {
    let dir = match damaged {
        Some(damaged) => damaged.replacement_path(),
        None => {
            damaged_dir::finish_replacement(&config.data_dir, data_dir_opener)?;
            moved_dir::check(config)?;
            forgotten_id::check(config, data_dir_opener)?;
            config.data_dir.clone()
        }
    };
    let disk = data_dir_opener.open(&dir).map_err(|error| storage_error_exit(&error))?;
    let name = match &config.flags.id {
        Some(name) => name.clone(),
        None => match load_meta(&*disk).map_err(|error| storage_error_exit(&error))? {
            Some(meta) => meta.name,
            None => damaged.and_then(DamagedDir::node_name).unwrap_or_else(|| default_name(port)),
        },
    };
    DataDir::open_up_to_level(disk, Some(&name), raft::random_bits(), LEVEL_MAX)
        .map_err(|error| storage_error_exit(&error))
}

/// If sibling directories hold the data of other nodes, returns a hint with the flags that would
/// start those nodes. The hint helps a user who has started the node with the wrong `--port` or
/// `--id`: the node then uses a new directory, and its empty store looks like lost data.
pub fn other_nodes_hint(config: &Config) -> String {
    let parent = parent_of(&config.data_dir).display();
    flags_of_siblings(config).map_or(String::new(), |flags| {
        format!("; {parent}/ also holds the data of other nodes: to serve it, start with {flags}")
    })
}

/// See [`Surroundings::arguments_for_data_dir`](crate::node::gauges::surroundings::Surroundings::arguments_for_data_dir).
pub fn arguments_for_data_dir(config: &Config) -> String {
    let key_file = config.security.encryption_key_file.as_ref();
    let key_flag = key_file.map(|it| format!(" --encryption-key-file {}", shell_word(it)));
    shell_word(&config.data_dir) + &key_flag.unwrap_or_default()
}

fn flags_of_siblings(config: &Config) -> Option<String> {
    let parent = parent_of(&config.data_dir);
    let StartupFiles { data_dir_opener, .. } = StartupFiles::read(config).ok()?;
    let mut flags = Vec::new();
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let dir = entry.path();
        let is_data_dir = dir.is_dir() && !damaged_dir::is_set_aside(&dir);
        let disk = is_data_dir.then(|| data_dir_opener.open_read_only(&dir).ok()).flatten();
        let meta = disk.and_then(|disk| load_meta(&*disk).ok()?);
        // Skips new nodes, such as this one, because they have no data.
        let Some(Meta { name, cluster: Some(_), .. }) = meta else {
            continue;
        };
        let is_default_dir = config.flags.data_dir.is_none() && dir.ends_with(&name);
        flags.push(match is_default_dir {
            true => format!("--id {name}"),
            false => format!("--id {name} --data-dir {}", shell_word(&dir)),
        });
    }
    flags.sort();
    (!flags.is_empty()).then(|| flags.join(" or "))
}

/// The parent directory of `dir`, or `.` for a path without a parent, such as `data`.
pub fn parent_of(dir: &Path) -> &Path {
    match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}
