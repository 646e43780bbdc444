//! The core as a whole: what all roles share, the term check that every message passes, and the
//! dispatch by role.
//!
//! The rules of each role are in `follower`, `candidate` and `leader`; except for pre-votes, those
//! files only see messages of the current term. Nothing here uses a clock, a file, a socket or a
//! random source: time is an argument, and random numbers come from a seed.

use std::mem;
use std::time::Duration;

use super::candidate::Campaign;
use super::event::{
    Effects, Event, Note, PeerStatus, ReadRefusal, RoleName, Status, TransferFailure,
};
use super::follower::Follower;
use super::leader::Leader;
use super::log::Log;
use super::outbox::Outbox;
use super::random::Random;
use super::snapshot::SnapshotState;
use crate::config::Config;
use crate::membership::Membership;
use crate::message::{AppendResult, Body, Message};
use crate::types::{HardState, Index, LogPosition, NodeId, Term, Time, WriteId};
use crate::write::Recovered;

/// Messages whose term is further ahead than this are dropped: no cluster holds so many elections
/// while a node is away.
const TERM_JUMP_MAX: u64 = 1 << 32;

/// How many discarded entries are freed each time effects are taken: about 50 us of work.
const FREED_ENTRIES_MAX: usize = 512;

/// The consensus state of one node. Pass in what happens ([`Raft::step`]), carry out what it asks
/// for ([`Raft::take_effects`]), and wake it in time ([`Raft::deadline`]).
#[derive(Debug)]
pub struct Raft {
    pub(crate) common: Common,
    pub(crate) role: Role,
}

/// The state that a node has in every role.
#[derive(Debug)]
pub(crate) struct Common {
    pub(crate) config: Config,
    pub(crate) now: Time,
    pub(crate) random: Random,
    pub(crate) hard_state: HardState,
    pub(crate) log: Log,
    pub(crate) out: Outbox,
    pub(crate) snapshots: SnapshotState,
    /// When this node last heard from the leader of this term. Until an election timeout has passed
    /// since then, this node does not help to replace that leader (thesis 4.2.3).
    pub(crate) leader_contact: Option<Time>,
    /// The highest message id received from the leader of this term. A message with a lower id
    /// might have been delayed for minutes, so it does not show that the leader is alive.
    pub(crate) newest_from_leader: u64,
    /// Set when another node reports that this node was removed: a committed log position at which
    /// this node is not a member. The report is ignored once our own log has a newer membership.
    pub(crate) removed_at: Option<LogPosition>,
    /// Set if this node stopped leading during a leadership transfer: the transfer has failed if no
    /// new leader is known by this deadline.
    pub(crate) transfer_deadline: Option<Time>,
    /// The id of the last request that this node sent.
    pub(crate) message_id: u64,
    /// How many messages were dropped; see [`Status::dropped`].
    pub(crate) dropped: u64,
    tracing: bool,
}

/// The role of a node, with the data that only this role needs.
#[derive(Debug)]
pub(crate) enum Role {
    /// Follows a leader, or waits for one.
    Follower(Follower),
    /// Asks whether it could win an election, without disturbing anybody (thesis 9.6).
    PreCandidate(Campaign),
    /// Asks for votes (thesis 3.4).
    Candidate(Campaign),
    /// Leads (thesis 3.5).
    Leader(Leader),
}

impl Raft {
    /// A node that starts from its disk: a follower that does not know the leader yet.
    pub fn new(config: Config, recovered: Recovered, now: Time) -> Raft {
        if let Some(fault) = config.first_error() {
            panic!("invalid settings: {fault}");
        }
        let mut random = Random::new(config.seed);
        // Message ids must differ from those used before a restart in the same term. Otherwise an
        // answer to an old request could be mistaken for an answer to a new request (pitfall 54 in
        // `docs/raft.md`).
        let message_id = random.next() >> 2;
        let restore = recovered.snapshot.clone();
        let mut log = Log::recovered(
            recovered.snapshot.unwrap_or_default(),
            recovered.log_start,
            recovered.entries,
        );
        log.discard_before_snapshot(config.retained_bytes_min);
        let mut common = Common {
            now,
            hard_state: recovered.hard_state,
            log,
            out: Outbox::default(),
            snapshots: SnapshotState::new(restore.as_ref()),
            leader_contact: None,
            newest_from_leader: 0,
            removed_at: None,
            transfer_deadline: None,
            message_id,
            dropped: 0,
            tracing: false,
            random,
            config,
        };
        common.out.effects.restore = restore;
        let mut follower = Follower::new(&mut common, None);
        if common.is_alone() {
            // No other node can lead, so there is no reason to wait.
            follower.election_deadline = now;
        }
        Raft { common, role: Role::Follower(follower) }
    }

    /// Handles an event. `now` never goes back.
    pub fn step(&mut self, now: Time, event: Event) {
        self.common.now = self.common.now.max(now);
        match event {
            Event::Wake => self.wake(),
            Event::Receive(message) => self.receive(message),
            Event::Propose { id, command } => self.propose(id, command),
            Event::Read { id } => self.read(id),
            Event::Persisted(id) => self.handle_persisted(id),
            Event::InstallFailed(position) => self.handle_install_failed(position),
            Event::NoSpaceForSnapshot(position) => self.handle_no_space(position),
            Event::Restored(position) => self.handle_restored(position),
            Event::SnapshotWritten(meta) => self.handle_snapshot_written(meta),
            Event::Chunk { request, data } => self.send_chunk(request, data),
            Event::PeerDown(peer) => self.peer_down(peer),
            Event::Transfer { to } => self.transfer_on_request(to),
            Event::ChangeMembership { id, change } => self.change_membership(id, change),
        }
    }

    /// Takes the effects of the steps since the last call. It is safe to carry out all of them
    /// immediately; see [`Effects`].
    pub fn take_effects(&mut self) -> Effects {
        mem::take(self.complete_effects())
    }

    /// Like [`Raft::take_effects`], but leaves the effects in the core. The caller must empty all
    /// their fields before the next step. This lets the lists reuse their allocations.
    pub(crate) fn complete_effects(&mut self) -> &mut Effects {
        // Requests are created here and not in each step, so that everything since the last call is
        // sent together.
        match &mut self.role {
            Role::Leader(leader) => {
                leader.start_read_round(&mut self.common);
                leader.replicate(&mut self.common);
            }
            Role::Follower(follower) => follower.request_read_index(&mut self.common),
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
        let Common { log, out, config, snapshots, .. } = &mut self.common;
        out.effects.write = out.take_write(log, snapshots.installing());
        if !snapshots.restoring() {
            log.take_committed(config.apply_bytes_max, &mut out.effects.apply);
        }
        log.free_discarded(FREED_ENTRIES_MAX);
        &mut out.effects
    }

    /// The effects that [`Raft::complete_effects`] has left in the core.
    pub(crate) fn effects(&mut self) -> &mut Effects {
        &mut self.common.out.effects
    }

    /// When [`Event::Wake`] is next useful.
    pub fn deadline(&self) -> Time {
        let Common { log, snapshots, now, transfer_deadline, .. } = &self.common;
        if !snapshots.restoring() && log.applied() < log.committed() {
            return *now;
        }
        let role = match &self.role {
            Role::Follower(follower) => follower.deadline(&self.common),
            Role::PreCandidate(campaign) | Role::Candidate(campaign) => campaign.deadline,
            Role::Leader(leader) => leader.deadline(),
        };
        transfer_deadline.map_or(role, |deadline| role.min(deadline))
    }

    /// Sets whether [`Effects::notes`] contains every decision, or only role changes.
    pub fn trace(&mut self, on: bool) {
        self.common.tracing = on;
    }

    /// The current state, for display and metrics.
    pub fn status(&self) -> Status {
        let Common { config, hard_state, log, dropped, .. } = &self.common;
        let (ready, peers) = match &self.role {
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => (false, Vec::new()),
            Role::Leader(leader) => (
                leader.ready(log),
                leader
                    .progress
                    .iter()
                    .map(|(id, progress)| PeerStatus {
                        id: *id,
                        matched: progress.matched,
                        applied: progress.applied,
                        next: progress.next,
                        inflight_bytes: progress.inflight_bytes(),
                        state: progress.state_name(),
                        contact: Some(progress.contact),
                    })
                    .collect(),
            ),
        };
        Status {
            id: config.id,
            role: self.role_name(),
            term: hard_state.term,
            leader: self.leader(),
            contact: self.contact(),
            snapshot: log.snapshot().position,
            last: log.last(),
            durable: log.durable(),
            committed: log.committed(),
            committed_term: log.committed_position().term,
            leader_commit: match &self.role {
                Role::Follower(follower) => follower.leader_commit.max(log.committed()),
                _ => log.committed(),
            },
            applied: log.applied(),
            ready,
            membership: log.membership().clone(),
            committed_membership: log.committed_membership().clone(),
            // A new member receives old entries first, and their memberships can make it look
            // removed. But unlike a removed node, a new member keeps hearing from a leader.
            removed: self.common.is_removed() && !self.has_recent_leader(),
            peers,
            dropped: *dropped,
        }
    }

    /// The term in which this node leads, if it does and has committed an entry of that term.
    pub fn leader_term(&self) -> Option<Term> {
        match &self.role {
            Role::Leader(leader) if leader.ready(&self.common.log) => Some(self.term()),
            _ => None,
        }
    }

    /// The role of this node.
    pub fn role_name(&self) -> RoleName {
        match &self.role {
            Role::Follower(_) => RoleName::Follower,
            Role::PreCandidate(_) => RoleName::PreCandidate,
            Role::Candidate(_) => RoleName::Candidate,
            Role::Leader(_) => RoleName::Leader,
        }
    }

    /// This node's term.
    pub fn term(&self) -> Term {
        self.common.hard_state.term
    }

    /// The node that got this node's vote in its term.
    pub fn vote(&self) -> Option<NodeId> {
        self.common.hard_state.vote
    }

    /// The log and its cursors.
    pub fn log(&self) -> &Log {
        &self.common.log
    }

    /// The leader, as far as this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Follower(follower) => follower.leader,
            Role::PreCandidate(_) | Role::Candidate(_) => None,
            Role::Leader(_) => Some(self.common.config.id),
        }
    }

    /// When this node last heard from the leader (on the leader itself: from a quorum).
    pub fn contact(&self) -> Option<Time> {
        let Common { config, log, leader_contact, now, .. } = &self.common;
        match &self.role {
            Role::Leader(leader) => leader.quorum_contact(config.id, log.membership(), *now),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => *leader_contact,
        }
    }

    fn wake(&mut self) {
        let now = self.common.now;
        if let Some(deadline) = self.common.transfer_deadline
            && deadline <= now
        {
            self.common.transfer_deadline = None;
            self.common.out.effects.transfers.push(Err(TransferFailure::TimedOut));
        }
        match &self.role {
            Role::Follower(follower) if follower.election_deadline <= now => self.start_pre_vote(),
            Role::Follower(_) => self.retry_read_index(),
            Role::PreCandidate(campaign) | Role::Candidate(campaign) => {
                if campaign.deadline <= now {
                    self.campaign_timed_out();
                }
            }
            Role::Leader(_) => self.wake_leader(),
        }
    }

    /// Checks the term of a message (thesis 3.3), then dispatches it. Every message that is
    /// dispatched is of our term; pre-votes are handled before the term check, because they never
    /// change a term.
    fn receive(&mut self, message: Message) {
        let common = &mut self.common;
        let (ours, theirs) = (common.hard_state.term, message.term);
        if message.to != common.config.id || message.from == common.config.id {
            return common.drop_message(&message, "it is not for us");
        }
        if ours.0.saturating_add(TERM_JUMP_MAX) < theirs.0 {
            // If we adopted such a term, there might be no higher term left for the next election.
            return common.drop_message(&message, "no cluster reaches such a term");
        }
        if let Body::PreVoteReply { removed: Some(at), .. } = &message.body {
            self.learn_removal(message.from, *at);
        }
        match &message.body {
            Body::PreVote { last } => return self.handle_pre_vote(&message, *last),
            Body::PreVoteReply { granted: true, request_term, .. }
                if *request_term == ours && theirs <= ours =>
            {
                return self.handle_pre_vote_grant(message.from, message.id);
            }
            Body::RequestVote { transfer: false, .. }
                if ours < theirs && self.has_recent_leader() =>
            {
                // A node that was cut off must not replace a leader that others still hear from
                // (thesis 4.2.3), so its term is ignored. We still answer, but only so that a
                // removed node learns of its removal. The sender ignores the rest of the answer,
                // because our term is lower.
                self.common.drop_message(&message, "we heard from a leader");
                return self.common.answer_pre_vote(&message, false);
            }
            _ => {}
        }
        if theirs < ours {
            return self.reject_old_term(&message);
        }
        if ours < theirs {
            let leader = message.body.is_from_leader().then_some(message.from);
            self.become_follower(theirs, leader, "a higher term");
        }
        self.dispatch(message);
    }

    fn dispatch(&mut self, message: Message) {
        if message.body.is_from_leader()
            && let Err(why) = self.accept_leader(message.from, message.id)
        {
            return self.common.drop_message(&message, why);
        }
        let Message { from, id, body, .. } = message;
        match body {
            Body::RequestVote { last, .. } => self.handle_vote_request(from, id, last),
            Body::VoteReply { granted } => self.handle_vote_reply(from, id, granted),
            Body::Append { prev, entries, commit } => {
                self.handle_append(from, id, prev, entries, commit);
            }
            Body::AppendReply { result } => self.handle_append_reply(from, id, result),
            Body::Heartbeat { round, commit, leader_commit } => {
                self.handle_heartbeat(from, id, round, commit, leader_commit);
            }
            Body::HeartbeatReply { round, matched, received, applied } => {
                self.handle_heartbeat_reply(from, round, matched, received, applied);
            }
            Body::InstallSnapshot { meta, offset, data } => {
                self.handle_install_snapshot(from, id, meta, offset, data);
            }
            Body::SnapshotReply { position, next_offset } => {
                self.handle_snapshot_reply(from, id, position, next_offset);
            }
            Body::TimeoutNow { last } => self.handle_timeout_now(from, last),
            Body::ReadIndex => self.handle_read_index(from, id),
            Body::ReadIndexReply { index } => self.handle_read_index_reply(id, index),
            // Nothing to do: the pre-vote was refused, or was requested in an older term.
            Body::PreVoteReply { .. } => {}
            Body::PreVote { .. } => unreachable!("answered before the term check"),
        }
    }

    /// Replies to a request from an older term. The reply carries our term, so the sender steps
    /// down. Answers from an older term are ignored: they say nothing about the current one.
    fn reject_old_term(&mut self, message: &Message) {
        let body = match &message.body {
            Body::RequestVote { .. } => Body::VoteReply { granted: false },
            // Only the term of this answer matters.
            Body::Append { .. } => Body::AppendReply {
                result: AppendResult::Conflict { prev: Index::ZERO, hint: LogPosition::ORIGIN },
            },
            Body::Heartbeat { .. } => Body::HeartbeatReply {
                round: 0,
                matched: Index::ZERO,
                received: Index::ZERO,
                applied: Index::ZERO,
            },
            Body::InstallSnapshot { meta, .. } => {
                Body::SnapshotReply { position: meta.position, next_offset: Some(0) }
            }
            Body::ReadIndex => Body::ReadIndexReply { index: None },
            _ => return self.common.drop_message(message, "its term is old"),
        };
        self.common.dropped += 1;
        self.common.note(|_| {
            let Message { from, term, body, .. } = message;
            format!("{} from {from}@{term} has an old term -> answer with ours", body.kind())
        });
        self.common.reply(message.from, message.id, body);
    }

    /// Follows the sender of a message that only a leader of our term sends. If the message must be
    /// dropped instead, the error is the reason.
    fn accept_leader(&mut self, from: NodeId, id: u64) -> Result<(), &'static str> {
        const OTHER_LEADER: &str = "another node leads this term";
        let is_new = self.common.newest_from_leader < id;
        match &self.role {
            Role::Leader(_) => return Err(OTHER_LEADER),
            Role::Follower(Follower { leader: Some(leader), .. }) if *leader != from => {
                return Err(OTHER_LEADER);
            }
            Role::Follower(Follower { leader: Some(_), .. }) => {}
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                if !is_new {
                    return Err("it is an old message from a leader that went silent");
                }
                self.become_follower(self.common.hard_state.term, Some(from), "it leads");
            }
        }
        if is_new {
            self.common.newest_from_leader = id;
            self.common.leader_contact = Some(self.common.now);
            let deadline = self.common.new_election_deadline();
            if let Role::Follower(follower) = &mut self.role {
                follower.election_deadline = deadline;
            }
        }
        Ok(())
    }

    /// Whether this node heard from a leader so recently that it must not help to replace it.
    /// Always true on a leader, which steps down by itself when it loses its quorum.
    pub(crate) fn has_recent_leader(&self) -> bool {
        let Common { leader_contact, config, now, .. } = &self.common;
        let heard = leader_contact.is_some_and(|at| *now < at + config.election_timeout_min);
        matches!(self.role, Role::Leader(_)) || heard
    }

    /// Becomes a follower of `leader` (or of nobody yet) in `term`, which is our term or a higher
    /// one.
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<NodeId>, why: &str) {
        let was = self.role_name();
        let common = &mut self.common;
        assert!(common.hard_state.term <= term, "the term must not decrease");
        if common.hard_state.term < term {
            common.set_hard_state(HardState { term, vote: None });
            common.leader_contact = None;
        }
        let follower = Follower::new(common, leader);
        let before = mem::replace(&mut self.role, Role::Follower(follower));
        let heading = match leader {
            Some(leader) => format!("follower of {leader}"),
            None => String::from("follower"),
        };
        let is_important = was != RoleName::Follower || leader.is_some();
        self.common
            .note_if_important(is_important, |_| format!("{} -> {heading}: {why}", was.as_str()));
        self.end_role(before);
        if let (Some(leader), Some(_)) = (leader, self.common.transfer_deadline) {
            self.common.transfer_deadline = None;
            self.common.out.effects.transfers.push(Ok(leader));
        }
    }

    /// Ends a role: refuses its waiting reads, and remembers the deadline of a leadership transfer
    /// that has no result yet.
    pub(crate) fn end_role(&mut self, before: Role) {
        let refusal = ReadRefusal::NotLeader { leader: self.leader() };
        let common = &mut self.common;
        match before {
            Role::Leader(leader) => {
                if let Some(transfer) = leader.transfer.filter(|transfer| transfer.requested) {
                    common.transfer_deadline = Some(transfer.until);
                }
                leader.reads.refuse_all(common, refusal);
            }
            Role::Follower(follower) => {
                for id in follower.reads.into_all() {
                    common.out.effects.reads.push((id, Err(refusal)));
                }
            }
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
    }

    /// Handles the sync of write `id` and all earlier writes: does everything that was waiting for
    /// them.
    fn handle_persisted(&mut self, id: WriteId) {
        let durable = self.common.out.mark_persisted(id);
        // Entries that were truncated since then are already excluded; see Outbox::invalidate_from.
        self.common.log.set_durable(durable);
        self.handle_snapshot_persisted();
        match &self.role {
            Role::Follower(_) => self.acknowledge(),
            Role::PreCandidate(_) => {}
            Role::Candidate(_) => self.count_votes(),
            Role::Leader(_) => self.advance_commit(),
        }
    }

    fn peer_down(&mut self, peer: NodeId) {
        let wait = self.common.random.between(Duration::ZERO, PEER_DOWN_WAIT_MAX);
        match &mut self.role {
            Role::Follower(follower) if follower.leader == Some(peer) => {
                // The leader no longer counts as recently heard from, until its next message.
                self.common.leader_contact = None;
                let soon = self.common.now + wait;
                follower.election_deadline = follower.election_deadline.min(soon);
                self.common.note_important(|_| format!("the process of leader {peer} has ended"));
            }
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {}
            // The messages in flight to the peer are lost.
            Role::Leader(leader) => leader.peer_down(peer),
        }
    }
}

/// The longest time that followers of a crashed leader wait before they ask for votes: long enough
/// that they rarely ask at the same time, short enough to go unnoticed.
const PEER_DOWN_WAIT_MAX: Duration = Duration::from_millis(50);

impl Common {
    /// Sets term and vote. If the term changes, a vote reply of the old term that still waits for
    /// its sync is dropped, because a newer election has begun.
    pub(crate) fn set_hard_state(&mut self, hard_state: HardState) {
        let before = self.hard_state;
        assert!(before.term <= hard_state.term, "the term must not decrease");
        assert!(
            before.term < hard_state.term || before.vote.is_none() || before == hard_state,
            "voted twice in a term"
        );
        if before.term < hard_state.term {
            self.newest_from_leader = 0;
            self.out.drop_withheld();
        }
        if before != hard_state {
            self.hard_state = hard_state;
            self.out.write_hard_state(hard_state);
        }
    }

    /// A random time at which to start an election if no leader is heard from before.
    pub(crate) fn new_election_deadline(&mut self) -> Time {
        let shortest = self.config.election_timeout_min;
        self.now + self.random.between(shortest, shortest * 2)
    }

    /// Whether this node is the only voter of its newest membership, committed or not. After a
    /// restart, a node does not know what was committed. If it relied on an older membership in
    /// which it was alone, it could become a second leader of a cluster that has grown since.
    pub(crate) fn is_alone(&self) -> bool {
        let membership = self.log.membership();
        !membership.is_joint() && membership.voters().iter().eq([&self.config.id])
    }

    /// Sends a request with a new id, and returns the id.
    pub(crate) fn request(&mut self, to: NodeId, body: Body) -> u64 {
        self.message_id += 1;
        let message = self.message(to, self.message_id, body);
        self.out.send(message);
        self.message_id
    }

    /// Sends an answer now.
    pub(crate) fn reply(&mut self, to: NodeId, id: u64, body: Body) {
        let message = self.message(to, id, body);
        self.out.send(message);
    }

    /// Sends an answer once the write `after` is synced, if the term is still the same then.
    pub(crate) fn reply_after(&mut self, after: WriteId, to: NodeId, id: u64, body: Body) {
        let message = self.message(to, id, body);
        self.out.send_after(after, message);
    }

    fn message(&self, to: NodeId, id: u64, body: Body) -> Message {
        Message { from: self.config.id, to, term: self.hard_state.term, id, body }
    }

    /// Counts and logs a message that is ignored.
    #[cold]
    pub(crate) fn drop_message(&mut self, message: &Message, why: &str) {
        self.dropped += 1;
        self.note(|_| {
            format!("{} from {}@{} dropped: {why}", message.body.kind(), message.from, message.term)
        });
    }

    /// Logs a decision, if tracing is on.
    pub(crate) fn note(&mut self, text: impl FnOnce(&Common) -> String) {
        self.note_if_important(false, text);
    }

    /// Logs a decision that operators should see, even if tracing is off.
    pub(crate) fn note_important(&mut self, text: impl FnOnce(&Common) -> String) {
        self.note_if_important(true, text);
    }

    /// Logs a decision, if it is important or tracing is on.
    pub(crate) fn note_if_important(
        &mut self,
        important: bool,
        text: impl FnOnce(&Common) -> String,
    ) {
        if important || self.tracing {
            self.add_note(important, text);
        }
    }

    #[cold]
    fn add_note(&mut self, important: bool, text: impl FnOnce(&Common) -> String) {
        let text = format!("{}@{} {}", self.config.id, self.hard_state.term, text(self));
        self.out.effects.notes.push(Note { important, text });
    }

    /// The membership in force.
    pub(crate) fn membership(&self) -> &Membership {
        self.log.membership()
    }

    /// The position of our last entry.
    pub(crate) fn last(&self) -> LogPosition {
        self.log.last()
    }
}
