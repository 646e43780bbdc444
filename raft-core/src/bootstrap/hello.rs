//! A node's description of itself, sent in answer to a hello request (`GET /raft/hello` in
//! kv-daemon). New nodes exchange these answers to find each other and to form a cluster. An answer
//! is only information: the node promises nothing by sending it.

use crate::legacy::STORED_NAME_BYTES_MAX;
use crate::types::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use super::hex_id;

/// The version of the protocol between nodes. It is increased whenever older nodes would
/// misinterpret a message.
pub const PROTOCOL_VERSION: u32 = 3;

/// Size limits for a `Hello`, which may come from an untrusted process.
pub(crate) const ADDRESS_BYTES_MAX: usize = 300;
const LISTED_NODES_MAX: usize = 256;

/// A node's id, name and address. The nodes that form a new cluster compute the cluster's id by
/// hashing the `Identity` of each of them, so they all get the same id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Identity {
    /// The random id that is stored in the node's data directory.
    #[serde(with = "hex_id")]
    pub node_id: NodeId,
    /// The node's human-readable name (`--id`).
    pub name: String,
    /// `host:port` at which other nodes reach this node.
    pub address: String,
}

/// What a node answers to "who are you?".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The node that answers.
    #[serde(flatten)]
    pub identity: Identity,
    /// Whether the node belongs to a cluster.
    #[serde(flatten)]
    pub state: NodeState,
    /// A fresh node (one without a cluster) lists itself and the nodes that have answered it. A
    /// member lists the members of its cluster, or no nodes if it has not read its log yet.
    #[serde(rename = "set")]
    pub known_nodes: Vec<Identity>,
    /// The addresses in the node's `--peers`. Nodes with different `known_nodes` cannot form a
    /// cluster; the addresses are used only to explain that difference to operators.
    pub peers: Vec<String>,
    /// See [`PROTOCOL_VERSION`].
    pub protocol: u32,
    /// The program's version, shown in messages to operators.
    pub version: String,
}

/// Whether a node belongs to a cluster yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum NodeState {
    /// The node belongs to no cluster yet.
    Fresh {
        /// The id of the cluster that the node would form with the nodes it knows: a digest of
        /// their identities. `None` until all its peers have answered.
        #[serde(with = "hex_id::option", default)]
        #[serde(rename = "digest")]
        proposed_cluster: Option<ClusterId>,
    },
    /// The node belongs to a cluster, and has stored the cluster id on disk.
    Formed {
        /// The cluster's id.
        #[serde(with = "hex_id")]
        cluster: ClusterId,
    },
}

impl Hello {
    /// Checks the lengths of names and addresses, and the number of nodes. The caller has to limit
    /// the length of the whole answer. The error says what is wrong.
    pub fn check(&self) -> Result<(), String> {
        for identity in self.known_nodes.iter().chain([&self.identity]) {
            identity.check().map_err(|why| format!("not a hello: {why}"))?;
        }
        if LISTED_NODES_MAX < self.known_nodes.len() || LISTED_NODES_MAX < self.peers.len() {
            return Err(format!("not a hello: it lists more than {LISTED_NODES_MAX} nodes"));
        }
        Ok(())
    }
}

impl Identity {
    /// Checks the lengths of name and address.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.name.is_empty() || STORED_NAME_BYTES_MAX < self.name.len() {
            return Err(format!("invalid name length: {} bytes", self.name.len()));
        }
        if self.address.is_empty() || ADDRESS_BYTES_MAX < self.address.len() {
            return Err(format!("invalid address length: {} bytes", self.address.len()));
        }
        Ok(())
    }
}

impl std::fmt::Display for Identity {
    /// `node1 (localhost:8001)`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", self.name, self.address)
    }
}
