//! The schemas of server-sent events. OpenAPI 3.1 can describe a stream only as text, so the
//! extension `x-events` gives the schema of the data for each name of an event.

#![expect(dead_code, reason = "only the schemas of these types are used")]

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

use crate::json::ReceivedItem;
use crate::json::keys::KeyJson;
use crate::json::status::ClusterReport;

pub fn of_watch(schemas: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "string", "x-events": {
        "put": schemas.subschema_for::<PutEvent>(),
        "delete": schemas.subschema_for::<DeleteEvent>(),
        "progress": schemas.subschema_for::<ProgressEvent>(),
        "compacted": schemas.subschema_for::<CompactedEvent>(),
        "moved": schemas.subschema_for::<MovedEvent>(),
    }})
}

pub fn of_raft(schemas: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "string", "x-events": {
        "role": schemas.subschema_for::<RoleEvent>(),
        "entries": schemas.subschema_for::<Vec<LogEntry>>(),
        "status": schemas.subschema_for::<ClusterReport>(),
    }})
}

/// A key was written.
#[derive(JsonSchema)]
struct PutEvent {
    #[serde(flatten)]
    key: KeyJson,
    /// The value as text; absent if `value_b64` is set.
    value: Option<String>,
    /// Instead of `value`: the same in base64.
    value_b64: Option<String>,
    /// The revision of the write.
    revision: u64,
    /// The revision at which the key was created.
    create_revision: u64,
    /// The number of writes since the key was created, including this one.
    version: u64,
    /// The id of the key's lease; absent if it has none.
    lease: Option<u64>,
    /// With `ttl`: the time to live of the key or of its lease, or 0 if that has ended; absent for a permanent key.
    ttl_ms: Option<u64>,
    /// With `prev`: the record that was replaced, or null.
    previous: Option<ReceivedItem>,
    /// True if the next event belongs to the same revision; otherwise absent.
    more: Option<bool>,
}

/// A key was deleted, or has expired.
#[derive(JsonSchema)]
struct DeleteEvent {
    #[serde(flatten)]
    key: KeyJson,
    /// The revision of the delete.
    revision: u64,
    /// With `prev`: the record that was deleted.
    previous: Option<ReceivedItem>,
    /// True if the next event belongs to the same revision; otherwise absent.
    more: Option<bool>,
}

/// The position of a watch that has nothing to send.
#[derive(JsonSchema)]
struct ProgressEvent {
    /// All changes up to this revision have been sent; 9000000000000000 for a range in several clusters. To resume, use the id of the event.
    revision: u64,
}

/// The watch ends, because its next changes have left the history.
#[derive(JsonSchema)]
struct CompactedEvent {
    /// The revision at which the history now begins; 0 if a cluster has left the store, or was restored.
    oldest_revision: u64,
}

/// With `Carp-Epoch` or `cluster`: the watch ends, because its keys belong to another cluster.
#[derive(JsonSchema)]
struct MovedEvent {
    /// The slot of the keys.
    slot: u32,
    /// The name of the cluster that owns the slot.
    owner: String,
    /// How many owners the slot has had, this one included.
    slot_epoch: u32,
    /// The epoch of the sender's shard map.
    epoch: u64,
    /// The URLs of the owner's nodes.
    urls: Vec<String>,
}

/// The role of the node or its leader has changed.
#[derive(JsonSchema)]
struct RoleEvent {
    /// The Raft term.
    term: u64,
    /// The new role, such as `leader` or `follower`.
    role: String,
    /// The name of the leader, or null if the node knows none.
    leader: Option<String>,
    /// The time since the change.
    ago_ms: u64,
}

/// An entry of the Raft log. Only a put or a delete of one key has a key.
#[derive(JsonSchema)]
struct LogEntry {
    /// Its place in the log.
    index: u64,
    /// The term of the leader that has appended it.
    term: u64,
    /// What it does, such as `put` or `members`; `hidden` if the client may not see that.
    kind: String,
    #[serde(flatten)]
    key: KeyJson,
    /// The size of its command.
    bytes: Option<u64>,
}
