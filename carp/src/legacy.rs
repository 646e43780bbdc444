//! Reads the files of shard maps that release ac9c422 wrote, in which three fields have other names.

use std::borrow::Cow;

use serde_json::Value;

use crate::json::JSON_BYTES_MAX;

/// The fields of a map that were renamed: the object that has the field (as a JSON pointer), the
/// old name, and the current name.
const RENAMED_FIELDS: [(&str, &str, &str); 3] = [
    ("", "table", "slot_owners"),
    ("/slot_epochs", "least", "min"),
    ("/slot_epochs", "above", "above_min"),
];

/// Gives the fields of a map that ac9c422 wrote their current names. Any other text is returned
/// as it is, also one that has both forms.
///
/// `ShardMap::from_json` must not call this: it parses the maps in the log, where every release
/// has to accept the same texts.
pub(crate) fn with_current_fields(json: &[u8]) -> Cow<'_, [u8]> {
    let parsed = (json.len() <= JSON_BYTES_MAX).then(|| serde_json::from_slice::<Value>(json).ok());
    let is_old = |map: &Value| map["table"].is_string() && map["slot_owners"].is_null();
    let Some(mut map) = parsed.flatten().filter(is_old) else { return Cow::Borrowed(json) };
    for (object, old_name, name) in RENAMED_FIELDS {
        if let Some(object) = map.pointer_mut(object).and_then(Value::as_object_mut)
            && let Some(value) = object.remove(old_name)
        {
            object.insert(name.to_owned(), value);
        }
    }
    Cow::Owned(map.to_string().into_bytes())
}
