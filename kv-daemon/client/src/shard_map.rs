//! Changes the shard map, and reports the progress of moving slots (groups of keys) between
//! clusters. A member of the map is a whole cluster. Any node of any member accepts these requests;
//! the servers decide whether a change is possible.

use bytes::Bytes;
use carp::{Change, Member, MemberId, ShardMap};
use hyper::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Client;
use crate::classify::Access;
use crate::error::Error;
use crate::json::shard_map::{MovesProgress, PlannedChange};
use crate::keys::parse_json;
use crate::pool::Call;
use crate::url::{ServerUrl, map_member_path};

/// A change to the live shard map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MapChange {
    /// Adds, drains or removes a member, or changes its weight. A new member must be an empty
    /// cluster that is running.
    Members(Change),
    /// Removes a member that is lost for good. **Its keys are lost**: the other members take over
    /// its slots, but the slots are empty. The change is refused if the member still answers.
    Forget(MemberId),
    /// Suspends the copying of slots.
    Pause,
    /// Continues the copying of slots.
    Resume,
    /// Cancels the planned moves: each slot stays with its current owner.
    Cancel,
    /// Sets how many bytes per second each cluster is allowed to send while it copies slots; 0 for
    /// no limit.
    Limit(u64),
}

/// A cluster's answer to a request that installs or changes the shard map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct InstalledMap {
    /// The epoch of the map that the cluster uses now.
    pub epoch: u64,
    /// Whether the map has changed; false if the cluster was already using this map.
    pub changed: bool,
}

impl Client {
    /// Shows what a change of the members would move, without making the change.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if the change is not possible.
    pub async fn plan_change(&self, change: &Change) -> Result<PlannedChange, Error> {
        let body = match change {
            Change::Add(member) => json!({ "add": member_json(member) }),
            Change::Drain(id) => json!({ "drain": id }),
            Change::Remove(id) => json!({ "remove": id }),
            Change::Weight(id, weight) => json!({ "weight": { "id": id, "weight": weight } }),
        };
        let call = with_json(Method::POST, "/carp/plan", &body);
        parse_json(&self.request(None, Access::Read, call).await?)
    }

    /// Changes the shard map. Returns once the new map is committed; the slots move afterwards (see
    /// [`Client::moves`]).
    ///
    /// # Errors
    /// As [`Client::set_shard_map`].
    pub async fn change_shard_map(&self, change: &MapChange) -> Result<InstalledMap, Error> {
        let path = |id: &MemberId| map_member_path(id.as_str());
        let call = match change {
            MapChange::Members(Change::Add(member)) => {
                with_json(Method::POST, "/carp/members", &member_json(member))
            }
            MapChange::Members(Change::Drain(id)) => {
                with_json(Method::PATCH, &path(id), &json!({ "state": "draining" }))
            }
            MapChange::Members(Change::Weight(id, weight)) => {
                with_json(Method::PATCH, &path(id), &json!({ "weight": weight }))
            }
            MapChange::Members(Change::Remove(id)) => Call::new(Method::DELETE, path(id)),
            MapChange::Forget(id) => Call::new(Method::DELETE, path(id) + "?accept_data_loss"),
            MapChange::Pause => Call::new(Method::POST, "/carp/moves/pause"),
            MapChange::Resume => Call::new(Method::POST, "/carp/moves/resume"),
            MapChange::Cancel => Call::new(Method::POST, "/carp/moves/cancel"),
            MapChange::Limit(bytes_per_s) => {
                with_json(Method::PUT, "/carp/limit", &json!({ "bytes_per_s": bytes_per_s }))
            }
        };
        parse_json(&self.request(None, Access::Write, call).await?)
    }

    /// The progress of the planned moves, with a report from each cluster.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if there is no shard map.
    pub async fn moves(&self) -> Result<MovesProgress, Error> {
        parse_json(&self.request(None, Access::Read, Call::get("/carp/moves")).await?)
    }

    /// Installs a shard map. If there is a map already, this sets only the members and the target
    /// owner of each slot; the slots then move to their targets. The very first map must be sent to
    /// each cluster separately, with [`Client::set_shard_map_at`].
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if the map is invalid (400) or cannot replace the current map
    /// (409). [`Error::OutcomeUnknown`] if the map may or may not have been installed.
    pub async fn set_shard_map(&self, map: &ShardMap) -> Result<InstalledMap, Error> {
        parse_json(&self.request(None, Access::Write, put_map(map)).await?)
    }

    /// Installs a shard map in the cluster of this server, without retries.
    ///
    /// # Errors
    /// As [`Client::set_shard_map`].
    pub async fn set_shard_map_at(
        &self,
        server: &ServerUrl,
        map: &ShardMap,
    ) -> Result<InstalledMap, Error> {
        parse_json(&self.write_to_server(server, put_map(map)).await?)
    }
}

fn member_json(member: &Member) -> Value {
    json!({ "id": member.id, "urls": member.urls, "weight": member.weight })
}

fn with_json(method: Method, target: &str, body: &Value) -> Call {
    let mut call = Call::new(method, target);
    call.body = body.to_string().into();
    call
}

fn put_map(map: &ShardMap) -> Call {
    let mut call = Call::new(Method::PUT, "/carp");
    call.body = Bytes::from(map.to_json());
    call
}
