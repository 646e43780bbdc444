//! Backups and snapshots. A pause of writes lets the backups of several clusters show the same
//! moment. `kv_service::backup` defines the file format.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use hyper::Method;
use kv_api::failure::Reason;
use kv_api::json::status::{AppendedEntry, Snapshot};
use kv_service::admin::{AdminError, Refusal};
use kv_service::backup::{BackupEncoder, BackupInfo};
use kv_service::store::Store;
use kv_service::store::command::Reply;
use kv_service::store::control::Control;
use kv_service::store::pins::Pinned;
use raft_core::proposals::Outcome;
use raft_core::replica::SnapshotFailure;
use raft_core::types::{Index, LogPosition};

use super::Admin;
use super::forward::decode;
use crate::node::RunningRaft;

/// Begins a backup of `store`, a view of this node's store.
pub fn begin(raft: &RunningRaft, store: &Store, set: Option<u64>) -> Pinned<BackupEncoder> {
    let status = raft.handle.status();
    let last_entry = LogPosition::new(status.core.applied, status.core.term);
    let unix_secs = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |it| it.as_secs());
    let info = BackupInfo::new(store, raft.cluster.to_string(), unix_secs, last_entry);
    let encode = |store| BackupEncoder::new(&store, info).in_set(set);
    raft.store.pins().view(store.without_history(), encode)
}

pub async fn pause_writes(admin: Admin<'_>) -> Result<AppendedEntry, AdminError> {
    propose(admin, Method::POST, "/backup/pause", Control::Pause).await
}

/// Ends the pause that began at `index`.
pub async fn resume_writes(admin: Admin<'_>, index: u64) -> Result<AppendedEntry, AdminError> {
    let path = format!("/backup/pause/{index}");
    propose(admin, Method::DELETE, &path, Control::Resume(Index(index))).await
}

async fn propose(
    admin: Admin<'_>,
    method: Method,
    path: &str,
    control: Control,
) -> Result<AppendedEntry, AdminError> {
    admin.node.require_original()?;
    admin.node.require_floor().map_err(AdminError::not_applied)?;
    if let Some(answer) = admin.forward(method, path, Bytes::new()).await? {
        return decode(&answer);
    }
    match admin.raft.handle.propose(control.encode(), Some(admin.deadline)).await {
        Outcome::Applied { reply: Reply::Transaction(result), .. }
            if control == Control::Pause && !result.succeeded =>
        {
            Err(AdminError::not_applied(Reason::Busy))
        }
        Outcome::Applied { at, .. } => Ok(AppendedEntry { index: at.index.0 }),
        outcome => Err(AdminError::of_proposal(&outcome)),
    }
}

/// Takes a snapshot on this node, unless the newest one is up to date, and compacts the log.
pub async fn take_snapshot(Admin { raft, .. }: Admin<'_>) -> Result<Snapshot, AdminError> {
    let started = Instant::now();
    match raft.handle.snapshot_now().await {
        Ok(meta) => {
            let took_ms = started.elapsed().as_millis() as u64;
            Ok(Snapshot { index: meta.position.index.0, bytes: meta.body_bytes, took_ms })
        }
        Err(SnapshotFailure::NothingNew) => {
            let index = raft.handle.status().core.snapshot.index.0;
            Ok(Snapshot { index, bytes: 0, took_ms: 0 })
        }
        Err(SnapshotFailure::InProgress) => {
            Err(Refusal::SnapshotInProgress.because("Wait for it to finish."))
        }
        Err(SnapshotFailure::Failed(why)) => {
            Err(Refusal::SnapshotFailed.because(format!("{why}.")))
        }
        Err(SnapshotFailure::Restoring) => Err(Reason::Restoring.into()),
        Err(SnapshotFailure::Stopped) => Err(Reason::ShuttingDown.into()),
    }
}
