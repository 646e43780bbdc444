//! The client's methods to grant, renew, look up and revoke leases.

use std::time::Duration;

use hyper::Method;
use serde::Deserialize;
use serde_json::json;

use crate::Client;
use crate::classify::RequestKind;
use crate::error::Error;
use crate::json::lease::{GrantRequest, LeaseJson};
use crate::keys::{DeleteResult, parse_json};
use crate::pool::HttpRequest;
use crate::url::push_param;
use kv_service::request::LeaseInfo;

impl Client {
    /// Grants a lease: a time to live (1 second to 10 years) that several keys can share. Returns
    /// its id. Attach keys to the lease with [`PutOptions`](crate::PutOptions). If the lease is not
    /// renewed in time, it ends, and its keys are deleted.
    ///
    /// `key` only selects the cluster that stores the lease; the key is not attached to the lease.
    /// Pass the same `key` to the other lease methods. With a single cluster, `key` may be empty.
    ///
    /// If several clusters share a shard map, the lease belongs to the slot (group of keys) that
    /// contains `key`, and moves between clusters with that slot. So attach only keys of the same
    /// slot: attaching a key of another slot prevents both slots from moving. Keys are in the same
    /// slot if they have the same hash tag (the part in braces), such as `{job1}/a` and `{job1}/b`.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn grant_lease(&self, key: &[u8], ttl: Duration) -> Result<u64, Error> {
        self.grant_lease_with_id(key, ttl, 0).await
    }

    /// Like [`Client::grant_lease`], with a chosen id; 0 lets the server choose.
    #[doc(hidden)]
    pub async fn grant_lease_with_id(
        &self,
        key: &[u8],
        ttl: Duration,
        id: u64,
    ) -> Result<u64, Error> {
        #[derive(Deserialize)]
        struct GrantResponse {
            id: u64,
        }
        let mut call = lease_request(Method::POST, "/leases", key);
        let ttl = format!("{}ms", ttl.as_millis());
        call.body = json!(GrantRequest { ttl, id }).to_string().into();
        self.add_idempotency_key(&mut call);
        let response: GrantResponse =
            parse_json(&self.request(non_empty(key), RequestKind::Write, call).await?)?;
        Ok(response.id)
    }

    /// Restarts a lease's time to live. `key` is the key that was passed to
    /// [`Client::grant_lease`].
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if there is no such lease (any more).
    pub async fn renew_lease(&self, key: &[u8], id: u64) -> Result<LeaseInfo, Error> {
        let call = lease_request(Method::POST, &format!("/leases/{id}/keepalive"), key);
        self.request_lease_info(call, key).await
    }

    /// Returns a lease with its keys and its remaining time to live.
    ///
    /// # Errors
    /// As [`Client::renew_lease`].
    pub async fn lease(&self, key: &[u8], id: u64) -> Result<LeaseInfo, Error> {
        self.request_lease_info(lease_request(Method::GET, &format!("/leases/{id}"), key), key)
            .await
    }

    /// Ends a lease and deletes its keys.
    ///
    /// # Errors
    /// As [`Client::put`] and [`Client::renew_lease`].
    pub async fn revoke_lease(&self, key: &[u8], id: u64) -> Result<DeleteResult, Error> {
        let mut call = lease_request(Method::DELETE, &format!("/leases/{id}"), key);
        self.add_idempotency_key(&mut call);
        parse_json(&self.request(non_empty(key), RequestKind::Write, call).await?)
    }

    /// The ids of all leases of the cluster that owns `key`.
    ///
    /// # Errors
    /// The leases could not be listed.
    pub async fn leases(&self, key: &[u8]) -> Result<Vec<u64>, Error> {
        #[derive(Deserialize)]
        struct Page {
            leases: Vec<u64>,
            next: Option<u64>,
        }
        let (mut ids, mut cursor) = (Vec::new(), Some(0));
        while let Some(last_id) = cursor {
            let mut call = lease_request(Method::GET, "/leases", key);
            push_param(&mut call.path_and_query, "after", last_id.to_string().as_bytes());
            let page: Page =
                parse_json(&self.request(non_empty(key), RequestKind::Read, call).await?)?;
            ids.extend(page.leases);
            cursor = page.next;
        }
        Ok(ids)
    }

    /// Sends a request that looks up or renews a lease. A renewal is as safe to retry as a read, so
    /// both use `RequestKind::Read`.
    async fn request_lease_info(&self, call: HttpRequest, key: &[u8]) -> Result<LeaseInfo, Error> {
        let reply = self.request(non_empty(key), RequestKind::Read, call).await?;
        LeaseJson::parse(&reply.body).map_err(Error::InvalidAnswer)
    }
}

fn lease_request(method: Method, path: &str, key: &[u8]) -> HttpRequest {
    let mut call = HttpRequest::new(method, path);
    if !key.is_empty() {
        push_param(&mut call.path_and_query, "key", key);
    }
    call
}

fn non_empty(key: &[u8]) -> Option<&[u8]> {
    Some(key).filter(|key| !key.is_empty())
}
