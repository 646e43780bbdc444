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

mod healing;
mod levels;
mod log_limit;
mod membership_changes;
pub(crate) mod priority;
mod quarantine;
mod rollback;
mod space;
pub(crate) mod state_calls;
pub(crate) mod state_job;
mod values;
mod work;

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use bytes::Bytes;

use log_limit::LogLimit;
use membership_changes::MembershipChanges;
use space::SpaceWatch;
use state_calls::DeferredCalls;
pub(crate) use state_calls::STALL_TIMEOUT;
use state_job::Task;
pub(crate) use state_job::{StateJob, StateReport};
pub use work::{Input, MembershipFailure, PieceRequest, SnapshotFailure, SnapshotJob, Work};

use crate::config::Config;
use crate::consensus::Raft;
use crate::consensus::event::{
    Effects, Event, MembershipRefusal, ProposalRefusal, ReadRefusal, RoleName, TransferFailure,
};
use crate::level::LevelReport;
use crate::proposals::{Outcome, UnknownOutcomeCause, WaitingProposals, WaitingReads};
use crate::state_machine::{Malformed, RestoreStep, StateMachine};
use crate::types::{AdminRequestId, Index, LogPosition, ProposalId, ReadId, Time};
use crate::write::{RecoveredState, SnapshotMeta};

/// How long to wait after a failed snapshot before the next one.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(10);

/// One member of the cluster, without threads. Pass in what happens ([`step`](Replica::step)),
/// carry out what it asks for ([`take_work`](Replica::take_work)), and wake it in time
/// ([`deadline`](Replica::deadline)).
pub struct Replica<S: StateMachine> {
    raft: Raft,
    /// `None` if another thread has it.
    state: Option<S>,
    deferred: Option<Box<DeferredCalls>>,
    /// Whether the state keeps itself on disk.
    is_state_kept: bool,
    state_failure: Option<Malformed>,
    /// The replies that no proposal has waited for; `None` if they are dropped.
    unclaimed_replies: Option<Vec<(LogPosition, S::Reply)>>,
    now: Time,
    /// The last applied index. Out of date while the state is being restored.
    applied: Index,
    /// The maximum number of waiting proposals. The same limit applies separately to reads.
    waiting_max: usize,
    /// The deadline of each proposal that was passed to the core and has no position in the log
    /// yet.
    unappended_proposals: BTreeMap<ProposalId, Time>,
    appended_proposals: WaitingProposals,
    reads: WaitingReads,
    log_limit: LogLimit,
    restore_progress: Option<RestoreProgress>,
    /// Whether a snapshot of our own state is being written.
    is_writing_snapshot: bool,
    /// No automatic snapshot starts before this time. It is set after a snapshot has failed.
    snapshot_retry_at: Time,
    /// The newest snapshot at the time when the next one failed, or could not begin.
    failed_after_snapshot: Option<LogPosition>,
    is_snapshot_confirmed: bool,
    /// An operator's snapshot request, until the snapshot file has been written.
    snapshot_request: Option<AdminRequestId>,
    /// An operator's snapshot request after the file has been written. The request waits until the
    /// log contains a record that says that this snapshot exists.
    snapshot_awaiting_log_record: Option<(AdminRequestId, SnapshotMeta)>,
    /// An operator's request for a leadership transfer. The core handles one at a time.
    transfer_request: Option<AdminRequestId>,
    membership_changes: MembershipChanges,
    /// The level that this node's disk is prepared for.
    prepared_level: u32,
    disk_has_room: bool,
    space: SpaceWatch,
    healing: healing::Healing,
    rollback: rollback::RollbackGuard,
    priorities: priority::Priorities,
    values: Option<Box<values::Values>>,
    /// Set when the replica ends: from then on nothing is acknowledged, written or sent.
    end_cause: Option<UnknownOutcomeCause>,
    /// The work collected since the last `take_work`.
    work: Box<Work<S::Reply>>,
}

/// The state machine is being replaced by a snapshot.
struct RestoreProgress {
    meta: SnapshotMeta,
    /// The number of the snapshot piece (block of data) that was last requested from disk.
    requested_piece: u64,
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
        let mut replica = Replica {
            raft: Raft::new(config, recovered, now),
            is_state_kept: kept.is_some(),
            state: Some(state),
            deferred: None,
            state_failure: None,
            unclaimed_replies: None,
            now,
            applied: Index::ZERO,
            waiting_max,
            unappended_proposals: BTreeMap::new(),
            appended_proposals: WaitingProposals::default(),
            reads: WaitingReads::default(),
            log_limit: LogLimit::default(),
            restore_progress: None,
            is_writing_snapshot: false,
            snapshot_retry_at: Time(0),
            failed_after_snapshot: None,
            is_snapshot_confirmed: false,
            snapshot_request: None,
            snapshot_awaiting_log_record: None,
            transfer_request: None,
            membership_changes: MembershipChanges::default(),
            prepared_level: 0,
            disk_has_room: true,
            space: SpaceWatch::default(),
            healing: Default::default(),
            rollback: Default::default(),
            priorities: Default::default(),
            values: None,
            end_cause: None,
            work: Box::default(),
        };
        match resumption {
            Some(Ok(Some(index))) => {
                replica.raft.resume_at(index);
                replica.applied = index;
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
        self.now = self.now.max(now);
        let now = self.now;
        if self.end_cause.is_some() {
            return self.refuse_after_end(input);
        }
        match input {
            Input::Wake if self.must_not_elect_itself() => {}
            Input::Wake => self.raft.step(now, Event::Wake),
            Input::Receive(message) => self.receive(message),
            Input::Propose { id, command, deadline } => self.propose_in_turn(id, command, deadline),
            Input::Read { id, deadline } => self.read(id, deadline),
            Input::Persisted(id) => {
                self.raft.step(now, Event::Persisted(id));
                self.read_gauge();
            }
            Input::InstallFailed(position) => self.raft.step(now, Event::InstallFailed(position)),
            Input::NoSpaceForSnapshot(position) => {
                self.raft.step(now, Event::NoSpaceForSnapshot(position));
            }
            Input::DiskHasRoom(has_room) => self.disk_has_room = has_room,
            Input::Failed => self.end(UnknownOutcomeCause::Failed),
            Input::ChunkToSend { request, data } => {
                self.raft.step(now, Event::ChunkToSend { request, data })
            }
            Input::RestorePiece { snapshot, number, piece } => {
                self.restore_piece(snapshot, number, piece)
            }
            Input::SnapshotWritten(meta) => self.handle_snapshot_written(meta),
            Input::SnapshotFailed(why) => self.handle_snapshot_failed(why),
            Input::SnapshotNow { id } => self.handle_snapshot_request(id),
            Input::Transfer { id, to } => {
                if self.transfer_request.is_some() {
                    self.work.transfer_results.push((id, Err(TransferFailure::InProgress)));
                    return;
                }
                self.transfer_request = Some(id);
                if to == Some(self.raft.id()) {
                    self.hold_the_lead();
                }
                // What a leader knows ends with its term.
                self.rollback.share_at = now;
                self.raft.step(now, Event::Transfer { to });
            }
            Input::ChangeMembership { id, change, deadline } => {
                self.admit(now, id, (change, LevelReport::default()), deadline);
            }
            Input::PeerDown(peer) => self.raft.step(now, Event::PeerDown(peer)),
            Input::Stop => self.end(UnknownOutcomeCause::Stopped),
        }
    }

    /// Takes the work of the steps since the last call. All of it may be carried out immediately;
    /// see [`Work`].
    pub fn take_work(&mut self) -> Work<S::Reply> {
        self.collect_work();
        mem::take(&mut self.work)
    }

    /// Like [`take_work`](Replica::take_work), but faster: the replica discards the contents of
    /// `used_work`, and collects its next work in that memory.
    pub fn exchange_work(&mut self, mut used_work: Box<Work<S::Reply>>) -> Box<Work<S::Reply>> {
        self.collect_work();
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
        self.tend_values();
        self.tend_healing();
        self.tend_rollback_guard();
        self.tend_priority();
        self.enforce_log_limit();
        let Effects {
            write,
            send,
            restore,
            apply: _,
            follower_chunk_requests,
            proposals,
            reads,
            transfers,
            membership_changes,
            decision_notes,
        } = self.raft.prepare_effects();
        let (work, has_handed_over) = (&mut self.work, transfers.iter().any(Result::is_ok));
        if write.is_some() {
            work.write = write.take();
        }
        // Only the core adds to `work.send`, so it is still empty, and a swap loses nothing.
        mem::swap(&mut work.send, send);
        // The `if` only saves time: these three lists are nearly always empty.
        if !follower_chunk_requests.is_empty()
            || !decision_notes.is_empty()
            || !transfers.is_empty()
        {
            work.follower_chunk_requests.append(follower_chunk_requests);
            work.decision_notes.append(decision_notes);
            for result in transfers.drain(..) {
                work.transfer_results.extend(self.transfer_request.take().map(|id| (id, result)));
            }
        }
        for (id, result) in proposals.drain(..) {
            let deadline =
                self.unappended_proposals.remove(&id).expect("a proposal was answered twice");
            match result {
                Ok(at) => self.appended_proposals.insert(id, at, deadline),
                Err(refusal) => work.proposal_outcomes.push((id, Outcome::Refused(refusal))),
            }
        }
        for (id, result) in reads.drain(..) {
            match result {
                Ok(index) => self.reads.confirm(id, index),
                Err(refusal) if self.reads.refuse(id) => work.read_results.push((id, Err(refusal))),
                // The read was already answered when its deadline passed.
                Err(_) => {}
            }
        }
        let has_more = !membership_changes.is_empty() || restore.is_some();
        if has_handed_over {
            self.ask_successor_to_hold();
        }
        self.guard_messages();
        if let Some(values) = &mut self.values {
            values.drain_messages_into(&mut self.work.send);
        }
        if has_more || self.is_apply_due() {
            self.apply_and_restore();
        }
        if self.end_cause.is_none() {
            self.answer_reads();
            self.expire_requests();
            self.read_gauge();
            // The position of the state is known only between its jobs.
            if !self.has_state_job() {
                self.maybe_start_snapshot();
                self.note_missing_snapshot();
            }
            self.maybe_answer_snapshot_request();
            self.request_first_piece();
        }
        self.membership_changes.drain_answers_into(&mut self.work.membership_results);
    }

    /// Applies the committed entries, and begins to restore a snapshot if the core asks for that.
    /// Also hands the core's answers about membership changes to `self.membership_changes`, which
    /// holds back the answer to an accepted change until the change's log entry is applied.
    fn apply_and_restore(&mut self) {
        // An answer whose entry is applied already must go out now, because no later call of
        // `apply` would release it. Entries that a snapshot covers count as applied. So use the
        // core's applied index: `self.applied` does not include them until the restore has ended.
        let core_applied = self.raft.log().applied();
        let effects = self.raft.effects_mut();
        for (id, result) in effects.membership_changes.drain(..) {
            self.membership_changes.record_core_answer(id, result, core_applied);
        }
        if let Some(meta) = effects.restore.take() {
            self.begin_restore(meta);
        } else if self.is_apply_due() {
            self.apply_now();
        }
    }

    /// The time at which the caller must next pass in [`Input::Wake`]. That time is now if more
    /// entries are ready to be applied, and [`Time::NEVER`] if no wake-up is needed.
    pub fn deadline(&self) -> Time {
        if self.end_cause.is_some() {
            return Time::NEVER;
        }
        if self.is_apply_due() {
            return self.now;
        }
        let client_deadline =
            self.appended_proposals.next_deadline().min(self.reads.next_deadline());
        let values_deadline = self.values.as_ref().map_or(Time::NEVER, |it| it.deadline(self.now));
        let client_deadline = client_deadline.min(self.log_limit.deadline()).min(values_deadline);
        let client_deadline = client_deadline.min(self.rollback.deadline());
        let core_deadline =
            if self.must_not_elect_itself() { Time::NEVER } else { self.raft.next_timer() };
        core_deadline.min(client_deadline).min(self.membership_changes.next_deadline())
    }

    /// The state. It must not be read while [`is_restoring`](Replica::is_restoring).
    pub fn state(&self) -> &S {
        self.state.as_ref().expect("the state is on another thread")
    }

    /// The core, for inspection.
    #[doc(hidden)]
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Sets whether [`Work::decision_notes`] reports every decision of the core, or only important
    /// ones such as role changes.
    pub fn set_tracing(&mut self, is_enabled: bool) {
        self.raft.set_tracing(is_enabled);
    }

    /// The last applied index.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Whether the state machine is being replaced by a snapshot.
    pub fn is_restoring(&self) -> bool {
        self.restore_progress.is_some()
    }

    /// Whether the disk has room for new proposals.
    pub fn disk_has_room(&self) -> bool {
        self.disk_has_room
    }

    /// Whether the replica has ended: its disk or its [state](StateMachine::failure) failed, the
    /// state could not be restored, or it was stopped. It then asks for no writes and sends nothing.
    pub fn has_ended(&self) -> bool {
        self.end_cause.is_some()
    }

    /// The number of unanswered proposals, and the number of unanswered reads.
    pub fn pending_counts(&self) -> (usize, usize) {
        (self.unappended_proposals.len() + self.appended_proposals.len(), self.reads.len())
    }

    /// Takes the replies to commands that were not proposed here. They are kept from the first call
    /// on.
    pub(crate) fn take_unclaimed_replies(&mut self) -> Vec<(LogPosition, S::Reply)> {
        self.unclaimed_replies.replace(Vec::new()).unwrap_or_default()
    }

    // Proposals.

    /// Like [`Input::Propose`], but the command is appended or refused at once.
    pub(crate) fn propose_now(
        &mut self,
        now: Time,
        id: ProposalId,
        command: Bytes,
        deadline: Time,
    ) {
        if self.has_ended() {
            return self.refuse_after_end(Input::Propose { id, command, deadline });
        }
        self.now = self.now.max(now);
        self.propose(id, command, deadline);
    }

    fn propose(&mut self, id: ProposalId, command: Bytes, deadline: Time) {
        let has_room = self.has_room_for(&command);
        let is_leader = self.raft.role_name() == RoleName::Leader;
        let refusal = if deadline <= self.now {
            ProposalRefusal::Deadline
        } else if has_room == Some(false) {
            ProposalRefusal::NoSpace
        } else if self.waiting_max <= self.pending_counts().0
            || is_leader && (has_room.is_none() || self.has_backlog(self.raft.log().last().index))
        {
            ProposalRefusal::Busy
        } else {
            self.unappended_proposals.insert(id, deadline);
            return self.raft.step(self.now, Event::Propose { id, command });
        };
        self.work.proposal_outcomes.push((id, Outcome::Refused(refusal)));
    }

    fn record_applied(&mut self, position: LogPosition, mut reply: Option<S::Reply>) {
        assert!(
            position.index == self.applied.next(),
            "cannot apply {position} directly after {}",
            self.applied
        );
        self.applied = position.index;
        self.raft.mark_applied(position.index);
        while let Some((id, is_own_entry)) = self.appended_proposals.take_decided(position) {
            let outcome = if is_own_entry {
                let reply = reply.take().expect("only one proposal waits for a command's reply");
                Outcome::Applied { at: position, reply }
            } else {
                Outcome::NotApplied
            };
            self.work.proposal_outcomes.push((id, outcome));
        }
        if let (Some(replies), Some(reply)) = (&mut self.unclaimed_replies, reply) {
            replies.push((position, reply));
        }
        self.membership_changes.record_applied(position);
    }

    // Reads.

    fn read(&mut self, id: ReadId, deadline: Time) {
        let refusal = if deadline <= self.now {
            ReadRefusal::Deadline
        } else if self.waiting_max <= self.reads.len() {
            ReadRefusal::Busy
        } else {
            self.reads.insert(id, deadline);
            return self.raft.step(self.now, Event::Read { id });
        };
        self.work.read_results.push((id, Err(refusal)));
    }

    fn answer_reads(&mut self) {
        if self.restore_progress.is_some() {
            return;
        }
        while let Some((id, index)) = self.reads.take_ready(self.applied) {
            assert!(index <= self.applied, "a read of {index} is answered at {}", self.applied);
            self.work.read_results.push((id, Ok(self.applied)));
        }
    }

    fn expire_requests(&mut self) {
        // Expired proposals are in the log, so their outcome is unknown: the next leader might
        // still commit them.
        while let Some(id) = self.appended_proposals.take_expired(self.now) {
            self.work.proposal_outcomes.push((id, Outcome::Unknown(UnknownOutcomeCause::Deadline)));
        }
        while let Some(id) = self.reads.take_expired(self.now) {
            self.work.read_results.push((id, Err(ReadRefusal::Deadline)));
        }
        self.membership_changes.expire(self.now);
    }

    // Restoring the state from a snapshot.

    /// Starts to replace the state by a snapshot. The replica will not apply the entries that the
    /// snapshot covers, so it cannot tell whether a proposal that waits at one of their indexes was
    /// committed. Such a proposal gets the outcome "unknown".
    #[cold]
    fn begin_restore(&mut self, meta: SnapshotMeta) {
        let position = meta.position;
        assert!(self.applied < position.index, "{position} is older than {}", self.applied);
        while let Some(id) = self.appended_proposals.take_covered(position.index) {
            self.work
                .proposal_outcomes
                .push((id, Outcome::Unknown(UnknownOutcomeCause::CoveredBySnapshot)));
        }
        self.membership_changes.record_snapshot(position);
        // Some proposals beyond the snapshot have failed for certain, because terms never decrease
        // along the log. For example, after a snapshot that ends at index 10 in term 3, a proposal
        // at index 12 in term 2 can never be committed.
        while let Some((id, _)) = self.appended_proposals.take_decided(position) {
            self.work.proposal_outcomes.push((id, Outcome::NotApplied));
        }
        self.log_limit.first_piece = Some(PieceRequest { meta: meta.clone(), number: 0 });
        self.restore_progress = Some(RestoreProgress { meta, requested_piece: 0 });
        self.call_state(Task::Restore(position, RestoreStep::Begin));
    }

    fn restore_piece(
        &mut self,
        snapshot_position: LogPosition,
        piece_number: u64,
        piece: Result<Option<Bytes>, String>,
    ) {
        let Some(progress) = &mut self.restore_progress else { return };
        if progress.meta.position != snapshot_position || progress.requested_piece != piece_number {
            return;
        }
        let step = match piece {
            Ok(Some(piece)) => RestoreStep::Piece(piece),
            Ok(None) => RestoreStep::End,
            Err(why) => return self.fail_restore(snapshot_position, &why),
        };
        progress.requested_piece += 1;
        self.call_state(Task::Restore(snapshot_position, step));
    }

    fn record_restored(
        &mut self,
        snapshot: LogPosition,
        step: &RestoreStep,
        result: Result<(), Malformed>,
    ) {
        let progress = self.restore_progress.as_ref().expect("a restore is under way");
        match (result, step) {
            (Err(why), _) => self.fail_restore(snapshot, &why.0),
            (Ok(()), RestoreStep::Begin) => {}
            (Ok(()), RestoreStep::Piece(_)) => {
                let request =
                    PieceRequest { meta: progress.meta.clone(), number: progress.requested_piece };
                self.work.restore_piece_request = Some(request);
            }
            (Ok(()), RestoreStep::End) => {
                self.applied = snapshot.index;
                self.restore_progress = None;
                self.raft.step(self.now, Event::Restored(snapshot));
            }
        }
    }

    /// Ends the replica after a failed restore. The replica can do nothing without its state, and a
    /// second attempt to restore the same snapshot would fail too.
    #[cold]
    fn fail_restore(&mut self, snapshot: LogPosition, why: &str) {
        self.end(UnknownOutcomeCause::Failed);
        self.work.restore_error = Some(format!("snapshot {snapshot}: {why}"));
    }

    // Our own snapshots.

    /// Requests a snapshot if one is due or an operator wants one, and none is being written.
    fn maybe_start_snapshot(&mut self) {
        if self.is_writing_snapshot || self.restore_progress.is_some() {
            return;
        }
        let is_requested = self.snapshot_request.is_some();
        let next_snapshot = if is_requested {
            self.raft.snapshot_point()
        } else if self.snapshot_retry_at <= self.now {
            self.snapshot_due_for_space()
                .or_else(|| self.raft.snapshot_due())
                .or_else(|| self.snapshot_for_room())
                .or_else(|| self.snapshot_when_idle())
                .or_else(|| self.snapshot_for_values())
                .or_else(|| self.snapshot_at_end_of_segment())
                .or_else(|| self.snapshot_for_healing())
                .or_else(|| self.has_failed_snapshot().then(|| self.raft.snapshot_point())?)
        } else {
            None
        };
        let has_room = self.claim_room_for_snapshot(next_snapshot.is_some());
        if let Some((position, membership)) = next_snapshot.filter(|_| has_room) {
            assert!(position.index == self.applied, "the state machine is not at {position}");
            self.is_writing_snapshot = true;
            self.log_limit.snapshot_index = position.index;
            self.call_state(Task::Snapshot(position, membership));
        } else if is_requested && self.raft.newest_snapshot().index == self.applied {
            self.end_snapshot_request(Err(SnapshotFailure::NothingNew));
        }
        // If neither branch ran, an operator's request keeps waiting: the core allows no snapshot
        // until the applied entries are durable on this node. A later call starts the snapshot.
    }

    fn handle_snapshot_request(&mut self, id: AdminRequestId) {
        let refusal = if self.restore_progress.is_some() {
            SnapshotFailure::Restoring
        } else if self.is_writing_snapshot
            || self.snapshot_request.is_some()
            || self.snapshot_awaiting_log_record.is_some()
        {
            SnapshotFailure::InProgress
        } else {
            self.snapshot_request = Some(id);
            return;
        };
        self.work.snapshot_results.push((id, Err(refusal)));
    }

    fn handle_snapshot_written(&mut self, meta: SnapshotMeta) {
        self.is_writing_snapshot = false;
        self.raft.step(self.now, Event::SnapshotWritten(meta.clone()));
        // The operator is answered only once the snapshot is recorded in the log, because old
        // entries cannot be removed before then.
        if let Some(id) = self.snapshot_request.take() {
            self.snapshot_awaiting_log_record = Some((id, meta));
        }
    }

    /// Answers the operator once the requested snapshot, or a newer snapshot from the leader, is
    /// recorded in the log.
    fn maybe_answer_snapshot_request(&mut self) {
        let recorded_snapshot_index = self.raft.log().snapshot().position.index;
        let is_recorded = |(_, meta): &mut (AdminRequestId, SnapshotMeta)| {
            meta.position.index <= recorded_snapshot_index
        };
        if let Some((id, meta)) = self.snapshot_awaiting_log_record.take_if(is_recorded) {
            self.work.snapshot_results.push((id, Ok(meta)));
        }
    }

    fn handle_snapshot_failed(&mut self, why: String) {
        self.is_writing_snapshot = false;
        self.snapshot_retry_at = self.now + SNAPSHOT_RETRY_DELAY;
        self.failed_after_snapshot = Some(self.raft.newest_snapshot());
        self.end_snapshot_request(Err(SnapshotFailure::Failed(why)));
    }

    fn end_snapshot_request(&mut self, result: Result<SnapshotMeta, SnapshotFailure>) {
        if let Some(id) = self.snapshot_request.take() {
            self.work.snapshot_results.push((id, result));
        }
    }

    // Stopping and failing.

    /// Ends the replica: cancels all other work, and answers everybody who waits.
    #[cold]
    fn end(&mut self, cause: UnknownOutcomeCause) {
        self.end_cause = Some(cause);
        self.refuse_waiting(Time::NEVER, ProposalRefusal::Stopped);
        let work = &mut self.work;
        (work.write, work.restore_piece_request, work.snapshot_job) = (None, None, None);
        work.send.clear();
        work.follower_chunk_requests.clear();
        let not_appended = mem::take(&mut self.unappended_proposals).into_keys();
        let appended = std::iter::from_fn(|| self.appended_proposals.take_any());
        work.proposal_outcomes
            .extend(not_appended.chain(appended).map(|id| (id, Outcome::Unknown(cause))));
        let reads = std::iter::from_fn(|| self.reads.take_any());
        work.read_results.extend(reads.map(|id| (id, Err(ReadRefusal::Stopped))));
        if let Some(id) = self.transfer_request.take() {
            work.transfer_results.push((id, Err(TransferFailure::Stopped)));
        }
        self.membership_changes.fail_all(cause);
        self.membership_changes.drain_answers_into(&mut self.work.membership_results);
        self.end_snapshot_request(Err(SnapshotFailure::Stopped));
        if let Some((id, _)) = self.snapshot_awaiting_log_record.take() {
            self.work.snapshot_results.push((id, Err(SnapshotFailure::Stopped)));
        }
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
