//! Waits until a cluster, or a sharded store, has come to rest.
//!
//! After a start, a fault or a change, a node may rightly answer late or refuse for a while. A test
//! settles first, and then makes its call once. It cannot settle while another thread writes.

use kv_service::store::level::MEMBER_ID_LEVEL;
use serde_json::Value;

use super::cluster::Cluster;
use super::http::{Request, send_once};
use super::poll;
use super::sharded_clusters::{ShardedClusters, has_member_ids};

/// What the nodes of a cluster at rest agree on.
#[derive(Debug, PartialEq)]
struct View {
    leader: Option<String>,
    commit_index: u64,
    applied_index: u64,
    /// The name and address of each member, and whether it votes.
    members: Vec<[Value; 3]>,
    map: Option<MapView>,
}

/// What the nodes of a sharded store at rest agree on.
#[derive(Debug, PartialEq)]
struct MapView {
    epoch: u64,
    store_id: String,
    /// The URLs of all members.
    urls: Vec<String>,
    /// Whether it has the id of each member.
    has_ids: bool,
}

impl Cluster {
    /// Waits until the running nodes are healthy, have applied all that is committed, and agree on
    /// the leader, the members and the shard map. Returns the index of the leader.
    pub fn settle(&mut self) -> usize {
        self.wait_leader();
        let mut views = Vec::new();
        let leader = poll(|| {
            views = self.running().into_iter().map(|i| self.view(i)).collect::<Option<_>>()?;
            let first = views.first()?;
            let leader = self.index_of(first.leader.as_deref()?);
            let is_at_rest = first.applied_index == first.commit_index
                && self.running().contains(&leader)
                && views.iter().all(|view| view == first);
            is_at_rest.then_some(leader)
        });
        leader.unwrap_or_else(|| panic!("timed out waiting until the nodes agree: {views:#?}"))
    }

    fn view(&self, i: usize) -> Option<View> {
        let port = self.ports()[i];
        let members = send_once(port, &Request::get("/cluster/nodes")).ok()?;
        let members = members.json();
        let member = |it: &Value| ["id", "address", "voter"].map(|field| it[field].clone());
        let health = self.health(i).filter(|health| health.http_status == 200)?;
        Some(View {
            leader: health.leader,
            commit_index: health.commit_index,
            applied_index: health.applied_index,
            members: members.as_array()?.iter().map(member).collect(),
            map: map_view(port),
        })
    }

    fn running_ports(&self) -> Vec<u16> {
        self.running().into_iter().map(|i| self.ports()[i]).collect()
    }
}

impl ShardedClusters {
    /// Settles each running cluster, and waits until the running nodes of all members of the newest
    /// map have that map and the id of the store. The map has the ids of the members, if it can get them.
    /// Slots that are to move have not necessarily moved.
    pub fn settle(&mut self) {
        for cluster in self.clusters.iter_mut().filter(|cluster| !cluster.running().is_empty()) {
            cluster.settle();
        }
        let ports: Vec<u16> = self.clusters.iter().flat_map(Cluster::running_ports).collect();
        let mut views = Vec::new();
        let agreement = poll(|| {
            views = ports.iter().map(|port| (*port, map_view(*port))).collect();
            let maps = views.iter().filter_map(|(_, map)| map.as_ref());
            let Some(newest) = maps.max_by_key(|map| map.epoch) else { return Some(()) };
            let is_member =
                |port: u16| newest.urls.iter().any(|url| url.ends_with(&format!(":{port}")));
            let mut members = views.iter().filter(|(port, _)| is_member(*port));
            let is_agreed = members.all(|(_, map)| map.as_ref() == Some(newest));
            let can_take_ids = |url: &String| {
                let port = ports.iter().find(|port| url.ends_with(&format!(":{port}")));
                let status =
                    port.and_then(|it| send_once(*it, &Request::get("/cluster/status")).ok());
                status.is_some_and(|it| Some(MEMBER_ID_LEVEL.into()) <= it.json()["level"].as_u64())
            };
            let awaits_ids = !newest.has_ids && newest.urls.iter().all(can_take_ids);
            (is_agreed && !newest.store_id.is_empty() && !awaits_ids).then_some(())
        });
        agreement.unwrap_or_else(|| panic!("timed out waiting until the maps agree: {views:#?}"));
    }
}

/// `None` if the node shows no shard map.
fn map_view(port: u16) -> Option<MapView> {
    let response = send_once(port, &Request::get("/carp")).ok()?;
    let map = carp::ShardMap::from_json(&response.body).ok()?;
    Some(MapView {
        epoch: map.epoch().0,
        store_id: response.header("kv-store-id").to_owned(),
        urls: map.members().iter().flat_map(|member| member.urls.clone()).collect(),
        has_ids: has_member_ids(&map),
    })
}
