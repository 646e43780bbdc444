//! A leader steps down if its heartbeats arrive and its appends do not, as on links that drop large
//! packets. `docs/raft.md` has the reasons.
//!
//! Whatever shows that a follower gets our appends clears it of suspicion: an acknowledgement, the
//! refusal of a probe, or a heartbeat's answer that includes the entries. The first append that is
//! sent afterwards has to show the same in time. Nothing here affects `last_contact`.
//!
//! That time allows for the narrowest link. The allowance is not needed while the transport reports a
//! *stall*: the follower's machine acknowledges no bytes at all.

use std::time::Duration;

use super::event::StallReport;
use super::leader::Leader;
use super::loss_timer::NANOS_PER_BYTE_MAX;
use super::quorum::{self, VoteResult};
use super::raft::{CommonState, Raft, Role};
use crate::types::{Index, NodeId, Time};

/// The time for a small append, unless [`PATIENCE_TIMEOUTS`] election timeouts are longer. In this
/// time TCP repeats a packet four times.
const PATIENCE_MIN: Duration = Duration::from_secs(4);
const PATIENCE_TIMEOUTS: u32 = 4;
/// Enough for the others to elect one of them, and to repeat a split vote.
const ABSTENTION_TIMEOUTS: u32 = 4;
/// The longest patience is then about eight minutes.
const DOUBLINGS_MAX: u32 = 7;
/// For this long a step down counts against the node.
const RESIGNATION_LIFETIME: Duration = Duration::from_secs(3600);

/// The oldest append of which the leader does not know that it has arrived.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Undelivered {
    pub(crate) last: Index,
    /// When it would have arrived, behind all that was in flight, on the narrowest link that is supported.
    due_at: Time,
    /// The times of the first and the latest report of a stall that has not ended.
    stall: Option<(Time, Time)>,
}

impl Undelivered {
    pub(crate) fn new(last: Index, bytes_in_flight: u64, now: Time) -> Undelivered {
        let transfer_time =
            Duration::from_nanos(bytes_in_flight.saturating_mul(NANOS_PER_BYTE_MAX));
        Undelivered { last, due_at: now + transfer_time, stall: None }
    }

    fn is_overdue(&self, patience: Duration, now: Time) -> bool {
        self.due_at + patience <= now
            || self.stall.is_some_and(|(first_at, latest_at)| first_at + patience <= latest_at)
    }
}

/// The last time that this node has stepped down for undelivered appends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resignation {
    at: Time,
    /// How often the patience is doubled since then.
    doublings: u32,
}

impl Raft {
    pub(crate) fn handle_stall(&mut self, peer: NodeId, report: StallReport) {
        let Raft { common: CommonState { now, .. }, role: Role::Leader(leader) } = self else {
            return;
        };
        let Some(progress) = leader.progress.get_mut(&peer) else { return };
        if report == StallReport::Stalled {
            // The answer to an earlier append may have ended the wait for those behind it.
            progress.await_delivery(*now);
        }
        let Some(Undelivered { stall, .. }) = &mut progress.undelivered else { return };
        match report {
            StallReport::Stalled => stall.get_or_insert((*now, *now)).1 = *now,
            StallReport::Resumed => *stall = None,
            // The appends are repeated without the usual wait, which shows whether the stall lasts.
            StallReport::Closed => progress.loss_timer.reset(),
        }
    }

    /// Returns whether this leader has stepped down.
    pub(crate) fn resign_if_undelivered(&mut self) -> bool {
        let Raft { common, role: Role::Leader(leader) } = self else { return false };
        let doublings = common.recent_resignation().map_or(0, |it| it.doublings);
        let timeouts = common.config.election_timeout_min.saturating_mul(PATIENCE_TIMEOUTS);
        let patience = PATIENCE_MIN.max(timeouts).saturating_mul(1 << doublings);
        if !leader.starves_a_quorum(common, patience) {
            return false;
        }
        let doublings = DOUBLINGS_MAX.min(doublings + 1);
        common.resignation = Some(Resignation { at: common.now, doublings });
        let (term, why) =
            (common.hard_state.term, "a majority answers heartbeats, but gets no entries");
        self.become_follower(term, None, why);
        true
    }

    /// Small messages say nothing about whether this node could deliver entries now.
    pub(crate) fn has_resigned_recently(&self) -> bool {
        self.common.recent_resignation().is_some()
    }
}

impl Leader {
    /// This node does not count, because the quorum has to elect a successor without its vote.
    fn starves_a_quorum(&self, common: &CommonState, patience: Duration) -> bool {
        let is_starved = |id| {
            let progress = self.progress.get(&id).filter(|it| it.is_responsive(common))?;
            Some(progress.undelivered?.is_overdue(patience, common.now))
        };
        quorum::vote_result(common.membership(), is_starved) == VoteResult::Won
    }
}

impl CommonState {
    fn recent_resignation(&self) -> Option<Resignation> {
        self.resignation.filter(|it| self.now < it.at + RESIGNATION_LIFETIME)
    }

    /// A leader that has resigned has the longest log and would win again, so its election timer
    /// starts only then.
    pub(crate) fn abstains_until(&self) -> Time {
        let abstention = self.config.election_timeout_min.saturating_mul(ABSTENTION_TIMEOUTS);
        self.resignation.map_or(Time::default(), |it| it.at + abstention)
    }
}
