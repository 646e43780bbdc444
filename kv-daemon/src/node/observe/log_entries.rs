//! Describes an entry of the log for `GET /events`. A description never contains the value of a
//! key. It contains the key itself only if the client is allowed to read that key.

use bytes::Bytes;
use kv_api::json::insert_bytes;
use kv_api::transaction::{Command, KeyOrRange, Operation};
use kv_service::call::readiness::Purpose;
use kv_service::rights::Principal;
use kv_service::store::LogCommand;
use kv_service::store::entry::Entry;
use kv_service::store::files::FileCommand;
use raft_core::types::{self, LogPosition, Payload};
use serde_json::{Map, Value};

use crate::node::KvNode;
use crate::node::access::client::Client;
use crate::node::access::{Access, Modes};

/// Commands above this size are not decoded, because decoding them would delay the other clients
/// that this thread serves.
const DECODED_BYTES_MAX: usize = 16 << 10;

/// The newest entries of this node's log, as a client may see them. Those in `known` get no description.
pub async fn newest(
    node: &KvNode,
    client: &Client,
    count_max: usize,
    known: &[LogPosition],
) -> Option<(Vec<LogPosition>, Vec<Value>)> {
    let raft = node.raft()?;
    let mut entries = raft.handle.newest_entries(count_max).await?;
    let applied = raft.status().core.applied;
    node.check_readiness(Purpose::Keys).ok()?;
    let access = node.access_of(client).ok()?;
    // An entry with a user was made under rights that this node has only once it has applied that entry.
    let is_ahead_of_rights = |entry: &types::Entry| {
        applied < entry.position.index
            && matches!(&entry.payload, Payload::Command(it) if Principal::unguard(it).is_some())
    };
    match entries.iter().position(is_ahead_of_rights).filter(|_| client.depends_on_rights()) {
        Some(0) => return None,
        Some(count) => entries.truncate(count),
        None => {}
    }
    let unknown = entries.iter().filter(|entry| !known.contains(&entry.position));
    let descriptions = unknown.map(|entry| describe(entry, access.as_deref())).collect();
    Some((entries.iter().map(|entry| entry.position).collect(), descriptions))
}

/// Returns a JSON object with `index`, `term` and `kind`. If the entry is a command that the client
/// may see, the object also has `bytes` (the command's size) and, for a put or delete of one key,
/// `key`. `access` says what the client's token allows; it is `None` if clients need no token.
fn describe(entry: &types::Entry, access: Option<&Access>) -> Value {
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
    let prefix_limited_access = access.filter(|access| !access.readable.is_everything());
    if let Some(guarded) = Principal::unguard(bytes) {
        return visible_kind_and_key(&guarded.ok()?.1, access);
    }
    let is_large = DECODED_BYTES_MAX < bytes.len();
    // The last entry of an upload may be large, although its command is not.
    let entry = (!is_large || FileCommand::is_kind_of(bytes)).then(|| Entry::decode(bytes));
    let command = match entry.and_then(Result::ok) {
        Some(Entry::File(FileCommand::Finish(finish))) => {
            return visible_kind_and_key(&finish.command, access);
        }
        Some(Entry::Command(LogCommand::WithIdempotencyKey { command, .. })) => Some(*command),
        Some(Entry::Command(command)) => Some(command),
        Some(Entry::Legacy) => LogCommand::decode(bytes).ok(),
        Some(
            Entry::Raise { .. }
            | Entry::Control(_)
            | Entry::File(_)
            | Entry::Reservation(_)
            | Entry::Compare(_)
            | Entry::Rights(_)
            | Entry::Guarded(..),
        )
        | None => None,
    };
    let kind = match command {
        Some(LogCommand::Transaction(command, _)) => {
            let can_read_all_keys = |access: &Access| {
                command
                    .key_ranges()
                    .iter()
                    .all(|range| access.check_range(range, Modes::READ).is_ok())
            };
            return prefix_limited_access
                .is_none_or(can_read_all_keys)
                .then(|| kind_and_key(&command));
        }
        Some(LogCommand::Lease(_)) => "lease",
        Some(LogCommand::SetMap(_) | LogCommand::Move(_)) => "sharding",
        _ if is_large => "large",
        _ => "upkeep",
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
