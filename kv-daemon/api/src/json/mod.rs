//! The JSON that servers and clients exchange: keys with their records, pages of a list, and
//! transactions. Server and client use the same code, so that each format is defined once.
//!
//! Bytes that are not UTF-8 are encoded as base64, in a field with the suffix `_b64`.
//! Alternatively, all values can be base64: see [`ValueEncoding`].

pub mod blocking_leases;
pub mod history;
pub mod keys;
pub mod lease;
pub mod long_strings;
pub mod map_changes;
pub mod map_reports;
pub mod members;
pub mod problem;
pub mod rights;
pub mod shard_map;
pub mod status;
pub mod top;
pub mod transaction;
pub mod transaction_result;
pub mod ttl;
pub mod upgrade;

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use carp::ClusterName;
use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value};

use crate::keys::{Event, KEY_BYTES_MAX, ListResult, ListShape, Record};

/// How stored values are written in JSON. Keys are not affected: a UTF-8 key is always text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueEncoding {
    /// `value` is text. A value that is not UTF-8 is written as base64 in `value_b64` instead.
    Text,
    /// `value` is always base64. The HTTP paths under `/api/v1` use this form.
    Base64,
}

/// A record (a key's value and metadata) as JSON: `key`, `value`, `revision`, `create_revision`,
/// `version`, and `lease` if the key has a lease.
#[derive(Clone, Copy, Debug)]
pub struct ItemJson<'a> {
    /// The record's key; `None` omits it, for a receiver that already knows the key.
    pub key: Option<&'a [u8]>,
    /// The record.
    pub record: &'a Record,
    /// Whether the value is included.
    pub with_value: bool,
    /// How values are written.
    pub encoding: ValueEncoding,
}

/// A page of a list as JSON: `items`, `next`, `count`, `revision`, `cluster`.
#[derive(Clone, Copy, Debug)]
pub struct PageJson<'a> {
    /// The store's result for this page of the list.
    pub list_result: &'a ListResult,
    /// The cluster that these keys come from. Set only if the shard map has several clusters.
    pub cluster: Option<&'a ClusterName>,
    /// How values are written.
    pub encoding: ValueEncoding,
}

/// A change of a key as JSON: `key`, `value`, `revision`, `create_revision`, `version`, `lease` and
/// `previous`. A delete has only `key`, `revision` and `previous`.
#[derive(Clone, Copy, Debug)]
pub struct EventJson<'a> {
    /// The change.
    pub event: &'a Event,
    /// Whether the record before the change is included.
    pub with_previous: bool,
    /// Whether another event of the revision follows in the watch.
    pub more: bool,
    /// How values are written.
    pub encoding: ValueEncoding,
}

impl Serialize for EventJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Event { id, key, record, previous } = self.event;
        let mut map = serializer.serialize_map(None)?;
        serialize_bytes_entry(&mut map, "key", "key_b64", key)?;
        if let Some(record) = record {
            serialize_value_entry(&mut map, &record.value, self.encoding)?;
        }
        map.serialize_entry("revision", &id.revision)?;
        if let Some(record) = record {
            map.serialize_entry("create_revision", &record.create_revision)?;
            map.serialize_entry("version", &record.version)?;
            if record.lease != 0 {
                map.serialize_entry("lease", &record.lease)?;
            }
        }
        if self.with_previous {
            let encoding = self.encoding;
            let item = |record| ItemJson { key: None, record, with_value: true, encoding };
            map.serialize_entry("previous", &previous.as_ref().map(item))?;
        }
        if self.more {
            map.serialize_entry("more", &true)?;
        }
        map.end()
    }
}

impl Serialize for ItemJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if let Some(key) = self.key {
            serialize_bytes_entry(&mut map, "key", "key_b64", key)?;
        }
        if self.with_value {
            serialize_value_entry(&mut map, &self.record.value, self.encoding)?;
        }
        map.serialize_entry("revision", &self.record.mod_revision)?;
        map.serialize_entry("create_revision", &self.record.create_revision)?;
        map.serialize_entry("version", &self.record.version)?;
        if self.record.lease != 0 {
            map.serialize_entry("lease", &self.record.lease)?;
        }
        map.end()
    }
}

/// Serializes bytes as base64, without a copy of the whole text.
struct Base64<'a>(&'a [u8]);

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&base64::display::Base64Display::new(self.0, &STANDARD))
    }
}

/// Serializes the value of a key.
fn serialize_value_entry<M: SerializeMap>(
    map: &mut M,
    value: &[u8],
    encoding: ValueEncoding,
) -> Result<(), M::Error> {
    match encoding {
        ValueEncoding::Text => serialize_bytes_entry(map, "value", "value_b64", value),
        ValueEncoding::Base64 => map.serialize_entry("value", &Base64(value)),
    }
}

/// Serializes bytes as text under `name`, or as base64 under `name_b64` if they are not UTF-8.
fn serialize_bytes_entry<M: SerializeMap>(
    map: &mut M,
    name: &str,
    name_b64: &str,
    bytes: &[u8],
) -> Result<(), M::Error> {
    match std::str::from_utf8(bytes) {
        Ok(text) => map.serialize_entry(name, text),
        Err(_) => map.serialize_entry(name_b64, &Base64(bytes)),
    }
}

impl Serialize for PageJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.serialize_with(&[], None, serializer)
    }
}

impl<'a> PageJson<'a> {
    fn serialize_with<S: Serializer>(
        &self,
        ttls: &[Option<u64>],
        position: Option<&str>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        let ListResult { shape, items, next, count, revision, .. } = self.list_result;
        if *shape != ListShape::Count {
            let with_value = *shape == ListShape::Items;
            let item = |(index, (key, record)): (usize, &'a (Bytes, Record))| ttl::WithTtl {
                fields: ItemJson { key: Some(key), record, with_value, encoding: self.encoding },
                ttl_ms: ttls.get(index).copied().flatten(),
            };
            map.serialize_entry("items", &Vec::from_iter(items.iter().enumerate().map(item)))?;
            map.serialize_entry("next", &next.as_deref().map(encode_cursor))?;
        }
        map.serialize_entry("count", count)?;
        map.serialize_entry("revision", revision)?;
        if let Some(position) = position {
            map.serialize_entry("position", position)?;
        }
        if let Some(cluster) = self.cluster {
            map.serialize_entry("cluster", cluster)?;
        }
        map.end()
    }
}

/// Adds a field: as text, or as base64 under `{name}_b64` when the bytes are not UTF-8.
pub fn insert_bytes(fields: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => fields.insert(name.to_owned(), text.into()),
        Err(_) => fields.insert(format!("{name}_b64"), STANDARD.encode(bytes).into()),
    };
}

/// The cursor (the `next` field) of a page that ends with this key. A client sends the cursor back
/// to get the following page.
pub fn encode_cursor(last_key: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(last_key)
}

/// The key that a page's cursor (its `next` field) encodes; `None` if the cursor is invalid.
pub fn decode_cursor(cursor: &[u8]) -> Option<Bytes> {
    let key = URL_SAFE_NO_PAD.decode(cursor).ok()?;
    (1..=KEY_BYTES_MAX).contains(&key.len()).then(|| key.into())
}

/// The deserialized form of an [`ItemJson`].
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Record"))]
#[cfg_attr(feature = "schema", schemars(description = "A key and its value. A folder has only a key.", extend("required" = [])))]
pub struct ReceivedItem {
    /// The key as text; absent if `key_b64` is set.
    key: Option<String>,
    /// The key in base64, for keys that are not UTF-8.
    key_b64: Option<String>,
    /// The value as text; absent if `value_b64` is set, or if only keys were requested.
    value: Option<String>,
    /// Instead of `value`: the same in base64.
    value_b64: Option<String>,
    /// The revision at which the key was last changed, which is its `ETag`.
    revision: u64,
    /// The revision at which the key was created, or created again after a delete.
    create_revision: u64,
    /// The number of writes since the key was created; 1 after the first.
    version: u64,
    /// The id of the key's lease; absent if it has none.
    #[serde(default)]
    lease: u64,
    /// With `sizes`: the size of the value.
    pub bytes: Option<u64>,
    /// With `ttl`: the time to live of the key or of its lease, or 0 if that has ended; absent for a permanent key.
    pub ttl_ms: Option<u64>,
}

/// Reads the key and the value of an [`ItemJson`]; other fields are ignored. The error says what is
/// wrong.
pub fn parse_item(json: &str) -> Result<(Bytes, Bytes), String> {
    #[derive(Deserialize)]
    struct KeyAndValueFields<'a> {
        #[serde(borrow)]
        key: Option<Cow<'a, str>>,
        #[serde(borrow)]
        key_b64: Option<Cow<'a, str>>,
        #[serde(borrow)]
        value: Option<Cow<'a, str>>,
        #[serde(borrow)]
        value_b64: Option<Cow<'a, str>>,
    }
    let received: KeyAndValueFields<'_> =
        serde_json::from_str(json).map_err(|why| why.to_string())?;
    let KeyAndValueFields { key, key_b64, value, value_b64 } = received;
    let key = decode_bytes(key.as_deref(), key_b64.as_deref());
    let value = decode_bytes(value.as_deref(), value_b64.as_deref());
    Ok((
        key.ok_or("there is no valid `key` or `key_b64`")?,
        value.ok_or("there is no valid `value` or `value_b64`")?,
    ))
}

/// Reads an [`EventJson`]. `id` and `kind` are the `id` and `event` fields of the server-sent event
/// that carried it.
/// Also returns the field `more`.
pub fn parse_event(id: &str, kind: &str, json: &str) -> Option<(Event, bool)> {
    #[derive(Deserialize)]
    struct EventFields {
        previous: Option<ReceivedItem>,
        #[serde(default)]
        more: bool,
    }
    let id = id.parse().ok()?;
    let EventFields { previous, more } = serde_json::from_str(json).ok()?;
    let previous = match previous {
        Some(item) => Some(item.into_record()?),
        None => None,
    };
    if kind == "put" {
        let (key, record) = serde_json::from_str::<ReceivedItem>(json).ok()?.decode()?;
        return Some((Event { id, key, record: Some(record), previous }, more));
    }
    let key = serde_json::from_str::<keys::KeyJson>(json).ok()?.decode()?;
    Some((Event { id, key, record: None, previous }, more))
}

/// The deserialized form of a [`PageJson`].
#[derive(Debug, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Page"))]
#[cfg_attr(feature = "schema", schemars(description = "A page of a list."))]
pub struct ReceivedPage {
    /// The records in the requested order; none with `count`.
    #[serde(default)]
    pub items: Vec<ReceivedItem>,
    /// The `cursor` of the following page, if there is one.
    pub next: Option<String>,
    /// The number of items on this page; with `count`, the number of all matching keys.
    pub count: u64,
    /// The revision of the store when the page was read. For the keys of several clusters it is 9000000000000000: use `position`.
    pub revision: u64,
    /// The state that the page shows: `12`, or for several clusters `a=12,b=7`. A list or a watch takes it. Absent in a transaction.
    pub position: Option<String>,
    /// Set if the page has only the keys of this one of several clusters, as asked for with `cluster`.
    pub cluster: Option<String>,
}

impl ReceivedItem {
    /// The key and the record, or `None` if the key is missing or a field is not valid base64.
    pub fn decode(self) -> Option<(Bytes, Record)> {
        let key = decode_bytes(self.key.as_deref(), self.key_b64.as_deref());
        Some((key?, self.into_record()?))
    }

    /// The record, or `None` if the value is not valid base64. A missing value becomes empty.
    pub fn into_record(self) -> Option<Record> {
        // If both fields are missing, the empty base64 text decodes to an empty value.
        let base64 = self.value_b64.as_deref().unwrap_or_default();
        Some(Record {
            value: decode_bytes(self.value.as_deref(), Some(base64))?,
            create_revision: self.create_revision,
            mod_revision: self.revision,
            version: self.version,
            lease: self.lease,
        })
    }
}

/// The bytes of a field that is given as text or as base64.
fn decode_bytes(text: Option<&str>, base64: Option<&str>) -> Option<Bytes> {
    match text {
        Some(text) => Some(Bytes::copy_from_slice(text.as_bytes())),
        None => STANDARD.decode(base64?).ok().map(Bytes::from),
    }
}

#[cfg(test)]
mod tests {
    use crate::keys::EventId;

    use super::*;

    fn record(value: &'static [u8]) -> Record {
        let value = Bytes::from_static(value);
        Record { value, create_revision: 1, mod_revision: 7, version: 3, lease: 0 }
    }

    #[test]
    fn events_are_read_as_they_are_written() {
        let id = EventId { revision: 9, number: 2 };
        let key = Bytes::from_static(b"\xffk");
        let [new, old] = [record(b"v"), record(b"old")];
        for (kind, record) in [("put", Some(new)), ("delete", None)] {
            for previous in [None, Some(old.clone())] {
                let event = Event { id, key: key.clone(), record: record.clone(), previous };
                let record = event.record.as_ref();
                let event = Event {
                    // The JSON has only one `revision`, so the record must have the same revision
                    // as the event.
                    record: record.map(|it| Record { mod_revision: 9, ..it.clone() }),
                    ..event
                };
                let json = EventJson {
                    event: &event,
                    with_previous: true,
                    more: true,
                    encoding: ValueEncoding::Text,
                };
                let json = serde_json::to_string(&json).unwrap();
                assert_eq!(parse_event("9.2", kind, &json), Some((event, true)), "{json}");
            }
        }
    }

    /// Checks that `\/` is accepted in base64 fields, because some JSON encoders escape every
    /// slash.
    #[test]
    fn an_item_may_have_escapes_in_base64() {
        let item = parse_item(r#"{"key":"a\/b","value_b64":"\/w=="}"#);
        assert_eq!(item, Ok((Bytes::from_static(b"a/b"), Bytes::from_static(b"\xff"))));
    }

    #[test]
    fn bytes_that_are_not_utf8_are_shown_in_base64() {
        let items = vec![
            (Bytes::from_static(b"a"), record(b"blue")),
            (Bytes::from_static(b"\xff"), record(b"\xfe")),
        ];
        let json = |shape| {
            let (items, next) = (items.clone(), Some("z".into()));
            let list_result =
                ListResult { shape, items, count: 2, next, revision: 9, slots_digest: 0 };
            let page = PageJson {
                list_result: &list_result,
                cluster: None,
                encoding: ValueEncoding::Text,
            };
            serde_json::to_string(&page).unwrap()
        };
        let text = json(ListShape::Items);
        assert_eq!(
            text,
            "{\"items\":[{\"key\":\"a\",\"value\":\"blue\",\"revision\":7,\"create_revision\":1,\
             \"version\":3},{\"key_b64\":\"/w==\",\"value_b64\":\"/g==\",\"revision\":7,\
             \"create_revision\":1,\"version\":3}],\"next\":\"eg\",\"count\":2,\"revision\":9}"
        );
        assert!(!json(ListShape::Keys).contains("value"));
        assert_eq!(json(ListShape::Count), "{\"count\":2,\"revision\":9}");

        let page: ReceivedPage = serde_json::from_str(&text).unwrap();
        let received: Vec<_> = page.items.into_iter().map(|it| it.decode().unwrap()).collect();
        assert_eq!(received, items);
        assert_eq!(decode_cursor(page.next.unwrap().as_bytes()).unwrap(), "z");
        let without_key = r#"{"revision":7,"create_revision":1,"version":3}"#;
        assert!(serde_json::from_str::<ReceivedItem>(without_key).unwrap().decode().is_none());
        let bad_value = without_key.replacen('{', r#"{"key":"a","value_b64":"?","#, 1);
        assert!(serde_json::from_str::<ReceivedItem>(&bad_value).unwrap().decode().is_none());
    }
}
