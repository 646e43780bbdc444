//! The entry point of the consensus core: the state that all roles share, the check of each
//! message's term, and the dispatch by role. "Thesis" refers to Ongaro's dissertation on Raft.
//!
//! The rules of each role are in `follower`, `candidate` and `leader`; except for pre-votes, those
//! files only see messages of the current term. Nothing here uses a clock, a file, a socket or a
//! random source: time is an argument, and random numbers come from a seed.

use std::mem;
use std::time::Duration;

use super::candidate::Campaign;
use super::delivery::Resignation;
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
use crate::write::RecoveredState;

/// A message is dropped if its term exceeds ours by more than this. Such a term must be corrupt,
/// because no cluster holds so many elections while a node is away.
const TERM_JUMP_MAX: u64 = 1 << 32;

/// The same for a node without a term. The cluster that it joins may have taken its term from a clock,
/// in microseconds since 1970.
const FIRST_TERM_MAX: Term = Term(1 << 53);

/// Entries that were discarded from the log are freed gradually, to avoid a long pause. Each call
/// of `take_effects` frees at most this many, which takes about 50 us.
const FREED_ENTRIES_MAX: usize = 512;

/// The consensus state of one node. The caller passes in events ([`Raft::step`]), carries out the
/// resulting effects ([`Raft::take_effects`]), and wakes the node in time ([`Raft::deadline`]).
#[derive(Debug)]
pub struct Raft {
    pub(super) common: CommonState,
    pub(super) role: Role,
}

/// The state that a node has in every role.
#[derive(Debug)]
pub(crate) struct CommonState {
    pub(crate) config: Config,
    pub(crate) now: Time,
    pub(crate) random: Random,
    pub(crate) hard_state: HardState,
    pub(crate) log: Log,
    pub(crate) outbox: Outbox,
    pub(crate) snapshots: SnapshotState,
    /// The time at which this node last heard from the leader of this term. For one election
    /// timeout after that time, this node does not help to replace the leader (thesis 4.2.3).
    pub(crate) last_leader_contact: Option<Time>,
    /// The highest message id received from the leader of this term. A message with a lower id
    /// might have been delayed for minutes, so it does not show that the leader is alive.
    pub(crate) newest_leader_message_id: u64,
    /// Set when a peer reports that this node was removed from the cluster. Holds a committed log
    /// position at which this node was not a member. This node ignores the report once its own log
    /// has a membership after that position, because that membership may have added it again.
    pub(crate) reported_removal_position: Option<LogPosition>,
    /// The end of our log when we, a learner without a leader, refused a pre-vote for an older log. The
    /// sender has a promotion that we lack, and may need our vote. So we campaign until our log changes.
    pub(crate) blocking_position: Option<LogPosition>,
    /// Set if this node stopped leading during a leadership transfer. The transfer has failed if no
    /// new leader is known by this deadline.
    pub(crate) transfer_deadline: Option<Time>,
    /// When this node was started, if [`Raft::hasten_first_election`] was called.
    started_at: Option<Time>,
    /// Set once this node has stepped down because its appends did not arrive.
    pub(crate) resignation: Option<Resignation>,
    /// See [`Raft::stand_aside`].
    pub(crate) stands_aside: bool,
    /// The id of the last request that this node sent.
    pub(crate) last_request_id: u64,
    /// How many messages were dropped; see [`Status::dropped_messages`].
    pub(crate) dropped_message_count: u64,
    is_tracing: bool,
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
    /// Creates a node from the state on its disk. It starts as a follower that does not know the
    /// leader yet.
    pub fn new(config: Config, recovered: RecoveredState, now: Time) -> Raft {
        if let Some(error) = config.first_error() {
            panic!("invalid settings: {error}");
        }
        let mut random = Random::new(config.seed);
        // Message ids must differ from those used before a restart in the same term. Otherwise an
        // answer to an old request could be mistaken for an answer to a new request (pitfall 54 in
        // `docs/raft.md`).
        let last_request_id = random.next_u64() >> 2;
        let snapshot_to_restore = recovered.snapshot.clone();
        let mut log = Log::from_recovered(
            recovered.snapshot.unwrap_or_default(),
            recovered.log_start,
            recovered.entries,
        );
        log.discard_before_snapshot(config.retained_bytes_min);
        let mut common = CommonState {
            now,
            hard_state: recovered.hard_state,
            log,
            outbox: Outbox::default(),
            snapshots: SnapshotState::new(snapshot_to_restore.as_ref()),
            last_leader_contact: None,
            newest_leader_message_id: 0,
            reported_removal_position: None,
            blocking_position: None,
            transfer_deadline: None,
            started_at: None,
            resignation: None,
            stands_aside: false,
            last_request_id,
            dropped_message_count: 0,
            is_tracing: false,
            random,
            config,
        };
        common.outbox.effects.restore = snapshot_to_restore;
        let mut follower = Follower::new(&mut common, None);
        if common.is_only_voter() {
            // No other node can lead, so there is no reason to wait.
            follower.election_deadline = now;
        }
        Raft { common, role: Role::Follower(follower) }
    }

    /// A new cluster has no leader to wait for. Until its first election, the timeout of its nodes is
    /// one heartbeat plus their age, so it soon outgrows any round trip.
    pub(crate) fn hasten_first_election(&mut self) {
        let Raft { common, role: Role::Follower(follower) } = self else { return };
        // A cluster is founded in term 1, which never has a leader.
        if common.hard_state.term == Term(1) {
            common.started_at = Some(common.now);
            follower.election_deadline =
                follower.election_deadline.min(common.new_election_deadline());
        }
    }

    /// While `stands_aside`, this node starts no election. It still votes, and a leader goes on leading.
    pub(crate) fn stand_aside(&mut self, stands_aside: bool) {
        self.common.stands_aside = stands_aside;
    }

    pub(crate) fn stands_aside(&self) -> bool {
        self.common.stands_aside
    }

    /// Handles an event. Time never goes back: if an earlier call passed a later `now`, that time
    /// is used instead.
    pub fn step(&mut self, now: Time, event: Event) {
        self.common.now = self.common.now.max(now);
        match event {
            Event::Wake => self.wake(),
            Event::Receive(message) => self.receive(message),
            Event::Propose { id, command } => self.propose(id, command),
            Event::Read { id } => self.handle_read(id),
            Event::Persisted(id) => self.handle_persisted(id),
            Event::InstallFailed(position) => self.handle_install_failed(position),
            Event::NoSpaceForSnapshot(position) => self.handle_no_space(position),
            Event::Restored(position) => self.handle_restored(position),
            Event::SnapshotWritten(meta) => self.handle_snapshot_written(meta),
            Event::ChunkToSend { request, data } => self.send_chunk(request, data),
            Event::PeerDown(peer) => self.handle_peer_down(peer),
            Event::Stall(peer, report) => self.handle_stall(peer, report),
            Event::Transfer { to } => self.transfer_on_request(to),
            Event::ChangeMembership { id, change } => self.change_membership(id, change),
        }
    }

    /// Takes the effects of the steps since the last call. It is safe to carry out all of them
    /// immediately; see [`Effects`].
    pub fn take_effects(&mut self) -> Effects {
        let mut effects = mem::take(self.prepare_effects());
        let CommonState { log, config, snapshots, .. } = &mut self.common;
        if !snapshots.is_restoring() {
            log.take_committed(config.apply_bytes_max, &mut effects.apply);
        }
        effects
    }

    /// Like [`Raft::take_effects`], but leaves the effects in the core, and the committed entries
    /// in the log. The caller must empty all their fields before the next step. This way, the vectors
    /// in [`Effects`] keep their allocations.
    pub(crate) fn prepare_effects(&mut self) -> &mut Effects {
        // Requests to peers are created here and not in each step, so that all entries and reads
        // that have arrived since the last call are sent together.
        match &mut self.role {
            Role::Leader(leader) => {
                leader.start_read_round(&mut self.common);
                leader.replicate(&mut self.common);
            }
            Role::Follower(follower) => follower.request_read_index(&mut self.common),
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
        let CommonState { log, outbox, snapshots, .. } = &mut self.common;
        outbox.effects.write = outbox.take_write(log, snapshots.is_installing());
        log.free_discarded(FREED_ENTRIES_MAX);
        &mut outbox.effects
    }

    /// The effects that [`Raft::prepare_effects`] has left in the core.
    pub(crate) fn effects_mut(&mut self) -> &mut Effects {
        &mut self.common.outbox.effects
    }

    /// The time at which the caller should pass in the next [`Event::Wake`].
    pub fn deadline(&self) -> Time {
        let CommonState { log, snapshots, now, .. } = &self.common;
        if !snapshots.is_restoring() && log.applied() < log.committed() {
            return *now;
        }
        self.next_timer()
    }

    /// Like [`Raft::deadline`], for a caller that takes the committed entries from the log itself.
    pub(crate) fn next_timer(&self) -> Time {
        let role_deadline = match &self.role {
            Role::Follower(follower) => follower.deadline(&self.common),
            Role::PreCandidate(campaign) | Role::Candidate(campaign) => campaign.deadline,
            Role::Leader(leader) => leader.deadline(),
        };
        self.common.transfer_deadline.map_or(role_deadline, |deadline| role_deadline.min(deadline))
    }

    /// Sets whether [`Effects::decision_notes`] contains every decision, or only role changes.
    pub fn set_tracing(&mut self, is_enabled: bool) {
        self.common.is_tracing = is_enabled;
    }

    /// The current state, for display and metrics.
    pub fn status(&self) -> Status {
        let CommonState { config, hard_state, log, dropped_message_count, .. } = &self.common;
        let (is_ready_leader, peers) = match &self.role {
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => (false, Vec::new()),
            Role::Leader(leader) => (
                leader.has_committed_in_term(log),
                leader
                    .progress
                    .iter()
                    .map(|(id, progress)| PeerStatus {
                        id: *id,
                        matched: progress.matched,
                        applied: progress.applied,
                        next: progress.next,
                        inflight_bytes: progress.inflight_bytes(),
                        replication_state: progress.state_name(),
                        last_contact: Some(progress.last_contact),
                    })
                    .collect(),
            ),
        };
        Status {
            id: config.id,
            role: self.role_name(),
            term: hard_state.term,
            leader: self.leader(),
            last_contact: self.last_contact(),
            snapshot: log.snapshot().position,
            last_entry: log.last(),
            durable: log.durable(),
            committed: log.committed(),
            committed_term: log.committed_position().term,
            leader_commit: self.leader_commit(),
            applied: log.applied(),
            is_ready_leader,
            membership: log.membership().clone(),
            committed_membership: log.committed_membership().clone(),
            // A new member first receives old memberships that do not list it, so it can look
            // removed. But unlike a removed node, a new member keeps hearing from a leader.
            is_removed: self.common.is_removed() && !self.has_recent_leader(),
            peers,
            dropped_messages: *dropped_message_count,
        }
    }

    /// This node's term, if this node is the leader and has committed an entry of that term.
    pub fn term_if_ready_leader(&self) -> Option<Term> {
        match &self.role {
            Role::Leader(leader) if leader.has_committed_in_term(&self.common.log) => {
                Some(self.term())
            }
            _ => None,
        }
    }

    /// The highest commit index that this node has heard of.
    pub(crate) fn leader_commit(&self) -> Index {
        match &self.role {
            Role::Follower(follower) => follower.leader_commit.max(self.log().committed()),
            _ => self.log().committed(),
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

    /// The log, with its durable, committed and applied indexes.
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

    /// The time at which this node last heard from the leader or, if it leads, from a quorum.
    pub fn last_contact(&self) -> Option<Time> {
        let CommonState { config, log, last_leader_contact, now, .. } = &self.common;
        match &self.role {
            Role::Leader(leader) => leader.last_quorum_contact(config.id, log.membership(), *now),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => *last_leader_contact,
        }
    }

    fn wake(&mut self) {
        let now = self.common.now;
        if let Some(deadline) = self.common.transfer_deadline
            && deadline <= now
        {
            self.common.transfer_deadline = None;
            self.common.outbox.effects.transfers.push(Err(TransferFailure::TimedOut));
        }
        match &self.role {
            Role::Follower(follower) if follower.election_deadline <= now => self.start_pre_vote(),
            Role::Follower(_) => self.retry_read_index(),
            Role::PreCandidate(campaign) | Role::Candidate(campaign) => {
                if campaign.deadline <= now {
                    self.handle_campaign_timeout();
                }
            }
            Role::Leader(_) => self.handle_leader_timers(),
        }
    }

    /// Checks the term of a message (thesis 3.3), then passes the message to `dispatch`. So
    /// `dispatch` sees only messages of our current term. Pre-votes never change a term, so this
    /// method handles them before the term check.
    fn receive(&mut self, message: Message) {
        let common = &mut self.common;
        let (our_term, their_term) = (common.hard_state.term, message.term);
        if message.to != common.config.id || message.from == common.config.id {
            return common.drop_message(&message, "it is not for us");
        }
        if message.body.side().is_some() {
            return common.drop_message(&message, "it is no part of Raft");
        }
        if term_max(our_term) < their_term {
            // If we adopted such a term, there might be no higher term left for the next election.
            return common.drop_message(&message, "no cluster reaches such a term");
        }
        if let Body::PreVoteReply { removal_position: Some(at), .. } = &message.body {
            self.handle_removal_report(message.from, *at);
        }
        match &message.body {
            Body::PreVote { last } => return self.handle_pre_vote(&message, *last),
            Body::PreVoteReply { granted: true, request_term, .. }
                if *request_term == our_term && their_term <= our_term =>
            {
                return self.handle_pre_vote_grant(message.from, message.id);
            }
            Body::RequestVote { is_transfer: false, .. }
                if our_term < their_term && self.has_recent_leader() =>
            {
                // A node that was cut off must not replace a leader that others still hear from
                // (thesis 4.2.3). So we neither vote nor adopt the candidate's term.
                //
                // The candidate may have been removed from the cluster without knowing it. Only a
                // `PreVoteReply` has a field to report a removal, so we answer with that message,
                // although the request is for a real vote. The candidate reads only that field. It
                // ignores the rest of our reply, because our term is lower than its own.
                self.common.drop_message(&message, "we heard from a leader");
                return self.common.answer_pre_vote(&message, false);
            }
            _ => {}
        }
        if their_term < our_term {
            return self.reject_old_term(&message);
        }
        if our_term < their_term {
            let leader = message.body.is_from_leader().then_some(message.from);
            self.become_follower(their_term, leader, "a higher term");
        }
        self.dispatch(message);
    }

    /// Whether a message of this term is neither outdated nor absurd.
    pub(crate) fn accepts_term(&self, term: Term) -> bool {
        (self.term()..=term_max(self.term())).contains(&term)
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
            Body::Heartbeat { round, commit_up_to, leader_commit } => {
                self.handle_heartbeat(from, id, round, commit_up_to, leader_commit);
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
            Body::Side(_) => unreachable!("dropped before the term check"),
        }
    }

    /// Handles a message from an older term. A request gets a reply with our term, which makes the
    /// sender step down. Any other message is dropped: it says nothing about the current term.
    fn reject_old_term(&mut self, message: &Message) {
        let body = match &message.body {
            Body::RequestVote { .. } => Body::VoteReply { granted: false },
            // Only the term of this answer matters.
            Body::Append { .. } => Body::AppendReply {
                result: AppendResult::Conflict {
                    prev_index: Index::ZERO,
                    hint: LogPosition::ORIGIN,
                },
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
        self.common.dropped_message_count += 1;
        self.common.note_decision(|_| {
            let Message { from, term, body, .. } = message;
            format!("{} from {from}@{term} has an old term -> answer with ours", body.kind())
        });
        self.common.reply(message.from, message.id, body);
    }

    /// Accepts `from` as the leader of our term, because it has sent a message (with this `id`)
    /// that only leaders send. An error means that the message must be dropped, and says why.
    pub(crate) fn accept_leader(&mut self, from: NodeId, id: u64) -> Result<(), &'static str> {
        const OTHER_LEADER: &str = "another node leads this term";
        let is_new = self.common.newest_leader_message_id < id;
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
            self.common.newest_leader_message_id = id;
            self.common.last_leader_contact = Some(self.common.now);
            let deadline = self.common.new_election_deadline();
            if let Role::Follower(follower) = &mut self.role {
                follower.election_deadline = deadline;
            }
        }
        Ok(())
    }

    /// Whether this node heard from a leader so recently that it must not help to elect another.
    /// Always true on a leader, which steps down by itself when it loses its quorum.
    pub(crate) fn has_recent_leader(&self) -> bool {
        let CommonState { last_leader_contact, config, now, .. } = &self.common;
        let has_heard_recently =
            last_leader_contact.is_some_and(|at| *now < at + config.election_timeout_min);
        matches!(self.role, Role::Leader(_)) || has_heard_recently
    }

    /// Becomes a follower of `leader` (or of nobody yet) in `term`, which is our term or a higher
    /// one.
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<NodeId>, why: &str) {
        let old_role_name = self.role_name();
        let common = &mut self.common;
        assert!(common.hard_state.term <= term, "the term must not decrease");
        if common.hard_state.term < term {
            common.set_hard_state(HardState { term, vote: None });
            common.last_leader_contact = None;
        }
        let follower = Follower::new(common, leader);
        let old_role = mem::replace(&mut self.role, Role::Follower(follower));
        let new_role_text = match leader {
            Some(leader) => format!("follower of {leader}"),
            None => String::from("follower"),
        };
        let is_important = old_role_name != RoleName::Follower || leader.is_some();
        self.common.note_decision_with_importance(is_important, |_| {
            format!("{} -> {new_role_text}: {why}", old_role_name.as_str())
        });
        self.end_role(old_role);
        if let (Some(leader), Some(_)) = (leader, self.common.transfer_deadline) {
            self.common.transfer_deadline = None;
            self.common.outbox.effects.transfers.push(Ok(leader));
        }
    }

    /// Ends a role: refuses its waiting reads, and remembers the deadline of a leadership transfer
    /// that has no result yet.
    pub(crate) fn end_role(&mut self, old_role: Role) {
        let refusal = ReadRefusal::NotLeader { leader: self.leader() };
        let common = &mut self.common;
        match old_role {
            Role::Leader(leader) => {
                if let Some(transfer) = leader.transfer.filter(|transfer| transfer.has_caller) {
                    common.transfer_deadline = Some(transfer.deadline);
                }
                leader.reads.refuse_all(common, refusal);
            }
            Role::Follower(follower) => {
                for id in follower.reads.into_unanswered() {
                    common.outbox.effects.reads.push((id, Err(refusal)));
                }
            }
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
    }

    /// Called when the write `id` and all earlier writes are synced. Does everything that was
    /// waiting for these writes.
    fn handle_persisted(&mut self, id: WriteId) {
        let durable_index = self.common.outbox.mark_persisted(id);
        // `durable_index` does not count entries that were truncated after the write was requested;
        // see `Outbox::invalidate_from`.
        self.common.log.set_durable(durable_index);
        self.handle_snapshot_persisted();
        match &self.role {
            Role::Follower(_) => self.acknowledge_appends(),
            Role::PreCandidate(_) => {}
            Role::Candidate(_) => self.count_votes(),
            Role::Leader(_) => self.advance_commit(),
        }
    }

    fn handle_peer_down(&mut self, peer: NodeId) {
        let election_delay =
            self.common.random.duration_between(Duration::ZERO, PEER_DOWN_WAIT_MAX);
        match &mut self.role {
            Role::Follower(follower) if follower.leader == Some(peer) => {
                // The leader no longer counts as recently heard from, until its next message.
                self.common.last_leader_contact = None;
                let early_deadline = self.common.now + election_delay;
                follower.election_deadline = follower.election_deadline.min(early_deadline);
                self.common
                    .note_important_decision(|_| format!("the process of leader {peer} has ended"));
            }
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {}
            // The messages in flight to the peer are lost.
            Role::Leader(leader) => leader.handle_peer_down(peer),
        }
    }
}

/// Each follower of a crashed leader waits a random time up to this limit before it asks for votes.
/// The limit is long enough that followers rarely ask at the same time, and short enough that
/// clients hardly notice the wait.
const PEER_DOWN_WAIT_MAX: Duration = Duration::from_millis(50);

impl CommonState {
    /// Sets term and vote, and requests a disk write if they changed.
    ///
    /// The outbox withholds a reply that grants a vote until the vote is synced. If the term rises,
    /// this method drops all withheld replies, because they belong to an older election.
    pub(crate) fn set_hard_state(&mut self, hard_state: HardState) {
        let before = self.hard_state;
        assert!(before.term <= hard_state.term, "the term must not decrease");
        assert!(
            before.term < hard_state.term || before.vote.is_none() || before == hard_state,
            "voted twice in a term"
        );
        if before.term < hard_state.term {
            self.newest_leader_message_id = 0;
            self.outbox.drop_withheld_messages();
        }
        if before != hard_state {
            self.hard_state = hard_state;
            self.outbox.write_hard_state(hard_state);
        }
    }

    /// A random time at which this node starts an election, unless it hears from a leader first.
    pub(crate) fn new_election_deadline(&mut self) -> Time {
        let mut timeout_min = self.config.election_timeout_min;
        if let (Term(1), Some(at)) = (self.hard_state.term, self.started_at) {
            timeout_min = timeout_min.min(self.config.heartbeat_interval + self.now.since(at));
        }
        self.now.max(self.abstains_until())
            + self.random.duration_between(timeout_min, timeout_min * 2)
    }

    /// Whether this node is the only voter of its newest membership, committed or not.
    ///
    /// Checking the committed membership would be unsafe, because a restarted node does not know
    /// which of its entries are committed. The node could fall back on an old membership in which
    /// it was the only voter, and elect itself although the cluster has grown and has a leader.
    pub(crate) fn is_only_voter(&self) -> bool {
        let membership = self.log.membership();
        !membership.is_joint() && membership.voters().iter().eq([&self.config.id])
    }

    /// Sends a request with a new id, and returns the id.
    pub(crate) fn send_request(&mut self, to: NodeId, body: Body) -> u64 {
        self.last_request_id += 1;
        let message = self.new_message(to, self.last_request_id, body);
        self.outbox.send(message);
        self.last_request_id
    }

    /// Sends an answer now.
    pub(crate) fn reply(&mut self, to: NodeId, id: u64, body: Body) {
        let message = self.new_message(to, id, body);
        self.outbox.send(message);
    }

    /// Sends an answer once the write `write_id` is synced, if the term is still the same then.
    pub(crate) fn reply_after(&mut self, write_id: WriteId, to: NodeId, id: u64, body: Body) {
        let message = self.new_message(to, id, body);
        self.outbox.send_after(write_id, message);
    }

    fn new_message(&self, to: NodeId, id: u64, body: Body) -> Message {
        Message { from: self.config.id, to, term: self.hard_state.term, id, body }
    }

    /// Counts and logs a message that is ignored.
    #[cold]
    pub(crate) fn drop_message(&mut self, message: &Message, why: &str) {
        self.dropped_message_count += 1;
        self.note_decision(|_| {
            format!("{} from {}@{} dropped: {why}", message.body.kind(), message.from, message.term)
        });
    }

    /// Logs a decision, if tracing is on.
    pub(crate) fn note_decision(&mut self, text: impl FnOnce(&CommonState) -> String) {
        self.note_decision_with_importance(false, text);
    }

    /// Logs a decision that operators should see, even if tracing is off.
    pub(crate) fn note_important_decision(&mut self, text: impl FnOnce(&CommonState) -> String) {
        self.note_decision_with_importance(true, text);
    }

    /// Logs a decision, if it is important or tracing is on.
    pub(crate) fn note_decision_with_importance(
        &mut self,
        is_important: bool,
        text: impl FnOnce(&CommonState) -> String,
    ) {
        if is_important || self.is_tracing {
            self.add_note(is_important, text);
        }
    }

    #[cold]
    fn add_note(&mut self, is_important: bool, text: impl FnOnce(&CommonState) -> String) {
        let text = format!("{}@{} {}", self.config.id, self.hard_state.term, text(self));
        self.outbox.effects.decision_notes.push(Note { is_important, text });
    }

    /// The membership in force.
    pub(crate) fn membership(&self) -> &Membership {
        self.log.membership()
    }

    /// The position of our last entry.
    pub(crate) fn last_position(&self) -> LogPosition {
        self.log.last()
    }
}

/// The highest term that a node in `own` term believes.
fn term_max(own: Term) -> Term {
    if own == Term(0) { FIRST_TERM_MAX } else { Term(own.0.saturating_add(TERM_JUMP_MAX)) }
}
