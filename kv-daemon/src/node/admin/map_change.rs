//! Changes the shard map at the request of an operator. [`MapChanger`] decides each step. The slots
//! (groups of keys) then move in the background ([`crate::node::tasks::import`]).

use std::ops::ControlFlow;

use carp::{ClusterName, Member, ShardMap};
use kv_api::failure::{Failure, Unready};
use kv_api::json::map_changes::{MapChanged, MapTaken};
use kv_service::admin::map_change::{MapChange, map_refused_failure};
use kv_service::admin::map_changer::{Changed, MapChanger, Requester};
use kv_service::call::readiness::Purpose;
use kv_service::sharding::steps::Input;
use raft_core::node::random_bits;

use super::map_steps::carry_out;
use super::{Admin, not_applied};
use crate::node::{KvNode, RunningRaft};
use crate::spawn;

/// The name that a cluster without `--cluster-name` gets when a second cluster is added.
const DEFAULT_CLUSTER_NAME: &str = "cluster-1";

/// The initial shard map, in which this cluster owns every slot. A cluster that has no map gets
/// this one just before a second cluster is added.
pub fn first_map(node: &KvNode, raft: &RunningRaft) -> Result<ShardMap, Failure> {
    let name = node.cluster_name().or_else(|| ClusterName::new(DEFAULT_CLUSTER_NAME));
    let own_member = Member::new(name.expect("the default name is valid"), node_urls(node, raft));
    ShardMap::new("kv", own_member).map_err(|error| map_refused_failure(error.to_string()))
}

/// The URLs of as many nodes of this cluster as a map can list.
pub fn node_urls(node: &KvNode, raft: &RunningRaft) -> Vec<String> {
    let status = raft.handle.status();
    let urls = status.core.membership.members().map(|(_, member)| node.tls.url(&member.address));
    urls.take(carp::shard_map::URLS_MAX).collect()
}

/// Makes a change, and tells all clusters. Returns once the coordinator has the new map.
pub async fn change_map(admin: Admin<'_>, intent: MapChange) -> Result<MapTaken, Failure> {
    let Admin { node, raft, deadline, .. } = admin;
    node.require_floor().map_err(not_applied)?;
    admin.confirm().await?;
    node.check_may_have_peers()?;
    node.require_original().map_err(not_applied)?;
    // Its own rights may be outdated. A token of the file does not depend on them.
    let must_wait =
        admin.arrival.client.depends_on_rights() || matches!(intent, MapChange::FollowNodes { .. });
    if must_wait && node.check_readiness(Purpose::Keys) == Err(Unready::RightsOfStore) {
        return Err(not_applied(Unready::RightsOfStore));
    }
    let store = raft.whole_view().map_err(Failure::from)?;
    let (cluster, map) = match store.ownership() {
        Some(ownership) => (ownership.cluster().clone(), ownership.shard_map().clone()),
        None => first_map(node, raft).map(|map| (map.coordinator().id.clone(), map))?,
    };
    let (access, clients_use_tls) = (node.client_access(), node.tls.is_used_by_clients);
    let user = admin.arrival.client.principal().clone();
    let deadlines = node.deadlines();
    let requester = Requester {
        cluster: cluster.clone(),
        user,
        cluster_id: raft.cluster.0,
        access,
        encrypts: node.encrypts(),
        clients_use_tls,
        deadlines,
    };
    let deadline = raft.handle.time_of(deadline);
    let mut changer = MapChanger::new(intent, requester, (&store, map), deadline, random_bits());
    drop(store);
    let mut input = Input::Done;
    let Changed { map, is_new, dropped_keys } = loop {
        let (now, store) = (raft.handle.now(), raft.store.view());
        let stepped = spawn::blocking(move || (changer.step(now, &store, input), changer)).await;
        let step;
        (step, changer) = stepped.map_err(|error| map_refused_failure(error.to_string()))?;
        match step {
            ControlFlow::Continue(step) => input = carry_out(node, &cluster, step).await,
            ControlFlow::Break(result) => break result?,
        }
    };
    let map =
        MapChanged { changed: is_new, epoch: map.epoch().0, slots_left: Some(map.slots_to_move()) };
    Ok(MapTaken { map, dropped_keys: Some(dropped_keys) })
}
