//! Sends requests to any cluster in the shard map, including this node's own cluster. In the shard
//! map, each cluster is a [`Member`].

use std::time::{Duration, Instant};

use carp::{ClusterName, Epoch, Member};
use futures_util::future::join_all;
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_api::store_id::StoreId;
use kv_service::call::ForwardResult;
use kv_service::request::{Answer, Request};
use kv_service::rights::Principal;
use kv_service::sharding::steps::{Absence, COORDINATOR_TIMEOUT, Finding, REPORT_TIMEOUT};
use kv_service::sharding::{Report, ShardAnswer, ShardRequest};
use kv_service::store::store_id::StoreIdOf;
use raft_core::state_machine::StateMachine;

use crate::node::access::client::Client;
use crate::node::{KvNode, REQUEST_TIMEOUT_DEFAULT, RequestOrigin};
use crate::sharding::remote::{RemoteAnswer, RemoteClusters};

/// Sends a request to one node of another cluster. A program that serves below the floor has other rules for maps
/// and moves, so its answers about those count as lost. The text then says why.
async fn ask(
    remote: &RemoteClusters,
    Member { id, urls, .. }: &Member,
    (user, request): (&Principal, &Request),
    deadline: Instant,
) -> (RemoteAnswer, Option<String>) {
    let mut answer = remote.forward(id, urls, (user, request), deadline, deadline, 1).await;
    let is_below_floor = matches!(request, Request::Shard(_))
        && matches!(answer.result, ForwardResult::Answered(Ok(_)))
        && answer.level < Some(LEVEL_FLOOR.into());
    if !is_below_floor {
        return (answer, None);
    }
    // A node that is still being filled also has a low level.
    remote.prefer_next_node(id);
    answer.result = ForwardResult::Unanswered;
    let why = format!("it is below level {LEVEL_FLOOR}, and has to be started with this program");
    (answer, Some(why))
}

/// Sends a request to one node of a cluster. After a failure, the next request goes to another
/// node, because the node that failed may be cut off from its cluster.
pub async fn send_request(
    node: &KvNode,
    user: &Principal,
    member: &Member,
    request: Request,
    deadline: Instant,
) -> Result<Answer, Failure> {
    if node.cluster_name().as_ref() == Some(&member.id) {
        let origin = RequestOrigin::of(Client::new(user.clone(), None));
        return node.serve_request(request, deadline, origin).await;
    }
    let (remote, id) = (&node.sharding.remote_clusters, &member.id);
    let outcome = match ask(remote, member, (user, &request), deadline).await.0.result {
        ForwardResult::Answered(result) => {
            if result.is_err() {
                remote.leave_node(id, &result);
            }
            return result;
        }
        ForwardResult::NothingSent => Outcome::NotApplied,
        ForwardResult::Unanswered => Outcome::Unknown,
    };
    let outcome = request.is_write().then_some(outcome);
    Err(Failure { reason: Reason::Unreachable { cluster: id.clone() }, outcome })
}

/// Sends the same request to all these clusters at once.
pub async fn send_to_all(
    node: &KvNode,
    user: &Principal,
    members: &[Member],
    request: &Request,
    deadline: Instant,
) -> Vec<Result<Answer, Failure>> {
    join_all(Vec::from_iter(
        members.iter().map(|it| send_request(node, user, it, request.clone(), deadline)),
    ))
    .await
}

/// Asks the nodes of a cluster for a status report, until one answers. The report includes the
/// cluster's map if that map's epoch (version number) is higher than `known_epoch`.
pub async fn survey(
    node: &KvNode,
    member: &Member,
    known_epoch: Epoch,
    timeout: Duration,
) -> Finding {
    let (sharding, Member { id, urls, .. }) = (&node.sharding, member);
    let ownership = node.raft().and_then(|it| it.store.ownership());
    let is_coordinator =
        ownership.as_ref().is_some_and(|it| it.shard_map().coordinator().id == *id);
    let remote =
        if is_coordinator { &sharding.remote_coordinator } else { &sharding.remote_clusters };
    let request: Request = ShardRequest::Report { known_epoch }.into();
    let no_answer = || format!("each of its nodes is unreachable or has no leader; tried {urls:?}");
    if let Some(raft) = node.raft().filter(|_| node.cluster_name().as_ref() == Some(id)) {
        let answer =
            node.serve_request(request, Instant::now() + timeout, RequestOrigin::of_node());
        let report = answer.await.ok().and_then(|it| report_of(id, it));
        return Finding {
            report: report.unwrap_or_else(|| Err(Absence::Slow(no_answer()))),
            cluster_id: Some(raft.cluster.0),
            store_id: StoreId::of(&raft.store),
            level: raft.store.cluster_level().into(),
            access: Some(node.client_access()),
            encrypts: Some(node.encrypts()),
            has_rights: node.has_rights_on(),
            has_own_quotas: raft.has_own_quotas(),
            has_history: raft.has_history(),
            vouches_for: Duration::ZERO,
        };
    }
    let (mut absence, mut too_low) = (Absence::Down(no_answer()), None);
    // The short wait for the coordinator is not repeated for each node.
    for _ in urls.iter().take(if timeout == COORDINATOR_TIMEOUT { 1 } else { urls.len() }) {
        let asked_at = Instant::now();
        let deadline = asked_at + timeout;
        let (answer, why) = ask(remote, member, (&Principal::Trusted, &request), deadline).await;
        too_low = too_low.or(why);
        let RemoteAnswer {
            result,
            store_id,
            level,
            access,
            encrypts,
            has_rights,
            has_own_quotas,
            has_history,
            has_met_stranger,
            has_met_non_member,
            raft_cluster,
            vouches_for,
            is_from_follower,
            ..
        } = answer;
        match result {
            ForwardResult::Answered(result) => {
                let report = result.clone().ok().and_then(|it| report_of(id, it));
                // Each node of a cluster without a map should learn that it is asked. Only the
                // coordinator's leader can vouch for the others.
                if !matches!(report, Some(Ok(Some(_)))) || is_coordinator && is_from_follower {
                    remote.leave_node(id, &result);
                }
                match report {
                    Some(Err(stranger)) => return Finding::absent(stranger),
                    Some(report) => {
                        // A distant coordinator would miss every short wait.
                        let is_near = asked_at.elapsed() < COORDINATOR_TIMEOUT / 2;
                        let finding = Finding {
                            report,
                            cluster_id: raft_cluster,
                            store_id,
                            level: level.unwrap_or(0),
                            access,
                            encrypts,
                            has_rights,
                            has_own_quotas,
                            has_history,
                            vouches_for: if is_near { vouches_for } else { Duration::ZERO },
                        };
                        return match &ownership {
                            Some(own) => finding.checked_by(own.shard_map(), id),
                            None => finding,
                        };
                    }
                    None => {}
                }
            }
            ForwardResult::NothingSent if has_met_stranger => {
                let why = "its URL belongs to a cluster of another store";
                return Finding::absent(Absence::Stranger(why.to_owned()));
            }
            ForwardResult::NothingSent if has_met_non_member => {
                return Finding::absent(Absence::not_the_member());
            }
            // A closed port is an answer, but a connection attempt that times out is not.
            ForwardResult::NothingSent if asked_at.elapsed() < timeout.min(REPORT_TIMEOUT) => break,
            // A proxy with no node behind it fails at once.
            ForwardResult::Unanswered if Instant::now() < deadline => continue,
            ForwardResult::NothingSent | ForwardResult::Unanswered => {}
        }
        absence = Absence::Slow(no_answer());
    }
    Finding::absent(too_low.map_or(absence, Absence::Slow))
}

/// How long each node of `member` may take for a report, if a client has `time_left`.
fn report_timeout(node: &KvNode, member: &Member, time_left: Duration) -> Duration {
    node.deadlines().within_for_each(time_left, member.urls.len()).brief
}

fn report_of(id: &ClusterName, answer: Answer) -> Option<Result<Option<Report>, Absence>> {
    let Answer::Shard(ShardAnswer::Report(report)) = answer else { return None };
    Some(match report {
        Some(report) if report.cluster != *id => {
            Err(Absence::Stranger(format!("its URL belongs to cluster {}", report.cluster)))
        }
        report => Ok(report.map(|report| *report)),
    })
}

/// Asks several clusters at once; see [`survey`]. The error is a human-readable reason, also for a
/// cluster without a map.
pub async fn fetch_reports<'a>(
    node: &KvNode,
    user: &Principal,
    members: impl IntoIterator<Item = &'a Member>,
    known_epoch: Epoch,
    deadline: Instant,
) -> Vec<Result<Report, String>> {
    let time_left = deadline.saturating_duration_since(Instant::now());
    let surveys = members
        .into_iter()
        .map(|it| survey(node, it, known_epoch, report_timeout(node, it, time_left)));
    let findings = join_all(Vec::from_iter(surveys)).await.into_iter();
    // A request for a report cannot carry a user, so this node checks for the other cluster.
    let is_unchecked =
        matches!(user, Principal::Anonymous | Principal::User(_)) && !node.has_rights_on();
    let report_in = |finding: Finding| match finding.report {
        Ok(_) if finding.has_rights && is_unchecked => {
            Err("its rights are on, and this node does not have them yet".to_owned())
        }
        Ok(report) => report.ok_or("it has no shard map".to_owned()),
        Err(absence) => Err(absence.why()),
    };
    findings.map(report_in).collect()
}

/// Asks several clusters at once for a report with their map.
pub async fn survey_maps(node: &KvNode, members: &[Member]) -> Vec<Finding> {
    let timeout = |member| report_timeout(node, member, REQUEST_TIMEOUT_DEFAULT);
    join_all(Vec::from_iter(members.iter().map(|it| survey(node, it, Epoch(0), timeout(it))))).await
}
