//! The settings of the transport that connects a node to its peers, and the threads on which the
//! transport's tasks run.

use std::sync::Arc;
use std::time::Duration;

use raft_core::internal::Deadlines;
use raft_core::transport::stream::StreamKind;
use raft_core::types::{ClusterId, NodeId};
use tokio::runtime;

use kv_client::tls::ClientTls;

/// Settings of the transport.
#[derive(Clone, Debug)]
pub struct PeersConfig {
    /// This node.
    pub node_id: NodeId,
    /// The cluster that this node belongs to.
    pub cluster: ClusterId,
    /// How long to wait for a peer's answer. A stream opened by this node counts as lost if a
    /// heartbeat is not answered within 1.25 times this duration. Default: 400 ms; the server uses
    /// its `--election-timeout`. With a smaller value, a busy peer is mistaken for a lost one. A
    /// larger value delays reconnecting after a network failure.
    pub answer_timeout: Duration,
    /// How long the body of a single HTTP request may take to arrive. Default: 10 s. With a smaller
    /// value, snapshot chunks may never get through a slow network. A larger value lets unfinished
    /// requests occupy resources for longer.
    pub body_timeout: Duration,
    /// The certificates for connections between nodes; `None` without TLS.
    pub tls: Option<Arc<ClientTls>>,
}

impl PeersConfig {
    /// The defaults for this node.
    pub fn new(node_id: NodeId, cluster: ClusterId) -> PeersConfig {
        PeersConfig {
            node_id,
            cluster,
            answer_timeout: Duration::from_millis(400),
            body_timeout: Duration::from_secs(10),
            tls: None,
        }
    }

    pub(super) fn deadlines(&self) -> Deadlines {
        Deadlines::new(self.answer_timeout)
    }
}

/// The runtimes on which the transport's tasks run. They must outlive the transport, which is
/// [`Peers`](super::Peers).
#[derive(Clone, Debug)]
pub struct PeerThreads {
    /// One thread that opens streams to peers, writes small messages to them, and reads the
    /// answers. This thread also serves clients.
    pub outgoing: runtime::Handle,
    /// One thread that reads the control messages of peers, such as heartbeats. It never blocks.
    pub control: runtime::Handle,
    /// One thread that reads the appends (new log entries) of peers. It may block on the disk.
    pub log: runtime::Handle,
    /// The general tokio runtime (one or more threads), for large transfers that are not urgent.
    pub bulk: runtime::Handle,
}

impl PeerThreads {
    /// The thread that reads an incoming stream of this kind.
    pub(super) fn for_accepted_stream(&self, kind: StreamKind) -> &runtime::Handle {
        match kind {
            StreamKind::Control => &self.control,
            StreamKind::Log => &self.log,
        }
    }
}
