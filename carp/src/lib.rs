//! Decides which cluster owns a key, and what has to move when clusters join or leave.
//!
//! In this crate a *member* is a whole cluster, not a Raft node.
//!
//! The idea of CARP (Cache Array Routing Protocol, 1998) is to hash the key together with the name
//! of each member. The member with the highest hash owns the key. Every client that knows the
//! members finds the same owner, and when a member leaves, only its own keys move. This crate
//! implements the CARP Internet-Draft as published ([`draft`]), and a *shard map* that keeps the
//! idea and fixes the draft's weak points: the hash, the uneven load, and the floating-point
//! arithmetic.
//!
//! Keys are hashed to 16,384 *slots*; the [`ShardMap`] says which cluster owns which
//! slot. The assignment is computed once, then stored and sent as data. Each cluster gets an exact
//! number of slots (its *quota*), and a change moves as few slots as possible.
//!
//! ```
//! use carp::{Change, Member, ClusterName, Router, ShardMap};
//!
//! let member = |name: &str| {
//!     let url = format!("http://{name}.example:7001");
//!     Member::new(ClusterName::new(name).expect("a valid name"), vec![url])
//! };
//! // One cluster owns every slot; a second one takes half of them, and nothing else moves.
//! let mut map = ShardMap::new("kv", member("cluster-1"))?;
//! let plan = map.plan(Change::Add(member("cluster-2")))?;
//! assert_eq!(plan.moved_slot_count(), 8192);
//! map.apply_plan_at_once(&plan)?;
//! assert_eq!((map.epoch().0, map.slot_counts()), (2, vec![8192, 8192]));
//!
//! // A client keeps a copy of the map and looks up the owner of each key in it.
//! let copy = ShardMap::from_json(map.to_json().as_bytes())?;
//! let router = Router::new(copy);
//! assert_eq!(router.route(b"user:0000001").owner, &map.route(b"user:0000001").member.id);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # How a key finds its cluster
//!
//! ```text
//! lookup:   key --(XXH64 hash)--> slot --(shard map)--> member
//! change:   plan the moves -> start the plan -> move the slots -> publish their new owners
//! clients:  get the map as JSON -> route by their copy -> correct the copy when redirected
//! ```
//!
//! - [`slots`]: computes the slot of a key, and ranks the members as candidates to own a slot. It
//!   uses only integer arithmetic.
//! - [`plan`]: computes the quotas, and the fewest moves that give each member its quota.
//! - [`shard_map`]: members, the current and the planned owner of each slot, and the epoch
//!   (version). A `ShardMap` is always valid.
//! - [`json`]: reads and writes the map as JSON.
//! - [`ownership`]: which slots one cluster serves, according to that cluster's Raft log.
//! - [`moves`]: the steps by which slots move from one cluster to another.
//! - [`router`]: the client's copy of the map.
//! - [`spread`]: measures how evenly keys are spread.
//! - [`draft`]: CARP v1.0, bit for bit.
//!
//! This crate uses no files, sockets, clocks or threads, and knows nothing about a cluster's
//! internals: a cluster is just a name, a weight and some URLs. A client's copy of the map is only
//! a hint. If the copy is outdated, the request goes to the wrong cluster and is redirected. Each
//! cluster decides which slots it serves from the [`Ownership`] in its own Raft log.

pub mod draft;
#[doc(hidden)]
pub mod internal;
pub mod json;
mod legacy;
pub mod moves;
pub mod ownership;
pub mod plan;
pub mod router;
pub mod shard_map;
pub mod slots;
pub mod spread;
mod terms;

pub use json::ShardMapError;
pub use ownership::{MapRefused, Ownership, SlotState};
pub use plan::{Change, Plan, PlanError};
pub use router::{Moved, Router};
pub use shard_map::{ClusterName, Epoch, Member, MemberState, Pace, Route, ShardMap};
pub use slots::{Slot, SlotBits};

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
