//! When a connection has to leave a server that stops.
//!
//! A client is told only after the port is closed. Otherwise a load balancer could bring it back to this server,
//! which would end its streams again, or reset its new connection by closing the port.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::lifecycle::{Lifecycle, Stage, Work};

/// HTTP/1.1 can tell a client only in a response. Closing an idle connection may cross a request, so the client
/// gets this long to send one.
const IDLE_GRACE: Duration = Duration::from_millis(750);

pub struct Departure {
    lifecycle: Lifecycle,
    /// `None` for a peer, which a stop does not wait for.
    work: Mutex<Option<Work>>,
}

impl Departure {
    pub fn new(lifecycle: &Lifecycle) -> Departure {
        Departure { lifecycle: lifecycle.clone(), work: Some(lifecycle.begin_work()).into() }
    }

    /// Waits until the server has started. Clients of gRPC are not greeted before, so that those who know other nodes
    /// use them meanwhile.
    pub async fn started(&self) {
        self.lifecycle.reached(Stage::Serving).await;
    }

    pub fn stay_as_peer(&self) {
        *self.work() = None;
    }

    /// Whether the client has to be told to leave.
    pub fn is_due(&self) -> bool {
        self.lifecycle.has_reached(Stage::Draining) && self.work().is_some()
    }

    pub async fn due(&self) {
        self.lifecycle.reached(Stage::Draining).await;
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
