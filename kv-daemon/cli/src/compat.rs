//! Adds the fields of the release ac9c422 to the JSON that commands print.

use kv_client::json::shard_map::PlannedChange;
use serde_json::{Value, json};

/// `kv bench`.
pub fn bench(mut results: Value) -> Value {
    results["missed"] = results["not_started"].clone();
    results
}

/// `kv carp apply`, and the other commands that change the map.
pub fn map_change(mut change: Value, plan: &PlannedChange) -> Value {
    change["moved"] = json!(plan.moved);
    change["members"] = plan.to_json_for_all_releases()["members"].take();
    // The members that did not get the map. If there is one, the command fails instead.
    change["untold"] = json!([]);
    change
}

/// `kv carp check`.
pub fn map_check(check: Value) -> Value {
    copy_in_each(check, "nodes", "result", "said")
}

/// `kv carp distribution`.
pub fn distribution(distribution: Value) -> Value {
    copy_in_each(distribution, "families", "shard_map", "table")
}

/// Repeats the field `name` as `old_name` in each element of the array `list`.
fn copy_in_each(mut document: Value, list: &str, name: &str, old_name: &str) -> Value {
    for element in document[list].as_array_mut().into_iter().flatten() {
        element[old_name] = element[name].clone();
    }
    document
}
