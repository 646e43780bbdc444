//! The events of a node, for anybody who listens. Each listener has a bounded queue of its own, so
//! a slow listener delays nobody.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use super::lock;
use crate::consensus::event::RoleName;
use crate::membership::Membership;
use crate::storage::error::StorageError;
use crate::types::{LogPosition, NodeId, Term};

/// How many events may wait for a listener. Beyond this the oldest are dropped and counted.
const QUEUED_MAX: usize = 1024;

/// An event of a node.
#[derive(Clone, Debug)]
pub enum NodeEvent {
    /// The leader, the term or the role has changed, or this node leads and has become ready to
    /// serve reads.
    Leadership {
        /// This node's term.
        term: Term,
        /// The role of this node.
        role: RoleName,
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
        /// Whether this node leads and has committed an entry of its own term.
        ready: bool,
    },
    /// The membership in force has changed to this one.
    Membership(Membership),
    /// The state machine is being replaced by a snapshot; nothing can be read meanwhile.
    Restoring(LogPosition),
    /// The state machine has been restored from the snapshot at this position.
    Restored(LogPosition),
    /// A snapshot of this node's state is durable.
    SnapshotTaken(LogPosition),
    /// A snapshot of this node's state could not be written; the node tries again later.
    SnapshotFailed(String),
    /// Whether the disk has room. When it is full (`false`), proposals are refused.
    DiskHasRoom(bool),
    /// A sync took longer than
    /// [`NodeOptions::slow_sync_threshold`](super::NodeOptions::slow_sync_threshold).
    SlowSync(Duration),
    /// The node has failed: it no longer votes, acknowledges or answers. The process should end.
    Failed(NodeFailure),
    /// The node was stopped, and everything that it had accepted is synced (unless the disk was
    /// full or did not respond).
    Stopped,
}

/// Why a node has failed.
#[derive(Clone, Debug)]
pub enum NodeFailure {
    /// A write or a sync failed.
    Storage(StorageError),
    /// The state machine could not be restored from a snapshot.
    Restore(String),
    /// The state machine cannot continue; see
    /// [`StateMachine::failure`](crate::state_machine::StateMachine::failure).
    State(String),
    /// One of the node's threads panicked.
    Panicked {
        /// The thread's name.
        thread: &'static str,
    },
}

impl fmt::Display for NodeFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeFailure::Storage(error) => write!(f, "the disk failed: {error}"),
            NodeFailure::Restore(why) => {
                write!(f, "the state could not be restored from its snapshot: {why}")
            }
            NodeFailure::State(why) => write!(f, "the state machine cannot continue: {why}"),
            NodeFailure::Panicked { thread } => {
                write!(f, "the {thread} thread panicked; the log above says why")
            }
        }
    }
}

impl std::error::Error for NodeFailure {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            NodeFailure::Storage(error) => Some(error),
            NodeFailure::Restore(_) | NodeFailure::State(_) | NodeFailure::Panicked { .. } => None,
        }
    }
}

/// Receives the events of a node that occur after this receiver was created. Drop the receiver to
/// stop listening.
pub struct EventReceiver<E> {
    queue: Arc<ListenerQueue<E>>,
}

/// The sending side: all listeners of one node.
pub(crate) struct Listeners<E> {
    list: Mutex<ListenerList<E>>,
}

struct ListenerList<E> {
    queues: Vec<Weak<ListenerQueue<E>>>,
    closed: bool,
}

struct ListenerQueue<E> {
    events: Mutex<EventQueue<E>>,
    arrived: Condvar,
}

struct EventQueue<E> {
    waiting: VecDeque<E>,
    missed: u64,
    closed: bool,
    waker: Option<Waker>,
}

impl<E> EventReceiver<E> {
    /// The next event; blocks until there is one. `None`: there will be no more.
    pub fn recv(&self) -> Option<E> {
        self.recv_timeout(Duration::MAX)
    }

    /// The next event, if one comes within this time.
    pub fn recv_timeout(&self, at_most: Duration) -> Option<E> {
        let ListenerQueue { events, arrived } = &*self.queue;
        let is_waiting = |events: &mut EventQueue<E>| events.waiting.is_empty() && !events.closed;
        let waited = arrived.wait_timeout_while(lock(events), at_most, is_waiting);
        waited.unwrap_or_else(PoisonError::into_inner).0.waiting.pop_front()
    }

    /// The next event, if there is one.
    pub fn try_recv(&self) -> Option<E> {
        lock(&self.queue.events).waiting.pop_front()
    }

    /// Waits asynchronously for the next event. `None`: there will be no more.
    pub async fn next(&mut self) -> Option<E> {
        poll_fn(|context| {
            let mut events = lock(&self.queue.events);
            match events.waiting.pop_front() {
                None if !events.closed => {
                    events.waker = Some(context.waker().clone());
                    Poll::Pending
                }
                event => Poll::Ready(event),
            }
        })
        .await
    }

    /// How many events were dropped because they were not taken in time.
    pub fn missed(&self) -> u64 {
        lock(&self.queue.events).missed
    }
}

impl<E: Clone> Listeners<E> {
    pub(crate) fn new() -> Listeners<E> {
        Listeners { list: Mutex::new(ListenerList { queues: Vec::new(), closed: false }) }
    }

    pub(crate) fn listen(&self) -> EventReceiver<E> {
        let mut all = lock(&self.list);
        let events =
            EventQueue { waiting: VecDeque::new(), missed: 0, closed: all.closed, waker: None };
        let queue = Arc::new(ListenerQueue { events: Mutex::new(events), arrived: Condvar::new() });
        all.queues.push(Arc::downgrade(&queue));
        EventReceiver { queue }
    }

    pub(crate) fn notify(&self, event: &E) {
        lock(&self.list).update_queues(|events| {
            if events.waiting.len() == QUEUED_MAX {
                events.waiting.pop_front();
                events.missed += 1;
            }
            events.waiting.push_back(event.clone());
        });
    }

    /// Tells all listeners that there will be no more events.
    pub(crate) fn close(&self) {
        let mut all = lock(&self.list);
        all.closed = true;
        all.update_queues(|events| events.closed = true);
    }
}

impl<E> ListenerList<E> {
    /// Changes the queue of every listener and wakes those that wait. Removes dropped listeners.
    fn update_queues(&mut self, change: impl Fn(&mut EventQueue<E>)) {
        self.queues.retain(|queue| {
            let Some(queue) = queue.upgrade() else { return false };
            let mut events = lock(&queue.events);
            change(&mut events);
            let waker = events.waker.take();
            drop(events);
            queue.arrived.notify_all();
            if let Some(waker) = waker {
                waker.wake();
            }
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_listener_loses_the_oldest_events_and_can_count_them() {
        let listeners = Listeners::new();
        let slow = listeners.listen();
        for event in 0..QUEUED_MAX + 3 {
            listeners.notify(&event);
        }
        listeners.close();
        assert_eq!(slow.missed(), 3);
        assert_eq!(slow.recv(), Some(3));
        assert_eq!(std::iter::from_fn(|| slow.recv()).count(), QUEUED_MAX - 1);
    }

    #[test]
    fn a_dropped_listener_is_removed() {
        let listeners = Listeners::new();
        let stays = listeners.listen();
        drop(listeners.listen());
        listeners.notify(&1);
        assert_eq!(lock(&listeners.list).queues.len(), 1);
        assert_eq!(stays.try_recv(), Some(1));
        assert_eq!(stays.try_recv(), None);
    }
}
