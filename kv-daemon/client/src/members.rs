//! Changes the membership of the cluster that `Settings::servers` belong to. Any node accepts these
//! requests, and the leader decides. Unlike other requests, membership and snapshot requests never
//! go to another cluster of the shard map.

use bytes::Bytes;
use hyper::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Client;
use crate::error::Error;
use crate::json::members::{AddRequest, TransferRequest, UpdateRequest};
use crate::keys::parse_json;
use crate::pool::{Call, Reply};
use crate::url::member_path;

/// The result of [`Client::transfer_leadership`].
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct NewLeader {
    /// The name of the leader.
    pub id: String,
    /// Whether this request changed the leader; false if that node was already the leader.
    pub changed: bool,
}

impl Client {
    /// Adds the node `name` at `host:port`, which must be running. It becomes a voter if `is_voter`
    /// is true. Returns the member once it has its final role (voter or read replica). If that
    /// takes longer than the request's timeout, returns the member's progress so far.
    ///
    /// # Errors
    /// After [`Error::InvalidRequest`], the node was not added, and the error says why.
    pub async fn add_member(
        &self,
        name: &str,
        address: &str,
        is_voter: bool,
    ) -> Result<Value, Error> {
        let body =
            json!(AddRequest { address: address.into(), id: Some(name.into()), voter: is_voter });
        parse_json(
            &self.send_to_first_server(Method::POST, "/cluster/nodes?wait", Some(&body)).await?,
        )
    }

    /// Makes a read replica a voter.
    ///
    /// # Errors
    /// As [`Client::add_member`].
    pub async fn promote_member(&self, name: &str) -> Result<Value, Error> {
        let target = format!("{}?wait", member_path(name));
        let body = json!(UpdateRequest { address: None, voter: Some(true) });
        parse_json(&self.send_to_first_server(Method::PATCH, &target, Some(&body)).await?)
    }

    /// Removes a member. Returns true if the removal is complete, false if it is still in progress.
    ///
    /// # Errors
    /// As [`Client::add_member`]. Removing a member that does not exist is an error too.
    pub async fn remove_member(&self, name: &str) -> Result<bool, Error> {
        let target = format!("{}?existing", member_path(name));
        let reply = self.send_to_first_server(Method::DELETE, &target, None).await?;
        Ok(reply.status.as_u16() == 204)
    }

    /// Transfers leadership to the member `to`, or to the most up-to-date member if `to` is `None`.
    /// Returns the new leader.
    ///
    /// # Errors
    /// As [`Client::add_member`].
    pub async fn transfer_leadership(&self, to: Option<&str>) -> Result<NewLeader, Error> {
        let body = json!(TransferRequest { id: to.map(str::to_owned) });
        parse_json(&self.send_to_first_server(Method::POST, "/cluster/leader", Some(&body)).await?)
    }

    /// Makes the first configured server that can be reached take a snapshot and compact its log.
    /// Returns `{"index","bytes","took_ms"}`.
    ///
    /// # Errors
    /// After [`Error::OutcomeUnknown`], the server may still be writing the snapshot.
    pub async fn take_snapshot(&self) -> Result<Value, Error> {
        parse_json(&self.send_to_first_server(Method::POST, "/cluster/snapshot", None).await?)
    }

    /// Sends the request to the first configured server that can be reached.
    async fn send_to_first_server(
        &self,
        method: Method,
        target: &str,
        body: Option<&Value>,
    ) -> Result<Reply, Error> {
        let mut call = Call::new(method, target);
        call.body = body.map_or_else(Bytes::new, |body| Bytes::from(body.to_string()));
        let mut last_error = Error::Unavailable("no server is configured".to_owned());
        for server in &self.settings().servers {
            match self.write_to_server(server, call.clone()).await {
                Err(error @ Error::Unavailable(_)) => last_error = error,
                result => return result,
            }
        }
        Err(last_error)
    }
}
