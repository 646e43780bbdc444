//! Linearizable reads without log entries (Raft thesis 6.4). The leader notes its commit index as
//! the *read index*, and proves by a round of heartbeats that it still leads. The read is answered
//! once the log is applied up to the read index.
//!
//! Reads are batched: a round confirms the reads that were waiting when its heartbeats were *sent*,
//! never reads that arrive later. A follower batches its reads too: it asks the leader for one read
//! index for all waiting reads, and then answers them from its own state. Rounds overlap, and so do
//! requests, so that a read waits for one round trip. No clock decides whether a read is confirmed.

use std::collections::VecDeque;

use super::event::ReadRefusal;
use super::leader::Leader;
use super::quorum::{self, VoteResult};
use super::raft::{CommonState, Raft, Role};
use crate::config::Config;
use crate::message::Body;
use crate::types::{Index, NodeId, ReadId, Time};

/// With this many unanswered rounds or requests, new reads wait for an answer or for a timer.
const IN_FLIGHT_MAX: usize = 32;

/// A read that waits for a read index: either a local read, or a follower's request.
#[derive(Debug)]
enum PendingRead {
    Local(ReadId),
    Follower { follower_id: NodeId, request_id: u64 },
}

/// The reads on a leader.
#[derive(Debug, Default)]
pub(crate) struct LeaderReads {
    /// Reads that wait for the next round.
    waiting: Vec<PendingRead>,
    /// Rounds that are not confirmed yet, oldest first.
    rounds: VecDeque<ReadRound>,
    /// The number of reads in `waiting` and `rounds` together.
    count: usize,
}

#[derive(Debug)]
struct ReadRound {
    /// The number of the heartbeat round that confirms these reads; any later round does so too.
    number: u64,
    /// The leader's commit index at the time it sent the round.
    read_index: Index,
    reads: Vec<PendingRead>,
}

/// The reads on a follower.
#[derive(Debug, Default)]
pub(crate) struct FollowerReads {
    /// Reads that wait for the next request to the leader.
    waiting: Vec<ReadId>,
    /// The requests that the leader has not answered yet, oldest first.
    in_flight: VecDeque<ReadIndexRequest>,
    /// The message id of the newest request or retry, and when it was sent.
    newest_id: u64,
    sent_at: Time,
    /// The highest read index from this leader. Its log is committed that far.
    pub(crate) highest_index: Index,
}

#[derive(Debug)]
struct ReadIndexRequest {
    /// The reads were waiting when this message was sent. So an answer to it confirms them, and so
    /// does an answer to any later request.
    id: u64,
    reads: Vec<ReadId>,
}

impl LeaderReads {
    /// Refuses all waiting reads, because this node no longer leads.
    pub(crate) fn refuse_all(self, common: &mut CommonState, refusal: ReadRefusal) {
        let reads_in_rounds = self.rounds.into_iter().flat_map(|round| round.reads);
        for read in reads_in_rounds.chain(self.waiting) {
            match read {
                PendingRead::Local(id) => common.outbox.effects.reads.push((id, Err(refusal))),
                PendingRead::Follower { follower_id, request_id } => {
                    common.reply(follower_id, request_id, Body::ReadIndexReply { index: None });
                }
            }
        }
    }
}

impl Leader {
    /// Starts a round for the waiting reads, unless too many are in progress.
    pub(crate) fn start_read_round(&mut self, common: &mut CommonState) {
        if self.reads.waiting.is_empty()
            || IN_FLIGHT_MAX <= self.reads.rounds.len()
            || !self.has_committed_in_term(&common.log)
        {
            return;
        }
        self.add_reads_to_next_round(common);
        self.send_heartbeats(common);
        // If this node is the only voter, the round is confirmed already.
        self.confirm_reads(common);
    }

    /// Assigns the waiting reads to the heartbeat round that is sent next.
    pub(crate) fn add_reads_to_next_round(&mut self, common: &CommonState) {
        // Until an entry of our own term is committed, our commit index may be too low to serve as
        // a read index (pitfall 53 in `docs/raft.md`).
        if !self.reads.waiting.is_empty() && self.has_committed_in_term(&common.log) {
            self.reads.rounds.push_back(ReadRound {
                number: self.heartbeat_round + 1,
                read_index: common.log.committed(),
                reads: std::mem::take(&mut self.reads.waiting),
            });
        }
    }

    /// Answers the reads of every round that a quorum has confirmed.
    pub(crate) fn confirm_reads(&mut self, common: &mut CommonState) {
        if self.reads.rounds.is_empty() {
            return;
        }
        let me = common.config.id;
        let confirmed_round = quorum::highest_reached(common.membership(), |id| {
            if id == me {
                return self.heartbeat_round;
            }
            self.progress.get(&id).map_or(0, |progress| progress.answered_round)
        });
        let Some(confirmed_round) = confirmed_round else { return };
        while let Some(round) = self.reads.rounds.front()
            && round.number <= confirmed_round
            && let Some(round) = self.reads.rounds.pop_front()
        {
            self.reads.count -= round.reads.len();
            let ReadRound { number, read_index, reads } = round;
            common.note_decision(|_| {
                format!(
                    "round {number} confirms leadership -> {} reads at {read_index}",
                    reads.len()
                )
            });
            for read in reads {
                match read {
                    PendingRead::Local(id) => {
                        common.outbox.effects.reads.push((id, Ok(read_index)))
                    }
                    PendingRead::Follower { follower_id, request_id } => {
                        common.reply(
                            follower_id,
                            request_id,
                            Body::ReadIndexReply { index: Some(read_index) },
                        );
                    }
                }
            }
        }
    }
}

impl FollowerReads {
    /// The time at which the follower repeats an unanswered request for a read index.
    pub(crate) fn retry_deadline(&self, config: &Config) -> Time {
        if self.in_flight.is_empty() {
            Time::NEVER
        } else {
            self.sent_at + config.heartbeat_interval * 2
        }
    }

    /// All reads that are not answered yet.
    pub(crate) fn into_unanswered(self) -> impl Iterator<Item = ReadId> {
        self.in_flight.into_iter().flat_map(|in_flight| in_flight.reads).chain(self.waiting)
    }

    fn count(&self) -> usize {
        self.waiting.len() + self.in_flight.iter().map(|it| it.reads.len()).sum::<usize>()
    }

    fn send_request(&mut self, common: &mut CommonState, leader: NodeId) -> u64 {
        self.newest_id = common.send_request(leader, Body::ReadIndex);
        self.sent_at = common.now;
        self.newest_id
    }

    /// Takes the reads that were waiting when the request `id` was sent. For later reads, its answer
    /// may miss writes that finished before they began (pitfall 54 in `docs/raft.md`).
    fn take_answered(&mut self, id: u64) -> Vec<ReadId> {
        // A higher id than ours was used before a restart.
        let count = self.in_flight.partition_point(|it| (it.id..=self.newest_id).contains(&id));
        self.in_flight.drain(..count).flat_map(|it| it.reads).collect()
    }
}

impl super::follower::Follower {
    /// Asks the leader for a read index for all waiting reads, unless too many requests are in progress.
    pub(crate) fn request_read_index(&mut self, common: &mut CommonState) {
        let Some(leader) = self.leader else { return };
        if self.reads.waiting.is_empty() || IN_FLIGHT_MAX <= self.reads.in_flight.len() {
            return;
        }
        let reads = std::mem::take(&mut self.reads.waiting);
        let id = self.reads.send_request(common, leader);
        common.note_decision(|_| format!("-> {leader} read index? for {} reads", reads.len()));
        self.reads.in_flight.push_back(ReadIndexRequest { id, reads });
    }
}

impl Raft {
    /// Whether a round of heartbeats for reads, or a request for a read index, is in progress.
    pub fn is_confirming_reads(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => !leader.reads.rounds.is_empty(),
            Role::Follower(follower) => !follower.reads.in_flight.is_empty(),
            Role::PreCandidate(_) | Role::Candidate(_) => false,
        }
    }

    /// Handles a client's read.
    pub(crate) fn handle_read(&mut self, id: ReadId) {
        let refusal = match (&mut self.role, self.common.config.reads_max) {
            (Role::Leader(leader), reads_max) if leader.reads.count < reads_max => {
                leader.reads.waiting.push(PendingRead::Local(id));
                leader.reads.count += 1;
                return;
            }
            (Role::Follower(follower), reads_max) => match follower.leader {
                Some(_) if follower.reads.count() < reads_max => {
                    return follower.reads.waiting.push(id);
                }
                Some(_) => ReadRefusal::Busy,
                None => ReadRefusal::NotLeader { leader: None },
            },
            (Role::Leader(_), _) => ReadRefusal::Busy,
            (Role::PreCandidate(_) | Role::Candidate(_), _) => {
                ReadRefusal::NotLeader { leader: None }
            }
        };
        self.common.outbox.effects.reads.push((id, Err(refusal)));
    }

    /// Handles a follower's request for a read index.
    pub(crate) fn handle_read_index(&mut self, from: NodeId, request_id: u64) {
        // A node that was removed gets no more entries, so it could never apply the log up to the
        // read index. Its request is therefore refused.
        let is_member = self.common.membership().contains(from);
        // The sender was in our term after its reads had begun, and we still are. If the two of us
        // are a quorum, no later term had a leader by then. That says nothing about other reads.
        let me = self.common.config.id;
        let is_in_term = |id| Some(id == me || id == from);
        let is_confirmed =
            quorum::vote_result(self.common.membership(), is_in_term) == VoteResult::Won;
        match &mut self.role {
            Role::Leader(leader)
                if is_member && is_confirmed && leader.has_committed_in_term(&self.common.log) =>
            {
                let index = Some(self.common.log.committed());
                self.common.reply(from, request_id, Body::ReadIndexReply { index });
            }
            Role::Leader(leader)
                if is_member && leader.reads.count < self.common.config.reads_max =>
            {
                leader.reads.waiting.push(PendingRead::Follower { follower_id: from, request_id });
                leader.reads.count += 1;
            }
            _ => self.common.reply(from, request_id, Body::ReadIndexReply { index: None }),
        }
    }

    /// Handles the leader's answer: our reads can be answered once `index` is applied.
    pub(crate) fn handle_read_index_reply(&mut self, request_id: u64, index: Option<Index>) {
        let Raft { common, role: Role::Follower(follower) } = self else { return };
        let reads = follower.reads.take_answered(request_id);
        if reads.is_empty() {
            return;
        }
        // Otherwise the reads would wait for the leader's next append or heartbeat.
        if let Some(index) = index {
            follower.reads.highest_index = follower.reads.highest_index.max(index);
            common.log.commit(index.min(follower.matching_index));
        }
        let result = index.ok_or(ReadRefusal::NotLeader { leader: follower.leader });
        common.note_decision(|_| match index {
            Some(index) => format!("{} reads wait for index {index}", reads.len()),
            None => format!("{} reads refused by the leader", reads.len()),
        });
        common.outbox.effects.reads.extend(reads.into_iter().map(|id| (id, result)));
    }

    /// Asks again if the newest request was not answered in time. One retry stands for all requests.
    pub(crate) fn retry_read_index(&mut self) {
        let Raft { common, role: Role::Follower(follower) } = self else { return };
        if let Some(leader) = follower.leader
            && follower.reads.retry_deadline(&common.config) <= common.now
        {
            follower.reads.send_request(common, leader);
        }
    }
}
