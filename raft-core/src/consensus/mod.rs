//! The Raft algorithm (layer 2a in `docs/architecture.md`), as a deterministic function of its
//! inputs.
//!
//! The same inputs give the same outputs, byte for byte: time is an argument, random numbers come
//! from a seed, maps are ordered. Nothing here uses a file, a socket, a clock, a thread, a random
//! source, a hash map, or the `storage` module.
//!
//! Read [`event`] first (inputs and outputs), then `raft` (which checks the term of each message),
//! then the roles `follower`, `candidate` and `leader`. The other files are:
//! - `log`: the entries, and the indexes up to which they are durable, committed and applied
//! - `outbox`: the next disk write, and the votes that must wait for that write
//! - `progress`: what a leader knows about one follower
//! - `loss_timer`: when a message counts as lost and is sent again
//! - `delivery`: when a leader whose appends do not arrive steps down
//! - `quorum`: what a majority of the voters has reached or decided
//! - `reads`, `transfer` (of leadership), `snapshot`, `membership_change` and `invariants`
//!
//! Comments refer to Ongaro's Raft thesis by section, and to the numbered pitfalls in
//! `docs/raft.md`.

mod access;
mod candidate;
mod delivery;
pub mod event;
mod follower;
pub(crate) mod invariants;
mod leader;
mod log;
mod loss_timer;
mod membership_change;
mod outbox;
pub(crate) mod progress;
pub(crate) mod quorum;
mod raft;
pub(crate) mod random;
mod reads;
mod snapshot;
mod transfer;

#[doc(hidden)]
pub use event::{Effects, Event};
#[doc(hidden)]
pub use log::Log;
#[doc(hidden)]
pub use raft::Raft;
