//! Describes an entry of the log for `GET /events`. A description never contains the value of a
//! key. It contains the key itself only if the client is allowed to read that key.

use bytes::Bytes;
use raft_core::types::{Entry, Payload};
use serde_json::{Map, Value};

use crate::front::access::Access;
use kv_client::json::insert_bytes;
use kv_service::store::LogCommand;
use kv_service::store::command::{Command, KeyOrRange, Operation};
use kv_service::store::files::FileCommand;

/// Commands above this size are not decoded, because decoding them would delay the other clients
/// that this thread serves.
const DECODED_BYTES_MAX: usize = 16 << 10;

/// Returns a JSON object with `index`, `term` and `kind`. If the entry is a command that the client
/// may see, the object also has `bytes` (the command's size) and, for a put or delete of one key,
/// `key`. `access` says what the client's token allows; it is `None` if clients need no token.
pub fn describe(entry: &Entry, access: Option<&Access>) -> Value {
    let mut fields = Map::new();
    fields.insert("index".to_owned(), entry.position.index.0.into());
    fields.insert("term".to_owned(), entry.position.term.0.into());
    let kind = match &entry.payload {
        Payload::Noop => "new-leader",
        Payload::Membership(_) => "members",
        Payload::Command(bytes) => match visible_kind_and_key(bytes, access) {
            None => "hidden",
            Some((kind, key)) => {
                fields.insert("bytes".to_owned(), bytes.len().into());
                key.inspect(|key| insert_bytes(&mut fields, "key", key));
                kind
            }
        },
    };
    fields.insert("kind".to_owned(), kind.into());
    fields.into()
}

/// The kind of a command and its key, or `None` if the client is not allowed to see the command. A
/// client that is limited to key prefixes sees only transactions whose keys all lie within those
/// prefixes.
fn visible_kind_and_key(
    bytes: &Bytes,
    access: Option<&Access>,
) -> Option<(&'static str, Option<Bytes>)> {
    if let Some(Ok(FileCommand::Finish(finish))) = FileCommand::decode(bytes) {
        return visible_kind_and_key(&finish.command, access);
    }
    let prefix_limited_access = access.filter(|access| access.has_prefixes());
    let decoded = (bytes.len() <= DECODED_BYTES_MAX).then(|| LogCommand::decode(bytes));
    let command = match decoded {
        Some(Ok(LogCommand::WithIdempotencyKey { command, .. })) => Some(Ok(*command)),
        other => other,
    };
    let kind = match command {
        Some(Ok(LogCommand::Transaction(command, _))) => {
            let can_read_all_keys = |access: &Access| {
                command.key_ranges().iter().all(|range| access.check_range(range).is_ok())
            };
            return prefix_limited_access
                .is_none_or(can_read_all_keys)
                .then(|| kind_and_key(&command));
        }
        Some(Ok(LogCommand::Lease(_))) => "lease",
        Some(Ok(LogCommand::SetMap(_) | LogCommand::Move(_))) => "sharding",
        Some(_) => "upkeep",
        None => "large",
    };
    prefix_limited_access.is_none().then_some((kind, None))
}

fn kind_and_key(command: &Command) -> (&'static str, Option<Bytes>) {
    // Ignore reads, because a simple write with `?prev` (which asks for the previous value) also
    // contains a read of its key.
    let is_write = |operation: &&Operation| !matches!(operation, Operation::Get(_));
    let writes: Vec<&Operation> = command.then.iter().filter(is_write).collect();
    match writes[..] {
        [Operation::Put { key, .. }] | [Operation::Put { key, .. }, Operation::Expire { .. }] => {
            ("put", Some(key.clone()))
        }
        [Operation::Delete(KeyOrRange::One(key))] => ("delete", Some(key.clone())),
        _ => ("transaction", None),
    }
}
