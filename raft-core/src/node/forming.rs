//! Makes a fresh data directory (one that belongs to no cluster yet) part of a cluster. The module
//! `bootstrap` decides which cluster.

use std::sync::Arc;

use super::errors::OpenError;
use super::options::check_storage;
use crate::bootstrap::{BootstrapDecision, cluster_id_of};
use crate::membership::Membership;
use crate::storage::meta::DataDir;
use crate::storage::{Storage, StorageOptions};
use crate::types::{ClusterId, Entry, HardState, LogPosition, Payload, Term};

/// Writes the final decision of a [`Bootstrap`](crate::bootstrap::Bootstrap) to a fresh data
/// directory, by calling [`form`] or [`join`].
#[doc(hidden)]
pub fn persist_decision(
    dir: &mut DataDir,
    decision: &BootstrapDecision,
    options: &StorageOptions,
) -> Result<ClusterId, OpenError> {
    match decision {
        BootstrapDecision::Form(formation) | BootstrapDecision::AlreadyFormed(formation) => {
            form(dir, &formation.membership, options)
        }
        BootstrapDecision::Join(cluster) => join(dir, *cluster, options).map(|()| *cluster),
        BootstrapDecision::Wait(why) => Err(OpenError::BootstrapIncomplete(why.clone())),
    }
}

/// Makes a fresh data directory part of a new cluster. Every member must call this function with
/// the same `membership`.
///
/// The function first writes the membership into a new log, as entry 1 of term 1, and syncs the
/// log. Then it writes the cluster id into the directory's `META` file and syncs that file. If the
/// process dies between the two writes, the directory still counts as fresh, because only the
/// cluster id in `META` makes it part of a cluster.
///
/// The node ids in `membership` must be the random ids stored in the members' data directories.
/// With fixed ids, a node that has lost its disk would vote again under its old id, and
/// acknowledged writes could be lost. [`Node::open_member`](super::Node::open_member) uses the
/// right ids by itself.
///
/// # Errors
/// Fails if the node of this directory is not in the membership, or belongs to a cluster already.
pub fn form(
    dir: &mut DataDir,
    membership: &Membership,
    options: &StorageOptions,
) -> Result<ClusterId, OpenError> {
    check_can_form(dir, membership, options)?;
    let cluster = cluster_id_of(membership);
    let first_entry =
        Entry { position: LogPosition::FIRST, payload: Payload::Membership(membership.clone()) };
    create_log(dir, cluster, options, HardState { term: Term(1), vote: None }, vec![first_entry])?;
    Ok(cluster)
}

/// Makes a fresh data directory part of an existing cluster, with an empty log: writes the cluster
/// id into a new log, and then into the directory's `META` file. The node gets everything else from
/// the leader. Until the node has received the membership, it can vote but cannot start elections.
///
/// # Errors
/// Fails if the directory belongs to a cluster already.
pub fn join(
    dir: &mut DataDir,
    cluster: ClusterId,
    options: &StorageOptions,
) -> Result<(), OpenError> {
    check_fresh(dir, options)?;
    create_log(dir, cluster, options, HardState::default(), Vec::new())
}

fn create_log(
    dir: &mut DataDir,
    cluster: ClusterId,
    options: &StorageOptions,
    hard_state: HardState,
    entries: Vec<Entry>,
) -> Result<(), OpenError> {
    let mut meta = dir.meta().clone();
    meta.cluster = Some(cluster);
    Storage::create(Arc::clone(dir.disk()), &meta, options, (hard_state, entries))?;
    Ok(dir.set_cluster(cluster)?)
}

/// Returns an error unless the node of this directory can form a cluster with this membership.
pub(super) fn check_can_form(
    dir: &DataDir,
    membership: &Membership,
    options: &StorageOptions,
) -> Result<(), OpenError> {
    check_fresh(dir, options)?;
    let id = dir.meta().node_id;
    match membership.is_valid() && membership.contains(id) {
        true => Ok(()),
        false => Err(OpenError::Config(format!(
            "the node of this data directory is {id}, which is not in the membership ({membership})"
        ))),
    }
}

fn check_fresh(dir: &DataDir, options: &StorageOptions) -> Result<(), OpenError> {
    match dir.meta().cluster {
        Some(cluster) => Err(OpenError::AlreadyFormed(cluster)),
        None => check_storage(options),
    }
}
