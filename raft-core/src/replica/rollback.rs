//! Notices that this node runs on an old copy of its disk. It has then forgotten entries or votes that
//! others count on, so the replica ends. The evidence is of two kinds:
//!
//! - A heartbeat never tells a follower to commit more than it has acknowledged.
//! - The leader spreads what each member has [`Acknowledged`], and all store it. A node that starts
//!   is in *quarantine*: it takes no Raft message until a quorum, or a leader, has sent its table.

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use super::Replica;
use crate::integrity::{Acknowledged, Notice};
use crate::message::{Body, Message};
use crate::proposals::UnknownOutcomeCause;
use crate::state_machine::StateMachine;
use crate::types::{Index, NodeId, Term, Time};

/// How often the table is sent while it changes. Each time costs every member a small file.
const SHARE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct RollbackGuard {
    /// `None` if the caller stores no table.
    table: Option<Acknowledged>,
    is_unstored: bool,
    /// How many more times the table is sent. It is repeated in case it gets lost.
    shares_left: u8,
    pub share_at: Time,
    quarantine: Option<Quarantine>,
    /// The last index and the term at the start.
    found: (Index, Term),
    /// The lowest term in which this process may have acknowledged anything. What a peer knows of
    /// earlier terms must have been `found`, even if the log has grown past it since.
    first_term: Option<Term>,
    evidence: Option<String>,
    pub notices: Vec<Message>,
}

struct Quarantine {
    /// Differs from start to start, so that no old answer counts.
    question_id: u64,
    ask_at: Time,
    answered: BTreeSet<NodeId>,
    /// Set once enough have answered. The others get until then.
    ends_at: Time,
}

impl RollbackGuard {
    fn note_term(&mut self, term: Term) {
        self.first_term = Some(self.first_term.map_or(term, |first| first.min(term)));
    }

    pub fn deadline(&self) -> Time {
        self.quarantine.as_ref().map_or(Time::NEVER, |it| it.ask_at.min(it.ends_at))
    }
}

impl<S: StateMachine> Replica<S> {
    /// Gives a new replica its stored table. Without one, its peers may be too old to answer.
    #[doc(hidden)]
    pub fn keep_acknowledged(&mut self, stored: Option<Acknowledged>) {
        let common = &self.raft.common;
        self.rollback.found = (common.last_position().index, common.hard_state.term);
        let has_peers = common.membership().members().any(|(id, _)| id != common.config.id);
        let grace_ends_at = self.now + common.config.election_timeout_min / 4;
        self.rollback.quarantine = (stored.is_some() && has_peers).then(|| Quarantine {
            question_id: common.last_request_id,
            ask_at: self.now,
            answered: BTreeSet::from([common.config.id]),
            ends_at: if common.is_only_voter() { grace_ends_at } else { Time::NEVER },
        });
        let own = self.rollback.table.insert(stored.unwrap_or_default()).of(common.config.id);
        self.check_not_behind(common.config.id, own);
    }

    /// The table, if it has to be stored again.
    #[doc(hidden)]
    pub fn take_acknowledged(&mut self) -> Option<Acknowledged> {
        mem::take(&mut self.rollback.is_unstored).then(|| self.rollback.table.clone())?
    }

    /// Why the replica has ended, if it runs on an old copy of its disk. Never start that disk again.
    pub fn rollback_evidence(&self) -> Option<&str> {
        self.rollback.evidence.as_deref()
    }

    /// Whether the replica still waits for the tables of its peers.
    #[doc(hidden)]
    pub fn is_in_quarantine(&self) -> bool {
        self.rollback.quarantine.is_some()
    }

    /// Whether Raft may see this message.
    pub(super) fn passes_rollback_guard(&mut self, message: &Message) -> bool {
        let me = self.raft.common.config.id;
        if message.to != me || message.from == me {
            return true;
        }
        if let Body::Heartbeat { commit_up_to, .. } = message.body {
            self.check_not_behind(message.from, (commit_up_to, Term(0)));
        }
        let Some(quarantine) = &self.rollback.quarantine else {
            if message.body.is_from_leader() {
                self.rollback.note_term(message.term);
            }
            return !self.has_ended();
        };
        // The sender may be a member that this node does not know yet.
        self.send_notice(message.from, quarantine.question_id, &Notice::Question);
        false
    }

    pub(super) fn receive_notice(&mut self, from: NodeId, id: u64, notice: Notice) {
        match notice {
            Notice::Question => {
                self.sample_acknowledged();
                self.send_notice(from, id, &self.table_notice());
            }
            Notice::WantsEntry(last) => self.append_for_healing(last),
            Notice::Table { acknowledged, is_leader, log } => {
                self.check_not_behind(from, acknowledged.of(self.raft.common.config.id));
                let RollbackGuard { table, quarantine, is_unstored, .. } = &mut self.rollback;
                *is_unstored |= table.as_mut().is_some_and(|it| it.merge(&acknowledged));
                let Some(quarantine) = quarantine.as_mut().filter(|it| it.question_id == id) else {
                    return;
                };
                quarantine.answered.insert(from);
                // A node that has missed a change of the voters may never hear from a quorum of its own.
                let has_newer_voters = log.is_some_and(|(last, voters)| {
                    self.raft.log().last() < last && voters != self.raft.all_voters()
                });
                let membership = self.raft.log().membership();
                if membership.members().all(|(id, _)| quarantine.answered.contains(&id)) {
                    self.rollback.quarantine = None;
                } else if is_leader || has_newer_voters || self.raft.is_quorum(&quarantine.answered)
                {
                    let grace = self.raft.common.config.election_timeout_min
                        / if is_leader { 4 } else { 1 };
                    quarantine.ends_at = quarantine.ends_at.min(self.now + grace);
                }
            }
        }
    }

    /// Asks or tells the other members, if that is due.
    pub(super) fn tend_rollback_guard(&mut self) {
        let (now, config) = (self.now, &self.raft.common.config);
        self.rollback.quarantine.take_if(|it| it.ends_at <= now);
        if let Some(quarantine) = self.rollback.quarantine.as_mut().filter(|it| it.ask_at <= now) {
            quarantine.ask_at = now + config.election_timeout_min / 4;
            let id = quarantine.question_id;
            // The others may have started without this node's evidence.
            self.notify_members(0, &self.table_notice());
            self.notify_members(id, &Notice::Question);
        }
        if now < self.rollback.share_at {
            return;
        }
        self.sample_acknowledged();
        let guard = &mut self.rollback;
        guard.share_at = now + self.raft.common.config.heartbeat_interval;
        if 0 < guard.shares_left {
            guard.shares_left -= 1;
            guard.share_at = now + SHARE_INTERVAL;
            self.notify_members(0, &self.table_notice());
        }
    }

    pub(super) fn send_notice(&mut self, to: NodeId, id: u64, notice: &Notice) {
        let (from, term) = (self.raft.common.config.id, self.raft.term());
        self.rollback.notices.push(Message { from, to, term, id, body: notice.encode() });
    }

    fn notify_members(&mut self, id: u64, notice: &Notice) {
        let (me, membership) = (self.raft.common.config.id, self.raft.log().membership().clone());
        for (member, _) in membership.members().filter(|(member, _)| *member != me) {
            self.send_notice(member, id, notice);
        }
    }

    fn table_notice(&self) -> Notice {
        Notice::Table {
            acknowledged: self.rollback.table.clone().unwrap_or_default(),
            is_leader: self.raft.term_if_ready_leader().is_some(),
            log: (!self.is_in_quarantine())
                .then(|| (self.raft.log().last(), self.raft.all_voters())),
        }
    }

    fn sample_acknowledged(&mut self) {
        let (guard, raft) = (&mut self.rollback, &self.raft);
        let (Some(table), Some(term)) = (&mut guard.table, raft.term_if_ready_leader()) else {
            return;
        };
        let is_alone = raft.log().membership().members().len() < 2;
        if is_alone || !self.state.shares_acknowledgements() {
            return;
        }
        for (id, durable) in raft.durable_indexes().filter(|(_, index)| Index::ZERO < *index) {
            // What is not committed may rightly be truncated.
            if table.raise(id, (durable.min(raft.log().committed()), term)) {
                (guard.shares_left, guard.is_unstored) = (2, true);
            }
        }
        guard.note_term(term);
    }

    fn check_not_behind(&mut self, witness: NodeId, (index, term): (Index, Term)) {
        let found = {
            let guard = &self.rollback;
            let is_older = Term(0) < term && guard.first_term.is_none_or(|first| term < first);
            (is_older && guard.table.is_some()).then_some(guard.found)
        };
        let (last, own_term) = found.unwrap_or((self.raft.log().last().index, self.raft.term()));
        let lost = match (last < index, own_term < term) {
            (true, _) => format!("entry {index}, but its log ends at {last}"),
            (_, true) => format!("entries in term {term}, but it is in term {own_term}"),
            _ => return,
        };
        let member = self.raft.log().membership().member(witness);
        let witness = member.map_or_else(|| witness.to_string(), |it| it.name.clone());
        self.rollback.evidence = Some(format!(
            "it is an old copy: {witness} knows that this node has acknowledged {lost}"
        ));
        self.end(UnknownOutcomeCause::Failed);
    }
}
