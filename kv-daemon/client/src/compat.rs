//! The fields that the JSON of a planned change had in the release ac9c422. The client of that
//! release is `kv_daemon::client`.

use serde_json::{Value, json};

use crate::json::shard_map::PlannedChange;

impl PlannedChange {
    /// The change as JSON, with each renamed field under its old name too.
    #[doc(hidden)]
    pub fn to_json_for_all_releases(&self) -> Value {
        let mut plan = json!(self);
        plan["epoch_then"] = json!(self.epoch_after);
        // Every plan moves as few slots as possible.
        plan["least"] = json!(self.moved);
        for member in plan["members"].as_array_mut().into_iter().flatten() {
            member["slots_now"] = member["slots_before"].clone();
            member["slots_then"] = member["slots_after"].clone();
        }
        plan
    }
}
