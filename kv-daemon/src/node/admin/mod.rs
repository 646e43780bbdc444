//! The administration of a cluster, as typed calls for every front. Each needs an [`Admin`], and a
//! front only translates the arguments and the result. `kv_service::admin` has the errors.

pub mod attach;
pub mod backup;
pub mod blocking_leases;
pub mod digest;
mod forward;
pub mod join;
pub mod key_check;
pub(super) mod map_change;
pub(super) mod map_steps;
pub mod members;
pub mod passwords;
pub mod rights;
pub(super) mod settings;
pub mod shard_map;
pub mod top;
pub mod upgrade;

use std::time::Instant;

use carp::Member;
use hyper::header::HeaderValue;
use kv_api::failure::{Failure, Outcome, Reason};
use kv_service::admin::AdminError;
use kv_service::call::readiness::Readiness;
use kv_service::call::view::Viewer;
use kv_service::rights::Role;
use kv_service::store::Store;
use raft_core::internal::Deadlines;

use super::access::client::Client;
use crate::node::{KvNode, RunningRaft};
use crate::spawn;

/// A call as it has arrived, with all that is needed to pass it on to the leader.
#[derive(Clone, Copy)]
pub struct Arrival<'a> {
    pub node: &'a KvNode,
    pub client: &'a Client,
    pub deadline: Instant,
    /// The client's token, which goes with the call to the leader.
    pub token: Option<&'a HeaderValue>,
    /// Whether the call comes from a follower. It is then not forwarded again.
    pub is_forwarded: bool,
}

/// The call of a client that is an administrator by this node's copy of the rights.
#[derive(Clone, Copy)]
pub struct Admin<'a> {
    node: &'a KvNode,
    raft: &'a RunningRaft,
    deadline: Instant,
    arrival: Arrival<'a>,
}

impl<'a> Arrival<'a> {
    /// A call that this node carries out itself.
    pub fn local(node: &'a KvNode, client: &'a Client, deadline: Instant) -> Arrival<'a> {
        Arrival { node, client, deadline, token: None, is_forwarded: false }
    }
}

impl<'a> Admin<'a> {
    /// Fails if the node is not serving, or the client is no administrator.
    pub fn new(arrival: Arrival<'a>) -> Result<Admin<'a>, Failure> {
        let Arrival { node, client, deadline, .. } = arrival;
        let raft = node.require_serving().map_err(not_applied)?;
        node.check_role(client, Role::Admin).map_err(not_applied)?;
        Ok(Admin { node, raft, deadline, arrival })
    }

    /// How long this call waits for each node of a cluster, when they are asked in turn.
    fn deadlines_for_each(self, cluster: &Member) -> Deadlines {
        let time_left = self.deadline.saturating_duration_since(Instant::now());
        self.node.deadlines().within_for_each(time_left, cluster.urls.len())
    }

    /// Checks the client by all acknowledged rights. Every change does so after its other waits.
    async fn confirm(self) -> Result<(), Failure> {
        let time_left = self.deadline.saturating_duration_since(Instant::now());
        if self.arrival.client.depends_on_rights()
            && !self.node.catch_up_within(true, time_left).await
        {
            return Err(not_applied(Reason::NoLeader));
        }
        Admin::new(self.arrival).map(drop)
    }

    /// This node's store, also while it waits for its shard map.
    fn store(self) -> Result<Store, Reason> {
        let (viewer, store) = self.node.viewer(self.arrival.client)?;
        Viewer {
            readiness: Readiness {
                has_empty_log: false,
                serving: Default::default(),
                ..viewer.readiness
            },
            ..viewer
        }
        .whole(store)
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
