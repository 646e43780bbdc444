#![doc = include_str!("../README.md")]
//!
//! ## Where to look
//!
//! What most programs need is at the root of this crate, and the [`prelude`] imports the usual part of it.
//!
//! 1. Write your state as a [`TypedState`]; or, if it is large, as a [`StateMachine`].
//! 2. Start it with [`Node::open`], or in a cluster with [`Node::open_member`], [`MemberOptions`] and
//!    a [`TcpTransport`]. In async code, use [`Node::open_async`] and [`Node::open_member_async`].
//! 3. Change it with [`Handle::submit`], and read it with [`Handle::read`] or [`Handle::read_stale`].
//!
//! | for | see |
//! |---|---|
//! | commands that are safe to repeat, and a clock for `apply` | [`session`] |
//! | what a node is doing | [`Handle::is_ready`], [`Handle::prometheus_metrics`], [`Handle::status`], [`Handle::events`], [`Handle::standing`] |
//! | work that only the leader does | [`Handle::leadership`] |
//! | waiting until the state has changed | [`Handle::changes`] |
//! | a database as the state | [`StateMachine::applied_position`], [`streams`] |
//! | a lost majority, and backups | [`Node::recover`], [`Handle::back_up`], [`Node::restore_backup`] |
//! | more data than memory | [`values`] |
//! | encrypted files | [`storage`] |
//! | another network | [`InMemoryNetwork`], or [your own](transport) |
//! | new versions of your program | [`level`], [`Handle::finish_upgrade`] |
//! | tests under crashes and partitions | `simulate` in the crate `sim-tests`, in the same repository |
//!
//! ## Building blocks
//!
//! Only a program that [drives a replica itself](replica#driving-it-yourself), or writes its own
//! transport, needs these modules: [`replica`], [`consensus`], [`cluster`], [`proposals`],
//! [`message`], [`codec`] and [`write`](mod@write).

mod bootstrap;
mod buffer;
pub mod cluster;
pub mod codec;
pub mod config;
pub mod consensus;
mod deadlines;
mod integrity;
#[doc(hidden)]
pub mod internal;
mod legacy;
pub mod level;
mod log_writer;
pub mod membership;
pub mod message;
pub mod node;
pub mod prelude;
pub mod proposals;
#[cfg(test)]
#[path = "../tests/wire/recording.rs"]
mod recording;
mod repair;
pub mod replica;
pub mod session;
mod side_message;
mod space;
pub mod state_machine;
pub mod storage;
pub mod streams;
pub mod transport;
pub mod typed;
pub mod types;
mod value_job;
pub mod values;
pub mod write;
pub mod yielding;

#[doc(inline)]
pub use self::cluster::{Rivalry, Standing};
#[doc(inline)]
pub use self::consensus::event::{ProposalRefusal, ReadRefusal};
#[doc(inline)]
pub use self::node::{
    Discovery, Handle, Leadership, MemberOptions, Node, NodeEvent, NodeFailure, NodeOptions,
    NodeStatus, OnceError, OpenError, RemoveError, Submission, SubmissionStage, SubmitError,
    Ticket, UpgradeError, unblock,
};
#[doc(inline)]
pub use self::proposals::Outcome;
#[doc(inline)]
pub use self::session::{ApplyContext, CommandId, Sessions};
#[doc(inline)]
pub use self::state_machine::{Malformed, RestoreStep, SnapshotSource, StateMachine};
#[cfg(feature = "tls")]
#[doc(inline)]
pub use self::transport::Tls;
#[doc(inline)]
pub use self::transport::{AllowedPeers, InMemoryNetwork, TcpOptions, TcpTransport};
#[doc(inline)]
pub use self::typed::{Typed, TypedState};
#[doc(inline)]
pub use self::types::{LogPosition, NodeId};
pub use bytes::Bytes;
