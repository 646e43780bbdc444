//! Requests that change the membership, transfer leadership or take a snapshot. They go to the
//! servers in `Settings::servers`; unlike other requests, they never go to another cluster of the
//! shard map. Any node accepts a request to change the membership, and the leader decides on it.

use bytes::Bytes;
use hyper::Method;
use kv_api::json::members::{
    AddMemberRequest, JoinRequest, Joining, TransferLeaderRequest, TransferredLeader,
    UpdateMemberRequest,
};
use kv_api::url::node_path;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Client;
use crate::error::Error;
use crate::keys::parse_json;
use crate::pool::{HttpRequest, HttpResponse};

/// The result of [`Client::transfer_leadership`].
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct NewLeader {
    /// The name of the leader.
    pub id: String,
    /// Whether this request changed the leader; false if that node was already the leader.
    pub changed: bool,
}

impl Client {
    /// Adds the node `name`, which must be running at `address` (`host:port`). The node becomes a
    /// voter if `is_voter` is true, and a read replica otherwise. Returns the member as JSON once
    /// it has that role. If the request's timeout passes first, returns the member's progress.
    ///
    /// # Errors
    /// After [`Error::InvalidRequest`], the node was not added, and the error says why.
    pub async fn add_member(
        &self,
        name: &str,
        address: &str,
        is_voter: bool,
    ) -> Result<Value, Error> {
        let body = json!(AddMemberRequest {
            address: address.into(),
            id: Some(name.into()),
            voter: is_voter
        });
        parse_json(
            &self.send_to_first_reachable(Method::POST, "/cluster/nodes?wait", Some(&body)).await?,
        )
    }

    /// Tells the server, which runs alone, to join another cluster.
    #[doc(hidden)]
    pub async fn join_cluster(&self, request: &JoinRequest) -> Result<Joining, Error> {
        let body = json!(request);
        parse_json(&self.send_to_first_reachable(Method::POST, "/cluster/join", Some(&body)).await?)
    }

    /// Makes a read replica a voter.
    ///
    /// # Errors
    /// As [`Client::add_member`].
    pub async fn promote_member(&self, name: &str) -> Result<Value, Error> {
        let path_and_query = format!("{}?wait", node_path(name));
        let body = json!(UpdateMemberRequest { address: None, voter: Some(true) });
        parse_json(
            &self.send_to_first_reachable(Method::PATCH, &path_and_query, Some(&body)).await?,
        )
    }

    /// Removes a member. Returns true if the removal is complete, false if it is still in progress.
    ///
    /// # Errors
    /// As [`Client::add_member`]. Removing a member that does not exist is an error too.
    pub async fn remove_member(&self, name: &str) -> Result<bool, Error> {
        let path_and_query = format!("{}?existing", node_path(name));
        let reply = self.send_to_first_reachable(Method::DELETE, &path_and_query, None).await?;
        Ok(reply.status.as_u16() == 204)
    }

    /// Transfers leadership to the member `to`, or to the most up-to-date member if `to` is `None`.
    /// Returns the new leader.
    ///
    /// # Errors
    /// As [`Client::add_member`].
    pub async fn transfer_leadership(&self, to: Option<&str>) -> Result<NewLeader, Error> {
        let body = json!(TransferLeaderRequest { id: to.map(str::to_owned) });
        let reply =
            self.send_to_first_reachable(Method::POST, "/cluster/leader", Some(&body)).await?;
        parse_json(&reply).map(|TransferredLeader { changed, id }| NewLeader { id, changed })
    }

    /// Makes the first configured server that can be reached take a snapshot and compact its log.
    /// Returns `{"index","bytes","took_ms"}`.
    ///
    /// # Errors
    /// After [`Error::OutcomeUnknown`], the server may still be writing the snapshot.
    pub async fn take_snapshot(&self) -> Result<Value, Error> {
        parse_json(&self.send_to_first_reachable(Method::POST, "/cluster/snapshot", None).await?)
    }

    /// Sends the request to the first server of the configured cluster that can be reached.
    async fn send_to_first_reachable(
        &self,
        method: Method,
        path_and_query: &str,
        body: Option<&Value>,
    ) -> Result<HttpResponse, Error> {
        let mut request = HttpRequest::new(method, path_and_query);
        request.body = body.map_or_else(Bytes::new, |body| Bytes::from(body.to_string()));
        let mut last_error = Error::Unavailable("no server is configured".to_owned());
        let servers = self.inner.routes.home_servers();
        for server in servers.list() {
            // A server that hangs would accept the request, which then could not be sent to another.
            if 1 < servers.list().len() && self.ask(server, "/livez").await.is_none() {
                last_error =
                    Error::Unavailable(format!("{server}: no node of the cluster answers"));
                continue;
            }
            match self.write_to_server(server, request.clone()).await {
                Err(error @ Error::Unavailable(_)) => last_error = error,
                result => return result,
            }
        }
        Err(last_error)
    }
}
