//! Sends requests to any cluster in the shard map, including this node's own cluster. In the shard
//! map, each cluster is a [`Member`].

use std::time::{Duration, Instant};

use carp::{Epoch, Member};
use futures_util::future::join_all;
use raft_core::types::ClusterId;

use crate::node::{KvNode, RequestOrigin};
use kv_service::call::ForwardResult;
use kv_service::request::{Answer, Failure, Outcome, Reason, Request};
use kv_service::sharding::{Report, ShardAnswer, ShardRequest};

/// How long to wait for a node's status report on its cluster.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Sends a request to one node of a cluster. After a failure, the next request goes to another
/// node, because the node that failed may be cut off from its cluster.
pub async fn send_request(
    node: &KvNode,
    member: &Member,
    request: Request,
    deadline: Instant,
) -> Result<Answer, Failure> {
    if node.cluster_name().as_ref() == Some(&member.id) {
        return Ok(node.serve_request(request, deadline, RequestOrigin::default()).await?);
    }
    let (remote, Member { id, urls, .. }) = (&node.sharding.remote_clusters, member);
    let outcome = match remote.forward(id, urls, &request, deadline, deadline, 1).await.result {
        ForwardResult::Answered(result) => {
            return result.inspect_err(|_| remote.prefer_next_node(id));
        }
        ForwardResult::NothingSent => Outcome::NotApplied,
        ForwardResult::Unanswered => Outcome::Unknown,
    };
    let outcome = request.is_write().then_some(outcome);
    Err(Failure { reason: Reason::Unreachable { cluster: id.clone() }, outcome })
}

/// Asks the nodes of a cluster for a status report, until one answers. The report includes the
/// cluster's map if that map's epoch (version number) is higher than `known_epoch`. Returns `None`
/// if the cluster has no map. The error is a human-readable reason.
pub async fn fetch_report(
    node: &KvNode,
    member: &Member,
    known_epoch: Epoch,
) -> Result<Option<Report>, String> {
    for _ in 0..member.urls.len().max(1) {
        let request = ShardRequest::Report { known_epoch }.into();
        let answer = send_request(node, member, request, Instant::now() + REPORT_TIMEOUT).await;
        let Ok(Answer::Shard(ShardAnswer::Report(report))) = answer else { continue };
        return match report {
            Some(report) if report.cluster != member.id => {
                Err(format!("its URL belongs to cluster {}", report.cluster))
            }
            report => Ok(report.map(|report| *report)),
        };
    }
    Err(format!("each of its nodes is unreachable or has no leader; tried {:?}", member.urls))
}

/// Checks that the URLs of `own_member`, this cluster's entry in a shard map, lead to this cluster.
/// If they do not, this cluster must not take over any keys, because requests for those keys would
/// go elsewhere. The error is a human-readable reason.
///
/// For example, the check fails if this cluster was restored from a backup at other addresses. It
/// also fails if this cluster was removed from the map and another cluster took its name.
pub async fn check_own_urls(node: &KvNode, own_member: &Member) -> Result<(), String> {
    let Member { id, urls, .. } = own_member;
    match fetch_raft_cluster_id(node, own_member).await {
        Some(answering_cluster) if Some(answering_cluster) == node.cluster() => Ok(()),
        Some(_) => Err(format!(
            "the URLs of {id} in the shard map point to a different Raft cluster; to replace that \
             cluster, stop it and run kv carp attach here"
        )),
        None => Err(format!(
            "it cannot reach itself at its URLs in the shard map, {urls:?}; if they have changed, \
             run kv carp attach here"
        )),
    }
}

/// The id of the Raft cluster that answers at the URLs of a member; `None` if no node answers.
async fn fetch_raft_cluster_id(node: &KvNode, member: &Member) -> Option<ClusterId> {
    let (remote, Member { id, urls, .. }) = (&node.sharding.remote_clusters, member);
    let request = ShardRequest::Report { known_epoch: Epoch(u64::MAX) }.into();
    for _ in urls {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let answer = remote.forward(id, urls, &request, deadline, deadline, 1).await;
        if let Some(cluster) = answer.raft_cluster {
            return Some(ClusterId(cluster));
        }
    }
    None
}

/// The level of a cluster; `None` if no node answers.
pub async fn fetch_level(node: &KvNode, member: &Member) -> Option<u64> {
    let (remote, Member { id, urls, .. }) = (&node.sharding.remote_clusters, member);
    let request = ShardRequest::Report { known_epoch: Epoch(u64::MAX) }.into();
    let deadline = Instant::now() + REPORT_TIMEOUT;
    let answer = remote.forward(id, urls, &request, deadline, deadline, 1).await;
    matches!(answer.result, ForwardResult::Answered(Ok(_))).then(|| answer.level.unwrap_or(0))
}

/// Asks several clusters at once; see [`fetch_report`]. A cluster without a map is an error.
pub async fn fetch_reports<'a>(
    node: &KvNode,
    members: impl IntoIterator<Item = &'a Member>,
    known_epoch: Epoch,
) -> Vec<Result<Report, String>> {
    let requests: Vec<_> =
        members.into_iter().map(|member| fetch_report(node, member, known_epoch)).collect();
    let require_map = |report: Option<Report>| report.ok_or("it has no shard map".to_owned());
    join_all(requests).await.into_iter().map(|report| report.and_then(require_map)).collect()
}
