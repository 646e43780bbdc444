//! Forwards client requests to the leader, and returns the leader's answers.
//!
//! One connection carries hundreds of requests at a time, and their answers arrive in any order. A
//! request that may have left this node is never sent again, because the leader could apply it
//! twice. A retry is safe after [`ForwardResult::NothingSent`], which means that no byte of the
//! request has left this node.
//!
//! The wire format is defined in [`kv_service::frame`].
//!
//! [`ForwardResult::NothingSent`]: kv_service::call::ForwardResult::NothingSent

mod connection;
mod incoming;
mod outgoing;

pub(super) use self::outgoing::{ForwardQueue, forward, run};

/// How many connections a node may have to one peer for small requests, and how many for large
/// ones. It sends on the newest; the others are retired, and only finish what they carry.
const CONNECTIONS_MAX: usize = 4;
