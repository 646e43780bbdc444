//! Asks the other clusters whether they would accept a new shard map, before it is installed here.
//! A cluster refuses a map that takes away slots (hash buckets of keys) that still hold keys. If
//! the remaining clusters used that map anyway, the operator would believe that the slots have
//! moved.

use std::time::Duration;

use bytes::Bytes;
use carp::{MemberId, ShardMap};
use futures_util::future::join_all;
use hyper::Method;
use serde_json::Value;

use super::remote::RemoteClusters;
use kv_client::headers::CLUSTER;
use kv_client::pool::Call;

/// How long a node of another cluster may take to answer. That node may have to scan all its keys.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks every other cluster that is a member of the new map. `current` is the map that this
/// cluster, `me`, uses now. The error message names each cluster that refuses the map, or that
/// would lose slots but does not answer. Clusters that lose nothing may be down: they fetch the map
/// later.
pub async fn check(
    remote: &RemoteClusters,
    me: &MemberId,
    current: Option<&ShardMap>,
    map: &ShardMap,
) -> Result<(), String> {
    let mut call = Call::new(Method::PUT, "/carp?dry_run");
    call.body = Bytes::from(map.to_json());
    let changes = current.map_or(Vec::new(), |current| current.diff(map));
    let others = map.members().iter().filter(|member| member.id != *me);
    let asks = others.map(|other| async {
        let answer = remote.fetch(&other.id, &other.urls, &call, ANSWER_TIMEOUT).await;
        let slots = changes.iter().filter(|change| *change.from == other.id).count();
        match answer {
            Ok(reply) if reply.status.is_success() => match reply.header(&CLUSTER) {
                Some(name) if name == other.id.as_str() => Ok(()),
                Some(name) => {
                    Err(format!("The URLs of cluster {} belong to cluster {name}.", other.id))
                }
                None => Err(format!(
                    "The URLs of cluster {} belong to a server that names no cluster.",
                    other.id
                )),
            },
            Ok(reply) => {
                let problem: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
                let why = problem["detail"].as_str().unwrap_or("it gave no reason.");
                Err(format!("Cluster {} refuses this map: {why}", other.id))
            }
            Err(_) if slots == 0 => Ok(()),
            Err(why) => Err(format!(
                "Cluster {} would lose {slots} slots, but does not say whether they hold keys: \
                 {why}.",
                other.id
            )),
        }
    });
    let refusals: Vec<String> = join_all(asks).await.into_iter().filter_map(Result::err).collect();
    match refusals.is_empty() {
        true => Ok(()),
        false => Err(format!("{} Nothing was changed.", refusals.join(" "))),
    }
}
