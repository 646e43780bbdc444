//! Runs a replica (the consensus core and your state machine) on threads.
//!
//! | thread | what it does | when it ends |
//! |---|---|---|
//! | `raft` | wakes at deadlines, and runs the step loop (see below) when no other thread does | when the node stops or fails |
//! | `apply` | makes all calls into the state machine, and runs the closures of reads | after the raft thread |
//! | `wal` | writes and syncs the write-ahead log (WAL), with all waiting writes in one batch | after the raft thread |
//! | `files` | creates the next log file in advance, removes old ones | after the WAL thread |
//! | `snapshot-writer` | writes snapshots of this node's state | after the raft thread |
//! | `snapshot-reader` | reads snapshots, to send them or to restore this node's state | after the raft thread |
//! | `submit` | sends submitted commands to the leader | after the raft thread |
//! | `member` | contacts members that this node has not heard from, records new addresses; started only by [`Node::open_member`] | after the raft thread |
//!
//! **Which thread does the work.** On an idle machine, the latency of a request depends on how many
//! threads are woken one after the other. So the node wakes as few threads as the protocol allows.
//!
//! One run of the step loop (`step_loop.rs`) is called a *pass*. It feeds the waiting events to the
//! replica and dispatches the resulting work, and it never blocks. The thread that delivers an
//! event (such as a message, or the end of a sync) runs a pass itself. If another thread is already
//! in a pass, the event waits, and the raft thread handles it afterwards.
//!
//! A pass sends entries to the followers before the local log is written, because replication takes
//! longer than the local write. A thread that called [`Handle::receive_and_sync`] is allowed to
//! wait for the disk, so after its pass it writes and syncs the log itself. Any other thread wakes
//! the WAL thread as its last action. A thread never wakes another thread while holding a lock that
//! the woken thread needs.
//!
//! This module makes no Raft decisions, and every queue is bounded. If a thread fails or a pass
//! panics, the node ends: every waiting caller gets an answer, listeners get [`NodeEvent::Failed`],
//! and nothing is acknowledged any more.
//!
//! [`Node`] starts and stops the threads, [`Handle`] is what the rest of the program uses, and a
//! [`Ticket`] lets a caller wait for the answer to its request.

mod admin;
mod apply_thread;
mod awaiting;
mod backup;
mod batching;
mod clock;
mod errors;
mod events;
pub(crate) mod first_state;
mod forming;
mod handle;
mod inbox;
mod leadership;
mod member;
mod metrics;
mod new_cluster;
mod once;
mod open;
mod options;
pub(crate) mod prometheus;
pub(crate) mod recover;
mod remains;
mod repairing;
mod scrub_thread;
mod snapshot_threads;
pub(crate) mod sources;
mod status;
mod step_loop;
mod stepper;
mod submission;
mod submit_thread;
pub(crate) mod survivors;
mod throttle;
mod ticket;
mod upgrade;
mod value_threads;
mod wal;
mod worker;

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
#[doc(hidden)]
pub use {recover::packs_for_new_cluster, remains::Remains, repairing::RepairPeers};

pub use awaiting::unblock;
pub use errors::{NewClusterError, OpenError, RemoveError, SubmitError, UpgradeError};
pub use events::{EventReceiver, NodeEvent, NodeFailure};
pub use forming::{form, join, persist_decision};
pub use handle::Handle;
pub use inbox::InboxLimits;
pub use leadership::Leadership;
pub use member::{Discovery, MemberOptions};
pub use metrics::{NodeMetrics, SYNC_BUCKETS_MICROS};
pub use new_cluster::RecoveryReport;
pub use once::OnceError;
pub use open::{Node, OpenedNode, random_bits};
pub use options::NodeOptions;
pub use recover::{LogSummary, RecoverError, StoppedNode, create_recovered_node, form_with_state};
pub use status::NodeStatus;
pub use submission::{Submission, SubmissionStage};
pub use ticket::Ticket;

/// Takes a lock, even if a thread panicked while holding the lock. This is safe because no lock is
/// held across a call that could leave the protected data half changed.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits on a condition variable, for at most the given time. May also wake up spuriously.
pub(crate) fn wait_timeout<'a, T>(
    condvar: &Condvar,
    guard: MutexGuard<'a, T>,
    timeout: Duration,
) -> MutexGuard<'a, T> {
    condvar.wait_timeout(guard, timeout).unwrap_or_else(PoisonError::into_inner).0
}
