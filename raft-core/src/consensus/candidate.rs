//! Elections (thesis 3.4, 3.6.1) with pre-vote (thesis 9.6): a node first asks whether it could
//! win, without raising any term, and only then asks for votes. "Thesis" is Ongaro's Raft
//! dissertation; the numbered pitfalls are listed in `docs/raft.md`.

use std::collections::BTreeMap;
use std::mem;

use super::follower::Follower;
use super::leader::Leader;
use super::quorum::{self, VoteResult};
use super::raft::{CommonState, Raft, Role};
use crate::message::{Body, Message};
use crate::types::{HardState, LogPosition, NodeId, Time};

/// The state that only a candidate or pre-candidate has.
#[derive(Debug)]
pub(crate) struct Campaign {
    /// The time at which this campaign times out.
    pub(crate) deadline: Time,
    /// For each voter that has answered, whether it granted its vote. Our own vote is not included.
    votes: BTreeMap<NodeId, bool>,
    /// The id of the first request of this campaign. Answers to earlier requests must not count.
    /// Example: this node asks for a vote, crashes, and loses its unsynced log entries. The vote
    /// arrives after the restart, but the voter granted it for a log that this node no longer has.
    first_request_id: u64,
}

impl Campaign {
    fn new(common: &mut CommonState) -> Campaign {
        Campaign {
            deadline: common.new_election_deadline(),
            votes: BTreeMap::new(),
            first_request_id: common.last_request_id + 1,
        }
    }

    /// Whether this campaign has sent the request `id`.
    fn has_sent_request(&self, common: &CommonState, id: u64) -> bool {
        (self.first_request_id..=common.last_request_id).contains(&id)
    }

    /// The result so far, with our own vote.
    fn vote_result(&self, common: &CommonState) -> VoteResult {
        quorum::vote_result(common.membership(), |id| {
            if id == common.config.id { Some(true) } else { self.votes.get(&id).copied() }
        })
    }
}

impl Raft {
    /// Asks whether an election could be won. Changes neither term nor vote (pitfall 18).
    pub(crate) fn start_pre_vote(&mut self) {
        let common = &mut self.common;
        if !common.may_campaign() || common.snapshots.is_installing() || common.is_vote_unsynced() {
            // Do not campaign now, for one of three reasons:
            // - A non-voter should not lead. It still sends pre-votes, because the answers say whether
            //   it has been removed from the cluster.
            // - A node must not lead while a snapshot replaces its log.
            // - If our vote is not synced yet, the candidate we voted for may still win.
            let deadline = common.new_election_deadline();
            if !common.may_campaign() && !common.is_removed() {
                let last = common.last_position();
                common.ask_voters(|_| true, || Body::PreVote { last });
                if let Some(leader) = self.leader() {
                    let term = self.common.hard_state.term;
                    let why = format!("no message from {leader}");
                    return self.become_follower(term, None, &why);
                }
            }
            match &mut self.role {
                Role::Follower(follower) => follower.election_deadline = deadline,
                Role::PreCandidate(campaign) | Role::Candidate(campaign) => {
                    campaign.deadline = deadline;
                }
                Role::Leader(_) => {}
            }
            return;
        }
        let old_leader = self.leader();
        let campaign = Campaign::new(&mut self.common);
        let old_role = mem::replace(&mut self.role, Role::PreCandidate(campaign));
        // Without a majority, the pre-vote repeats indefinitely. Only the first attempt is reported
        // to operators.
        let is_first_attempt = !matches!(old_role, Role::PreCandidate(_));
        let common = &mut self.common;
        common.note_decision_with_importance(is_first_attempt, |c| match old_leader {
            Some(leader) => {
                format!("no message from {leader} -> pre-vote? last {}", c.last_position())
            }
            None => format!("no leader known -> pre-vote? last {}", c.last_position()),
        });
        let last = common.last_position();
        common.ask_voters(|_| true, || Body::PreVote { last });
        self.end_role(old_role);
        self.count_pre_votes();
    }

    /// Handles the timeout of a campaign, normally by starting over with a pre-vote.
    ///
    /// In two cases, a candidate stays in its term and asks the silent voters again: no voter has
    /// refused, or the candidate's own vote is not synced yet. The election may then just be slow,
    /// because answers were lost or disks are still syncing votes. A new term would only give the
    /// disks more votes to write.
    pub(crate) fn handle_campaign_timeout(&mut self) {
        let Raft { common, role } = self;
        if let Role::Candidate(campaign) = role
            && (!common.outbox.is_hard_state_durable()
                || campaign.votes.values().all(|granted| *granted))
        {
            campaign.deadline = common.new_election_deadline();
            common.note_decision(|_| String::from("no refusal, but too few votes -> ask again"));
            let last = common.last_position();
            // The retry is an ordinary election, even if a leadership transfer started the
            // campaign.
            let make_body = || Body::RequestVote { last, is_transfer: false };
            return common.ask_voters(|voter| !campaign.votes.contains_key(&voter), make_body);
        }
        self.start_pre_vote();
    }

    /// Answers whether the sender could get our vote. The answer is not a promise, and changes
    /// neither term nor vote. `last` is the position of the sender's last log entry.
    pub(crate) fn handle_pre_vote(&mut self, message: &Message, last: LogPosition) {
        let term = self.common.hard_state.term;
        if let Role::Follower(Follower { leader: Some(leader), election_deadline, .. }) = self.role
            && leader == message.from
            && message.term == term
        {
            // The request comes from our leader. A leader asks for pre-votes only after it has
            // stepped down, so we no longer have a leader.
            self.become_follower(term, None, "the leader asks for pre-votes");
            self.common.last_leader_contact = None;
            // `become_follower` has restarted the election timer. Restore the old deadline, so that
            // the request does not delay our own campaign: we might be the only node that can win.
            if let Role::Follower(follower) = &mut self.role {
                follower.election_deadline = election_deadline;
            }
        }
        let has_recent_leader = self.has_recent_leader();
        let common = &mut self.common;
        // The sender would campaign in the term `message.term + 1`, which must be higher than ours.
        let is_new_term = common.hard_state.term <= message.term;
        let is_vote_unsynced = common.is_vote_unsynced();
        let granted = is_new_term
            && !has_recent_leader
            && !is_vote_unsynced
            && common.last_position() <= last;
        common.note_decision(|c| {
            let Message { from, term, .. } = message;
            let answer = match (granted, has_recent_leader, is_new_term) {
                (true, ..) => "yes",
                (_, true, _) => "no, we heard from a leader",
                (_, _, false) => "no, its term is old",
                _ if is_vote_unsynced => "no, our last vote is not synced yet",
                _ => "no, its log is behind",
            };
            format!(
                "pre-vote? from {from}@{term} last {last}, ours {} -> {answer}",
                c.last_position()
            )
        });
        let is_learner = common.membership().learners().contains_key(&common.config.id);
        if is_learner && !has_recent_leader && last < common.last_position() {
            common.blocking_position = Some(common.last_position());
        }
        common.answer_pre_vote(message, granted);
    }

    /// Counts a granted pre-vote.
    pub(crate) fn handle_pre_vote_grant(&mut self, from: NodeId, id: u64) {
        // A late grant must not affect a leader, a follower or a candidate (pitfall 20).
        if let Role::PreCandidate(campaign) = &mut self.role
            && campaign.has_sent_request(&self.common, id)
        {
            campaign.votes.insert(from, true);
            self.count_pre_votes();
        }
    }

    fn count_pre_votes(&mut self) {
        if let Role::PreCandidate(campaign) = &self.role
            && campaign.vote_result(&self.common) == VoteResult::Won
            && !self.common.stands_aside
        {
            self.start_election(false);
        }
    }

    /// Starts a new term and asks for votes; `is_transfer` is set if the leader asked for this
    /// election. The requests are sent before our own vote is durable, but this node becomes leader
    /// only after that vote is synced.
    pub(crate) fn start_election(&mut self, is_transfer: bool) {
        let common = &mut self.common;
        assert!(common.may_campaign(), "this node is not allowed to campaign");
        let hard_state =
            HardState { term: common.hard_state.term.next(), vote: Some(common.config.id) };
        common.set_hard_state(hard_state);
        common.last_leader_contact = None;
        let campaign = Campaign::new(common);
        let old_role = mem::replace(&mut self.role, Role::Candidate(campaign));
        let common = &mut self.common;
        common.note_important_decision(|c| {
            let transfer_note = if is_transfer { ", asked by the leader" } else { "" };
            format!("campaigns, last {}{transfer_note}", c.last_position())
        });
        let last = common.last_position();
        common.ask_voters(|_| true, || Body::RequestVote { last, is_transfer });
        self.end_role(old_role);
        self.count_votes();
    }

    /// Handles a request for our vote in the current term.
    pub(crate) fn handle_vote_request(&mut self, from: NodeId, id: u64, last: LogPosition) {
        let has_leader = self.leader().is_some();
        let common = &mut self.common;
        let HardState { term, vote } = common.hard_state;
        // We vote only once per term, and never for a candidate whose log is behind ours (thesis
        // 3.6.1). Together these rules keep every committed entry in the log of each later leader.
        // The comparison also counts our entries that are not synced yet.
        let can_vote = vote.is_none_or(|voted_for| voted_for == from) && !has_leader;
        let granted = can_vote && common.last_position() <= last;
        common.note_decision(|c| {
            let answer = match (granted, can_vote) {
                (true, _) => String::from("granted"),
                (false, true) => String::from("no, its log is behind"),
                (false, false) => match vote.filter(|voted| *voted != from) {
                    Some(voted) => format!("no, voted for {voted}"),
                    None => String::from("no, the term has a leader"),
                },
            };
            format!("vote? from {from} last {last}, ours {} -> {answer}", c.last_position())
        });
        if !granted {
            return common.reply(from, id, Body::VoteReply { granted });
        }
        common.set_hard_state(HardState { term, vote: Some(from) });
        common.reply_after(
            common.outbox.hard_state_write_id(),
            from,
            id,
            Body::VoteReply { granted },
        );
        let deadline = common.new_election_deadline();
        if let Role::Follower(follower) = &mut self.role {
            follower.election_deadline = deadline;
        }
    }

    /// Handles the answer to our request for a vote in this term.
    pub(crate) fn handle_vote_reply(&mut self, from: NodeId, id: u64, granted: bool) {
        if let Role::Candidate(campaign) = &mut self.role
            && campaign.has_sent_request(&self.common, id)
        {
            // Once a voter has granted its vote, a duplicated or late refusal does not cancel it.
            let vote = campaign.votes.entry(from).or_insert(granted);
            *vote |= granted;
            self.count_votes();
        }
    }

    /// Becomes leader if a quorum voted for this node and its own vote is durable (pitfall 32).
    pub(crate) fn count_votes(&mut self) {
        let Raft { common, role: Role::Candidate(campaign) } = self else { return };
        if !common.outbox.is_hard_state_durable() || campaign.vote_result(common) != VoteResult::Won
        {
            return;
        }
        let voters: Vec<String> =
            campaign.votes.iter().filter(|(_, yes)| **yes).map(|(id, _)| id.to_string()).collect();
        common.note_important_decision(|c| {
            let elected_by =
                if voters.is_empty() { String::from("itself") } else { voters.join(" ") };
            format!("leads, elected by {elected_by}, last {}", c.last_position())
        });
        let leader = Leader::new(common);
        let old_role = mem::replace(&mut self.role, Role::Leader(leader));
        self.end_role(old_role);
        self.handle_leader_timers();
    }
}

impl CommonState {
    /// Whether this node has voted in this term, and the vote still waits for the disk.
    fn is_vote_unsynced(&self) -> bool {
        self.hard_state.vote.is_some() && !self.outbox.is_hard_state_durable()
    }

    /// Answers `request` with a `PreVoteReply`. `request` is a pre-vote, or a real vote request
    /// that this node ignores because it has a leader. If the sender has been removed from the
    /// cluster, the reply says so.
    pub(crate) fn answer_pre_vote(&mut self, request: &Message, granted: bool) {
        let Message { from, id, term, .. } = *request;
        let removal_position = self.removal_position(from);
        self.reply(from, id, Body::PreVoteReply { granted, request_term: term, removal_position });
    }

    /// Sends a request to each other voter for which `should_ask` returns true. During a membership
    /// change, this includes the voters of the old (outgoing) membership.
    fn ask_voters(&mut self, should_ask: impl Fn(NodeId) -> bool, make_body: impl Fn() -> Body) {
        let membership = self.membership();
        let voters: Vec<NodeId> =
            membership.voters().union(membership.outgoing()).copied().collect();
        for voter in voters {
            if voter != self.config.id && should_ask(voter) {
                self.send_request(voter, make_body());
            }
        }
    }
}
