//! The client's methods to grant, renew, look up and revoke leases.

use std::time::{Duration, Instant};

use carp::ClusterName;
use futures_util::stream::{FuturesUnordered, StreamExt};
use hyper::Method;
use kv_api::headers::{CLUSTER_ID, parse_cluster_id};
use kv_api::json::lease::{GrantRequest, GrantedLease, LeaseJson, LeasePage};
use kv_api::keys::{Expiry, LeaseInfo};
use kv_api::transaction::{Command, Operation};
use kv_api::url::push_param;
use serde_json::json;

use crate::budget::Admission;
use crate::classify::RequestKind;
use crate::error::Error;
use crate::history::target_of;
use crate::keys::{DeleteResult, parse_json};
use crate::pool::{HttpRequest, HttpResponse};
use crate::retry::Target;
use crate::revision::{is_part_from_old_node, several_clusters};
use crate::{Client, KeyRange};

/// A renewal that has no answer after each of these further delays is also sent on another connection, to the next server.
/// The first delays fit the shortest time to live, and the last ones outlast an election.
const RENEWAL_DELAYS_MS: [u64; 5] = [150, 250, 400, 600, 1000];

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
    /// The put of a key of another cluster gets [`Error::InvalidRequest`] of the kind `lease-elsewhere`.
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
        let mut call = lease_request(Method::POST, "/leases", key);
        let ttl = format!("{}ms", ttl.as_millis());
        call.body = json!(GrantRequest { ttl, id }).to_string().into();
        self.add_idempotency_key(&mut call);
        let reply = self.request_for(lease_target(key, 0), RequestKind::Write, call).await?;
        let response: GrantedLease = parse_json(&reply)?;
        self.remember_cluster(key, response.id, &reply);
        Ok(response.id)
    }

    /// Restarts a lease's time to live. `key` is the key that was passed to
    /// [`Client::grant_lease`]. If a server is slow to answer, others are asked as well, so that
    /// the lease does not expire meanwhile.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if there is no such lease (any more).
    pub async fn renew_lease(&self, key: &[u8], id: u64) -> Result<LeaseInfo, Error> {
        let call = lease_request(Method::POST, &format!("/leases/{id}/keepalive"), key);
        let renew = |skip_count| {
            self.request_lease_info(call.clone(), Target { skip_count, ..lease_target(key, id) })
        };
        let mut renewals = FuturesUnordered::from_iter([renew(0)]);
        for delay in RENEWAL_DELAYS_MS.map(Duration::from_millis) {
            if let Ok(Some(result)) = tokio::time::timeout(delay, renewals.next()).await {
                return result;
            }
            renewals.push(renew(renewals.len()));
        }
        renewals.next().await.expect("no renewal has ended yet")
    }

    /// Returns a lease with its keys and its remaining time to live.
    ///
    /// # Errors
    /// As [`Client::renew_lease`].
    pub async fn lease(&self, key: &[u8], id: u64) -> Result<LeaseInfo, Error> {
        let call = lease_request(Method::GET, &format!("/leases/{id}"), key);
        self.request_lease_info(call, lease_target(key, id)).await
    }

    /// Ends a lease and deletes its keys.
    ///
    /// # Errors
    /// As [`Client::put`] and [`Client::renew_lease`].
    pub async fn revoke_lease(&self, key: &[u8], id: u64) -> Result<DeleteResult, Error> {
        let mut call = lease_request(Method::DELETE, &format!("/leases/{id}"), key);
        self.add_idempotency_key(&mut call);
        parse_json(&self.request_for(lease_target(key, id), RequestKind::Write, call).await?)
    }

    /// The ids of all leases of the cluster that owns `key`, or of all clusters if it is empty.
    ///
    /// # Errors
    /// The leases could not be listed.
    pub async fn leases(&self, key: &[u8]) -> Result<Vec<u64>, Error> {
        let (mut ids, mut cursor) = (Vec::new(), Some(0));
        while let Some(last_id) = cursor {
            let mut call = lease_request(Method::GET, "/leases", key);
            push_param(&mut call.path_and_query, "after", last_id.to_string().as_bytes());
            let reply = self.request_for(lease_target(key, 0), RequestKind::Read, call).await?;
            if key.is_empty() && is_part_from_old_node(&reply.headers) {
                let why = "a node of 0.7.0 lists the leases of one cluster; give a key, or use kv lease list";
                return Err(several_clusters(why.to_owned()));
            }
            let page: LeasePage = parse_json(&reply)?;
            ids.extend(page.leases);
            cursor = page.next;
        }
        Ok(ids)
    }

    /// Sends a request that looks up or renews a lease. A renewal is as safe to retry as a read, so
    /// both use `RequestKind::Read`.
    async fn request_lease_info(
        &self,
        call: HttpRequest,
        target: Target<'_>,
    ) -> Result<LeaseInfo, Error> {
        let admission =
            if target.skip_count == 0 { Admission::Budgeted } else { Admission::Hedged };
        let reply =
            self.request_for(Target { admission, ..target }, RequestKind::Read, call).await?;
        let lease = LeaseJson::parse(&reply.body).map_err(Error::InvalidAnswer)?;
        self.remember_cluster(target.key.unwrap_or_default(), lease.id, &reply);
        Ok(lease)
    }

    fn remember_cluster(&self, key: &[u8], id: u64, reply: &HttpResponse) {
        if let Some(cluster) = reply.headers.get(&CLUSTER_ID).and_then(parse_cluster_id) {
            self.cluster_ids().on_lease_confirmed(id, key, cluster, Instant::now());
        }
    }

    /// Refuses to attach a key to a lease of a cluster that was replaced.
    pub(super) fn check_lease(&self, key: &[u8], expiry: Expiry) -> Result<(), Error> {
        let Expiry::WithLease { id } = expiry else { return Ok(()) };
        self.cluster_ids().cluster_of_lease(id, key).map(drop)
    }

    pub(super) fn check_leases_in(&self, command: &Command) -> Result<(), Error> {
        command.then.iter().chain(&command.otherwise).try_for_each(|operation| match operation {
            Operation::Expire { key, expiry } => self.check_lease(key, *expiry),
            Operation::Transaction(nested) => self.check_leases_in(nested),
            _ => Ok(()),
        })
    }
}

/// A page of the leases that a user has asked one cluster for.
pub async fn leases_of_user(
    client: &Client,
    cluster: Option<&ClusterName>,
    user: &str,
    after: u64,
) -> Result<LeasePage, Error> {
    let mut target = target_of(format!("/leases?after={after}"), cluster, &KeyRange::default());
    push_param(&mut target, "user", user.as_bytes());
    parse_json(&client.request(None, RequestKind::Read, HttpRequest::get(target)).await?)
}

/// Ends a lease, unless it has ended, and returns how many keys that has deleted. No answer is saved, because
/// those for all leases of a user might not fit.
pub async fn revoke_lease_in(
    client: &Client,
    cluster: Option<&ClusterName>,
    id: u64,
) -> Result<u64, Error> {
    let target = target_of(format!("/leases/{id}"), cluster, &KeyRange::default());
    match client
        .request(None, RequestKind::Write, HttpRequest::new(Method::DELETE, target))
        .await
        .and_then(|it| parse_json::<DeleteResult>(&it))
    {
        Err(Error::InvalidRequest(problem)) if problem.kind == "no-lease" => Ok(0),
        result => result.map(|it| it.deleted),
    }
}

fn lease_request(method: Method, path: &str, key: &[u8]) -> HttpRequest {
    let mut call = HttpRequest::new(method, path);
    if !key.is_empty() {
        push_param(&mut call.path_and_query, "key", key);
    }
    call
}

fn lease_target(key: &[u8], id: u64) -> Target<'_> {
    Target { key: Some(key).filter(|key| !key.is_empty()), lease: Some(id), ..Target::default() }
}
