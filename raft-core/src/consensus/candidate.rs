//! Elections (thesis 3.4, 3.6.1) with pre-vote (thesis 9.6): a node first asks whether it could
//! win, without disturbing anybody, and only then asks for votes. "Thesis" is Ongaro's Raft
//! dissertation; the numbered pitfalls are listed in `docs/raft.md`.

use std::collections::BTreeMap;
use std::mem;

use super::follower::Follower;
use super::leader::Leader;
use super::quorum::{self, VoteResult};
use super::raft::{Common, Raft, Role};
use crate::message::{Body, Message};
use crate::types::{HardState, LogPosition, NodeId, Time};

/// The state that only a candidate or pre-candidate has.
#[derive(Debug)]
pub(crate) struct Campaign {
    /// When to give up and start again.
    pub(crate) deadline: Time,
    /// The answers so far, without our own vote.
    votes: BTreeMap<NodeId, bool>,
    /// The id of the first request of this campaign. Answers to earlier requests are ignored. Such
    /// a request might date from before a crash, and the voter might have granted it because of log
    /// entries that this node has since lost.
    first_request_id: u64,
}

impl Campaign {
    fn new(common: &mut Common) -> Campaign {
        Campaign {
            deadline: common.new_election_deadline(),
            votes: BTreeMap::new(),
            first_request_id: common.message_id + 1,
        }
    }

    /// Whether this campaign has sent the request `id`.
    fn has_asked(&self, common: &Common, id: u64) -> bool {
        (self.first_request_id..=common.message_id).contains(&id)
    }

    /// The result so far, with our own vote.
    fn vote_result(&self, common: &Common) -> VoteResult {
        quorum::vote_result(common.membership(), |id| {
            if id == common.config.id { Some(true) } else { self.votes.get(&id).copied() }
        })
    }
}

impl Raft {
    /// Asks whether an election could be won. Changes neither term nor vote (pitfall 18).
    pub(crate) fn start_pre_vote(&mut self) {
        let common = &mut self.common;
        if !common.may_campaign() || common.snapshots.installing() || common.is_vote_unsynced() {
            // Do not campaign now. A node must not lead while a snapshot replaces its log. If our
            // vote is not synced yet, the candidate we voted for may still win. A non-voter cannot
            // win: it sends pre-votes only to learn whether it is still a member.
            let deadline = common.new_election_deadline();
            if !common.may_campaign() && !common.is_removed() {
                let last = common.last();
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
        let before = mem::replace(&mut self.role, Role::PreCandidate(campaign));
        // Without a majority, the pre-vote repeats indefinitely. Only the first attempt is reported
        // to operators.
        let is_first = !matches!(before, Role::PreCandidate(_));
        let common = &mut self.common;
        common.note_if_important(is_first, |c| match old_leader {
            Some(leader) => format!("no message from {leader} -> pre-vote? last {}", c.last()),
            None => format!("no leader known -> pre-vote? last {}", c.last()),
        });
        let last = common.last();
        common.ask_voters(|_| true, || Body::PreVote { last });
        self.end_role(before);
        self.count_pre_votes();
    }

    /// Handles the timeout of a campaign, normally by starting over with a pre-vote. But a
    /// candidate that nobody has refused, or whose own vote is not synced yet, asks again in the
    /// current term. The missing answers may be lost, or wait for slow disks, and a new term would
    /// only give these disks another vote to write.
    pub(crate) fn campaign_timed_out(&mut self) {
        let Raft { common, role } = self;
        if let Role::Candidate(campaign) = role
            && (!common.out.hard_state_durable() || campaign.votes.values().all(|granted| *granted))
        {
            campaign.deadline = common.new_election_deadline();
            common.note(|_| String::from("no refusal, but too few votes -> ask again"));
            let last = common.last();
            // The retry is an ordinary election, even if a leadership transfer started the
            // campaign.
            let body = || Body::RequestVote { last, transfer: false };
            return common.ask_voters(|voter| !campaign.votes.contains_key(&voter), body);
        }
        self.start_pre_vote();
    }

    /// Answers whether the sender could get our vote. This is no promise, and changes neither term
    /// nor vote.
    pub(crate) fn handle_pre_vote(&mut self, message: &Message, last: LogPosition) {
        let term = self.common.hard_state.term;
        if let Role::Follower(Follower { leader: Some(leader), election_deadline, .. }) = self.role
            && leader == message.from
            && message.term == term
        {
            // The leader of a term asks for pre-votes only after it has stepped down.
            self.become_follower(term, None, "the leader asks for pre-votes");
            self.common.leader_contact = None;
            // This node might be the only one that can win. Keep the old election deadline, so that
            // this node campaigns no later than if the leader had simply gone silent.
            if let Role::Follower(follower) = &mut self.role {
                follower.election_deadline = election_deadline;
            }
        }
        let hears_leader = self.has_recent_leader();
        let common = &mut self.common;
        // The election would be for the term after the sender's, which must be new to us.
        let is_new_term = common.hard_state.term <= message.term;
        let is_voting = common.is_vote_unsynced();
        let granted = is_new_term && !hears_leader && !is_voting && common.last() <= last;
        common.note(|c| {
            let Message { from, term, .. } = message;
            let answer = match (granted, hears_leader, is_new_term) {
                (true, ..) => "yes",
                (_, true, _) => "no, we heard from a leader",
                (_, _, false) => "no, its term is old",
                _ if is_voting => "no, our last vote is not synced yet",
                _ => "no, its log is behind",
            };
            format!("pre-vote? from {from}@{term} last {last}, ours {} -> {answer}", c.last())
        });
        common.answer_pre_vote(message, granted);
    }

    /// Counts a granted pre-vote.
    pub(crate) fn handle_pre_vote_grant(&mut self, from: NodeId, id: u64) {
        // A late grant must not affect a leader, a follower or a candidate (pitfall 20).
        if let Role::PreCandidate(campaign) = &mut self.role
            && campaign.has_asked(&self.common, id)
        {
            campaign.votes.insert(from, true);
            self.count_pre_votes();
        }
    }

    fn count_pre_votes(&mut self) {
        if let Role::PreCandidate(campaign) = &self.role
            && campaign.vote_result(&self.common) == VoteResult::Won
        {
            self.start_election(false);
        }
    }

    /// Starts a new term and asks for votes; `transfer` is set if the leader asked for this
    /// election. The requests are sent before our own vote is durable, but this node becomes leader
    /// only after that vote is synced.
    pub(crate) fn start_election(&mut self, transfer: bool) {
        let common = &mut self.common;
        assert!(common.may_campaign(), "this node is not allowed to campaign");
        let hard_state =
            HardState { term: common.hard_state.term.next(), vote: Some(common.config.id) };
        common.set_hard_state(hard_state);
        common.leader_contact = None;
        let campaign = Campaign::new(common);
        let before = mem::replace(&mut self.role, Role::Candidate(campaign));
        let common = &mut self.common;
        common.note_important(|c| {
            let asked = if transfer { ", asked by the leader" } else { "" };
            format!("campaigns, last {}{asked}", c.last())
        });
        let last = common.last();
        common.ask_voters(|_| true, || Body::RequestVote { last, transfer });
        self.end_role(before);
        self.count_votes();
    }

    /// Handles a request for our vote in the current term.
    pub(crate) fn handle_vote_request(&mut self, from: NodeId, id: u64, last: LogPosition) {
        let has_leader = self.leader().is_some();
        let common = &mut self.common;
        let HardState { term, vote } = common.hard_state;
        // One vote per term, and none for a log behind ours (thesis 3.6.1): together these rules
        // keep every committed entry in the log of each later leader. Our log includes entries not
        // synced yet.
        let can_vote = vote.is_none_or(|voted| voted == from) && !has_leader;
        let granted = can_vote && common.last() <= last;
        common.note(|c| {
            let answer = match (granted, can_vote) {
                (true, _) => String::from("granted"),
                (false, true) => String::from("no, its log is behind"),
                (false, false) => match vote.filter(|voted| *voted != from) {
                    Some(voted) => format!("no, voted for {voted}"),
                    None => String::from("no, the term has a leader"),
                },
            };
            format!("vote? from {from} last {last}, ours {} -> {answer}", c.last())
        });
        if !granted {
            return common.reply(from, id, Body::VoteReply { granted });
        }
        common.set_hard_state(HardState { term, vote: Some(from) });
        common.reply_after(common.out.hard_state_write(), from, id, Body::VoteReply { granted });
        let deadline = common.new_election_deadline();
        if let Role::Follower(follower) = &mut self.role {
            follower.election_deadline = deadline;
        }
    }

    /// Handles the answer to our request for a vote in this term.
    pub(crate) fn handle_vote_reply(&mut self, from: NodeId, id: u64, granted: bool) {
        if let Role::Candidate(campaign) = &mut self.role
            && campaign.has_asked(&self.common, id)
        {
            // A duplicated or late answer never cancels a vote.
            let vote = campaign.votes.entry(from).or_insert(granted);
            *vote |= granted;
            self.count_votes();
        }
    }

    /// Becomes leader if a quorum voted for this node and its own vote is durable (pitfall 32).
    pub(crate) fn count_votes(&mut self) {
        let Raft { common, role: Role::Candidate(campaign) } = self else { return };
        if !common.out.hard_state_durable() || campaign.vote_result(common) != VoteResult::Won {
            return;
        }
        let voters: Vec<String> =
            campaign.votes.iter().filter(|(_, yes)| **yes).map(|(id, _)| id.to_string()).collect();
        common.note_important(|c| {
            let by = if voters.is_empty() { String::from("itself") } else { voters.join(" ") };
            format!("leads, elected by {by}, last {}", c.last())
        });
        let leader = Leader::new(common);
        let before = mem::replace(&mut self.role, Role::Leader(leader));
        self.end_role(before);
        self.wake_leader();
    }
}

impl Common {
    /// Whether this node has voted in this term, and the vote still waits for the disk.
    fn is_vote_unsynced(&self) -> bool {
        self.hard_state.vote.is_some() && !self.out.hard_state_durable()
    }

    /// Answers a pre-vote. Also answers a vote request that is ignored because there is a leader.
    /// If the sender is no longer a member, the answer says so.
    pub(crate) fn answer_pre_vote(&mut self, request: &Message, granted: bool) {
        let Message { from, id, term, .. } = *request;
        let removed = self.removal_position(from);
        self.reply(from, id, Body::PreVoteReply { granted, request_term: term, removed });
    }

    /// Sends a request to each other voter for which `is_asked` returns true. During a membership
    /// change, this includes the voters of the outgoing membership.
    fn ask_voters(&mut self, is_asked: impl Fn(NodeId) -> bool, body: impl Fn() -> Body) {
        let membership = self.membership();
        let voters: Vec<NodeId> =
            membership.voters().union(membership.outgoing()).copied().collect();
        for voter in voters {
            if voter != self.config.id && is_asked(voter) {
                self.request(voter, body());
            }
        }
    }
}
