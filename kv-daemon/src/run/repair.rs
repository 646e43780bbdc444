//! Carries the requests of [`raft_core::internal::repair`] between nodes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use hyper::{HeaderMap, Method, StatusCode};
use kv_service::rights::Principal;
use raft_core::cluster::Settings;
use raft_core::internal::Witness;
use raft_core::internal::repair::{Repair, Source};
use raft_core::node::RepairPeers;
use raft_core::storage::disk::Disk;
use tokio::runtime;

use super::node_task::NodeTask;
use crate::node::KvNode;
use crate::spawn;
use crate::transport::PeerServer;
use crate::transport::discovery::send_as;
use crate::transport::headers::problem_detail;

/// For use on a blocking thread.
pub struct Peers {
    pub node: Arc<KvNode>,
    pub peer_server: PeerServer,
    /// The repair ends with the task that holds this.
    pub waiter: Weak<()>,
}

impl RepairPeers for Peers {
    fn address_and_settings(&self) -> (String, Settings) {
        self.node.driver().address_and_settings()
    }

    fn ask(&mut self, address: &str, query: Bytes, timeout: Duration) -> Result<Bytes, String> {
        let (address, tls) = (address.to_owned(), self.node.tls.between_nodes.clone());
        let runtime = runtime::Handle::current();
        // A task of its own is cancelled if the runtime ends.
        let request = spawn::task_on(&runtime, async move {
            send_as(
                &Principal::Trusted,
                &address,
                tls.as_deref(),
                (Method::POST, "/raft/repair"),
                query,
                HeaderMap::new(),
                timeout,
            )
            .await
        });
        let answer = runtime.block_on(request).map_err(|why| why.to_string())??;
        match answer.status {
            StatusCode::OK => Ok(answer.body),
            _ => Err(problem_detail(&answer.body)),
        }
    }

    fn on_progress(&mut self, repair: &mut Repair, _is_waiting: bool) -> bool {
        let caller = self.peer_server.peer_that_expects_us().borrow().clone();
        caller.into_iter().for_each(|it| repair.add_peer(it.address));
        self.node.integrity().repair = Some(repair.explain());
        self.waiter.strong_count() != 0
    }
}

impl NodeTask {
    /// Lets damaged nodes read from this directory, and starting ones get its table.
    pub fn offer_copies(&self, disk: Arc<dyn Disk>) {
        self.peer_server.set_witness(Witness::load(&disk));
        let (source, node) = (Source::new(disk), Arc::clone(&self.node));
        self.peer_server.set_repair_source(Arc::new(move |query| {
            let status = node.raft().map(|raft| raft.status());
            node.raft().inspect(|raft| source.read_values_from(raft.values()));
            source.answer(query, status.as_ref().map(|it| &it.core))
        }));
    }
}
