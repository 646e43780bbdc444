//! Lets a node that runs alone join another cluster. `run` then stops the node, checks again, and
//! starts a new one.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kv_api::json::members::{JoinRequest, Joining};
use kv_service::admin::join::{check_nothing_to_lose, choose_target};
use kv_service::admin::members::parse_address;
use kv_service::admin::{AdminError, Refusal, to_sentence};
use kv_service::store::Store;
use kv_service::store::rights::with_rights;
use raft_core::cluster::Restraint;
use raft_core::internal::bootstrap::{Hello, NodeState};
use raft_core::membership::MEMBERS_MAX;

use super::key_check::KeyCheck;
use crate::node::access::Role;
use crate::node::access::client::Client;
use crate::node::ticks::next_tick;
use crate::node::{JoinOrder, KvNode, RunningRaft};
use crate::transport::discovery::fetch_hello;

const FLAG_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// On success, the node takes no more requests.
pub async fn begin(
    node: &KvNode,
    client: &Client,
    request: JoinRequest,
    deadline: Instant,
) -> Result<Joining, AdminError> {
    let refuse = |why: String| Refusal::CannotJoin.because(to_sentence(&why));
    let members = request.addresses.iter().map(|it| parse_address("addresses", it));
    let members = members.collect::<Result<Vec<_>, _>>()?;
    if !(1..=MEMBERS_MAX).contains(&members.len()) {
        return Err(Refusal::Invalid.because(format!("Give 1 to {MEMBERS_MAX} `addresses`.")));
    }
    // Not `require_serving`: this is how a fenced node returns to its cluster.
    let raft = node.wait_for_raft(deadline).await.map_err(AdminError::not_applied)?;
    if raft.handle.status().core.membership.members().count() == 1 {
        // The store may still be loading.
        let read = raft.handle.read_with_deadline(Some(deadline), |_| ());
        read.await.map_err(|why| refuse(why.to_string()))?;
    }
    check(node).map_err(refuse)?;
    let tls = node.tls.between_nodes.as_deref();
    let deadlines = node.deadlines_until(deadline);
    let hellos = join_all(members.iter().map(|it| fetch_hello(&it.address, tls, deadlines))).await;
    let answers = Vec::from_iter(members.into_iter().zip(hellos));
    let (cluster, members) = choose_target(&node.me, answers.iter().cloned()).map_err(refuse)?;
    let key_check = KeyCheck::default();
    for (member, hello) in &answers {
        if let Ok(hello @ Hello { state: NodeState::Formed { .. }, .. }) = hello {
            key_check.check(node, &member.address, hello).await.map_err(refuse)?;
        }
    }
    node.check_role(client, Role::Admin).map_err(super::not_applied)?;
    let not_now = || refuse("this node is stopping, or its program cannot restart it".to_owned());
    let orders = node.join_orders.get().ok_or_else(not_now)?;
    let order = JoinOrder { members, wants_to_vote: request.voter, is_from_flag: false };
    orders.try_send(order).map_err(|_| not_now())?;
    node.refuse_new_requests();
    Ok(Joining { cluster: cluster.to_string() })
}

/// Carries out `--join` at the only member of a cluster, once another cluster answers there. Returns only if the node
/// must not join, with the reason.
pub async fn follow_flag(node: &KvNode) -> String {
    let (_, settings) = node.driver().address_and_settings();
    while !settings.join.is_empty() && !node.is_stopping() {
        let raft = node.raft().filter(|_| node.is_restrained());
        if let Some(raft) = raft.filter(|it| it.has_caught_up(&it.status()))
            && let Some(Restraint::MeantToJoin { cluster, address, has_data }) =
                node.review_rivals(raft)
            && let Some(orders) = node.join_orders.get()
        {
            if let Some(data) = data_since_founding(node, raft) {
                return format!(
                    "--join leads to cluster {cluster} at {address}{}, but this node is a cluster of its own, with \
                     {data}. To keep this cluster, start the node without --join, and let the others join it. To \
                     give it up instead: {}. Then move the data directory away, and start again",
                    if has_data == Some(false) { ", which has no keys" } else { "" },
                    node.how_to_save_keys(&address)
                );
            }
            let (members, wants_to_vote) = (settings.join.clone(), settings.wants_to_vote);
            if orders.try_send(JoinOrder { members, wants_to_vote, is_from_flag: true }).is_ok() {
                node.refuse_new_requests();
            }
        }
        next_tick(FLAG_CHECK_INTERVAL).await;
    }
    std::future::pending().await
}

/// What the node's cluster has, or once had. Only the operator can know that it is not needed.
fn data_since_founding(node: &KvNode, raft: &RunningRaft) -> Option<&'static str> {
    if Store::default().revision() < raft.revision() {
        Some("keys or their history")
    } else if with_rights(&raft.store, |it| it.version() != 0) {
        Some("users, roles or quotas")
    } else {
        check(node).is_err().then_some("leases or a shard map")
    }
}

/// Fails if the node has anything to lose.
pub fn check(node: &KvNode) -> Result<(), String> {
    let raft = node.raft().ok_or("this node has not started")?;
    let store = raft.whole_view().map_err(|_| "this node is restoring a snapshot")?;
    if node.has_rights_on() {
        return Err(
            "this node has turned rights on, and would lose them: run kv auth disable first"
                .to_owned(),
        );
    }
    check_nothing_to_lose(&raft.handle.status().core.membership, &store)
}
