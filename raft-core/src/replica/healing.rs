//! Retires the damaged segments and snapshots that the scrubber has found. The replica takes a snapshot;
//! the storage then leaves a damaged segment, and gives up all older files.

use std::time::Duration;

use super::Replica;
use super::context::Context;
use crate::integrity::{Findings, Notice};
use crate::side_message::SideMessage;
use crate::state_machine::StateMachine;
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

impl Healing {
    /// Heals what a scrubber reports in `findings`. That needs no wake-up beyond the usual ones.
    pub fn new(findings: Findings) -> Healing {
        Healing { findings, ..Healing::default() }
    }

    pub fn has_findings(&self) -> bool {
        self.findings.has_any()
    }

    /// Begins an attempt if one is due. A snapshot is named by its last entry, so an idle cluster
    /// needs one more: the result is then the entry after which it is needed.
    pub fn poll(&mut self, cx: &Context, is_writing_snapshot: bool) -> Option<LogPosition> {
        if !self.findings.has_any() {
            (self.outdated_snapshot, self.pause) = (None, Duration::ZERO);
            return None;
        }
        let newest = cx.raft.newest_snapshot();
        let is_busy = is_writing_snapshot || newest != cx.raft.log().snapshot().position;
        if cx.now < self.retry_at || is_busy {
            return None;
        }
        self.pause = (2 * self.pause).clamp(PAUSE_MIN, PAUSE_MAX);
        (self.retry_at, self.outdated_snapshot) = (cx.now + self.pause, Some(newest));
        (newest == cx.raft.log().last()).then_some(newest)
    }

    pub fn needs_snapshot(&self, cx: &Context) -> bool {
        self.outdated_snapshot == Some(cx.raft.newest_snapshot())
    }
}

impl<S: StateMachine> Replica<S> {
    pub(super) fn heal(&mut self) {
        let Some(last) = self.healing.poll(&self.cx, self.snapshots.is_writing()) else { return };
        match self.cx.raft.leader() {
            Some(leader) if leader == self.cx.raft.id() => self.append_for_healing(last),
            Some(leader) => {
                self.cx.send(leader, 0, SideMessage::Notice(Notice::WantsEntry(last)));
            }
            None => {}
        }
    }

    pub(super) fn append_for_healing(&mut self, last: LogPosition) {
        if self.disk_has_room() && last == self.cx.raft.log().last() {
            self.cx.raft.append_noop();
        }
    }
}
