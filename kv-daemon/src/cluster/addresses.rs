//! Keeps the addresses of the members up to date. A node that was started with a new address tells
//! the cluster. If several members have moved and do not find each other any more, each sends a
//! hello request ("who are you?") to every address it knows, including the addresses in `--peers`
//! and `--join`. The answers also list the members. From them, a node can learn that it was removed
//! before it received any log entries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hyper::{HeaderMap, Method};
use kv_client::tls::ClientTls;
use raft_core::bootstrap::address::canonical;
use raft_core::bootstrap::{NodeState, PeerSpec};
use raft_core::consensus::event::MembershipChange;
use raft_core::membership::Member;
use tokio::time::{Instant, sleep};

use super::discovery;
use crate::node::{KvNode, Serving};

/// How often this node announces its new address, or searches for members.
const INTERVAL: Duration = Duration::from_secs(1);
/// After this long without a leader, this node starts to search for members.
const SEARCH_DELAY: Duration = Duration::from_secs(3);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the node stops. `known` holds the addresses from `--peers` and `--join`.
/// `new_address` is this node's address, if the other members do not know it yet.
pub async fn run(node: Arc<KvNode>, known: Vec<PeerSpec>, mut new_address: Option<String>) {
    let mut leader_seen_at = Instant::now();
    while !node.is_stopping() {
        sleep(INTERVAL).await;
        let Some(serving) = node.serving() else { return };
        let status = serving.handle.status();
        let has_leader = status.leader().is_some();
        if has_leader {
            leader_seen_at = Instant::now();
            serving.set_listed_as_member(true);
        } else if SEARCH_DELAY <= leader_seen_at.elapsed() {
            let listed_address = search(serving, &known, node.tls.nodes.as_deref()).await;
            if listed_address.is_some_and(|it| canonical(&it) != canonical(&node.me.address)) {
                new_address = Some(node.me.address.clone());
            }
        }
        if let Some(address) = &new_address {
            let member = status.core.membership.member(node.me.node_id);
            // A new member may not have received the log entry that adds it yet, so it may be
            // missing from its own membership. Such a member stops announcing its address as soon
            // as it knows a leader.
            if member.map_or(has_leader, |member| member.address == *address) {
                log::info!("the cluster has recorded this node's new address, {address}");
                new_address = None;
            } else {
                announce(&node, serving, &known, address).await;
            }
        }
    }
}

/// Asks the leader to record `address` for this node. Also tries the `known` addresses, in case the
/// leader has moved too.
async fn announce(node: &KvNode, serving: &Serving, known: &[PeerSpec], address: &str) {
    let (status, id) = (serving.handle.status(), node.me.node_id);
    if status.is_leader() {
        let member = Member { name: node.me.name.clone(), address: address.to_owned() };
        let deadline = Some(std::time::Instant::now() + ANSWER_TIMEOUT);
        // If the change fails, `run` tries again.
        let change = MembershipChange::Update { id, member };
        let _ = serving.handle.change_membership(change, deadline).await;
        return;
    }
    let path = format!("/cluster/nodes/{:016x}", id.0);
    let body = serde_json::json!({ "address": address }).to_string();
    let members = status.core.membership.members().filter(|(other, _)| *other != id);
    let members = members.map(|(_, member)| &member.address);
    for member_address in known.iter().map(|spec| &spec.address).chain(members) {
        let body = body.clone().into();
        let (tls, headers) = (node.tls.nodes.as_deref(), HeaderMap::new());
        let answer = discovery::send_request(
            member_address,
            tls,
            Method::PATCH,
            &path,
            body,
            headers,
            ANSWER_TIMEOUT,
        );
        let answer = answer.await;
        if answer.is_ok_and(|answer| answer.status.is_success()) {
            return;
        }
    }
}

/// Searches for members at the known addresses, and at the addresses in the membership. If a member
/// is found at a new address, messages to it go there without waiting for a leader to record the
/// change. Returns the address at which the cluster lists this node.
async fn search(serving: &Serving, known: &[PeerSpec], tls: Option<&ClientTls>) -> Option<String> {
    let status = serving.handle.status();
    let (me, membership) = (status.core.id, &status.core.membership);
    let members = membership.members().map(|(_, member)| member.address.clone());
    let known = known.iter().map(|spec| spec.address.clone());
    let mut listed_address = None;
    for address in members.chain(known).collect::<BTreeSet<String>>() {
        let Ok(hello) = discovery::hello(&address, tls).await else { continue };
        let id = hello.identity.node_id;
        if id == me || hello.state != (NodeState::Formed { cluster: serving.cluster }) {
            continue;
        }
        if let Some(listed) = hello.known_nodes.iter().find(|it| it.node_id == me) {
            listed_address = Some(listed.address.clone());
        }
        serving.set_listed_as_member(hello.known_nodes.is_empty() || listed_address.is_some());
        if membership.member(id).is_some_and(|member| member.address != address) {
            serving.peers.set_address(id, address);
        }
    }
    listed_address
}
