//! Connects the open watches of this node to tokio. `kv_service` decides whom to wake, and what a
//! woken watch reads.

mod driver;
mod followed;

use std::pin::pin;
use std::sync::Arc;
use std::task::Wake;
use std::time::Duration;

use kv_api::key_range::KeyRange;
use kv_api::watch::notice::ShardNotice;
use kv_service::store::shared::SharedStore;
use kv_service::watch::notice::ShardNotices;
use kv_service::watch::registry::{
    WatchDispatcher, WatchRegistration as Registration, Watches, gets_changes,
};
use kv_service::watch::subscription::WatchEnd;
use raft_core::node::Handle;
use tokio::sync::Notify;

use crate::connection::batched_wake::with_batched_wake;
use crate::node::RunningRaft;

pub use self::driver::{MEMORY_RETRY_INTERVAL, WatchDriver};
pub use self::followed::{Change, FollowedWatch, Start, Wanted, position_before};

/// The registration that lets a watch be woken. Dropping this value ends the watch.
pub struct WatchRegistration {
    pub source: Arc<Registration>,
    woken: Arc<Woken>,
}

#[derive(Default)]
struct Woken(Notify);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.notify_one();
    }
}

impl WatchRegistration {
    /// Only later changes wake the watch, so register first and read the store afterwards.
    pub fn new(watches: Arc<Watches>, range: KeyRange) -> WatchRegistration {
        let woken = Arc::new(Woken::default());
        let source = Arc::new(Registration::new(watches, range, Arc::clone(&woken).into()));
        WatchRegistration { source, woken }
    }

    /// Waits until a key of the range might have changed, or the watch has ended.
    pub async fn changed(&self) {
        with_batched_wake(pin!(self.woken.0.notified())).await;
    }
}

/// See [`ShardNotices::due`].
pub fn due_notice(
    raft: &RunningRaft,
    notices: &mut ShardNotices,
) -> Result<Option<ShardNotice>, WatchEnd> {
    notices.due(&raft.store)
}

/// Wakes the watches whenever `store_changed` is notified.
pub async fn run(
    watches: Arc<Watches>,
    store_changed: Arc<Notify>,
    raft: Handle<SharedStore>,
    store: SharedStore,
) {
    let mut dispatcher = WatchDispatcher::new(Arc::clone(&watches), &store);
    while !raft.status().is_stop_requested {
        match tokio::time::timeout(Duration::from_secs(1), store_changed.notified()).await {
            Ok(()) => dispatcher.on_changes(raft.now(), &store),
            Err(_) => {
                let (now, leader) = (raft.now(), raft.status().leader());
                dispatcher.on_idle(now, gets_changes(now, leader, raft.lag()));
            }
        }
    }
    watches.end_all();
}
