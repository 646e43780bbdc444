//! `--restore`: creates a single-node cluster in a new data directory, and fills it from a backup.
//! An invalid backup changes nothing.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use kv_service::backup::{BackupInfo, VerifiedBackup, restore_into};
use kv_service::store::files::Layout;
use kv_service::store::shared::SharedStore;
use raft_core::bootstrap::cluster_formed_by;
use raft_core::node::{form_with_state, packs_for_new_cluster, random_bits};
use raft_core::storage::StorageOptions;
use raft_core::storage::meta::DataDir;

use super::exit::{Exit, open_error_exit};
use crate::config::added::AddedFlags;
use crate::node::KvNode;
use crate::sharding::identity::REVISION_BUMP;

pub fn restore(
    mut dir: DataDir,
    node: &KvNode,
    backup: &Path,
    flags: &AddedFlags,
    options: &StorageOptions,
) -> Result<DataDir, Exit> {
    let backup_error =
        |why: String| Exit { code: 2, message: format!("--restore {}: {why}", backup.display()) };
    let file = File::open(backup).map_err(|error| backup_error(error.to_string()))?;
    let membership = cluster_formed_by(std::slice::from_ref(&node.me)).membership;
    let mut store = SharedStore::new();
    let packs = packs_for_new_cluster(&dir, &membership, store.values(), options)
        .map_err(|error| open_error_exit(&error))?;
    let mut disk_error = None;
    let spill = || packs.spill().map_err(|error| disk_error.insert(error).to_string());
    let result = restore_into(&mut store, BufReader::new(file), Some(Layout::STANDARD), spill)
        .map_err(|error| error.to_string())
        .and_then(|(it, set)| adapt(&mut store, &it.info, set, node, flags).map(|()| it));
    let VerifiedBackup { info, digest } = result.map_err(|why| {
        // What cannot be removed now is removed by the next attempt.
        let _ = packs.discard();
        disk_error.map_or_else(|| backup_error(why), |error| open_error_exit(&error.into()))
    })?;
    form_with_state(&mut dir, &membership, info.last_entry(), &store, options)
        .map_err(|error| open_error_exit(&error))?;
    log::info!(
        "restored {} keys from {}: revision {} of cluster {}, digest {digest:016x}",
        info.keys,
        backup.display(),
        info.revision,
        info.cluster
    );
    Ok(dir)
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
