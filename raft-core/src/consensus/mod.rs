//! The Raft algorithm (layer 2a in `docs/architecture.md`), as a deterministic function of its
//! inputs.
//!
//! The same inputs give the same outputs, byte for byte: time is an argument, random numbers come
//! from a seed, maps are ordered. Nothing here uses a file, a socket, a clock, a thread, a random
//! source, a hashed map, or `storage`.
//!
//! Read [`event`] first (inputs and outputs), then `raft` (the term check), then the roles
//! `follower`, `candidate`, `leader`. The other files: `log` (the entries, and the indexes up to
//! which they are durable, committed and applied), `outbox` (the next write, and votes that wait
//! for it), [`progress`] (what a leader knows about one follower), `loss_timer` (when to send
//! again), [`quorum`] (majorities), `reads`, `transfer`, `snapshot`, `membership_change`, and
//! [`invariants`]. Comments refer to Ongaro's Raft thesis by section, and to the numbered pitfalls
//! in `docs/raft.md`.

mod candidate;
pub mod event;
mod follower;
pub mod invariants;
mod leader;
mod log;
mod loss_timer;
mod membership_change;
mod outbox;
pub mod progress;
pub mod quorum;
mod raft;
mod random;
mod reads;
mod snapshot;
mod transfer;

pub use event::{Effects, Event};
pub use log::Log;
pub use raft::Raft;
