//! Sends requests to any cluster in the shard map, including this node's own.

use std::time::{Duration, Instant};

use carp::{Epoch, Member};
use futures_util::future::join_all;
use raft_core::types::ClusterId;

use crate::node::{KvNode, RequestOrigin};
use kv_service::call::Forwarded;
use kv_service::request::{Answer, Failure, Outcome, Reason, Request};
use kv_service::sharding::{Report, ShardAnswer, ShardRequest};

/// How long to wait for a node's status report on its cluster.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Sends a request to one node of a cluster. After a failure, the next request goes to another
/// node, because the node that failed may be cut off from its cluster.
pub async fn ask(
    node: &KvNode,
    member: &Member,
    request: Request,
    deadline: Instant,
) -> Result<Answer, Failure> {
    if node.cluster_name().as_ref() == Some(&member.id) {
        return node.serve_request(request, deadline, RequestOrigin::default()).await;
    }
    let (remote, Member { id, urls, .. }) = (&node.sharding.remote, member);
    let outcome = match remote.forward(id, urls, &request, deadline, deadline, 1).await.forwarded {
        Forwarded::Answered(result) => return result.inspect_err(|_| remote.prefer_next_node(id)),
        Forwarded::NothingSent => Outcome::NotApplied,
        Forwarded::Broken => Outcome::Unknown,
    };
    let outcome = request.is_write().then_some(outcome);
    Err(Failure { reason: Reason::Unreachable { cluster: id.clone() }, outcome })
}

/// Asks the nodes of a cluster for a report, until one answers. The report includes the cluster's
/// map if the map is newer than the epoch (version number) `known`. Returns `None` if the cluster
/// has no map. The error is a human-readable reason.
pub async fn report(
    node: &KvNode,
    member: &Member,
    known: Epoch,
) -> Result<Option<Report>, String> {
    for _ in 0..member.urls.len().max(1) {
        let request = ShardRequest::Report { known }.into();
        let answer = ask(node, member, request, Instant::now() + REPORT_TIMEOUT).await;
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

/// Checks that the URLs which a map lists under this cluster's name lead to this cluster. The check
/// fails if this cluster was restored from a backup somewhere else, or if it was removed and
/// another cluster took its name. Such a cluster must not take over any keys. The error is a
/// human-readable reason.
pub async fn check_own_urls(node: &KvNode, me: &Member) -> Result<(), String> {
    let Member { id, urls, .. } = me;
    match raft_cluster_at(node, me).await {
        Some(theirs) if Some(theirs) == node.cluster() => Ok(()),
        Some(_) => Err(format!(
            "the URLs of {id} in the shard map point to a different Raft cluster; to replace that \
             cluster, stop it and set this cluster's URLs with PUT /carp"
        )),
        None => Err(format!(
            "it cannot reach itself at its URLs in the shard map, {urls:?}; if they have changed, \
             set the new ones with PUT /carp"
        )),
    }
}

/// The id of the Raft cluster that answers at the URLs of a member; `None` if no node answers.
pub async fn raft_cluster_at(node: &KvNode, member: &Member) -> Option<ClusterId> {
    let (remote, Member { id, urls, .. }) = (&node.sharding.remote, member);
    let request = ShardRequest::Report { known: Epoch(u64::MAX) }.into();
    for _ in urls {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let answer = remote.forward(id, urls, &request, deadline, deadline, 1).await;
        if let Some(cluster) = answer.raft_cluster {
            return Some(ClusterId(cluster));
        }
    }
    None
}

/// Asks several clusters at once; see [`report`]. A cluster without a map is an error.
pub async fn reports<'a>(
    node: &KvNode,
    members: impl IntoIterator<Item = &'a Member>,
    known: Epoch,
) -> Vec<Result<Report, String>> {
    let requests: Vec<_> = members.into_iter().map(|member| report(node, member, known)).collect();
    let require_map = |report: Option<Report>| report.ok_or("it has no shard map".to_owned());
    join_all(requests).await.into_iter().map(|report| report.and_then(require_map)).collect()
}
