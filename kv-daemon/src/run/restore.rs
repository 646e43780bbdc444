//! `--restore`: creates a cluster in a new data directory, and fills it from a backup
//! or a snapshot of etcd. An invalid file changes nothing.

mod etcd;

use std::io::BufReader;
use std::path::Path;
use std::time::UNIX_EPOCH;

use carp::Ownership;
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_client::internal::denied::open_file;
use kv_service::backup::{
    BackupInfo, VerifiedBackup, level_of_backup, read_ownership, restore_into, verify,
};
use kv_service::store::files::Layout;
use kv_service::store::level::{LEVEL_MAX, MEMBER_ID_LEVEL, encode_raise};
use kv_service::store::restored::DataOrigin;
use kv_service::store::rights::{renew_rights, with_rights};
use kv_service::store::shared::SharedStore;
use raft_core::internal::bootstrap::{Formation, Identity, cluster_formed_by};
use raft_core::internal::packs::PACK_DIR;
use raft_core::internal::{form_from_backup, packs_for_backup};
use raft_core::node::random_bits;
use raft_core::state_machine::StateMachine;
use raft_core::storage::meta::DataDir;
use raft_core::storage::{LevelMark, StorageOptions};
use raft_core::types::{Index, LogPosition, Term};
use twox_hash::XxHash64;

use self::etcd::EtcdSnapshot;
use super::StartupFiles;
use super::exit::{Exit, ExitCause, open_error_exit, storage_error_exit};
use crate::config::{Config, Flags};
use crate::node::access::rights::{random_secret, store_state};
use crate::node::gauges::quota::Quota;

/// The log of a cluster with etcd's data begins after this entry, which no founder has.
const LAST_ENTRY_OF_ETCD: LogPosition = LogPosition { index: Index(2), term: Term(1) };

/// From this share of a quota on, the restored store would refuse writes at once.
const FULL_PERCENT: u64 = 99;

/// A directory that a backup has filled.
pub struct Restored {
    pub dir: DataDir,
    pub summary: String,
    /// The quota that is too small.
    pub shortage: Option<String>,
}

/// Checks a snapshot of etcd before the data directory is made. With `--check`, restores any backup
/// into a temporary directory, which it names to `remove_if_interrupted`. Returns what a start would do.
pub fn check(config: &Config, remove_if_interrupted: fn(&Path)) -> Result<Vec<String>, Exit> {
    let Some(backup) = &config.flags.restore else { return Ok(Vec::new()) };
    if config.has_data_dir() {
        let dir = config.data_dir.display();
        return Ok(vec![format!(
            "--restore is not checked, and ignored if {dir} has data: give a new --data-dir"
        )]);
    }
    if !config.flags.check {
        // With peers, the node may not need the file.
        if config.peers.is_empty() {
            EtcdSnapshot::open(backup, &config.flags).map_err(|why| refuse(backup, why))?;
        }
        return Ok(Vec::new());
    }
    // On the disk that would get the values, if the user may write there.
    let values = std::path::absolute(config.data_dir.join(PACK_DIR)).unwrap_or_default();
    let create = |parent: &Path| tempfile::TempDir::with_prefix_in(".kv-check-", parent);
    let nearest = values.ancestors().find(|it| it.is_dir()).and_then(|it| create(it).ok());
    let scratch = nearest.map_or_else(|| create(&std::env::temp_dir()), Ok);
    let scratch = scratch
        .map_err(|error| Exit::other(format!("--check needs a temporary directory: {error}")))?;
    remove_if_interrupted(scratch.path());
    let opener = StartupFiles::read(config)?.data_dir_opener;
    let dir = opener
        .open(scratch.path())
        .and_then(|disk| DataDir::open_up_to_level(disk, Some("check"), random_bits(), LEVEL_MAX));
    let dir = dir.map_err(|error| storage_error_exit(&error).exit)?;
    let address = config.advertised_address(config.flags.port);
    let me = Identity { node_id: dir.meta().node_id, name: dir.meta().name.clone(), address };
    let (formation, options) = (cluster_formed_by(&[me]), StorageOptions::new(random_bits()));
    let restored = restore(dir, &formation, backup, config, &options).map_err(|it| it.exit)?;
    match restored.shortage {
        Some(why) => Err(refuse(backup, why)),
        None => Ok(vec![format!("to restore: {}", restored.summary)]),
    }
}

/// Verifies the backup of one of several founders, and prepares its directory for the level of that state. Returns
/// the digest on which all have to agree.
pub fn prepare(mark: &LevelMark, backup: &Path, flags: &Flags) -> Result<u64, ExitCause> {
    let read = || -> Result<_, String> {
        if !backup.metadata().map_err(|it| it.to_string())?.is_file() {
            return Err("with --peers it is read twice, so it has to be a regular file".to_owned());
        }
        let file = BufReader::new(open_file(backup).map_err(|it| it.to_string())?);
        let (content, level) = if EtcdSnapshot::open(backup, flags)?.is_some() {
            let hash = blake3::Hasher::new().update_reader(file).map(|it| it.finalize());
            (hash.map_err(|it| it.to_string())?.to_string(), flags.level_max())
        } else {
            let VerifiedBackup { info, digest } = verify(file).map_err(|it| it.to_string())?;
            let head = open_file(backup).map(BufReader::new).map_err(|it| it.to_string())?;
            let has_map = read_ownership(head).map_err(|it| it.to_string())?.is_some();
            let lowest =
                if has_map && !flags.restore_alone { MEMBER_ID_LEVEL } else { LEVEL_FLOOR };
            (digest.to_string(), level_of_backup(&info).max(lowest))
        };
        let Flags { restore_alone, restore_partial, restore_revision_bump, .. } = flags;
        let how = (restore_alone, restore_partial, restore_revision_bump);
        Ok((serde_json::json!([content, level, how]).to_string(), level))
    };
    let (description, level) = read().map_err(|why| refuse(backup, why))?;
    if mark.prepare(level).map_err(|it| storage_error_exit(&it))?.prepared() < level {
        return Err(refuse(backup, format!("it is at level {level}: raise --max-level")).into());
    }
    Ok(XxHash64::oneshot(0, description.as_bytes()))
}

pub fn restore(
    mut dir: DataDir,
    formation: &Formation,
    backup: &Path,
    config: &Config,
    options: &StorageOptions,
) -> Result<Restored, ExitCause> {
    let file = open_file(backup).map_err(|error| refuse(backup, error.to_string()))?;
    let of_etcd = EtcdSnapshot::open(backup, &config.flags).map_err(|why| refuse(backup, why))?;
    let mut store = SharedStore::new();
    let packs = packs_for_backup(&dir, formation, store.values(), options)
        .map_err(|error| open_error_exit(&error))?;
    let (mut disk_error, name) = (None, backup.display());
    let spill = || packs.spill().map_err(|error| disk_error.insert(error).to_string());
    let load = || -> Result<_, String> {
        if let Some(snapshot) = of_etcd {
            snapshot.remarks.iter().for_each(|remark| log::warn!("--restore {name}: {remark}"));
            let summary = format!("{}, from {name}", snapshot.summary());
            snapshot.load_into(&store, config.flags.level_max(), spill)?;
            if config.flags.restore_revision_bump.is_some() {
                renew_revisions(&mut store, &config.flags);
            }
            store.move_lease_ids(random_bits());
            renew_rights(&mut store, random_secret());
            return Ok((LAST_ENTRY_OF_ETCD, summary));
        }
        let restored =
            restore_into(&mut store, BufReader::new(file), Some(Layout::STANDARD), spill);
        let (VerifiedBackup { info, digest }, _) = restored.map_err(|error| error.to_string())?;
        if store.cluster_level() < LEVEL_FLOOR {
            store.apply(info.last_entry(), &encode_raise(LEVEL_FLOOR));
        }
        adapt(&mut store, config)?;
        let BackupInfo { revision, cluster, keys, .. } = &info;
        let origin = format!("revision {revision} of cluster {cluster}, digest {digest:016x}");
        Ok((info.last_entry(), format!("{keys} keys from {name}: {origin}")))
    };
    let loaded = load().and_then(|it| check_certificates(&store, config).map(|()| it));
    let (last_entry, summary) = loaded.map_err(|why| {
        // What cannot be removed now is removed by the next attempt.
        let _ = packs.discard();
        disk_error
            .map_or_else(|| refuse(backup, why).into(), |error| open_error_exit(&error.into()))
    })?;
    // This comes first, so that no crash leaves a cluster without it.
    store_state(&**dir.disk(), &store).map_err(|error| storage_error_exit(&error))?;
    form_from_backup(&mut dir, formation, last_entry, &store, options)
        .map_err(|error| open_error_exit(&error))?;
    let quota = Quota::new(&config.shares());
    quota.update(&store);
    let shortage = quota
        .usage_from(FULL_PERCENT)
        .map(|it| format!("{it}, and would refuse writes: raise the quota"));
    Ok(Restored { dir, summary, shortage })
}

fn renew_revisions(store: &mut SharedStore, flags: &Flags) {
    let unix_time = UNIX_EPOCH.elapsed().unwrap_or_default();
    store.renew_revisions(DataOrigin::Backup, flags.restore_revision_bump, unix_time);
}

/// Otherwise the node would refuse its own peers.
fn check_certificates(store: &SharedStore, config: &Config) -> Result<(), String> {
    let has_unverified_peers = !config.peers.is_empty() && config.security.node_tls.is_none();
    if has_unverified_peers && with_rights(store, |it| it.is_enabled()) {
        return Err("its rights are on, so a cluster of several nodes needs --peer-cert; see docs/secure.md".to_owned());
    }
    Ok(())
}

fn refuse(backup: &Path, why: String) -> Exit {
    Exit::usage(format!("--restore {}: {why}", backup.display()))
}

/// The files of a set look alike.
fn check_name(own: Option<&Ownership>, config: &Config) -> Result<(), String> {
    match own.map(Ownership::cluster).zip(config.cluster_name.as_ref()) {
        Some((own, name)) if own != name && !config.flags.restore_alone => Err(format!(
            "it is a backup of cluster {own}, but --cluster-name is {name}. Choose the file of {name}, or add \
             --restore-alone to look into this one"
        )),
        _ => Ok(()),
    }
}

/// Prepares the store for its new cluster.
fn adapt(store: &mut SharedStore, config: &Config) -> Result<(), String> {
    check_name(store.ownership().as_deref(), config)?;
    renew_revisions(store, &config.flags);
    store.move_lease_ids(random_bits());
    if config.flags.restore_alone {
        store.drop_shard_map();
    }
    store.give_up_place();
    if config.flags.level_max() < store.cluster_level() {
        return Err(format!(
            "a restored member of a sharded store begins at level {MEMBER_ID_LEVEL}: raise --max-level"
        ));
    }
    renew_rights(store, random_secret());
    if with_rights(store, |it| it.is_enabled()) {
        log::warn!(
            "--restore: rights are on, as in the backup. Unless another cluster has newer ones, whatever was \
             revoked since is valid again: check kv user list"
        );
    }
    log::info!(
        "--restore: the quotas for prefixes are those of the backup, unless another cluster has newer ones: \
         check kv quota list"
    );
    Ok(())
}
