//! Keeps the addresses of the members up to date. A node that was started with a new address tells
//! the cluster. If several members have new addresses and cannot find each other any more, each
//! sends a hello request ("who are you?") to every address it knows, including the addresses in
//! `--peers` and `--join`.
//!
//! The hello requests have a second use: they can show a node that it was removed from the cluster.
//! A node normally learns this from its log, but it may be removed before it receives any entries.
//! Each answer to a hello lists the members, so such a node notices that it is not listed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use hyper::{HeaderMap, Method};
use kv_client::ServerUrl;
use kv_client::tls::ClientTls;
use raft_core::bootstrap::address::canonical_address;
use raft_core::bootstrap::{NodeState, PeerSpec};
use raft_core::consensus::event::MembershipChange;
use raft_core::membership::Member;
use raft_core::transport::names;
use tokio::time::{Instant, sleep};

use crate::cluster::discovery;
use crate::node::{KvNode, RunningRaft};

/// How often this node announces its new address, or searches for members.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// After this long without a leader, this node starts to search for members.
const SEARCH_DELAY: Duration = Duration::from_secs(3);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the node stops. `configured_peers` holds the addresses from `--peers` and `--join`.
/// `new_address` is this node's address, if the other members do not know it yet.
pub async fn run(
    node: Arc<KvNode>,
    configured_peers: Vec<PeerSpec>,
    mut new_address: Option<String>,
) {
    let mut leader_seen_at = Instant::now();
    while !node.is_stopping() {
        node.raft().into_iter().for_each(keep_names_known);
        sleep(RETRY_INTERVAL).await;
        let Some(raft) = node.raft() else { return };
        let status = raft.handle.status();
        let has_leader = status.leader().is_some();
        if has_leader {
            leader_seen_at = Instant::now();
            raft.set_listed_as_member(true);
        } else if SEARCH_DELAY <= leader_seen_at.elapsed() {
            let listed_address =
                search_for_members(raft, &configured_peers, node.tls.between_nodes.as_deref())
                    .await;
            if listed_address
                .is_some_and(|it| canonical_address(&it) != canonical_address(&node.me.address))
            {
                new_address = Some(node.me.address.clone());
            }
        }
        if let Some(address) = &new_address {
            let member = status.core.membership.member(node.me.node_id);
            // The announcing ends when this node's membership shows the new address. A new member
            // cannot check that until it has received the log entry that adds it. For such a
            // member it is enough to know a leader: the leader has evidently reached it.
            if member.map_or(has_leader, |member| member.address == *address) {
                log::info!("the cluster has recorded this node's new address, {address}");
                new_address = None;
            } else {
                announce_address(&node, raft, &configured_peers, address).await;
            }
        }
    }
}

/// Looks up the names of other nodes before they are needed. A follower connects to the other
/// followers only for an election, which should not depend on the name server.
fn keep_names_known(raft: &RunningRaft) {
    for (_, member) in raft.handle.status().core.membership.members() {
        names::known(&member.address);
    }
    let Some(ownership) = raft.store.ownership() else { return };
    let urls = ownership.shard_map().members().iter().flat_map(|it| &it.urls);
    for url in urls.filter_map(|url| url.parse::<ServerUrl>().ok()) {
        names::known(url.authority());
    }
}

/// Asks the leader to record `address` for this node. Also tries the addresses in
/// `configured_peers`, in case the leader has a new address too.
async fn announce_address(
    node: &KvNode,
    raft: &RunningRaft,
    configured_peers: &[PeerSpec],
    address: &str,
) {
    let (status, id) = (raft.handle.status(), node.me.node_id);
    if status.is_leader() {
        let member = Member { name: node.me.name.clone(), address: address.to_owned() };
        let deadline = Some(std::time::Instant::now() + ANSWER_TIMEOUT);
        // If the change fails, `run` tries again.
        let change = MembershipChange::Update { id, member };
        let _ = raft.handle.change_membership(change, deadline).await;
        return;
    }
    let path = format!("/cluster/nodes/{:016x}", id.0);
    let body = serde_json::json!({ "address": address }).to_string();
    let members = status.core.membership.members().filter(|(other, _)| *other != id);
    let member_addresses = members.map(|(_, member)| &member.address);
    for member_address in configured_peers.iter().map(|spec| &spec.address).chain(member_addresses)
    {
        let body = body.clone().into();
        let (tls, headers) = (node.tls.between_nodes.as_deref(), HeaderMap::new());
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

/// Searches for members at the addresses in `configured_peers` and in the membership. If a member
/// is found at a new address, messages to it go there without waiting for a leader to record the
/// change. Returns the address at which the cluster lists this node.
async fn search_for_members(
    raft: &RunningRaft,
    configured_peers: &[PeerSpec],
    tls: Option<&ClientTls>,
) -> Option<String> {
    let status = raft.handle.status();
    let (own_id, membership) = (status.core.id, &status.core.membership);
    let member_addresses = membership.members().map(|(_, member)| member.address.clone());
    let configured_addresses = configured_peers.iter().map(|spec| spec.address.clone());
    let mut listed_address = None;
    let addresses: BTreeSet<String> = member_addresses.chain(configured_addresses).collect();
    let mut hellos =
        FuturesUnordered::from_iter(addresses.iter().map(|it| discovery::fetch_hello(it, tls)));
    while let Some(hello) = hellos.next().await {
        let Ok(hello) = hello else { continue };
        let id = hello.identity.node_id;
        if id == own_id || hello.state != (NodeState::Formed { cluster: raft.cluster }) {
            continue;
        }
        if let Some(own_identity) = hello.known_nodes.iter().find(|it| it.node_id == own_id) {
            listed_address = Some(own_identity.address.clone());
        }
        // An empty list proves nothing: the peer has not read its log yet.
        raft.set_listed_as_member(hello.known_nodes.is_empty() || listed_address.is_some());
        // Not the address that was dialled: while DNS is stale, that can be another member's name.
        raft.peers.set_address(id, hello.identity.address);
    }
    listed_address
}
