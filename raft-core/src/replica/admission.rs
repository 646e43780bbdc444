//! Whether disk, log and backlog admit a proposal, and the queue of those that have to wait.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::log_limit::Load;
use super::{Replica, Work};
use crate::consensus::event::ProposalRefusal;
use crate::proposals::Outcome;
use crate::state_machine::{SpacePriority, StateMachine};
use crate::types::{Index, LogPosition, ProposalId, Time};

/// How often waiting proposals are looked at if nothing else happens.
const RECHECK_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone)]
pub(super) struct Proposal {
    pub id: ProposalId,
    pub command: Bytes,
    pub deadline: Time,
}

/// The proposals that wait for room, oldest first.
#[derive(Default)]
pub(super) struct ProposalQueue {
    waiting: VecDeque<Proposal>,
    bytes: u64,
    recheck_at: Time,
}

/// Why a proposal is not appended now.
enum Obstacle {
    /// It passes if the proposal waits. One that cannot wait is refused as busy.
    Temporary,
    Refusal(ProposalRefusal),
}

impl<S: StateMachine> Replica<S> {
    /// The filters of a proposal, in their order. The core has its own after these: whether it
    /// leads, and how much is uncommitted.
    fn check_proposal(&mut self, proposal: &Proposal, rate: Option<u64>) -> Result<(), Obstacle> {
        use Obstacle::{Refusal, Temporary};
        let (cx, is_leader) = (&self.cx, self.cx.is_leader());
        // The log grows no faster than snapshots shorten it.
        if is_leader && !self.log_limit.has_room_at(cx.now, rate) {
            return Err(Temporary);
        }
        // Where room is short, the state machine has to say whether the command frees some.
        let has_room =
            self.space.has_room_for(cx, &mut self.calls, &self.log_limit, &proposal.command);
        if is_leader && has_room.is_none() {
            return Err(Temporary);
        }
        // The proposer still waits.
        if proposal.deadline <= cx.now {
            return Err(Refusal(ProposalRefusal::Deadline));
        }
        // This disk, those of a quorum, and the log have room.
        if has_room == Some(false) {
            return Err(Refusal(ProposalRefusal::NoSpace));
        }
        // Not too many proposals wait for their outcome, nor entries for the state machine.
        if self.requests.has_too_many_proposals()
            || is_leader && self.has_backlog(cx.raft.log().last().index)
        {
            return Err(Refusal(ProposalRefusal::Busy));
        }
        Ok(())
    }

    /// Appends or refuses a proposal, or lets it wait for its turn.
    pub(super) fn propose(&mut self, proposal: Proposal) {
        let rate = self.growth_rate();
        match self.check_proposal(&proposal, rate) {
            _ if !self.queue.waiting.is_empty() => self.enqueue(proposal),
            Err(Obstacle::Temporary) => self.enqueue(proposal),
            verdict => _ = self.append_or_refuse(proposal, verdict, rate),
        }
    }

    /// Like `propose`, but the command is appended or refused at once.
    pub(super) fn propose_now(
        &mut self,
        proposal: Proposal,
    ) -> Result<LogPosition, ProposalRefusal> {
        let verdict = match self.has_ended() {
            true => Err(Obstacle::Refusal(ProposalRefusal::Stopped)),
            false => self.check_proposal(&proposal, None),
        };
        self.append_or_refuse(proposal, verdict, None)
    }

    fn append_or_refuse(
        &mut self,
        Proposal { id, command, deadline }: Proposal,
        verdict: Result<(), Obstacle>,
        rate: Option<u64>,
    ) -> Result<LogPosition, ProposalRefusal> {
        let result = match verdict {
            Ok(()) => {
                self.cx.raft.advance_to(self.cx.now);
                self.cx.raft.append_command(command)
            }
            Err(Obstacle::Temporary) => Err(ProposalRefusal::Busy),
            Err(Obstacle::Refusal(refusal)) => Err(refusal),
        };
        match result {
            Ok(at) => {
                self.requests.add_proposal(id, at, deadline);
                self.log_limit.count_growth(&self.cx, at.index.prev(), rate);
            }
            Err(refusal) => self.work.proposal_outcomes.push((id, Outcome::Refused(refusal))),
        }
        result
    }

    fn enqueue(&mut self, proposal: Proposal) {
        let ProposalQueue { waiting, bytes, .. } = &mut self.queue;
        // The first is left out, so that one huge command does not make all others fail.
        let first_bytes = waiting.front().map_or(0, |it| it.command.len() as u64);
        let bytes_max =
            self.log_limit.bytes_max().unwrap_or(self.cx.raft.config().uncommitted_bytes_max);
        if bytes_max / 2 < *bytes - first_bytes || self.requests.waiting_max() <= waiting.len() {
            let refused = Outcome::Refused(ProposalRefusal::Busy);
            return self.work.proposal_outcomes.push((proposal.id, refused));
        }
        *bytes += proposal.command.len() as u64;
        waiting.push_back(proposal);
    }

    /// Appends the waiting proposals whose turn has come.
    pub(super) fn propose_waiting(&mut self) {
        let now = self.cx.now;
        if self.queue.deadline() <= now {
            // Refused a little early, so that the caller still learns that nothing was applied.
            self.queue.recheck_at = now + RECHECK_INTERVAL;
            self.queue.refuse(now + 2 * RECHECK_INTERVAL, ProposalRefusal::Busy, &mut self.work);
        }
        while let Some(proposal) = self.queue.waiting.front().cloned() {
            let rate = self.growth_rate();
            let verdict = self.check_proposal(&proposal, rate);
            if matches!(verdict, Err(Obstacle::Temporary)) {
                return;
            }
            self.queue.waiting.pop_front();
            self.queue.bytes -= proposal.command.len() as u64;
            let _ = self.append_or_refuse(proposal, verdict, rate);
        }
    }

    /// By how many bytes per second the log may grow now; `None` for any number.
    pub(crate) fn growth_rate(&self) -> Option<u64> {
        self.log_limit.growth_rate(&self.cx, || Load {
            snapshot_index: self.snapshots.index_being_written(),
            is_short_of_memory: self.calls.is_short_of_memory(),
            outgoing_values: self.values.as_ref().map_or((0, false), |it| it.outgoing(self.cx.now)),
        })
    }

    /// Whether the log holds as much as it may of what the state has not applied, or of what no
    /// snapshot can cover. A full disk is a bound of its own, and may need commands to get free.
    pub(super) fn has_backlog(&self, last: Index) -> bool {
        if !self.calls.are_deferred() {
            return false;
        }
        let (log, config) = (self.cx.raft.log(), self.cx.raft.config());
        let exceeds = |first, bytes: u64| {
            bytes.saturating_add(config.uncommitted_bytes_max) < self.cx.bytes_between(first, last)
        };
        let interval_bytes = config.snapshot_bytes.max(log.snapshot().body_bytes);
        log.applied() < log.committed() && exceeds(log.applied(), 0)
            || self.has_failed_snapshot()
                && exceeds(log.snapshot().position.index, interval_bytes)
                && self
                    .space
                    .usage()
                    .is_none_or(|it| it.admits_proposal(SpacePriority::Ordinary, 0))
    }
}

impl ProposalQueue {
    pub fn deadline(&self) -> Time {
        if self.waiting.is_empty() { Time::NEVER } else { self.recheck_at }
    }

    /// Refuses the proposals whose deadline is `time` or earlier.
    pub fn refuse<R>(&mut self, time: Time, refusal: ProposalRefusal, work: &mut Work<R>) {
        self.waiting.retain(|Proposal { id, command, deadline }| {
            if *deadline <= time {
                self.bytes -= command.len() as u64;
                work.proposal_outcomes.push((*id, Outcome::Refused(refusal)));
            }
            time < *deadline
        });
    }
}
