//! A hash of each node's store, taken at the same log index. Comparing the digests shows whether all
//! nodes have the same data.

use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::Method;
use kv_api::failure::Reason;
use kv_api::json::status::{AppendedEntry, Digest};
use kv_service::admin::{AdminError, Refusal};
use kv_service::store::LogCommand;
use raft_core::proposals::Outcome;
use raft_core::types::Index;

use super::forward::decode;
use super::{Admin, compute};

/// How often [`take`] checks whether this node has applied the checkpoint entry.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Appends a log entry that makes every node keep a checkpoint: a read-only copy of its store.
pub async fn create_checkpoint(admin: Admin<'_>) -> Result<AppendedEntry, AdminError> {
    admin.node.require_floor().map_err(AdminError::not_applied)?;
    if let Some(answer) = admin.forward(Method::POST, "/cluster/digest", Bytes::new()).await? {
        return decode(&answer);
    }
    match admin.raft.handle.propose(LogCommand::encode_checkpoint(), Some(admin.deadline)).await {
        Outcome::Applied { at, .. } => Ok(AppendedEntry { index: at.index.0 }),
        outcome => Err(AdminError::of_proposal(&outcome)),
    }
}

/// Returns the digest of this node's checkpoint, and discards the checkpoint.
pub async fn take(admin: Admin<'_>, index: u64) -> Result<Digest, AdminError> {
    let store = loop {
        let applied_index = admin.raft.handle.status().core.applied;
        match admin.raft.store.remove_checkpoint(Index(index)) {
            Some(store) => break store,
            None if index <= applied_index.0 => {
                return Err(Refusal::NoDigest.because(format!(
                    "This node has applied entry {index}, but has no checkpoint for it: it \
                     installed a snapshot, or the digest was already fetched. Start over with POST \
                     /cluster/digest."
                )));
            }
            None if admin.deadline <= Instant::now() => return Err(Reason::Deadline.into()),
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };
    // The wait may have brought new rights.
    Admin::new(admin.arrival)?;
    let revision = store.revision();
    let digest = compute(move || format!("{:016x}", store.digest())).await?;
    Ok(Digest { index, revision, digest })
}
