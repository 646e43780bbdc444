//! What happens to a message before the core sees it. A message that is dropped here is sent again,
//! like one that the network has lost.

use super::Replica;
use crate::consensus::event::Event;
use crate::integrity::Notice;
use crate::message::{Body, Message};
use crate::proposals::UnknownOutcomeCause;
use crate::side_message::SideMessage;
use crate::state_machine::StateMachine;
use crate::types::{Entry, Payload};

impl<S: StateMachine> Replica<S> {
    /// The filters of a message, in their order.
    pub(super) fn receive(&mut self, mut message: Message) {
        message.body.upgrade_side_message();
        // Values, notices, priorities and probes take no part in Raft.
        if let Body::Side(side) = &message.body {
            let contents = side.decode().ok();
            return self.receive_side_message(message, contents);
        }
        // A disk that may be an old copy takes no part either.
        if !self.guard.admits(&mut self.cx, &message) {
            return self.end_if_old_copy();
        }
        // Entries and chunks need room on the disk, and a full log takes only what frees space.
        if !self.space.fit_message(&self.cx, &mut self.calls, &self.log_limit, &mut message) {
            return self.note_contact(&message);
        }
        // A node that has fallen ill since it asked for the lead does not take it.
        if self.leadership.answers_outdated_offer(&self.cx, &message, || self.is_healthy()) {
            return self.note_contact(&message);
        }
        // A snapshot waits until its values are durable.
        if self.awaits_values(&message) {
            return self.note_contact(&message);
        }
        if let Body::InstallSnapshot { offset, .. } = message.body {
            self.lag.note_chunk(offset);
        }
        let Body::Append { entries, .. } = &message.body else {
            return self.cx.raft.step(self.cx.now, Event::Receive(message));
        };
        // Commands outrun neither the snapshots nor the state machine.
        let (last, rate) = (self.cx.raft.log().last().index, self.growth_rate());
        if self.cx.is_from_known_leader(&message)
            && (self.exceeds_rate(entries, rate) || self.adds_to_backlog(entries))
        {
            return self.note_contact(&message);
        }
        self.cx.raft.step(self.cx.now, Event::Receive(message));
        self.log_limit.count_growth(&self.cx, last, rate);
    }

    fn receive_side_message(&mut self, message: Message, contents: Option<SideMessage>) {
        let cx = &mut self.cx;
        match (contents.filter(|_| cx.is_for_us(&message)), &mut self.values) {
            (Some(SideMessage::Values(contents)), Some(values)) => {
                values.receive(cx.now, message, contents);
            }
            (Some(SideMessage::Notice(Notice::Question)), _) => {
                self.guard.answer_question(cx, &message);
            }
            (Some(SideMessage::Notice(Notice::Table { acknowledged, is_leader, log })), _) => {
                self.guard.receive_table(cx, &message, acknowledged, is_leader, log);
                self.end_if_old_copy();
            }
            (Some(SideMessage::Notice(Notice::WantsEntry(last))), _) => {
                self.append_for_healing(last);
            }
            (Some(SideMessage::Priority(signal)), _) => {
                if self.leadership.receive(cx, &message, signal) {
                    self.guard.share_now(cx.now);
                }
            }
            (Some(SideMessage::Probe(report)), _) => {
                self.leadership.receive_probe(cx, &message, report)
            }
            (Some(SideMessage::Echo), _) => self.leadership.receive_echo(cx, &message),
            _ => cx.raft.drop_message(&message, "it is malformed, or not for us"),
        }
    }

    pub(super) fn end_if_old_copy(&mut self) {
        if self.guard.evidence().is_some() {
            self.end(UnknownOutcomeCause::Failed);
        }
    }

    /// A message that is dropped or held back still shows that the leader is alive, and that its appends arrive.
    fn note_contact(&mut self, message: &Message) {
        if message.term == self.cx.raft.term() && self.cx.is_for_us(message) {
            self.cx.raft.advance_to(self.cx.now);
            let is_from_leader = self.cx.raft.accept_leader(message.from, message.id).is_ok();
            if let (true, Body::Append { commit, .. }) = (is_from_leader, &message.body) {
                self.cx.raft.decline_append(*commit);
            }
        }
    }

    fn awaits_values(&mut self, message: &Message) -> bool {
        let Body::InstallSnapshot { meta, .. } = &message.body else { return false };
        self.cx.raft.accepts_term(message.term)
            && !self.cx.holds(meta.position)
            && self.values.as_mut().is_some_and(|it| it.holds_back(self.cx.now, message))
    }

    fn exceeds_rate(&self, entries: &[Entry], rate: Option<u64>) -> bool {
        let last = self.cx.raft.log().last().index;
        !self.log_limit.has_room_at(self.cx.now, rate)
            && entries.iter().any(|entry| last < entry.index() && is_command(entry))
    }

    /// Entries of earlier terms pass: they come before the leader's no-op, without which nobody can read.
    fn adds_to_backlog(&self, entries: &[Entry]) -> bool {
        let first_new = || entries.iter().find(|entry| !self.cx.holds(entry.position));
        self.has_backlog(self.cx.raft.log().committed())
            && first_new().is_some_and(|it| it.term() == self.cx.raft.term() && is_command(it))
    }
}

fn is_command(entry: &Entry) -> bool {
    matches!(entry.payload, Payload::Command(_))
}
