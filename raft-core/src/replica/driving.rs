//! What only a node and the simulator ask of a replica. [`Setup`](super::setup::Setup) configures one
//! for them.

use bytes::Bytes;

use super::Replica;
use super::admission::Proposal;
use super::healing::Healing;
use super::lag::Lag;
use super::leadership::SlowNode;
use super::log_limit::LogLimit;
use super::old_copy::RollbackGuard;
use super::requests::ReadKind;
use super::state_job::{StateJob, StateReport, Task};
use crate::consensus::event::{ProposalRefusal, ReadRefusal};
use crate::integrity::{Acknowledged, Findings};
use crate::proposals::Outcome;
use crate::space::{DiskUsage, SpaceGauge};
use crate::state_machine::StateMachine;
use crate::types::{Index, LogPosition, ProposalId, ReadId, Term, Time};

#[doc(hidden)]
impl<S: StateMachine> Replica<S> {
    /// The next calls into the state machine; answer with [`Replica::finish_state_job`]. They are no
    /// part of the [`Work`](super::Work), because `has_queries` depends on that: it says whether
    /// reads wait to see the state.
    pub fn take_state_job(&mut self, has_queries: bool) -> Option<StateJob> {
        if self.has_ended() {
            return None;
        }
        self.calls.take_job(&self.cx, self.is_restoring(), has_queries)
    }

    /// The term that this node leads, once its state has every command of the earlier ones.
    pub fn led_term(&self) -> Option<Term> {
        let term = self.cx.raft.term_if_ready_leader().filter(|_| !self.has_ended())?;
        (self.cx.raft.log().term_at(self.cx.applied) == Some(term)).then_some(term)
    }

    /// Proposes a command that has no deadline and cannot wait. Its outcome comes as usual. With a
    /// `term`, it is refused in any other.
    pub fn append_command(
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

    /// Like [`Input::Read`](super::Input::Read), for any kind of read.
    pub fn read(&mut self, now: Time, id: ReadId, kind: ReadKind, deadline: Time) {
        self.cx.advance_to(now);
        let result = match self.has_ended() {
            true => Err(ReadRefusal::Stopped),
            false => self.requests.read(&mut self.cx, id, kind, deadline),
        };
        self.work.read_results.extend(result.err().map(|refusal| (id, Err(refusal))));
    }

    /// The state, for whoever runs its jobs.
    pub fn deferred_state(&mut self) -> &mut Option<S> {
        assert!(self.calls.are_deferred(), "the replica calls its state itself");
        self.calls.state_mut()
    }

    /// Whether a job of the state machine is under way.
    pub fn has_state_job(&self) -> bool {
        self.calls.has_job()
    }

    /// Takes the result of that job, like an input.
    pub fn finish_state_job(&mut self, now: Time, report: StateReport<S::Reply>) {
        self.cx.advance_to(now);
        self.calls.finish_job(self.cx.now, report.facts);
        if !self.has_ended() {
            self.finish_task(report.done);
        }
        self.end_if_failed(report.failure);
    }

    /// Says when the source of a snapshot was asked for a piece that it has not returned yet.
    pub fn set_source_busy_since(&mut self, since: Option<Time>) {
        self.calls.set_source_busy_since(since);
    }

    /// Call this after the last piece of a snapshot, and publish the file only once that is allowed.
    /// A source that has ended early might say so only through [`StateMachine::failure`].
    pub fn confirm_snapshot(&mut self) {
        if !self.has_ended() {
            self.call_state(Task::ConfirmSnapshot);
        }
    }

    /// From now on this node does not want the lead, and a transfer is not an operator's choice.
    pub fn announce_stop(&mut self) {
        self.leadership.announce_stop();
    }

    /// What a clean stop passes to [`Storage::mark_stop`](crate::storage::Storage::mark_stop).
    pub fn stop_mark(&self) -> Index {
        let log = self.cx.raft.log();
        log.committed().min(log.durable())
    }

    /// While `stands_aside`, this node starts no election. It still votes, and a leader goes on leading.
    pub fn stand_aside(&mut self, stands_aside: bool) {
        self.cx.raft.stand_aside(stands_aside);
    }

    /// The voters that are slow, as far as this voter knows.
    pub fn slow_nodes(&self) -> &[SlowNode] {
        self.leadership.slow_nodes()
    }

    /// How far this node was behind at the end of the last pass.
    pub fn lag(&self) -> Lag {
        self.lag.lag()
    }

    /// About how much memory the log takes.
    pub fn log_bytes(&self) -> u64 {
        self.cx.log_bytes()
    }

    /// The last reading of the gauge.
    pub fn disk_usage(&self) -> Option<&DiskUsage> {
        self.space.usage()
    }

    /// Whether the replica still waits for the tables of its peers.
    pub fn is_in_quarantine(&self) -> bool {
        self.guard.is_in_quarantine()
    }

    /// Limits the memory of the log. Proposals may then wait before they are appended.
    pub fn limit_log(&mut self, bytes_max: u64) {
        self.log_limit = LogLimit::new(Some(bytes_max));
    }

    /// Makes the replica keep within its disk. `gauge` comes from its log writer.
    pub fn watch_space(&mut self, gauge: SpaceGauge) {
        self.space.watch(&self.cx, gauge);
        self.read_gauge();
    }

    /// Makes the replica heal what a scrubber reports here.
    pub fn watch_findings(&mut self, findings: Findings) {
        self.healing = Healing::new(findings);
    }

    /// Gives a new replica its stored table. Without one, its peers may be too old to answer.
    pub fn keep_acknowledged(&mut self, stored: Option<Acknowledged>) {
        self.guard = RollbackGuard::begin(&self.cx, stored, false);
        self.end_if_old_copy();
    }
}
