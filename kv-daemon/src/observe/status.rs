//! Reports the status of a node: the bodies of `/health`, `/cluster/status`, `/config` and `/`, and
//! the checks of `/readyz`. These functions only read the current state, and wait for nothing.

use carp::MemberId;
use raft_core::consensus::event::RoleName;
use raft_core::membership::{Member, Membership};
use raft_core::node::NodeStatus;
use raft_core::types::NodeId;
use serde::Serialize;
use twox_hash::XxHash64;

use crate::node::{KvNode, Serving};
use crate::observe::members::{MemberStatus, members, will_become_voter};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The body of `/health`.
#[derive(Debug, Serialize)]
pub struct Health {
    /// `ok`, or the first problem.
    status: String,
    /// Something that needs attention, but does not fail a check yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
    id: String,
    node_id: String,
    cluster: Option<String>,
    role: &'static str,
    leader: Option<String>,
    leader_url: Option<String>,
    term: u64,
    commit_index: u64,
    applied_index: u64,
    last_log_index: u64,
    revision: u64,
    version: &'static str,
    uptime_s: u64,
    /// Whether the node is healthy, as the string `true` or `false`. Programs that were written for
    /// etcd read this field.
    health: String,
}

impl Health {
    /// Whether the HTTP status is 200.
    pub fn is_ok(&self) -> bool {
        self.status == "ok"
    }
}

/// One check of `/readyz`.
#[derive(Debug)]
pub struct Check {
    /// `node`, `storage`, `leader` or `applied`; with `?sync` also `sync`, which the handler in
    /// `front::http::admin` adds.
    pub name: &'static str,
    /// What is wrong; `None` if the check passed.
    pub fault: Option<String>,
}

pub fn health(node: &KvNode) -> Health {
    let problem = checks(node).into_iter().find_map(|check| check.fault);
    let mut health = Health {
        health: problem.is_none().to_string(),
        status: problem.unwrap_or_else(|| "ok".to_owned()),
        warning: node.quota.warning(),
        id: node.me.name.clone(),
        node_id: hex(node.me.node_id),
        cluster: node.cluster().map(|cluster| cluster.to_string()),
        role: startup_role(node),
        leader: None,
        leader_url: None,
        term: 0,
        commit_index: 0,
        applied_index: 0,
        last_log_index: 0,
        revision: node.revision(),
        version: VERSION,
        uptime_s: node.started_at.elapsed().as_secs(),
    };
    if let Some(serving) = node.serving() {
        let status = serving.handle.status();
        health.role = role(&status, node.me.node_id);
        health.leader = leader(&status).map(|(_, member)| member.name.clone());
        health.leader_url = node.tls.leader_url(&status);
        health.term = status.core.term.0;
        health.commit_index = status.core.committed.0;
        health.applied_index = status.core.applied.0;
        health.last_log_index = status.core.last.index.0;
    }
    health
}

/// Runs the checks of `/readyz`: `node`, `storage`, `leader` and `applied`, in this order.
pub fn checks(node: &KvNode) -> Vec<Check> {
    let check = |name, fault| Check { name, fault };
    let Some(serving) = node.serving() else {
        let (why, duration) = node.startup_state();
        let why = format!("{} for {} s: {why}", startup_role(node), duration.as_secs());
        return vec![
            check("node", Some(why)),
            check("storage", None),
            check("leader", Some("not started yet".to_owned())),
            check("applied", Some("not started yet".to_owned())),
        ];
    };
    let status = serving.handle.status();
    let stopping = node.is_stopping() || status.stopped;
    let shutdown_or_removal = match (stopping, serving.is_removed(&status)) {
        (true, _) => Some("stopping".to_owned()),
        (_, true) => Some(format!(
            "this node was removed from its cluster: stop it, or ask another node to add it again, with \
             kv member add {} {}",
            node.me.name, node.me.address
        )),
        (false, false) => wrong_cluster_fault(serving, &status),
    };
    let storage_fault = match (&status.failed, status.disk_has_room) {
        (Some(failure), _) => Some(failure.to_string()),
        (None, false) => Some("the disk is full: refusing writes, still serving reads".to_owned()),
        (None, true) => None,
    };
    let no_leader = status.leader().is_none().then(|| explain_no_leader(node, serving, &status));
    let (membership, me) = (&status.core.committed_membership, node.me.node_id);
    // A caught-up learner may be waiting for a second learner, so that both can become voters
    // together. The caught-up learner counts as ready, because it has all data and serves reads
    // like a read replica.
    let waits_for_second_learner =
        || members(node, serving).iter().any(|it| it.node_id == hex(me) && it.waiting.is_some());
    let is_joining = !membership.contains(me)
        || will_become_voter(membership, me) && !waits_for_second_learner();
    let applied_fault = match (status.restoring, node.applies_in_time(&status)) {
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
        (false, true) => None,
    };
    vec![
        check("node", shutdown_or_removal),
        check("storage", storage_fault),
        check("leader", no_leader),
        check("applied", applied_fault),
    ]
}

/// The error text if this node is a single-node cluster, although another cluster expects a member
/// at its address.
fn wrong_cluster_fault(serving: &Serving, status: &NodeStatus) -> Option<String> {
    let other = serving.other_cluster_expecting_us(status)?;
    Some(format!(
        "cluster {other} expects a member at this address, but this node is a cluster of its own. If it has \
         lost its disk: stop it, delete its data directory, and start it again with --join and the address of \
         another member. If it was made with kv recover: stop the nodes of the old cluster. If it \
         merely reuses the address of a former member: remove that member from cluster {other}"
    ))
}

/// Why there is no leader, as far as this node knows, and since when.
fn explain_no_leader(node: &KvNode, serving: &Serving, status: &NodeStatus) -> String {
    let down: Vec<String> = serving
        .peers
        .stats()
        .into_iter()
        .filter(|peer| peer.up == Some(false) || peer.problem.is_some())
        .filter_map(|peer| {
            let member = status.core.membership.member(peer.id)?;
            let why = peer.problem.unwrap_or_else(|| "unreachable".to_owned());
            Some(format!("{} ({}): {why}", member.name, member.address))
        })
        .collect();
    let no_leader_text = match serving.refresh_last_contact(status) {
        Some(contact) => {
            format!("no leader for {} s", serving.handle.now().since(contact).as_secs())
        }
        None => "no leader yet".to_owned(),
    };
    if down.is_empty() {
        return no_leader_text;
    }
    let has_majority =
        failure_tolerance(&status.core.membership, &members(node, serving)).is_some();
    let advice = match has_majority {
        true => "",
        false => {
            "; a majority is needed: if the others have new addresses, name them with --peers; if too \
             many disks are lost for good, see kv recover"
        }
    };
    format!("{no_leader_text}; {}{advice}", down.join("; "))
}

/// The failure that makes this node exit, if its storage or one of its threads has failed.
pub fn fatal_failure(node: &KvNode) -> Option<String> {
    let status = node.serving()?.handle.status();
    status.failed.as_ref().map(ToString::to_string)
}

/// The body of `/cluster/status`.
#[derive(Debug, Serialize)]
pub struct Cluster {
    cluster: String,
    /// The name of the cluster in the shard map, which assigns keys to clusters.
    cluster_name: Option<MemberId>,
    carp_epoch: Option<u64>,
    id: String,
    term: u64,
    leader: Option<String>,
    leader_url: Option<String>,
    commit_index: u64,
    applied_index: u64,
    last_log_index: u64,
    snapshot_index: u64,
    revision: u64,
    version: &'static str,
    /// The number of voters that must agree.
    quorum: usize,
    /// On the leader, how many more voters can fail: the number of reachable voters minus the
    /// quorum. `None` on other nodes, and if the leader cannot reach a quorum.
    failure_tolerance: Option<usize>,
    /// A digest that is equal on all nodes with the same membership.
    config_digest: String,
    /// Whether a change of the membership is in progress.
    changing: bool,
    members: Vec<MemberStatus>,
}

pub fn cluster(node: &KvNode, serving: &Serving) -> Cluster {
    let status = serving.handle.status();
    let core = &status.core;
    let members = members(node, serving);
    // During a change, the old and the new voters each need a majority.
    let (new, old) = (core.membership.voters().len(), core.membership.outgoing().len());
    let quorum = new.max(old) / 2 + 1;
    Cluster {
        cluster: serving.cluster.to_string(),
        cluster_name: node.cluster_name(),
        carp_epoch: serving.store.map_epoch(),
        id: node.me.name.clone(),
        term: core.term.0,
        leader: leader(&status).map(|(_, member)| member.name.clone()),
        leader_url: node.tls.leader_url(&status),
        commit_index: core.committed.0,
        applied_index: core.applied.0,
        last_log_index: core.last.index.0,
        snapshot_index: core.snapshot.index.0,
        revision: serving.store.revision(),
        version: VERSION,
        quorum,
        failure_tolerance: failure_tolerance(&core.membership, &members)
            .filter(|_| status.is_leader()),
        config_digest: config_digest(&core.membership),
        changing: core.membership.is_joint(),
        members,
    }
}

/// How many more voters can fail without losing the majority; `None` if there is no majority.
/// During a change, the old and the new voters each need a majority.
fn failure_tolerance(membership: &Membership, members: &[MemberStatus]) -> Option<usize> {
    let is_reachable = |id: &&NodeId| {
        members.iter().any(|it| it.node_id == hex(**id) && it.reachable == Some(true))
    };
    let voter_sets = [membership.voters(), membership.outgoing()].into_iter();
    let tolerated = voter_sets
        .filter(|voters| !voters.is_empty())
        .map(|voters| voters.iter().filter(is_reachable).count().checked_sub(voters.len() / 2 + 1));
    tolerated.min().flatten()
}

/// The body of `/config`.
pub fn config(node: &KvNode) -> serde_json::Value {
    let epoch = node.serving().and_then(|serving| serving.store.map_epoch());
    serde_json::json!({
        "name": node.me.name, "address": node.me.address, "cluster_name": node.cluster_name(),
        "carp_epoch": epoch, "settings": node.settings,
    })
}

/// The body of `/`: name, version, role, and examples of requests.
pub fn welcome(node: &KvNode) -> String {
    let role = match node.serving() {
        None => format!("{}: {}", startup_role(node), node.startup_state().0),
        Some(serving) => {
            let status = serving.handle.status();
            let leader = leader(&status).map(|(_, member)| member.name.as_str());
            format!("{}, leader: {}", role(&status, node.me.node_id), leader.unwrap_or("none"))
        }
    };
    let (name, url) = (&node.me.name, node.tls.url(&node.me.address));
    format!(
        "kv-daemon {VERSION}: {name}, {role}\n\n\
         curl -X PUT {url}/kv/color -d blue\n\
         curl {url}/kv/color\n\
         curl '{url}/kv?prefix=c'\n\
         curl {url}/cluster/status?pretty\n\n"
    )
}

/// A node id as in all JSON bodies: 16 hexadecimal digits.
pub fn hex(id: NodeId) -> String {
    format!("{:016x}", id.0)
}

/// The role of a node whose Raft node has not started yet.
fn startup_role(node: &KvNode) -> &'static str {
    if node.cluster().is_some() { "starting" } else { "forming" }
}

pub(super) fn role(status: &NodeStatus, id: NodeId) -> &'static str {
    match status.core.role {
        RoleName::Leader => "leader",
        RoleName::PreCandidate | RoleName::Candidate => "candidate",
        RoleName::Follower if status.core.membership.learners().contains_key(&id) => "learner",
        RoleName::Follower => "follower",
    }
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
    use kv_service::request::{ReadLevel, Reason, Request};
    use raft_core::bootstrap::Identity;
    use raft_core::types::ClusterId;

    use super::*;
    use crate::node::{NodeTls, RequestOrigin};
    use crate::quota::Quota;
    use crate::sharding::ShardingState;

    fn new_node(tls: NodeTls) -> KvNode {
        let me = Identity { node_id: NodeId(1), name: "node1".into(), address: "a:1".into() };
        let sharding = ShardingState::new(None, None, None, 1);
        KvNode::new(me, 1, Quota::new(1), sharding, tls, serde_json::Value::Null)
    }

    /// Regression: the example commands used to lack `https://`, so they failed with TLS.
    #[test]
    fn the_examples_on_the_root_page_work_with_tls() {
        let text = welcome(&new_node(NodeTls { is_used_by_clients: true, ..NodeTls::default() }));
        assert!(text.contains("curl -X PUT https://a:1/kv/color"), "{text}");
    }

    /// Regression: while a node was reading a long log at startup, it used to tell clients that it
    /// belonged to no cluster.
    #[test]
    fn a_node_that_reads_its_log_does_not_claim_to_have_no_cluster() {
        let node = new_node(NodeTls::default());
        let answer = || {
            let get =
                Request::Get { key: "k".into(), revision: None, level: ReadLevel::Linearizable };
            let answer =
                node.serve_request(get, node.started_at, RequestOrigin::default()).now_or_never();
            let health = health(&node);
            (answer.expect("refused at once").unwrap_err().reason, health.role, health.cluster)
        };
        assert_eq!(answer(), (Reason::Forming, "forming", None));
        let cluster = ClusterId(7);
        node.set_cluster(cluster);
        assert_eq!(answer(), (Reason::Restoring, "starting", Some(cluster.to_string())));
    }
}
