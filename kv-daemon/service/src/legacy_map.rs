//! Recognizes a shard map of the release ac9c422. A request must not contain one, because
//! `store::legacy` would apply it by the old rules.

use serde_json::{Map, Value};

/// The fields of the map, if it has the old format.
pub(crate) fn fields_of(json: &[u8]) -> Option<Map<String, Value>> {
    let fields: Map<String, Value> = serde_json::from_slice(json).ok()?;
    (fields.contains_key("table") && !fields.contains_key("slot_owners")).then_some(fields)
}

/// Whether a shard map has the format of ac9c422.
pub(crate) fn is_map(json: &[u8]) -> bool {
    fields_of(json).is_some()
}
