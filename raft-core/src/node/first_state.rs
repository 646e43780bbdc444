//! A cluster has one first state, whatever its members pass at their starts. It is a snapshot in place
//! of entry 1. No log has an entry before it, so a member gets that snapshot before any command.
//!
//! One founder writes it, and the others join with empty logs (`bootstrap/origin.rs`). A state that
//! keeps itself on disk begins empty, and so needs none of this.

use super::errors::OpenError;
use super::forming::persist_decision;
use super::recover::{RecoverError, form_from_backup, write_snapshot};
use crate::bootstrap::BootstrapDecision;
use crate::state_machine::{Malformed, StateMachine};
use crate::storage::error::StorageError;
use crate::storage::meta::DataDir;
use crate::storage::{Storage, StorageOptions};
use crate::types::{ClusterId, Entry, LogPosition, Payload, WriteId};
use crate::write::{RecoveredState, SnapshotWrite, Write};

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

/// For a log that begins with entry 1, as those of 0.7.0 do. Stores `state` unless there is a snapshot,
/// and hides that entry, so that a leader sends a snapshot in its place.
pub fn keep_first_state(
    (storage, recovered): (&mut Storage, &mut RecoveredState),
    state: &impl StateMachine,
) -> Result<(), OpenError> {
    let Some(Entry { position: LogPosition::FIRST, payload: Payload::Membership(members) }) =
        recovered.entries.first().filter(|_| is_first_state(state))
    else {
        return Ok(());
    };
    if recovered.snapshot.is_none() {
        let writer = storage.snapshots().new_writer(LogPosition::FIRST, members);
        let written = writer.map_err(RecoverError::from).and_then(|writer| {
            write_snapshot(writer, state, |ids| match ids.is_empty() {
                true => Ok(()),
                false => Err(Malformed::new("a first state cannot have values in files").into()),
            })
        });
        let snapshot = match written {
            // The node has to start, so that its clients can free space.
            Err(RecoverError::Storage(error @ StorageError::NoSpace { .. })) => {
                log::warn!("the first state is stored at a later start: {error}");
                return Ok(());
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
        recovered.snapshot = Some(snapshot);
    }
    recovered.log_start = recovered.entries.remove(0).position;
    Ok(())
}
