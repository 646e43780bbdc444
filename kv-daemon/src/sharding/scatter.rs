//! Lists and deletes keys across all clusters of the shard map (scatter-gather).
//!
//! For a list, each cluster is asked for its keys, page by page, and the pages are merged. Each
//! page says which slots (groups of keys) it covers. If the pages do not cover each slot exactly
//! once, because slots have moved in between, the list starts over. So a list that succeeds has
//! every key exactly once. A list fails if
//!
//! - a cluster cannot be reached within [`LEADER_WAIT_MAX`], or answers with an error;
//! - a cluster still has no shard map after that time, and so can hold keys of any slot;
//! - some slots are missing until the deadline. For example, they might be in a cluster that only a
//!   newer shard map lists.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use carp::{Member, Ownership};
use futures_util::future::try_join_all;

use crate::node::{KvNode, RequestOrigin, Serving};
use crate::sharding::remote::RemoteAnswer;
use kv_service::call::{Forwarded, LEADER_WAIT_MAX};
use kv_service::key_range::KeyRange;
use kv_service::request::{
    Answer, Failure, ListQuery, ListShape, Listed, OperationResult, Outcome, ReadLevel, Reason,
    Record, Request, TransactionResult,
};
use kv_service::store::LIST_BYTES_MAX;

/// The pause before a failed request to a cluster is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The pause before a list starts over because slots have moved.
const MOVE_PAUSE: Duration = Duration::from_millis(5);
/// The smallest page that a cluster is asked for, unless the client wants fewer items.
const PAGE_ITEMS_MIN: u32 = 16;

/// One page of the keys of all clusters, in order.
pub async fn list(
    node: &KvNode,
    query: ListQuery,
    level: ReadLevel,
    deadline: Instant,
    origin: RequestOrigin,
) -> Result<Listed, Failure> {
    let serving = node.wait_for_raft(deadline).await.map_err(Failure::without_outcome)?;
    let Ok(_permit) = node.sharding.scatter_permits.try_acquire() else {
        return Err(Failure::without_outcome(Reason::Busy));
    };
    Ok(list_with_slot_digests(node, serving, &query, level, deadline, origin).await?.0)
}

/// Like [`list`]. Also returns, for each cluster, a digest of the slots that it served.
async fn list_with_slot_digests(
    node: &KvNode,
    serving: &Serving,
    query: &ListQuery,
    level: ReadLevel,
    deadline: Instant,
    origin: RequestOrigin,
) -> Result<(Listed, Vec<u64>), Failure> {
    let (newest_epoch, mut timeout_reason) = (&AtomicU64::new(0), Reason::Deadline);
    loop {
        let ownership = serving.store.ownership();
        let scatter = Scatter { node, ownership, query, level, origin, deadline, newest_epoch };
        let listed = tokio::time::timeout_at(deadline.into(), scatter.list()).await;
        if let Some(listed) = listed.unwrap_or(Err(Failure::without_outcome(timeout_reason)))? {
            return Ok(listed);
        }
        let epoch = newest_epoch.load(Ordering::Relaxed);
        let is_behind = serving.store.map_epoch() < Some(epoch);
        timeout_reason = if is_behind { Reason::MapBehind { epoch } } else { Reason::Moving };
        let pause = if is_behind { RETRY_PAUSE } else { MOVE_PAUSE };
        if deadline <= Instant::now() + 2 * pause {
            return Err(Failure::without_outcome(timeout_reason));
        }
        tokio::time::sleep(pause).await;
    }
}

/// Deletes the keys of a range in all clusters, one after the other. Returns the number of deleted
/// keys and the revision of this cluster. If one cluster fails, other clusters may have deleted
/// their keys already.
pub async fn delete(
    node: &KvNode,
    mut request: Request,
    deadline: Instant,
    origin: RequestOrigin,
) -> Result<(u64, u64), Failure> {
    let with_outcome = |outcome| move |failure| Failure { outcome: Some(outcome), ..failure };
    let serving = node.wait_for_raft(deadline).await.map_err(Failure::without_outcome)?;
    // This list request only finds out which slots each cluster serves. The listed keys are
    // ignored.
    let query = ListQuery { range: KeyRange::of_key(b"\0"), limit: 1, ..ListQuery::default() };
    let level = ReadLevel::Linearizable;
    let slots_of_clusters =
        || list_with_slot_digests(node, serving, &query, level, deadline, origin);
    let (_, mut slots_before) =
        slots_of_clusters().await.map_err(with_outcome(Outcome::NotApplied))?;
    let mut deleted_total = 0;
    loop {
        let round = delete_in_each_cluster(node, &request, deadline, origin).await;
        let (deleted, revision) = if deleted_total == 0 {
            round?
        } else {
            round.map_err(with_outcome(Outcome::Unknown))?
        };
        deleted_total += deleted;
        let (_, slots_after) = slots_of_clusters().await.map_err(with_outcome(Outcome::Unknown))?;
        if slots_after == slots_before {
            return Ok((deleted_total, revision));
        }
        // Keys may have moved to a cluster that had already done its delete, so delete again. Drop
        // the retry key (`Idempotency-Key`), or the clusters would only repeat their earlier
        // answers.
        (slots_before, request) = (slots_after, request.with_retry_key(None));
    }
}

async fn delete_in_each_cluster(
    node: &KvNode,
    request: &Request,
    deadline: Instant,
    origin: RequestOrigin,
) -> Result<(u64, u64), Failure> {
    let invalid = || {
        let why = "the other cluster did not answer with the number of deleted keys".to_owned();
        Failure { reason: Reason::Invalid { why }, outcome: Some(Outcome::Unknown) }
    };
    let own = node.serve_request(request.clone(), deadline, origin).await?;
    let (mut deleted_total, revision) = deleted_count_and_revision(&own).ok_or_else(invalid)?;
    let ownership = node.serving().and_then(|serving| serving.store.ownership());
    let others: Vec<&Member> = ownership.iter().flat_map(|ownership| ownership.others()).collect();
    for Member { id, urls, .. } in others {
        let (remote, hops) = (&node.sharding.remote, origin.hops.saturating_add(1));
        match remote.forward(id, urls, request, deadline, deadline, hops).await.forwarded {
            Forwarded::Answered(Ok(answer)) => {
                deleted_total += deleted_count_and_revision(&answer).ok_or_else(invalid)?.0
            }
            Forwarded::Answered(Err(_)) | Forwarded::NothingSent | Forwarded::Broken => {
                let reason = Reason::Unreachable { cluster: id.clone() };
                return Err(Failure { reason, outcome: Some(Outcome::Unknown) });
            }
        }
    }
    Ok((deleted_total, revision))
}

/// How many keys a transaction with a single delete has deleted, and the revision after it.
pub fn deleted_count_and_revision(answer: &Answer) -> Option<(u64, u64)> {
    match answer {
        Answer::Transaction(TransactionResult { revision, operations, .. }) => match operations[..]
        {
            [OperationResult::Deleted { deleted }] => Some((deleted, *revision)),
            _ => None,
        },
        _ => None,
    }
}

/// The parameters of one list request across all clusters.
struct Scatter<'a> {
    node: &'a KvNode,
    /// The slots of this node's cluster, and the shard map; `None` without a shard map.
    ownership: Option<Arc<Ownership>>,
    query: &'a ListQuery,
    level: ReadLevel,
    origin: RequestOrigin,
    deadline: Instant,
    /// The highest epoch (version number) of the shard maps of the clusters that have answered.
    newest_epoch: &'a AtomicU64,
}

/// The keys that were fetched from one cluster so far.
struct ClusterKeys {
    /// The cluster to ask; `None` for this node's own cluster.
    remote: Option<Member>,
    /// Items that were received but are not in the list yet.
    items: VecDeque<(Bytes, Record)>,
    /// The next page begins after this key, in list order. `None` if there are no more pages.
    next: Option<Bytes>,
    count: u64,
    revision: u64,
    /// The slots that the first page covered; see [`Listed::slots_digest`].
    slots_digest: u64,
}

impl Scatter<'_> {
    /// Returns the list and the `slots_digest` of each cluster; `None` if the pages do not cover
    /// each slot exactly once.
    async fn list(&self) -> Result<Option<(Listed, Vec<u64>)>, Failure> {
        // `None` stands for this node's own cluster.
        let mut remotes = vec![None];
        remotes.extend(self.ownership.iter().flat_map(|it| it.others()).cloned().map(Some));
        // Ask each cluster for twice its even share of the limit, so that most lists need only one
        // page per cluster.
        let share = (2 * self.query.limit).div_ceil(remotes.len() as u32);
        let limit = share.max(PAGE_ITEMS_MIN).min(self.query.limit);
        let first_pages = remotes.into_iter().map(|remote| self.first_page(remote, limit));
        let mut clusters = try_join_all(first_pages).await?;
        let digests: Vec<u64> = clusters.iter().map(|cluster| cluster.slots_digest).collect();
        let expected_digest = self.ownership.as_ref().map_or(0, |it| it.digest_of_all_slots());
        if digests.iter().copied().fold(0, u64::wrapping_add) != expected_digest {
            return Ok(None);
        }

        let (shape, revision) = (self.query.shape, clusters[0].revision);
        let mut listed = Listed { shape, revision, ..Listed::default() };
        if self.query.shape == ListShape::Count {
            listed.count = clusters.iter().map(|cluster| cluster.count).sum();
            return Ok(Some((listed, digests)));
        }
        let mut bytes = 0;
        loop {
            // Fetch missing pages first: their keys may come before those received from other
            // clusters.
            for cluster in &mut clusters {
                if cluster.items.is_empty() && cluster.next.is_some() {
                    let page = self.fetch_page(cluster.remote.as_ref(), cluster.next.take(), limit);
                    let Listed { items, next, slots_digest, .. } = page.await?;
                    if slots_digest != cluster.slots_digest {
                        return Ok(None);
                    }
                    (cluster.items, cluster.next) = (items.into(), next);
                }
            }
            let clusters_with_items =
                clusters.iter_mut().filter(|cluster| !cluster.items.is_empty());
            let in_order = |a: &&mut ClusterKeys, b: &&mut ClusterKeys| {
                let order = a.items[0].0.cmp(&b.items[0].0);
                if self.query.reverse { order.reverse() } else { order }
            };
            let Some(first) = clusters_with_items.min_by(in_order) else { break };
            let value_length = first.items[0].1.value.len();
            let is_full = listed.items.len() == self.query.limit as usize
                || LIST_BYTES_MAX < bytes + value_length;
            if is_full && let Some((last, _)) = listed.items.last() {
                listed.next = Some(last.clone());
                break;
            }
            bytes += value_length;
            listed.items.extend(first.items.pop_front());
        }
        listed.count = listed.items.len() as u64;
        Ok(Some((listed, digests)))
    }

    async fn first_page(&self, remote: Option<Member>, limit: u32) -> Result<ClusterKeys, Failure> {
        let page = self.fetch_page(remote.as_ref(), self.query.after.clone(), limit).await?;
        let Listed { items, count, next, revision, slots_digest, .. } = page;
        Ok(ClusterKeys { remote, items: items.into(), next, count, revision, slots_digest })
    }

    /// Fetches a page of one cluster, and repeats failed requests for a while.
    async fn fetch_page(
        &self,
        cluster: Option<&Member>,
        after: Option<Bytes>,
        limit: u32,
    ) -> Result<Listed, Failure> {
        let query = ListQuery { after, limit, ..self.query.clone() };
        let request = Request::List { query, revision: None, level: self.level };
        let Some(Member { id, urls, .. }) = cluster else {
            return into_listed(self.node.serve_request(request, self.deadline, self.origin).await);
        };
        let unreachable = || Failure::without_outcome(Reason::Unreachable { cluster: id.clone() });
        let remote = &self.node.sharding.remote;
        let give_up_at = self.deadline.min(Instant::now() + LEADER_WAIT_MAX);
        loop {
            let hops = self.origin.hops.saturating_add(1);
            let deadline = self.deadline;
            let answer = remote.forward(id, urls, &request, deadline, deadline, hops).await;
            let RemoteAnswer { forwarded, epoch, .. } = answer;
            self.newest_epoch.fetch_max(epoch.unwrap_or(0), Ordering::Relaxed);
            match forwarded {
                Forwarded::Answered(Err(failure)) => {
                    return Err(match failure.reason {
                        Reason::TooStale { .. } | Reason::Busy | Reason::Deadline => failure,
                        // Other reasons describe the state of that cluster, for example that it has
                        // no leader. The client would mistake them for the state of this cluster.
                        _ => unreachable(),
                    });
                }
                Forwarded::Answered(answer) if epoch.is_some() => return into_listed(answer),
                // That cluster has no shard map. That cluster might be about to receive our map, so
                // ask it again until `give_up_at`.
                Forwarded::Answered(_) if give_up_at <= Instant::now() => {
                    let reason = Reason::MapMissing { cluster: id.clone() };
                    return Err(Failure::without_outcome(reason));
                }
                Forwarded::NothingSent | Forwarded::Broken if give_up_at <= Instant::now() => {
                    return Err(unreachable());
                }
                Forwarded::Answered(_) | Forwarded::NothingSent | Forwarded::Broken => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }
}

fn into_listed(answer: Result<Answer, Failure>) -> Result<Listed, Failure> {
    match answer? {
        Answer::Listed(listed) => Ok(listed),
        _ => {
            let why = "the other node did not answer with a list".to_owned();
            Err(Failure::without_outcome(Reason::Invalid { why }))
        }
    }
}
