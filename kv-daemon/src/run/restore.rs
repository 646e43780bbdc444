//! `--restore`: creates a single-node cluster in a new data directory, and fills it from a backup
//! or a snapshot of etcd. An invalid file changes nothing.

mod etcd;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use kv_service::backup::{BackupInfo, VerifiedBackup, restore_into, verify};
use kv_service::store::files::Layout;
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::shared::SharedStore;
use raft_core::bootstrap::cluster_formed_by;
use raft_core::node::{form_with_state, packs_for_new_cluster, random_bits};
use raft_core::storage::StorageOptions;
use raft_core::storage::meta::DataDir;
use raft_core::types::{Index, LogPosition, Term};

use self::etcd::EtcdSnapshot;
use super::exit::{Exit, open_error_exit};
use crate::config::Config;
use crate::config::added::AddedFlags;
use crate::node::KvNode;
use crate::sharding::identity::REVISION_BUMP;

/// The log of a cluster with etcd's data begins after this entry, which no founder has.
const LAST_ENTRY_OF_ETCD: LogPosition = LogPosition { index: Index(2), term: Term(1) };

/// Checks a snapshot of etcd before the data directory is made, and with `--check` any backup.
/// Returns what a start would do.
pub fn check(config: &Config, flags: &AddedFlags) -> Result<Vec<String>, Exit> {
    let Some(backup) = &config.flags.restore else { return Ok(Vec::new()) };
    if config.has_data_dir() {
        let dir = config.data_dir.display();
        return Ok(vec![format!(
            "--restore is not checked, and ignored if {dir} has data: give a new --data-dir"
        )]);
    }
    let describe = || -> Result<_, String> {
        if let Some(it) = EtcdSnapshot::open(backup, config, flags)? {
            return Ok([vec![format!("to restore: {}", it.summary())], it.remarks].concat());
        }
        if config.flags.check {
            let file = File::open(backup).map_err(|error| error.to_string())?;
            verify(BufReader::new(file)).map_err(|error| error.to_string())?;
        }
        Ok(Vec::new())
    };
    describe().map_err(|why| refuse(backup, why))
}

pub fn restore(
    mut dir: DataDir,
    node: &KvNode,
    backup: &Path,
    (config, flags): (&Config, &AddedFlags),
    options: &StorageOptions,
) -> Result<DataDir, Exit> {
    let file = File::open(backup).map_err(|error| refuse(backup, error.to_string()))?;
    let of_etcd = EtcdSnapshot::open(backup, config, flags).map_err(|why| refuse(backup, why))?;
    let membership = cluster_formed_by(std::slice::from_ref(&node.me)).membership;
    let mut store = SharedStore::new();
    let packs = packs_for_new_cluster(&dir, &membership, store.values(), options)
        .map_err(|error| open_error_exit(&error))?;
    let (mut disk_error, name) = (None, backup.display());
    let spill = || packs.spill().map_err(|error| disk_error.insert(error).to_string());
    let load = || -> Result<_, String> {
        if let Some(snapshot) = of_etcd {
            snapshot.remarks.iter().for_each(|remark| log::warn!("--restore {name}: {remark}"));
            let summary = format!("{}, from {name}", snapshot.summary());
            snapshot.load_into(
                &store,
                flags.max_level.unwrap_or(LEVEL_MAX).min(LEVEL_MAX),
                spill,
            )?;
            store.move_lease_ids(random_bits());
            return Ok((LAST_ENTRY_OF_ETCD, summary));
        }
        let restored =
            restore_into(&mut store, BufReader::new(file), Some(Layout::STANDARD), spill);
        let (VerifiedBackup { info, digest }, set) = restored.map_err(|error| error.to_string())?;
        adapt(&mut store, &info, set, node, flags)?;
        let BackupInfo { keys, revision, cluster, .. } = &info;
        let origin = format!("revision {revision} of cluster {cluster}, digest {digest:016x}");
        Ok((info.last_entry(), format!("{keys} keys from {name}: {origin}")))
    };
    let (last_entry, summary) = load().map_err(|why| {
        // What cannot be removed now is removed by the next attempt.
        let _ = packs.discard();
        disk_error.map_or_else(|| refuse(backup, why), |error| open_error_exit(&error.into()))
    })?;
    form_with_state(&mut dir, &membership, last_entry, &store, options)
        .map_err(|error| open_error_exit(&error))?;
    log::info!("restored {summary}");
    Ok(dir)
}

fn refuse(backup: &Path, why: String) -> Exit {
    Exit::usage(format!("--restore {}: {why}", backup.display()))
}

/// Prepares the store for its new cluster.
fn adapt(
    store: &mut SharedStore,
    info: &BackupInfo,
    set: Option<u64>,
    node: &KvNode,
    flags: &AddedFlags,
) -> Result<(), String> {
    // Clients might remember revisions of the old cluster, or of another cluster restored from the
    // same backup. Start at the Unix time in seconds times 2^20 (about a million), so that a later
    // restore gets higher revisions than an earlier one.
    let unix_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let clock_based_offset = (unix_time.as_secs() << 20).saturating_sub(info.revision);
    store.raise_revisions(clock_based_offset.max(REVISION_BUMP));
    store.move_lease_ids(random_bits());
    if flags.restore_alone {
        store.drop_shard_map();
    } else if !flags.restore_urls.is_empty() {
        let mut urls: BTreeMap<_, Vec<String>> = BTreeMap::new();
        for (cluster, url) in flags.restore_urls.iter().cloned() {
            let url = if url.uses_tls() { url.to_string() } else { node.tls.url(url.authority()) };
            urls.entry(cluster).or_default().push(url);
        }
        store.relocate(&urls, set).map_err(|why| format!("--restore-urls: {why}"))?;
    }
    Ok(())
}
