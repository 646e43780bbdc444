//! What every part of a replica works with, besides its own fields.

use crate::consensus::Raft;
use crate::consensus::event::RoleName;
use crate::message::Message;
use crate::side_message::SideMessage;
use crate::types::{Index, LogPosition, NodeId, Time};

/// The memory of an entry beyond `Entry::size`: its allocation, and spare capacity in the log.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

pub(super) struct Context {
    pub raft: Raft,
    pub now: Time,
    /// The last applied index. Out of date while the state is being restored.
    pub applied: Index,
    /// They are sent after the core's messages of this pass.
    pub side_messages: Vec<Message>,
}

impl Context {
    pub fn advance_to(&mut self, now: Time) {
        self.now = self.now.max(now);
    }

    pub fn is_leader(&self) -> bool {
        self.raft.role_name() == RoleName::Leader
    }

    pub fn is_from_known_leader(&self, message: &Message) -> bool {
        (message.term, Some(message.from)) == (self.raft.term(), self.raft.leader())
    }

    pub fn is_for_us(&self, message: &Message) -> bool {
        message.to == self.raft.id() && message.from != message.to
    }

    pub fn holds(&self, position: LogPosition) -> bool {
        position.index <= self.raft.log().committed() || self.raft.log().contains(position)
    }

    /// The memory of the entries with `low < index <= high`.
    pub fn bytes_between(&self, low: Index, high: Index) -> u64 {
        match high.0.saturating_sub(low.0) {
            0 => 0,
            count => self.raft.log().size_between(low, high) + count * ENTRY_OVERHEAD_BYTES,
        }
    }

    pub fn log_bytes(&self) -> u64 {
        let log = self.raft.log();
        self.bytes_between(log.start().index, log.last().index)
    }

    pub fn send(&mut self, to: NodeId, id: u64, message: SideMessage) {
        let (from, term) = (self.raft.id(), self.raft.term());
        self.side_messages.push(Message { from, to, term, id, body: message.encode() });
    }
}
