//! The uploads at one leader take turns, in the order in which they ask. A turn lasts for one entry with
//! chunks, from its proposal to its outcome.

use std::collections::VecDeque;

use bytes::Bytes;
use raft_core::consensus::event::ProposalRefusal;
use raft_core::proposals::Outcome;
use raft_core::types::Time;

use super::{ENTRIES_IN_FLIGHT, Pace, Proposal};
use crate::store::command::Reply;
use crate::store::shared::SharedStore;

/// What all uploads at a leader share. `W` is the driver's means of waking an upload.
pub struct Turns<W> {
    /// The first [`ENTRIES_IN_FLIGHT`] have a turn.
    queue: VecDeque<(u64, W)>,
    pace: Pace,
    chunk_bytes: usize,
    entry_bytes_max: usize,
    last_ticket: u64,
}

/// A [`Proposal`] whose chunks wait for their turns.
pub struct Upload<W> {
    proposal: Proposal,
    waker: W,
    /// Its place in the queue, while it has one.
    ticket: Option<u64>,
    /// When the chunks in flight were proposed, and how many they are.
    in_flight: Option<(Time, usize)>,
}

/// What the driver does next.
pub enum UploadStep {
    /// Propose this entry, and pass its outcome to [`Upload::on_outcome`].
    Propose(Bytes),
    /// Step again when this upload is woken, or at its deadline.
    Wait,
    /// The outcome of the whole command. Call [`Upload::close`].
    End(Outcome<Reply>),
}

impl<W> Turns<W> {
    /// An entry gets chunks of up to `entry_bytes_max` in all, but at least one.
    pub fn new(chunk_bytes: usize, entry_bytes_max: usize) -> Turns<W> {
        let (queue, pace) = Default::default();
        Turns { queue, pace, chunk_bytes, entry_bytes_max, last_ticket: 0 }
    }

    /// Whether no upload has a turn or waits for one.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty()
    }

    fn place_of(&self, ticket: u64) -> Option<usize> {
        self.queue.binary_search_by_key(&ticket, |(ticket, _)| *ticket).ok()
    }
}

impl<W: Clone> Upload<W> {
    /// `waker` is handed out when this upload gets a turn.
    pub fn new(proposal: Proposal, waker: W) -> Upload<W> {
        Upload { proposal, waker, ticket: None, in_flight: None }
    }

    /// Called at the beginning, after a wait, and after an entry that was not the last.
    pub fn step(
        &mut self,
        (now, deadline): (Time, Time),
        turns: &mut Turns<W>,
        store: &SharedStore,
    ) -> UploadStep {
        if !self.proposal.is_staging() {
            return UploadStep::Propose(self.proposal.next_entry(0));
        }
        if deadline <= now {
            return UploadStep::End(Outcome::Refused(ProposalRefusal::Deadline));
        }
        let ticket = *self.ticket.get_or_insert_with(|| {
            turns.last_ticket += 1;
            turns.queue.push_back((turns.last_ticket, self.waker.clone()));
            turns.last_ticket
        });
        if turns.place_of(ticket).is_none_or(|place| ENTRIES_IN_FLIGHT <= place) {
            return UploadStep::Wait;
        }
        let bytes_max = turns.pace.chunks_per_entry(store) * turns.chunk_bytes;
        let entry = self.proposal.next_entry(bytes_max.min(turns.entry_bytes_max));
        self.in_flight = Some((now, entry.len() / turns.chunk_bytes));
        UploadStep::Propose(entry)
    }

    /// Takes the outcome of an entry. Returns that of the command if no entry follows, and whom to wake.
    pub fn on_outcome(
        &mut self,
        now: Time,
        turns: &mut Turns<W>,
        outcome: Outcome<Reply>,
    ) -> (Option<Outcome<Reply>>, Option<W>) {
        if let Some((proposed_at, chunk_count)) = self.in_flight.take() {
            turns.pace.record_commit(chunk_count, now.since(proposed_at));
        }
        (self.proposal.on_outcome(outcome), self.leave(turns))
    }

    /// Ends the upload at any step, also if its client has gone away. Returns an entry that cleans up, for
    /// which nobody waits, and whom to wake.
    pub fn close(&mut self, turns: &mut Turns<W>) -> (Option<Bytes>, Option<W>) {
        (self.proposal.cleanup(), self.leave(turns))
    }

    fn leave(&mut self, turns: &mut Turns<W>) -> Option<W> {
        let place = turns.place_of(self.ticket.take()?)?;
        turns.queue.remove(place);
        let next = turns.queue.get(ENTRIES_IN_FLIGHT - 1).filter(|_| place < ENTRIES_IN_FLIGHT);
        next.map(|(_, waker)| waker.clone())
    }
}
