//! Rule I14 for a node that starts with a table of acknowledgements: it takes no part in Raft before a
//! leader or a quorum has answered its question.

use std::collections::BTreeSet;

use raft_core::consensus::Raft;
use raft_core::internal::Notice;
use raft_core::message::{Body, Message};
use raft_core::types::{LogPosition, NodeId, Term};

use crate::rules::{CheckResult, Rule, ensure};

pub struct Quarantine {
    at_start: (Term, LogPosition),
    question_id: Option<u64>,
    answered: BTreeSet<NodeId>,
    /// The node's own sets of voters, and those of each newer log.
    memberships: Vec<Vec<Vec<NodeId>>>,
    has_leader_answered: bool,
}

impl Quarantine {
    pub fn begin(id: NodeId, raft: &Raft) -> Quarantine {
        let membership = raft.log().membership();
        let sets = [membership.voters(), membership.outgoing()];
        Quarantine {
            at_start: (raft.term(), raft.log().last()),
            question_id: None,
            answered: BTreeSet::from([id]),
            memberships: vec![sets.iter().map(|it| it.iter().copied().collect()).collect()],
            has_leader_answered: false,
        }
    }

    pub fn record_received(&mut self, message: &Message) {
        if let Some(Notice::Table { is_leader, log, .. }) = notice_in(message)
            && Some(message.id) == self.question_id
        {
            self.answered.insert(message.from);
            self.has_leader_answered |= is_leader;
            if let Some((_, voters)) = log.filter(|(last, _)| self.at_start.1 < *last) {
                self.memberships.push(voters.chunk_by(|a, b| a < b).map(Vec::from).collect());
            }
        }
    }

    pub fn may_end(&self) -> bool {
        let has_majority = |voters: &Vec<NodeId>| {
            voters.is_empty()
                || voters.len() < 2 * voters.iter().filter(|it| self.answered.contains(it)).count()
        };
        self.has_leader_answered || self.memberships.iter().any(|it| it.iter().all(has_majority))
    }

    pub fn check_pass(&mut self, raft: &Raft, sent: &[Message]) -> CheckResult {
        let question = sent.iter().find(|it| notice_in(it) == Some(Notice::Question));
        self.question_id = self.question_id.or(question.map(|it| it.id));
        let is_silent = sent
            .iter()
            .all(|it| it.body.side().is_some() || matches!(it.body, Body::PreVote { .. }));
        ensure(is_silent && (raft.term(), raft.log().last()) == self.at_start, Rule::I14, || {
            format!(
                "{} takes part, and only {:?} vouch for its disk",
                raft.status().id,
                self.answered
            )
        })
    }
}

fn notice_in(message: &Message) -> Option<Notice> {
    Notice::decode(&message.body)
}
