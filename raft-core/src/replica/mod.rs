//! One replica (layer 3 in `docs/architecture.md`): the consensus core, the state machine, and the
//! waiting clients. Every decision that involves more than one of these parts is made here, so that
//! the threads of a node and the simulator run the same code.
//!
//! The replica adds the following to the core:
//! - committed entries are applied, and the proposals that wait for them are answered;
//! - a read is answered once the core has confirmed it *and* its index is applied;
//! - when a proposal's deadline passes, it is refused if it is not in the log yet; otherwise its
//!   outcome is unknown;
//! - a snapshot from the leader is passed to the state machine piece by piece, and snapshots of our
//!   own state are requested when due, one at a time;
//! - proposals are refused while the disk is full, and every waiting client gets an answer when the
//!   node ends.
//!
//! The replica never uses a thread, a clock, a file or a socket: the caller passes in the time, and
//! carries out the returned [`Work`].

mod membership_changes;
mod work;

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use bytes::Bytes;

use membership_changes::MembershipChanges;
pub use work::{Input, MembershipFailure, PieceRequest, SnapshotFailure, SnapshotJob, Work};

use crate::config::Config;
use crate::consensus::Raft;
use crate::consensus::event::{
    Effects, Event, MembershipRefusal, ProposalRefusal, ReadRefusal, TransferFailure,
};
use crate::proposals::{Outcome, UnknownCause, WaitingProposals, WaitingReads};
use crate::state_machine::{Restore, StateMachine};
use crate::types::{AdminRequestId, Entry, Index, LogPosition, Payload, ProposalId, ReadId, Time};
use crate::write::{Recovered, SnapshotMeta};

/// How long to wait after a failed snapshot before the next one.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(10);

/// One member of the cluster, without threads. Pass in what happens ([`step`](Replica::step)),
/// carry out what it asks for ([`take_work`](Replica::take_work)), and wake it in time
/// ([`deadline`](Replica::deadline)).
pub struct Replica<S: StateMachine> {
    raft: Raft,
    state: S,
    now: Time,
    /// The last applied index. Out of date while the state is being restored.
    applied: Index,
    /// The maximum number of waiting proposals. The same limit applies separately to reads.
    waiting_max: usize,
    /// Proposals that were passed to the core and have no position in the log yet, with their
    /// deadlines.
    not_appended: BTreeMap<ProposalId, Time>,
    proposals: WaitingProposals,
    reads: WaitingReads,
    restoring: Option<Restoring>,
    /// Whether a snapshot of our own state is being written.
    is_writing_snapshot: bool,
    /// No automatic snapshot starts before this time. It is set after a snapshot has failed.
    snapshot_not_before: Time,
    /// An operator's snapshot request, until the snapshot file has been written.
    snapshot_request: Option<AdminRequestId>,
    /// An operator's snapshot request after the file has been written. The request waits until the
    /// log contains the snapshot's mark (the record that names the snapshot).
    snapshot_awaiting_mark: Option<(AdminRequestId, SnapshotMeta)>,
    /// An operator's request for a leadership transfer. The core handles one at a time.
    transfer: Option<AdminRequestId>,
    membership_changes: MembershipChanges,
    disk_has_room: bool,
    /// Set when the replica ends: from then on nothing is acknowledged, written or sent.
    ended: Option<UnknownCause>,
    /// The work collected since the last `take_work`.
    work: Box<Work<S::Reply>>,
}

/// The state machine is being replaced by a snapshot.
struct Restoring {
    meta: SnapshotMeta,
    /// The number of the snapshot piece (block of data) that was last requested from disk.
    requested_piece: u64,
}

impl<S: StateMachine> Replica<S> {
    /// A replica that starts from its disk. `state` must be empty: its contents are restored from
    /// the snapshot and the log. At most `waiting_max` proposals, and as many reads, may wait.
    ///
    /// # Panics
    /// When the settings are invalid ([`Config::first_error`]).
    pub fn new(
        config: Config,
        recovered: Recovered,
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
        Replica {
            raft: Raft::new(config, recovered, now),
            state,
            now,
            applied: Index::ZERO,
            waiting_max,
            not_appended: BTreeMap::new(),
            proposals: WaitingProposals::default(),
            reads: WaitingReads::default(),
            restoring: None,
            is_writing_snapshot: false,
            snapshot_not_before: Time(0),
            snapshot_request: None,
            snapshot_awaiting_mark: None,
            transfer: None,
            membership_changes: MembershipChanges::default(),
            disk_has_room: true,
            ended: None,
            work: Box::default(),
        }
    }

    /// Handles an event. A `now` that is earlier than in a previous call is ignored. The results
    /// are in the next [`take_work`](Replica::take_work); all steps between two such calls share
    /// one write (group commit).
    pub fn step(&mut self, now: Time, input: Input) {
        self.now = self.now.max(now);
        let now = self.now;
        if self.ended.is_some() {
            return self.refuse_after_end(input);
        }
        match input {
            Input::Wake => self.raft.step(now, Event::Wake),
            Input::Receive(message) => self.raft.step(now, Event::Receive(message)),
            Input::Propose { id, command, deadline } => self.propose(id, command, deadline),
            Input::Read { id, deadline } => self.read(id, deadline),
            Input::Persisted(id) => self.raft.step(now, Event::Persisted(id)),
            Input::InstallFailed(position) => self.raft.step(now, Event::InstallFailed(position)),
            Input::NoSpaceForSnapshot(position) => {
                self.raft.step(now, Event::NoSpaceForSnapshot(position));
            }
            Input::DiskHasRoom(room) => self.disk_has_room = room,
            Input::Failed => self.end(UnknownCause::Failed),
            Input::Chunk { request, data } => self.raft.step(now, Event::Chunk { request, data }),
            Input::Piece { snapshot, number, piece } => self.restore_piece(snapshot, number, piece),
            Input::SnapshotWritten(meta) => self.snapshot_written(meta),
            Input::SnapshotFailed(why) => self.snapshot_failed(why),
            Input::SnapshotNow { id } => self.snapshot_now(id),
            Input::Transfer { id, to } => {
                if self.transfer.is_some() {
                    self.work.transfers.push((id, Err(TransferFailure::InProgress)));
                    return;
                }
                self.transfer = Some(id);
                self.raft.step(now, Event::Transfer { to });
            }
            Input::ChangeMembership { id, change, deadline } => {
                self.membership_changes.insert(id, deadline);
                self.raft.step(now, Event::ChangeMembership { id, change });
            }
            Input::PeerDown(peer) => self.raft.step(now, Event::PeerDown(peer)),
            Input::Stop => self.end(UnknownCause::Stopped),
        }
    }

    /// Takes the work of the steps since the last call. All of it may be carried out immediately;
    /// see [`Work`].
    pub fn take_work(&mut self) -> Work<S::Reply> {
        self.collect_work();
        mem::take(&mut self.work)
    }

    /// Like [`take_work`](Replica::take_work), but faster: the replica discards the contents of
    /// `used`, and collects its next work in that memory.
    pub fn exchange_work(&mut self, mut used: Box<Work<S::Reply>>) -> Box<Work<S::Reply>> {
        self.collect_work();
        used.clear();
        mem::replace(&mut self.work, used)
    }

    /// Handles all effects of the core, or moves them to `self.work`.
    fn collect_work(&mut self) {
        if self.ended.is_some() {
            return;
        }
        let Effects {
            write,
            send,
            restore,
            apply,
            chunks,
            proposals,
            reads,
            transfers,
            membership_changes,
            notes,
        } = self.raft.complete_effects();
        let work = &mut self.work;
        if write.is_some() {
            work.write = write.take();
        }
        // Only the core adds to `work.send`, so it is still empty, and a swap loses nothing.
        mem::swap(&mut work.send, send);
        // These three lists are nearly always empty. Skipping them only saves time.
        if !chunks.is_empty() || !notes.is_empty() || !transfers.is_empty() {
            work.chunks.append(chunks);
            work.notes.append(notes);
            for result in transfers.drain(..) {
                work.transfers.extend(self.transfer.take().map(|id| (id, result)));
            }
        }
        for (id, result) in proposals.drain(..) {
            let deadline = self.not_appended.remove(&id).expect("a proposal was answered twice");
            match result {
                Ok(at) => self.proposals.insert(id, at, deadline),
                Err(refusal) => work.answers.push((id, Outcome::Refused(refusal))),
            }
        }
        for (id, result) in reads.drain(..) {
            match result {
                Ok(index) => self.reads.confirm(id, index),
                Err(refusal) if self.reads.refuse(id) => work.reads.push((id, Err(refusal))),
                // The read was already answered when its deadline passed.
                Err(_) => {}
            }
        }
        if !apply.is_empty() || !membership_changes.is_empty() || restore.is_some() {
            self.apply_and_restore();
        }
        if self.ended.is_none() {
            self.answer_reads();
            self.expire();
            self.request_snapshot();
            self.answer_snapshot();
        }
        self.membership_changes.move_answers(&mut self.work.membership_changes);
    }

    /// Applies the committed entries, or begins to restore a snapshot. Also passes on the answers
    /// to membership changes, which wait for their entries to be applied.
    fn apply_and_restore(&mut self) {
        // Use the core's applied index, not `self.applied`: a membership entry may be covered by a
        // snapshot that is still being restored.
        let applied = self.raft.log().applied();
        let effects = self.raft.effects();
        for (id, result) in effects.membership_changes.drain(..) {
            self.membership_changes.record_core_answer(id, result, applied);
        }
        let (mut entries, restore) = (mem::take(&mut effects.apply), effects.restore.take());
        entries.drain(..).for_each(|entry| self.apply(&entry));
        self.raft.effects().apply = entries;
        if let Some(meta) = restore {
            self.begin_restore(meta);
        }
    }

    /// When [`Input::Wake`] is next needed. This can be now, if more entries are ready to be
    /// applied, or [`Time::NEVER`].
    pub fn deadline(&self) -> Time {
        if self.ended.is_some() {
            return Time::NEVER;
        }
        let client_deadline = self.proposals.deadline().min(self.reads.deadline());
        self.raft.deadline().min(client_deadline).min(self.membership_changes.deadline())
    }

    /// The state. It must not be read while [`is_restoring`](Replica::is_restoring).
    pub fn state(&self) -> &S {
        &self.state
    }

    /// The core, for inspection.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Sets whether [`Work::notes`] contains every decision, or only role changes.
    pub fn trace(&mut self, on: bool) {
        self.raft.trace(on);
    }

    /// The last applied index.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Whether the state machine is being replaced by a snapshot.
    pub fn is_restoring(&self) -> bool {
        self.restoring.is_some()
    }

    /// Whether the disk has room for new proposals.
    pub fn has_room(&self) -> bool {
        self.disk_has_room
    }

    /// Whether the replica has ended: its disk failed, its state could not be restored, or it was
    /// stopped. It then asks for no writes and sends nothing.
    pub fn has_ended(&self) -> bool {
        self.ended.is_some()
    }

    /// The number of unanswered proposals, and the number of unanswered reads.
    pub fn pending_counts(&self) -> (usize, usize) {
        (self.not_appended.len() + self.proposals.len(), self.reads.len())
    }

    // Proposals.

    fn propose(&mut self, id: ProposalId, command: Bytes, deadline: Time) {
        let refusal = if deadline <= self.now {
            ProposalRefusal::Deadline
        } else if !self.disk_has_room {
            ProposalRefusal::NoSpace
        } else if self.waiting_max <= self.pending_counts().0 {
            ProposalRefusal::Busy
        } else {
            self.not_appended.insert(id, deadline);
            return self.raft.step(self.now, Event::Propose { id, command });
        };
        self.work.answers.push((id, Outcome::Refused(refusal)));
    }

    fn apply(&mut self, entry: &Entry) {
        let at = entry.position;
        assert!(self.restoring.is_none(), "cannot apply {at} while restoring a snapshot");
        assert!(
            at.index == self.applied.next(),
            "cannot apply {at} directly after {}",
            self.applied
        );
        let mut reply = match &entry.payload {
            Payload::Command(command) => Some(self.state.apply(at, command)),
            Payload::Noop | Payload::Membership(_) => None,
        };
        self.applied = at.index;
        while let Some((id, is_own_entry)) = self.proposals.settle(at) {
            let outcome = if is_own_entry {
                let reply = reply.take().expect("an entry has one proposal and is a command");
                Outcome::Applied { at, reply }
            } else {
                Outcome::NotApplied
            };
            self.work.answers.push((id, outcome));
        }
        self.membership_changes.record_applied(at);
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
        self.work.reads.push((id, Err(refusal)));
    }

    fn answer_reads(&mut self) {
        if self.restoring.is_some() {
            return;
        }
        while let Some((id, index)) = self.reads.take_ready(self.applied) {
            assert!(index <= self.applied, "a read of {index} is answered at {}", self.applied);
            self.work.reads.push((id, Ok(self.applied)));
        }
    }

    fn expire(&mut self) {
        // Expired proposals are in the log, so their outcome is unknown: the next leader might
        // still commit them.
        while let Some(id) = self.proposals.take_expired(self.now) {
            self.work.answers.push((id, Outcome::Unknown(UnknownCause::Deadline)));
        }
        while let Some(id) = self.reads.take_expired(self.now) {
            self.work.reads.push((id, Err(ReadRefusal::Deadline)));
        }
        self.membership_changes.expire(self.now);
    }

    // The leader's snapshots.

    /// Starts to replace the state by a snapshot. The entries that the snapshot covers are never
    /// applied one by one, so it stays unknown which of the proposals at these indexes were
    /// committed.
    #[cold]
    fn begin_restore(&mut self, meta: SnapshotMeta) {
        let position = meta.position;
        assert!(self.applied < position.index, "{position} is older than {}", self.applied);
        while let Some(id) = self.proposals.take_covered(position.index) {
            self.work.answers.push((id, Outcome::Unknown(UnknownCause::CoveredBySnapshot)));
        }
        self.membership_changes.record_snapshot(position);
        // No entry of an earlier term can follow the snapshot.
        while let Some((id, _)) = self.proposals.settle(position) {
            self.work.answers.push((id, Outcome::NotApplied));
        }
        if let Err(error) = self.state.restore(Restore::Begin) {
            return self.restore_failed(position, &error.to_string());
        }
        self.work.restore = Some(PieceRequest { meta: meta.clone(), number: 0 });
        self.restoring = Some(Restoring { meta, requested_piece: 0 });
    }

    fn restore_piece(
        &mut self,
        snapshot: LogPosition,
        number: u64,
        piece: Result<Option<Bytes>, String>,
    ) {
        let Some(restoring) = &mut self.restoring else { return };
        if restoring.meta.position != snapshot || restoring.requested_piece != number {
            return;
        }
        let step = match piece {
            Ok(Some(piece)) => Restore::Piece(piece),
            Ok(None) => Restore::End,
            Err(why) => return self.restore_failed(snapshot, &why),
        };
        let is_last = step == Restore::End;
        if let Err(error) = self.state.restore(step) {
            return self.restore_failed(snapshot, &error.to_string());
        }
        if is_last {
            self.applied = snapshot.index;
            self.restoring = None;
            self.raft.step(self.now, Event::Restored(snapshot));
        } else {
            restoring.requested_piece += 1;
            let request =
                PieceRequest { meta: restoring.meta.clone(), number: restoring.requested_piece };
            self.work.restore = Some(request);
        }
    }

    /// Ends the replica: without its state it can do nothing, and another attempt would fail too.
    #[cold]
    fn restore_failed(&mut self, snapshot: LogPosition, why: &str) {
        self.end(UnknownCause::Failed);
        self.work.restore_error = Some(format!("snapshot {snapshot}: {why}"));
    }

    // Our own snapshots.

    /// Requests a snapshot if one is due or an operator wants one, and none is being written.
    fn request_snapshot(&mut self) {
        if self.is_writing_snapshot || self.restoring.is_some() {
            return;
        }
        let is_requested = self.snapshot_request.is_some();
        let point = if is_requested {
            self.raft.snapshot_point()
        } else if self.snapshot_not_before <= self.now {
            self.raft.snapshot_due()
        } else {
            None
        };
        if let Some((position, membership)) = point {
            assert!(position.index == self.applied, "the state machine is not at {position}");
            let source = self.state.snapshot();
            self.is_writing_snapshot = true;
            self.work.snapshot = Some(SnapshotJob { position, membership, source });
        } else if is_requested && self.raft.newest_snapshot().index == self.applied {
            self.end_snapshot_request(Err(SnapshotFailure::NothingNew));
        }
        // If a requested snapshot was not started, the applied entries are not durable on this node
        // yet. A later call starts the snapshot.
    }

    fn snapshot_now(&mut self, id: AdminRequestId) {
        let refusal = if self.restoring.is_some() {
            SnapshotFailure::Restoring
        } else if self.is_writing_snapshot
            || self.snapshot_request.is_some()
            || self.snapshot_awaiting_mark.is_some()
        {
            SnapshotFailure::InProgress
        } else {
            self.snapshot_request = Some(id);
            return;
        };
        self.work.snapshots_taken.push((id, Err(refusal)));
    }

    fn snapshot_written(&mut self, meta: SnapshotMeta) {
        self.is_writing_snapshot = false;
        self.raft.step(self.now, Event::SnapshotWritten(meta.clone()));
        // The operator is answered only once the log contains the snapshot's mark, because only
        // then can old entries be removed.
        if let Some(id) = self.snapshot_request.take() {
            self.snapshot_awaiting_mark = Some((id, meta));
        }
    }

    /// Answers the operator once the snapshot, or a newer one from the leader, is marked in the
    /// log.
    fn answer_snapshot(&mut self) {
        let marked_index = self.raft.log().snapshot().position.index;
        let is_marked =
            |(_, meta): &mut (AdminRequestId, SnapshotMeta)| meta.position.index <= marked_index;
        if let Some((id, meta)) = self.snapshot_awaiting_mark.take_if(is_marked) {
            self.work.snapshots_taken.push((id, Ok(meta)));
        }
    }

    fn snapshot_failed(&mut self, why: String) {
        self.is_writing_snapshot = false;
        self.snapshot_not_before = self.now + SNAPSHOT_RETRY_DELAY;
        self.end_snapshot_request(Err(SnapshotFailure::Failed(why)));
    }

    fn end_snapshot_request(&mut self, result: Result<SnapshotMeta, SnapshotFailure>) {
        if let Some(id) = self.snapshot_request.take() {
            self.work.snapshots_taken.push((id, result));
        }
    }

    // Stopping and failing.

    /// Ends the replica: cancels all other work, and answers everybody who waits.
    #[cold]
    fn end(&mut self, cause: UnknownCause) {
        self.ended = Some(cause);
        let work = &mut self.work;
        (work.write, work.restore, work.snapshot) = (None, None, None);
        work.send.clear();
        work.chunks.clear();
        let not_appended = mem::take(&mut self.not_appended).into_keys();
        let appended = std::iter::from_fn(|| self.proposals.take_any());
        work.answers.extend(not_appended.chain(appended).map(|id| (id, Outcome::Unknown(cause))));
        let reads = std::iter::from_fn(|| self.reads.take_any());
        work.reads.extend(reads.map(|id| (id, Err(ReadRefusal::Stopped))));
        if let Some(id) = self.transfer.take() {
            work.transfers.push((id, Err(TransferFailure::Stopped)));
        }
        self.membership_changes.end(cause);
        self.membership_changes.move_answers(&mut self.work.membership_changes);
        self.end_snapshot_request(Err(SnapshotFailure::Stopped));
        if let Some((id, _)) = self.snapshot_awaiting_mark.take() {
            self.work.snapshots_taken.push((id, Err(SnapshotFailure::Stopped)));
        }
    }

    /// Refuses requests that arrive after the replica has ended. They never reach the core.
    #[cold]
    fn refuse_after_end(&mut self, input: Input) {
        let work = &mut self.work;
        match input {
            Input::Propose { id, .. } => {
                work.answers.push((id, Outcome::Refused(ProposalRefusal::Stopped)));
            }
            Input::Read { id, .. } => work.reads.push((id, Err(ReadRefusal::Stopped))),
            Input::SnapshotNow { id } => {
                work.snapshots_taken.push((id, Err(SnapshotFailure::Stopped)));
            }
            Input::Transfer { id, .. } => {
                work.transfers.push((id, Err(TransferFailure::Stopped)));
            }
            Input::ChangeMembership { id, .. } => {
                let refusal = MembershipFailure::Refused(MembershipRefusal::Stopped);
                work.membership_changes.push((id, Err(refusal)));
            }
            _ => {}
        }
    }
}
