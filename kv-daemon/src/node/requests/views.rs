//! Opens views of this node's store for a client. [`Viewer`] checks them, and this file does the waiting.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_api::failure::{Failure, Reason};
use kv_api::json::rights::Modes;
use kv_api::key_range::KeyRange;
use kv_api::keys::{ListQuery, ListResult, ReadLevel};
use kv_service::call::view::{Changes, LeasesOfOwner, View, Viewer, barrier};
use kv_service::request::Request;
use kv_service::rights::{Access, Principal, Role};
use kv_service::sharding::scatter::page_of;
use kv_service::store::prefix_usage::PrefixQuota;
use kv_service::store::shared::SharedStore;
use kv_service::store::{SlotLoad, Store};

use crate::node::access::client::Client;
use crate::node::{KvNode, RequestOrigin};
use crate::spawn;

const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

impl KvNode {
    /// Waits until the store has the writes and the rights that `level` requires.
    pub async fn barrier(&self, level: ReadLevel, deadline: Instant) -> Result<(), Reason> {
        let origin =
            RequestOrigin { is_barrier: true, takes_references: true, ..RequestOrigin::of_node() };
        let answer = self.serve_request(barrier(level), deadline, origin).await;
        answer.map(drop).map_err(|it| it.reason)
    }

    /// The keys of a range, as fresh as `level` requires.
    pub async fn view(
        &self,
        client: &Client,
        range: &KeyRange,
        level: ReadLevel,
        deadline: Instant,
    ) -> Result<View, Reason> {
        self.barrier(level, deadline).await?;
        self.local_view_of(client, range)
    }

    /// The keys of a range, however stale.
    pub fn local_view_of(&self, client: &Client, range: &KeyRange) -> Result<View, Reason> {
        let (viewer, store) = self.viewer(client)?;
        viewer.view(store, range.clone())
    }

    /// A page of this cluster's keys, and their times to live if they are wanted.
    pub async fn own_page(
        &self,
        (query, revision, level): (ListQuery, Option<u64>, ReadLevel),
        wants_ttls: bool,
        deadline: Instant,
        origin: RequestOrigin,
    ) -> Result<(ListResult, Vec<Option<u64>>), Failure> {
        let ttl_reader = wants_ttls.then(|| (origin.client.clone(), query.range.clone()));
        let request = Request::List { query, revision, level };
        let page = page_of(self.serve_request(request, deadline, origin).await?)?;
        let ttls = match ttl_reader {
            Some((client, range)) => self.ttls_of(&client, &range, &page, deadline).await?,
            None => Vec::new(),
        };
        Ok((page, ttls))
    }

    /// It may take as long as a read at the page's revision.
    async fn ttls_of(
        &self,
        client: &Client,
        range: &KeyRange,
        page: &ListResult,
        deadline: Instant,
    ) -> Result<Vec<Option<u64>>, Reason> {
        let mut view = self.local_view_of(client, range)?;
        // A node that lags has another one answer its reads.
        if view.revision() < page.revision {
            view = self.view(client, range, ReadLevel::Linearizable, deadline).await?;
        }
        view.ttls_of(page)
    }

    /// The acknowledged changes in a range.
    pub async fn changes(
        &self,
        client: &Client,
        range: KeyRange,
        deadline: Instant,
    ) -> Result<Changes, Reason> {
        self.barrier(ReadLevel::Linearizable, deadline).await?;
        let (viewer, store) = self.viewer(client)?;
        viewer.changes(store, range)
    }

    /// See [`Viewer::prefix_quotas`].
    pub async fn prefix_quotas(
        &self,
        client: &Client,
        prefix: &[u8],
        deadline: Instant,
    ) -> Result<Vec<PrefixQuota>, Reason> {
        self.barrier(ReadLevel::Linearizable, deadline).await?;
        let (viewer, store) = self.viewer(client)?;
        viewer.prefix_quotas(store, prefix)
    }

    /// Refuses an upload that the leader would refuse at its end, if it has at least this length.
    /// Catches up before it refuses.
    pub async fn require_room(
        &self,
        client: &Client,
        request: &Request,
        length: u64,
        deadline: Instant,
    ) -> Result<(), Reason> {
        let refusal = || {
            let (viewer, store) = self.viewer(client).ok()?;
            viewer.lack_of_room(store, request, length)
        };
        if refusal().is_none() {
            return Ok(());
        }
        self.barrier(ReadLevel::Linearizable, deadline).await?;
        refusal().map_or(Ok(()), Err)
    }

    /// The quotas that a client may see, however stale.
    pub fn local_prefix_quotas(&self, client: &Client) -> Result<Vec<PrefixQuota>, Reason> {
        let (viewer, store) = self.viewer(client)?;
        viewer.prefix_quotas(store, b"")
    }

    /// See [`Viewer::leases`].
    pub async fn leases_of(
        &self,
        client: &Client,
        owner: String,
        deadline: Instant,
    ) -> Result<LeasesOfOwner, Reason> {
        self.barrier(ReadLevel::Linearizable, deadline).await?;
        let (viewer, store) = self.viewer(client)?;
        viewer.leases(store, owner)
    }

    /// Everything, for an administrator.
    pub async fn whole_store(
        &self,
        client: &Client,
        level: ReadLevel,
        deadline: Instant,
    ) -> Result<Store, Reason> {
        self.barrier(level, deadline).await?;
        let (viewer, store) = self.viewer(client)?;
        viewer.whole(store)
    }

    /// The keys and bytes in each slot. `None` for a user that may not read all keys, because the size of a slot
    /// would tell that of another team's tag.
    pub async fn slot_loads(&self, client: &Client) -> Result<Option<Vec<SlotLoad>>, Reason> {
        self.require_floor()?;
        let store = self.require_serving()?.whole_view()?;
        let is_user = matches!(client.principal(), Principal::User(_));
        if self.access_of(client)?.is_some_and(|it| is_user && !it.readable.is_everything()) {
            return Ok(None);
        }
        // It visits every key.
        Ok(spawn::blocking(move || store.slot_loads()).await.ok())
    }

    /// Refuses a client before work that would be refused at its end. Catches up before it refuses.
    pub async fn require_range(
        &self,
        client: &Client,
        range: &KeyRange,
        modes: Modes,
    ) -> Result<(), Reason> {
        let check = || self.access_of(client)?.map_or(Ok(()), |it| it.check_range(range, modes));
        let may_be_outdated = check().is_err() && client.depends_on_rights();
        if may_be_outdated && !Box::pin(self.catch_up(false)).await {
            return Err(Reason::NoLeader);
        }
        Ok(check()?)
    }

    /// A client that may still use the keys with this prefix after `client` has lost that right, to clean up.
    pub async fn cleaner_for(&self, client: &Client, prefix: Bytes) -> Result<Client, Reason> {
        self.require_range(client, &KeyRange::with_prefix(&prefix), Modes::BOTH).await?;
        let access = Access::of_line(String::new(), Role::Write, [0; 32], vec![prefix]);
        Ok(Client::new(Principal::Declared(Arc::new(access)), None))
    }

    /// Whether a client may do this now, by this node's copy of the rights.
    pub fn check_range(
        &self,
        client: &Client,
        range: &KeyRange,
        modes: Modes,
    ) -> Result<(), Reason> {
        let (viewer, store) = self.viewer(client)?;
        viewer.check(store, range, modes)
    }

    /// Waits until a client has lost a right.
    pub async fn revocation(&self, client: &Client, range: &KeyRange, modes: Modes) -> Reason {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            if let Err(reason) = self.check_range(client, range, modes) {
                return reason;
            }
        }
    }

    pub(in crate::node) fn viewer(
        &self,
        client: &Client,
    ) -> Result<(Viewer, &SharedStore), Reason> {
        self.check_token(client)?;
        let viewer = Viewer { readiness: self.readiness(), user: client.principal().clone() };
        Ok((viewer, &self.require_raft()?.store))
    }
}
