//! Notices that this node runs on an old copy of its disk. It has then forgotten entries or votes that
//! others count on, so the replica ends. The leader spreads what each member has [`Acknowledged`], all
//! store it, and a node asks every peer that it meets. `integrity/evidence.rs` judges the answers.
//!
//! - A node that starts is in *quarantine*: it takes no part in Raft until a quorum, or a leader, has
//!   answered.
//! - A sole voter is its own quorum, so its old copy makes up entries, with the indexes and terms of
//!   real ones. It therefore neither leads nor follows a peer that has not answered.
//! - Where no table is shared, only a heartbeat is evidence: it never tells a follower to commit more
//!   than it has acknowledged.

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use super::Replica;
use super::quarantine::Quarantine;
use crate::consensus::event::RoleName;
use crate::integrity::{Acknowledged, Notice, SoleVoter, Verdict, lost_entries, voter_list};
use crate::membership::MEMBERS_MAX;
use crate::message::{Body, Message};
use crate::proposals::UnknownOutcomeCause;
use crate::state_machine::StateMachine;
use crate::types::{Index, NodeId, Term, Time};

/// How often the leader sends the table. Each change costs every member a small file.
const SHARE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct RollbackGuard {
    /// `None` if the caller stores no table.
    table: Option<Acknowledged>,
    is_unstored: bool,
    is_unshared: bool,
    pub share_at: Time,
    repeat_at: Time,
    /// Whether the peers are known to understand notices.
    may_ask: bool,
    /// The end of the log at the start, until it is applied. Only then the state knows its level.
    replays_until: Option<Index>,
    /// Differs from start to start, so that no old answer counts.
    question_id: u64,
    /// Who is not asked again before `ask_at`.
    asked: BTreeSet<NodeId>,
    ask_at: Time,
    /// Who has answered, and knows nothing against this disk.
    answered: BTreeSet<NodeId>,
    quarantine: Option<Quarantine>,
    evidence: Option<String>,
    notices: Vec<Message>,
}

impl RollbackGuard {
    fn is_table_whole(&self) -> bool {
        self.quarantine.as_ref().is_none_or(|it| !it.has_lost_table)
    }

    pub fn deadline(&self) -> Time {
        self.quarantine.as_ref().map_or(Time::NEVER, |it| it.ends_at.min(self.ask_at))
    }
}

impl<S: StateMachine> Replica<S> {
    /// Gives a new replica its stored table. Without one, its peers may be too old to answer.
    #[doc(hidden)]
    pub fn keep_acknowledged(&mut self, stored: Option<Acknowledged>) {
        self.begin_guard(stored, false);
    }

    pub(crate) fn begin_guard(&mut self, stored: Option<Acknowledged>, has_lost_table: bool) {
        let (me, last) = (self.raft.id(), self.raft.log().last());
        let (may_ask, table) = (stored.is_some() || has_lost_table, stored.unwrap_or_default());
        let own = table.of(me);
        self.rollback = RollbackGuard {
            table: Some(table),
            is_unstored: has_lost_table,
            may_ask,
            replays_until: Some(last.index),
            question_id: self.raft.last_request_id(),
            ask_at: self.now,
            quarantine: may_ask.then(|| Quarantine::begin(&self.raft, has_lost_table)),
            ..RollbackGuard::default()
        };
        self.check_not_behind(me, own);
        self.count_answer(me, false);
    }

    /// The table, if it has to be stored again.
    #[doc(hidden)]
    pub fn take_acknowledged(&mut self) -> Option<Acknowledged> {
        let guard = &mut self.rollback;
        (guard.is_table_whole() && mem::take(&mut guard.is_unstored))
            .then(|| guard.table.clone())?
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

    /// Any other node in quarantine only asks for pre-votes, and takes no answer.
    pub(super) fn must_not_elect_itself(&self) -> bool {
        self.is_in_quarantine() && self.raft.is_only_voter()
    }

    /// Whether Raft may see this message.
    pub(super) fn passes_rollback_guard(&mut self, message: &Message) -> bool {
        let Message { from, to, term, ref body, .. } = *message;
        if to != self.raft.id() || from == to {
            return true;
        }
        if let Body::Heartbeat { commit_up_to, .. } = *body {
            self.check_not_behind(from, (commit_up_to, Term(0)));
        }
        if body.is_from_leader() && self.is_rival(from, term) {
            self.rollback.answered.remove(&from);
        }
        self.ask(from);
        if self.has_ended() || self.is_in_quarantine() {
            return false;
        }
        // Raft only refuses these. The refusal makes a leader of an older term come back in a newer
        // one, in which its log is evidence.
        let is_refused = match body {
            Body::PreVote { .. } | Body::RequestVote { is_transfer: false, .. } => {
                self.raft.role_name() == RoleName::Leader
            }
            _ => body.is_from_leader() && term < self.raft.term(),
        };
        if !is_refused && self.avoids(from) {
            self.raft.drop_message(message, "its sender has not vouched for this disk");
            return false;
        }
        true
    }

    /// Withholds from the core's messages what an old copy must not say, and adds the notices.
    pub(super) fn guard_messages(&mut self) {
        let mut messages = mem::take(&mut self.work.send);
        messages.retain_mut(|message| {
            if !self.avoids(message.to) {
                return true;
            }
            self.ask(message.to);
            if let Body::PreVoteReply { removal_position, .. } = &mut message.body {
                *removal_position = None;
            }
            message.body.is_reply()
        });
        messages.append(&mut self.rollback.notices);
        self.work.send = messages;
    }

    pub(super) fn receive_notice(&mut self, message: &Message, notice: Notice) {
        let Message { from, to: me, term, id, .. } = *message;
        match notice {
            Notice::Question => {
                self.sample_acknowledged();
                self.send_notice(from, id, &self.table_notice());
                self.ask(from);
            }
            Notice::WantsEntry(last) => self.append_for_healing(last),
            Notice::Table { acknowledged, is_leader, log } => {
                self.check_not_behind(from, acknowledged.of(me));
                // A sole voter has all that its learners have committed.
                if self.raft.is_only_voter() && self.raft.log().membership().contains(from) {
                    self.check_not_behind(from, acknowledged.of(from));
                }
                let is_rival = is_leader && self.is_rival(from, term);
                match self.as_sole_voter().map(|it| it.judge(&acknowledged, log.as_ref(), is_rival))
                {
                    _ if self.has_ended() => return,
                    Some(Verdict::Outgrown) => {
                        return self.end_as_old_copy(from, "other voters, but it is the only one");
                    }
                    Some(Verdict::Doubtful) => return,
                    Some(Verdict::Consistent) | None => {}
                }
                let Some(table) = &mut self.rollback.table else { return };
                self.rollback.is_unstored |= table.merge(&acknowledged);
                // A leader that has missed some evidence gets it, and spreads it.
                if is_leader
                    && id == 0
                    && *table != acknowledged
                    && self.raft.leader() == Some(from)
                {
                    self.send_notice(from, 0, &self.table_notice());
                }
                if id == self.rollback.question_id {
                    let quarantine = self.rollback.quarantine.as_mut();
                    let counts = quarantine.is_some_and(|it| it.note_log(&self.raft, from, log));
                    self.count_answer(from, is_leader && counts);
                }
            }
        }
    }

    /// Asks or tells the other members, if that is due.
    pub(super) fn tend_rollback_guard(&mut self) {
        self.rollback.may_ask = self.rollback.may_ask
            || self.rollback.table.is_some() && self.shares_acknowledgements();
        let (now, guard) = (self.now, &mut self.rollback);
        guard.replays_until.take_if(|last| self.raft.log().last().index.min(*last) <= self.applied);
        guard.quarantine.take_if(|it| it.ends_at <= now);
        if guard.ask_at <= now {
            guard.ask_at = now + self.raft.config().election_timeout_min / 4;
            guard.asked.clear();
            if self.is_in_quarantine() {
                self.other_members().into_iter().for_each(|member| self.ask(member));
                // The others may have started without this node's evidence.
                self.share_table();
            }
        }
        if now < self.rollback.share_at {
            return;
        }
        self.rollback.share_at = now + self.raft.config().heartbeat_interval;
        if !self.sample_acknowledged() {
            return;
        }
        let guard = &mut self.rollback;
        if mem::take(&mut guard.is_unshared) {
            (guard.share_at, guard.repeat_at) = (now + SHARE_INTERVAL, now);
        }
        if guard.repeat_at <= now {
            guard.repeat_at = now + SHARE_INTERVAL;
            self.share_table();
        }
    }

    pub(super) fn send_notice(&mut self, to: NodeId, id: u64, notice: &Notice) {
        self.send_beside_raft(to, id, notice.encode());
    }

    pub(super) fn send_beside_raft(&mut self, to: NodeId, id: u64, body: Body) {
        let (from, term) = (self.raft.id(), self.raft.term());
        self.rollback.notices.push(Message { from, to, term, id, body });
    }

    /// Whether, for all that this node knows, this peer cannot be the leader of this term.
    fn is_rival(&self, peer: NodeId, term: Term) -> bool {
        match term == self.raft.term() {
            true => self.raft.leader().is_some_and(|leader| leader != peer),
            false => self.raft.term() < term && self.raft.is_only_voter(),
        }
    }

    fn avoids(&self, peer: NodeId) -> bool {
        let guard = &self.rollback;
        self.raft.is_only_voter()
            && (guard.may_ask || guard.replays_until.is_some())
            && !guard.answered.contains(&peer)
    }

    fn ask(&mut self, peer: NodeId) {
        let guard = &mut self.rollback;
        // A peer that has answered may lead by now, and be the only one that this node can ask.
        let is_open = !guard.answered.contains(&peer) || guard.quarantine.is_some();
        if guard.may_ask && is_open && guard.asked.insert(peer) {
            self.send_notice(peer, self.rollback.question_id, &Notice::Question);
        }
    }

    fn count_answer(&mut self, from: NodeId, leads: bool) {
        let RollbackGuard { answered, quarantine, .. } = &mut self.rollback;
        let membership = self.raft.log().membership();
        if 4 * MEMBERS_MAX <= answered.len() {
            answered.retain(|id| membership.contains(*id));
        }
        answered.insert(from);
        quarantine.take_if(|_| membership.members().all(|(id, _)| answered.contains(&id)));
        quarantine.iter_mut().for_each(|it| it.count(self.now, &self.raft, answered, leads));
    }

    fn other_members(&self) -> Vec<NodeId> {
        let members = self.raft.log().membership().members().map(|(id, _)| id);
        members.filter(|id| *id != self.raft.id()).collect()
    }

    fn share_table(&mut self) {
        let notice = self.table_notice();
        self.other_members().into_iter().for_each(|member| self.send_notice(member, 0, &notice));
    }

    fn table_notice(&self) -> Notice {
        let log = self.raft.log();
        Notice::Table {
            acknowledged: self.rollback.table.clone().unwrap_or_default(),
            is_leader: self.raft.term_if_ready_leader().is_some(),
            log: self.rollback.is_table_whole().then(|| (log.last(), voter_list(log.membership()))),
        }
    }

    /// Returns whether this node leads, and shares a table.
    fn sample_acknowledged(&mut self) -> bool {
        let (guard, raft, me) = (&mut self.rollback, &self.raft, self.raft.id());
        let term = raft.term_if_ready_leader().filter(|_| guard.may_ask);
        let (Some(table), Some(term)) = (&mut guard.table, term) else { return false };
        // What a sole voter commits may be made up, and must not hide the evidence against it.
        let is_recorded = |(id, _): &(NodeId, Index)| *id != me || !raft.is_only_voter();
        for (id, durable) in raft.durable_indexes().filter(is_recorded) {
            // What is not committed may rightly be truncated.
            let index = durable.min(raft.log().committed());
            if Index::ZERO < index && table.raise(id, (index, term)) {
                (guard.is_unshared, guard.is_unstored) = (true, true);
            }
        }
        true
    }

    fn as_sole_voter(&self) -> Option<SoleVoter> {
        let (id, since) = (self.raft.id(), self.raft.log().membership_position());
        let table = self.rollback.table.as_ref().filter(|_| self.raft.is_only_voter())?;
        Some(SoleVoter { id, since, acknowledged: table.of(id) })
    }

    fn check_not_behind(&mut self, witness: NodeId, acknowledged: (Index, Term)) {
        let log = self.raft.log();
        let (end, term_there) = ((log.last().index, self.raft.term()), log.term_at(acknowledged.0));
        if let Some(lost) = lost_entries(acknowledged, end, term_there) {
            self.end_as_old_copy(witness, &lost);
        }
    }

    fn end_as_old_copy(&mut self, witness: NodeId, lost: &str) {
        let member = self.raft.log().membership().member(witness);
        let witness = member.map_or_else(|| witness.to_string(), |it| it.name.clone());
        self.rollback.evidence = Some(format!(
            "it is an old copy: {witness} knows that this node has acknowledged {lost}"
        ));
        self.end(UnknownOutcomeCause::Failed);
    }
}
