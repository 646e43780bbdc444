//! Makes a new cluster of one node from the data directory of a stopped node. This is for a cluster
//! that has permanently lost its majority, and therefore can no longer decide which entries are
//! committed.
//!
//! The new node has all data of the old node, even entries that were never committed. It gets a new
//! node id and a new cluster id, so nodes of the old cluster cannot take part in the new cluster.
//! The old directory is never changed.
//!
//! A cluster can be restored from a backup in the same way ([`form_with_state`]).
//!
//! The caller must determine whether the old cluster is really lost, and which directory is the
//! best one to recover from.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fmt, io};

use super::errors::OpenError;
use super::forming::check_can_form;
use super::{Remains, random_bits};
use crate::bootstrap::{Formation, cluster_id_of};
use crate::integrity::Findings;
use crate::membership::{Member, Membership};
use crate::repair::Source;
use crate::state_machine::{
    Malformed, RestoreStep, StateMachine, next_valid_piece, snapshot_or_error,
};
use crate::storage::disk::Disk;
use crate::storage::error::StorageError;
use crate::storage::meta::{self, DataDir, Meta};
use crate::storage::ownership::check_for_reading;
use crate::storage::packs::{Packer, Packs};
use crate::storage::snapshot::{FileOwner, SnapshotReader, SnapshotStore, SnapshotWriter};
use crate::storage::{Storage, StorageOptions, salvage, types_file};
use crate::types::{ClusterId, LogPosition, NodeId, Payload, Term};
use crate::values::{ValueId, ValueStore};
use crate::write::{RecoveredState, SnapshotMeta};

/// This placeholder is harmless: the only member of a cluster records its real address when it starts.
pub(super) const UNKNOWN_ADDRESS: &str = "localhost";

/// The data directory of a stopped node. The directory stays locked while this value exists, and is
/// never changed.
pub struct StoppedNode {
    pub(super) disk: Arc<dyn Disk>,
    meta: Meta,
    cluster: ClusterId,
    _lock: Box<dyn Send + Sync>,
}

/// A summary of a stopped node's log: positions, members and term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSummary {
    /// The last entry. A node with a higher position (by term first, then by index) is more up to
    /// date.
    pub last_entry: LogPosition,
    /// The last entry that the node's newest snapshot covers.
    pub snapshot: Option<LogPosition>,
    /// The membership in force.
    pub membership: Membership,
    /// The members of `membership` and of all earlier memberships in the directory. Earlier
    /// memberships are included because the newest one may never have been committed.
    pub known_members: BTreeSet<Member>,
    /// The latest term that the node knew.
    pub term: Term,
}

/// Why a directory cannot be recovered. Nothing was changed.
#[derive(Clone, Debug)]
pub enum RecoverError {
    /// The directory cannot be read. The error message says what to do.
    Storage(StorageError),
    /// The directory has no data to recover. No node has used it, or its node never belonged to a
    /// cluster, or its node never received anything from its cluster.
    NoData,
    /// The state machine does not accept the snapshot or a command, or cannot save its state.
    Restore(Malformed),
}

impl StoppedNode {
    /// Locks a directory and reads the identity of its node. Fails if a volume is missing or outdated.
    pub fn open(disk: Arc<dyn Disk>) -> Result<StoppedNode, RecoverError> {
        // The level concerns only the state machine, so `restore` checks it.
        let meta = Meta::load_up_to_level(&*disk, u32::MAX)?.ok_or(RecoverError::NoData)?;
        let cluster = meta.cluster.ok_or(RecoverError::NoData)?;
        let lock = check_for_reading(&disk, meta::lock(&*disk)?, &meta)?;
        Ok(StoppedNode { disk, meta, cluster, _lock: lock })
    }

    /// Like [`open`](StoppedNode::open). If META is lost, the ids come from the other files.
    #[doc(hidden)]
    pub fn open_damaged(disk: Arc<dyn Disk>) -> Result<StoppedNode, RecoverError> {
        let error = match StoppedNode::open(Arc::clone(&disk)) {
            Err(
                error @ (RecoverError::NoData | RecoverError::Storage(StorageError::Damage { .. })),
            ) => error,
            result => return result,
        };
        let FileOwner { cluster, node } = salvage::owner_of(&disk).ok_or(error)?;
        let meta = Meta { cluster: Some(cluster), ..Meta::create(&node.to_string(), node.0) };
        let mut stopped = StoppedNode { _lock: meta::lock(&*disk)?, disk, meta, cluster };
        let member = Remains::of([&stopped])?.summary().membership.member(node).cloned();
        if let Some(member) = member {
            stopped.meta.name.clone_from(&member.name);
            stopped._lock = check_for_reading(&stopped.disk, stopped._lock, &stopped.meta)?;
        }
        Ok(stopped)
    }

    /// The identity of the node.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Whatever is readable in the directory.
    #[doc(hidden)]
    pub fn source(&self) -> Source {
        Source::new(Arc::clone(&self.disk))
    }

    pub(super) fn owner(&self) -> FileOwner {
        FileOwner { cluster: self.cluster, node: self.meta.node_id }
    }

    /// The error for a directory that has another history than the others.
    pub(super) fn conflict(&self, difference: &str) -> RecoverError {
        let why = format!(
            "it {difference}, unlike another directory. One of them is an old copy that has run on, \
             or has wrong data. Name only the directories that you trust"
        );
        StorageError::io(self.disk.display_path(""), "use", io::Error::other(why)).into()
    }

    /// Checks that `state` is empty, and gives the bytes of this directory their meaning.
    pub(super) fn check_fit(
        &self,
        state: &impl StateMachine,
        has_snapshot: bool,
    ) -> Result<(), RecoverError> {
        // The node's own state would get entries that may never be committed.
        if let Some(at) = state.applied_position().filter(|at| *at != LogPosition::ORIGIN) {
            return Err(Malformed(format!(
                "the state has applied {at}; recover into an empty one"
            ))
            .into());
        }
        if let Some(own) = state.stored_types() {
            let stored = types_file::load(&*self.disk, &Findings::default())?.in_use(has_snapshot);
            types_file::check(&*self.disk, &own, &stored)?;
        }
        Ok(())
    }

    /// The cluster to which the node belongs.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Reads the term, the vote, the snapshot metadata and the log, without applying anything.
    pub fn read_log(&self) -> Result<RecoveredState, RecoverError> {
        Ok(Storage::read(Arc::clone(&self.disk), &self.meta)?.1)
    }

    /// Restores the snapshot and applies *every* entry after it, committed or not. `state` must be
    /// empty. Its [values](crate::values) stay in this directory, and are read from there. A state
    /// that keeps itself on disk must be a new one, and must never be used with this directory.
    ///
    /// This also reads a directory with the file `DISTRUSTED`, whose data may be wrong.
    pub fn restore<S: StateMachine>(&self, state: &mut S) -> Result<LogSummary, RecoverError> {
        Meta::load_up_to_level(&*self.disk, state.cluster_level_max())?;
        let (snapshots, recovered) = Storage::read(Arc::clone(&self.disk), &self.meta)?;
        let membership = recovered.memberships().next().cloned().ok_or(RecoverError::NoData)?;
        let snapshot = recovered.snapshot.as_ref().map(|meta| meta.position);
        self.check_fit(state, snapshot.is_some())?;
        if let Some(values) = state.value_store() {
            snapshots.open_values_read_only(values)?;
        }
        if let Some(position) = snapshot {
            restore_snapshot(state, snapshots.reader(position)?)?;
        }
        let snapshot_index = snapshot.unwrap_or(LogPosition::ORIGIN).index;
        for entry in recovered.entries.iter().filter(|entry| snapshot_index < entry.index()) {
            if let Payload::Command(command) = &entry.payload {
                state.apply(entry.position, command);
            }
        }
        check_not_failed(state)?;
        let members = recovered.memberships().flat_map(Membership::members);
        Ok(LogSummary {
            last_entry: recovered.last_position(),
            snapshot,
            membership,
            known_members: members.map(|(_, member)| member.clone()).collect(),
            term: recovered.hard_state.term,
        })
    }
}

/// After a storage error, `state` has the pieces before it.
pub(super) fn restore_snapshot(
    state: &mut impl StateMachine,
    mut reader: SnapshotReader,
) -> Result<(), RecoverError> {
    state.restore(RestoreStep::Begin)?;
    while let Some(piece) = reader.next_piece()? {
        state.restore(RestoreStep::Piece(piece))?;
    }
    Ok(state.restore(RestoreStep::End)?)
}

/// Durably creates a node with this state in an empty directory. The node is the only member of a
/// new cluster, and has the name and the address of `old_node`. The state becomes a snapshot,
/// at the position of the last entry in `old_log`. The ids of the node and of the cluster are
/// random. [`Node::recover`](super::Node::recover) does a whole recovery in one call.
///
/// The state's [values](crate::values) are copied. A damaged one is logged, and stays unreadable.
///
/// The `META` file (the node's identity) is written last, so no node can start on a half-written
/// directory.
///
/// # Panics
///
/// Panics if the directory belongs to a node already.
pub fn create_recovered_node<S: StateMachine>(
    disk: &Arc<dyn Disk>,
    old_node: &StoppedNode,
    old_log: &LogSummary,
    state: &S,
    options: &StorageOptions,
) -> Result<Meta, RecoverError> {
    assert!(Meta::load(&**disk)?.is_none(), "{} belongs to a node already", disk.display_path(""));
    // A node that was removed from its cluster has no address in the membership.
    let old_member = old_log.membership.member(old_node.meta.node_id);
    let address = old_member.map_or(UNKNOWN_ADDRESS, |member| &member.address);
    let start = (old_log.last_entry, old_log.term);
    create_node(disk, Some(&old_node.meta.name), address, start, state, options)
}

/// Writes the only member of a new cluster, `META` last. By default, its name is its id.
pub(super) fn create_node(
    disk: &Arc<dyn Disk>,
    name: Option<&str>,
    address: &str,
    start: (LogPosition, Term),
    state: &impl StateMachine,
    options: &StorageOptions,
) -> Result<Meta, RecoverError> {
    let (node_id, cluster) = (NodeId(random_bits()), Some(ClusterId(random_bits())));
    let name = name.map_or_else(|| node_id.to_string(), str::to_owned);
    let member = Member { name: name.clone(), address: address.to_owned() };
    let membership = Membership::of_voters([(node_id, member)]);
    let meta =
        Meta { node_id, name, cluster, format: meta::format_of_level(state.cluster_level()) };
    write_snapshot_and_log(disk, &meta, start, &membership, state, options)?;
    meta.store(&**disk)?;
    Ok(meta)
}

/// Creates a new cluster that begins with this state. The directory `dir` must be fresh (it has
/// never belonged to a cluster), and its node must be the only member in `sole_membership`. The log
/// begins after the entry `last`. If the process dies before this function has finished, the
/// directory is still fresh.
///
/// # Errors
///
/// Fails if the node of this directory is not the only member, or belongs to a cluster already.
pub fn form_with_state<S: StateMachine>(
    dir: &mut DataDir,
    sole_membership: &Membership,
    last: LogPosition,
    state: &S,
    options: &StorageOptions,
) -> Result<ClusterId, OpenError> {
    check_can_form(dir, sole_membership, options)?;
    if sole_membership.members().len() != 1 {
        return Err(OpenError::Config(format!(
            "{sole_membership} contains members other than this node"
        )));
    }
    let start = (last, term_by_clock(last.term));
    form_at(dir, &formation_of(sole_membership), start, state, options)
}

/// Like [`form_with_state`], for the one founder that has decided to form a cluster with a state.
pub fn form_from_backup<S: StateMachine>(
    dir: &mut DataDir,
    formation: &Formation,
    last: LogPosition,
    state: &S,
    options: &StorageOptions,
) -> Result<ClusterId, OpenError> {
    form_at(dir, formation, (last, last.term), state, options)
}

/// The term in which a cluster begins that replaces another one. No cluster holds an election each
/// microsecond, so this is above all terms of the old one, also those that nobody here knows of.
pub(super) fn term_by_clock(known: Term) -> Term {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    known.max(Term(since_1970.as_micros() as u64))
}

fn form_at<S: StateMachine>(
    dir: &mut DataDir,
    &Formation { ref membership, cluster }: &Formation,
    start: (LogPosition, Term),
    state: &S,
    options: &StorageOptions,
) -> Result<ClusterId, OpenError> {
    check_can_form(dir, membership, options)?;
    let level = state.cluster_level();
    let report = dir.level_mark().prepare(level)?;
    if report.prepared() < level {
        return Err(OpenError::Config(format!(
            "the state is at level {level}, but this node supports levels up to {}",
            report.level_max()
        )));
    }
    let meta = dir.meta().clone();
    let meta = Meta { cluster: Some(cluster), ..meta };
    write_snapshot_and_log(dir.disk(), &meta, start, membership, state, options)?;
    dir.set_cluster(cluster)?;
    Ok(cluster)
}

/// Lets a state that is being built for [`form_with_state`] move its values to the directory early,
/// with [`Packs::spill`].
pub fn packs_for_new_cluster(
    dir: &DataDir,
    sole_membership: &Membership,
    values: &ValueStore,
    options: &StorageOptions,
) -> Result<Packs, OpenError> {
    packs_for_backup(dir, &formation_of(sole_membership), values, options)
}

/// Like [`packs_for_new_cluster`], for [`form_from_backup`].
pub fn packs_for_backup(
    dir: &DataDir,
    formation: &Formation,
    values: &ValueStore,
    options: &StorageOptions,
) -> Result<Packs, OpenError> {
    check_can_form(dir, &formation.membership, options)?;
    let owner = FileOwner { cluster: formation.cluster, node: dir.meta().node_id };
    Ok(Packs::create(Arc::clone(dir.disk()), owner, values)?)
}

fn formation_of(membership: &Membership) -> Formation {
    Formation { membership: membership.clone(), cluster: cluster_id_of(membership) }
}

/// Returns an error if the state machine has failed: it may have skipped commands, and its snapshot
/// may be incomplete.
pub(super) fn check_not_failed(state: &impl StateMachine) -> Result<(), Malformed> {
    state.failure().map_or(Ok(()), |why| Err(why.clone()))
}

/// Writes a snapshot of `state`, and a log that continues after
/// the snapshot. `last` is the last entry that the snapshot covers, and `term` is the term in which
/// the node starts.
fn write_snapshot_and_log(
    disk: &Arc<dyn Disk>,
    meta: &Meta,
    (last, term): (LogPosition, Term),
    membership: &Membership,
    state: &impl StateMachine,
    options: &StorageOptions,
) -> Result<(), RecoverError> {
    let cluster = meta.cluster.expect("the caller must set the cluster id");
    let owner = FileOwner { cluster, node: meta.node_id };
    let writer = SnapshotStore::open(Arc::clone(disk), owner)?.new_writer(last, membership)?;
    let snapshot = write_snapshot(writer, state, |ids| {
        let Some(values) = state.value_store() else { return Ok(()) };
        let packer = match Packs::of(disk, owner, values) {
            Some(packs) => Packer::of_unpacked(&packs, ids),
            None => {
                let packs = Packs::create(Arc::clone(disk), owner, &ValueStore::default())?;
                Packer::new(&packs, values, ids)
            }
        };
        packer.finish()?;
        Ok(())
    })?;
    state.stored_types().inspect(|types| types_file::update(&**disk, types));
    Ok(Storage::create_after_snapshot(Arc::clone(disk), meta, options, term, snapshot)?)
}

/// `store_values` has to make the values durable that the snapshot names.
pub(super) fn write_snapshot(
    mut writer: SnapshotWriter,
    state: &impl StateMachine,
    store_values: impl FnOnce(Vec<ValueId>) -> Result<(), RecoverError>,
) -> Result<SnapshotMeta, RecoverError> {
    let mut pieces = snapshot_or_error(state);
    check_not_failed(state)?;
    let mut ids = pieces.value_ids();
    ids.sort_unstable();
    ids.dedup();
    writer.name_values(ids.clone())?;
    store_values(ids)?;
    while let Some(piece) = next_valid_piece(&mut *pieces)? {
        writer.write_piece(&piece)?;
    }
    drop(pieces);
    check_not_failed(state)?;
    Ok(writer.finish()?)
}

impl From<StorageError> for RecoverError {
    fn from(error: StorageError) -> RecoverError {
        RecoverError::Storage(error)
    }
}

impl From<Malformed> for RecoverError {
    fn from(malformed: Malformed) -> RecoverError {
        RecoverError::Restore(malformed)
    }
}

impl fmt::Display for RecoverError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecoverError::Storage(error) => write!(f, "{error}"),
            RecoverError::NoData => {
                f.write_str("this directory has no data of a node that belonged to a cluster")
            }
            RecoverError::Restore(malformed) => write!(
                f,
                "the data was written by another program, or by another version of it: {malformed}"
            ),
        }
    }
}

impl Error for RecoverError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            RecoverError::Storage(error) => Some(error),
            RecoverError::Restore(malformed) => Some(malformed),
            RecoverError::NoData => None,
        }
    }
}
