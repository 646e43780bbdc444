//! Retires the damaged segments and snapshots that the scrubber has found. The replica takes a snapshot;
//! the storage then leaves a damaged segment, and gives up all older files.

use std::time::Duration;

use super::Replica;
use crate::integrity::{Findings, Notice};
use crate::membership::Membership;
use crate::state_machine::StateMachine;
use crate::storage::error::StorageError;
use crate::storage::snapshot::SnapshotStore;
use crate::storage::trust;
use crate::types::{LogPosition, Time};

/// The pause between two attempts doubles from the first to the second.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Healing {
    findings: Findings,
    /// The newest snapshot when the attempt began.
    outdated_snapshot: Option<LogPosition>,
    retry_at: Time,
    pause: Duration,
}

impl<S: StateMachine> Replica<S> {
    /// Makes the replica heal what a scrubber reports here. It needs no wake-up beyond its usual ones.
    #[doc(hidden)]
    pub fn watch_findings(&mut self, findings: Findings) {
        self.healing.findings = findings;
    }

    /// Makes a new replica watch out for damage in its directory, and for being an old copy.
    pub(crate) fn guard_disk(&mut self, snapshots: &SnapshotStore) -> Result<(), StorageError> {
        self.watch_findings(snapshots.findings().clone());
        match trust::load_acknowledged(snapshots.disk()) {
            Err(damage) if damage.is_damage() => {
                snapshots.findings().note(format!(
                    "{}; it is fetched from the other members, and this node does not vote until \
                     then. If it keeps waiting for one that is gone, and none runs on an old copy \
                     of its disk, delete the file and restart this node",
                    damage.message_without_advice()
                ));
                self.begin_guard(None, true);
            }
            stored => self.keep_acknowledged(stored?),
        }
        Ok(())
    }

    /// Whether a segment, a snapshot or a value is known to be damaged.
    pub(super) fn is_damaged(&self) -> bool {
        self.healing.findings.has_any() || self.lacks_values()
    }

    pub(super) fn tend_healing(&mut self) {
        let (healing, newest) = (&mut self.healing, self.raft.newest_snapshot());
        if !healing.findings.has_any() {
            (healing.outdated_snapshot, healing.pause) = (None, Duration::ZERO);
            return;
        }
        let is_busy = self.is_writing_snapshot || newest != self.raft.log().snapshot().position;
        if self.now < healing.retry_at || is_busy {
            return;
        }
        healing.pause = (2 * healing.pause).clamp(PAUSE_MIN, PAUSE_MAX);
        (healing.retry_at, healing.outdated_snapshot) = (self.now + healing.pause, Some(newest));
        // A snapshot is named by its last entry, so an idle cluster needs one more.
        match self.raft.leader().filter(|_| newest == self.raft.log().last()) {
            Some(leader) if leader == self.raft.id() => self.append_for_healing(newest),
            Some(leader) if self.shares_acknowledgements() => {
                self.send_notice(leader, 0, &Notice::WantsEntry(newest));
            }
            _ => {}
        }
    }

    pub(super) fn append_for_healing(&mut self, last: LogPosition) {
        if self.disk_has_room && last == self.raft.log().last() {
            self.raft.append_noop();
        }
    }

    pub(super) fn snapshot_for_healing(&self) -> Option<(LogPosition, Membership)> {
        (self.healing.outdated_snapshot? == self.raft.newest_snapshot())
            .then(|| self.raft.snapshot_point())?
    }
}
