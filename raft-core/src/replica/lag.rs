//! Measures whether a replica gets its work done. Contact with the leader does not show that: a node
//! can answer every heartbeat and receive no entry. Nothing here affects consensus.

use std::collections::VecDeque;
use std::time::Duration;

use super::context::Context;
use crate::types::{Index, Time};

/// Enough for half a minute of heartbeats. With a longer lag, the state counts as older than it is.
const UNAPPLIED_MAX: usize = 1024;

/// How far a node is behind, in time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// When the node got the last message of a leader whose commit index it has applied. On the
    /// leader, an answer of a quorum stands for that message.
    pub current_at: Option<Time>,
    /// Since when the node has been behind its leader without getting any closer.
    pub stalled_since: Option<Time>,
    /// Since when an entry of this leader has been waiting for its commit.
    pub uncommitted_since: Option<Time>,
}

impl Lag {
    /// Whether the node has been behind without progress for that long.
    pub fn is_stalled_for(&self, time: Duration, now: Time) -> bool {
        self.stalled_since.is_some_and(|since| since + time <= now)
    }
}

#[derive(Default)]
pub(super) struct LagMeter {
    lag: Lag,
    applied: Index,
    /// The highest commit index of any leader. The core forgets it with that leader.
    commit: Index,
    /// Where the last chunk of a snapshot began.
    chunk_offset: u64,
    /// Commit indexes that are not applied yet, and when each was heard of; oldest first.
    unapplied: VecDeque<(Index, Time)>,
    /// The entry of [`Lag::uncommitted_since`].
    uncommitted: Index,
}

impl LagMeter {
    pub fn lag(&self) -> Lag {
        self.lag
    }

    /// A snapshot gets closer without an applied entry.
    pub fn note_progress(&mut self) {
        self.lag.stalled_since = None;
    }

    /// A chunk that is repeated, for example to a disk that hangs, is no progress.
    pub fn note_chunk(&mut self, offset: u64) {
        if std::mem::replace(&mut self.chunk_offset, offset) < offset {
            self.note_progress();
        }
    }

    /// Called at the end of each pass.
    pub fn measure(&mut self, cx: &Context) {
        self.commit = self.commit.max(cx.raft.leader_commit());
        let (log, commit) = (cx.raft.log(), self.commit);
        let contact = cx.raft.leader().and(cx.raft.last_contact());
        let is_behind = cx.applied < commit;
        if std::mem::replace(&mut self.applied, cx.applied) != cx.applied {
            self.note_progress();
        }
        self.lag.stalled_since = is_behind.then(|| self.lag.stalled_since.unwrap_or(cx.now));

        while let Some(&(_, at)) = self.unapplied.front().filter(|it| it.0 <= cx.applied) {
            self.lag.current_at = self.lag.current_at.max(Some(at));
            self.unapplied.pop_front();
        }
        // A leader knows what is committed only once an entry of its own term is.
        match contact.filter(|_| log.committed_position().term == cx.raft.term()) {
            Some(at) if is_behind => self.await_apply(cx, commit, at),
            contact => self.lag.current_at = self.lag.current_at.max(contact),
        }

        if self.uncommitted <= log.committed() || self.lag.uncommitted_since.is_none() {
            (self.uncommitted, self.lag.uncommitted_since) = (log.last().index, Some(cx.now));
        }
        self.lag
            .uncommitted_since
            .take_if(|_| !cx.is_leader() || self.uncommitted <= log.committed());
    }

    fn await_apply(&mut self, cx: &Context, commit: Index, heard_at: Time) {
        let interval = cx.raft.config().heartbeat_interval;
        let is_due = self.unapplied.back().is_none_or(|(_, at)| *at + interval / 2 <= heard_at);
        if is_due && self.unapplied.len() < UNAPPLIED_MAX {
            self.unapplied.push_back((commit, heard_at));
        }
    }
}
