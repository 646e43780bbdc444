//! A cluster has one first state, whatever its members pass at their starts. It is a snapshot in place
//! of entry 1. No log has an entry before it, so a member gets that snapshot before any command.
//!
//! One founder writes it, and the others join with empty logs (`bootstrap/origin.rs`). A state that
//! keeps itself on disk begins empty, and so needs none of this.
//!
//! A cluster of 0.7.0 still has entry 1 on its disks. A start or a repair that has lost its snapshots
//! falls back to that, and would take the state that it was given. The file FIRST prevents it.

use super::errors::OpenError;
use super::forming::persist_decision;
use super::recover::{RecoverError, form_from_backup, write_snapshot};
use crate::bootstrap::BootstrapDecision;
use crate::membership::Membership;
use crate::state_machine::{Malformed, StateMachine};
use crate::storage::disk::Disk;
use crate::storage::error::StorageError;
use crate::storage::meta::DataDir;
use crate::storage::{Storage, StorageOptions, first_file};
use crate::types::{ClusterId, Entry, LogPosition, Payload, WriteId};
use crate::write::{RecoveredState, SnapshotMeta, SnapshotWrite, Write};

/// Whether `state` is a first state, and not a database.
pub fn is_first_state(state: &impl StateMachine) -> bool {
    state.applied_position().is_none()
}

/// Like [`persist_decision`]. The node that forms the cluster also stores its `state`.
pub fn persist_decision_with_state(
    dir: &mut DataDir,
    decision: &BootstrapDecision,
    state: &impl StateMachine,
    options: &StorageOptions,
) -> Result<ClusterId, OpenError> {
    match decision {
        BootstrapDecision::Form(formation) if is_first_state(state) => {
            form_from_backup(dir, formation, LogPosition::FIRST, state, options)
        }
        _ => persist_decision(dir, decision, options),
    }
}

/// Called at each start. If the log begins with entry 1, as those of 0.7.0 do, this stores `state` unless
/// there is a snapshot. It then hides that entry, so that a leader sends a snapshot in its place.
pub fn keep_first_state(
    (storage, recovered): (&mut Storage, &mut RecoveredState),
    state: &impl StateMachine,
) -> Result<(), OpenError> {
    if !is_first_state(state) {
        return Ok(());
    }
    if let Some(Entry { position: LogPosition::FIRST, payload: Payload::Membership(members) }) =
        recovered.entries.first()
    {
        if recovered.snapshot.is_none() {
            check_never_stored(storage.snapshots().disk())?;
            check_commands(&recovered.entries, state)?;
            recovered.snapshot = store(storage, members, state)?;
        }
        if recovered.snapshot.is_some() {
            recovered.log_start = recovered.entries.remove(0).position;
        }
    }
    if recovered.snapshot.is_some() {
        first_file::create(storage.snapshots().disk());
    }
    Ok(())
}

fn check_never_stored(disk: &dyn Disk) -> Result<(), OpenError> {
    match first_file::exists(disk) {
        false => Ok(()),
        true => Err(OpenError::WrongState(format!(
            "the snapshot with the cluster's first state is damaged or missing. Move the directory away, \
             so that the node gets the data from the others. If there are none, pass the state with which \
             the cluster began, and delete {}",
            disk.display_path(first_file::FILE)
        ))),
    }
}

/// Nothing may be written for a program that cannot apply this log, so that the old one can come back.
fn check_commands(entries: &[Entry], state: &impl StateMachine) -> Result<(), OpenError> {
    entries.iter().try_for_each(|entry| match &entry.payload {
        Payload::Command(it) => {
            state.check_stored_command(it).map_err(|why| OpenError::WrongState(why.0))
        }
        _ => Ok(()),
    })
}

/// `None` if the disk is full. The node has to start then, so that its clients can free space.
fn store(
    storage: &mut Storage,
    members: &Membership,
    state: &impl StateMachine,
) -> Result<Option<SnapshotMeta>, OpenError> {
    let writer = storage.snapshots().new_writer(LogPosition::FIRST, members);
    let written = writer.map_err(RecoverError::from).and_then(|writer| {
        write_snapshot(writer, state, |ids| match ids.is_empty() {
            true => Ok(()),
            false => Err(Malformed::new("a first state cannot have values in files").into()),
        })
    });
    let snapshot = match written {
        Err(RecoverError::Storage(error @ StorageError::NoSpace { .. })) => {
            log::warn!("the first state is stored at a later start: {error}");
            return Ok(None);
        }
        written => written?,
    };
    storage.write(&[Write {
        id: WriteId::default(),
        snapshots: vec![SnapshotWrite::RecordInLog(snapshot.clone())],
        hard_state: None,
        truncate_from: None,
        entries: Vec::new(),
    }])?;
    Ok(Some(snapshot))
}
