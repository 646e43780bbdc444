//! Lists and deletes keys across all clusters of the shard map. `kv_service::sharding::scatter` has the
//! rules, and this file sends the requests.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use carp::Member;
use futures_util::future::try_join_all;
use kv_service::internal::{
    Fault, ListStep, Listing, RangeDelete, deleted_count_and_revision, judge_page, list_at_owner,
    page_of, page_of_owner, pause_before_restart,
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

/// A client's request that concerns all clusters.
pub struct Scatter<'a> {
    node: &'a KvNode,
    raft: &'a RunningRaft,
    deadline: Instant,
    origin: RequestOrigin,
    /// The highest epoch (version number) of the shard maps of the clusters that have answered.
    newest_epoch: AtomicU64,
}

impl<'a> Scatter<'a> {
    pub async fn new(
        node: &'a KvNode,
        deadline: Instant,
        origin: RequestOrigin,
    ) -> Result<Self, Failure> {
        let raft = node.wait_for_raft(deadline).await.map_err(Failure::from_reason)?;
        node.require_original().map_err(Failure::from_reason)?;
        Ok(Scatter { node, raft, deadline, origin, newest_epoch: AtomicU64::new(0) })
    }

    /// One page of the keys of all clusters, in order.
    pub async fn list(&self, query: ListQuery, level: ReadLevel) -> Result<ListResult, Fault> {
        let has_others = self.raft.store.ownership().is_some_and(|it| it.has_other_clusters());
        if let Some(request) = list_at_owner(&query).filter(|_| has_others)
            && let Some(page) = page_of_owner(self.serve_at_owner(request).await, level)
        {
            return page;
        }
        let permit = self.node.sharding.scatter_permits.try_acquire();
        let _permit = permit.map_err(|_| Failure::from_reason(Reason::Busy))?;
        Ok(self.list_with_slot_digests(query, level, &self.origin).await?.0)
    }

    /// Deletes the keys of a range. Returns their number, and the revision of this cluster, or of the only
    /// owner. `request` is a transaction with that delete alone.
    pub async fn delete(&self, range: &KeyRange, request: Request) -> Result<(u64, u64), Fault> {
        let audit = self.origin.client.audit(&request, false);
        let result = self.delete_everywhere(range, request).await;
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
    ) -> Result<(u64, u64), Fault> {
        if routing_key(range).is_some() {
            let answer = self.serve_at_owner(request).await?;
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
            delete.on_own_answer(
                self.node.serve_request(request.clone(), self.deadline, self.inner_origin()).await,
            )?;
            let ownership = self.raft.store.ownership();
            for member in Vec::from_iter(ownership.iter().flat_map(|it| it.other_clusters())) {
                delete.on_answer(
                    &member.id,
                    self.forward(member, &request, &self.origin).await.result,
                )?;
            }
        }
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
            match listing.step(std::mem::take(&mut pages)) {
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
        let (request, began_at) = (Request::List { query, revision: None, level }, Instant::now());
        let Some(member) = remote else {
            return Ok(page_of(
                self.node.serve_request(request, self.deadline, origin.clone()).await?,
            )?);
        };
        loop {
            let RemoteAnswer { result, epoch, .. } = self.forward(&member, &request, origin).await;
            self.newest_epoch.fetch_max(epoch.unwrap_or(0), Ordering::Relaxed);
            match judge_page(&member.id, (result, epoch), (began_at.elapsed(), self.time_left())) {
                ControlFlow::Break(page) => return Ok(page?),
                ControlFlow::Continue(pause) => sleep(pause).await,
            }
        }
    }

    async fn forward(
        &self,
        Member { id, urls, .. }: &Member,
        request: &Request,
        origin: &RequestOrigin,
    ) -> RemoteAnswer {
        let (deadline, hops) = (self.deadline, origin.hops.saturating_add(1));
        let request = origin.client.principal().enclose(request, &self.raft.store);
        self.node
            .sharding
            .remote_clusters
            .forward(id, urls, &request, deadline, deadline, hops)
            .await
    }

    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}
