//! The requests that clients and nodes make to the key-value service, and the answers they get.
//! Failures, and the types that clients share, are in `kv-api`.
//!
//! The HTTP server converts an HTTP request to a [`Request`], and an [`Answer`] to an HTTP response.
//! Between nodes, both travel in the form that `codec` gives them.
//!
//! The store's *revision* is a counter of its changes. Several clusters can share a *shard map*,
//! which assigns each *slot* (a group of keys) to one of them.

mod encoded;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use carp::ClusterName;
use carp::json::JSON_BYTES_MAX;
use kv_api::keys::{
    IDEMPOTENCY_KEY_BYTES_MAX, KEY_BYTES_MAX, LeaseInfo, ListQuery, ListResult, ReadLevel, Record,
    TTL_MS_RANGE, TransactionResult,
};
use kv_api::transaction::Command;
use serde::{Deserialize, Serialize};

pub use self::encoded::Encoded;
use crate::legacy_map;
use crate::rights::RightsCommand;
use crate::shard_messages::{ShardAnswer, ShardRequest};
use crate::store::files::FileCommand;

/// A request to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Reads the value of a key.
    Get {
        /// 1 to [`KEY_BYTES_MAX`] bytes.
        key: Bytes,
        /// Read the state at this revision; `None`: the current one.
        revision: Option<u64>,
        /// Whether the answer may be stale.
        level: ReadLevel,
    },
    /// Sets the value of a key.
    Put {
        /// 1 to [`KEY_BYTES_MAX`] bytes.
        key: Bytes,
        /// Any bytes; may be empty.
        value: Bytes,
        /// The write is carried out only if this condition holds.
        condition: Condition,
    },
    /// Deletes a key. Deleting a key that does not exist is not an error.
    Delete {
        /// 1 to [`KEY_BYTES_MAX`] bytes.
        key: Bytes,
        /// The key is deleted only if this condition holds.
        condition: Condition,
    },
    /// Reads and writes several keys in one atomic step. One that only reads needs no log entry.
    Transaction {
        /// The transaction.
        command: Encoded<Command>,
        /// See [`Condition::idempotency_key`].
        idempotency_key: Option<Bytes>,
    },
    /// Brings a part of a streamed put to the leader.
    Upload {
        /// Chunks, or what ends the upload.
        part: Encoded<FileCommand>,
        /// That of the put, with its last part.
        idempotency_key: Option<Bytes>,
    },
    /// Changes users, roles and tokens, or passes them from cluster to cluster.
    Rights(Arc<RightsCommand>),
    /// Grants, renews or ends a lease, or shows leases.
    Lease {
        /// What to do.
        action: LeaseAction,
        /// Used only for routing, if several clusters share a shard map: the request goes to the
        /// cluster that owns this key. Pass any key of the cluster that holds the lease.
        key: Option<Bytes>,
        /// See [`Condition::idempotency_key`].
        idempotency_key: Option<Bytes>,
    },
    /// Lists keys in order.
    List {
        /// Which keys, and how many.
        query: ListQuery,
        /// Read the state at this revision; `None`: the current one.
        revision: Option<u64>,
        /// Whether the answer may be stale.
        level: ReadLevel,
    },
    /// Replaces this cluster's shard map.
    SetMap {
        /// The name of this cluster.
        cluster: ClusterName,
        /// The `carp::ShardMap` as JSON, at most [`JSON_BYTES_MAX`] bytes.
        map_json: Bytes,
    },
    /// Discards the history before a revision. If there are very many changes to discard, only the
    /// oldest are discarded, and the request has to be repeated.
    Compact {
        /// The oldest revision to keep.
        revision: u64,
    },
    /// A request from another cluster about the shard map or a move of slots.
    Shard(Box<ShardRequest>),
}

/// A request about leases. The client or the store chooses the id of a lease. No lease has the id
/// 0, so `Grant` uses 0 to mean "no id given".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseAction {
    /// Creates a lease.
    Grant {
        /// The id of the lease; 0 lets the store choose an id.
        id: u64,
        /// The time to live, counted from the last renewal; within [`TTL_MS_RANGE`].
        ttl_ms: u64,
    },
    /// Ends a lease and deletes its keys.
    Revoke {
        /// The id of the lease.
        id: u64,
    },
    /// Resets a lease's remaining time to its full time to live.
    Renew {
        /// The id of the lease.
        id: u64,
        /// Whether the answer has to name and count the keys of the lease.
        #[serde(skip)]
        with_keys: bool,
    },
    /// Shows a lease, with the time that it has left.
    Show {
        /// The id of the lease.
        id: u64,
    },
    /// Lists the ids of up to 10,000 leases.
    List {
        /// Continue after this id.
        after: u64,
    },
}

/// The condition under which a write is carried out. The default is unconditional.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// Requires that the key exists and that its `mod_revision` matches. In HTTP, this is
    /// `If-Match` or `?cas=N`.
    pub if_match: Option<RevisionMatch>,
    /// Requires that the key is absent or that its `mod_revision` does not match. In HTTP, this is
    /// `If-None-Match` or `?cas=0`.
    pub if_none_match: Option<RevisionMatch>,
    /// 1 to [`IDEMPOTENCY_KEY_BYTES_MAX`] bytes. A write that is repeated with the same idempotency
    /// key is not carried out again, and gets the same answer. In HTTP, this is `Idempotency-Key`.
    pub idempotency_key: Option<Bytes>,
}

/// The revisions that a condition compares with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RevisionMatch {
    /// `*`: every revision, so this tests only whether the key exists.
    Any,
    /// One of these revisions.
    Revisions(Vec<u64>),
}

/// The answer to a request. `revision` is the store's revision that a read saw or that a write
/// produced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The answer to [`Request::Get`].
    Got {
        /// `None` if the key does not exist.
        record: Option<Record>,
        /// The store's revision.
        revision: u64,
    },
    /// The answer to [`Request::Put`]. The key's `mod_revision` is `revision`.
    Put {
        /// The store's revision after the write.
        revision: u64,
        /// Whether the write created the key.
        created: bool,
        /// The number of writes since the key was created.
        version: u64,
    },
    /// The answer to [`Request::Delete`].
    Deleted {
        /// The number of deleted keys: 0 or 1.
        deleted: u64,
        /// The store's revision.
        revision: u64,
    },
    /// The condition did not hold: nothing was changed.
    ConditionFailed {
        /// The key's `mod_revision`, if it exists.
        current: Option<u64>,
        /// The store's revision.
        revision: u64,
    },
    /// The answer to [`Request::Transaction`].
    Transaction(TransactionResult),
    /// The answer to [`LeaseAction::Grant`].
    LeaseGranted {
        /// The id of the lease.
        id: u64,
        /// The lease's time to live, counted from the last renewal.
        ttl_ms: u64,
    },
    /// The answer to [`LeaseAction::Revoke`].
    LeaseRevoked {
        /// The number of deleted keys.
        deleted: u64,
        /// The store's revision.
        revision: u64,
    },
    /// The answer to [`LeaseAction::Renew`] and [`LeaseAction::Show`].
    Lease(LeaseInfo),
    /// The answer to [`LeaseAction::List`].
    Leases(Vec<u64>),
    /// The answer to [`Request::List`].
    Listed(ListResult),
    /// The answer to [`Request::SetMap`].
    MapSet {
        /// The epoch (version number) of the current map.
        epoch: u64,
        /// Whether this request replaced the map; `false` if the cluster already had it.
        changed: bool,
    },
    /// The answer to [`Request::Compact`].
    Compacted {
        /// The oldest revision that can be read now.
        oldest: u64,
    },
    /// The answer to [`Request::Shard`].
    Shard(ShardAnswer),
}

impl From<ShardRequest> for Request {
    fn from(request: ShardRequest) -> Request {
        Request::Shard(Box::new(request))
    }
}

/// A node that has not heard from its leader for this long refuses to report. The cluster that
/// wants the report then asks another node, which may have newer information.
const REPORT_AGE_MAX: Duration = Duration::from_secs(2);

impl ShardRequest {
    fn read_level(&self) -> ReadLevel {
        match self {
            ShardRequest::Report { .. } => ReadLevel::Stale { max_stale: Some(REPORT_AGE_MAX) },
            ShardRequest::Outcome(_) => ReadLevel::Stale { max_stale: None },
            ShardRequest::Export(..) | ShardRequest::Piece { .. } | ShardRequest::Holdings => {
                ReadLevel::Linearizable
            }
        }
    }
}

impl Request {
    /// Whether the request can change the store.
    pub fn is_write(&self) -> bool {
        match self {
            Request::Get { .. } | Request::List { .. } => false,
            Request::Transaction { command, .. } => !command.only_reads(),
            Request::Rights(command) => !matches!(**command, RightsCommand::Fetch { .. }),
            Request::Lease { action, .. } => {
                matches!(action, LeaseAction::Grant { .. } | LeaseAction::Revoke { .. })
            }
            Request::Shard(request) => matches!(**request, ShardRequest::Export(..)),
            Request::Put { .. }
            | Request::Delete { .. }
            | Request::Upload { .. }
            | Request::SetMap { .. }
            | Request::Compact { .. } => true,
        }
    }

    /// The consistency that a read needs. Gets and lists choose it themselves, and for a shard
    /// request it depends on the kind. All other requests are linearizable.
    pub(crate) fn read_level(&self) -> ReadLevel {
        match self {
            Request::Get { level, .. } | Request::List { level, .. } => *level,
            Request::Shard(request) => request.read_level(),
            _ => ReadLevel::Linearizable,
        }
    }

    /// Whether this is a read that only the leader can answer.
    pub(crate) fn is_leader_only_read(&self) -> bool {
        matches!(
            self,
            Request::Lease { action: LeaseAction::Renew { .. } | LeaseAction::Show { .. }, .. }
        )
    }

    /// Sets the idempotency key of a write. Other requests stay as they are.
    #[must_use]
    pub fn with_idempotency_key(mut self, key: Option<Bytes>) -> Request {
        match &mut self {
            Request::Put { condition, .. } | Request::Delete { condition, .. } => {
                condition.idempotency_key = key;
            }
            Request::Transaction { idempotency_key, .. }
            | Request::Upload { idempotency_key, .. }
            | Request::Lease { idempotency_key, .. } => {
                *idempotency_key = key;
            }
            Request::Get { .. }
            | Request::List { .. }
            | Request::Rights(_)
            | Request::SetMap { .. }
            | Request::Shard(_)
            | Request::Compact { .. } => {}
        }
        self
    }

    /// The idempotency key of a write, if it has one.
    pub fn idempotency_key(&self) -> Option<&Bytes> {
        match self {
            Request::Put { condition, .. } | Request::Delete { condition, .. } => {
                condition.idempotency_key.as_ref()
            }
            Request::Transaction { idempotency_key, .. }
            | Request::Upload { idempotency_key, .. }
            | Request::Lease { idempotency_key, .. } => idempotency_key.as_ref(),
            Request::Get { .. }
            | Request::Rights(_)
            | Request::List { .. }
            | Request::SetMap { .. }
            | Request::Shard(_)
            | Request::Compact { .. } => None,
        }
    }

    /// Whether only nodes make such a request, and it neither reads nor changes a key for a client.
    pub(crate) fn is_between_nodes(&self) -> bool {
        match self {
            Request::Shard(_) => true,
            Request::Rights(command) => !matches!(**command, RightsCommand::Change(_)),
            Request::Upload { part, .. } => {
                matches!(**part, FileCommand::Stage { .. } | FileCommand::Abandon(_))
            }
            _ => false,
        }
    }

    /// Whether this is a [`Request::Upload`].
    pub fn is_part_of_upload(&self) -> bool {
        matches!(self, Request::Upload { .. })
    }

    /// The transaction of the request, also if it finishes an upload.
    pub(crate) fn transaction(&self) -> Option<Cow<'_, Command>> {
        match self {
            Request::Transaction { command, .. } => Some(Cow::Borrowed(command)),
            Request::Upload { part, .. } => part.transaction().map(Cow::Owned),
            _ => None,
        }
    }

    /// The key, for requests about a single key.
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Request::Get { key, .. } | Request::Put { key, .. } | Request::Delete { key, .. } => {
                Some(key)
            }
            Request::Lease { key, .. } => key.as_ref(),
            Request::Transaction { .. }
            | Request::Upload { .. }
            | Request::Rights(_)
            | Request::List { .. }
            | Request::SetMap { .. }
            | Request::Shard(_)
            | Request::Compact { .. } => None,
        }
    }

    /// Checks the limits that are the same on every node. The error is a message for the client
    /// that states the violated rule. [`Call`](crate::call::Call) also checks a transaction's
    /// command, and the size of values (a per-node limit).
    pub fn validate(&self) -> Result<(), &'static str> {
        let require = |holds: bool, rule| if holds { Ok(()) } else { Err(rule) };
        if let Some(idempotency_key) = self.idempotency_key() {
            let valid_lengths = 1..=IDEMPOTENCY_KEY_BYTES_MAX;
            require(
                valid_lengths.contains(&idempotency_key.len()),
                "an idempotency key must be 1 to 128 bytes long",
            )?;
        }
        if let Some(key) = self.key() {
            require(!key.is_empty(), "a key must not be empty")?;
            require(key.len() <= KEY_BYTES_MAX, "a key is at most 4096 bytes long")?;
        }
        match self {
            Request::Get { .. } | Request::Put { .. } | Request::Delete { .. } => Ok(()),
            Request::Lease { action, .. } => match action {
                LeaseAction::Grant { ttl_ms, .. } => {
                    let rule = "a time to live must be 1 second to 10 years";
                    require(TTL_MS_RANGE.contains(ttl_ms), rule)
                }
                LeaseAction::Revoke { id }
                | LeaseAction::Renew { id, .. }
                | LeaseAction::Show { id } => require(*id != 0, "a lease id must not be 0"),
                LeaseAction::List { .. } => Ok(()),
            },
            Request::Transaction { .. }
            | Request::Upload { .. }
            | Request::Rights(_)
            | Request::Compact { .. }
            | Request::Shard(_) => Ok(()),
            Request::List { query, .. } => query.validate(),
            Request::SetMap { map_json, .. } => {
                require(map_json.len() <= JSON_BYTES_MAX, "a shard map must not exceed 4 MiB")?;
                require(!legacy_map::is_map(map_json), "a shard map must have slot_owners")
            }
        }
    }
}
