//! The commands in the log that change keys: one transaction per entry. The commands about
//! sharding, leases and the answers kept for retries are in the modules `ownership`, `leases` and
//! `answers`.
//!
//! A [`Command`] consists of a list of compares (conditions), the operations to execute if all of
//! them hold, and the operations to execute otherwise. Put, compare-and-swap, delete and batches
//! are all expressed this way. The leader encodes a command (`encoding`) and every replica decodes
//! it. Decoding has the same result on every replica, so an invalid command changes nothing on any
//! of them ([`Reply::Malformed`]).

mod encoding;

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;
use carp::Ownership;
use carp::moves::ExportState;
use carp::ownership::MapRefused;
use carp::shard_map::Epoch;
use carp::slots::hashed_part;
use raft_core::state_machine::Malformed;

pub use self::encoding::DEPTH_MAX;
pub(crate) use self::encoding::{COMPACT, TRANSACTION, decode_compact, encode_compact};
use crate::key_range::KeyRange;
use crate::request::{
    Condition, Expiry, ListQuery, Reason, Request, RevisionMatch, TTL_MS_RANGE, TransactionResult,
};
use crate::store::answers::{KeepValues, encode_with_retry_key};
use crate::store::ownership::WrongCluster;
use crate::store::query::Query;

/// The maximum size of a transaction, in bytes, not counting its largest value. Each operation and
/// compare counts as at least `OPERATION_BYTES_MIN`.
pub const TRANSACTION_BYTES_MAX: usize = 8 << 20;

/// The approximate memory that an operation without a value takes while it is executed.
const OPERATION_BYTES_MIN: usize = 64;

/// A transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Command {
    /// The conditions. An empty list always holds.
    pub compares: Vec<Compare>,
    /// Executed, in order, if all compares hold.
    pub then: Vec<Operation>,
    /// Executed, in order, if a compare does not hold.
    pub otherwise: Vec<Operation>,
}

/// Which keys a compare or a delete is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Keys {
    /// A single key.
    One(Bytes),
    /// All keys of a range that exist.
    Range(KeyRange),
}

/// A condition on one key, or on each key of a range.
///
/// For a key that does not exist, the revisions and the version count as 0, and every condition on
/// the value fails. A range without keys is treated like a key that does not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The keys.
    pub keys: Keys,
    /// The condition.
    pub test: Test,
}

/// What a [`Compare`] tests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Test {
    /// Compares a numeric field of the record with the given number.
    Number(Field, Relation, u64),
    /// Compares the record's value with the given value, byte by byte.
    Value(Relation, Bytes),
    /// The `mod_revision` is one of these.
    RevisionAmong(Vec<u64>),
    /// The `mod_revision` is none of these.
    RevisionNotAmong(Vec<u64>),
}

/// A numeric field of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    /// The number of writes since the key was created.
    Version,
    /// The store's revision when the key was created.
    CreateRevision,
    /// The store's revision when the key was last changed.
    ModRevision,
    /// The id of the key's lease; 0 if the key has no lease, or only its own time to live.
    Lease,
}

/// How the number or value of the record relates to the given one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// `=`
    Equal,
    /// `!=`
    NotEqual,
    /// `>`
    Greater,
    /// `<`
    Less,
}

/// One step of a transaction. It sees the changes of the steps before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Sets the value of a key.
    Put {
        /// 1 to [`KEY_BYTES_MAX`](crate::request::KEY_BYTES_MAX) bytes.
        key: Bytes,
        /// At most [`VALUE_BYTES_MAX`](crate::request::VALUE_BYTES_MAX) bytes.
        value: Bytes,
    },
    /// Deletes keys. Deleting a key that does not exist is not an error.
    Delete(Keys),
    /// Reads a key.
    Get(Bytes),
    /// Lists keys.
    List(Box<ListQuery>),
    /// Sets how long a key lives. A later put of the key clears the expiry.
    Expire {
        /// 1 to [`KEY_BYTES_MAX`](crate::request::KEY_BYTES_MAX) bytes.
        key: Bytes,
        /// How long the key lives.
        expiry: Expiry,
    },
    /// Executes a nested transaction, which shares the revision of the outermost transaction. As in
    /// etcd, its compares see the store as it was before the outermost transaction.
    Transaction(Box<Command>),
    /// Reads a range in one step, filtered and sorted.
    Query(Box<Query>),
    /// Like a put, but the key has to exist, and keeps its expiry.
    Rewrite {
        /// 1 to [`KEY_BYTES_MAX`](crate::request::KEY_BYTES_MAX) bytes.
        key: Bytes,
        /// The new value; `None` keeps the current value.
        value: Option<Bytes>,
    },
}

/// The result of applying a command. It is the same on every replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The transaction was executed.
    Transaction(TransactionResult),
    /// The transaction is valid, but the store does not execute it. Nothing was changed.
    Refused(Refusal),
    /// A lease was created.
    Granted {
        /// The id of the lease.
        id: u64,
        /// The lease's time to live, counted from the last renewal.
        ttl_ms: u64,
    },
    /// Leases have ended, and their keys were deleted.
    LeasesEnded {
        /// The number of deleted keys.
        deleted: u64,
        /// The store's revision.
        revision: u64,
    },
    /// There is no such lease. Nothing was changed.
    NoLease {
        /// The id of the lease.
        id: u64,
    },
    /// There is a lease with this id already. Nothing was changed.
    LeaseExists {
        /// The id of the lease.
        id: u64,
    },
    /// Another command was carried out with the same retry key (idempotency key). Nothing was
    /// changed.
    RetryKeyReused,
    /// The command has a retry key, but there is no room to keep another answer for retries.
    /// Nothing was changed.
    TooManyRetryKeys,
    /// The store has too many leases or too many keys that expire. Nothing was changed.
    NoRoomForLeases,
    /// Old answers that were kept for retries were discarded.
    AnswersForgotten,
    /// A copy-on-write clone of the store at this entry was saved, so that the replicas can be
    /// compared (`SharedStore::take_checkpoint`).
    Checkpoint,
    /// Old changes were discarded from the history.
    Compacted {
        /// The oldest revision that can be read.
        oldest: u64,
    },
    /// The bytes are not a valid command. Nothing was changed.
    Malformed(Malformed),
    /// Some of the keys belong to another cluster. Nothing was changed.
    WrongCluster(WrongCluster),
    /// The command's shard map is now in use in this cluster.
    MapSet {
        /// The epoch of the shard map.
        epoch: Epoch,
        /// Whether the command replaced the map.
        changed: bool,
    },
    /// The shard map was rejected; the previous one stays in use.
    MapRefused(Box<MapRefused>),
    /// The state of a move after a step at its source; `None` if the source does not know the move.
    Export(Option<ExportState>),
    /// The result of a step at the destination of a move, or of a step that drops the keys left
    /// over from a move.
    Import {
        /// False if the step was repeated or came too late, or if there were no keys to drop.
        changed: bool,
    },
}

/// Why the store does not execute a valid transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The transaction's ranges cover more than 100,000 keys, or it would leave more than 100,000
    /// keys attached to one lease.
    TooManyKeys,
    /// The transaction's results exceed 8 MiB.
    ResultsTooLarge,
    /// The transaction attaches a key to a lease that does not exist.
    NoLease {
        /// The id of the lease.
        id: u64,
    },
    /// The transaction rewrites a key that does not exist.
    NoKey,
    /// The transaction reads a revision that is older than the history.
    Compacted {
        /// The oldest revision that can be read.
        oldest: u64,
    },
    /// The transaction reads a revision that the store has not reached.
    FutureRevision {
        /// The revision of the store.
        current: u64,
    },
}

impl From<Refusal> for Reason {
    fn from(refusal: Refusal) -> Reason {
        match refusal {
            Refusal::TooManyKeys => Reason::TooManyKeys,
            Refusal::ResultsTooLarge => Reason::invalid(
                "the results of the transaction are larger than 8 MiB; read less at a time",
            ),
            Refusal::NoLease { id } => Reason::NoLease { id },
            Refusal::NoKey => Reason::NoKey,
            Refusal::Compacted { oldest } => Reason::Compacted { oldest },
            Refusal::FutureRevision { current } => Reason::FutureRevision { current },
        }
    }
}

impl Command {
    /// Makes the transaction for a put or delete; `None` for other requests.
    pub fn of(request: &Request) -> Option<Command> {
        let (compares, operation, read) = transaction_parts(request)?;
        Some(Command { compares, then: vec![operation], otherwise: Vec::from_iter(read) })
    }

    /// Encodes the transaction for a put or delete, with its retry key if it has one; `None` for
    /// other requests. Needs fewer allocations than [`of`](Command::of) and
    /// [`encode`](Command::encode).
    pub fn encode_request(request: &Request) -> Option<Bytes> {
        let (compares, operation, read) = transaction_parts(request)?;
        let command =
            encoding::encode_lists(&compares, std::slice::from_ref(&operation), read.as_slice());
        Some(match request.retry_key() {
            Some(retry_key) => encode_with_retry_key(retry_key, &command, KeepValues::No),
            None => command,
        })
    }

    /// The request that executes this transaction.
    pub fn into_request(self) -> Request {
        let (command, only_reads) = (self.encode(), self.only_reads());
        Request::Transaction { command, only_reads, retry_key: None }
    }

    /// Whether either branch of the transaction gives a key a time to live or a lease.
    pub(crate) fn has_expiries(&self) -> bool {
        self.operations().any(|operation| match operation {
            Operation::Expire { expiry, .. } => *expiry != Expiry::Never,
            Operation::Transaction(inner) => inner.has_expiries(),
            _ => false,
        })
    }

    /// The ids of the leases that either branch attaches keys to, once per operation.
    pub(crate) fn leases(&self) -> Vec<u64> {
        let mut leases = Vec::new();
        for operation in self.operations() {
            match operation {
                Operation::Expire { expiry: Expiry::WithLease { id }, .. } => leases.push(*id),
                Operation::Transaction(inner) => leases.extend(inner.leases()),
                _ => {}
            }
        }
        leases
    }

    /// Whether both branches of the transaction are read-only.
    pub fn only_reads(&self) -> bool {
        self.operations().all(|operation| match operation {
            Operation::Put { .. }
            | Operation::Delete(_)
            | Operation::Expire { .. }
            | Operation::Rewrite { .. } => false,
            Operation::Get(_) | Operation::List(_) | Operation::Query(_) => true,
            Operation::Transaction(inner) => inner.only_reads(),
        })
    }

    /// Checks a client's transaction against the limits that are the same on every node. `length`
    /// is the length of the encoded transaction.
    pub fn validate(&self, length: usize) -> Result<(), Reason> {
        let sizes = self.measure();
        let size = length.max(sizes.estimated_bytes) - sizes.largest_value;
        if TRANSACTION_BYTES_MAX < size {
            return Err(Reason::invalid(format!(
                "a transaction may have at most 8 MiB, not counting its largest value; \
                 this one has {size} bytes"
            )));
        }
        self.check_branches().map(drop)
    }

    /// The size of the largest value that the transaction writes.
    pub fn largest_value(&self) -> usize {
        self.measure().largest_value
    }

    /// The keys that decide which cluster can execute the transaction. A range contributes the
    /// common prefix of its keys if that prefix has a hash tag (`{tag}`; see `routing_key`).
    pub(crate) fn routing_keys(&self) -> Vec<&[u8]> {
        let mut routing_keys = Vec::with_capacity(self.then.len() + 1);
        self.add_routing_keys(&mut routing_keys);
        routing_keys.into_iter().flatten().collect()
    }

    /// The keys that the transaction reads or writes.
    pub fn key_ranges(&self) -> Vec<KeyRange> {
        let range_of = |keys: &Keys| match keys {
            Keys::One(key) => KeyRange::of_key(key),
            Keys::Range(range) => range.clone(),
        };
        let mut ranges: Vec<KeyRange> =
            self.compares.iter().map(|compare| range_of(&compare.keys)).collect();
        for operation in self.operations() {
            match operation {
                Operation::Put { key, .. }
                | Operation::Rewrite { key, .. }
                | Operation::Expire { key, .. }
                | Operation::Get(key) => ranges.push(KeyRange::of_key(key)),
                Operation::Delete(keys) => ranges.push(range_of(keys)),
                Operation::List(query) => ranges.push(query.range.clone()),
                Operation::Query(query) => ranges.push(query.range.clone()),
                Operation::Transaction(inner) => ranges.extend(inner.key_ranges()),
            }
        }
        ranges
    }

    /// Whether the transaction might need keys of several clusters, so that no cluster can execute
    /// it atomically. That is the case if the shard map lists other clusters, and the transaction
    /// combines a range that can span several slots (groups of keys) with another compare or
    /// operation.
    pub(crate) fn spans_clusters(&self, ownership: &Ownership) -> bool {
        ownership.has_other_clusters() && self.combines_multi_slot_range()
    }

    /// Whether the transaction has a range that can span several slots, plus at least one other
    /// compare or operation.
    pub(crate) fn combines_multi_slot_range(&self) -> bool {
        let mut routing_keys = Vec::new();
        self.add_routing_keys(&mut routing_keys);
        1 < routing_keys.len() && routing_keys.iter().any(Option::is_none)
    }

    fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.then.iter().chain(&self.otherwise)
    }

    /// Adds the routing key (the key that decides the slot) of each compare and operation; `None`
    /// for a range that can span several slots.
    fn add_routing_keys<'a>(&'a self, routing_keys: &mut Vec<Option<&'a [u8]>>) {
        routing_keys.extend(self.compares.iter().map(|compare| compare.keys.routing_key()));
        for operation in self.operations() {
            match operation {
                Operation::Put { key, .. }
                | Operation::Rewrite { key, .. }
                | Operation::Expire { key, .. }
                | Operation::Get(key) => routing_keys.push(Some(key)),
                Operation::Delete(keys) => routing_keys.push(keys.routing_key()),
                Operation::List(query) => routing_keys.push(routing_key(&query.range)),
                Operation::Query(query) => routing_keys.push(routing_key(&query.range)),
                Operation::Transaction(inner) => inner.add_routing_keys(routing_keys),
            }
        }
    }

    fn measure(&self) -> TransactionSize {
        let overhead_bytes =
            OPERATION_BYTES_MIN * (self.compares.len() + self.then.len() + self.otherwise.len());
        let mut sum = TransactionSize { estimated_bytes: overhead_bytes, largest_value: 0 };
        for operation in self.operations() {
            let other = match operation {
                Operation::Put { value, .. } | Operation::Rewrite { value: Some(value), .. } => {
                    TransactionSize { estimated_bytes: value.len(), largest_value: value.len() }
                }
                Operation::Transaction(inner) => inner.measure(),
                Operation::Delete(_)
                | Operation::Get(_)
                | Operation::List(_)
                | Operation::Expire { .. }
                | Operation::Query(_)
                | Operation::Rewrite { value: None, .. } => continue,
            };
            sum.estimated_bytes += other.estimated_bytes;
            sum.largest_value = sum.largest_value.max(other.largest_value);
        }
        sum
    }

    /// Validates both branches, including nested transactions. Returns the keys that are put.
    fn check_branches(&self) -> Result<BTreeSet<&[u8]>, Reason> {
        let mut all = BTreeSet::new();
        for list in [&self.then, &self.otherwise] {
            let mut keys: BTreeSet<&[u8]> = BTreeSet::new();
            for operation in list {
                let duplicate_key = match operation {
                    Operation::Put { key, .. } | Operation::Rewrite { key, .. } => {
                        (!keys.insert(key)).then_some(key.as_ref())
                    }
                    Operation::Transaction(inner) => {
                        inner.check_branches()?.into_iter().find(|key| !keys.insert(key))
                    }
                    Operation::List(query) => {
                        query.validate().map_err(Reason::invalid)?;
                        None
                    }
                    Operation::Expire { expiry: Expiry::After { ttl_ms }, .. }
                        if !TTL_MS_RANGE.contains(ttl_ms) =>
                    {
                        return Err(Reason::invalid("a time to live must be 1 second to 10 years"));
                    }
                    Operation::Delete(_)
                    | Operation::Get(_)
                    | Operation::Expire { .. }
                    | Operation::Query(_) => None,
                };
                if let Some(key) = duplicate_key {
                    return Err(Reason::DuplicateKey { key: Bytes::copy_from_slice(key) });
                }
            }
            // Only one of the lists is executed, so both may put the same key.
            all.extend(keys);
        }
        Ok(all)
    }
}

/// The size of a transaction, as counted against [`TRANSACTION_BYTES_MAX`].
struct TransactionSize {
    /// `OPERATION_BYTES_MIN` for each compare and operation, and the size of all values.
    estimated_bytes: usize,
    largest_value: usize,
}

impl Keys {
    fn routing_key(&self) -> Option<&[u8]> {
        match self {
            Keys::One(key) => Some(key),
            Keys::Range(range) => routing_key(range),
        }
    }
}

/// The key that routes a whole range to one slot of the shard map: the range's only key, or a
/// common prefix with a hash tag (in `{user:7}/name`, only `user:7` is hashed). `None` if the range
/// can span several slots.
pub fn routing_key(range: &KeyRange) -> Option<&[u8]> {
    if let Some(key) = range.single_key() {
        return Some(key);
    }
    let prefix = range.common_prefix();
    (hashed_part(prefix).len() < prefix.len()).then_some(prefix)
}

/// Splits a put or delete into the parts of a transaction: the compares, the write, and the read to
/// execute if a compare does not hold. `None` for other requests.
fn transaction_parts(request: &Request) -> Option<(Vec<Compare>, Operation, Option<Operation>)> {
    let (key, condition, operation) = match request {
        Request::Put { key, value, condition } => {
            (key, condition, Operation::Put { key: key.clone(), value: value.clone() })
        }
        Request::Delete { key, condition } => {
            (key, condition, Operation::Delete(Keys::One(key.clone())))
        }
        Request::Get { .. }
        | Request::Transaction { .. }
        | Request::Lease { .. }
        | Request::List { .. }
        | Request::SetMap { .. }
        | Request::Shard(_)
        | Request::Compact { .. } => return None,
    };
    let compares = compares_of(key, condition);
    let read = (!compares.is_empty()).then(|| Operation::Get(key.clone()));
    Some((compares, operation, read))
}

/// Converts the condition of a request to compares.
fn compares_of(key: &Bytes, condition: &Condition) -> Vec<Compare> {
    if condition.if_match.is_none() && condition.if_none_match.is_none() {
        return Vec::new();
    }
    let if_match = condition.if_match.as_ref().map(|wanted| match wanted {
        RevisionMatch::Any => Test::EXISTS,
        RevisionMatch::Revisions(revisions) => Test::RevisionAmong(revisions.clone()),
    });
    let if_none_match = condition.if_none_match.as_ref().map(|wanted| match wanted {
        RevisionMatch::Any => Test::ABSENT,
        RevisionMatch::Revisions(revisions) => Test::RevisionNotAmong(revisions.clone()),
    });
    let tests = if_match.into_iter().chain(if_none_match);
    tests.map(|test| Compare { keys: Keys::One(key.clone()), test }).collect()
}

impl Test {
    /// The key exists.
    pub const EXISTS: Test = Test::Number(Field::Version, Relation::Greater, 0);
    /// The key does not exist.
    pub const ABSENT: Test = Test::Number(Field::Version, Relation::Equal, 0);
}

impl Relation {
    /// Whether the result of a comparison satisfies this relation.
    pub fn holds(self, order: Ordering) -> bool {
        match self {
            Relation::Equal => order.is_eq(),
            Relation::NotEqual => order.is_ne(),
            Relation::Greater => order.is_gt(),
            Relation::Less => order.is_lt(),
        }
    }
}
