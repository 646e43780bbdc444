//! A transaction: compares, the operations to execute if all of them hold, and those to execute otherwise.

use crate::key_range::KeyRange;
use crate::keys::{Expiry, ListQuery, ListShape};
use bytes::Bytes;
use carp::slots::hashed_part;
use std::cmp::Ordering;
use std::ops::RangeInclusive;

/// The maximum nesting depth of transactions, including the outermost. Deeper nesting could exhaust
/// the stack.
pub const NESTING_DEPTH_MAX: usize = 8;

/// The maximum size of a transaction, in bytes, not counting its largest value. Each operation and
/// compare counts as at least [`OPERATION_BYTES_MIN`].
pub const TRANSACTION_BYTES_MAX: usize = 8 << 20;

/// The approximate memory needed to execute an operation, not counting its value.
pub const OPERATION_BYTES_MIN: usize = 64;

/// [`Predicate::HasNoTtl`] is written as "the version is less than this", in the log and in JSON. No
/// version reaches it, and etcd's API never produces it.
pub const NO_TTL_VERSION: u64 = u64::MAX - 1;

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

/// A condition on one key, or on each key of a range.
///
/// For a key that does not exist, the revisions and the version count as 0, and every condition on
/// the value fails. A range without keys is treated like a key that does not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    /// The keys.
    pub keys: KeyOrRange,
    /// The condition.
    pub predicate: Predicate,
}

/// What a [`Compare`] tests.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Predicate {
    /// Compares a numeric field of the record with the given number.
    Number(RecordField, Relation, u64),
    /// Compares the record's value with the given value, byte by byte.
    Value(Relation, Bytes),
    /// The `mod_revision` is one of these.
    RevisionAmong(Vec<u64>),
    /// The `mod_revision` is none of these.
    RevisionNotAmong(Vec<u64>),
    /// A single key has no time to live of its own. It holds for every range.
    HasNoTtl,
    /// Nothing has happened to a deleted key after this revision. Only the server can ask this.
    UnchangedSince(u64),
}

/// A numeric field of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordField {
    /// The number of writes since the key was created.
    Version,
    /// The store's revision when the key was created.
    CreateRevision,
    /// The store's revision when the key was last changed.
    ModRevision,
    /// The id of the key's lease; 0 if the key has no lease. A time to live that was set directly
    /// on the key does not count as a lease.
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
        /// 1 to [`KEY_BYTES_MAX`](crate::keys::KEY_BYTES_MAX) bytes.
        key: Bytes,
        /// At most [`VALUE_BYTES_MAX`](crate::keys::VALUE_BYTES_MAX) bytes.
        value: Bytes,
    },
    /// Deletes keys. Deleting a key that does not exist is not an error.
    Delete(KeyOrRange),
    /// Reads a key.
    Get(Bytes),
    /// Reads one page of a range, in the order of the keys.
    List(Box<ListQuery>),
    /// Sets how long a key lives. A later put of the key clears the expiry. A key that begins or ceases
    /// to expire is written again with its value, which gives it a new revision.
    Expire {
        /// 1 to [`KEY_BYTES_MAX`](crate::keys::KEY_BYTES_MAX) bytes.
        key: Bytes,
        /// How long the key lives.
        expiry: Expiry,
    },
    /// Executes a nested transaction. Its writes get the same revision as those of the outermost
    /// transaction. As in etcd, its compares see the store as it was before the outermost
    /// transaction began.
    Transaction(Box<Command>),
    /// Reads a range without paging, like etcd's `Range` call. Unlike `List`, a query can filter
    /// the keys by their revisions, and can sort by other fields than the key.
    Query(Box<Query>),
    /// Like a put, but the key must already exist, and the key keeps its expiry.
    PutKeepingExpiry {
        /// 1 to [`KEY_BYTES_MAX`](crate::keys::KEY_BYTES_MAX) bytes.
        key: Bytes,
        /// The new value; `None` keeps the current value.
        value: Option<Bytes>,
    },
}

/// Returns a key from which the slot (group of keys) of the whole `range` can be computed, or
/// `None` if the range can span several slots. A range is known to lie in one slot in two cases:
///
/// - The range has a single key. The result is that key.
/// - All keys of the range share a prefix with a hash tag, such as `{user:7}/`. Only the tag
///   `user:7` is hashed to find their slot. The result is the prefix.
pub fn routing_key(range: &KeyRange) -> Option<&[u8]> {
    if let Some(key) = range.single_key() {
        return Some(key);
    }
    let prefix = range.common_prefix();
    (hashed_part(prefix).len() < prefix.len()).then_some(prefix)
}

impl Predicate {
    /// The key exists.
    pub const EXISTS: Predicate = Predicate::Number(RecordField::Version, Relation::Greater, 0);
    /// The key does not exist.
    pub const ABSENT: Predicate = Predicate::Number(RecordField::Version, Relation::Equal, 0);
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

/// Which keys a compare or a delete is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyOrRange {
    /// A single key.
    One(Bytes),
    /// All existing keys in a range.
    Range(KeyRange),
}

impl Command {
    /// Whether both branches of the transaction are read-only.
    pub fn only_reads(&self) -> bool {
        self.operations().all(|operation| match operation {
            Operation::Put { .. }
            | Operation::Delete(_)
            | Operation::Expire { .. }
            | Operation::PutKeepingExpiry { .. } => false,
            Operation::Get(_) | Operation::List(_) | Operation::Query(_) => true,
            Operation::Transaction(inner) => inner.only_reads(),
        })
    }

    /// The size of the largest value that the transaction writes.
    pub fn largest_value_bytes(&self) -> usize {
        let lengths = self.operations().map(|operation| match operation {
            Operation::Put { value, .. }
            | Operation::PutKeepingExpiry { value: Some(value), .. } => value.len(),
            Operation::Transaction(inner) => inner.largest_value_bytes(),
            _ => 0,
        });
        lengths.max().unwrap_or(0)
    }

    /// The keys that the transaction reads or writes.
    pub fn key_ranges(&self) -> Vec<KeyRange> {
        let range_of = |keys: &KeyOrRange| match keys {
            KeyOrRange::One(key) => KeyRange::of_key(key),
            KeyOrRange::Range(range) => range.clone(),
        };
        let mut ranges: Vec<KeyRange> =
            self.compares.iter().map(|compare| range_of(&compare.keys)).collect();
        for operation in self.operations() {
            match operation {
                Operation::Put { key, .. }
                | Operation::PutKeepingExpiry { key, .. }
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

    /// The operations of both branches.
    pub fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.then.iter().chain(&self.otherwise)
    }
}

/// What a comparison with a number means, in the log and in JSON.
pub fn decode_number(field: RecordField, relation: Relation, number: u64) -> Predicate {
    match (field, relation, number) {
        (RecordField::Version, Relation::Less, NO_TTL_VERSION) => Predicate::HasNoTtl,
        _ => Predicate::Number(field, relation, number),
    }
}

/// Which keys to read, and in which order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    /// The keys to look at.
    pub range: KeyRange,
    /// Read the state at this revision. `None` means the current revision.
    pub revision: Option<u64>,
    /// Only keys that were created at one of these revisions.
    pub create_revisions: RangeInclusive<u64>,
    /// Only keys that were last changed at one of these revisions.
    pub mod_revisions: RangeInclusive<u64>,
    /// The field to sort by. Ties are in ascending order of their keys.
    pub sort_by: SortBy,
    /// Whether to sort in descending order.
    pub reverse: bool,
    /// The maximum number of items.
    pub limit: u64,
    /// Whether to return keys with values, only keys, or only a count.
    pub shape: ListShape,
}

/// The field by which items are sorted. The discriminants are stored in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortBy {
    /// The bytes of the key.
    Key = 0,
    /// The number of writes since the key was created.
    Version = 1,
    /// The revision at which the key was created.
    CreateRevision = 2,
    /// The revision at which the key was last changed.
    ModRevision = 3,
    /// The bytes of the value.
    Value = 4,
}

impl Query {
    /// All keys of a range with their current values, in ascending order.
    pub fn of(range: KeyRange) -> Query {
        Query {
            range,
            revision: None,
            create_revisions: 0..=u64::MAX,
            mod_revisions: 0..=u64::MAX,
            sort_by: SortBy::Key,
            reverse: false,
            limit: u64::MAX,
            shape: ListShape::Items,
        }
    }
}

/// The conditions that a key has neither a lease nor a time to live. It can get either without a new
/// revision.
pub fn is_permanent(key: &Bytes) -> [Compare; 2] {
    [Predicate::Number(RecordField::Lease, Relation::Equal, 0), Predicate::HasNoTtl]
        .map(|predicate| Compare { keys: KeyOrRange::One(key.clone()), predicate })
}
