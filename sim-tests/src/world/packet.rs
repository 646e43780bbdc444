//! Everything that travels between machines, and between clients and machines.

use std::time::Duration;

use bytes::BytesMut;
use raft_core::internal::{BatchResult, DiskReport};
use raft_core::level::LevelReport;
use raft_core::types::{NodeId, Time};

use super::call::CallId;
use super::client::Response;
use super::cluster_packet::ClusterPacket;
use super::embedded::SentBatch;
use super::survey::LevelQuestion;
use crate::app::{App, OpId};
use crate::observers::trace::DeliveryId;
use crate::plan::Machine;

/// A packet in flight. Most packets are `Frame`s. The large fields of the other variants are boxed,
/// so that packets are cheap to move.
pub(super) enum Packet<A: App> {
    /// An encoded message between replicas. If the network duplicates the message, each copy has
    /// its own `copy_id`.
    Frame { copy_id: DeliveryId, from: Machine, to: Machine, sent_at: Time, frame: BytesMut },
    /// A request or an answer of `raft_core::cluster`.
    Cluster { to: Machine, packet: Box<ClusterPacket> },
    /// A follower tells the leader that its disk is short.
    DiskReport { to: Machine, node: NodeId, report: DiskReport },
    /// A node asks another node to prepare a level.
    LevelRequest { to: Machine, question: LevelQuestion },
    /// The answer to a `LevelRequest`.
    LevelReply { question: LevelQuestion, answer: Result<LevelReport, String> },
    /// A client's request.
    Request { client: u8, op: OpId, to: Machine, request: Box<A::Request>, timeout: Duration },
    /// The response to a client.
    Response { client: u8, op: OpId, response: Box<Response<A>> },
    /// A request that a node forwards to another node.
    Forward {
        call: CallId,
        from: Machine,
        to: Machine,
        /// The leader that must serve the request, or `None` if any node on machine `to` will do.
        leader: Option<NodeId>,
        request: Box<A::Request>,
        /// How many times the request has been forwarded, including this time.
        hops: u8,
        timeout: Duration,
    },
    /// The response to a `Forward`.
    ForwardResponse { call: CallId, response: Box<Response<A>> },
    /// Submitted commands, for the leader.
    Batch { to: Machine, batch: Box<SentBatch> },
    /// The answer to the batch with this number, or the end of the wait for one.
    BatchResult { to: Machine, number: CallId, result: BatchResult },
    /// Machine `to` notices that the process of `node`, on `down_machine`, has ended.
    PeerDown { to: Machine, down_machine: Machine, node: NodeId },
}

impl<A: App> Packet<A> {
    /// The machine whose process receives the packet; `None` for `Response` and `ForwardResponse`.
    pub(super) fn receiver(&self) -> Option<Machine> {
        match self {
            Packet::Frame { to, .. }
            | Packet::Cluster { to, .. }
            | Packet::DiskReport { to, .. }
            | Packet::LevelRequest { to, .. }
            | Packet::Request { to, .. }
            | Packet::Forward { to, .. }
            | Packet::Batch { to, .. }
            | Packet::BatchResult { to, .. }
            | Packet::PeerDown { to, .. } => Some(*to),
            Packet::LevelReply { question, .. } => Some(question.from),
            Packet::Response { .. } | Packet::ForwardResponse { .. } => None,
        }
    }
}
