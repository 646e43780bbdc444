//! Changes the shard map, and reports the progress of moving slots (groups of keys) between
//! clusters. A member of the map is a whole cluster. Any node of any member accepts these requests;
//! the servers decide whether a change is possible.

use bytes::Bytes;
use carp::{Change, ClusterName, Member, MemberState, ShardMap};
use hyper::Method;
use kv_api::json::blocking_leases::BlockingLeases;
use kv_api::json::map_changes::{
    AddClusterRequest, AdoptMapRequest, AttachRequest, ClusterWeight, LimitRequest, MapAttached,
    MapTaken, MoveTagRequest, PlanRequest, UpdateClusterRequest,
};
use kv_api::json::shard_map::{MovesProgress, PlannedChange};
use kv_api::json::status::ClusterStatus;
use kv_api::url::{ServerUrl, map_member_path};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::classify::RequestKind;
use crate::error::Error;
use crate::history::target_of;
use crate::keys::parse_json;
use crate::pool::HttpRequest;
use crate::{Client, KeyRange};

/// A change to the live shard map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MapChange {
    /// Adds, drains or removes a member, or changes its weight. A new member must be an empty
    /// cluster that is running.
    Members(Change),
    /// Removes a member that is lost for good. **Its keys are lost**: the other members take over
    /// its slots, but the slots are empty. The change is refused if the member still answers.
    Forget(ClusterName),
    /// Suspends the copying of slots.
    Pause,
    /// Continues the copying of slots.
    Resume,
    /// Cancels the planned moves: each slot stays with its current owner.
    Cancel,
    /// Sets how many bytes per second each cluster is allowed to send while it copies slots; 0 for
    /// no limit.
    LimitCopyRate(u64),
}

/// A cluster's answer to a request that installs or changes the shard map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct InstalledMap {
    /// The epoch (version) of the map that the cluster uses now.
    pub epoch: u64,
    /// Whether the map has changed; false if the cluster was already using this map.
    pub changed: bool,
}

/// Sends the request to `server`, whose cluster has to be a member afterwards.
pub async fn attach(
    client: &Client,
    server: &ServerUrl,
    body: &AttachRequest,
) -> Result<MapAttached, Error> {
    let request = json_request(Method::POST, "/carp/attach", body);
    parse_json(&client.write_to_server(server, request).await?)
}

/// Lets the cluster of `server` adopt another map.
pub async fn take_map(
    client: &Client,
    server: &ServerUrl,
    adoption: &AdoptMapRequest,
) -> Result<MapTaken, Error> {
    let request = json_request(Method::POST, "/carp/adopt", adoption);
    parse_json(&client.write_to_server(server, request).await?)
}

impl Client {
    /// Moves the slot of a tag to the cluster `to`, where later changes of the map leave it. Returns once the
    /// new map is committed.
    ///
    /// # Errors
    /// As [`Client::set_shard_map`].
    pub async fn move_tag(&self, tag: &str, to: &ClusterName) -> Result<InstalledMap, Error> {
        let body = MoveTagRequest { tag: tag.to_owned(), to: to.clone() };
        let request = json_request(Method::POST, "/carp/moves", &body);
        parse_json(&self.request(None, RequestKind::Write, request).await?)
    }

    /// A dry run: returns the slot moves that `change` would cause, without making the change.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if the change is not possible.
    pub async fn plan_change(&self, change: &Change) -> Result<PlannedChange, Error> {
        Ok(plan_with_map(self, change).await?.0)
    }

    /// Changes the shard map. Returns once the new map is committed; the slots move afterwards (see
    /// [`Client::moves`]).
    ///
    /// # Errors
    /// As [`Client::set_shard_map`].
    pub async fn change_shard_map(&self, change: &MapChange) -> Result<InstalledMap, Error> {
        let member_path = |id: &ClusterName| map_member_path(id.as_str());
        let request = match change {
            MapChange::Members(Change::Add(member)) => {
                json_request(Method::POST, "/carp/members", &member_json(member))
            }
            MapChange::Members(Change::Drain(id)) => {
                let body =
                    UpdateClusterRequest { weight: None, state: Some(MemberState::Draining) };
                json_request(Method::PATCH, &member_path(id), &body)
            }
            MapChange::Members(Change::Weight(id, weight)) => {
                let body = UpdateClusterRequest { weight: Some(*weight), state: None };
                json_request(Method::PATCH, &member_path(id), &body)
            }
            MapChange::Members(Change::Remove(id)) => {
                HttpRequest::new(Method::DELETE, member_path(id))
            }
            MapChange::Forget(id) => return self.forget_clusters(std::slice::from_ref(id)).await,
            MapChange::Pause => HttpRequest::new(Method::POST, "/carp/moves/pause"),
            MapChange::Resume => HttpRequest::new(Method::POST, "/carp/moves/resume"),
            MapChange::Cancel => HttpRequest::new(Method::POST, "/carp/moves/cancel"),
            &MapChange::LimitCopyRate(bytes_per_s) => {
                json_request(Method::PUT, "/carp/limit", &LimitRequest { bytes_per_s })
            }
        };
        parse_json(&self.request(None, RequestKind::Write, request).await?)
    }

    /// Removes clusters that are lost for good, together with their keys. `lost` has to name every
    /// cluster that does not answer.
    ///
    /// # Errors
    /// As [`Client::set_shard_map`].
    pub async fn forget_clusters(&self, lost: &[ClusterName]) -> Result<InstalledMap, Error> {
        let names = Vec::from_iter(lost.iter().map(ClusterName::as_str)).join(",");
        let request =
            HttpRequest::new(Method::DELETE, map_member_path(&names) + "?accept_data_loss");
        parse_json(&self.request(None, RequestKind::Write, request).await?)
    }

    /// Puts the nodes of the cluster of `server` into the shard map. A restored cluster thereby takes
    /// the place of the lost one.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if the original still answers.
    pub async fn attach_cluster(&self, server: &ServerUrl) -> Result<InstalledMap, Error> {
        let request = HttpRequest::new(Method::POST, "/carp/attach");
        parse_json(&self.write_to_server(server, request).await?)
    }

    /// The progress of the planned moves, with a report from each cluster.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if there is no shard map.
    pub async fn moves(&self) -> Result<MovesProgress, Error> {
        parse_json(&self.request(None, RequestKind::Read, HttpRequest::get("/carp/moves")).await?)
    }

    /// Installs a shard map. If the clusters have a map already, no slot changes its owner at once.
    /// The clusters take over the members of `map`, and then move each slot to the owner that `map`
    /// wants for it.
    ///
    /// The very first map must be sent to each cluster separately, with
    /// [`Client::set_shard_map_at`].
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if the map is invalid (400) or cannot replace the current map
    /// (409). [`Error::OutcomeUnknown`] if the map may or may not have been installed.
    pub async fn set_shard_map(&self, map: &ShardMap) -> Result<InstalledMap, Error> {
        put_map(self, None, map, false).await
    }

    /// Installs a shard map in the cluster that `server` belongs to, without retries.
    ///
    /// # Errors
    /// As [`Client::set_shard_map`].
    pub async fn set_shard_map_at(
        &self,
        server: &ServerUrl,
        map: &ShardMap,
    ) -> Result<InstalledMap, Error> {
        put_map(self, Some(server), map, false).await
    }
}

fn member_json(member: &Member) -> AddClusterRequest {
    AddClusterRequest { id: member.id.clone(), urls: member.urls.clone(), weight: member.weight }
}

/// Like [`Client::plan_change`], with the changed map if this client can read it.
pub async fn plan_with_map(
    client: &Client,
    change: &Change,
) -> Result<(PlannedChange, Option<ShardMap>), Error> {
    let body = match change.clone() {
        Change::Add(member) => PlanRequest::Add(member_json(&member)),
        Change::Drain(id) => PlanRequest::Drain(id),
        Change::Remove(id) => PlanRequest::Remove(id),
        Change::Weight(id, weight) => PlanRequest::Weight(ClusterWeight { id, weight }),
    };
    let request = json_request(Method::POST, "/carp/plan", &body);
    let response = client.request(None, RequestKind::Read, request).await?;
    let map = parse_json::<serde_json::Value>(&response)?["map"].to_string();
    Ok((parse_json(&response)?, ShardMap::from_json(map.as_bytes()).ok()))
}

/// The leases of all clusters that would keep slots from moving as `map` plans it.
pub async fn blocking_leases(client: &Client, map: &ShardMap) -> Result<BlockingLeases, Error> {
    let mut request = HttpRequest::new(Method::POST, "/carp/leases");
    request.body = Bytes::from(map.to_json());
    parse_json(&client.request(None, RequestKind::Read, request).await?)
}

/// The level of a member. A store without a shard map is one cluster without a name.
pub async fn level_of(client: &Client, cluster: Option<&ClusterName>) -> Result<u32, Error> {
    Ok(status_of(client, cluster).await?.level)
}

/// The status of a node of this cluster.
///
/// # Errors
/// The cluster does not answer.
pub async fn status_of(
    client: &Client,
    cluster: Option<&ClusterName>,
) -> Result<ClusterStatus, Error> {
    let target = target_of("/cluster/status".to_owned(), cluster, &KeyRange::default());
    let response = client.request(None, RequestKind::Read, HttpRequest::get(target)).await?;
    parse_json(&response)
}

fn json_request(method: Method, path: &str, body: &impl Serialize) -> HttpRequest {
    let mut request = HttpRequest::new(method, path);
    request.body = json!(body).to_string().into();
    request
}

/// [`Client::set_shard_map`], or with a server, [`Client::set_shard_map_at`].
pub async fn put_map(
    client: &Client,
    server: Option<&ServerUrl>,
    map: &ShardMap,
    accepts_data_loss: bool,
) -> Result<InstalledMap, Error> {
    let target = if accepts_data_loss { "/carp?accept_data_loss" } else { "/carp" };
    let mut request = HttpRequest::new(Method::PUT, target);
    request.body = Bytes::from(map.to_json());
    parse_json(&match server {
        Some(server) => client.write_to_server(server, request).await?,
        None => client.request(None, RequestKind::Write, request).await?,
    })
}
