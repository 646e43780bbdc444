//! Reports the status of a node: the bodies of `/health`, `/cluster/status`, `/config` and `/`, and
//! the checks of `/readyz`. These functions only read the current state, and wait for nothing.

use std::time::Duration;

use kv_api::failure::{Reason, Unready};
use kv_api::json::status::{
    ClusterReport, ClusterStatus, Health, HealthReport, MemberStatus, NodeConfig,
};
use kv_client::internal::RECOVERY_HINT;
use kv_service::admin::members::{awaits_vote, node_id_hex};
use kv_service::call::readiness::Purpose;
use raft_core::cluster::Standing;
use raft_core::membership::{Member, Membership};
use raft_core::node::NodeStatus;
use raft_core::state_machine::StateMachine;
use raft_core::types::NodeId;
use twox_hash::XxHash64;

use super::problems::{self, Code, Effect};
use crate::lifecycle::Stage;
use crate::node::admin::members::status::{member_statuses, role_name};
use crate::node::{KvNode, RunningRaft};

/// After this long, requests have reached their default timeout.
const DISK_WAIT_MAX: Duration = Duration::from_secs(5);

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// One check of `/readyz`.
#[derive(Debug)]
pub struct Check {
    /// `node`, `storage`, `leader` or `applied`. For `/readyz?sync`, the handler in
    /// `front::http::admin` adds a check named `sync`.
    pub name: &'static str,
    pub code: Code,
    /// What is wrong; `None` if the check passed.
    pub problem: Option<String>,
}

pub fn health(node: &KvNode, skipped_checks: &[&str], list: &[problems::Problem]) -> HealthReport {
    let mut checks = checks(node).into_iter().filter(|it| !skipped_checks.contains(&it.name));
    let problem = checks.find_map(|check| check.problem).or_else(|| fatal_failure(node));
    let mut health = Health {
        health: problem.is_none().to_string(),
        status: problem.unwrap_or_else(|| "ok".to_owned()),
        damage: super::damage::history(node),
        warning: list.iter().find(|it| it.code.effect() == Effect::Warns).map(ToString::to_string),
        id: node.me.name.clone(),
        node_id: node_id_hex(node.me.node_id),
        cluster: node.cluster().map(|cluster| cluster.to_string()),
        role: startup_role(node).to_owned(),
        revision: node.revision(),
        version: VERSION.to_owned(),
        uptime_s: node.started_at.elapsed().as_secs(),
        ..Health::default()
    };
    if let Some(raft) = node.raft() {
        let status = raft.handle.status();
        health.role = role_name(&status, node.me.node_id).to_owned();
        health.leader = leader(&status).map(|(_, member)| member.name.clone());
        health.leader_url = node.tls.leader_url(&status);
        health.term = status.core.term.0;
        health.commit_index = status.core.committed.0;
        health.applied_index = status.core.applied.0;
        health.last_log_index = status.core.last_entry.index.0;
    }
    HealthReport::new(health, list.iter().map(problems::Problem::to_json).collect())
}

/// Runs the checks of `/readyz`: `node`, `storage`, `leader` and `applied`, in this order.
pub fn checks(node: &KvNode) -> Vec<Check> {
    let new_check = |name, code, problem| Check { name, code, problem };
    let Some(raft) = node.raft() else {
        let (why, duration) = node.startup_state();
        let why = format!("{} for {} s: {why}", startup_role(node), duration.as_secs());
        return vec![
            new_check("node", Code::NotServing, Some(why)),
            new_check("storage", Code::Storage, None),
            new_check("leader", Code::NoLeader, Some("not started yet".to_owned())),
            new_check("applied", Code::Behind, Some("not started yet".to_owned())),
        ];
    };
    let status = raft.handle.status();
    let is_stopping = node.lifecycle.has_reached(Stage::HandingOver) || status.is_stop_requested;
    let verdict = node.check_readiness(Purpose::All);
    let (node_code, node_problem) = match &verdict {
        _ if is_stopping => (Code::NotServing, Some("stopping".to_owned())),
        Err(Unready::Floor) if let Some(why) = node.wait_for_members() => {
            (Code::NotServing, Some(why))
        }
        Ok(())
        | Err(
            Unready::Floor
            | Unready::RightsOfStore
            | Unready::Map(_)
            | Unready::MemberIds(_)
            | Unready::NotTheMember(_)
            | Unready::NewestMap(_),
        ) => (
            Code::NotServing,
            wrong_cluster_problem(raft, &status)
                .map(|why| format!("{}{why}", node.surroundings().missing_id_advice)),
        ),
        Err(Unready::Store(_)) => match node.explain_restraint() {
            Some(why) => (Code::SplitCluster, Some(why)),
            None => (Code::NotServing, Some(explain_standing(node, &status))),
        },
        Err(why @ Unready::TokensOfVoters) => (Code::NotServing, Some(why.to_string())),
        Err(why @ Unready::Tokens) => (Code::NoTokens, Some(why.to_string())),
        Err(why @ Unready::RightsOfCluster) => (Code::Rights, Some(why.to_string())),
    };
    let storage_problem = match (&status.failure, status.disk_has_room) {
        (Some(failure), _) => Some(failure.to_string()),
        (None, false) => Some(raft.write_refusal().0),
        (None, true) => Some(raft.handle.disk_wait())
            .filter(|it| DISK_WAIT_MAX < *it)
            .map(|it| format!("the disk has not finished a write for {} s", it.as_secs())),
    };
    // Only other clusters can end these waits. They may come through a Service, whose probe excludes this check.
    let (storage_code, storage_problem) = match (storage_problem, verdict) {
        (None, Err(why @ Unready::RightsOfStore)) => (Code::Rights, Some(why.to_string())),
        (
            None,
            Err(
                why @ (Unready::Map(_)
                | Unready::MemberIds(_)
                | Unready::NewestMap(_)
                | Unready::NotTheMember(_)),
            ),
        ) => (Code::ShardMap, Some(why.to_string())),
        (problem, _) => (Code::Storage, problem),
    };
    let leader_problem = status.leader().is_none().then(|| explain_no_leader(node, raft, &status));
    let (membership, me) = (&status.core.committed_membership, node.me.node_id);
    // A learner (a member without a vote) that is going to become a voter is still joining, and is
    // not ready. The exception is a learner that has caught up, and only waits for a second learner
    // so that both can become voters together. The waiting learner counts as ready, because it has
    // all data and serves reads.
    let waits_for_second_learner = || {
        member_statuses(node, raft)
            .iter()
            .any(|it| it.node_id == node_id_hex(me) && it.waiting_reason.is_some())
    };
    let is_joining =
        !membership.contains(me) || awaits_vote(membership, me) && !waits_for_second_learner();
    let applied_problem = match (status.is_restoring, node.is_applying_in_time(&status)) {
        (true, _) => Some("restoring a snapshot".to_owned()),
        _ if is_joining => Some(format!(
            "joining the cluster: applied {} of {} committed entries, and has no vote yet",
            status.core.applied, status.core.leader_commit
        )),
        (false, false) if status.core.leader_commit <= status.core.applied => {
            Some("may be behind: waiting to learn which entries are committed".to_owned())
        }
        (false, false) => Some(format!(
            "behind: applied {} of {} committed entries",
            status.core.applied, status.core.leader_commit
        )),
        (false, true) if node.is_raising_level() => {
            Some("raising the level of the new cluster".to_owned())
        }
        (false, true) if node.require_floor().is_err() => Some(Unready::Floor.to_string()),
        (false, true) if node.require_original() == Err(Reason::Restoring) => {
            Some("checking this cluster's URLs in the shard map".to_owned())
        }
        (false, true) => None,
    };
    vec![
        new_check("node", node_code, node_problem),
        new_check("storage", storage_code, storage_problem),
        new_check("leader", Code::NoLeader, leader_problem),
        new_check("applied", Code::Behind, applied_problem),
    ]
}

/// Why a node that has started does not use its store.
fn explain_standing(node: &KvNode, status: &NodeStatus) -> String {
    match node.standing(status) {
        Standing::Removed => {
            let others = status.core.membership.members().filter(|(id, _)| *id != node.me.node_id);
            let urls = Vec::from_iter(others.map(|(_, it)| node.tls.url(&it.address))).join(",");
            format!(
                "this node was removed from its cluster: stop it, or ask another node to add it again, with \
                 `kv member add {} {} -s {}`",
                node.me.name,
                node.me.address,
                if urls.is_empty() { "MEMBER" } else { &urls }
            )
        }
        standing @ Standing::Fenced(_) => {
            format!("{}{standing}", node.surroundings().missing_id_advice)
        }
        standing => standing.to_string(),
    }
}

/// Returns an error text if this node is a single-node cluster, but another cluster expects one of
/// its members at this node's address. For example, that member may have lost its disk, and formed
/// a cluster of its own after the restart.
fn wrong_cluster_problem(raft: &RunningRaft, status: &NodeStatus) -> Option<String> {
    let other_cluster = raft.other_cluster_expecting_us(status)?;
    Some(format!(
        "cluster {other_cluster} expects a member at this address, but this node is a cluster of its own. If it has \
         lost its disk: start it again with --join and the address of \
         another member. If it was made with kv recover: stop the nodes of the old cluster. If it \
         merely reuses the address of a former member: remove that member from cluster {other_cluster}"
    ))
}

/// For an answer to a client: the members that a node without a leader misses, if it knows of any.
pub fn missing_members(node: &KvNode) -> Option<String> {
    let (raft, status) = node.raft().map(|raft| (raft, raft.handle.status()))?;
    let problems = Some(peer_problems(raft, &status))
        .filter(|it| !it.is_empty() && status.leader().is_none())?;
    Some(format!("{} misses {}.", node.me.name, problems.join("; ")))
}

fn peer_problems(raft: &RunningRaft, status: &NodeStatus) -> Vec<String> {
    raft.peers
        .stats()
        .into_iter()
        .filter(|peer| peer.is_up == Some(false) || peer.refusal_reason.is_some())
        .filter_map(|peer| {
            let member = status.core.membership.member(peer.id)?;
            let why = peer.refusal_reason.unwrap_or_else(|| "unreachable".to_owned());
            Some(format!("{} ({}): {why}", member.name, member.address))
        })
        .collect()
}

/// Says how long this node has had no leader, and lists the causes that the node knows of.
fn explain_no_leader(node: &KvNode, raft: &RunningRaft, status: &NodeStatus) -> String {
    let peer_problems = peer_problems(raft, status);
    let no_leader_text = match raft.last_leader_contact(status) {
        Some(last_contact) => {
            format!("no leader for {} s", raft.handle.now().since(last_contact).as_secs())
        }
        None => "no leader yet".to_owned(),
    };
    if status.core.membership.is_empty() && node.surroundings().use_of_restore.is_some() {
        return format!(
            "{no_leader_text}, and no data from the node that restores the backup: start that node. If it has lost \
             its data directory, stop all nodes, move their data directories away, and restore again"
        );
    }
    if peer_problems.is_empty() {
        return no_leader_text;
    }
    let has_majority =
        failure_tolerance(&status.core.membership, &member_statuses(node, raft)).is_some();
    let is_member = |id| status.core.membership.member(id).is_some();
    let has_proxy = raft.peers.stats().iter().any(|it| it.is_refused_by_proxy && is_member(it.id));
    let advice = match has_majority || has_proxy {
        true => String::new(),
        false => format!(
            "; a majority is needed: if the others have new addresses, name them with --peers{RECOVERY_HINT}"
        ),
    };
    format!("{no_leader_text}; {}{advice}", peer_problems.join("; "))
}

/// The failure that makes this node exit, if its storage or one of its threads has failed.
pub fn fatal_failure(node: &KvNode) -> Option<String> {
    let status = node.raft()?.handle.status();
    status.failure.as_ref().map(ToString::to_string)
}

pub fn cluster_status(node: &KvNode, raft: &RunningRaft) -> ClusterReport {
    let status = raft.handle.status();
    let core = &status.core;
    let members = member_statuses(node, raft);
    // During a membership change, the old and the new voters each need a majority. Report the
    // larger of the two majorities.
    let (new_voter_count, old_voter_count) =
        (core.membership.voters().len(), core.membership.outgoing().len());
    let quorum = new_voter_count.max(old_voter_count) / 2 + 1;
    let priorities = core.membership.members().filter_map(|(id, member)| {
        Some((member.name.clone(), raft.peers.program_of(id)?.leader_priority.unwrap_or(0)))
    });
    let cluster_status = ClusterStatus {
        cluster: raft.cluster.to_string(),
        cluster_name: node.cluster_name(),
        carp_epoch: raft.store.map_epoch(),
        id: node.me.name.clone(),
        term: core.term.0,
        leader: leader(&status).map(|(_, member)| member.name.clone()),
        leader_url: node.tls.leader_url(&status),
        commit_index: core.committed.0,
        applied_index: core.applied.0,
        last_log_index: core.last_entry.index.0,
        snapshot_index: core.snapshot.index.0,
        revision: raft.store.revision(),
        version: VERSION.to_owned(),
        level: raft.store.cluster_level(),
        max_level: raft.handle.level_mark().report().level_max(),
        value_bytes_max: Some(node.value_bytes_max),
        quorum,
        failure_tolerance: failure_tolerance(&core.membership, &members)
            .filter(|_| status.is_leader()),
        config_digest: config_digest(&core.membership),
        changing: core.membership.is_joint(),
        members,
    };
    ClusterReport::new(cluster_status, priorities.collect())
}

/// How many more voters can fail without losing the majority; `None` if there is no majority.
/// During a membership change, the old and the new voters each need a majority.
pub(super) fn failure_tolerance(
    membership: &Membership,
    members: &[MemberStatus],
) -> Option<usize> {
    let is_reachable = |id: &&NodeId| {
        let member = members.iter().find(|it| it.node_id == node_id_hex(**id));
        // A new leader takes every member for reachable at first, even an old copy of one.
        member.is_some_and(|it| it.reachable == Some(true) && it.match_index != Some(0))
    };
    let voter_sets = [membership.voters(), membership.outgoing()].into_iter();
    let tolerances = voter_sets
        .filter(|voters| !voters.is_empty())
        .map(|voters| voters.iter().filter(is_reachable).count().checked_sub(voters.len() / 2 + 1));
    tolerances.min().flatten()
}

/// The body of `/config`.
pub fn config(node: &KvNode) -> NodeConfig<serde_json::Value> {
    let (mut settings, shares) = (node.settings.clone(), node.current_shares());
    (settings["quota"], settings["history_bytes"]) = (shares.store.into(), shares.history.into());
    NodeConfig {
        address: node.me.address.clone(),
        carp_epoch: node.raft().and_then(|raft| raft.store.map_epoch()),
        cluster_name: node.cluster_name(),
        name: node.me.name.clone(),
        settings,
    }
}

/// The body of `/`: name, version, role, and examples of requests.
pub fn root_page(node: &KvNode) -> String {
    let role = match node.raft() {
        None => format!("{}: {}", startup_role(node), node.startup_state().0),
        Some(raft) => {
            let status = raft.handle.status();
            let leader = leader(&status).map(|(_, member)| member.name.as_str());
            format!("{}, leader: {}", role_name(&status, node.me.node_id), leader.unwrap_or("none"))
        }
    };
    let (name, url) = (&node.me.name, node.tls.url(&node.me.address));
    // Only the reader knows its files, so the variables of `kv` stand for them.
    let mut credentials = String::new();
    if node.tls.is_used_by_clients {
        credentials += r#" ${KV_CA:+--cacert "$KV_CA"}"#;
        credentials += r#" ${KV_CERT:+--cert "$KV_CERT" --key "$KV_CERT_KEY"}"#;
    }
    if node.tokens.is_some() || node.has_rights_on() {
        credentials += r#" -H "Authorization: Bearer $KV_TOKEN""#;
    }
    format!(
        "kv-daemon {VERSION}: {name}, {role}\n\n\
         curl -X PUT {url}/kv/color -d blue{credentials}\n\
         curl {url}/kv/color{credentials}\n\
         curl '{url}/kv?prefix=c'{credentials}\n\
         curl '{url}/cluster/status?pretty'{credentials}\n\n"
    )
}

/// The role that this node reports before it has started Raft.
fn startup_role(node: &KvNode) -> &'static str {
    if node.cluster().is_some() { "starting" } else { "forming" }
}

fn leader(status: &NodeStatus) -> Option<(NodeId, &Member)> {
    let id = status.leader()?;
    status.core.membership.member(id).map(|member| (id, member))
}

fn config_digest(membership: &Membership) -> String {
    let mut text = membership.to_string();
    for (id, member) in membership.members() {
        text.push_str(&format!("\n{id} {} {}", member.name, member.address));
    }
    format!("{:016x}", XxHash64::oneshot(0, text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use kv_api::failure::Reason;
    use kv_api::keys::ReadLevel;
    use kv_service::request::Request;
    use raft_core::internal::bootstrap::Identity;
    use raft_core::types::ClusterId;

    use super::*;
    use crate::config::memory::Shares;
    use crate::node::{NodeTls, RequestOrigin};
    use crate::sharding::ShardingState;

    fn new_node(tls: NodeTls) -> KvNode {
        let me = Identity { node_id: NodeId(1), name: "node1".into(), address: "a:1".into() };
        let sharding = ShardingState::new(None, None, None, 1);
        KvNode::new(
            me,
            Default::default(),
            1,
            Shares::new(1 << 30, None),
            sharding,
            tls,
            serde_json::Value::Null,
        )
    }

    /// Regression: the example commands used to lack `https://`, so they failed with TLS.
    #[test]
    fn the_examples_on_the_root_page_work_with_tls() {
        let text = root_page(&new_node(NodeTls { is_used_by_clients: true, ..NodeTls::default() }));
        assert!(text.contains("curl -X PUT https://a:1/kv/color"), "{text}");
        assert_eq!(text.matches("--cacert").count(), text.matches("curl ").count(), "{text}");
    }

    /// Regression: while a node was reading a long log at startup, it used to tell clients that it
    /// belonged to no cluster.
    #[test]
    fn a_node_that_reads_its_log_does_not_claim_to_have_no_cluster() {
        let node = new_node(NodeTls::default());
        let refusal_and_health = || {
            let get =
                Request::Get { key: "k".into(), revision: None, level: ReadLevel::Linearizable };
            let answer =
                node.serve_request(get, node.started_at, RequestOrigin::of_node()).now_or_never();
            let health = health(&node, &[], &problems::list(&node)).health;
            let failure = answer.expect("refused at once").unwrap_err();
            (failure.reason, health.role, health.cluster)
        };
        assert_eq!(refusal_and_health(), (Reason::Forming, "forming".into(), None));
        let cluster = ClusterId(7);
        node.set_cluster(cluster, raft_core::storage::Founding::Deliberate);
        assert_eq!(
            refusal_and_health(),
            (Reason::Restoring, "starting".into(), Some(cluster.to_string()))
        );
    }

    /// A new leader takes every member for reachable, also one that will never answer.
    #[test]
    fn a_member_that_has_acknowledged_nothing_adds_no_failure_tolerance() {
        let ids = [1, 2, 3].map(NodeId);
        let member = |id: NodeId| (id, Member { name: id.to_string(), address: format!("{id}:1") });
        let tolerance = |match_indexes: [u64; 3]| {
            let members = ids.iter().zip(match_indexes).map(|(id, index)| MemberStatus {
                node_id: node_id_hex(*id),
                reachable: Some(true),
                match_index: Some(index),
                ..MemberStatus::default()
            });
            failure_tolerance(&Membership::of_voters(ids.map(member)), &Vec::from_iter(members))
        };
        assert_eq!([[5, 5, 4], [5, 5, 0], [5, 0, 0]].map(tolerance), [Some(1), Some(0), None]);
    }
}
