//! [`Leadership`], the handle for one term, and the callers who wait for a term to begin or end.
//! The replica says which term this node leads, and keeps that term's commands inside it.

use std::sync::{Arc, Mutex};
use std::{fmt, mem};

use bytes::Bytes;

use super::events::{EventReceiver, Listeners, push_pruned};
use super::handle::{Handle, NodeShared};
use super::lock;
use super::submission::Submission;
use super::ticket::{Responder, Ticket, ticket};
use crate::replica::submit::Retry;
use crate::state_machine::StateMachine;
use crate::typed::{Typed, TypedState};
use crate::types::{Index, Term};

/// One term in which this node leads, for work that only one node should do. Get it from
/// [`Handle::leadership`]. Clones are cheap, and dropping one does not give up the lead.
///
/// A command submitted here is applied in this term's part of the log, or not at all. So it is never
/// applied after a command of a later leader, even if that is this node again.
///
/// A node that is paused or cut off learns late that its term has ended. So what it does *outside*
/// the state can overlap with its successor's work, and can happen twice.
pub struct Leadership<S: StateMachine> {
    node: Handle<S>,
    term: Term,
    changes: Arc<Listeners<Index>>,
}

/// The term that a node leads, and who waits for it.
pub(crate) struct Lead<S: StateMachine>(Mutex<LeadState<S>>);

struct LeadState<S: StateMachine> {
    /// The term, and the listeners of [`Leadership::changes`].
    current: Option<(Term, Arc<Listeners<Index>>)>,
    awaiting_term: Vec<Responder<Option<Leadership<S>>>>,
    awaiting_end: Vec<Responder<()>>,
    is_closed: bool,
}

impl<S: StateMachine> Handle<S> {
    /// Waits until this node leads, and has applied every command of earlier terms. The ticket
    /// resolves to the handle for that term, or to `None` once the node has stopped or failed. It
    /// has no deadline, and does not make the node seek the lead.
    pub fn leadership(&self) -> Ticket<Option<Leadership<S>>> {
        let (answer, ticket) = ticket(|| None);
        let mut lead = lock(&self.shared.lead.0);
        match lead.current.clone() {
            // The status tells of a term's end a moment before `current` does.
            Some((term, changes)) if self.shared.leads(term) => {
                answer.answer(Some(Leadership { node: self.clone(), term, changes }));
            }
            _ if lead.is_closed => {}
            _ => push_pruned(&mut lead.awaiting_term, answer, Responder::is_awaited),
        }
        ticket
    }
}

impl<T: TypedState> Leadership<Typed<T>> {
    /// Like [`Handle::submit`], but the command is neither sent to another leader nor tried again
    /// in a later term. If the term's end keeps it from being applied, the error is
    /// [`NotApplied`](super::SubmitError::NotApplied) with
    /// [`NotLeader`](crate::ProposalRefusal::NotLeader).
    ///
    /// A command that is in the log when the term ends may still be applied, before all commands of
    /// the next term. The result says so as usual, or is [`Unknown`](super::SubmitError::Unknown).
    pub fn submit(&self, command: T::Command) -> Submission<T::Reply> {
        self.node.submit_with(Retry::InTerm(self.term), command)
    }
}

impl<S: StateMachine> Leadership<S> {
    /// Like [`submit`](Leadership::submit), but for a [`StateMachine`] that decodes its commands
    /// itself.
    pub fn submit_bytes(&self, command: impl Into<Bytes>) -> Submission<S::Reply> {
        self.node.submit_bytes_with(Retry::InTerm(self.term), command.into())
    }

    /// A fencing number: each later leader has a higher one. That also holds across
    /// [`Node::restore`](super::Node::restore) and [`Node::recover`](super::Node::recover), which go on
    /// from their machine's clock, in microseconds since 1970.
    pub fn term(&self) -> u64 {
        self.term.0
    }

    /// Whether this node knows that the term has ended. `false` does not prove that it still leads.
    pub fn has_ended(&self) -> bool {
        !self.node.shared.leads(self.term)
    }

    /// Resolves once [`has_ended`](Leadership::has_ended): the node has lost the lead, stopped or
    /// failed.
    pub fn ended(&self) -> Ticket<()> {
        let (answer, ticket) = ticket(|| ());
        let mut lead = lock(&self.node.shared.lead.0);
        if lead.term() == Some(self.term) {
            push_pruned(&mut lead.awaiting_end, answer, Responder::is_awaited);
        }
        ticket
    }

    /// Like [`Handle::changes`], but the receiver ends with the term. So one call of
    /// [`recv_timeout`](EventReceiver::recv_timeout) waits for a change, a time, and the term's end.
    pub fn changes(&self) -> EventReceiver<Index> {
        self.changes.listen()
    }
}

impl<S: StateMachine> NodeShared<S> {
    fn leads(&self, term: Term) -> bool {
        let status = lock(&self.status);
        status.is_leader() && status.core.term == term
    }

    /// Called after each pass, once the status and the submissions know of the `term`. Callers are
    /// answered outside of the lock, because that runs their wakers.
    pub(super) fn announce_led_term(self: &Arc<Self>, term: Option<Term>) {
        let mut lead = lock(&self.lead.0);
        if lead.term() == term {
            return;
        }
        let begun = term.map(|term| (term, Arc::new(Listeners::of_latest())));
        let ended = mem::replace(&mut lead.current, begun.clone());
        let awaiting_end = mem::take(&mut lead.awaiting_end);
        let begun = begun.map(|it| (it, mem::take(&mut lead.awaiting_term)));
        drop(lead);
        ended.inspect(|(_, changes)| changes.close());
        drop(awaiting_end);
        let Some(((term, changes), answers)) = begun else { return };
        let leadership = Leadership { node: Handle { shared: Arc::clone(self) }, term, changes };
        answers.into_iter().for_each(|it| it.answer(Some(leadership.clone())));
    }
}

impl<S: StateMachine> Lead<S> {
    pub(super) fn new() -> Lead<S> {
        Lead(Mutex::new(LeadState::new(false)))
    }

    pub(super) fn notify_change(&self, applied: Index) {
        let current = lock(&self.0).current.clone();
        current.inspect(|(_, changes)| changes.notify(&applied));
    }

    /// The node has ended. Each ticket gets the answer that it was created with.
    pub(super) fn close(&self) {
        let last = mem::replace(&mut *lock(&self.0), LeadState::new(true));
        last.current.inspect(|(_, changes)| changes.close());
    }
}

impl<S: StateMachine> LeadState<S> {
    fn new(is_closed: bool) -> LeadState<S> {
        LeadState { current: None, awaiting_term: Vec::new(), awaiting_end: Vec::new(), is_closed }
    }

    fn term(&self) -> Option<Term> {
        self.current.as_ref().map(|(term, _)| *term)
    }
}

impl<S: StateMachine> Clone for Leadership<S> {
    fn clone(&self) -> Leadership<S> {
        Leadership { node: self.node.clone(), term: self.term, changes: Arc::clone(&self.changes) }
    }
}

impl<S: StateMachine> fmt::Debug for Leadership<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Leadership({}@{})", self.node.id(), self.term)
    }
}
