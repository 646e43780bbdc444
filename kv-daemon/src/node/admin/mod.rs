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
use kv_service::internal::rights::{Principal, Role};
use kv_service::request::{Failure, Outcome, Reason};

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
    /// Who that is, so that the leader can check again.
    pub client: &'a Client,
    /// Whether the call comes from a follower. It is then not forwarded again.
    pub is_forwarded: bool,
}

impl<'a> Admin<'a> {
    /// Begins a call without a token. Fails if the node is not serving.
    pub fn new(
        node: &'a KvNode,
        client: &'a Client,
        deadline: Instant,
    ) -> Result<Admin<'a>, Failure> {
        let raft = node.require_serving().map_err(not_applied)?;
        Ok(Admin { node, raft, deadline, token: None, client, is_forwarded: false })
    }

    /// Checks the client by all acknowledged rights. Every change does so after its other waits.
    async fn confirm(self) -> Result<(), Failure> {
        let who = self.client.principal();
        let is_of_store = matches!(who, Principal::Anonymous | Principal::User(_));
        if is_of_store && !self.node.catch_up(true).await {
            return Err(not_applied(Reason::NoLeader));
        }
        let access = self.node.access_of(who).map_err(not_applied)?;
        access.map_or(Ok(()), |it| it.check_role(Role::Admin)).map_err(not_applied)
    }
}

fn not_applied(reason: impl Into<Reason>) -> Failure {
    Failure { reason: reason.into(), outcome: Some(Outcome::NotApplied) }
}

/// Runs a slow computation on a thread for blocking work.
async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, AdminError> {
    spawn::blocking(work).await.map_err(|_| AdminError::bug())
}
