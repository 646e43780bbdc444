//! Before this cluster installs its first shard map (which assigns keys to clusters), this module
//! asks the other clusters whether they would accept that map. For example, cluster A refuses its
//! first map if A stores keys that the map assigns to cluster B. If the other clusters used the map
//! anyway, clients would look for those keys in B and not find them.

use std::time::Duration;

use bytes::Bytes;
use carp::{ClusterName, Member, ShardMap};
use futures_util::future::join_all;
use hyper::Method;
use kv_api::headers::CLUSTER;
use kv_api::json::problem::ProblemJson;
use kv_client::internal::pool::HttpRequest;
use kv_service::rights::Principal;

use super::remote::RemoteClusters;

/// Asks every cluster in the map except `own_cluster` whether it would accept the map. The error
/// message names each cluster that refuses. A cluster that does not answer is skipped: that cluster
/// checks the map later, when the map reaches it. `timeout` is for each node, which may have to scan all its keys.
pub async fn check_with_other_clusters(
    remote: &RemoteClusters,
    own_cluster: &ClusterName,
    map: &ShardMap,
    timeout: impl Fn(&Member) -> Duration,
) -> Result<(), String> {
    let mut call = HttpRequest::new(Method::PUT, "/carp?dry_run");
    call.body = Bytes::from(map.to_json());
    let others = map.members().iter().filter(|member| member.id != *own_cluster);
    let checks = others.map(|other| async {
        // Clusters share no users before their first map.
        let call = (&Principal::Trusted, &call);
        let answer = remote.send_to_any_node(&other.id, &other.urls, call, timeout(other)).await;
        match answer {
            Some(reply) if reply.status.is_success() => match reply.header(&CLUSTER) {
                Some(name) if name == other.id.as_str() => Ok(()),
                Some(name) => {
                    Err(format!("The URLs of cluster {} belong to cluster {name}.", other.id))
                }
                None => Err(format!(
                    "The URLs of cluster {} belong to a server that reports no cluster name.",
                    other.id
                )),
            },
            Some(reply) => {
                let detail = ProblemJson::parse(&reply.body).detail;
                let why = if detail.is_empty() { "it gave no reason." } else { &detail };
                Err(format!("Cluster {} refuses this map: {why}", other.id))
            }
            None => Ok(()),
        }
    });
    let refusals: Vec<String> =
        join_all(checks).await.into_iter().filter_map(Result::err).collect();
    match refusals.is_empty() {
        true => Ok(()),
        false => Err(format!("{} Nothing was changed.", refusals.join(" "))),
    }
}
