//! One replica (layer 3 in `docs/architecture.md`): the consensus core, the state machine, and the
//! waiting clients. Every decision that involves more than one of these parts is made here, so that
//! the threads of a node and the simulator run the same code.
//!
//! The replica adds the following to the core:
//! - committed entries are applied, and the proposals that wait for them are answered;
//! - a read is answered once the core has confirmed its read index *and* that index is applied;
//! - a proposal that arrives after its deadline is refused; if the deadline passes when the
//!   proposal is already in the log, its outcome is unknown;
//! - a snapshot from the leader is passed to the state machine piece by piece, and snapshots of our
//!   own state are requested when due, one at a time;
//! - proposals are refused while the disk is full, and every waiting client gets an answer when the
//!   node ends.
//!
//! The replica never uses a thread, a clock, a file or a socket: the caller passes in the time, and
//! carries out the returned [`Work`].
//!
//! ## The data path
//!
//! ```text
//! Handle::propose -> inbox -> Replica::step -> Raft::step(now, event)
//!                             Replica::take_work <- Raft::take_effects()
//!                               |-> write -> WAL thread: append, sync -> Persisted(id)
//!                               |-> send  -> Transport -> the peers' step -> their WAL -> ack
//!                               '-> apply thread: StateMachine::apply -> the reply, to the proposer
//! ```
//!
//! All decisions are made by synchronous, deterministic code; the threads around it wait and do IO.
//! *All work that the core (`Raft`) returns is safe to carry out at once*. Order matters in only
//! two cases: writes must be carried out in the order of their ids, and entries must be applied in
//! log order. The core itself withholds a message or a reply until the write it depends on is
//! synced, so its callers need no rule such as "send only after the sync".
//!
//! `docs/architecture.md` arranges the modules in layers, and says what each layer must not use.
//!
//! ## Driving it yourself
//!
//! A [`Node`](crate::Node) runs a [`Replica`] on threads. A simulator, or a program with a threading
//! model of its own, can drive the replica directly. This is the complete loop, with a disk that
//! syncs at once:
//!
//! ```
//! use bytes::Bytes;
//! use raft_core::config::Config;
//! use raft_core::membership::{Member, Membership};
//! use raft_core::proposals::Outcome;
//! use raft_core::replica::{Input, Replica};
//! use raft_core::types::{
//!     Entry, HardState, Index, LogPosition, NodeId, Payload, ProposalId, Term, Time,
//! };
//! use raft_core::write::RecoveredState;
//! # use raft_core::state_machine::{Malformed, RestoreStep, SnapshotSource, StateMachine};
//! # #[derive(Default)]
//! # struct Words(Vec<Bytes>);
//! # impl StateMachine for Words {
//! #     type Reply = usize;
//! #     fn apply(&mut self, _at: LogPosition, word: &Bytes) -> usize {
//! #         self.0.push(word.clone());
//! #         self.0.len()
//! #     }
//! #     fn snapshot(&self) -> Box<dyn SnapshotSource> {
//! #         Box::new(self.0.clone().into_iter())
//! #     }
//! #     fn restore(&mut self, _: RestoreStep) -> Result<(), Malformed> {
//! #         Ok(())
//! #     }
//! # }
//!
//! // The disk of a new single-node cluster: its membership is entry 1 of term 1.
//! let me = Member { name: "node1".into(), address: "localhost:8001".into() };
//! let membership = Membership::of_voters([(NodeId(1), me)]);
//! let first = LogPosition::new(Index(1), Term(1));
//! let recovered = RecoveredState {
//!     hard_state: HardState { term: Term(1), vote: None },
//!     entries: vec![Entry { position: first, payload: Payload::Membership(membership) }],
//!     ..RecoveredState::default()
//! };
//!
//! let mut now = Time(0);
//! // `Words` is a state machine that stores each command, and replies with how many it has.
//! // At most 1000 proposals may wait at a time.
//! let mut replica =
//!     Replica::new(Config::new(NodeId(1)), recovered, Words::default(), 1000, now);
//! let mut has_proposed = false;
//! let answer = loop {
//!     now = now.max(replica.deadline()); // a real program waits until then, or for an event
//!     replica.step(now, Input::Wake);
//!     if !has_proposed && replica.raft().status().is_ready_leader {
//!         let (id, command) = (ProposalId(1), Bytes::from_static(b"hello"));
//!         replica.step(now, Input::Propose { id, command, deadline: Time::NEVER });
//!         has_proposed = true;
//!     }
//!     // Take the work that the steps so far have requested. It has at most one write.
//!     let work = replica.take_work();
//!     if let Some(write) = work.write {
//!         replica.step(now, Input::Persisted(write.id)); // a real program syncs it first
//!     }
//!     if let Some((_, outcome)) = work.proposal_outcomes.into_iter().next() {
//!         break outcome;
//!     }
//! };
//! assert!(matches!(answer, Outcome::Applied { reply: 1, .. }));
//! ```

// Each part owns its fields. `inbound` and `admission` list what a message and a proposal pass.
mod admission;
mod apply;
mod context;
mod driving;
mod healing;
mod inbound;
pub(crate) mod lag;
pub(crate) mod leadership;
mod levels;
mod log_limit;
mod membership_changes;
mod old_copy;
pub(crate) mod requests;
pub(crate) mod setup;
mod snapshots;
mod space;
pub(crate) mod state_calls;
pub(crate) mod state_job;
pub(crate) mod submit;
mod values;
mod work;

use std::mem;

use admission::{Proposal, ProposalQueue};
use context::Context;
use healing::Healing;
use lag::LagMeter;
use leadership::Leadership;
use log_limit::LogLimit;
use old_copy::RollbackGuard;
use requests::{ReadKind, Requests};
use snapshots::Snapshots;
use space::SpaceWatch;
pub(crate) use state_calls::STALL_TIMEOUT;
use state_calls::StateCalls;
pub(crate) use state_job::{StateJob, StateReport};
use values::Values;
pub use work::{Input, MembershipFailure, PieceRequest, SnapshotFailure, SnapshotJob, Work};

use crate::config::Config;
use crate::consensus::Raft;
use crate::consensus::event::{
    Event, MembershipRefusal, ProposalRefusal, ReadRefusal, TransferFailure,
};
use crate::level::LevelReport;
use crate::proposals::{Outcome, UnknownOutcomeCause};
use crate::state_machine::{Malformed, StateMachine};
use crate::types::{AdminRequestId, Index, LogPosition, NodeId, Time};
use crate::write::RecoveredState;

/// One member of the cluster, without threads. Pass in what happens ([`step`](Replica::step)),
/// carry out what it asks for ([`take_work`](Replica::take_work)), and wake it in time
/// ([`deadline`](Replica::deadline)).
pub struct Replica<S: StateMachine> {
    cx: Context,
    calls: StateCalls<S>,
    requests: Requests<S::Reply>,
    queue: ProposalQueue,
    snapshots: Snapshots,
    log_limit: LogLimit,
    space: SpaceWatch,
    healing: Healing,
    guard: RollbackGuard,
    leadership: Leadership,
    lag: LagMeter,
    values: Option<Box<Values>>,
    /// The level that this node's disk is prepared for.
    prepared_level: u32,
    /// Set when the replica ends: from then on nothing is acknowledged, written or sent.
    end_cause: Option<UnknownOutcomeCause>,
    /// The work collected since the last `take_work`.
    work: Box<Work<S::Reply>>,
}

impl<S: StateMachine> Replica<S> {
    /// A replica that starts from its disk. `state` must be empty, or have an
    /// [`applied_position`](StateMachine::applied_position): what it lacks is restored from the
    /// snapshot and the log. At most `waiting_max` proposals, and as many reads, may wait.
    ///
    /// # Panics
    /// When the settings are invalid ([`Config::first_error`]).
    pub fn new(
        config: Config,
        recovered: RecoveredState,
        state: S,
        waiting_max: usize,
        now: Time,
    ) -> Replica<S> {
        let has_snapshot = recovered.snapshot.is_some();
        assert!(
            has_snapshot || recovered.log_start == LogPosition::ORIGIN,
            "a log that begins after {} needs a snapshot before it",
            recovered.log_start
        );
        let kept = state.applied_position();
        let resumption = kept.map(|at| Ok(recovered.continues(at)?.then_some(at.index)));
        let raft = Raft::new(config, recovered, now);
        let mut replica = Replica {
            cx: Context { raft, now, applied: Index::ZERO, side_messages: Vec::new() },
            calls: StateCalls::new(state),
            requests: Requests::new(waiting_max),
            queue: ProposalQueue::default(),
            snapshots: Snapshots::default(),
            log_limit: LogLimit::default(),
            space: SpaceWatch::default(),
            healing: Healing::default(),
            guard: RollbackGuard::default(),
            leadership: Leadership::default(),
            lag: LagMeter::default(),
            values: None,
            prepared_level: 0,
            end_cause: None,
            work: Box::default(),
        };
        match resumption {
            Some(Ok(Some(index))) => {
                replica.cx.raft.resume_at(index);
                replica.cx.applied = index;
            }
            Some(Err(why)) => replica.end_if_failed(Some(why)),
            Some(Ok(None)) | None => {}
        }
        replica
    }

    /// Handles an input. If `now` is earlier than in a previous call, the later time is used. The
    /// next [`take_work`](Replica::take_work) returns the results. All steps between two calls of
    /// `take_work` share one write (group commit).
    pub fn step(&mut self, now: Time, input: Input) {
        self.cx.advance_to(now);
        let now = self.cx.now;
        if self.end_cause.is_some() {
            return self.refuse_after_end(input);
        }
        match input {
            Input::Wake if self.guard.forbids_election(&self.cx.raft) => {}
            Input::Wake => self.cx.raft.step(now, Event::Wake),
            Input::Receive(message) => self.receive(message),
            Input::Propose { id, command, deadline } => {
                self.propose(Proposal { id, command, deadline })
            }
            Input::Read { id, deadline } => self.read(now, id, ReadKind::Barrier, deadline),
            Input::Persisted(id) => {
                self.cx.raft.step(now, Event::Persisted(id));
                self.read_gauge();
            }
            Input::InstallFailed(position) => {
                self.cx.raft.step(now, Event::InstallFailed(position))
            }
            Input::NoSpaceForSnapshot(position) => {
                self.cx.raft.step(now, Event::NoSpaceForSnapshot(position));
            }
            Input::DiskHasRoom(has_room) => self.space.set_disk_has_room(has_room),
            Input::Failed => self.end(UnknownOutcomeCause::Failed),
            Input::ChunkToSend { request, data } => {
                self.cx.raft.step(now, Event::ChunkToSend { request, data })
            }
            Input::RestorePiece { snapshot, number, piece } => {
                self.lag.note_progress();
                self.restore_piece(snapshot, number, piece)
            }
            Input::SnapshotWritten(meta) => self.handle_snapshot_written(meta),
            Input::SnapshotFailed(why) => self.handle_snapshot_failed(why),
            Input::SnapshotNow { id } => self.handle_snapshot_request(id),
            Input::Transfer { id, to } => self.transfer(id, to),
            Input::ChangeMembership { id, change, deadline } => {
                self.admit(now, id, (change, LevelReport::default()), deadline);
            }
            Input::PeerDown(peer) => self.cx.raft.step(now, Event::PeerDown(peer)),
            Input::Stall(peer, report) => self.cx.raft.step(now, Event::Stall(peer, report)),
            Input::Stop => self.end(UnknownOutcomeCause::Stopped),
        }
    }

    /// Takes the work of the steps since the last call. All of it may be carried out immediately;
    /// see [`Work`].
    pub fn take_work(&mut self) -> Work<S::Reply> {
        self.collect_work();
        self.collect_file_work();
        mem::take(&mut self.work)
    }

    /// Like [`take_work`](Replica::take_work), but faster: the replica discards the contents of
    /// `used_work`, and collects its next work in that memory.
    pub fn exchange_work(&mut self, mut used_work: Box<Work<S::Reply>>) -> Box<Work<S::Reply>> {
        self.collect_work();
        self.collect_file_work();
        used_work.clear();
        mem::replace(&mut self.work, used_work)
    }

    /// Takes the effects of the core. Handles some of them here, and moves the others to
    /// `self.work` for the caller.
    fn collect_work(&mut self) {
        self.check_state();
        if self.end_cause.is_some() {
            return;
        }
        self.requests.retry_reads(&mut self.cx);
        self.poll_values();
        self.heal();
        if self.leadership.probe(&mut self.cx) {
            self.guard.share_now(self.cx.now);
        }
        self.guard.poll(&mut self.cx);
        self.signal_priority();
        self.log_limit.adjust(&self.cx, self.space.state_bytes(&self.cx));
        self.propose_waiting();
        self.log_limit.trim(&mut self.cx);

        let (effects, work) = (self.cx.raft.prepare_effects(), &mut *self.work);
        if effects.write.is_some() {
            work.write = effects.write.take();
        }
        // Only the core adds to `work.send`, so it is still empty, and a swap loses nothing.
        mem::swap(&mut work.send, &mut effects.send);
        // The `if` only saves time: these lists are nearly always empty.
        if !effects.follower_chunk_requests.is_empty() || !effects.decision_notes.is_empty() {
            work.follower_chunk_requests.append(&mut effects.follower_chunk_requests);
            work.decision_notes.append(&mut effects.decision_notes);
        }
        let has_handed_over = effects.transfers.iter().any(Result::is_ok);
        self.requests.take_core_answers(self.cx.now, effects, work);
        let has_more = !effects.membership_changes.is_empty() || effects.restore.is_some();

        if has_handed_over && self.leadership.ask_successor_to_hold(&self.cx) {
            self.signal_priority();
        }
        self.guard.filter_outgoing(&mut self.cx, &mut self.work.send);
        self.work.send.append(&mut self.cx.side_messages);
        if let Some(values) = &mut self.values {
            values.drain_messages_into(&mut self.work.send);
        }

        if has_more || self.calls.is_apply_due(&self.cx) {
            self.apply_and_restore();
        }
        if self.end_cause.is_none() {
            if !self.is_restoring() {
                self.requests.answer_reads(self.cx.applied, &mut self.work);
            }
            self.requests.expire(self.cx.now, &mut self.work);
            self.read_gauge();
            self.poll_snapshots();
            self.lag.measure(&self.cx);
        }
        self.requests.membership_changes.drain_answers_into(&mut self.work.membership_results);
    }

    /// Adds the work on files. A table is stored even after the replica has ended.
    fn collect_file_work(&mut self) {
        self.work.acknowledged = self.guard.take_unstored();
        if self.end_cause.is_none() {
            self.work.may_publish_snapshot = mem::take(&mut self.snapshots.is_confirmed);
            if let Some(values) = &mut self.values {
                self.work.value_jobs = values.take_jobs();
            }
        }
    }

    /// The time at which the caller must next pass in [`Input::Wake`]. That time is now if more
    /// entries are ready to be applied, and [`Time::NEVER`] if no wake-up is needed.
    pub fn deadline(&self) -> Time {
        if self.end_cause.is_some() {
            return Time::NEVER;
        }
        let Context { raft, now, .. } = &self.cx;
        if self.calls.is_apply_due(&self.cx) {
            return *now;
        }
        let core = if self.guard.forbids_election(raft) { Time::NEVER } else { raft.next_timer() };
        let values = self.values.as_ref().map_or(Time::NEVER, |it| it.deadline(*now));
        let clients = self.requests.deadline().min(self.queue.deadline());
        core.min(values).min(clients).min(self.guard.deadline()).min(self.leadership.deadline())
    }

    /// The state. It must not be read while [`is_restoring`](Replica::is_restoring).
    pub fn state(&self) -> &S {
        self.calls.state()
    }

    /// The core, for inspection.
    #[doc(hidden)]
    pub fn raft(&self) -> &Raft {
        &self.cx.raft
    }

    /// Sets whether [`Work::decision_notes`] reports every decision of the core, or only important
    /// ones such as role changes.
    pub fn set_tracing(&mut self, is_enabled: bool) {
        self.cx.raft.set_tracing(is_enabled);
    }

    pub(crate) fn reported_level(&self) -> u32 {
        self.calls.reported_level()
    }

    /// The last applied index.
    pub fn applied(&self) -> Index {
        self.cx.applied
    }

    /// Whether the state machine is being replaced by a snapshot.
    pub fn is_restoring(&self) -> bool {
        self.snapshots.is_restoring()
    }

    /// Whether the disk has room for new proposals.
    pub fn disk_has_room(&self) -> bool {
        self.space.disk_has_room()
    }

    /// Whether the replica has ended: its disk or its [state](StateMachine::failure) failed, the
    /// state could not be restored, or it was stopped. It then asks for no writes and sends nothing.
    pub fn has_ended(&self) -> bool {
        self.end_cause.is_some()
    }

    /// The number of unanswered proposals, and the number of unanswered reads.
    pub fn pending_counts(&self) -> (usize, usize) {
        self.requests.counts()
    }

    /// Why the state machine has ended the replica: its [`failure`](StateMachine::failure), or an
    /// [`applied_position`](StateMachine::applied_position) that does not fit the log.
    pub fn state_failure(&self) -> Option<&Malformed> {
        self.calls.failure.as_ref()
    }

    /// Why the replica has ended, if it runs on an old copy of its disk. Never start that disk again.
    pub fn rollback_evidence(&self) -> Option<&str> {
        self.guard.evidence()
    }

    /// See [`Handle::set_leader_priority`](crate::node::Handle::set_leader_priority).
    pub fn set_leader_priority(&mut self, priority: u32) {
        self.leadership.set_priority(priority);
    }

    /// See [`Handle::avoid_slow_leaders`](crate::node::Handle::avoid_slow_leaders).
    pub fn avoid_slow_leaders(&mut self) {
        self.leadership.avoid_slow_leaders(&self.cx);
    }

    fn transfer(&mut self, id: AdminRequestId, to: Option<NodeId>) {
        if !self.requests.add_transfer(id) {
            return self.work.transfer_results.push((id, Err(TransferFailure::InProgress)));
        }
        if to == Some(self.cx.raft.id()) {
            self.leadership.hold_the_lead(&self.cx);
        }
        self.guard.share_now(self.cx.now);
        self.cx.raft.step(self.cx.now, Event::Transfer { to });
    }

    fn signal_priority(&mut self) {
        if let Some(leader) = self.leadership.due_leader(&self.cx) {
            let is_healthy = self.is_healthy();
            self.leadership.signal(&mut self.cx, leader, is_healthy);
        }
    }

    /// Whether this node is neither full, nor restoring, nor known to be damaged.
    fn is_healthy(&self) -> bool {
        let is_full =
            !self.disk_has_room() || self.space.usage().is_some_and(|it| it.report().is_full());
        let is_damaged =
            self.healing.has_findings() || self.values.as_ref().is_some_and(|it| it.lacks_any());
        !(is_full || self.is_restoring() || self.cx.raft.is_installing() || is_damaged)
    }

    fn read_gauge(&mut self) {
        let (values, is_writing) = (self.values.as_deref(), self.snapshots.is_writing());
        self.space.read_gauge(&self.cx, &self.calls, &self.log_limit, values, is_writing);
    }

    fn poll_values(&mut self) {
        let Some(values) = self.values.as_mut().filter(|it| it.is_due(self.cx.now)) else { return };
        let snapshot = self.cx.raft.log().snapshot();
        let is_settled = snapshot.position.index <= self.cx.applied
            && snapshot.position == self.cx.raft.newest_snapshot()
            && !self.snapshots.is_writing();
        let state_bytes =
            is_settled.then(|| self.calls.snapshot_bytes().unwrap_or(snapshot.body_bytes));
        if let Some(chunk) = values.poll(&self.cx, self.space.usage(), state_bytes) {
            self.receive(chunk);
        }
    }

    /// Ends the replica: cancels all other work, and answers everybody who waits.
    #[cold]
    fn end(&mut self, cause: UnknownOutcomeCause) {
        self.end_cause = Some(cause);
        let work = &mut *self.work;
        (work.write, work.restore_piece_request, work.snapshot_job) = (None, None, None);
        work.send.clear();
        work.follower_chunk_requests.clear();
        self.queue.refuse(Time::NEVER, ProposalRefusal::Stopped, work);
        self.requests.end(cause, work);
        self.fail_snapshot_requests();
    }

    /// Refuses requests that arrive after the replica has ended. They never reach the core.
    #[cold]
    fn refuse_after_end(&mut self, input: Input) {
        let work = &mut self.work;
        match input {
            Input::Propose { id, .. } => {
                work.proposal_outcomes.push((id, Outcome::Refused(ProposalRefusal::Stopped)));
            }
            Input::Read { id, .. } => work.read_results.push((id, Err(ReadRefusal::Stopped))),
            Input::SnapshotNow { id } => {
                work.snapshot_results.push((id, Err(SnapshotFailure::Stopped)));
            }
            Input::Transfer { id, .. } => {
                work.transfer_results.push((id, Err(TransferFailure::Stopped)));
            }
            Input::ChangeMembership { id, .. } => {
                let refusal = MembershipFailure::Refused(MembershipRefusal::Stopped);
                work.membership_results.push((id, Err(refusal)));
            }
            _ => {}
        }
    }
}
