//! Draws transactions of any shape: several compares, nested transactions and every operation.
//!
//! They have keys of their own, which only checker A (`white_box.rs`) models. These keys share a slot
//! with most leases, so one cluster can always serve the whole transaction.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use kv_api::key_range::KeyRange;
use kv_api::keys::{Expiry, ListQuery, ListShape};
use kv_api::transaction::{
    Command, Compare, KeyOrRange, Operation, Predicate, Query, RecordField, Relation, SortBy,
};
use kv_service::store::command::CommandRules;

use crate::rng::Rng;

const KEY_PREFIX: &[u8] = b"{t}r";

/// One key is too long to be stored inline.
const KEYS: [&str; 5] = ["{t}r0", "{t}r1", "{t}r1/with/a/rather/long/name", "{t}r2", "{t}r3"];

/// So few that compares of values often hold, and sorting has ties. The long ones go to files, and
/// differ only in their last chunk.
const VALUES: [&str; 6] = [
    "",
    "a",
    "ab",
    "b",
    "a value whose first sixty-four bytes do not decide about its order",
    "a value whose first sixty-four bytes do not decide about its rank",
];

const SHAPES: [ListShape; 4] =
    [ListShape::Items, ListShape::Items, ListShape::Keys, ListShape::Count];

const DEPTH_MAX: u8 = 2;

/// Draws a transaction whose revisions are near `seen_revision`.
pub(super) fn draw(seed: u64, seen_revision: u64) -> Command {
    let mut generator = Generator { rng: Rng::new(seed), seen_revision };
    loop {
        let command = generator.transaction(0);
        // Many drawn transactions put a key twice. Send only a few of them.
        if command.validate(0).is_ok() || generator.rng.below(16) == 0 {
            return command;
        }
    }
}

/// Whether the transaction comes from [`draw`].
pub(super) fn is_random(command: &Command) -> bool {
    command.key_ranges().iter().any(|range| range.start.starts_with(KEY_PREFIX))
}

/// The operations of a branch, and those of both branches of its nested transactions.
pub(super) fn with_nested(branch: &[Operation]) -> Vec<&Operation> {
    let mut operations = Vec::from_iter(branch);
    for operation in branch {
        if let Operation::Transaction(inner) = operation {
            operations.extend(all_operations(inner));
        }
    }
    operations
}

/// Every operation that the transaction may carry out.
pub(super) fn all_operations(command: &Command) -> impl Iterator<Item = &Operation> {
    with_nested(&command.then).into_iter().chain(with_nested(&command.otherwise))
}

struct Generator {
    rng: Rng,
    seen_revision: u64,
}

impl Generator {
    fn transaction(&mut self, depth: u8) -> Command {
        Command {
            compares: self.several(0..4, Generator::compare),
            then: self.several(1..4, |it| it.operation(depth)),
            otherwise: self.several(0..4, |it| it.operation(depth)),
        }
    }

    fn compare(&mut self) -> Compare {
        use Relation::{Equal, Greater, Less, NotEqual};
        let relation = *self.rng.pick(&[Equal, NotEqual, Greater, Less]);
        let predicate = match self.rng.below(8) {
            0 => Predicate::Number(RecordField::Version, relation, self.rng.below(4)),
            1 => Predicate::Number(RecordField::CreateRevision, relation, self.revision()),
            2 => Predicate::Number(RecordField::ModRevision, relation, self.revision()),
            3 => Predicate::Number(RecordField::Lease, relation, self.rng.below(3)),
            4 => Predicate::RevisionAmong(self.several(1..9, Generator::revision)),
            5 => Predicate::RevisionNotAmong(self.several(1..9, Generator::revision)),
            _ => Predicate::Value(relation, self.value()),
        };
        Compare { keys: self.key_or_range(), predicate }
    }

    fn operation(&mut self, depth: u8) -> Operation {
        match self.rng.below(16) {
            0 | 1 if depth < DEPTH_MAX => {
                Operation::Transaction(Box::new(self.transaction(depth + 1)))
            }
            0..=2 => Operation::Get(self.key()),
            3 => Operation::Delete(self.key_or_range()),
            4 => Operation::List(Box::new(ListQuery {
                range: self.range(),
                after: self.rng.coin().then(|| self.key()),
                limit: self.rng.range(1..5) as u32,
                shape: *self.rng.pick(&SHAPES),
                reverse: self.rng.coin(),
            })),
            5..=7 => Operation::Query(Box::new(self.query())),
            8 => {
                let (id, ttl_ms) = (self.rng.range(1..5), self.rng.range(1000..4000));
                let expiries = [Expiry::Never, Expiry::After { ttl_ms }, Expiry::WithLease { id }];
                Operation::Expire { key: self.key(), expiry: *self.rng.pick(&expiries) }
            }
            9 => {
                let value = self.rng.coin().then(|| self.value());
                Operation::PutKeepingExpiry { key: self.key(), value }
            }
            _ => Operation::Put { key: self.key(), value: self.value() },
        }
    }

    fn query(&mut self) -> Query {
        use SortBy::{CreateRevision, Key, ModRevision, Value, Version};
        Query {
            range: self.range(),
            revision: self.rng.coin().then(|| self.revision()),
            create_revisions: self.revision_filter(),
            mod_revisions: self.revision_filter(),
            sort_by: *self.rng.pick(&[Key, Version, CreateRevision, ModRevision, Value]),
            reverse: self.rng.coin(),
            limit: *self.rng.pick(&[1, 2, u64::MAX]),
            shape: *self.rng.pick(&SHAPES),
        }
    }

    fn revision_filter(&mut self) -> RangeInclusive<u64> {
        match self.rng.below(6) {
            0 => 0..=self.revision(),
            1 => self.revision()..=u64::MAX,
            _ => 0..=u64::MAX,
        }
    }

    fn revision(&mut self) -> u64 {
        (self.seen_revision + 8).saturating_sub(self.rng.below(16)).max(1)
    }

    fn key_or_range(&mut self) -> KeyOrRange {
        if self.rng.coin() { KeyOrRange::One(self.key()) } else { KeyOrRange::Range(self.range()) }
    }

    fn range(&mut self) -> KeyRange {
        let (start, end) = (self.key(), self.key());
        match self.rng.below(3) {
            _ if start < end => KeyRange { start, end },
            0 => KeyRange::with_prefix(&start),
            _ => KeyRange::with_prefix(KEY_PREFIX),
        }
    }

    fn key(&mut self) -> Bytes {
        Bytes::from(*self.rng.pick(&KEYS))
    }

    fn value(&mut self) -> Bytes {
        Bytes::from(*self.rng.pick(&VALUES))
    }

    fn several<T>(&mut self, count: Range<u64>, draw: impl Fn(&mut Generator) -> T) -> Vec<T> {
        (0..self.rng.range(count)).map(|_| draw(self)).collect()
    }
}
