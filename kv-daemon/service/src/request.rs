//! The requests that clients make to the key-value service, and the answers and failures they get.
//!
//! The HTTP server converts an HTTP request to a [`Request`], and an [`Answer`] or [`Failure`] to
//! an HTTP response. A follower that forwards a request to the leader sends and receives the same
//! types.
//!
//! The store's *revision* is a counter of its changes. Several clusters can share a *shard map*,
//! which assigns each *slot* (a group of keys) to one of them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use carp::json::JSON_BYTES_MAX;
use carp::{ClusterName, Moved};
use serde::{Deserialize, Serialize};

use crate::key_range::KeyRange;
use crate::legacy_map;
use crate::shard_messages::{ShardAnswer, ShardRequest};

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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Reads and writes several keys in one atomic step. Create this request with
    /// [`Command::into_request`](crate::store::command::Command::into_request).
    Transaction {
        /// The encoded [`Command`](crate::store::command::Command). The server also uses this field for a command
        /// about rights, a step of an upload, or another request together with its user. The first byte says which.
        command: Bytes,
        /// Whether the transaction only reads. A read-only transaction needs no log entry.
        only_reads: bool,
        /// See [`Condition::idempotency_key`].
        idempotency_key: Option<Bytes>,
    },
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

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// What went wrong.
    pub reason: Reason,
    /// Whether a failed write may still have been applied; `None` for reads.
    pub outcome: Option<Outcome>,
}

impl Failure {
    /// A failure whose `outcome` is `None`. Use it where no write is in doubt, such as for a read.
    pub fn from_reason(reason: Reason) -> Failure {
        Failure { reason, outcome: None }
    }
}

/// Whether a failed write may have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The write was not applied and never will be.
    NotApplied,
    /// The write may have been applied, or may be applied later.
    Unknown,
}

/// What went wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// No leader could be found in time.
    NoLeader,
    /// The leader changed or became unreachable while the write was in progress.
    LeaderLost,
    /// The node has too many requests in progress; the client can retry after a moment.
    Busy,
    /// The request's deadline passed.
    Deadline,
    /// The disk is full. Reads still work.
    NoSpace,
    /// The store has reached its quota, and the write needs more memory.
    Quota,
    /// The value is larger than this node allows.
    TooLarge {
        /// The limit, in bytes.
        bytes_max: u64,
    },
    /// A read with `max_stale` reached a node that has not heard from the leader for longer than
    /// that.
    TooStale {
        /// The time since the last contact with a leader; `None` if there was none.
        last_contact: Option<Duration>,
    },
    /// The requested revision is so old that the store has discarded it from its history.
    Compacted {
        /// The oldest revision that can be read.
        oldest: u64,
    },
    /// The store of this node has not reached the requested revision.
    FutureRevision {
        /// The revision of the store.
        current: u64,
    },
    /// There is no such lease, or it has just ended.
    NoLease {
        /// The id of the lease.
        id: u64,
    },
    /// There is a lease with this id already.
    LeaseExists {
        /// The id of the lease.
        id: u64,
    },
    /// The idempotency key was already used for a different write.
    IdempotencyKeyReused,
    /// The write has an idempotency key, so its answer must be saved for retries, but the store has
    /// no room for more saved answers.
    TooManyIdempotencyKeys,
    /// The request was forwarded too many times, because nodes disagreed about the leader, or
    /// clusters disagreed about the owner of the key.
    TooManyHops,
    /// This node is stopping.
    ShuttingDown,
    /// This node has not formed or joined a cluster yet.
    Forming,
    /// This node is restoring its state from its log or a snapshot, and cannot serve the request
    /// yet.
    Restoring,
    /// The request breaks a rule of the store, or another node sent something that this version
    /// cannot read.
    Invalid {
        /// The rule, as a sentence for the client.
        why: String,
    },
    /// The ranges of a transaction cover too many keys for one atomic step, or a lease would get
    /// too many keys.
    TooManyKeys,
    /// The key belongs to another cluster. This reason is sent to clients that keep their own shard
    /// map, so that they can correct that map.
    Moved(#[serde(with = "moved_as_json")] Box<Moved>),
    /// The keys of the request belong to more than one cluster.
    SeveralClusters {
        /// The keys of each cluster.
        owners: BTreeMap<ClusterName, Vec<Bytes>>,
    },
    /// The key is moving to another cluster, and the request could not wait any longer for the last
    /// step of that move.
    Moving,
    /// No node of the cluster that owns the key could be reached.
    Unreachable {
        /// The name of that cluster.
        cluster: ClusterName,
    },
    /// Another cluster has a newer shard map. This cluster must get that map before it can answer.
    MapBehind {
        /// The epoch of the newer map.
        epoch: u64,
    },
    /// A cluster that is listed in the shard map has no shard map itself, so it may hold keys that
    /// belong to other clusters.
    MapMissing {
        /// The name of that cluster.
        cluster: ClusterName,
    },
    /// The shard map was rejected; the previous one stays in use.
    MapRefused {
        /// The reason, as a sentence for the client.
        why: String,
    },
    /// This node started with an empty disk and formed a cluster of its own, but another cluster
    /// expects a member at this node's address. This node is probably that member and has lost its
    /// disk, so it refuses to answer from its own store.
    ExpectedByOtherCluster {
        /// The id of the other cluster.
        cluster: String,
    },
    /// This node was removed from its cluster.
    Removed {
        /// The URLs of the other members at the time of the removal.
        others: Vec<String>,
    },
    /// A transaction has a `PutKeepingExpiry` operation for a key that does not exist. That
    /// operation can only update an existing key.
    KeyNotFound,
    /// A transaction puts a key more than once.
    DuplicateKey {
        /// The key.
        key: Bytes,
    },
}

impl Reason {
    /// Creates a [`Reason::Invalid`]. `why` states the rule that the request breaks.
    pub fn invalid(why: impl Into<String>) -> Reason {
        Reason::Invalid { why: why.into() }
    }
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
        if let Request::Shard(request) = self {
            return matches!(**request, ShardRequest::Export(..));
        }
        !matches!(
            self,
            Request::Get { .. }
                | Request::List { .. }
                | Request::Transaction { only_reads: true, .. }
                | Request::Lease {
                    action: LeaseAction::Renew { .. }
                        | LeaseAction::Show { .. }
                        | LeaseAction::List { .. },
                    ..
                }
        )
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
            | Request::Lease { idempotency_key, .. } => {
                *idempotency_key = key;
            }
            Request::Get { .. }
            | Request::List { .. }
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
            | Request::Lease { idempotency_key, .. } => idempotency_key.as_ref(),
            Request::Get { .. }
            | Request::List { .. }
            | Request::SetMap { .. }
            | Request::Shard(_)
            | Request::Compact { .. } => None,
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
                | LeaseAction::Renew { id }
                | LeaseAction::Show { id } => require(*id != 0, "a lease id must not be 0"),
                LeaseAction::List { .. } => Ok(()),
            },
            Request::Transaction { .. } | Request::Compact { .. } | Request::Shard(_) => Ok(()),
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

/// Encodes a [`carp::Moved`] (a redirect to the cluster that owns a key) as the same JSON that
/// clients get. JSON is used here because its parser also validates the redirect.
mod moved_as_json {
    use carp::Moved;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(moved: &Moved, serializer: S) -> Result<S::Ok, S::Error> {
        moved.to_json().serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<Moved>, D::Error> {
        let json = String::deserialize(deserializer)?;
        let moved = Moved::from_json(json.as_bytes());
        moved.map(Box::new).ok_or_else(|| D::Error::custom("not a valid redirect"))
    }
}
