//! The representation of a key's value and revisions in memory.
//!
//! A record is one allocation, which the map, the history and all views share:
//!
//! ```text
//!   entry of the map   [ key 24 | pointer 8 ]
//!                                   |
//!   record             [ count 8 | revisions and version 24 | extras 8 | length 8 | value ]
//! ```

use std::fmt;
use std::ops::Deref;

use bytes::Bytes;
use kv_api::keys::{ListShape, Record};
use raft_core::internal::buffer;
use triomphe::ThinArc;

use super::files::Value;
use crate::reference::{REFERENCE_BIT, Reference};

pub(crate) use crate::key::Key;

/// The largest revision, version or internal lease number that is accepted from a snapshot or
/// another cluster. The limit leaves room to increment these counters without overflow. No real
/// store reaches it.
pub(crate) const COUNTER_MAX: u64 = u64::MAX / 2;

/// What a record takes besides its value.
pub(crate) const RECORD_BYTES: u64 = 48;

/// The value and the revisions of a key in the map. It never changes, and a clone is a pointer.
#[derive(Clone)]
pub(crate) struct StoredRecord(ThinArc<Head, u8>);

/// What precedes the value of a [`StoredRecord`].
pub(crate) struct Head {
    pub create_revision: u64,
    pub mod_revision: u64,
    /// The version, and the bit that marks a reference.
    pub marked_version: u64,
    extras: Option<Box<Extras>>,
}

/// What most records lack.
struct Extras {
    lease: u64,
    /// Takes the place of the record's own bytes: a [`crate::reference`], whose buffer keeps its
    /// chunks alive, or the value of another record.
    shared_value: Option<Bytes>,
}

/// Keeps a record alive while its value is in an answer.
struct ValueOwner(StoredRecord);

impl StoredRecord {
    /// A record with the numbers of `head`, and a copy of `value`, which must not be a reference.
    pub fn with_value(head: &Record, value: &[u8]) -> StoredRecord {
        StoredRecord::from_parts(head, value, None)
    }

    fn from_parts(head: &Record, value: &[u8], shared_value: Option<Bytes>) -> StoredRecord {
        let Record { create_revision, mod_revision, version: marked_version, lease, .. } = *head;
        let has_extras = lease != 0 || shared_value.is_some();
        let extras = has_extras.then(|| Box::new(Extras { lease, shared_value }));
        let head = Head { create_revision, mod_revision, marked_version, extras };
        StoredRecord(ThinArc::from_header_and_slice(head, value))
    }

    /// The same with another lease, and a copy of the value. For a record that nothing else will hold.
    pub fn copied_with_lease(&self, lease: u64) -> StoredRecord {
        Record { lease, ..self.to_record() }.into()
    }

    /// The same with another lease. It shares the value, because the history is charged for only one.
    pub fn with_lease(&self, lease: u64) -> StoredRecord {
        if lease == self.lease() {
            return self.clone();
        }
        let record = Record { lease, ..self.to_record() };
        StoredRecord::from_parts(&record, &[], Some(record.value.clone()))
    }

    pub fn version(&self) -> u64 {
        self.marked_version & !REFERENCE_BIT
    }

    /// The id of the key's lease, or 0.
    pub fn lease(&self) -> u64 {
        self.extras.as_ref().map_or(0, |it| it.lease)
    }

    pub fn is_reference(&self) -> bool {
        self.marked_version & REFERENCE_BIT != 0
    }

    /// The value, or its reference.
    pub fn bytes(&self) -> &[u8] {
        self.shared_value().map_or(&self.0.slice, |it| it)
    }

    /// Like [`bytes`](Self::bytes), without a copy.
    pub fn to_bytes(&self) -> Bytes {
        match self.shared_value() {
            Some(value) => value.clone(),
            None if self.0.slice.is_empty() => Bytes::new(),
            None => Bytes::from_owner(ValueOwner(self.clone())),
        }
    }

    pub fn value(&self) -> Value<'_> {
        match self.shared_value() {
            Some(reference) if self.is_reference() => Value::Reference(reference),
            _ => Value::Inline(self.bytes()),
        }
    }

    pub fn value_length(&self) -> usize {
        self.value().length()
    }

    /// The record for an answer to a client. It shares the value.
    pub fn to_record(&self) -> Record {
        let (value, version) = (self.to_bytes(), self.marked_version);
        Record { value, version, ..self.to_record_without_value() }
    }

    /// The record for the answer to a list request. It has a value only if `shape` asks for values.
    pub fn to_list_item(&self, shape: ListShape) -> Record {
        match shape {
            ListShape::Items => self.to_record(),
            ListShape::Keys | ListShape::Count => self.to_record_without_value(),
        }
    }

    pub fn to_record_without_value(&self) -> Record {
        Record {
            value: Bytes::new(),
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version(),
            lease: self.lease(),
        }
    }

    fn shared_value(&self) -> Option<&Bytes> {
        self.extras.as_ref()?.shared_value.as_ref()
    }

    fn contents(&self) -> ([u64; 4], &[u8]) {
        ([self.create_revision, self.mod_revision, self.marked_version, self.lease()], self.bytes())
    }
}

/// Copies a value, and keeps a reference.
impl From<Record> for StoredRecord {
    fn from(mut record: Record) -> StoredRecord {
        if !record.is_reference() {
            return StoredRecord::with_value(&record, &record.value);
        }
        let reference = std::mem::take(&mut record.value);
        StoredRecord::from_parts(&record, &[], Some(reference))
    }
}

impl Deref for StoredRecord {
    type Target = Head;

    fn deref(&self) -> &Head {
        &self.0.header.header
    }
}

impl AsRef<[u8]> for ValueOwner {
    fn as_ref(&self) -> &[u8] {
        self.0.bytes()
    }
}

impl PartialEq for StoredRecord {
    fn eq(&self, other: &StoredRecord) -> bool {
        self.contents() == other.contents()
    }
}

impl Eq for StoredRecord {}

impl fmt::Debug for StoredRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_record().fmt(f)
    }
}

/// Whether a record's revisions and version are valid for a store at `revision`.
pub(crate) fn is_valid_at(record: &Record, revision: u64) -> bool {
    1 <= record.create_revision
        && record.create_revision <= record.mod_revision
        && record.mod_revision <= revision
        && (1..=COUNTER_MAX).contains(&record.plain_version())
}

/// Returns the buffer to keep until `value`, a slice of a command in the log, is in a file. Keeping
/// the slice saves a copy, but holds the whole command in memory. So the slice is kept only if the
/// rest of the command is small: at most 96 bytes plus 1/16 of the value's length.
pub(crate) fn slice_or_copy_value(value: Bytes, command_length: usize) -> Bytes {
    let is_most_of_command = command_length - value.len() <= 96 + value.len() / 16;
    if is_most_of_command { value } else { buffer::from_slice(&value) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(value: &'static str) -> Record {
        Record { value: value.into(), create_revision: 2, mod_revision: 3, version: 2, lease: 0 }
    }

    /// Every additional 8 bytes cost 8 MB for a million keys.
    #[test]
    fn a_map_entry_and_the_head_of_a_record_take_32_bytes_each() {
        assert_eq!((size_of::<(Key, StoredRecord)>(), size_of::<Head>()), (32, 32));
    }

    #[test]
    fn answers_and_other_leases_share_the_value() {
        let stored = StoredRecord::from(record("value"));
        let leased = stored.with_lease(7).with_lease(8);
        assert_eq!(leased.to_record(), Record { lease: 8, ..record("value") });
        assert_eq!(leased, stored.copied_with_lease(8));
        for value in [stored.to_bytes(), leased.to_bytes()] {
            assert_eq!(value.as_ptr(), stored.bytes().as_ptr());
        }
    }

    #[test]
    fn a_value_is_copied_unless_it_is_most_of_its_command() {
        let command = Bytes::from(vec![7; 10_000]);
        let is_shared =
            |value: Bytes| value.as_ptr() == slice_or_copy_value(value, command.len()).as_ptr();
        assert!(is_shared(command.slice(100..)));
        assert!(!is_shared(command.slice(9_000..)));
    }
}
