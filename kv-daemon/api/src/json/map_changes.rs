//! The requests that change the shard map, and their answers.

use std::collections::BTreeMap;

use carp::{Change, ClusterName, Member, MemberState, ShardMap};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

use super::shard_map::PlannedChange;

/// The body of `POST /carp/plan`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum PlanRequest {
    Add(
        /// Previews adding this cluster.
        AddClusterRequest,
    ),
    Drain(ClusterName),
    Remove(ClusterName),
    Weight(
        /// Previews giving a cluster this weight.
        ClusterWeight,
    ),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterWeight {
    pub id: ClusterName,
    /// Its share of the slots, relative to the weights of the other clusters; at least 1.
    pub weight: u32,
}

/// The answer to `POST /carp/plan`.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Plan {
    #[serde(flatten)]
    pub change: PlannedChange,
    /// The share of all slots that would move.
    pub moved_fraction: f64,
    /// The map after the change.
    #[serde(serialize_with = "serialize_map")]
    pub map: ShardMap,
}

/// The body of `POST /carp/members`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AddClusterRequest {
    pub id: ClusterName,
    /// The URLs of its nodes.
    #[serde(default)]
    pub urls: Vec<String>,
    /// Its share of the slots; 1 by default.
    #[serde(default = "default_weight")]
    pub weight: u32,
}

/// The body of `PATCH /carp/members/{id}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct UpdateClusterRequest {
    /// The new relative share of the slots, at least 1; unchanged if absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// `draining` makes the cluster give up its slots, and is not allowed together with `weight`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<MemberState>,
}

/// The body of `PUT /carp/limit`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct LimitRequest {
    /// How much each cluster may send; 0 for no limit.
    pub bytes_per_s: u64,
}

/// The answer to a change of the shard map.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MapChanged {
    /// False if the map was already as requested.
    pub changed: bool,
    /// The version number of the resulting map.
    pub epoch: u64,
    /// How many slots still have to move. Missing after a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slots_left: Option<usize>,
}

impl From<PlanRequest> for Change {
    fn from(request: PlanRequest) -> Change {
        match request {
            PlanRequest::Add(cluster) => cluster.into(),
            PlanRequest::Drain(id) => Change::Drain(id),
            PlanRequest::Remove(id) => Change::Remove(id),
            PlanRequest::Weight(ClusterWeight { id, weight }) => Change::Weight(id, weight),
        }
    }
}

impl From<AddClusterRequest> for Change {
    fn from(AddClusterRequest { id, urls, weight }: AddClusterRequest) -> Change {
        Change::Add(Member { weight, ..Member::new(id, urls) })
    }
}

fn serialize_map<S: Serializer>(map: &ShardMap, out: S) -> Result<S::Ok, S::Error> {
    let json: Value = serde_json::from_str(&map.to_json()).expect("`to_json` writes JSON");
    json.serialize(out)
}

fn default_weight() -> u32 {
    1
}

/// The body of `POST /carp/moves`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct MoveTagRequest {
    /// The tag, with or without its braces, or any key that has it.
    pub tag: String,
    /// The cluster that gets its slot.
    pub to: ClusterName,
}

/// The body of `POST /carp/adopt`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AdoptMapRequest {
    /// The cluster whose map is right.
    pub from: ClusterName,
    /// Whether slots may get another owner without their keys.
    #[serde(default)]
    pub accept_data_loss: bool,
}

/// The answer to a change by which a cluster takes the map of others.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MapTaken {
    /// The resulting map.
    #[serde(flatten)]
    pub map: MapChanged,
    /// How many keys the cluster drops, because others own their slots.
    pub dropped_keys: Option<u64>,
}

/// The body of `POST /carp/attach`. If it names no cluster at all, the one that is asked is attached.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct AttachRequest {
    /// The URLs of the clusters that are to be the members with these names.
    pub clusters: BTreeMap<ClusterName, Vec<String>>,
    /// The members that are lost for good.
    pub forget: Vec<ClusterName>,
    /// Whether slots whose keys no cluster has may begin empty.
    pub accept_data_loss: bool,
    /// Whether the clusters become a store of their own, beside the one that they were restored from.
    pub new_store: bool,
}

/// The answer to `POST /carp/attach`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MapAttached {
    /// The resulting map.
    #[serde(flatten)]
    pub map: MapChanged,
    /// How many slots begin empty.
    pub lost_slots: usize,
}
