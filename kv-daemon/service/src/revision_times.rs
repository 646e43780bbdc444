//! About when revisions were made, as far as one node has seen it. Nothing here is replicated or stored.
//!
//! A revision gets the time at which the node first has it, but only if the node was up to date shortly
//! before. So what it replays at a start, or receives after an absence, has no time.

use std::time::Duration;

use raft_core::types::{Index, Time};

/// How much later than the truth a time may be.
const ERROR_MAX: Duration = Duration::from_secs(5);

/// After an absence, a follower may read for this long what had waited in its connections.
const BACKLOG_TIME: Duration = Duration::from_secs(2);

const SPANS_MAX: usize = 1 << 15;

/// When there are too many spans, this many keep their seconds, and the older ones only their minutes.
const EXACT_SPANS: usize = 3600;

/// When a node last heard from its leader, or a leader from a quorum.
#[derive(Clone, Copy, Debug)]
pub struct LeaderContact {
    /// On the node's own clock.
    pub at: Time,
    /// The cluster's commit index at that time.
    pub committed: Index,
    /// Whether the node leads.
    pub is_leader: bool,
}

/// The times that one node knows.
#[derive(Debug, Default)]
pub struct RevisionTimes {
    /// The oldest first.
    spans: Vec<Span>,
    revision: u64,
    /// The revisions above `revision` were made after this time.
    current_at: Option<Time>,
    /// A contact whose commit index the node has yet to apply.
    awaited: Option<LeaderContact>,
    last_contact_at: Option<Time>,
    backlog_until: Time,
    /// Both clocks at the last observation.
    observed_at: Option<(Time, u64)>,
    /// An earlier contact may be from before the machine was suspended.
    awake_at: Time,
}

/// The revisions from `first` to `last`, which have the same time.
#[derive(Debug)]
struct Span {
    first: u64,
    last: u64,
    unix_time: u64,
}

impl RevisionTimes {
    /// Notes that the store has reached `revision`, with the entries up to `applied`. Call this regularly.
    pub fn observe(
        &mut self,
        (now, unix_time): (Time, u64),
        (applied, revision): (Index, u64),
        contact: Option<LeaderContact>,
    ) {
        self.note_clocks(now, unix_time);
        if self.revision < revision && self.is_current(now) {
            self.add(Span { first: self.revision + 1, last: revision, unix_time });
        }
        self.revision = self.revision.max(revision);
        let contact = contact.filter(|it| self.note_contact(it));
        for contact in [self.awaited.take(), contact].into_iter().flatten() {
            if contact.committed <= applied {
                self.current_at = Some(contact.at);
            } else {
                self.awaited.get_or_insert(contact);
            }
        }
    }

    /// Whether a revision that appears now gets a time.
    pub fn is_current(&self, now: Time) -> bool {
        self.current_at.is_some_and(|at| now <= at + ERROR_MAX)
    }

    /// In seconds since 1970.
    pub fn time_of(&self, revision: u64) -> Option<u64> {
        let span = self.spans.get(self.spans.partition_point(|it| it.last < revision))?;
        (span.first <= revision).then_some(span.unix_time)
    }

    /// While a machine is suspended, the node's own clock stands still.
    fn note_clocks(&mut self, now: Time, unix_time: u64) {
        if let Some((then, unix_then)) = self.observed_at.replace((now, unix_time))
            && now.since(then) + ERROR_MAX
                < Duration::from_secs(unix_time.saturating_sub(unix_then))
        {
            (self.current_at, self.awaited, self.awake_at) = (None, None, now + BACKLOG_TIME);
        }
    }

    /// Returns whether the contact tells about the present.
    fn note_contact(&mut self, contact: &LeaderContact) -> bool {
        if self.last_contact_at.replace(contact.at).is_some_and(|it| it + ERROR_MAX < contact.at) {
            self.backlog_until = contact.at + BACKLOG_TIME;
        }
        self.awake_at <= contact.at && (contact.is_leader || self.backlog_until <= contact.at)
    }

    fn add(&mut self, span: Span) {
        if !self.spans.last_mut().is_some_and(|it| it.absorb(&span)) {
            self.spans.push(span);
        }
        if self.spans.len() == SPANS_MAX {
            for span in &mut self.spans[..SPANS_MAX - EXACT_SPANS] {
                span.unix_time -= span.unix_time % 60;
            }
            self.spans.dedup_by(|next, span| span.absorb(next));
            self.spans.drain(..self.spans.len().saturating_sub(SPANS_MAX - EXACT_SPANS));
        }
    }
}

impl Span {
    fn absorb(&mut self, next: &Span) -> bool {
        let continues = (self.last + 1, self.unix_time) == (next.first, next.unix_time);
        if continues {
            self.last = next.last;
        }
        continues
    }
}
