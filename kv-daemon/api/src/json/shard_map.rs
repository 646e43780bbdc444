//! The JSON that describes a planned change of the shard map, and the progress of the resulting
//! moves. The shard map assigns each slot (a group of keys) to a member, which is a whole cluster.
//! The epoch is the version number of the map.

use carp::plan::{MemberComparison, Move, compare_members};
use carp::{ClusterName, ShardMap};
use serde::{Deserialize, Serialize};

/// What a change of the shard map would do (`POST /carp/plan`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlannedChange {
    /// The epoch of the map before the change; `None` if there is no map yet.
    pub epoch: Option<u64>,
    /// The epoch of the changed map.
    pub epoch_after: u64,
    /// The total number of slots.
    pub slots: usize,
    /// The number of slots that would have to move.
    pub moved: usize,
    /// Each member before and after the change. A member that the change removes is listed too.
    pub members: Vec<MemberComparison>,
    /// How many slots move, for each pair of source and destination.
    pub moves: Vec<PlannedMove>,
}

/// Slots that have to move from one member to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlannedMove {
    /// The member that owns the slots now.
    pub from: ClusterName,
    /// The member that gets the slots.
    pub to: ClusterName,
    /// The number of slots.
    pub slots: usize,
}

/// The progress of the planned moves (`GET /carp/moves`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MovesProgress {
    /// The epoch of the newest map that any member has reported.
    pub epoch: u64,
    /// Whether copying is suspended.
    pub paused: bool,
    /// How many bytes each cluster may send in a second; 0 for no limit.
    pub limit_bytes_per_s: u64,
    /// The total number of slots that the latest change of the map has to move.
    pub slots_planned: usize,
    /// The number of slots that still have to move.
    pub slots_left: usize,
    /// The remaining moves, by source and destination.
    pub moves: Vec<PlannedMove>,
    /// One report per member.
    pub clusters: Vec<ClusterProgress>,
}

/// One member's report, or the reason why it is missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(untagged)]
pub enum ClusterProgress {
    /// The cluster has answered.
    Answered(ClusterReport),
    /// The cluster has not answered.
    Failed {
        /// Its name.
        id: ClusterName,
        /// Why there is no answer.
        error: String,
    },
}

/// What one member (a cluster) reports about its slots and about the keys it has copied from other
/// clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterReport {
    /// Its name.
    pub id: ClusterName,
    /// The epoch of its map.
    pub epoch: u64,
    /// The number of slots that it serves.
    pub slots_serving: usize,
    /// The number of its keys, including those that are moving.
    pub keys: u64,
    /// The number of keys that it has ever copied from other clusters.
    pub imported_keys: u64,
    /// The number of bytes that it has ever copied from other clusters.
    pub imported_bytes: u64,
    /// The move to this cluster that is in progress.
    pub import: Option<ImportInProgress>,
    /// Why the last move to this cluster failed. Set only while the cluster is still waiting for
    /// slots.
    pub problem: Option<String>,
}

/// A move that is in progress, as its destination sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ImportInProgress {
    /// The source.
    pub from: ClusterName,
    /// The number of slots.
    pub slots: usize,
    /// `copying` or `ready`.
    pub state: String,
}

impl PlannedChange {
    /// Describes what happens if the map `after` replaces the map `before`.
    pub fn between(before: Option<&ShardMap>, after: &ShardMap) -> PlannedChange {
        PlannedChange {
            epoch: before.map(|map| map.epoch().0),
            epoch_after: after.epoch().0,
            slots: after.slot_bits().slot_count(),
            moved: after.slots_to_move(),
            members: compare_members(before, after),
            moves: after.moves().iter().map(PlannedMove::from).collect(),
        }
    }
}

impl From<&Move> for PlannedMove {
    fn from(Move { from, to, slots }: &Move) -> PlannedMove {
        PlannedMove { from: from.clone(), to: to.clone(), slots: slots.len() }
    }
}

impl MovesProgress {
    /// The reports of the clusters that have answered.
    pub fn reports(&self) -> impl Iterator<Item = &ClusterReport> {
        self.clusters.iter().filter_map(|cluster| match cluster {
            ClusterProgress::Answered(report) => Some(report),
            ClusterProgress::Failed { .. } => None,
        })
    }

    /// Whether no slot is left to move, and every cluster has reported that it has the newest map
    /// and no import in progress.
    pub fn is_finished(&self) -> bool {
        let is_idle =
            |report: &&ClusterReport| report.epoch == self.epoch && report.import.is_none();
        self.slots_left == 0 && self.reports().filter(is_idle).count() == self.clusters.len()
    }
}

/// What has no effect in the file from which `map` was read.
pub fn warnings_about(json: &[u8], map: &ShardMap) -> Vec<String> {
    let mut urls = map.members().iter().flat_map(|it| &it.urls);
    let invalid_url = urls.find_map(|it| it.parse::<crate::url::ServerUrl>().err());
    unknown_fields_warning(json, map).into_iter().chain(invalid_url).collect()
}

/// The parser skips unknown fields, so a misspelled `weight` in a hand-written map would be 1.
fn unknown_fields_warning(json: &[u8], map: &ShardMap) -> Option<String> {
    use serde_json::Value;
    // No map that a person has written has more parts, and each takes up to 600 bytes as a `Value`.
    if 50_000 < json.iter().filter(|it| matches!(it, b'{' | b'[' | b',')).count() {
        return None;
    }
    let written: Value = serde_json::from_slice(json).ok()?;
    if written.get("slot_owners").or(written.get("table")).is_some() {
        return None;
    }
    let mut known: Value = serde_json::from_str(&map.to_json()).ok()?;
    known["pace"] = serde_json::to_value(map.pace()).ok()?;
    let members = written["members"].as_array()?.iter().map(|it| (it, &known["members"][0]));
    let objects =
        [(&written, &known), (&written["pace"], &known["pace"])].into_iter().chain(members);
    let unknown = objects.flat_map(|(written, known)| {
        let names = written.as_object().into_iter().flat_map(|it| it.keys());
        names
            .filter(|name| known.get(name).is_none())
            .map(|name| format!("`{:.40}`", name.escape_debug().to_string()))
    });
    let names: Vec<String> = unknown.take(10).collect();
    (!names.is_empty()).then(|| format!("unknown fields are ignored: {}", names.join(", ")))
}
