//! Lists and deletes keys across all clusters of the shard map. `kv_service::sharding::scatter` has the
//! rules, and this file sends the requests.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use carp::{ClusterName, Member};
use futures_util::future::try_join_all;
use kv_client::Revision;
use kv_service::call::ForwardResult;
use kv_service::internal::{
    Fault, ListStep, Listing, RangeDelete, SharedLimit, deleted_count_and_revision, judge_page,
    list_at_owner, page_of, page_of_owner, pause_before_restart,
};
use kv_service::key_range::KeyRange;
use kv_service::request::{
    Answer, Failure, ListQuery, ListResult, Outcome, ReadLevel, Reason, Request,
};
use kv_service::store::command::routing_key;
use tokio::time::{sleep, timeout_at};

use crate::node::client::Client;
use crate::node::{KvNode, RequestOrigin, RunningRaft};
use crate::sharding::remote::RemoteAnswer;

/// How many lists one node serves at a time. Each keeps one page of keys per cluster in memory.
pub(super) const LISTS: SharedLimit = SharedLimit { common: 16, reserve: 4 };

/// A client's request that concerns all clusters.
pub struct Scatter<'a> {
    node: &'a KvNode,
    raft: &'a RunningRaft,
    deadline: Instant,
    origin: RequestOrigin,
    /// The highest epoch (version number) of the shard maps of the clusters that have answered.
    newest_epoch: AtomicU64,
    /// The clusters that a list reads at an earlier revision.
    position: Vec<Revision>,
    /// The times to live in the pages that were fetched, by key and revision; `None` if they are not wanted.
    ttls: Option<Mutex<HashMap<(Bytes, u64), u64>>>,
}

impl<'a> Scatter<'a> {
    pub async fn new(
        node: &'a KvNode,
        deadline: Instant,
        origin: RequestOrigin,
    ) -> Result<Self, Failure> {
        let raft = node.wait_for_raft(deadline).await.map_err(Failure::from_reason)?;
        node.require_original().map_err(Failure::from_reason)?;
        let (newest_epoch, position) = Default::default();
        Ok(Scatter { node, raft, deadline, origin, newest_epoch, position, ttls: None })
    }

    /// Makes lists read these clusters at a revision.
    pub fn at(self, position: Vec<Revision>) -> Result<Self, Failure> {
        let ownership = self.raft.store.ownership();
        let members = || ownership.iter().flat_map(|it| it.shard_map().members());
        match position.iter().find(|it| members().all(|to| it.cluster.as_ref() != Some(&to.id))) {
            None => Ok(Scatter { position, ..self }),
            Some(it) => {
                let why = format!("`{it}` names no cluster of the shard map");
                Err(Failure::from_reason(Reason::invalid(why)))
            }
        }
    }

    /// One page of the keys of all clusters, in order.
    pub async fn list(&self, query: ListQuery, level: ReadLevel) -> Result<ListResult, Fault> {
        let has_others = self.raft.store.ownership().is_some_and(|it| it.has_other_clusters());
        if let Some(request) = list_at_owner(&query)
            .filter(|_| has_others && self.position.is_empty() && self.ttls.is_none())
            && let Some(page) = page_of_owner(self.serve_at_owner(request).await, level)
        {
            return page;
        }
        let permit = self.node.scatter_permits.take(self.origin.client.principal(), 1);
        let _permit = permit.ok_or_else(|| Failure::from_reason(Reason::Busy))?;
        Ok(self.list_with_slot_digests(query, level, &self.origin).await?.0)
    }

    /// The same, and the time to live of each item.
    pub async fn list_with_ttls(
        mut self,
        query: ListQuery,
        level: ReadLevel,
    ) -> Result<(ListResult, Vec<Option<u64>>), Fault> {
        self.ttls = Some(Mutex::default());
        let page = self.list(query, level).await?;
        let ttls =
            self.ttls.unwrap_or_default().into_inner().unwrap_or_else(PoisonError::into_inner);
        let ttls =
            page.items.iter().map(|(key, it)| ttls.get(&(key.clone(), it.mod_revision)).copied());
        let ttls = ttls.collect();
        Ok((page, ttls))
    }

    /// Deletes the keys of a range. Returns their number, and the revision of this cluster, or of the only
    /// owner. `request` is a transaction with that delete alone. `position` gets the revisions at which keys
    /// were deleted.
    pub async fn delete(
        &self,
        range: &KeyRange,
        request: Request,
        position: &mut Vec<Revision>,
    ) -> Result<(u64, u64), Fault> {
        let audit = self.origin.client.audit(&request, false, false);
        let result = self.delete_everywhere(range, request, position).await;
        if let Some(line) = audit {
            let answer =
                result.clone().map(|(deleted, revision)| Answer::Deleted { deleted, revision });
            line.finish(answer.as_ref());
        }
        result
    }

    async fn delete_everywhere(
        &self,
        range: &KeyRange,
        request: Request,
        position: &mut Vec<Revision>,
    ) -> Result<(u64, u64), Fault> {
        let mut note = |cluster: Option<ClusterName>, answer: &Answer| {
            if let Some((1.., number)) = deleted_count_and_revision(answer) {
                position.push(Revision { cluster, number });
            }
        };
        if let Some(key) = routing_key(range) {
            let answer = self.serve_at_owner(request).await?;
            let ownership = self.raft.store.ownership();
            note(ownership.map(|it| it.owner(it.shard_map().slot(key)).0.id.clone()), &answer);
            let unexpected = Failure {
                reason: Reason::invalid("the answer has no number of keys"),
                outcome: Some(Outcome::Unknown),
            };
            return Ok(deleted_count_and_revision(&answer).ok_or(unexpected)?);
        }
        let mut delete = RangeDelete::new(request);
        // The client gets nothing of what a survey reads.
        let own = RequestOrigin { client: Client::trusted(), ..self.origin.clone() };
        loop {
            let survey =
                self.list_with_slot_digests(RangeDelete::survey(), ReadLevel::Linearizable, &own);
            let digests = survey.await.map(|(_, digests)| digests);
            let request = match delete.on_survey(digests)? {
                ControlFlow::Continue(request) => request,
                ControlFlow::Break(result) => return Ok(result),
            };
            let result =
                self.node.serve_request(request.clone(), self.deadline, self.inner_origin()).await;
            delete.on_own_answer(result.inspect(|answer| note(self.own_name(), answer)))?;
            let ownership = self.raft.store.ownership();
            for member in Vec::from_iter(ownership.iter().flat_map(|it| it.other_clusters())) {
                let result = self.forward(member, &request, &self.origin).await.result;
                if let ForwardResult::Answered(Ok(answer)) = &result {
                    note(Some(member.id.clone()), answer);
                }
                delete.on_answer(&member.id, result)?;
            }
        }
    }

    fn own_name(&self) -> Option<ClusterName> {
        self.raft.store.ownership().map(|it| it.cluster().clone())
    }

    fn inner_origin(&self) -> RequestOrigin {
        RequestOrigin { client: self.origin.client.without_audit(), ..self.origin.clone() }
    }

    async fn serve_at_owner(&self, request: Request) -> Result<Answer, Fault> {
        let origin = RequestOrigin { map_epoch: None, ..self.inner_origin() };
        self.node.serve_request(request, self.deadline, origin).await
    }

    async fn list_with_slot_digests(
        &self,
        query: ListQuery,
        level: ReadLevel,
        origin: &RequestOrigin,
    ) -> Result<(ListResult, Vec<u64>), Fault> {
        let begin = || Listing::new(query.clone(), self.raft.store.ownership().as_deref());
        let (mut listing, mut pages, mut timeout_reason) = (begin(), Vec::new(), Reason::Deadline);
        loop {
            match listing.step(std::mem::take(&mut pages), self.raft.store.ownership().is_some()) {
                ListStep::Fetch(queries) => {
                    let fetch = |(remote, query)| self.fetch_page(remote, query, level, origin);
                    let fetches = try_join_all(queries.into_iter().map(fetch));
                    let result = timeout_at(self.deadline.into(), fetches).await;
                    pages = result.map_err(|_| Failure::from_reason(timeout_reason.clone()))??;
                }
                ListStep::Done(listed, digests) => return Ok((listed, digests)),
                ListStep::Restart => {
                    let (own, newest) =
                        (self.raft.store.map_epoch(), self.newest_epoch.load(Ordering::Relaxed));
                    let (pause, reason) = pause_before_restart(own, newest, self.time_left())?;
                    sleep(pause).await;
                    (listing, timeout_reason) = (begin(), reason);
                }
            }
        }
    }

    async fn fetch_page(
        &self,
        remote: Option<Member>,
        query: ListQuery,
        level: ReadLevel,
        origin: &RequestOrigin,
    ) -> Result<ListResult, Fault> {
        let cluster = remote.as_ref().map(|it| it.id.clone()).or_else(|| self.own_name());
        let revision = self.position.iter().find(|it| it.cluster == cluster).map(|it| it.number);
        let range = query.range.clone();
        let (request, began_at) = (Request::List { query, revision, level }, Instant::now());
        let Some(member) = remote else {
            let page =
                page_of(self.node.serve_request(request, self.deadline, origin.clone()).await?)?;
            if self.ttls.is_some() {
                self.keep_ttls(
                    &page,
                    self.node.ttls_of(&origin.client, &range, &page, self.deadline).await?,
                );
            }
            return Ok(page);
        };
        let (page, ttls) = loop {
            let RemoteAnswer { result, epoch, ttls, .. } =
                self.forward(&member, &request, origin).await;
            self.newest_epoch.fetch_max(epoch.unwrap_or(0), Ordering::Relaxed);
            match judge_page(&member.id, (result, epoch), (began_at.elapsed(), self.time_left())) {
                ControlFlow::Break(page) => break (page?, ttls),
                ControlFlow::Continue(pause) => sleep(pause).await,
            }
        };
        if self.ttls.is_some() {
            let is_too_old = || {
                Reason::invalid(format!(
                    "`ttl` needs release 0.8.0 in cluster {}: upgrade it",
                    member.id
                ))
            };
            self.keep_ttls(
                &page,
                ttls.filter(|it| it.len() == page.items.len()).ok_or_else(is_too_old)?,
            );
        }
        Ok(page)
    }

    fn keep_ttls(&self, page: &ListResult, ttls: Vec<Option<u64>>) {
        let Some(kept) = &self.ttls else { return };
        let items = page.items.iter().zip(ttls);
        let expiring =
            items.filter_map(|((key, it), ttl_ms)| Some(((key.clone(), it.mod_revision), ttl_ms?)));
        kept.lock().unwrap_or_else(PoisonError::into_inner).extend(expiring);
    }

    async fn forward(
        &self,
        member: &Member,
        request: &Request,
        origin: &RequestOrigin,
    ) -> RemoteAnswer {
        let (deadline, hops) = (self.deadline, origin.hops.saturating_add(1));
        let request = (origin.client.principal(), request);
        let remote = &self.node.sharding.remote_clusters;
        match self.ttls {
            Some(_) => remote.forward_with_ttls(member, request, deadline, hops).await,
            None => {
                remote.forward(&member.id, &member.urls, request, deadline, deadline, hops).await
            }
        }
    }

    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}
