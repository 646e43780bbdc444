//! The representation of a key and its value in memory.

use bytes::Bytes;
use kv_api::keys::{ListShape, Record};
use kv_api::transaction::Operation;
use raft_core::internal::buffer;
use serde::{Deserialize, Serialize};

use super::LogCommand;
use super::files::{Layout, Value};
use crate::reference::REFERENCE_BIT;

pub(crate) use crate::key::Key;

/// The largest revision, version or internal lease number that is accepted from a snapshot or
/// another cluster. The limit leaves room to increment these counters without overflow. No real
/// store reaches it.
pub(crate) const COUNTER_MAX: u64 = u64::MAX / 2;

/// The value and the revisions of a key in the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredRecord {
    /// A slice of the log entry that wrote the value, or a separate buffer; see
    /// [`slice_or_copy_value`]. Or a [`crate::reference`].
    pub value: Bytes,
    pub create_revision: u64,
    pub mod_revision: u64,
    /// The version, and the bit that marks a reference.
    pub marked_version: u64,
    pub lease: u64,
}

impl StoredRecord {
    pub fn version(&self) -> u64 {
        self.marked_version & !REFERENCE_BIT
    }

    pub fn is_reference(&self) -> bool {
        self.marked_version & REFERENCE_BIT != 0
    }

    pub fn value(&self) -> Value<'_> {
        if self.is_reference() { Value::Reference(&self.value) } else { Value::Inline(&self.value) }
    }

    pub fn value_length(&self) -> usize {
        self.value().length()
    }

    /// Whether the record's revisions and version are valid for a store at `revision`.
    pub fn is_valid_at(&self, revision: u64) -> bool {
        1 <= self.create_revision
            && self.create_revision <= self.mod_revision
            && self.mod_revision <= revision
            && (1..=COUNTER_MAX).contains(&self.version())
    }

    /// The record for an answer to a client. It shares the value's buffer.
    pub fn to_record(&self) -> Record {
        let (value, version) = (self.value.clone(), self.marked_version);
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
            lease: self.lease,
        }
    }
}

/// Returns the buffer that the store should keep for `value`, which is a slice of a command in the
/// log. Keeping the slice saves a copy, but holds the whole command in memory. So the slice is kept
/// only if the rest of the command is small: at most 96 bytes plus 1/16 of the value's length.
/// Otherwise the value is copied.
pub(crate) fn slice_or_copy_value(value: Bytes, command_length: usize) -> Bytes {
    if value.is_empty() {
        Bytes::new()
    } else if is_most_of_command(&value, command_length) {
        value
    } else {
        buffer::from_slice(&value)
    }
}

/// Copies the values that would keep a command of a larger size class alive. A value from a snapshot
/// has a buffer of its own size, and the gap that it leaves can only be filled by one of the same
/// class. The copy takes time, so it is made only for a store that has no memory to spare.
pub(super) fn copy_values_of_smaller_class(command: &mut LogCommand, layout: Option<Layout>) {
    match command {
        LogCommand::WithIdempotencyKey { command, .. } => {
            copy_values_of_smaller_class(command, layout)
        }
        LogCommand::Transaction(command, length) => {
            for operation in command.then.iter_mut().chain(&mut command.otherwise) {
                if let Operation::Put { value, .. }
                | Operation::PutKeepingExpiry { value: Some(value), .. } = operation
                    && layout.is_none_or(|it| !it.is_filed(value.len()))
                    && is_most_of_command(value, *length)
                    && buffer::size_class(*length) != buffer::size_class(value.len())
                {
                    *value = buffer::from_slice(value);
                }
            }
        }
        _ => {}
    }
}

fn is_most_of_command(value: &[u8], command_length: usize) -> bool {
    command_length - value.len() <= 96 + value.len() / 16
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A map entry must stay small: every additional 8 bytes cost 8 MB for a million keys.
    #[test]
    fn a_map_entry_takes_88_bytes() {
        assert_eq!(size_of::<Key>(), 24);
        assert_eq!(size_of::<(Key, StoredRecord)>(), 88);
    }

    #[test]
    fn a_value_is_copied_unless_it_is_most_of_its_command() {
        let command = Bytes::from(vec![7; 10_000]);
        let shares_buffer = |value: &Bytes, kept: &Bytes| value.as_ptr() == kept.as_ptr();
        let large_value = command.slice(100..);
        assert!(shares_buffer(
            &large_value,
            &slice_or_copy_value(large_value.clone(), command.len())
        ));
        let small_value = command.slice(9_000..);
        assert!(!shares_buffer(
            &small_value,
            &slice_or_copy_value(small_value.clone(), command.len())
        ));
    }
}
