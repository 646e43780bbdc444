//! Looks where this cluster's URLs in the shard map lead, and on the leader changes them after the
//! nodes have changed. `kv_service::sharding::own_urls` draws the conclusions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use carp::{Epoch, Member};
use futures_util::future::join_all;
use kv_client::ServerUrl;
use kv_service::call::ForwardResult;
use kv_service::request::{Answer, Failure, Reason};
use kv_service::sharding::own_urls::{Standing, Target, after_change};
use kv_service::sharding::{ShardAnswer, ShardRequest};

use crate::admin::map_change::{MapChange, change_map, fetch_newest_map};
use crate::cluster::discovery::fetch_hello;
use crate::node::{KvNode, RunningRaft};
use crate::sharding::identity::COPY_ADVICE;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often the URLs are tried again while something is left to find out or to change.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// `first_addresses` are those of the nodes when this process started.
pub async fn run(node: Arc<KvNode>, first_addresses: BTreeSet<String>) {
    let Some(raft) = node.raft() else { return };
    let _ = node.sharding.subscribe_to_epochs().wait_for(|epoch| 0 < *epoch).await;
    let identity = &node.sharding.identity;
    let (mut followed_addresses, mut last_seen, mut retry_at) = (first_addresses, None, None);
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    while !node.is_stopping() {
        tick.tick().await;
        let Some(ownership) = raft.store.ownership() else { continue };
        let own = ownership.shard_map().member(ownership.cluster()).cloned();
        let own = own.unwrap_or_else(|| Member::new(ownership.cluster().clone(), Vec::new()));
        let (addresses, is_leader) = (node_addresses(raft), raft.handle.status().is_leader());
        let seen = last_seen.replace((own.urls.clone(), addresses.clone(), is_leader));
        if seen == last_seen && retry_at.is_none_or(|at| Instant::now() < at) {
            continue;
        }
        let may_be_restored = identity.may_be_restored(&raft.store);
        let mut before = identity.standing();
        // The map of a backup may list addresses that the original has left since.
        let is_in_doubt = may_be_restored && before != Standing::Original;
        let listed = match is_in_doubt && ownership.is_member() {
            true => fetch_newest_map(&node, ownership.shard_map().clone())
                .await
                .member(&own.id)
                .cloned(),
            false => Some(own.clone()),
        };
        let targets = match &listed {
            Some(listed) => find_targets(&node, raft, listed).await,
            None => vec![Target::Nothing],
        };
        // An operator has attached this cluster meanwhile.
        if identity.standing() != before {
            retry_at = Some(Instant::now());
            continue;
        }
        if seen.is_some_and(|(urls, ..)| urls != own.urls) {
            before = before.with_new_urls(&targets);
        }
        let standing = before.after(&targets, may_be_restored);
        identity.set_standing(standing);
        if standing != before && standing != Standing::Original {
            let urls = listed.map(|it| it.urls).unwrap_or_default();
            log::warn!("the shard map has {} at {urls:?}. {COPY_ADVICE}", own.id);
        }
        let mut is_settled = own.urls.is_empty() || targets.contains(&Target::Node);
        let can_follow = is_leader && standing == Standing::Original && !own.urls.is_empty();
        if can_follow && addresses != followed_addresses {
            let deadline = Instant::now() + CHANGE_TIMEOUT;
            match change_map(&node, raft, MapChange::FollowNodes, deadline).await {
                Ok(_) => followed_addresses = addresses,
                Err(Failure { reason, .. }) => {
                    log::warn!("the shard map does not list the new nodes yet: {reason:?}");
                    is_settled = false;
                }
            }
        }
        retry_at = (!is_settled).then(|| Instant::now() + RETRY_INTERVAL);
    }
}

/// The URLs that `own`, this cluster's entry in a map, should have. `targets` are those of its
/// present URLs.
pub fn wanted_urls(
    node: &KvNode,
    raft: &RunningRaft,
    own: &Member,
    targets: Vec<Target>,
) -> Vec<String> {
    let is_unlisted = |address: &String| !own.urls.iter().any(|url| names(url, address));
    let unlisted = node_addresses(raft).into_iter().filter(is_unlisted);
    let listed = Vec::from_iter(own.urls.iter().cloned().zip(targets));
    after_change(&listed, unlisted.map(|address| node.tls.url(&address)).collect())
}

/// Where each URL of `own` leads.
pub async fn find_targets(node: &KvNode, raft: &RunningRaft, own: &Member) -> Vec<Target> {
    join_all(Vec::from_iter(own.urls.iter().map(|url| find_target(node, raft, own, url)))).await
}

async fn find_target(node: &KvNode, raft: &RunningRaft, own: &Member, url: &String) -> Target {
    if node_addresses(raft).iter().any(|address| names(url, address)) {
        return Target::Node;
    }
    let request = ShardRequest::Report { known_epoch: Epoch(u64::MAX) }.into();
    let (urls, deadline) = (std::slice::from_ref(url), Instant::now() + PROBE_TIMEOUT);
    let remote = &node.sharding.remote_clusters;
    let answer = remote.forward(&own.id, urls, &request, deadline, deadline, 1).await;
    let is_this_cluster = answer.raft_cluster == Some(raft.cluster.0);
    match answer.result {
        ForwardResult::Answered(Ok(Answer::Shard(ShardAnswer::Report(Some(report)))))
            if report.cluster == own.id && (!is_this_cluster || is_twin(node, url).await) =>
        {
            Target::Rival
        }
        _ if node.sharding.identity.addresses().any(|address| names(url, &address)) => {
            Target::FormerNode
        }
        // A load balancer may have chosen the removed node, so the URL stays.
        ForwardResult::Answered(Err(Failure { reason: Reason::Removed { .. }, .. })) => {
            Target::Nothing
        }
        _ if is_this_cluster => Target::Alias,
        ForwardResult::Answered(Err(_)) if answer.raft_cluster.is_some() => Target::Stranger,
        _ => Target::Nothing,
    }
}

/// Whether the process at `url` is another one that runs on a copy of this node's directory.
async fn is_twin(node: &KvNode, url: &str) -> bool {
    let Ok(url) = url.parse::<ServerUrl>() else { return false };
    let hello = fetch_hello(url.authority(), node.tls.between_nodes.as_deref()).await;
    hello.is_ok_and(|it| {
        it.identity.node_id == node.me.node_id && it.identity.address != node.me.address
    })
}

fn node_addresses(raft: &RunningRaft) -> BTreeSet<String> {
    let status = raft.handle.status();
    status.core.membership.members().map(|(_, member)| member.address.clone()).collect()
}

/// Whether a URL has the address of a node.
fn names(url: &str, address: &str) -> bool {
    let normalize = |it: &str| it.to_ascii_lowercase().replace("localhost:", "127.0.0.1:");
    url.parse::<ServerUrl>().is_ok_and(|url| normalize(url.authority()) == normalize(address))
}
