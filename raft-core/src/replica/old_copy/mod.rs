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

mod quarantine;

use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

use self::quarantine::Quarantine;
use super::context::Context;
use crate::consensus::Raft;
use crate::integrity::{Acknowledged, Notice, SoleVoter, Verdict, lost_entries, voter_list};
use crate::membership::MEMBERS_MAX;
use crate::message::{Body, Message};
use crate::side_message::SideMessage;
use crate::types::{Index, LogPosition, NodeId, Term, Time};

/// How often the leader sends the table. Each change costs every member a small file.
const SHARE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct RollbackGuard {
    /// `None` if the caller stores no table.
    table: Option<Acknowledged>,
    is_unstored: bool,
    is_unshared: bool,
    share_at: Time,
    repeat_at: Time,
    /// Differs from start to start, so that no old answer counts.
    question_id: u64,
    /// Who is not asked again before `ask_at`.
    asked: BTreeSet<NodeId>,
    ask_at: Time,
    /// Who has answered, and knows nothing against this disk.
    answered: BTreeSet<NodeId>,
    quarantine: Option<Quarantine>,
    evidence: Option<String>,
}

impl RollbackGuard {
    /// The guard of a new replica. Without a stored table, it begins without a quarantine.
    pub fn begin(cx: &Context, stored: Option<Acknowledged>, has_lost_table: bool) -> Self {
        let me = cx.raft.id();
        let (had_table, table) = (stored.is_some() || has_lost_table, stored.unwrap_or_default());
        let own = table.of(me);
        let mut guard = RollbackGuard {
            table: Some(table),
            is_unstored: has_lost_table,
            question_id: cx.raft.last_request_id(),
            ask_at: cx.now,
            quarantine: had_table.then(|| Quarantine::begin(&cx.raft, has_lost_table)),
            ..RollbackGuard::default()
        };
        guard.check_not_behind(&cx.raft, me, own);
        guard.count_answer(cx, me, false);
        guard
    }

    pub fn deadline(&self) -> Time {
        self.quarantine.as_ref().map_or(Time::NEVER, |it| it.ends_at.min(self.ask_at))
    }

    /// The table, if it has to be stored again.
    pub fn take_unstored(&mut self) -> Option<Acknowledged> {
        (self.is_table_whole() && mem::take(&mut self.is_unstored)).then(|| self.table.clone())?
    }

    /// Why this disk is an old copy. The replica must end as soon as that is known.
    pub fn evidence(&self) -> Option<&str> {
        self.evidence.as_deref()
    }

    pub fn is_in_quarantine(&self) -> bool {
        self.quarantine.is_some()
    }

    /// Any other node in quarantine only asks for pre-votes, and takes no answer.
    pub fn forbids_election(&self, raft: &Raft) -> bool {
        self.is_in_quarantine() && raft.is_only_voter()
    }

    /// Called before a leader hands over: what it knows ends with its term.
    pub fn share_now(&mut self, now: Time) {
        self.share_at = now;
    }

    /// Whether Raft may see this message.
    pub fn admits(&mut self, cx: &mut Context, message: &Message) -> bool {
        let Message { from, term, ref body, .. } = *message;
        if !cx.is_for_us(message) {
            return true;
        }
        if let Body::Heartbeat { commit_up_to, .. } = *body {
            self.check_not_behind(&cx.raft, from, (commit_up_to, Term(0)));
        }
        if body.is_from_leader() && is_rival(&cx.raft, from, term) {
            self.answered.remove(&from);
        }
        self.ask(cx, from);
        if self.evidence.is_some() || self.is_in_quarantine() {
            return false;
        }
        // Raft only refuses these. The refusal makes a leader of an older term come back in a newer
        // one, in which its log is evidence.
        let is_refused = match body {
            Body::PreVote { .. } | Body::RequestVote { is_transfer: false, .. } => cx.is_leader(),
            _ => body.is_from_leader() && term < cx.raft.term(),
        };
        if !is_refused && self.avoids(&cx.raft, from) {
            cx.raft.drop_message(message, "its sender has not vouched for this disk");
            return false;
        }
        true
    }

    /// Withholds from the core's messages what an old copy must not say.
    pub fn filter_outgoing(&mut self, cx: &mut Context, messages: &mut Vec<Message>) {
        messages.retain_mut(|message| {
            if !self.avoids(&cx.raft, message.to) {
                return true;
            }
            self.ask(cx, message.to);
            if let Body::PreVoteReply { removal_position, .. } = &mut message.body {
                *removal_position = None;
            }
            message.body.is_reply()
        });
    }

    pub fn answer_question(&mut self, cx: &mut Context, question: &Message) {
        self.sample_acknowledged(&cx.raft);
        self.send_table(cx, question.from, question.id);
        self.ask(cx, question.from);
    }

    /// Takes the contents of a [`Notice::Table`].
    pub fn receive_table(
        &mut self,
        cx: &mut Context,
        message: &Message,
        acknowledged: Acknowledged,
        is_leader: bool,
        log: Option<(LogPosition, Vec<NodeId>)>,
    ) {
        let (&Message { from, to: me, term, id, .. }, raft) = (message, &cx.raft);
        self.check_not_behind(raft, from, acknowledged.of(me));
        // A sole voter has all that its learners have committed.
        if raft.is_only_voter() && raft.log().membership().contains(from) {
            self.check_not_behind(raft, from, acknowledged.of(from));
        }
        let is_rival = is_leader && is_rival(raft, from, term);
        match self.as_sole_voter(raft).map(|it| it.judge(&acknowledged, log.as_ref(), is_rival)) {
            _ if self.evidence.is_some() => return,
            Some(Verdict::Outgrown) => {
                return self.note_evidence(raft, from, "other voters, but it is the only one");
            }
            Some(Verdict::Doubtful) => return,
            Some(Verdict::Consistent) | None => {}
        }
        let Some(table) = &mut self.table else { return };
        self.is_unstored |= table.merge(&acknowledged);
        // A leader that has missed some evidence gets it, and spreads it.
        if is_leader && id == 0 && *table != acknowledged && raft.leader() == Some(from) {
            self.send_table(cx, from, 0);
        }
        if id == self.question_id {
            let quarantine = self.quarantine.as_mut();
            let counts = quarantine.is_some_and(|it| it.note_log(&cx.raft, from, log));
            self.count_answer(cx, from, is_leader && counts);
        }
    }

    /// Asks or tells the other members, if that is due.
    pub fn poll(&mut self, cx: &mut Context) {
        let now = cx.now;
        self.quarantine.take_if(|it| it.ends_at <= now);
        if self.ask_at <= now {
            self.ask_at = now + cx.raft.config().election_timeout_min / 4;
            self.asked.clear();
            if self.is_in_quarantine() {
                other_members(&cx.raft).into_iter().for_each(|member| self.ask(cx, member));
                // The others may have started without this node's evidence.
                self.share_table(cx);
            }
        }
        if now < self.share_at {
            return;
        }
        self.share_at = now + cx.raft.config().heartbeat_interval;
        if !self.sample_acknowledged(&cx.raft) {
            return;
        }
        if mem::take(&mut self.is_unshared) {
            (self.share_at, self.repeat_at) = (now + SHARE_INTERVAL, now);
        }
        if self.repeat_at <= now {
            self.repeat_at = now + SHARE_INTERVAL;
            self.share_table(cx);
        }
    }

    fn is_table_whole(&self) -> bool {
        self.quarantine.as_ref().is_none_or(|it| !it.has_lost_table)
    }

    fn avoids(&self, raft: &Raft, peer: NodeId) -> bool {
        raft.is_only_voter() && self.table.is_some() && !self.answered.contains(&peer)
    }

    fn ask(&mut self, cx: &mut Context, peer: NodeId) {
        // A peer that has answered may lead by now, and be the only one that this node can ask.
        let is_open = !self.answered.contains(&peer) || self.quarantine.is_some();
        if self.table.is_some() && is_open && self.asked.insert(peer) {
            cx.send(peer, self.question_id, SideMessage::Notice(Notice::Question));
        }
    }

    fn count_answer(&mut self, cx: &Context, from: NodeId, leads: bool) {
        let RollbackGuard { answered, quarantine, .. } = self;
        let membership = cx.raft.log().membership();
        if 4 * MEMBERS_MAX <= answered.len() {
            answered.retain(|id| membership.contains(*id));
        }
        answered.insert(from);
        quarantine.take_if(|_| membership.members().all(|(id, _)| answered.contains(&id)));
        quarantine.iter_mut().for_each(|it| it.count(cx.now, &cx.raft, answered, leads));
    }

    fn share_table(&self, cx: &mut Context) {
        other_members(&cx.raft).into_iter().for_each(|member| self.send_table(cx, member, 0));
    }

    fn send_table(&self, cx: &mut Context, to: NodeId, id: u64) {
        let log = cx.raft.log();
        let table = Notice::Table {
            acknowledged: self.table.clone().unwrap_or_default(),
            is_leader: cx.raft.term_if_ready_leader().is_some(),
            log: self.is_table_whole().then(|| (log.last(), voter_list(log.membership()))),
        };
        cx.send(to, id, SideMessage::Notice(table));
    }

    /// Returns whether this node leads, and shares a table.
    fn sample_acknowledged(&mut self, raft: &Raft) -> bool {
        let term = raft.term_if_ready_leader();
        let (Some(table), Some(term)) = (&mut self.table, term) else { return false };
        // What a sole voter commits may be made up, and must not hide the evidence against it.
        let is_recorded = |(id, _): &(NodeId, Index)| *id != raft.id() || !raft.is_only_voter();
        for (id, durable) in raft.durable_indexes().filter(is_recorded) {
            // What is not committed may rightly be truncated.
            let index = durable.min(raft.log().committed());
            if Index::ZERO < index && table.raise(id, (index, term)) {
                (self.is_unshared, self.is_unstored) = (true, true);
            }
        }
        true
    }

    fn as_sole_voter(&self, raft: &Raft) -> Option<SoleVoter> {
        let (id, since) = (raft.id(), raft.log().membership_position());
        let table = self.table.as_ref().filter(|_| raft.is_only_voter())?;
        Some(SoleVoter { id, since, acknowledged: table.of(id) })
    }

    fn check_not_behind(&mut self, raft: &Raft, witness: NodeId, acknowledged: (Index, Term)) {
        let log = raft.log();
        let (end, term_there) = ((log.last().index, raft.term()), log.term_at(acknowledged.0));
        if let Some(lost) = lost_entries(acknowledged, end, term_there) {
            self.note_evidence(raft, witness, &lost);
        }
    }

    fn note_evidence(&mut self, raft: &Raft, witness: NodeId, lost: &str) {
        let member = raft.log().membership().member(witness);
        let witness = member.map_or_else(|| witness.to_string(), |it| it.name.clone());
        self.evidence = Some(format!(
            "it is an old copy: {witness} knows that this node has acknowledged {lost}"
        ));
    }
}

/// Whether, for all that this node knows, this peer cannot be the leader of this term.
fn is_rival(raft: &Raft, peer: NodeId, term: Term) -> bool {
    match term == raft.term() {
        true => raft.leader().is_some_and(|leader| leader != peer),
        false => raft.term() < term && raft.is_only_voter(),
    }
}

fn other_members(raft: &Raft) -> Vec<NodeId> {
    let members = raft.log().membership().members().map(|(id, _)| id);
    members.filter(|id| *id != raft.id()).collect()
}
