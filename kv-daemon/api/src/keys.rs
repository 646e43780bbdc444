//! Keys, their records and their changes, and how they are asked for.
//!
//! The store's *revision* is a counter of its changes.

use crate::key_range::KeyRange;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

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

/// The minimum time for which the answer to a write is saved, so that a retry gets the same answer.
pub const ANSWERS_KEPT_FOR: Duration = Duration::from_secs(600);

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

impl ListQuery {
    /// Checks the limits that are the same on every node. The error states the violated rule.
    pub fn validate(&self) -> Result<(), &'static str> {
        match (1..=LIST_ITEMS_MAX).contains(&self.limit) {
            true => Ok(()),
            false => Err("the limit of a list must be between 1 and 10000"),
        }
    }
}
