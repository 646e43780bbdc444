//! What most programs need: `use raft_core::prelude::*;`.

pub use bytes::Bytes;

pub use crate::consensus::event::{ProposalRefusal, ReadRefusal};
pub use crate::node::{
    Handle, MemberOptions, Node, NodeEvent, NodeOptions, OpenError, Stage, Submission, SubmitError,
};
pub use crate::proposals::Outcome;
pub use crate::state_machine::{Malformed, Restore, SnapshotSource, StateMachine};
pub use crate::transport::{Access, InMemoryNetwork, TcpOptions, TcpTransport};
pub use crate::typed::{Typed, TypedState};
pub use crate::types::{LogPosition, NodeId};
