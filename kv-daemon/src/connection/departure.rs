//! When a connection has to leave a server that stops.
//!
//! A client is told as soon as the server drains. If it comes back, it may stay until the port is closed. Otherwise
//! it would connect for each request, and closing the port resets the connections that are just being made.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::lifecycle::{Lifecycle, Stage, Work};

/// HTTP/1.1 can tell a client only in a response. Closing an idle connection may cross a request, so the client
/// gets this long to send one.
const IDLE_GRACE: Duration = Duration::from_millis(750);

pub struct Departure {
    lifecycle: Lifecycle,
    due_at: Stage,
    /// `None` for a peer, which a stop does not wait for.
    work: Mutex<Option<Work>>,
}

impl Departure {
    pub fn new(lifecycle: &Lifecycle) -> Departure {
        let due_at =
            if lifecycle.has_reached(Stage::Draining) { Stage::Closing } else { Stage::Draining };
        Departure {
            lifecycle: lifecycle.clone(),
            due_at,
            work: Some(lifecycle.begin_connection()).into(),
        }
    }

    /// Waits until the server has started, and returns whether it still takes clients of gRPC. Those send no call
    /// before the server's first frame, and use other nodes meanwhile.
    pub async fn may_greet(&self) -> bool {
        self.lifecycle.reached(Stage::Serving).await;
        !self.lifecycle.has_reached(Stage::Draining)
    }

    pub fn stay_as_peer(&self) {
        *self.work() = None;
    }

    /// Whether the client has to be told to leave.
    pub fn is_due(&self) -> bool {
        self.lifecycle.has_reached(self.due_at) && self.work().is_some()
    }

    pub async fn due(&self) {
        self.lifecycle.reached(self.due_at).await;
    }

    /// Waits until the connection is to be closed as soon as it is idle.
    pub async fn overdue(&self) {
        self.due().await;
        let stopped = || self.lifecycle.reached(Stage::Stopped);
        let _ = tokio::time::timeout(IDLE_GRACE, stopped()).await;
        if !self.is_due() {
            stopped().await;
        }
    }

    fn work(&self) -> MutexGuard<'_, Option<Work>> {
        self.work.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
