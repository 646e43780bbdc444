//! Lists and deletes keys across all clusters of the shard map (scatter-gather).
//!
//! To list keys, this node asks each cluster for its keys, page by page, and merges the pages. Each
//! page says which slots (groups of keys) it covers. If the pages do not cover each slot exactly
//! once, because slots have moved in between, the listing starts over. So a listing that succeeds
//! has every key exactly once. A listing fails if
//!
//! - a cluster cannot be reached within [`LEADER_WAIT_MAX`], or answers with an error;
//! - a cluster still has no shard map after that time, so it cannot say which slots it covers;
//! - at the deadline, there are still slots that no page covers. For example, those slots might be
//!   in a cluster that only a newer shard map lists.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use carp::{Member, Ownership};
use futures_util::future::try_join_all;

use crate::node::{KvNode, RequestOrigin, RunningRaft};
use crate::sharding::remote::RemoteAnswer;
use kv_service::call::{ForwardResult, LEADER_WAIT_MAX};
use kv_service::key_range::KeyRange;
use kv_service::request::{
    Answer, Failure, ListQuery, ListResult, ListShape, OperationResult, Outcome, ReadLevel, Reason,
    Record, Request, TransactionResult,
};
use kv_service::store::LIST_BYTES_MAX;

/// The pause before a failed request to a cluster is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The pause before a listing starts over because slots have moved.
const RESTART_PAUSE: Duration = Duration::from_millis(5);
/// The smallest page that a cluster is asked for, unless the client wants fewer items.
const PAGE_ITEMS_MIN: u32 = 16;

/// One page of the keys of all clusters, in order.
pub async fn list(
    node: &KvNode,
    query: ListQuery,
    level: ReadLevel,
    deadline: Instant,
    origin: RequestOrigin,
) -> Result<ListResult, Failure> {
    let raft = node.wait_for_raft(deadline).await.map_err(Failure::from_reason)?;
    node.require_original().map_err(Failure::from_reason)?;
    let Ok(_permit) = node.sharding.scatter_permits.try_acquire() else {
        return Err(Failure::from_reason(Reason::Busy));
    };
    Ok(list_with_slot_digests(node, raft, &query, level, deadline, origin).await?.0)
}

/// Like [`list`]. Also returns, for each cluster, a digest (hash) of the set of slots that the
/// cluster served.
async fn list_with_slot_digests(
    node: &KvNode,
    raft: &RunningRaft,
    query: &ListQuery,
    level: ReadLevel,
    deadline: Instant,
    origin: RequestOrigin,
) -> Result<(ListResult, Vec<u64>), Failure> {
    let (newest_epoch, mut timeout_reason) = (&AtomicU64::new(0), Reason::Deadline);
    loop {
        let ownership = raft.store.ownership();
        let attempt = ListAttempt { node, ownership, query, level, origin, deadline, newest_epoch };
        let listed = tokio::time::timeout_at(deadline.into(), attempt.list()).await;
        if let Some(listed) = listed.unwrap_or(Err(Failure::from_reason(timeout_reason)))? {
            return Ok(listed);
        }
        let epoch = newest_epoch.load(Ordering::Relaxed);
        let is_behind = raft.store.map_epoch() < Some(epoch);
        timeout_reason = if is_behind { Reason::MapBehind { epoch } } else { Reason::Moving };
        let pause = if is_behind { RETRY_PAUSE } else { RESTART_PAUSE };
        if deadline <= Instant::now() + 2 * pause {
            return Err(Failure::from_reason(timeout_reason));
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
    let raft = node.wait_for_raft(deadline).await.map_err(Failure::from_reason)?;
    node.require_original().map_err(Failure::from_reason)?;
    // To notice slots that move during the delete, compare which slots each cluster serves before
    // and after it. A minimal list request reveals these slots; the listed keys are ignored.
    let query = ListQuery { range: KeyRange::of_key(b"\0"), limit: 1, ..ListQuery::default() };
    let level = ReadLevel::Linearizable;
    let fetch_slot_digests = || list_with_slot_digests(node, raft, &query, level, deadline, origin);
    let (_, mut digests_before) =
        fetch_slot_digests().await.map_err(with_outcome(Outcome::NotApplied))?;
    let mut deleted_total = 0;
    loop {
        let round_result = delete_in_each_cluster(node, &request, deadline, origin).await;
        let (deleted, revision) = if deleted_total == 0 {
            round_result?
        } else {
            round_result.map_err(with_outcome(Outcome::Unknown))?
        };
        deleted_total += deleted;
        let (_, digests_after) =
            fetch_slot_digests().await.map_err(with_outcome(Outcome::Unknown))?;
        if digests_after == digests_before {
            return Ok((deleted_total, revision));
        }
        // Slots have moved, so some keys may have escaped: they left one cluster before its delete
        // and reached another cluster after its delete. So delete again. Drop the idempotency key
        // (`Idempotency-Key`), or the clusters would only repeat their earlier answers.
        (digests_before, request) = (digests_after, request.with_idempotency_key(None));
    }
}

/// Sends the delete to each cluster once. Returns the total number of deleted keys and the revision
/// of this cluster.
async fn delete_in_each_cluster(
    node: &KvNode,
    request: &Request,
    deadline: Instant,
    origin: RequestOrigin,
) -> Result<(u64, u64), Failure> {
    let invalid_answer = || {
        let why = "the other cluster did not answer with the number of deleted keys".to_owned();
        Failure { reason: Reason::Invalid { why }, outcome: Some(Outcome::Unknown) }
    };
    let local_answer = node.serve_request(request.clone(), deadline, origin).await?;
    let (mut deleted_total, revision) =
        deleted_count_and_revision(&local_answer).ok_or_else(invalid_answer)?;
    let ownership = node.raft().and_then(|raft| raft.store.ownership());
    let other_clusters: Vec<&Member> =
        ownership.iter().flat_map(|ownership| ownership.other_clusters()).collect();
    for Member { id, urls, .. } in other_clusters {
        let (remote_clusters, hops) =
            (&node.sharding.remote_clusters, origin.hops.saturating_add(1));
        match remote_clusters.forward(id, urls, request, deadline, deadline, hops).await.result {
            ForwardResult::Answered(Ok(answer)) => {
                deleted_total += deleted_count_and_revision(&answer).ok_or_else(invalid_answer)?.0
            }
            ForwardResult::Answered(Err(_))
            | ForwardResult::NothingSent
            | ForwardResult::Unanswered => {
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

/// One attempt to list the keys of all clusters.
struct ListAttempt<'a> {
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

/// How far the listing has got in the keys of one cluster.
struct ClusterCursor {
    /// The cluster to ask; `None` for this node's own cluster.
    remote: Option<Member>,
    /// Items that were received but are not in the list yet.
    items: VecDeque<(Bytes, Record)>,
    /// The next page begins after this key, in list order. `None` if there are no more pages.
    next_page_after: Option<Bytes>,
    key_count: u64,
    revision: u64,
    /// A hash of the set of slots that the first page covered; see [`ListResult::slots_digest`].
    slots_digest: u64,
}

impl ListAttempt<'_> {
    /// Returns the list and the `slots_digest` of each cluster; `None` if the pages do not cover
    /// each slot exactly once.
    async fn list(&self) -> Result<Option<(ListResult, Vec<u64>)>, Failure> {
        // `None` stands for this node's own cluster.
        let mut remotes = vec![None];
        remotes.extend(self.ownership.iter().flat_map(|it| it.other_clusters()).cloned().map(Some));
        // Ask each cluster for twice its expected share of the items, so that most lists need only
        // one page per cluster. For a limit of 100 and 4 clusters, each is asked for 50 items.
        let double_share = (2 * self.query.limit).div_ceil(remotes.len() as u32);
        let page_limit = double_share.max(PAGE_ITEMS_MIN).min(self.query.limit);
        let first_pages = remotes.into_iter().map(|remote| self.first_page(remote, page_limit));
        let mut cursors = try_join_all(first_pages).await?;
        let digests: Vec<u64> = cursors.iter().map(|cluster| cluster.slots_digest).collect();
        // If each slot is covered exactly once, the digests add up to the digest of all slots.
        let expected_digest = self.ownership.as_ref().map_or(0, |it| it.digest_of_all_slots());
        if digests.iter().copied().fold(0, u64::wrapping_add) != expected_digest {
            return Ok(None);
        }

        let (shape, revision) = (self.query.shape, cursors[0].revision);
        let mut listed = ListResult { shape, revision, ..ListResult::default() };
        if self.query.shape == ListShape::Count {
            listed.count = cursors.iter().map(|cluster| cluster.key_count).sum();
            return Ok(Some((listed, digests)));
        }
        let mut total_value_bytes = 0;
        loop {
            // If a cluster's page is used up, fetch its next page before picking a key: the next
            // key in list order may be on that page.
            for cluster in &mut cursors {
                if cluster.items.is_empty() && cluster.next_page_after.is_some() {
                    let page = self.fetch_page(
                        cluster.remote.as_ref(),
                        cluster.next_page_after.take(),
                        page_limit,
                    );
                    let ListResult { items, next, slots_digest, .. } = page.await?;
                    if slots_digest != cluster.slots_digest {
                        return Ok(None);
                    }
                    (cluster.items, cluster.next_page_after) = (items.into(), next);
                }
            }
            let clusters_with_items =
                cursors.iter_mut().filter(|cluster| !cluster.items.is_empty());
            let compare_first_keys = |a: &&mut ClusterCursor, b: &&mut ClusterCursor| {
                let order = a.items[0].0.cmp(&b.items[0].0);
                if self.query.reverse { order.reverse() } else { order }
            };
            let Some(next_cluster) = clusters_with_items.min_by(compare_first_keys) else { break };
            let value_length = next_cluster.items[0].1.value.len();
            let is_full = listed.items.len() == self.query.limit as usize
                || LIST_BYTES_MAX < total_value_bytes + value_length;
            if is_full && let Some((last_key, _)) = listed.items.last() {
                listed.next = Some(last_key.clone());
                break;
            }
            total_value_bytes += value_length;
            listed.items.extend(next_cluster.items.pop_front());
        }
        listed.count = listed.items.len() as u64;
        Ok(Some((listed, digests)))
    }

    async fn first_page(
        &self,
        remote: Option<Member>,
        limit: u32,
    ) -> Result<ClusterCursor, Failure> {
        let page = self.fetch_page(remote.as_ref(), self.query.after.clone(), limit).await?;
        let ListResult {
            items,
            count: key_count,
            next: next_page_after,
            revision,
            slots_digest,
            ..
        } = page;
        Ok(ClusterCursor {
            remote,
            items: items.into(),
            next_page_after,
            key_count,
            revision,
            slots_digest,
        })
    }

    /// Fetches a page of one cluster, and repeats failed requests for up to [`LEADER_WAIT_MAX`].
    async fn fetch_page(
        &self,
        remote: Option<&Member>,
        after: Option<Bytes>,
        limit: u32,
    ) -> Result<ListResult, Failure> {
        let query = ListQuery { after, limit, ..self.query.clone() };
        let request = Request::List { query, revision: None, level: self.level };
        let Some(Member { id, urls, .. }) = remote else {
            return into_list_result(
                self.node.serve_request(request, self.deadline, self.origin).await,
            );
        };
        let unreachable_failure =
            || Failure::from_reason(Reason::Unreachable { cluster: id.clone() });
        let remote_clusters = &self.node.sharding.remote_clusters;
        let give_up_at = self.deadline.min(Instant::now() + LEADER_WAIT_MAX);
        loop {
            let hops = self.origin.hops.saturating_add(1);
            let deadline = self.deadline;
            let answer =
                remote_clusters.forward(id, urls, &request, deadline, deadline, hops).await;
            let RemoteAnswer { result, epoch, .. } = answer;
            self.newest_epoch.fetch_max(epoch.unwrap_or(0), Ordering::Relaxed);
            match result {
                ForwardResult::Answered(Err(failure)) => {
                    return Err(match failure.reason {
                        Reason::TooStale { .. } | Reason::Busy | Reason::Deadline => failure,
                        // Other reasons describe the state of that cluster, for example that it has
                        // no leader. The client would mistake them for the state of this cluster.
                        _ => unreachable_failure(),
                    });
                }
                ForwardResult::Answered(answer) if epoch.is_some() => {
                    return into_list_result(answer);
                }
                // An answer without an epoch means that the cluster has no shard map. It might be
                // about to receive one, so fail only once `give_up_at` has passed.
                ForwardResult::Answered(_) if give_up_at <= Instant::now() => {
                    let reason = Reason::MapMissing { cluster: id.clone() };
                    return Err(Failure::from_reason(reason));
                }
                ForwardResult::NothingSent | ForwardResult::Unanswered
                    if give_up_at <= Instant::now() =>
                {
                    return Err(unreachable_failure());
                }
                ForwardResult::Answered(_)
                | ForwardResult::NothingSent
                | ForwardResult::Unanswered => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }
        }
    }
}

fn into_list_result(answer: Result<Answer, Failure>) -> Result<ListResult, Failure> {
    match answer? {
        Answer::Listed(listed) => Ok(listed),
        _ => {
            let why = "the other node did not answer with a list".to_owned();
            Err(Failure::from_reason(Reason::Invalid { why }))
        }
    }
}
