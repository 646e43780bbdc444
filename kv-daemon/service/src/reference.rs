//! Records whose value is in a file. Such a record holds a *reference* instead of the value: the ids
//! of its chunks (see `raft_core::values`). The highest bit of its version says so. No counter reaches
//! that bit, and no client can set it.
//!
//! The store never reads a file, so its results carry references too. Whoever passes a result on
//! must [load](Records::load) it first.

use std::ops::Range;

use bytes::Bytes;
use easy_ext::ext;
use kv_api::failure::Reason;
use kv_api::keys::{Event, ListResult, OperationResult, Record, TransactionResult};
use kv_api::transaction::{Command, Operation};
use raft_core::values::{ValueId, ValueStore};

use crate::request::{Answer, Request};

pub(crate) const REFERENCE_BIT: u64 = 1 << 63;

/// What a record says about a value in a file.
#[ext(Reference)]
pub impl Record {
    /// Whether `value` is a reference, and `version` is marked.
    fn is_reference(&self) -> bool {
        self.version & REFERENCE_BIT != 0
    }

    /// The version without the mark.
    fn plain_version(&self) -> u64 {
        self.version & !REFERENCE_BIT
    }

    /// The length of the value, wherever it is.
    fn value_length(&self) -> usize {
        if self.is_reference() { length_of(&self.value) } else { self.value.len() }
    }

    /// Takes the reference out, and leaves an ordinary record with an empty value.
    fn take_reference(&mut self) -> Option<Bytes> {
        self.is_reference().then(|| {
            self.version &= !REFERENCE_BIT;
            std::mem::take(&mut self.value)
        })
    }
}

/// The length of the value of a reference. All chunks but the last have the same length.
pub fn length_of(reference: &[u8]) -> usize {
    let mut ids = ValueId::list(reference);
    let last_length = ids.next_back().map_or(0, |id| id.length());
    last_length + ids.len() * ids.next().map_or(0, |id| id.length())
}

/// The chunk that holds the first byte of `range`, and the part of the chunk that is in the range.
pub fn first_chunk_in(reference: &[u8], range: &Range<usize>) -> Option<(ValueId, Range<usize>)> {
    let chunk_bytes = ValueId::list(reference).next()?.length();
    let number = range.start.checked_div(chunk_bytes)?;
    let id = ValueId::list(reference.get(number.checked_mul(ValueId::BYTES)?..)?).next()?;
    let start = range.start % chunk_bytes;
    let part = start..id.length().min(start + range.len());
    (!part.is_empty()).then_some((id, part))
}

/// Reads a chunk. May wait for the disk.
pub fn read_chunk(values: &ValueStore, id: ValueId) -> Result<Bytes, Reason> {
    values.read(id).map_err(|_| Reason::DamagedValue { key: None })
}

/// Reads the whole value of a reference. May wait for the disk.
pub(crate) fn read_value(values: &ValueStore, reference: &[u8]) -> Result<Bytes, Reason> {
    if let Some(id) = only_chunk(reference) {
        return read_chunk(values, id);
    }
    let mut value = Vec::with_capacity(length_of(reference));
    for id in ValueId::list(reference) {
        value.extend_from_slice(&read_chunk(values, id)?);
    }
    Ok(value.into())
}

fn only_chunk(reference: &[u8]) -> Option<ValueId> {
    ValueId::list(reference).next().filter(|_| reference.len() == ValueId::BYTES)
}

/// A result that contains records.
pub trait Records {
    /// Calls `visit` with each record.
    fn for_each_record(&mut self, visit: &mut dyn FnMut(&mut Record));

    /// The first key that still has a reference, if the result has keys.
    fn first_unloaded_key(&self) -> Option<Bytes> {
        None
    }

    /// Loads the values that take neither a read nor a copy. Returns the size of the others.
    fn load_cached(&mut self, values: &ValueStore) -> u64 {
        let mut missing_bytes = 0;
        self.for_each_record(&mut |record| {
            if !record.is_reference() {
                return;
            }
            match only_chunk(&record.value).and_then(|id| values.cached(id)) {
                Some(value) => fill(record, value),
                None => missing_bytes += record.value_length() as u64,
            }
        });
        missing_bytes
    }

    /// Replaces all references by their values. May wait for the disk.
    ///
    /// # Errors
    /// [`Reason::DamagedValue`]. The node repairs the value if it can, so try again for a while.
    fn load(&mut self, values: &ValueStore) -> Result<(), Reason> {
        let mut ids = Vec::new();
        self.for_each_record(&mut |record| {
            if record.is_reference() {
                ids.extend(ValueId::list(&record.value));
            }
        });
        let (mut result, mut read_count, mut prefetched_count) = (Ok(()), 0, 0);
        self.for_each_record(&mut |record| {
            if !record.is_reference() {
                return;
            }
            if prefetched_count <= read_count {
                prefetched_count = read_count + values.prefetch(&ids[read_count..]);
            }
            read_count += ValueId::list(&record.value).len();
            match read_value(values, &record.value) {
                Ok(value) => fill(record, value),
                Err(reason) => result = Err(reason),
            }
        });
        result
    }
}

fn fill(record: &mut Record, value: Bytes) {
    record.take_reference();
    record.value = value;
}

impl Records for Record {
    fn for_each_record(&mut self, visit: &mut dyn FnMut(&mut Record)) {
        visit(self);
    }
}

impl<T: Records> Records for Vec<T> {
    fn for_each_record(&mut self, visit: &mut dyn FnMut(&mut Record)) {
        self.iter_mut().for_each(|it| it.for_each_record(visit));
    }

    fn first_unloaded_key(&self) -> Option<Bytes> {
        self.iter().find_map(T::first_unloaded_key)
    }
}

impl Records for Event {
    fn for_each_record(&mut self, visit: &mut dyn FnMut(&mut Record)) {
        self.record.iter_mut().chain(&mut self.previous).for_each(visit);
    }

    fn first_unloaded_key(&self) -> Option<Bytes> {
        self.record.iter().chain(&self.previous).any(Record::is_reference).then(|| self.key.clone())
    }
}

impl Records for ListResult {
    fn for_each_record(&mut self, visit: &mut dyn FnMut(&mut Record)) {
        self.items.iter_mut().for_each(|(_, record)| visit(record));
    }

    fn first_unloaded_key(&self) -> Option<Bytes> {
        self.items.iter().find(|(_, record)| record.is_reference()).map(|(key, _)| key.clone())
    }
}

impl Records for TransactionResult {
    fn for_each_record(&mut self, visit: &mut dyn FnMut(&mut Record)) {
        for operation in &mut self.operations {
            match operation {
                OperationResult::Got(Some(record)) => visit(record),
                OperationResult::Listed(listed) => listed.for_each_record(visit),
                _ => {}
            }
        }
    }
}

impl Records for Answer {
    fn for_each_record(&mut self, visit: &mut dyn FnMut(&mut Record)) {
        match self {
            Answer::Got { record: Some(record), .. } => visit(record),
            Answer::Listed(listed) => listed.for_each_record(visit),
            Answer::Transaction(result) => result.for_each_record(visit),
            _ => {}
        }
    }

    fn first_unloaded_key(&self) -> Option<Bytes> {
        if let Answer::Listed(listed) = self { listed.first_unloaded_key() } else { None }
    }
}

/// The result of a transaction, and its request. Only both together tell the key of a damaged value.
pub struct ResultOf(pub Request, pub TransactionResult);

impl Records for ResultOf {
    fn for_each_record(&mut self, visit: &mut dyn FnMut(&mut Record)) {
        self.1.for_each_record(visit);
    }

    fn first_unloaded_key(&self) -> Option<Bytes> {
        let ResultOf(Request::Transaction { command, .. }, result) = self else { return None };
        let branch = |command: Command, succeeded| {
            (if succeeded { command.then } else { command.otherwise }).into_iter().rev()
        };
        let mut pending = Vec::from_iter(branch(Command::clone(command), result.succeeded));
        result.operations.iter().find_map(|result| match (pending.pop()?, result) {
            (Operation::Transaction(inner), OperationResult::Transaction { succeeded, .. }) => {
                pending.extend(branch(*inner, *succeeded));
                None
            }
            (Operation::Get(key), OperationResult::Got(Some(it))) => {
                it.is_reference().then_some(key)
            }
            (_, OperationResult::Listed(listed)) => listed.first_unloaded_key(),
            _ => None,
        })
    }
}
