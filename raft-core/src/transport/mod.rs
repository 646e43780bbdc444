//! How nodes reach each other. Use [`TcpTransport`] between processes, and [`InMemoryNetwork`]
//! within one process.
//!
//! # Writing your own transport
//!
//! For TLS, QUIC or the RPC system that your program has already, implement [`MemberTransport`],
//! and run [`conformance::check_member_transport`] in a test. A transport carries two things:
//!
//! Raft **messages** ([`Transport::send`], [`Endpoint::receive`]). Encode them with
//! [`encode_frame`](crate::codec::encode_frame), and decode them with
//! [`FrameDecoder`](crate::codec::FrameDecoder), which checks them. [`stream`] has more building
//! blocks for a transport over byte streams.
//!
//! | a transport must | why |
//! |---|---|
//! | return from `send` at once, also if the peer is dead, slow or unknown | the whole node is blocked until `send` returns |
//! | bound its queues, and drop what does not fit | a slow peer must not use up the memory |
//! | deliver a message unchanged or not at all, and only within its cluster | Raft trusts what it receives |
//! | carry messages of any size up to [`FRAME_BYTES_MAX`](crate::codec::FRAME_BYTES_MAX) | otherwise a follower would be stuck at an entry that is too large to send |
//! | not let heartbeats and votes wait behind appends and snapshots ([`StreamKind::of`](stream::StreamKind::of)) | otherwise followers would time out and replace a busy leader |
//! | release every lock that `send` needs before it calls `receive` | `receive` may call `send` on the same thread, which would deadlock |
//! | connect again by itself, at the address that [`Endpoint::address_of`] currently returns | members restart, and may change their address |
//!
//! Any member may send to any other: followers, too, ask for [values](crate::values) and send them.
//!
//! A transport *may* lose, duplicate, delay and reorder messages: Raft resends as needed.
//! Replication is much faster, though, if appends to one peer usually keep their order. A transport
//! *may* call [`Endpoint::peer_down`] when it knows that a peer's process has ended, and
//! [`Endpoint::report_stall`] when it knows that its bytes stay unacknowledged.
//!
//! **Requests** ([`MemberTransport::request`], [`Endpoint::answer`]): opaque bytes that get one
//! answer. Nodes use requests to form and join clusters, and to forward submitted commands to the
//! leader.
//!
//! | a transport must | why |
//! |---|---|
//! | deliver a request unchanged and *at most once*: no retries | a retry could apply a command twice |
//! | return [`RequestError::NotSent`] only if the request can never arrive | the node sends the request again after this error |
//! | return from `request` by the timeout, or shortly after it | a forwarded command waits until `request` returns |
//! | answer requests concurrently, and deliver messages meanwhile | an answer may take seconds |
//!
//! Whoever can send messages or requests to a node controls the cluster. It is the transport's task
//! to keep strangers out.

pub mod conformance;
mod in_memory;
pub(crate) mod socket_monitor;
pub(crate) mod stalls;
pub mod stream;
mod tcp;

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;

pub use in_memory::{InMemoryNetwork, InMemoryTransport};
#[cfg(feature = "tls")]
pub use tcp::Tls;
pub use tcp::{AllowedPeers, TcpOptions, TcpTransport};

pub use crate::consensus::event::StallReport;
use crate::message::Message;
use crate::types::{ClusterId, NodeId};

/// Sends messages to other nodes.
pub trait Transport: Send + 'static {
    /// Sends each message to the node `message.to`, in order if possible. This call must return at
    /// once: it queues the messages that fit, and drops the rest.
    ///
    /// In the other direction, deliver incoming messages to [`Endpoint::receive`]. If the node was
    /// started with [`Node::start`](crate::node::Node::start), deliver them instead to
    /// [`Handle::receive`](crate::node::Handle::receive). `receive` might in turn call `send`, so
    /// do not hold a lock that `send` takes while you call `receive`.
    fn send(&mut self, messages: Vec<Message>);
}

/// A transport that has an address and also carries requests. This is what
/// [`Node::open_member`](crate::node::Node::open_member) needs. Clones share their connections. The
/// rules are [at the top of this module](self).
pub trait MemberTransport: Transport + Clone + Sync {
    /// `host:port` at which other nodes reach this one.
    fn address(&self) -> String;

    /// Starts to deliver incoming messages and requests to `node`. Called once, before anything is
    /// sent.
    fn listen(&self, node: Arc<dyn Endpoint>) -> io::Result<()>;

    /// Sends `request` to the node at `address`, and waits for its [`answer`](Endpoint::answer).
    /// Called from several threads at once.
    fn request(
        &self,
        address: &str,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, RequestError>;

    /// Stops listening, closes all connections, and drops the endpoint.
    fn close(&self);
}

/// A node as its transport sees it. The library implements this; a transport calls it, from any
/// thread.
pub trait Endpoint: Send + Sync {
    /// The id of this node.
    fn id(&self) -> NodeId;

    /// The node's cluster; `None` while it has none yet. The transport must drop messages from any
    /// other cluster.
    fn cluster(&self) -> Option<ClusterId>;

    /// The address of another node; `None` if it is not known, in which case the transport drops
    /// the messages to that node.
    fn address_of(&self, peer: NodeId) -> Option<String>;

    /// Delivers messages from peers. This call never waits for a disk, but may apply commands and
    /// call [`Transport::send`].
    fn receive(&self, messages: Vec<Message>);

    /// Answers a request of another node. This call can block for some seconds.
    fn answer(&self, request: Bytes) -> Bytes;

    /// Reports that the process of `peer` has ended: the connection to it broke, *and* a new one
    /// was refused. This hint lets the cluster replace a crashed leader before the election
    /// timeout.
    fn peer_down(&self, peer: NodeId);

    /// Reports on the connection that carries appends to `peer`. Without this hint, a leader whose
    /// appends do not arrive waits a second for each 10 kB in flight before it steps down.
    fn report_stall(&self, _peer: NodeId, _report: StallReport) {}
}

/// Why a request has no answer. The strings are human-readable explanations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestError {
    /// The other node has not received the request, and never will.
    NotSent(String),
    /// The other node might have received the request.
    NoAnswer(String),
}

/// Sends nothing: the transport of a cluster of one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoTransport;

impl Transport for NoTransport {
    fn send(&mut self, _messages: Vec<Message>) {}
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (RequestError::NotSent(why) | RequestError::NoAnswer(why)) = self;
        f.write_str(why)
    }
}

impl Error for RequestError {}
