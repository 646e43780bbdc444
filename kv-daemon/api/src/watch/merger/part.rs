//! What a merger has received from one cluster, and how much of that it has delivered.

use std::collections::VecDeque;

use carp::{ClusterName, Epoch};

use super::Change;
use crate::keys::{Event, EventId};
use crate::watch::position::end_of_revision;

/// Beyond this size of its queue, a cluster is not read any further.
const QUEUED_BYTES_MAX: usize = 64 << 10;
/// About how much memory a queued event takes, without its key and values.
const EVENT_OVERHEAD_BYTES: usize = 256;

pub(super) struct Part<T, E> {
    /// `None` until the watch has seen a shard map.
    pub name: Option<ClusterName>,
    /// The id of the last message, after which a new connection continues.
    pub last_id: Option<EventId>,
    /// The position after all that was received. It is within a revision only if more of that may follow.
    received: Option<EventId>,
    /// The position before the queue, unless that is empty.
    delivered: Option<EventId>,
    queue: VecDeque<Queued<T>>,
    queued_bytes: usize,
    /// The last move of which this cluster has told.
    pub last_move: Move,
    /// The changes that this cluster has made before the moves up to this number are delivered.
    pub cleared_move: u64,
    pub question: Option<Question>,
    pub membership: Membership,
    /// Whether a server has closed a stream normally, and none has said since that the cluster is a member.
    pub was_closed: bool,
    pub end: Option<End<E>>,
}

pub(super) struct Queued<T> {
    pub event: Event,
    extra: T,
    /// `None` until the next message shows it.
    pub more: Option<bool>,
    /// The last move of the cluster when the event came.
    pub last_move: Move,
    /// Its place among the events of all clusters, by arrival.
    pub number: u64,
}

/// Slots may have arrived at a cluster up to this revision.
#[derive(Clone, Copy, Default)]
pub(super) struct Move {
    pub revision: u64,
    /// Its place among the moves of all clusters, in the order in which the merger has heard of them.
    pub number: u64,
}

/// Asks a cluster for the revision of its last move.
#[derive(Clone, Copy)]
pub(super) struct Question {
    /// The moves up to this number had happened when it was asked.
    pub move_number: u64,
    pub answer: Option<u64>,
}

#[derive(Clone, Copy)]
pub(super) enum Membership {
    /// The newest map that lists the cluster has this epoch.
    ListedAt(Epoch),
    /// The cluster itself has said that it has left. All its changes are below this revision, which a node of
    /// 0.7.0 does not tell.
    Left(Option<u64>),
}

/// Nothing more comes from the cluster.
pub(super) enum End<E> {
    Complete,
    /// Holds the error until it is delivered.
    Failed(Option<E>),
}

impl<T, E> Part<T, E> {
    pub fn new(name: Option<ClusterName>, after: Option<EventId>, epoch: Epoch) -> Self {
        Part {
            name,
            last_id: after,
            received: after,
            delivered: None,
            queue: VecDeque::new(),
            queued_bytes: 0,
            last_move: Move::default(),
            cleared_move: 0,
            question: None,
            membership: Membership::ListedAt(epoch),
            was_closed: false,
            end: None,
        }
    }

    /// There is always room for a second event, which may be needed to see where a revision ends.
    pub fn has_room(&self) -> bool {
        self.queue.len() < 2 || self.queued_bytes < QUEUED_BYTES_MAX
    }

    pub fn push(&mut self, event: Event, extra: T, more: Option<bool>, number: u64) {
        let id = event.id;
        self.mark_last_event(|revision| Some(revision == id.revision));
        if self.queue.is_empty() {
            self.delivered = self.received;
        }
        (self.last_id, self.received) = (Some(id), Some(position_after(id, more != Some(false))));
        self.queued_bytes += bytes_of(&event);
        self.queue.push_back(Queued { event, extra, more, last_move: self.last_move, number });
    }

    /// All events up to `id` have been received.
    pub fn advance(&mut self, id: EventId) {
        let whole = match id == end_of_revision(id.revision) {
            true => id,
            false => end_of_revision(id.revision.saturating_sub(1)),
        };
        self.mark_last_event(|revision| (revision <= whole.revision).then_some(false));
        self.last_id = self.last_id.max(Some(id));
        self.received = self.received.max(Some(whole));
    }

    pub fn finish(&mut self, end: End<E>) {
        self.mark_last_event(|_| Some(matches!(end, End::Failed(_))));
        self.end = Some(end);
    }

    fn mark_last_event(&mut self, more_of: impl FnOnce(u64) -> Option<bool>) {
        if let Some(last) = self.queue.back_mut().filter(|it| it.more.is_none()) {
            last.more = more_of(last.event.id.revision);
        }
    }

    pub fn head(&self) -> Option<&Queued<T>> {
        self.queue.front()
    }

    pub fn pop(&mut self) -> Option<Change<T>> {
        let Queued { event, extra, more, .. } = self.queue.pop_front()?;
        let more = more == Some(true);
        self.queued_bytes -= bytes_of(&event);
        self.delivered = Some(position_after(event.id, more));
        Some(Change { event, extra, more })
    }

    /// The position after what has been delivered; `None` until the beginning is fixed.
    pub fn position(&self) -> Option<EventId> {
        if self.queue.is_empty() { self.received } else { self.delivered }
    }

    /// Whether all changes below this revision have been delivered.
    pub fn has_delivered_below(&self, revision: u64) -> bool {
        match self.head() {
            Some(head) => revision <= head.event.id.revision,
            None => self.has_received_below(revision),
        }
    }

    pub fn has_received_below(&self, revision: u64) -> bool {
        Some(end_of_revision(revision.saturating_sub(1))) <= self.received
    }

    /// Whether a revision has been delivered in part, perhaps before the watch was resumed.
    pub fn is_within_revision(&self) -> bool {
        self.position().is_some_and(|it| {
            it != end_of_revision(it.revision)
                && !self.has_delivered_below(it.revision.saturating_add(1))
        })
    }

    /// Whether only another message can show if the last revision is complete.
    pub fn is_end_of_revision_unknown(&self) -> bool {
        self.received.is_some_and(|it| it != end_of_revision(it.revision))
    }

    /// Whether the cluster has left the map, and all its changes have been received.
    pub fn is_drained(&self) -> bool {
        match self.membership {
            Membership::ListedAt(_) => false,
            // A cluster that was forgotten has changes after its last move.
            Membership::Left(Some(revision)) => {
                self.has_received_below(revision) && !self.is_end_of_revision_unknown()
            }
            Membership::Left(None) => self.was_closed,
        }
    }

    /// Whether the cluster may still have something to deliver.
    pub fn is_active(&self) -> bool {
        self.head().is_some() || self.end.is_none() && !self.is_drained()
    }
}

fn position_after(id: EventId, more: bool) -> EventId {
    if more { id } else { end_of_revision(id.revision) }
}

fn bytes_of(event: &Event) -> usize {
    let values = event.record.iter().chain(&event.previous);
    EVENT_OVERHEAD_BYTES + event.key.len() + values.map(|it| it.value.len()).sum::<usize>()
}
