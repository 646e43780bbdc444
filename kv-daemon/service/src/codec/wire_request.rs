//! A request as it is sent between nodes.

use bytes::Bytes;
use carp::ClusterName;
use kv_api::keys::{ListQuery, ReadLevel};
use raft_core::state_machine::Malformed;
use serde::{Deserialize, Serialize};

use super::malformed;
use crate::request::{Condition, Encoded, LeaseAction, Request};
use crate::rights::RightsCommand;
use crate::shard_messages::ShardRequest;
use crate::store::command::decode_requested;
use crate::store::files::FileCommand;

/// The idempotency key of a renewal without keys. No header can hold this byte.
const WITHOUT_KEYS: &[u8] = b"\0";

/// The variants of [`Request`] that the last release has, in its order.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum WireRequest {
    Get {
        key: Bytes,
        revision: Option<u64>,
        level: ReadLevel,
    },
    Put {
        key: Bytes,
        value: Bytes,
        condition: Condition,
    },
    Delete {
        key: Bytes,
        condition: Condition,
    },
    /// The first byte of `command` says what it is: a transaction, a part of an upload or a command
    /// about rights, each as in the log, or a guard with another request.
    Transaction {
        command: Bytes,
        only_reads: bool,
        idempotency_key: Option<Bytes>,
    },
    Lease {
        action: LeaseAction,
        key: Option<Bytes>,
        idempotency_key: Option<Bytes>,
    },
    List {
        query: ListQuery,
        revision: Option<u64>,
        level: ReadLevel,
    },
    SetMap {
        cluster: ClusterName,
        map_json: Bytes,
    },
    Compact {
        revision: u64,
    },
    Shard(Box<ShardRequest>),
}

impl WireRequest {
    pub fn of(request: Request) -> WireRequest {
        let only_reads = !request.is_write();
        let carrying = |command, idempotency_key| WireRequest::Transaction {
            command,
            only_reads,
            idempotency_key,
        };
        match request {
            Request::Get { key, revision, level } => WireRequest::Get { key, revision, level },
            Request::Put { key, value, condition } => WireRequest::Put { key, value, condition },
            Request::Delete { key, condition } => WireRequest::Delete { key, condition },
            Request::Transaction { command, idempotency_key } => {
                carrying(command.bytes().clone(), idempotency_key)
            }
            Request::Upload { part, idempotency_key } => {
                carrying(part.bytes().clone(), idempotency_key)
            }
            Request::Rights(command) => carrying(command.encode(), None),
            Request::Lease { action, key, mut idempotency_key } => {
                if let LeaseAction::Renew { with_keys: false, .. } = action {
                    idempotency_key = Some(WITHOUT_KEYS.into());
                }
                WireRequest::Lease { action, key, idempotency_key }
            }
            Request::List { query, revision, level } => {
                WireRequest::List { query, revision, level }
            }
            Request::SetMap { cluster, map_json } => WireRequest::SetMap { cluster, map_json },
            Request::Compact { revision } => WireRequest::Compact { revision },
            Request::Shard(request) => WireRequest::Shard(request),
        }
    }

    pub fn into_request(self) -> Result<Request, Malformed> {
        Ok(match self {
            WireRequest::Get { key, revision, level } => Request::Get { key, revision, level },
            WireRequest::Put { key, value, condition } => Request::Put { key, value, condition },
            WireRequest::Delete { key, condition } => Request::Delete { key, condition },
            WireRequest::Transaction { command, only_reads, idempotency_key } => {
                let request = if let Some(part) = FileCommand::decode(&command) {
                    Request::Upload { part: Encoded::new(part?, command), idempotency_key }
                } else if let Some(command) = RightsCommand::decode(&command) {
                    command?.into_request()
                } else {
                    let command = Encoded::new(decode_requested(&command)?, command);
                    Request::Transaction { command, idempotency_key }
                };
                if request.is_write() == only_reads {
                    return Err(malformed(
                        "request",
                        "its read-only flag does not match its operations",
                    ));
                }
                request
            }
            WireRequest::Lease { mut action, key, mut idempotency_key } => {
                if let LeaseAction::Renew { with_keys, .. } = &mut action {
                    *with_keys = idempotency_key.take_if(|it| *it == WITHOUT_KEYS).is_none();
                }
                Request::Lease { action, key, idempotency_key }
            }
            WireRequest::List { query, revision, level } => {
                Request::List { query, revision, level }
            }
            WireRequest::SetMap { cluster, map_json } => Request::SetMap { cluster, map_json },
            WireRequest::Compact { revision } => Request::Compact { revision },
            WireRequest::Shard(request) => Request::Shard(request),
        })
    }

    /// The fields that are sent as raw bytes.
    pub fn values(&mut self) -> Vec<&mut Bytes> {
        match self {
            WireRequest::Put { value, .. } => vec![value],
            WireRequest::Transaction { command, .. } => vec![command],
            WireRequest::SetMap { map_json, .. } => vec![map_json],
            _ => Vec::new(),
        }
    }
}
