//! Lists and deletes keys across all clusters of the shard map. `kv_service::sharding::scatter` has the
//! rules, and this file sends the requests.

use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use carp::{ClusterName, Member, Ownership};
use futures_util::future::try_join_all;
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::json::ttl::ttl_refusal;
use kv_api::key_range::KeyRange;
use kv_api::keys::{LIST_ITEMS_MAX, ListQuery, ListResult, ReadLevel};
use kv_api::transaction::routing_key;
use kv_client::Revision;
use kv_service::call::{ForwardResult, HOPS_MAX};
use kv_service::request::{Answer, LeaseAction, Request};
use kv_service::sharding::scatter::{
    ListStep, Listing, PageRequest, Position, RangeDelete, deleted_count_and_revision, judge_page,
    list_at_owner, page_of_owner, pause_before_restart,
};
use kv_service::shared_limit::SharedLimit;
use tokio::time::{sleep, timeout_at};

use super::clusters::send_to_all;
use super::merged_revision::MERGED_REVISION;
use crate::node::access::client::Client;
use crate::node::{KvNode, RequestOrigin, RunningRaft};
use crate::sharding::remote::RemoteAnswer;

/// How many lists one node serves at a time. Each keeps one page of keys per cluster in memory.
pub(in crate::node) const LISTS: SharedLimit = SharedLimit { common: 16, reserve: 4 };

/// A client's request that concerns all clusters.
pub struct Scatter<'a> {
    node: &'a KvNode,
    raft: &'a RunningRaft,
    deadline: Instant,
    origin: RequestOrigin,
    /// The highest epoch (version number) of the shard maps of the clusters that have answered.
    newest_epoch: AtomicU64,
    /// The other clusters that the present listing has asked, and whether each has answered at all.
    asked: Mutex<BTreeMap<ClusterName, bool>>,
}

/// The page that a client asks for.
#[derive(Clone, Default)]
pub struct Selection {
    pub query: ListQuery,
    pub level: ReadLevel,
    /// Empty for the present.
    pub position: Position,
    /// Lists each subfolder as one item.
    pub separator: Option<u8>,
    pub wants_ttls: bool,
    /// Only what this node's cluster has.
    pub is_own_part: bool,
}

pub struct Page {
    pub listed: ListResult,
    /// The time to live of each item, if they are wanted.
    pub ttls: Vec<Option<u64>>,
    pub position: Position,
    /// For each cluster, a digest of the set of slots that it served.
    slot_digests: Vec<u64>,
}

impl Page {
    pub fn of_one_cluster(listed: ListResult, ttls: Vec<Option<u64>>) -> Page {
        Page { position: vec![(None, listed.revision)], listed, ttls, slot_digests: Vec::new() }
    }
}

impl KvNode {
    /// Which keys this cluster owns; `None` if there is no shard map, or it has no other cluster.
    pub fn ownership_if_sharded(&self) -> Option<Arc<Ownership>> {
        self.raft()?.ownership().filter(|it| it.has_other_clusters())
    }

    /// Like [`Scatter::delete`], but in one step if the store has one cluster. The same request is logged either
    /// way, so that a retry is recognized after a cluster was added.
    pub async fn delete_range(
        &self,
        range: &KeyRange,
        request: Request,
        (deadline, origin): (Instant, RequestOrigin),
        position: &mut Vec<Revision>,
    ) -> Result<(u64, u64), Failure> {
        let is_alone = async |outcome| {
            let barrier = self.barrier(ReadLevel::Linearizable, deadline).await;
            barrier.map_err(|reason| Failure { reason, outcome: Some(outcome) })?;
            Ok::<_, Failure>(self.ownership_if_sharded().is_none())
        };
        let has_key = request.idempotency_key().is_some();
        // A retry must not begin in a new cluster, whose first map this node may not have seen yet.
        if self.ownership_if_sharded().is_some()
            || has_key && !is_alone(Outcome::NotApplied).await?
        {
            return Scatter::new(self, deadline, origin)
                .await?
                .delete(range, request, position)
                .await;
        }
        let answer = self.serve_request(request.clone(), deadline, origin.clone()).await?;
        let (deleted, revision) = count_and_revision(&answer)?;
        if routing_key(range).is_some() {
            return Ok((deleted, revision));
        }
        if is_alone(Outcome::Unknown).await? {
            if let Some(raft) = self.raft() {
                RangeDelete::check_own_revision(revision, &raft.store)?;
            }
            return Ok((deleted, revision));
        }
        // A cluster was added meanwhile, and may have taken keys before the delete.
        let rest = async {
            Scatter::new(self, deadline, origin).await?.delete(range, request, position).await
        };
        let (more, revision) = rest.await.map_err(Failure::after_write)?;
        // With a key, this cluster has repeated its count.
        Ok((if has_key { more } else { deleted + more }, revision))
    }
}

impl<'a> Scatter<'a> {
    pub async fn new(
        node: &'a KvNode,
        deadline: Instant,
        origin: RequestOrigin,
    ) -> Result<Self, Failure> {
        let raft = node.wait_for_raft(deadline).await.map_err(Failure::from)?;
        node.require_original().map_err(Failure::from)?;
        Ok(Scatter {
            node,
            raft,
            deadline,
            origin,
            newest_epoch: AtomicU64::new(0),
            asked: Mutex::default(),
        })
    }

    /// One page of the present keys of all clusters, in order.
    pub async fn list(&self, query: ListQuery, level: ReadLevel) -> Result<ListResult, Failure> {
        Ok(self.page(&Selection { query, level, ..Selection::default() }).await?.listed)
    }

    pub async fn page(&self, selection: &Selection) -> Result<Page, Failure> {
        let Selection { query, level, position, separator, wants_ttls, is_own_part } = selection;
        let key = routing_key(&query.range).filter(|_| !is_own_part);
        let Some((key, ownership)) = key.zip(self.node.ownership_if_sharded()) else {
            let permit = self.node.scatter_permits.take(self.origin.client.principal(), 1);
            let _permit = permit.ok_or_else(|| Failure::from(Reason::Busy))?;
            return self.merge(selection, None, &self.origin).await;
        };
        if let Some((moved, epoch)) = ownership.redirect(key).zip(self.origin.map_epoch)
            && epoch.get() <= moved.epoch.0
        {
            return Err(Reason::Moved(Box::new(moved)).into());
        }
        let fits_transaction = *level == ReadLevel::Linearizable
            && position.is_empty()
            && separator.is_none()
            && !wants_ttls;
        if let Some(request) = list_at_owner(query).filter(|_| fits_transaction)
            && let Some(page) = page_of_owner(self.serve_at_owner(request).await)
        {
            return Ok(Page::of_one_cluster(page?, Vec::new()));
        }
        self.merge(selection, Some(key), &self.origin).await
    }

    /// A page of the ids of the leases of all clusters.
    pub async fn lease_ids(&self, after: u64) -> Result<Vec<u64>, Failure> {
        let action = LeaseAction::List { after };
        let request = Request::Lease { action, key: None, idempotency_key: None };
        let (user, mut slot_digests) = (self.origin.client.principal(), self.survey().await?.0);
        loop {
            let ownership = self.raft.store.ownership();
            let members = ownership.as_ref().map_or(&[][..], |it| it.shard_map().members());
            let mut ids = Vec::new();
            for answer in send_to_all(self.node, user, members, &request, self.deadline).await {
                let Answer::Leases(page) = answer? else {
                    return Err(Reason::invalid("the answer is no list of leases").into());
                };
                ids.extend(page);
            }
            // A lease that has moved meanwhile may be in none of the answers.
            if std::mem::replace(&mut slot_digests, self.survey().await?.0) == slot_digests {
                ids.sort_unstable();
                ids.dedup();
                ids.truncate(LIST_ITEMS_MAX as usize);
                return Ok(ids);
            }
        }
    }

    /// Deletes the keys of a range. Returns their number, and the revision of the only owner, or else
    /// [`MERGED_REVISION`]. `request` is a transaction with that delete alone. `position` gets the revisions at which keys
    /// were deleted.
    pub async fn delete(
        &self,
        range: &KeyRange,
        request: Request,
        position: &mut Vec<Revision>,
    ) -> Result<(u64, u64), Failure> {
        let audit = self.origin.client.audit(&request, false, false);
        let result = self.delete_everywhere(range, request, position).await;
        if let Some(line) = audit {
            let answer =
                result.clone().map(|(deleted, revision)| Answer::Deleted { deleted, revision });
            line.finish(answer.as_ref());
        }
        let is_merged = routing_key(range).is_none() && self.node.ownership_if_sharded().is_some();
        result.map(|(deleted, revision)| {
            (deleted, if is_merged { MERGED_REVISION } else { revision })
        })
    }

    async fn delete_everywhere(
        &self,
        range: &KeyRange,
        request: Request,
        position: &mut Vec<Revision>,
    ) -> Result<(u64, u64), Failure> {
        let mut note = |cluster: Option<ClusterName>, answer: &Answer| {
            if let Some((1.., number)) = deleted_count_and_revision(answer) {
                position.push(Revision { cluster, number });
            }
        };
        if let Some(key) = routing_key(range) {
            let answer = self.serve_at_owner(request).await?;
            let ownership = self.raft.store.ownership();
            note(ownership.map(|it| it.owner(it.shard_map().slot(key)).0.id.clone()), &answer);
            return count_and_revision(&answer);
        }
        let mut delete = RangeDelete::new(request);
        loop {
            let request = match delete.on_survey(self.survey().await)? {
                ControlFlow::Continue(request) => request,
                ControlFlow::Break(result) => return Ok(result),
            };
            let ownership = self.raft.store.ownership();
            for remote in RangeDelete::clusters(ownership.as_deref()) {
                if let Some(member) = remote {
                    let result = self.forward(member, &request, &self.origin, false).await.result;
                    if let ForwardResult::Answered(Ok(answer)) = &result {
                        note(Some(member.id.clone()), answer);
                    }
                    delete.on_answer(&member.id, result)?;
                } else {
                    let result = self.serve_at_owner(request.clone()).await;
                    delete.on_own_answer(result.inspect(|answer| note(self.own_name(), answer)))?;
                }
                if let Some(page) = delete.check_answer(remote, &self.raft.store)? {
                    let page =
                        self.fetch_page(page, &Selection::default(), &self.survey_origin()).await;
                    RangeDelete::on_old_page(page.map(|(page, _)| page))?;
                }
            }
        }
    }

    fn own_name(&self) -> Option<ClusterName> {
        self.raft.store.ownership().map(|it| it.cluster().clone())
    }

    fn inner_origin(&self) -> RequestOrigin {
        RequestOrigin { client: self.origin.client.without_audit(), ..self.origin.clone() }
    }

    async fn serve_at_owner(&self, request: Request) -> Result<Answer, Failure> {
        self.node.serve_request(request, self.deadline, self.inner_origin()).await
    }

    /// The client gets nothing of what a survey reads.
    fn survey_origin(&self) -> RequestOrigin {
        RequestOrigin { client: Client::trusted(), ..self.origin.clone() }
    }

    /// For each cluster, a digest of the set of slots that it serves now, and its revision.
    async fn survey(&self) -> Result<(Vec<u64>, Position), Failure> {
        let selection = Selection { query: RangeDelete::survey(), ..Selection::default() };
        let page = self.merge(&selection, None, &self.survey_origin()).await?;
        Ok((page.slot_digests, page.position))
    }

    /// Repeats a listing until no move disturbs it. With a `key`, only the owner of that key is asked.
    async fn merge(
        &self,
        selection: &Selection,
        key: Option<&[u8]>,
        origin: &RequestOrigin,
    ) -> Result<Page, Failure> {
        let mut timeout_reason = Reason::Deadline;
        self.asked().clear();
        loop {
            let attempt = timeout_at(self.deadline.into(), self.try_merge(selection, key, origin));
            if let Some(page) =
                attempt.await.map_err(|_| self.silence().unwrap_or(timeout_reason))??
            {
                return Ok(page);
            }
            let (own, newest) =
                (self.raft.store.map_epoch(), self.newest_epoch.load(Ordering::Relaxed));
            let pause;
            (pause, timeout_reason) = pause_before_restart(own, newest, self.time_left())?;
            sleep(pause).await;
        }
    }

    /// Names a cluster that has not answered the present listing at all.
    fn silence(&self) -> Option<Reason> {
        let cluster = self.asked().iter().find(|(_, has_answered)| !**has_answered)?.0.clone();
        Some(Reason::Unreachable { cluster })
    }

    fn asked(&self) -> MutexGuard<'_, BTreeMap<ClusterName, bool>> {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `None` if the listing has to start over.
    async fn try_merge(
        &self,
        selection: &Selection,
        key: Option<&[u8]>,
        origin: &RequestOrigin,
    ) -> Result<Option<Page>, Failure> {
        let (query, ownership) = (selection.query.clone(), self.raft.store.ownership());
        let owner = key.zip(ownership.as_deref()).and_then(|(key, it)| {
            let (owner, _) = it.owner(it.shard_map().slot(key));
            (owner.id != *it.cluster()).then(|| owner.clone())
        });
        let mut listing = match key.is_some() || selection.is_own_part {
            true => Listing::of_cluster(query, ownership.as_deref(), owner.clone()),
            false => Listing::new(query, ownership.as_deref()),
        };
        if let Some(separator) = selection.separator {
            listing = listing.in_folders(separator);
        }
        let mut listing = listing.at(&selection.position)?;
        let (mut pages, mut ttls) = (Vec::new(), HashMap::new());
        let (mut listed, slot_digests) = loop {
            let has_map = self.raft.store.ownership().is_some();
            let requests = match listing.step(std::mem::take(&mut pages), has_map) {
                ListStep::Fetch(requests) => requests,
                ListStep::Done(listed, slot_digests) => break (listed, slot_digests),
                ListStep::Restart => return Ok(None),
            };
            let fetch = |request| self.fetch_page(request, selection, origin);
            let fetched = match try_join_all(requests.into_iter().map(fetch)).await {
                Err(failure) if listing.is_overtaken(&failure) => return Ok(None),
                fetched => fetched?,
            };
            for (page, of_page) in fetched {
                ttls.extend(
                    page.items.iter().zip(of_page).filter_map(|(it, ms)| Some((it.0.clone(), ms?))),
                );
                pages.push(page);
            }
        };
        // An empty page is also what a former owner answers.
        if let Some(key) = key.filter(|_| listed.count == 0)
            && !self.has_served(owner.as_ref(), key, listed.revision).await
        {
            return Ok(None);
        }
        let items = listed.items.iter().filter(|_| selection.wants_ttls);
        let ttls = items.map(|(key, _)| ttls.get(key).copied()).collect();
        let position = listing.position();
        if 1 < position.len() {
            listed.revision = MERGED_REVISION;
        }
        Ok(Some(Page { listed, ttls, position, slot_digests }))
    }

    /// Whether a cluster has owned a key since this revision. `None` stands for this node's own.
    async fn has_served(&self, remote: Option<&Member>, key: &[u8], revision: u64) -> bool {
        let (key, level) = (Bytes::copy_from_slice(key), ReadLevel::Stale { max_stale: None });
        let request = Request::Get { key, revision: Some(revision), level };
        // With no hops left, the request cannot follow the key.
        let origin =
            RequestOrigin { hops: HOPS_MAX, takes_references: true, ..RequestOrigin::of_node() };
        let Some(member) = remote else {
            return self.node.serve_request(request, self.deadline, origin).await.is_ok();
        };
        let answer = self.forward(member, &request, &origin, false).await;
        matches!(answer.result, ForwardResult::Answered(Ok(_)))
    }

    /// The page, and its times to live if they are wanted.
    async fn fetch_page(
        &self,
        PageRequest { remote, query, revision }: PageRequest,
        &Selection { level, wants_ttls, .. }: &Selection,
        origin: &RequestOrigin,
    ) -> Result<(ListResult, Vec<Option<u64>>), Failure> {
        let Some(member) = remote else {
            let read = (query, revision, level);
            return self.node.own_page(read, wants_ttls, self.deadline, origin.clone()).await;
        };
        let (request, began_at) = (Request::List { query, revision, level }, Instant::now());
        self.asked().entry(member.id.clone()).or_insert(false);
        let (page, ttls) = loop {
            let RemoteAnswer { result, epoch, ttls, .. } =
                self.forward(&member, &request, origin, wants_ttls).await;
            if matches!(result, ForwardResult::Answered(_)) {
                self.asked().insert(member.id.clone(), true);
            }
            self.newest_epoch.fetch_max(epoch.unwrap_or(0), Ordering::Relaxed);
            match judge_page(&member.id, (result, epoch), (began_at.elapsed(), self.time_left())) {
                ControlFlow::Break(page) => break (page?, ttls.unwrap_or_default()),
                ControlFlow::Continue(pause) => sleep(pause).await,
            }
        };
        if wants_ttls && ttls.len() != page.items.len() {
            return Err(ttl_refusal(Some(&member.id)).into());
        }
        Ok((page, ttls))
    }

    async fn forward(
        &self,
        member: &Member,
        request: &Request,
        origin: &RequestOrigin,
        wants_ttls: bool,
    ) -> RemoteAnswer {
        let (deadline, hops) = (self.deadline, origin.hops.saturating_add(1));
        let request = (origin.client.principal(), request);
        let remote = &self.node.sharding.remote_clusters;
        match wants_ttls {
            true => remote.forward_with_ttls(member, request, deadline, hops).await,
            false => {
                remote.forward(&member.id, &member.urls, request, deadline, deadline, hops).await
            }
        }
    }

    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

fn count_and_revision(answer: &Answer) -> Result<(u64, u64), Failure> {
    deleted_count_and_revision(answer).ok_or_else(|| Failure {
        reason: Reason::invalid("the answer has no number of keys"),
        outcome: Some(Outcome::Unknown),
    })
}
