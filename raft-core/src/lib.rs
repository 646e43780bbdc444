#![doc = include_str!("../README.md")]
//!
//! ## Where to look
//!
//! | topic | see |
//! |---|---|
//! | your state machine | [`TypedState`](typed::TypedState); or, for a large state, [`StateMachine`](state_machine::StateMachine) |
//! | a database as the state | [`applied_position`](state_machine::StateMachine::applied_position), [`streams`] |
//! | more data than memory | [`values`] |
//! | starting a node | [`Node::open`](node::Node::open), [`Node::open_member`](node::Node::open_member), [`MemberOptions`](node::MemberOptions) |
//! | using it | [`Handle::submit`](node::Handle::submit), [`Handle::read`](node::Handle::read), [`Handle::status`](node::Handle::status), [`Handle::events`](node::Handle::events) |
//! | the network | [`TcpTransport`](transport::TcpTransport), [`InMemoryNetwork`](transport::InMemoryNetwork), or [your own](transport) |
//! | new versions of your program | [`level`], [`Node::finish_upgrade`](node::Node::finish_upgrade) |
//! | tests under crashes and partitions | `simulate` in the crate `sim-tests`, in the same repository |
//!
//! The other modules are the building blocks of a node. Most programs never need them.
//!
//! ## The data path
//!
//! ```text
//! Handle::propose -> inbox -> Replica::step -> Raft::step(now, event)
//!                             Replica::take_work <- Raft::take_effects()
//!                               |-> write -> WAL thread: append, sync -> Persisted(id)
//!                               |-> send  -> Transport -> the peers' step -> their WAL -> ack
//!                               '-> apply thread: StateMachine::apply -> the reply, to the proposer
//! ```
//!
//! All decisions are made by synchronous, deterministic code; the threads around it wait and do IO.
//! *All work that the core (`Raft`) returns is safe to carry out at once*. Order matters in only
//! two cases: writes must be carried out in the order of their ids, and entries must be applied in
//! log order. The core itself withholds a message or a reply until the write it depends on is
//! synced, so its callers need no rule such as "send only after the sync".
//!
//! `docs/architecture.md` arranges the modules in layers, and says what each layer must not use.
//!
//! ## Driving it yourself
//!
//! A [`node`] runs a [`replica::Replica`] on threads. A simulator, or a program with a threading
//! model of its own, can drive the replica directly. This is the complete loop, with a disk that
//! syncs at once:
//!
//! ```
//! use bytes::Bytes;
//! use raft_core::config::Config;
//! use raft_core::membership::{Member, Membership};
//! use raft_core::proposals::Outcome;
//! use raft_core::replica::{Input, Replica};
//! use raft_core::types::{
//!     Entry, HardState, Index, LogPosition, NodeId, Payload, ProposalId, Term, Time,
//! };
//! use raft_core::write::RecoveredState;
//! # use raft_core::state_machine::{Malformed, RestoreStep, SnapshotSource, StateMachine};
//! # #[derive(Default)]
//! # struct Words(Vec<Bytes>);
//! # impl StateMachine for Words {
//! #     type Reply = usize;
//! #     fn apply(&mut self, _at: LogPosition, word: &Bytes) -> usize {
//! #         self.0.push(word.clone());
//! #         self.0.len()
//! #     }
//! #     fn snapshot(&self) -> Box<dyn SnapshotSource> {
//! #         Box::new(self.0.clone().into_iter())
//! #     }
//! #     fn restore(&mut self, _: RestoreStep) -> Result<(), Malformed> {
//! #         Ok(())
//! #     }
//! # }
//!
//! // The disk of a new single-node cluster: its membership is entry 1 of term 1.
//! let me = Member { name: "node1".into(), address: "localhost:8001".into() };
//! let membership = Membership::of_voters([(NodeId(1), me)]);
//! let first = LogPosition::new(Index(1), Term(1));
//! let recovered = RecoveredState {
//!     hard_state: HardState { term: Term(1), vote: None },
//!     entries: vec![Entry { position: first, payload: Payload::Membership(membership) }],
//!     ..RecoveredState::default()
//! };
//!
//! let mut now = Time(0);
//! // `Words` is a state machine that stores each command, and replies with how many it has.
//! // At most 1000 proposals may wait at a time.
//! let mut replica =
//!     Replica::new(Config::new(NodeId(1)), recovered, Words::default(), 1000, now);
//! let mut has_proposed = false;
//! let answer = loop {
//!     now = now.max(replica.deadline()); // a real program waits until then, or for an event
//!     replica.step(now, Input::Wake);
//!     if !has_proposed && replica.raft().status().is_ready_leader {
//!         let (id, command) = (ProposalId(1), Bytes::from_static(b"hello"));
//!         replica.step(now, Input::Propose { id, command, deadline: Time::NEVER });
//!         has_proposed = true;
//!     }
//!     // Take the work that the steps so far have requested. It has at most one write.
//!     let work = replica.take_work();
//!     if let Some(write) = work.write {
//!         replica.step(now, Input::Persisted(write.id)); // a real program syncs it first
//!     }
//!     if let Some((_, outcome)) = work.proposal_outcomes.into_iter().next() {
//!         break outcome;
//!     }
//! };
//! assert!(matches!(answer, Outcome::Applied { reply: 1, .. }));
//! ```

#[doc(hidden)]
pub mod bootstrap;
#[doc(hidden)]
pub mod buffer;
pub mod cluster;
pub mod codec;
mod compat;
pub mod config;
pub mod consensus;
#[doc(hidden)]
pub mod integrity;
#[doc(hidden)]
pub mod internal;
mod legacy;
pub mod level;
#[doc(hidden)]
pub mod log_writer;
pub mod membership;
pub mod message;
pub mod node;
pub mod prelude;
pub mod proposals;
#[doc(hidden)]
pub mod repair;
pub mod replica;
mod side_message;
#[doc(hidden)]
pub mod space;
pub mod state_machine;
pub mod storage;
pub mod streams;
pub mod transport;
pub mod typed;
pub mod types;
#[doc(hidden)]
pub mod value_job;
pub mod values;
pub mod write;
pub mod yielding;
