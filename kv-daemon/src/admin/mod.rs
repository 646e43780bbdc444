//! The administration of a cluster, as typed calls for every front. A front checks the client's
//! role, and translates the arguments and the result. `kv_service::admin` has the errors.

pub mod backup;
pub mod blocking_leases;
pub mod digest;
mod forward;
pub mod join;
pub mod map_change;
pub mod map_steps;
pub mod members;
pub mod own_urls;
pub mod passwords;
pub mod rights;
pub mod settings;
pub mod shard_map;
pub mod upgrade;

use std::time::Instant;

use hyper::header::HeaderValue;
use kv_service::admin::AdminError;

use crate::node::client::Client;
use crate::node::{KvNode, RunningRaft};
use crate::spawn;

/// The node that serves an administrative call, and what it knows of the caller.
#[derive(Clone, Copy)]
pub struct Admin<'a> {
    pub node: &'a KvNode,
    pub raft: &'a RunningRaft,
    pub deadline: Instant,
    /// The client's token, which goes with the call to the leader.
    pub token: Option<&'a HeaderValue>,
    /// Who that is, so that the leader can check again. `None` for this node itself.
    pub client: Option<&'a Client>,
    /// Whether the call comes from a follower. It is then not forwarded again.
    pub is_forwarded: bool,
}

impl<'a> Admin<'a> {
    /// Begins a call without a token. Fails if the node is not serving.
    pub fn new(node: &'a KvNode, deadline: Instant) -> Result<Admin<'a>, AdminError> {
        let raft = node.require_serving().map_err(AdminError::not_applied)?;
        Ok(Admin { node, raft, deadline, token: None, client: None, is_forwarded: false })
    }
}

/// Runs a slow computation on a thread for blocking work.
async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, AdminError> {
    spawn::blocking(work).await.map_err(|_| AdminError::bug())
}
