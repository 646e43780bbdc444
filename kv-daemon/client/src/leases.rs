//! Leases: grants, renews, shows and revokes them.

use std::time::Duration;

use hyper::Method;
use serde::Deserialize;
use serde_json::json;

use crate::Client;
use crate::classify::Access;
use crate::error::Error;
use crate::json::lease::{GrantRequest, LeaseJson};
use crate::keys::{Deleted, parse_json};
use crate::pool::Call;
use crate::url::push_param;
use kv_service::request::LeaseInfo;

impl Client {
    /// Grants a lease: a time to live (1 second to 10 years) that several keys can share. Returns
    /// its id. Attach keys to the lease with [`PutOptions`](crate::PutOptions). If the lease is not
    /// renewed in time, it ends, and its keys are deleted.
    ///
    /// If several clusters share a shard map, a lease belongs to the slot (group of keys) that
    /// contains `key`, and moves with that slot. Pass the same `key` to the other lease methods,
    /// and attach only keys with the same hash tag `{tag}`, which puts them in the same slot. If a
    /// lease has keys in other slots, neither those slots nor the lease's slot can move to another
    /// cluster. With a single cluster, `key` may be empty.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn grant_lease(&self, key: &[u8], ttl: Duration) -> Result<u64, Error> {
        #[derive(Deserialize)]
        struct Granted {
            id: u64,
        }
        let mut call = lease_call(Method::POST, "/leases", key);
        let ttl = format!("{}ms", ttl.as_millis());
        call.body = json!(GrantRequest { ttl, id: 0 }).to_string().into();
        self.add_retry_key(&mut call);
        let granted: Granted =
            parse_json(&self.request(non_empty(key), Access::Write, call).await?)?;
        Ok(granted.id)
    }

    /// Restarts a lease's time to live.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if there is no such lease (any more).
    pub async fn renew_lease(&self, key: &[u8], id: u64) -> Result<LeaseInfo, Error> {
        let call = lease_call(Method::POST, &format!("/leases/{id}/keepalive"), key);
        self.request_lease_info(call, key).await
    }

    /// Shows a lease with its keys, and its remaining time to live.
    ///
    /// # Errors
    /// As [`Client::renew_lease`].
    pub async fn lease(&self, key: &[u8], id: u64) -> Result<LeaseInfo, Error> {
        self.request_lease_info(lease_call(Method::GET, &format!("/leases/{id}"), key), key).await
    }

    /// Ends a lease and deletes its keys.
    ///
    /// # Errors
    /// As [`Client::put`] and [`Client::renew_lease`].
    pub async fn revoke_lease(&self, key: &[u8], id: u64) -> Result<Deleted, Error> {
        let mut call = lease_call(Method::DELETE, &format!("/leases/{id}"), key);
        self.add_retry_key(&mut call);
        parse_json(&self.request(non_empty(key), Access::Write, call).await?)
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
        let (mut all, mut after) = (Vec::new(), Some(0));
        while let Some(last) = after {
            let mut call = lease_call(Method::GET, "/leases", key);
            push_param(&mut call.target, "after", last.to_string().as_bytes());
            let page: Page = parse_json(&self.request(non_empty(key), Access::Read, call).await?)?;
            all.extend(page.leases);
            after = page.next;
        }
        Ok(all)
    }

    /// Sends a show or renew request. Both are safe to retry, so both use `Access::Read`.
    async fn request_lease_info(&self, call: Call, key: &[u8]) -> Result<LeaseInfo, Error> {
        let reply = self.request(non_empty(key), Access::Read, call).await?;
        LeaseJson::parse(&reply.body).map_err(Error::InvalidAnswer)
    }
}

fn lease_call(method: Method, path: &str, key: &[u8]) -> Call {
    let mut call = Call::new(method, path);
    if !key.is_empty() {
        push_param(&mut call.target, "key", key);
    }
    call
}

fn non_empty(key: &[u8]) -> Option<&[u8]> {
    Some(key).filter(|key| !key.is_empty())
}
