//! Tells a watch that it has changes to read, and from which revision on.

use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;

#[derive(Debug)]
pub struct Signal {
    waker: Waker,
    /// The lowest revision that was given to `raise` since the last call of
    /// `take_first_unread_revision`; `u64::MAX` if there is none. It starts at 0, so that a new
    /// watch skips no changes.
    first_unread_revision: AtomicU64,
}

impl Signal {
    pub fn new(waker: Waker) -> Signal {
        Signal { waker, first_unread_revision: AtomicU64::new(0) }
    }

    /// Wakes the watch and tells it that there might be changes at `revision` or later.
    pub fn raise(&self, revision: u64) {
        self.first_unread_revision.fetch_min(revision, Ordering::AcqRel);
        self.waker.wake_by_ref();
    }

    /// Returns the revision from which the watch has to read (`u64::MAX` if there were no changes),
    /// and marks all changes as read.
    pub fn take_first_unread_revision(&self) -> u64 {
        self.first_unread_revision.swap(u64::MAX, Ordering::AcqRel)
    }
}
