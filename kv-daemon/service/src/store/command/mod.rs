//! The commands in the log that change keys: one transaction per entry. Other commands are in the
//! modules `ownership` (sharding), `leases`, and `answers` (the answers that are kept for retries).
//!
//! A [`Command`] consists of a list of compares (conditions), the operations to execute if all of
//! them hold, and the operations to execute otherwise. Put, compare-and-swap, delete and batches
//! are all expressed this way. The leader encodes a command (see the module `encoding`), and every
//! replica decodes it. A command is validated before it is proposed, because a replica stops at an
//! entry that it cannot decode.

mod encoding;

use std::collections::BTreeSet;

use bytes::Bytes;
use carp::Ownership;
use carp::moves::ExportState;
use carp::ownership::MapRefused;
use carp::shard_map::Epoch;
use easy_ext::ext;
use kv_api::failure::{Denial, Reason};
use kv_api::keys::{Expiry, KEY_BYTES_MAX, TTL_MS_RANGE, TransactionResult};
use kv_api::transaction::{
    Command, Compare, KeyOrRange, NESTING_DEPTH_MAX, OPERATION_BYTES_MIN, Operation, Predicate,
    routing_key,
};
use raft_core::state_machine::Malformed;

use crate::request::{Condition, Encoded, Request, RevisionMatch};
use crate::rights::Report;
use crate::store::answers::{ValuesInAnswer, encode_with_idempotency_key};
use crate::store::ownership::WrongCluster;

pub use kv_api::transaction::TRANSACTION_BYTES_MAX;

pub use self::encoding::CommandEncoding;
pub(crate) use self::encoding::{
    COMPACT_TAG, TRANSACTION_TAG, decode_compact, decode_requested, encode_compact,
};

/// The result of applying a command. It is the same on every replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The transaction was executed.
    Transaction(TransactionResult),
    /// The transaction is valid, but the store does not execute it. Nothing was changed.
    Aborted(Abort),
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
    /// Another command was carried out with the same idempotency key. Nothing was
    /// changed.
    IdempotencyKeyReused,
    /// The command has an idempotency key, but there is no room to keep another answer for retries.
    /// Nothing was changed.
    TooManyIdempotencyKeys,
    /// The store has too many leases or too many keys that expire. Nothing was changed.
    NoRoomForLeases,
    /// Old answers that were kept for retries were discarded.
    AnswersForgotten,
    /// A copy-on-write clone of the store at this entry was saved, so that the replicas can be
    /// compared (`SharedStore::remove_checkpoint`).
    Checkpoint,
    /// Old changes were discarded from the history.
    Compacted {
        /// The oldest revision that can be read.
        oldest: u64,
    },
    /// A command about the rights was carried out. The report may have all rights, so it is encoded only for a
    /// caller that waits for it.
    Rights {
        /// The state of the rights after the command.
        report: Box<Report>,
        /// The store's revision.
        revision: u64,
    },
    /// The rights do not allow the command. Nothing was changed.
    Denied(Denial),
    /// The command lacks chunks, or the order of some values. Nothing was changed, and the leader
    /// prepares the command again.
    Unprepared,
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
    /// The result of a command at the source cluster of a move (a transfer of keys between
    /// clusters). Holds the new state of the move, or `None` if the source does not know the move.
    ExportStep(Option<ExportState>),
    /// The result of a command that imports keys at the destination cluster of a move, or of a
    /// command that deletes the keys left over from a move.
    ImportStep {
        /// Whether the command had an effect. It has none if it is a duplicate, if the move is
        /// already past that step, or if there are no keys to delete.
        changed: bool,
    },
}

/// Why the store does not execute a valid transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Abort {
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
    /// The transaction has an [`Operation::PutKeepingExpiry`] for a key that does not exist.
    KeyNotFound,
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

impl From<Abort> for Reason {
    fn from(refusal: Abort) -> Reason {
        match refusal {
            Abort::TooManyKeys => Reason::TooManyKeys,
            Abort::ResultsTooLarge => Reason::invalid(
                "the results of the transaction are larger than 8 MiB; read less at a time",
            ),
            Abort::NoLease { id } => Reason::NoLease { id },
            Abort::KeyNotFound => Reason::KeyNotFound,
            Abort::Compacted { oldest } => Reason::Compacted { oldest },
            Abort::FutureRevision { current } => Reason::FutureRevision { current },
        }
    }
}

/// How the server checks and routes a transaction.
#[ext(CommandRules)]
pub impl Command {
    /// Makes the transaction for a put or delete; `None` for other requests.
    fn from_request(request: &Request) -> Option<Command> {
        let (compares, operation, read_on_failure) = transaction_parts(request)?;
        Some(Command {
            compares,
            then: vec![operation],
            otherwise: Vec::from_iter(read_on_failure),
        })
    }

    /// Encodes the transaction for a put or delete, with its idempotency key if it has one; `None`
    /// for other requests. Needs fewer allocations than [`from_request`](Command::from_request) and
    /// [`encode`](Command::encode).
    fn encode_request(request: &Request) -> Option<Bytes> {
        let (compares, operation, read_on_failure) = transaction_parts(request)?;
        let command = encoding::encode_lists(
            &compares,
            std::slice::from_ref(&operation),
            read_on_failure.as_slice(),
        );
        // The store keeps the answer for retries, but can leave the key's value out of that answer:
        // if the condition fails, the client gets only the key's revision.
        Some(match request.idempotency_key() {
            Some(idempotency_key) => {
                encode_with_idempotency_key(idempotency_key, &command, ValuesInAnswer::Omit)
            }
            None => command,
        })
    }

    /// The request that executes this transaction.
    fn into_request(self) -> Request {
        let bytes = self.encode();
        // What cannot be decoded does not pass `validate`.
        let command = Encoded::new(Command::decode(&bytes).unwrap_or(self), bytes);
        Request::Transaction { command, idempotency_key: None }
    }

    /// Whether either branch of the transaction gives a key a time to live or a lease.
    fn has_expiries(&self) -> bool {
        self.operations().any(|operation| match operation {
            Operation::Expire { expiry, .. } => *expiry != Expiry::Never,
            Operation::Transaction(inner) => inner.has_expiries(),
            _ => false,
        })
    }

    /// The ids of the leases that either branch attaches keys to. An id can occur several times.
    fn lease_ids(&self) -> Vec<u64> {
        let mut lease_ids = Vec::new();
        for operation in self.operations() {
            match operation {
                Operation::Expire { expiry: Expiry::WithLease { id }, .. } => lease_ids.push(*id),
                Operation::Transaction(inner) => lease_ids.extend(inner.lease_ids()),
                _ => {}
            }
        }
        lease_ids
    }

    /// Checks a client's transaction against the limits that are the same on every node.
    /// `encoded_bytes` is the length of its entry.
    fn validate(&self, encoded_bytes: usize) -> Result<(), Reason> {
        let size = self.estimate_size();
        let counted_bytes = encoded_bytes.max(size.estimated_bytes) - size.largest_value_bytes;
        if TRANSACTION_BYTES_MAX < counted_bytes {
            return Err(Reason::invalid(format!(
                "a transaction may have at most 8 MiB, not counting its largest value; \
                 this one has {counted_bytes} bytes"
            )));
        }
        self.validate_branches(NESTING_DEPTH_MAX).map(drop)
    }

    /// The keys that decide which cluster can execute the transaction. Each key belongs to a slot
    /// (a group of keys), and each slot to one cluster.
    ///
    /// A compare or operation on a single key contributes that key. A range that lies within one
    /// slot contributes one key of that slot (see [`routing_key`]). A range that can span several
    /// slots contributes nothing.
    fn routing_keys(&self) -> Vec<&[u8]> {
        let mut routing_keys = Vec::with_capacity(self.then.len() + 1);
        self.add_routing_keys(&mut routing_keys);
        routing_keys.into_iter().flatten().collect()
    }

    /// Whether the transaction might need keys of several clusters. No cluster could execute such a
    /// transaction atomically. True if both of these hold:
    ///
    /// - The shard map lists other clusters.
    /// - The transaction has a range that can span several slots (groups of keys), and at least one
    ///   more compare or operation.
    fn may_span_clusters(&self, ownership: &Ownership) -> bool {
        ownership.has_other_clusters() && self.mixes_multi_slot_range_with_others()
    }

    /// Whether the transaction has a range that can span several slots, plus at least one other
    /// compare or operation.
    fn mixes_multi_slot_range_with_others(&self) -> bool {
        let mut routing_keys = Vec::new();
        self.add_routing_keys(&mut routing_keys);
        1 < routing_keys.len() && routing_keys.iter().any(Option::is_none)
    }
}

#[ext]
impl KeyOrRange {
    fn routing_key(&self) -> Option<&[u8]> {
        match self {
            KeyOrRange::One(key) => Some(key),
            KeyOrRange::Range(range) => routing_key(range),
        }
    }
}

#[ext]
impl Command {
    /// Adds the routing key (the key that decides the slot) of each compare and operation; `None`
    /// for a range that can span several slots.
    fn add_routing_keys<'a>(&'a self, routing_keys: &mut Vec<Option<&'a [u8]>>) {
        routing_keys.extend(self.compares.iter().map(|compare| compare.keys.routing_key()));
        for operation in self.operations() {
            match operation {
                Operation::Put { key, .. }
                | Operation::PutKeepingExpiry { key, .. }
                | Operation::Expire { key, .. }
                | Operation::Get(key) => routing_keys.push(Some(key)),
                Operation::Delete(keys) => routing_keys.push(keys.routing_key()),
                Operation::List(query) => routing_keys.push(routing_key(&query.range)),
                Operation::Query(query) => routing_keys.push(routing_key(&query.range)),
                Operation::Transaction(inner) => inner.add_routing_keys(routing_keys),
            }
        }
    }

    fn estimate_size(&self) -> TransactionSize {
        let overhead_bytes =
            OPERATION_BYTES_MIN * (self.compares.len() + self.then.len() + self.otherwise.len());
        let mut total = TransactionSize { estimated_bytes: overhead_bytes, largest_value_bytes: 0 };
        for operation in self.operations() {
            let operation_size = match operation {
                Operation::Put { value, .. }
                | Operation::PutKeepingExpiry { value: Some(value), .. } => TransactionSize {
                    estimated_bytes: value.len(),
                    largest_value_bytes: value.len(),
                },
                Operation::Transaction(inner) => inner.estimate_size(),
                Operation::Delete(_)
                | Operation::Get(_)
                | Operation::List(_)
                | Operation::Expire { .. }
                | Operation::Query(_)
                | Operation::PutKeepingExpiry { value: None, .. } => continue,
            };
            total.estimated_bytes += operation_size.estimated_bytes;
            total.largest_value_bytes =
                total.largest_value_bytes.max(operation_size.largest_value_bytes);
        }
        total
    }

    /// Validates both branches, including nested transactions: no branch may put a key twice, and
    /// list queries and times to live must be valid. Returns the keys that either branch puts.
    fn validate_branches(&self, depth_max: usize) -> Result<BTreeSet<&[u8]>, Reason> {
        if depth_max == 0 {
            return Err(Reason::invalid(format!(
                "a transaction may not have more than {NESTING_DEPTH_MAX} levels"
            )));
        }
        let mut all_put_keys = BTreeSet::new();
        for branch in [&self.then, &self.otherwise] {
            let mut put_keys: BTreeSet<&[u8]> = BTreeSet::new();
            for operation in branch {
                let duplicate_key = match operation {
                    Operation::Put { key, .. } | Operation::PutKeepingExpiry { key, .. } => {
                        (!put_keys.insert(key)).then_some(key.as_ref())
                    }
                    Operation::Transaction(inner) => inner
                        .validate_branches(depth_max - 1)?
                        .into_iter()
                        .find(|key| !put_keys.insert(key)),
                    Operation::List(query) => {
                        query.validate().map_err(Reason::invalid)?;
                        if query
                            .after
                            .as_ref()
                            .is_some_and(|it| !(1..=KEY_BYTES_MAX).contains(&it.len()))
                        {
                            return Err(Reason::invalid(
                                "a list continues after a key of 1 to 4096 bytes",
                            ));
                        }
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
            // Only one of the branches is executed, so both may put the same key.
            all_put_keys.extend(put_keys);
        }
        Ok(all_put_keys)
    }
}

/// The size of a transaction, as counted against [`TRANSACTION_BYTES_MAX`].
struct TransactionSize {
    /// `OPERATION_BYTES_MIN` for each compare and operation, plus the size of all values.
    estimated_bytes: usize,
    largest_value_bytes: usize,
}

/// Splits a put or delete into the parts of a transaction: the compares, the write, and the read to
/// execute if a compare does not hold. `None` for other requests.
fn transaction_parts(request: &Request) -> Option<(Vec<Compare>, Operation, Option<Operation>)> {
    let (key, condition, operation) = match request {
        Request::Put { key, value, condition } => {
            (key, condition, Operation::Put { key: key.clone(), value: value.clone() })
        }
        Request::Delete { key, condition } => {
            (key, condition, Operation::Delete(KeyOrRange::One(key.clone())))
        }
        Request::Get { .. }
        | Request::Transaction { .. }
        | Request::Upload { .. }
        | Request::Rights(_)
        | Request::Lease { .. }
        | Request::List { .. }
        | Request::SetMap { .. }
        | Request::Shard(_)
        | Request::Compact { .. } => return None,
    };
    let compares = compares_of(key, condition);
    let read_on_failure = (!compares.is_empty()).then(|| Operation::Get(key.clone()));
    Some((compares, operation, read_on_failure))
}

/// Converts the condition of a request to compares.
fn compares_of(key: &Bytes, condition: &Condition) -> Vec<Compare> {
    if condition.if_match.is_none() && condition.if_none_match.is_none() {
        return Vec::new();
    }
    let if_match = condition.if_match.as_ref().map(|revision_match| match revision_match {
        RevisionMatch::Any => Predicate::EXISTS,
        RevisionMatch::Revisions(revisions) => Predicate::RevisionAmong(revisions.clone()),
    });
    let if_none_match =
        condition.if_none_match.as_ref().map(|revision_match| match revision_match {
            RevisionMatch::Any => Predicate::ABSENT,
            RevisionMatch::Revisions(revisions) => Predicate::RevisionNotAmong(revisions.clone()),
        });
    let predicates = if_match.into_iter().chain(if_none_match);
    predicates.map(|predicate| Compare { keys: KeyOrRange::One(key.clone()), predicate }).collect()
}
