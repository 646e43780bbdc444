//! The stages of a server from its start to its stop, and the work that a stop waits for.

use std::sync::Arc;

use tokio::sync::watch;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The port is open for peers and probes. Clients wait, since many would not repeat a write.
    #[default]
    Starting,
    Serving,
    /// The node is not ready, and hands over its leadership. It still serves everything.
    HandingOver,
    /// The accept loop closes the port, and then begins the next stage.
    Closing,
    /// Clients are told to leave, and their streams end. All other requests are still served.
    Draining,
    /// The connections of peers close.
    Stopped,
}

#[derive(Clone, Debug, Default)]
pub struct Lifecycle {
    stage: watch::Sender<Stage>,
    work: Arc<Work>,
}

/// Held by each connection of a client, and by what a node does for a client without one.
#[derive(Clone, Debug, Default)]
pub struct Work(Arc<()>);

impl Lifecycle {
    pub fn has_reached(&self, stage: Stage) -> bool {
        stage <= *self.stage.borrow()
    }

    pub async fn reached(&self, stage: Stage) {
        let _ = self.stage.subscribe().wait_for(|it| stage <= *it).await;
    }

    /// A server never goes back to an earlier stage.
    pub fn advance(&self, stage: Stage) {
        self.stage.send_modify(|it| *it = stage.max(*it));
    }

    pub fn begin_work(&self) -> Work {
        Work::clone(&self.work)
    }

    pub fn work_count(&self) -> usize {
        Arc::strong_count(&self.work.0) - 1
    }
}
