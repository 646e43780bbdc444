//! The rules that are checked when a replica receives or sends a message.

use raft_core::consensus::Raft;
use raft_core::consensus::event::RoleName;
use raft_core::message::{AppendResult, Body, Message};
use raft_core::types::{NodeId, Term, Time};

use super::{ClusterRules, DiskRecord, TERM_JUMP_MAX};
use crate::app::App;
use crate::checkers::invariants::durability;
use crate::checkers::invariants::process::{self, IgnoredBecause, ReplicaState};
use crate::observers::View;
use crate::plan::Machine;
use crate::rules::{CheckResult, Rule, ensure};

/// Requests for votes or pre-votes.
#[derive(Debug, Default)]
pub(super) struct Campaign {
    /// The term of the requests, and whether they ask for real votes.
    kind: (Term, bool),
    /// The nodes that were asked.
    asked_nodes: Vec<NodeId>,
    /// The first and the last request id.
    ids: (u64, u64),
}

impl Campaign {
    fn record_request(&mut self, Message { to, term, id, body, .. }: &Message) {
        let is_vote = matches!(body, Body::RequestVote { .. });
        // All vote requests of a term belong to one campaign. Pre-vote requests belong to the same
        // campaign only if their ids are consecutive.
        let is_new_pre_vote = !is_vote && *id != self.ids.1 + 1;
        if self.kind != (*term, is_vote) || is_new_pre_vote {
            *self = Campaign { kind: (*term, is_vote), asked_nodes: Vec::new(), ids: (*id, *id) };
        }
        self.asked_nodes.push(*to);
        self.ids.1 = *id;
    }

    fn contains_request(&self, id: u64) -> bool {
        !self.asked_nodes.is_empty() && self.ids.0 <= id && id <= self.ids.1
    }
}

/// A message that must not change the replica (I17).
#[derive(Debug)]
pub(super) struct IgnoredMessage {
    description: String,
    because: IgnoredBecause,
    /// The replica before it processed the message.
    before: ReplicaState,
}

impl<A: App> ClusterRules<A> {
    /// Called before the replica processes a message. Checks that some node of the cluster has
    /// reached the message's term (I17). If the message must be ignored, saves the state for
    /// `after_message`.
    pub(super) fn before_message(
        &mut self,
        machine: Machine,
        message: &Message,
        raft: &Raft,
        pending: (usize, usize),
    ) -> CheckResult {
        let Message { from, term, id, body, .. } = message;
        let is_term_absurd = self.highest_term.0 + TERM_JUMP_MAX < term.0;
        if !is_term_absurd {
            process::check_known_term(machine, *term, self.highest_term)?;
        }
        let Some(process) = &mut self.processes[machine] else { return Ok(()) };
        if body.is_from_leader() && *term == raft.term() {
            if (*term, *id) < process.newest_from_leader {
                process.contact_before_late_message = Some(raft.contact());
            } else if raft.leader().is_none_or(|leader| leader == *from) {
                process.newest_from_leader = (*term, *id);
            }
        }
        // A pre-vote or its answer is processed even if its term is old.
        let is_pre_vote = matches!(body, Body::PreVote { .. } | Body::PreVoteReply { .. });
        // A reply that says the node was removed does not count as a vote, because such a reply is
        // valid even if it arrives late.
        let is_vote =
            matches!(body, Body::VoteReply { .. } | Body::PreVoteReply { removed: None, .. });
        let because = if is_term_absurd || *term < raft.term() && !is_pre_vote {
            IgnoredBecause::Term
        } else if is_vote && *term <= raft.term() && !process.campaign.contains_request(*id) {
            IgnoredBecause::LateVote
        } else {
            return Ok(());
        };
        let description = format!("{} from {from}@{term}", body.kind());
        let before = ReplicaState::of(raft, pending);
        process.ignored_message = Some(IgnoredMessage { description, because, before });
        Ok(())
    }

    /// Called after the replica has processed a message. If the message had to be ignored, checks
    /// that it has changed nothing (I17).
    pub(super) fn after_message(
        &mut self,
        machine: Machine,
        raft: &Raft,
        pending: (usize, usize),
    ) -> CheckResult {
        let Some(process) = &mut self.processes[machine] else { return Ok(()) };
        if let Some(before) = process.contact_before_late_message.take() {
            // An out-of-order message may be minutes old, so it does not show that the leader is
            // alive.
            ensure(raft.contact() <= before, Rule::I17, || {
                format!("{machine} counts an out-of-order message as contact with its leader")
            })?;
        }
        let Some(message) = process.ignored_message.take() else { return Ok(()) };
        let after = ReplicaState::of(raft, pending);
        let IgnoredMessage { description, because, before } = message;
        process::check_ignored(machine, (&description, because), &before, &after)
    }

    /// Called for each message that is sent. Records vote requests, and checks that snapshot chunks
    /// are not resent too often (I22).
    pub(super) fn check_sent_request(
        &mut self,
        now: Time,
        machine: Machine,
        message: &Message,
        view: &dyn View<A>,
    ) -> CheckResult {
        let Some(process) = &mut self.processes[machine] else { return Ok(()) };
        match &message.body {
            Body::PreVote { .. } | Body::RequestVote { .. } => {
                process.campaign.record_request(message)
            }
            Body::InstallSnapshot { meta, offset, .. } => {
                let resend_pause = view.plan().settings.election_timeout_min * 4 / 5;
                let transfer = process.transfers.entry(message.to).or_default();
                transfer.record_chunk(now, resend_pause, meta, *offset);
                return transfer.check(machine);
            }
            _ => {}
        }
        Ok(())
    }

    /// I9: a message acknowledges only entries that are durable and that the leader holds too.
    pub(super) fn check_acknowledgement(
        &mut self,
        machine: Machine,
        message: &Message,
        view: &dyn View<A>,
    ) -> CheckResult {
        let node = self.nodes[machine];
        let disk = self.disks.get_mut(&node).expect("a process has started on this disk");
        if !message.body.is_reply() {
            disk.note_request(node, message.id)?;
        }
        durability::check_message(message, &disk.durable)?;
        let matched = match &message.body {
            Body::AppendReply { result: AppendResult::Matched(matched) } => *matched,
            Body::HeartbeatReply { matched, .. } => *matched,
            _ => return Ok(()),
        };
        let to = view.machine_of(message.to).and_then(|to| view.replica(to));
        let leader = to
            .map(|replica| replica.raft())
            .filter(|raft| raft.role_name() == RoleName::Leader && raft.term() == message.term);
        if let Some(leader) = leader
            && let Some(theirs) = leader.log().term_at(matched)
            && let Some(ours) = disk.durable.log.term_at(matched)
        {
            ensure(ours == theirs, Rule::I9, || {
                format!(
                    "{node} acknowledges {matched}@{ours}, and the leader has {matched}@{theirs}"
                )
            })?;
        }
        Ok(())
    }
}

impl DiskRecord {
    /// I17: a process never uses the request ids of an earlier process. Otherwise it could accept
    /// late replies that were meant for the earlier process.
    fn note_request(&mut self, node: NodeId, id: u64) -> CheckResult {
        let Some(((first, last), earlier)) = self.request_ids.split_last_mut() else {
            return Ok(());
        };
        *last = id;
        if *first != u64::MAX {
            return Ok(());
        }
        *first = id;
        let is_used = earlier.iter().any(|(first, last)| (*first..=*last).contains(&id));
        ensure(!is_used, Rule::I17, || {
            format!("{node} uses request id {id} again, which an earlier process had used")
        })
    }
}
