//! What most programs need: `use raft_core::prelude::*;`.

pub use bytes::Bytes;

pub use crate::cluster::Standing;
pub use crate::consensus::event::{ProposalRefusal, ReadRefusal};
pub use crate::node::{
    Handle, MemberOptions, Node, NodeEvent, NodeOptions, OnceError, OpenError, Submission,
    SubmissionStage, SubmitError,
};
pub use crate::proposals::Outcome;
pub use crate::session::{ApplyContext, CommandId, Sessions};
pub use crate::state_machine::{Malformed, RestoreStep, SnapshotSource, StateMachine};
#[cfg(feature = "tls")]
pub use crate::transport::Tls;
pub use crate::transport::{AllowedPeers, InMemoryNetwork, TcpOptions, TcpTransport};
pub use crate::typed::{Typed, TypedState};
pub use crate::types::{LogPosition, NodeId};
