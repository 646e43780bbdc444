//! The members of the cluster as this node sees them: the JSON field `members` in the response to
//! `/cluster/status`. Only the leader hears from all members, so on other nodes most fields are
//! null. While a member does not answer, the numbers that would be out of date are null too.

use std::time::Duration;

use kv_api::json::status::MemberStatus;
use kv_service::admin::members::{node_id_hex, will_become_voter};
use raft_core::consensus::event::{PeerStatus, RoleName, Status};
use raft_core::membership::LearnerGoal;
use raft_core::node::NodeStatus;
use raft_core::types::{NodeId, Time};

use crate::node::{KvNode, RunningRaft, name_of};
use crate::transport::PeerStats;

/// All members, in the order of their names.
pub fn member_statuses(node: &KvNode, raft: &RunningRaft) -> Vec<MemberStatus> {
    let status = raft.handle.status();
    let (core, now) = (&status.core, raft.handle.now());
    let connections = raft.peers.stats();
    // The leader reports a member as reachable if its last answer is at most this old.
    let silence_max = node.deadlines().call;
    let members = core.membership.members().map(|(id, member)| {
        let progress = core.peers.iter().find(|peer| peer.id == id);
        let connection = connections.iter().find(|peer| peer.id == id);
        let is_this_node = id == node.me.node_id;
        let silence = progress.and_then(|peer| Some(now.since(peer.last_contact?)));
        let reachable = match (is_this_node, core.leader) {
            (true, _) => Some(true),
            (false, Some(leader)) if leader == id => Some(true),
            // Both nodes are followers. Followers do not talk to each other, so this node cannot
            // tell whether the member is reachable.
            (false, Some(leader)) if leader != core.id => None,
            (false, _) => is_reachable(silence, silence_max, connection),
        };
        // Only the leader tracks how much of the log a member has. Hide these numbers while the
        // member does not answer, because they are out of date.
        let fresh_progress = progress.filter(|_| reachable != Some(false));
        let rtt = fresh_progress.and(connection).and_then(|connection| connection.rtt);
        let voter = core.membership.is_voter(id);
        let log_indexes = match is_this_node {
            true => Some([core.durable, core.committed, core.applied]),
            // Followers do not report their commit index. Show the commit index that the next
            // heartbeat will carry, or the follower's applied index if that is higher.
            false => fresh_progress.map(|peer| {
                [peer.matched, core.committed.min(peer.matched).max(peer.applied), peer.applied]
            }),
        };
        let program = raft.peers.program_of(id).filter(|_| reachable == Some(true));
        MemberStatus {
            id: member.name.clone(),
            node_id: node_id_hex(id),
            address: member.address.clone(),
            url: node.tls.url(&member.address),
            role: if core.leader == Some(id) {
                "leader"
            } else if is_this_node {
                role_name(&status, id)
            } else if voter {
                "follower"
            } else {
                "learner"
            }
            .to_owned(),
            voter,
            learner: !voter,
            becomes: core.membership.learners().get(&id).and_then(|goal| match goal {
                LearnerGoal::Reader => None,
                LearnerGoal::Voter => Some("voter".to_owned()),
                LearnerGoal::Replacement(old) => {
                    Some(format!("voter instead of {}", name_of(&status, *old)))
                }
            }),
            waiting_reason: why_learner_waits(core, now, silence_max, id, fresh_progress),
            reachable,
            max_level: program.as_ref().map(|program| program.max_level),
            version: program.map(|program| program.version),
            // The leader, and every member that answers it, has the same term as this node.
            term: (is_this_node || fresh_progress.is_some() || core.leader == Some(id))
                .then_some(core.term.0),
            match_index: log_indexes.map(|[synced, _, _]| synced.0),
            commit_index: log_indexes.map(|[_, committed, _]| committed.0),
            applied_index: log_indexes.map(|[_, _, applied]| applied.0),
            lag: fresh_progress.map(|peer| core.last_entry.index.0.saturating_sub(peer.matched.0)),
            inflight_bytes: fresh_progress.map(|peer| peer.inflight_bytes),
            replication: progress.map(|peer| peer.replication_state.to_owned()),
            last_contact_ms: silence.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX)),
            rtt_ms: rtt.map(|rtt| rtt.as_secs_f64() * 1000.0),
            problem: describe_problem(
                reachable,
                silence.filter(|it| silence_max < *it),
                connection,
            ),
        }
    });
    let mut members: Vec<MemberStatus> = members.collect();
    members.sort_by(|a, b| a.id.cmp(&b.id));
    members
}

pub fn member_status(node: &KvNode, raft: &RunningRaft, id: NodeId) -> Option<MemberStatus> {
    member_statuses(node, raft).into_iter().find(|member| member.node_id == node_id_hex(id))
}

/// Whether a member answers, or `None` if that is unknown. `silence` is the time since the member's
/// last answer to this leader.
fn is_reachable(
    silence: Option<Duration>,
    silence_max: Duration,
    connection: Option<&PeerStats>,
) -> Option<bool> {
    let is_up = connection.and_then(|connection| connection.is_up);
    match silence {
        Some(silence) => Some(silence <= silence_max && is_up != Some(false)),
        None => is_up,
    }
}

/// Why a member refuses messages of this node, or why it does not answer.
fn describe_problem(
    reachable: Option<bool>,
    long_silence: Option<Duration>,
    connection: Option<&PeerStats>,
) -> Option<String> {
    let refusal = connection.and_then(|connection| connection.refusal_reason.clone());
    if refusal.is_some() || reachable != Some(false) {
        return refusal;
    }
    let failure = connection.and_then(|connection| connection.failure.clone()).map(|(_, why)| why);
    let silence = long_silence.map(|silence| format!("silent for {} s", silence.as_secs()));
    let reasons: Vec<String> = failure.into_iter().chain(silence).collect();
    Some(reasons.join(", "))
}

/// Tells the operator why the learner `id` has caught up but is not a voter yet. A cluster never
/// grows from one voter to two, because a cluster of two stops if either voter fails. So in a
/// cluster with one voter, the first learner stays a learner until a second one joins. Returns
/// `None` unless `id` is waiting for this reason.
///
/// `progress` is what the leader knows about the member; it is `None` on other nodes.
fn why_learner_waits(
    core: &Status,
    now: Time,
    silence_max: Duration,
    id: NodeId,
    progress: Option<&PeerStatus>,
) -> Option<String> {
    let membership = &core.membership;
    // Only the leader knows which members answer. Other nodes assume that all members answer.
    let is_answering = |id| core.peers.is_empty() || core.silent_for(id, now) <= silence_max;
    let is_future_voter = |id: &NodeId| will_become_voter(membership, *id) && is_answering(*id);
    let is_only_future_voter =
        membership.learners().keys().filter(|id| is_future_voter(id)).eq([&id]);
    let has_caught_up = match progress {
        Some(progress) => core.committed <= progress.matched.min(progress.applied),
        None => {
            let synced_and_applied = core.durable.min(core.applied);
            core.id == id && core.leader.is_some() && core.leader_commit <= synced_and_applied
        }
    };
    if membership.voters().len() != 1 || !is_only_future_voter || !has_caught_up {
        return None;
    }
    let leader = membership.member(core.leader?)?;
    Some(format!(
        "{} has caught up and waits for one more node, because a cluster of two voters stops when \
         either fails: start another with --join {}, or add it as a read replica with --learner",
        membership.member(id)?.name,
        leader.address
    ))
}

pub fn role_name(status: &NodeStatus, id: NodeId) -> &'static str {
    match status.core.role {
        RoleName::Leader => "leader",
        RoleName::PreCandidate | RoleName::Candidate => "candidate",
        RoleName::Follower if status.core.membership.learners().contains_key(&id) => "learner",
        RoleName::Follower => "follower",
    }
}
