//! Describes an entry of the log for `GET /events`. A description never contains a value. It
//! contains a key only if the client is allowed to read that key.

use bytes::Bytes;
use raft_core::types::{Entry, Payload};
use serde_json::{Map, Value};

use crate::front::access::Access;
use kv_client::json::insert_bytes;
use kv_service::store::LogCommand;
use kv_service::store::command::{Command, Keys, Operation};

/// Commands above this size are not decoded, because that would delay the other clients of this
/// thread.
const DECODED_BYTES_MAX: usize = 16 << 10;

/// Returns a JSON object with `index`, `term` and `kind`. A command that the client is allowed to
/// see also has `bytes` (its size), and a put or delete of one key also has `key`. `access` is
/// `None` if clients need no token.
pub fn describe(entry: &Entry, access: Option<&Access>) -> Value {
    let mut fields = Map::new();
    fields.insert("index".to_owned(), entry.position.index.0.into());
    fields.insert("term".to_owned(), entry.position.term.0.into());
    let kind = match &entry.payload {
        Payload::Noop => "new-leader",
        Payload::Membership(_) => "members",
        Payload::Command(bytes) => match visible_command(bytes, access) {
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
fn visible_command(
    bytes: &Bytes,
    access: Option<&Access>,
) -> Option<(&'static str, Option<Bytes>)> {
    let limited_access = access.filter(|access| access.has_prefixes());
    let decoded = (bytes.len() <= DECODED_BYTES_MAX).then(|| LogCommand::decode(bytes));
    let command = match decoded {
        Some(Ok(LogCommand::WithRetryKey { command, .. })) => Some(Ok(*command)),
        other => other,
    };
    let kind = match command {
        Some(Ok(LogCommand::Transaction(command, _))) => {
            let may_read = |access: &Access| {
                command.key_ranges().iter().all(|range| access.check_range(range).is_ok())
            };
            return limited_access.is_none_or(may_read).then(|| kind_and_key(&command));
        }
        Some(Ok(LogCommand::Lease(_))) => "lease",
        Some(Ok(LogCommand::SetMap(_) | LogCommand::Move(_))) => "sharding",
        Some(_) => "upkeep",
        None => "large",
    };
    limited_access.is_none().then_some((kind, None))
}

fn kind_and_key(command: &Command) -> (&'static str, Option<Bytes>) {
    // Ignore reads, because a simple write with `?prev` also contains a read of its key.
    let is_change = |operation: &&Operation| !matches!(operation, Operation::Get(_));
    let changes: Vec<&Operation> = command.then.iter().filter(is_change).collect();
    match changes[..] {
        [Operation::Put { key, .. }] | [Operation::Put { key, .. }, Operation::Expire { .. }] => {
            ("put", Some(key.clone()))
        }
        [Operation::Delete(Keys::One(key))] => ("delete", Some(key.clone())),
        _ => ("transaction", None),
    }
}
