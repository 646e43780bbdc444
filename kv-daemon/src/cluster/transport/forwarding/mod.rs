//! Forwards client requests to the leader, and returns the leader's answers.
//!
//! One connection carries hundreds of requests at a time, and their answers arrive in any order. A
//! request that may have left this node is never sent again, because the leader could apply it
//! twice. [`Forwarded::NothingSent`] means that no byte of the request has left this node.
//!
//! The format is in [`kv_service::frame`].
//!
//! [`Forwarded::NothingSent`]: kv_service::call::Forwarded::NothingSent

mod incoming;
mod outgoing;

pub(super) use self::outgoing::{ForwardQueue, forward, run};
