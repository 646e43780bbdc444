//! Tells a watch that it has changes to read, and from which revision on.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

#[derive(Debug, Default)]
pub struct Signal {
    notify: Notify,
    /// The lowest revision that was given to `raise` since the last call of
    /// `take_first_unread_revision`; `u64::MAX` if there is none. It starts at 0, so that a new
    /// watch skips no changes.
    first_unread_revision: AtomicU64,
}

impl Signal {
    /// Wakes the watch and tells it that there might be changes at `revision` or later.
    pub fn raise(&self, revision: u64) {
        self.first_unread_revision.fetch_min(revision, Ordering::AcqRel);
        self.notify.notify_one();
    }

    pub async fn wait_until_raised(&self) {
        self.notify.notified().await;
    }

    /// Returns the revision from which the watch has to read (`u64::MAX` if there were no changes),
    /// and marks all changes as read.
    pub fn take_first_unread_revision(&self) -> u64 {
        self.first_unread_revision.swap(u64::MAX, Ordering::AcqRel)
    }
}
