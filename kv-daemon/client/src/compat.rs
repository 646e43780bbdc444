//! The fields that the reports about the shard map had in the release ac9c422. The client of that
//! release is `kv_daemon::client`.

use carp::ShardMap;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use crate::json::map_changes::Plan;
use crate::json::map_reports::{ClusterStats, MapCheck, SlotOwner};
use crate::json::shard_map::PlannedChange;

impl PlannedChange {
    /// The change as JSON, with each renamed field under its old name too.
    #[doc(hidden)]
    pub fn to_json_for_all_releases(&self) -> Value {
        let members = Vec::from_iter(self.members.iter().map(|it| {
            merge(it, json!({ "slots_now": it.slots_before, "slots_then": it.slots_after }))
        }));
        // Every plan moves as few slots as possible.
        merge(
            self,
            json!({ "epoch_then": self.epoch_after, "least": self.moved, "members": members }),
        )
    }
}

impl Plan {
    #[doc(hidden)]
    pub fn to_json_for_all_releases(&self) -> Value {
        merge(self, self.change.to_json_for_all_releases())
    }
}

impl SlotOwner {
    #[doc(hidden)]
    pub fn to_json_for_all_releases(&self) -> Value {
        merge(self, json!({ "served_by": self.owner }))
    }
}

impl ClusterStats {
    #[doc(hidden)]
    pub fn to_json_for_all_releases(&self, slots_coming: usize) -> Value {
        let old_fields = json!({
            "array": self.map, "settled": self.epoch, "slots_owned": self.slots_serving,
            "slots_coming": slots_coming, "slots_in_use": self.slots_with_keys.unwrap_or(0),
        });
        merge(self, old_fields)
    }
}

impl MapCheck {
    #[doc(hidden)]
    pub fn to_json_for_all_releases(&self) -> Value {
        let clusters = self.clusters.iter().map(|it| match it.state.as_str() {
            "unknown" => merge(it, json!({ "said": it.error })),
            "conflict" => merge(it, json!({ "settled": it.epoch, "said": "differs at one epoch" })),
            state => merge(it, json!({ "settled": it.epoch, "said": state })),
        });
        merge(self, json!({ "clusters": Vec::from_iter(clusters) }))
    }
}

pub(crate) fn serialize_map<S: Serializer>(map: &ShardMap, out: S) -> Result<S::Ok, S::Error> {
    map.to_json_for_all_releases().serialize(out)
}

fn merge(current: &impl Serialize, old_fields: Value) -> Value {
    let mut json = json!(current);
    if let (Value::Object(fields), Value::Object(old_fields)) = (&mut json, old_fields) {
        fields.extend(old_fields);
    }
    json
}
