//! Looks where this cluster's URLs in the shard map lead. `kv_service::sharding::own_urls` draws
//! the conclusions.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use carp::{Epoch, Member};
use futures_util::future::join_all;
use kv_client::ServerUrl;
use kv_service::call::ForwardResult;
use kv_service::internal::rights::Principal;
use kv_service::internal::serving::Sight;
use kv_service::internal::sharding::Location;
use kv_service::request::{Answer, Failure, Reason};
use kv_service::sharding::own_urls::Target;
use kv_service::sharding::{ShardAnswer, ShardRequest};

use crate::cluster::discovery::fetch_hello;
use crate::node::clusters::fetch_raft_cluster_id;
use crate::node::{KvNode, RunningRaft};
use crate::sharding::remote::RemoteAnswer;

/// How long a probe waits. A client's request may be waiting for it.
pub fn probe_timeout(node: &KvNode) -> Duration {
    node.deadlines_for_client().work
}

/// Where the URLs of `own`, this cluster's entry in a map, lead, and which nodes they leave out.
pub async fn locate(node: &KvNode, raft: &RunningRaft, own: &Member) -> Location {
    let is_unlisted = |address: &String| !own.urls.iter().any(|url| names(url, address));
    let unlisted = node_addresses(raft).into_iter().filter(is_unlisted);
    let unlisted_nodes = unlisted.map(|address| node.tls.url(&address)).collect();
    Location { unlisted_nodes, targets: find_targets(node, raft, own).await }
}

/// Where each URL of `own` leads.
pub async fn find_targets(node: &KvNode, raft: &RunningRaft, own: &Member) -> Vec<Target> {
    join_all(Vec::from_iter(own.urls.iter().map(|url| find_target(node, raft, own, url)))).await
}

/// The same, but if no URL names this node, the others' addresses are tried too: a replacement may have got them.
pub async fn look_at(node: &KvNode, raft: &RunningRaft, own: &Member) -> Sight {
    let is_listed = |address: &String| own.urls.iter().any(|url| names(url, address));
    let names_this_node = is_listed(&node.me.address);
    let targets = own.urls.iter().map(|url| async move {
        match find_target(node, raft, own, url).await {
            Target::Node if !names_this_node && is_restored_there(node, raft, own, url).await => {
                Target::Rival
            }
            target => target,
        }
    });
    let targets = join_all(Vec::from_iter(targets)).await;
    let has_other_log = targets.contains(&Target::Rival)
        && fetch_raft_cluster_id(node, own).await.is_some_and(|it| it != raft.cluster);
    Sight {
        targets,
        names_this_node,
        names_a_node: node_addresses(raft).iter().any(is_listed),
        has_other_log,
    }
}

async fn find_target(node: &KvNode, raft: &RunningRaft, own: &Member, url: &String) -> Target {
    if node_addresses(raft).iter().any(|address| names(url, address)) {
        return Target::Node;
    }
    let answer = probe(node, own, url).await;
    let is_this_cluster = answer.raft_cluster == Some(raft.cluster.0);
    match answer.result {
        ForwardResult::Answered(Ok(Answer::Shard(ShardAnswer::Report(Some(report)))))
            if report.cluster == own.id && (!is_this_cluster || is_twin(node, url).await) =>
        {
            Target::Rival
        }
        _ if node.sharding.serving.with(|it| it.known_addresses().any(|it| names(url, it))) => {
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

/// The calls of this cluster may keep its replacement from serving, so a refusal counts too. A wiped node has no store.
async fn is_restored_there(node: &KvNode, raft: &RunningRaft, own: &Member, url: &String) -> bool {
    let answer = probe(node, own, url).await;
    answer.raft_cluster.is_some_and(|it| it != raft.cluster.0)
        && answer.store_id.is_some_and(|it| Some(it) == raft.store_id())
}

async fn probe(node: &KvNode, own: &Member, url: &String) -> RemoteAnswer {
    let request = ShardRequest::Report { known_epoch: Epoch(u64::MAX) }.into();
    let (urls, deadline) = (std::slice::from_ref(url), Instant::now() + probe_timeout(node));
    let remote = &node.sharding.remote_clusters;
    remote.forward(&own.id, urls, (&Principal::Trusted, &request), deadline, deadline, 1).await
}

/// Whether the process at `url` is another one that runs on a copy of this node's directory.
async fn is_twin(node: &KvNode, url: &str) -> bool {
    let Ok(url) = url.parse::<ServerUrl>() else { return false };
    let tls = node.tls.between_nodes.as_deref();
    let hello = fetch_hello(url.authority(), tls, node.deadlines_for_client()).await;
    hello.is_ok_and(|it| {
        it.identity.node_id == node.me.node_id && it.identity.address != node.me.address
    })
}

pub fn node_addresses(raft: &RunningRaft) -> BTreeSet<String> {
    let status = raft.handle.status();
    status.core.membership.members().map(|(_, member)| member.address.clone()).collect()
}

/// Whether a URL has the address of a node.
pub fn names(url: &str, address: &str) -> bool {
    let normalize = |it: &str| it.to_ascii_lowercase().replace("localhost:", "127.0.0.1:");
    url.parse::<ServerUrl>().is_ok_and(|url| normalize(url.authority()) == normalize(address))
}
