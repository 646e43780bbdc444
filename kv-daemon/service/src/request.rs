//! The requests that clients make to the key-value service, and the answers and failures they get.
//!
//! The HTTP server converts an HTTP request to a [`Request`], and an [`Answer`] or [`Failure`] to
//! an HTTP response. A follower that forwards a request to the leader sends and receives the same
//! types.
//!
//! The store's *revision* is a counter of its changes. Several clusters can share a *shard map*,
//! which assigns each *slot* (a group of keys) to one of them.

mod denial;
mod failure;
mod unready;

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use carp::ClusterName;
use carp::json::JSON_BYTES_MAX;
use serde::{Deserialize, Serialize};

pub use self::denial::{Denial, OverQuota};
pub use self::failure::{DAMAGED_VALUE, Failure, Outcome, Reason, SEVERAL_CLUSTERS};
pub use self::unready::Unready;
use crate::key_range::KeyRange;
use crate::legacy_map;
use crate::rights::RightsCommand;
use crate::shard_messages::{ShardAnswer, ShardRequest};
use crate::store::command::Command;
use crate::store::files::FileCommand;

/// The longest key, in bytes. The shortest is 1.
pub const KEY_BYTES_MAX: usize = 4096;

/// The largest value that any node can accept: 1 GiB. A node's own limit may be lower.
pub const VALUE_BYTES_MAX: u64 = 1 << 30;

/// The longest idempotency key, in bytes. The shortest is 1.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;

/// The shortest and the longest time to live, in milliseconds: a second, and ten years of 365 days.
pub const TTL_MS_RANGE: std::ops::RangeInclusive<u64> = 1000..=315_360_000_000;

/// The maximum number of items in one page of a list.
pub const LIST_ITEMS_MAX: u32 = 10_000;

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
        command: Arc<Command>,
        /// See [`Condition::idempotency_key`].
        idempotency_key: Option<Bytes>,
    },
    /// Brings a part of a streamed put to the leader.
    Upload {
        /// Chunks, or what ends the upload.
        part: Arc<FileCommand>,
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

/// What is known about a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseInfo {
    /// The id of the lease.
    pub id: u64,
    /// The lease's time to live, counted from the last renewal.
    pub ttl_ms: u64,
    /// The time until the lease expires. Only the leader knows this.
    pub left_ms: Option<u64>,
    /// The keys attached to the lease, in order; at most the first 1000.
    pub keys: Vec<Bytes>,
    /// The number of keys attached to the lease, without those that the client may neither read nor write.
    pub key_count: u64,
}

/// How long a key lives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiry {
    /// Until it is deleted.
    #[default]
    Never,
    /// The key is deleted unless it is written again within this time.
    After {
        /// Within [`TTL_MS_RANGE`].
        ttl_ms: u64,
    },
    /// The key is deleted when this lease ends.
    WithLease {
        /// The id of the lease.
        id: u64,
    },
}

/// The consistency of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadLevel {
    /// The read sees every write that was acknowledged before the read began (Ongaro's Raft thesis,
    /// section 6.4).
    #[default]
    Linearizable,
    /// The read sees the state of this node, which may lag behind the leader's. With `max_stale`,
    /// the read fails if this node has not heard from the leader for longer than that.
    Stale {
        /// The longest time since the last contact with the leader.
        max_stale: Option<Duration>,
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

/// Selects the keys of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListQuery {
    /// Only the keys in this range are listed.
    pub range: KeyRange,
    /// Whether the keys are listed in descending order.
    pub reverse: bool,
    /// Continue after this key, in the order of the list: the last key of the previous page.
    pub after: Option<Bytes>,
    /// The maximum number of items in the page: 1 to 10,000.
    pub limit: u32,
    /// Whether the list contains whole items, only keys, or only their number.
    pub shape: ListShape,
}

/// What a list contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListShape {
    /// Keys, values and revisions.
    #[default]
    Items,
    /// Keys only.
    Keys,
    /// Only the number of matching keys, ignoring `after` and `limit`.
    Count,
}

/// A key's value and its revisions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The value.
    pub value: Bytes,
    /// The store's revision when the key was created.
    pub create_revision: u64,
    /// The store's revision when the key was last changed. Clients see it as the ETag.
    pub mod_revision: u64,
    /// The number of writes since the key was created; 1 after the first.
    pub version: u64,
    /// The id of the key's lease; 0 if the key never expires, or has its own time to live instead
    /// of a lease.
    pub lease: u64,
}

/// The position of a change in the history of the store. It is the same on every node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EventId {
    /// The store's revision after the change.
    pub revision: u64,
    /// The index of this change among the changes of one transaction, from 0.
    pub number: u32,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The position of the change in the history.
    pub id: EventId,
    /// The key.
    pub key: Bytes,
    /// The record after the change; `None` if the key was deleted.
    pub record: Option<Record>,
    /// The record before the change; `None` if the key did not exist.
    pub previous: Option<Record>,
}

/// Formats the id as `REVISION.NUMBER`, such as `7.0`.
impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.revision, self.number)
    }
}

impl FromStr for EventId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<EventId, &'static str> {
        let parse = || {
            let (revision, number) = text.split_once('.')?;
            Some(EventId { revision: revision.parse().ok()?, number: number.parse().ok()? })
        };
        parse().ok_or("an event id must have the form REVISION.NUMBER, such as 7.0")
    }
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

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionResult {
    /// Whether all compares (conditions) held. If so, the `then` branch was executed; if not, the
    /// `otherwise` branch.
    pub succeeded: bool,
    /// The store's revision after the transaction.
    pub revision: u64,
    /// The result of each operation that was executed, in order.
    pub operations: Vec<OperationResult>,
}

/// The result of one operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationResult {
    /// A key was written.
    Put {
        /// Whether the key was created.
        created: bool,
        /// The number of writes since the key was created.
        version: u64,
    },
    /// Keys were deleted.
    Deleted {
        /// The number of deleted keys.
        deleted: u64,
    },
    /// A key was read. The record is `None` if the key does not exist.
    Got(Option<Record>),
    /// Keys were listed.
    Listed(Box<ListResult>),
    /// The expiry of a key was set.
    ExpirySet {
        /// Whether the key exists.
        found: bool,
    },
    /// A nested transaction. The results of its operations follow this entry in the same flat list.
    /// Nested lists would have to be decoded recursively, and then a malformed message from another
    /// node could overflow the stack.
    Transaction {
        /// Whether all its compares held.
        succeeded: bool,
        /// How many of the following results belong to the nested transaction, at any depth.
        result_count: u32,
    },
}

/// A page of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListResult {
    /// The shape that the query asked for.
    pub shape: ListShape,
    /// The keys and their records, in the requested order. For [`ListShape::Keys`], the values are
    /// left out. For [`ListShape::Count`], there are no items.
    pub items: Vec<(Bytes, Record)>,
    /// The number of items in this page; for [`ListShape::Count`], the number of all matching keys.
    pub count: u64,
    /// The last key of this page, if more pages follow. Pass it as [`ListQuery::after`] to get the
    /// next page.
    pub next: Option<Bytes>,
    /// The store's revision.
    pub revision: u64,
    /// A hash of the set of slots that this cluster served when it read the page
    /// ([`carp::Ownership::slots_digest`]). A node that merges the pages of several clusters uses
    /// their digests to check that no moving slot was missed or listed twice. The digest is 0 if
    /// there is no shard map, or if the list is part of a transaction.
    pub slots_digest: u64,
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

impl ListQuery {
    /// Checks the limits that are the same on every node. The error states the violated rule.
    pub fn validate(&self) -> Result<(), &'static str> {
        match (1..=LIST_ITEMS_MAX).contains(&self.limit) {
            true => Ok(()),
            false => Err("the limit of a list must be between 1 and 10000"),
        }
    }
}
