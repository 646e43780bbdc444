//! The order in which a server stops.

use std::sync::PoisonError;
use std::time::{Duration, Instant};

use kv_service::store::shared::SharedStore;
use raft_core::internal::{check_files, findings};
use raft_core::node::Handle;

use super::Server;
use super::announce::notify_service_manager;
use crate::lifecycle::Stage;
use crate::node::name_of;
use crate::spawn;

/// How long a stopping leader waits for another node to take over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the port of a busy node stays open after that. A load balancer can notice that the node is not ready, and
/// the new leader can connect.
const OPEN_PORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping node serves its clients. This includes the two timeouts above.
const REQUEST_DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// A node is idle after this long without work. A client may be about to reconnect, and a follower may not have
/// heard of the new leader yet.
const QUIET_TIME: Duration = Duration::from_millis(50);
/// How long a stopping node waits for the cluster to drop its unfinished uploads.
const ABANDON_TIMEOUT: Duration = Duration::from_millis(400);
/// How long the only voter waits for a snapshot that takes the place of damaged or deleted files. This
/// comes on top of the other timeouts.
const HEALING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping node waits for the last writes to the disk.
const SYNC_TIMEOUT: Duration = Duration::from_millis(1200);
/// How long a stopping node waits for clients to read the end of their responses. This timeout and
/// the others must add up to less than the 5 s that [`Server::stop`] promises.
const RESPONSE_FLUSH_TIMEOUT: Duration = Duration::from_millis(300);

impl Server {
    /// Transfers leadership, serves its clients until they have left, syncs the log, and closes all
    /// connections. This takes less than 5 s, even without a majority. A single node whose files are
    /// damaged takes up to 5 s more.
    pub async fn stop(self) {
        notify_service_manager("STOPPING=1");
        self.shut_down().await;
    }

    pub(super) async fn shut_down(mut self) {
        let drain_deadline = Instant::now() + REQUEST_DRAIN_TIMEOUT;
        self.node.announce_stop();
        self.transfer_leadership().await;
        self.drain(drain_deadline).await;
        self.node.refuse_new_requests();
        self.node.abandon_streamed_puts(Instant::now() + ABANDON_TIMEOUT).await;
        self.wait_for_healing().await;
        self.node.lifecycle.advance(Stage::Stopped);
        self.node_task.abort();
        let raft = self.raft_node.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(raft) = raft {
            // Stopping Raft also answers the waiting requests, with their outcome if it is known.
            let stop_task = spawn::blocking(|| raft.stop());
            match tokio::time::timeout(SYNC_TIMEOUT, stop_task).await {
                Ok(Ok(Ok(()))) => log::info!("stopping: the log is synced"),
                Ok(Ok(Err(failure))) => log::error!("stopping: {failure}"),
                Ok(Err(_)) | Err(_) => {
                    log::error!("stopping: the log could not be synced within {SYNC_TIMEOUT:?}")
                }
            }
        }
        if let Some(raft) = self.node.raft() {
            raft.close_connections();
        }
        self.accept_loop.finish(RESPONSE_FLUSH_TIMEOUT).await;
        self.metrics_task.shutdown().await;
        log::info!("stopped");
    }

    async fn drain(&self, deadline: Instant) {
        let lifecycle = &self.node.lifecycle;
        self.wait_until_idle(Instant::now() + OPEN_PORT_TIMEOUT).await;
        lifecycle.advance(Stage::Closing);
        let _ = tokio::time::timeout_at(deadline.into(), lifecycle.reached(Stage::Draining)).await;
        self.node.watches.close();
        self.wait_until_idle(deadline).await;
        if let count @ 1.. = lifecycle.work_count() {
            log::info!(
                "stopping: {count} connections or requests are still in progress after {REQUEST_DRAIN_TIMEOUT:?}"
            );
        }
    }

    async fn wait_until_idle(&self, deadline: Instant) {
        let mut busy_at = Instant::now();
        while Instant::now() < deadline.min(busy_at + QUIET_TIME) {
            tokio::time::sleep(Duration::from_millis(5)).await;
            if 0 < self.node.lifecycle.work_count() {
                busy_at = Instant::now();
            }
        }
    }

    fn handle(&self) -> Option<Handle<SharedStore>> {
        self.raft_node
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .as_ref()
            .map(|it| it.handle().clone())
    }

    /// With other voters, the next start repairs the files.
    async fn wait_for_healing(&self) {
        let Some(handle) = &self.handle() else { return };
        let status = handle.status();
        if status.failure.is_some() || status.core.membership.voters().len() != 1 {
            return;
        }
        let healed = async {
            let node = handle.clone();
            let _ = spawn::blocking(move || check_files(&node)).await;
            while findings(handle).has_any() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        if tokio::time::timeout(HEALING_TIMEOUT, healed).await.is_err() {
            log::error!(
                "stopping: damaged files are not replaced yet, so the next start may need kv recover"
            );
        }
    }

    async fn transfer_leadership(&self) {
        let Some(handle) = self.handle() else { return };
        let status = handle.status();
        let voters = status.core.membership.voters();
        if !status.is_leader() || voters.iter().all(|id| *id == self.node.me.node_id) {
            return;
        }
        log::info!("stopping: transferring leadership");
        match tokio::time::timeout(TRANSFER_TIMEOUT, handle.transfer_leadership(None)).await {
            Ok(Ok(leader)) => {
                log::info!("stopping: {} is the new leader", name_of(&status, leader))
            }
            Ok(Err(failure)) => {
                log::info!("stopping: no other node took over leadership ({failure:?})")
            }
            Err(_) => log::info!(
                "stopping: no other node took over leadership within {TRANSFER_TIMEOUT:?}"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopping_takes_less_than_five_seconds() {
        assert!(TRANSFER_TIMEOUT + OPEN_PORT_TIMEOUT < REQUEST_DRAIN_TIMEOUT);
        assert!(
            REQUEST_DRAIN_TIMEOUT + ABANDON_TIMEOUT + SYNC_TIMEOUT + RESPONSE_FLUSH_TIMEOUT
                < Duration::from_secs(5)
        );
    }
}
