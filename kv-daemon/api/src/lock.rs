//! The queue of a lock or an election. Each contender has a key that ends with its lease, and the
//! oldest key wins. The others wait for the key just ahead of their own, so a release wakes only one.

use crate::keys::{Expiry, Record};
use crate::transaction::RecordField::{self, CreateRevision};
use crate::transaction::{Command, Compare, KeyOrRange, Operation, Predicate, Relation};
use bytes::Bytes;
use std::cmp::Reverse;

/// A place in a queue. A key that is deleted and created again has another place.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// The contender's key.
    pub key: Bytes,
    /// The revision at which it was created.
    pub create_revision: u64,
}

/// Where a place is in its queue.
#[derive(Debug, PartialEq, Eq)]
pub enum Turn {
    /// It holds the lock.
    First,
    /// It has to wait until this place is gone, and then to look again.
    Behind(Place),
    /// Its key is gone.
    Lost,
}

impl Place {
    /// The place of a key that exists.
    pub fn of(key: Bytes, record: &Record) -> Place {
        Place { key, create_revision: record.create_revision }
    }

    /// Whether the place still exists, given the current record of its key.
    pub fn is_kept_by(&self, record: &Record) -> bool {
        record.create_revision == self.create_revision
    }

    /// `queue` is in any order, and may lack all but this place and the one just ahead.
    pub fn turn(&self, queue: &[Place]) -> Turn {
        if !queue.contains(self) {
            return Turn::Lost;
        }
        let older = queue.iter().filter(|it| it.rank() < self.rank());
        older.max_by_key(|it| it.rank()).cloned().map_or(Turn::First, Turn::Behind)
    }

    /// Sets the value of the key, if the place still exists. See `proclaimed_at`.
    pub fn proclaim(&self, value: Bytes, lease: u64) -> Command {
        let then = put(&self.key, value, lease).collect();
        Command { compares: vec![self.exists()], then, ..Command::default() }
    }

    /// Deletes the key, if the place still exists.
    pub fn resign(&self) -> Command {
        delete_if(vec![self.exists()], &self.key)
    }

    /// The compare that the place is still held.
    pub fn exists(&self) -> Compare {
        equals(&self.key, CreateRevision, self.create_revision)
    }

    /// Keys that one transaction has created are ordered as a query for the newest orders them.
    fn rank(&self) -> (u64, Reverse<&Bytes>) {
        (self.create_revision, Reverse(&self.key))
    }
}

/// Puts a key, with a lease unless that is 0.
pub fn put(key: &Bytes, value: Bytes, lease: u64) -> impl Iterator<Item = Operation> {
    let attach = Operation::Expire { key: key.clone(), expiry: Expiry::WithLease { id: lease } };
    [Operation::Put { key: key.clone(), value }].into_iter().chain((lease != 0).then_some(attach))
}

/// Deletes a key if the compares hold.
pub fn delete_if(compares: Vec<Compare>, key: &Bytes) -> Command {
    let then = vec![Operation::Delete(KeyOrRange::One(key.clone()))];
    Command { compares, then, ..Command::default() }
}

/// The compare that a field of a key has this value.
pub fn equals(key: &Bytes, field: RecordField, revision: u64) -> Compare {
    let predicate = Predicate::Number(field, Relation::Equal, revision);
    Compare { keys: KeyOrRange::One(key.clone()), predicate }
}
