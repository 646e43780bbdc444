//! What a node and the simulator exchange with a replica beside [`Input`](super::Input) and
//! [`Work`](super::Work).

use std::mem;

use bytes::Bytes;

use super::Replica;
use super::admission::Proposal;
use super::lag::Lag;
use super::leadership::SlowNode;
use super::requests::ReadKind;
use super::state_job::{StateJob, StateReport, Task};
use crate::consensus::event::{ProposalRefusal, ReadRefusal};
use crate::integrity::Acknowledged;
use crate::proposals::Outcome;
use crate::state_machine::StateMachine;
use crate::types::{LogPosition, ProposalId, ReadId, Term, Time};
use crate::value_job::ValueJob;

/// The work of a pass that is not in [`Work`](super::Work).
pub struct Jobs {
    /// Calls into the state machine; answer with [`ReplicaDriver::finish_state_job`].
    pub state: Option<StateJob>,
    /// Work on the files of values. These jobs report by themselves.
    pub values: Vec<ValueJob>,
    /// A table to store.
    pub acknowledged: Option<Acknowledged>,
    /// The answer to [`ReplicaDriver::confirm_snapshot`].
    pub may_publish_snapshot: bool,
}

/// A trait, so that these methods of a [`Replica`] stay out of its public interface.
pub trait ReplicaDriver<S: StateMachine> {
    /// Call this after each `take_work`. `has_queries` says whether reads wait to see the state.
    fn take_jobs(&mut self, has_queries: bool) -> Jobs;
    /// The term that this node leads, once its state has every command of the earlier ones.
    fn led_term(&self) -> Option<Term>;
    /// Proposes a command that has no deadline and cannot wait. Its outcome comes as usual. With a
    /// `term`, it is refused in any other.
    fn append_command(
        &mut self,
        now: Time,
        id: ProposalId,
        command: Bytes,
        term: Option<Term>,
    ) -> Result<LogPosition, ProposalRefusal>;
    /// Like [`Input::Read`](super::Input::Read), for any kind of read.
    fn read(&mut self, now: Time, id: ReadId, kind: ReadKind, deadline: Time);
    /// The state, for whoever runs its jobs.
    fn deferred_state(&mut self) -> &mut Option<S>;
    /// Whether a job of the state machine is under way.
    fn has_state_job(&self) -> bool;
    /// Takes the result of that job, like an input.
    fn finish_state_job(&mut self, now: Time, report: StateReport<S::Reply>);
    /// Says when the source of a snapshot was asked for a piece that it has not returned yet.
    fn set_source_busy_since(&mut self, since: Option<Time>);
    /// Call this after the last piece of a snapshot, and publish the file only once that is allowed.
    /// A source that has ended early might say so only through [`StateMachine::failure`].
    fn confirm_snapshot(&mut self);
    /// From now on this node does not want the lead, and a transfer is not an operator's choice.
    fn announce_stop(&mut self);
    /// While `stands_aside`, this node starts no election. It still votes, and a leader goes on leading.
    fn stand_aside(&mut self, stands_aside: bool);
    /// The voters that are slow, as far as this voter knows.
    fn slow_nodes(&self) -> &[SlowNode];
    /// How far this node was behind at the end of the last pass.
    fn lag(&self) -> Lag;
}

impl<S: StateMachine> ReplicaDriver<S> for Replica<S> {
    fn take_jobs(&mut self, has_queries: bool) -> Jobs {
        let (is_running, is_restoring) = (!self.has_ended(), self.is_restoring());
        let state = is_running.then(|| self.calls.take_job(&self.cx, is_restoring, has_queries));
        Jobs {
            state: state.flatten(),
            values: self.take_value_jobs(),
            acknowledged: self.guard.take_unstored(),
            may_publish_snapshot: mem::take(&mut self.snapshots.is_confirmed) && is_running,
        }
    }

    fn led_term(&self) -> Option<Term> {
        let term = self.cx.raft.term_if_ready_leader().filter(|_| !self.has_ended())?;
        (self.cx.raft.log().term_at(self.cx.applied) == Some(term)).then_some(term)
    }

    fn append_command(
        &mut self,
        now: Time,
        id: ProposalId,
        command: Bytes,
        term: Option<Term>,
    ) -> Result<LogPosition, ProposalRefusal> {
        self.cx.advance_to(now);
        if term.is_some_and(|term| term != self.cx.raft.term()) {
            let refusal = ProposalRefusal::NotLeader { leader: self.cx.raft.leader() };
            self.work.proposal_outcomes.push((id, Outcome::Refused(refusal)));
            return Err(refusal);
        }
        self.propose_now(Proposal { id, command, deadline: Time::NEVER })
    }

    fn read(&mut self, now: Time, id: ReadId, kind: ReadKind, deadline: Time) {
        self.cx.advance_to(now);
        let result = match self.has_ended() {
            true => Err(ReadRefusal::Stopped),
            false => self.requests.read(&mut self.cx, id, kind, deadline),
        };
        self.work.read_results.extend(result.err().map(|refusal| (id, Err(refusal))));
    }

    fn deferred_state(&mut self) -> &mut Option<S> {
        assert!(self.calls.are_deferred(), "the replica calls its state itself");
        self.calls.state_mut()
    }

    fn has_state_job(&self) -> bool {
        self.calls.has_job()
    }

    fn finish_state_job(&mut self, now: Time, report: StateReport<S::Reply>) {
        self.cx.advance_to(now);
        self.calls.finish_job(self.cx.now, report.facts);
        if !self.has_ended() {
            self.finish_task(report.done);
        }
        self.end_if_failed(report.failure);
    }

    fn set_source_busy_since(&mut self, since: Option<Time>) {
        self.calls.set_source_busy_since(since);
    }

    fn confirm_snapshot(&mut self) {
        if !self.has_ended() {
            self.call_state(Task::ConfirmSnapshot);
        }
    }

    fn announce_stop(&mut self) {
        self.leadership.announce_stop();
    }

    fn stand_aside(&mut self, stands_aside: bool) {
        self.cx.raft.stand_aside(stands_aside);
    }

    fn slow_nodes(&self) -> &[SlowNode] {
        self.leadership.slow_nodes()
    }

    fn lag(&self) -> Lag {
        self.lag.lag()
    }
}
