//! Which values go to files, and how they are cut into chunks.

use std::borrow::Cow;

use bytes::Bytes;
use kv_api::keys::VALUE_BYTES_MAX;
use raft_core::values::{self, ValueId};
use serde::{Deserialize, Serialize};

use crate::reference::length_of;

/// Replicated, and never changed, so that equal values have equal references.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// Values of at least this size go to files.
    pub threshold_bytes: usize,
    /// The size of every chunk of a value but the last.
    pub chunk_bytes: usize,
}

/// A value as the store or a command has it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Value<'a> {
    Inline(&'a [u8]),
    Reference(&'a Bytes),
}

impl Value<'_> {
    pub fn length(self) -> usize {
        match self {
            Value::Inline(bytes) => bytes.len(),
            Value::Reference(ids) => length_of(ids),
        }
    }
}

impl Layout {
    /// The layout of every server. Clusters that move slots to each other need the same one.
    pub const STANDARD: Layout = Layout { threshold_bytes: 1 << 10, chunk_bytes: 256 << 10 };

    pub(super) fn is_valid(self) -> bool {
        (1..=self.chunk_bytes).contains(&self.threshold_bytes)
            && self.chunk_bytes <= values::VALUE_BYTES_MAX
    }

    /// Whether a value of this length goes to a file.
    pub fn is_filed(self, length: usize) -> bool {
        self.threshold_bytes <= length
    }

    pub(crate) fn chunks(self, value: &Bytes) -> impl ExactSizeIterator<Item = Bytes> {
        value.chunks(self.chunk_bytes).map(|chunk| value.slice_ref(chunk))
    }

    /// Whether some value has a reference with these lengths.
    pub(super) fn is_valid_reference(self, reference: &[u8]) -> bool {
        let mut lengths = ValueId::list(reference).map(|id| id.length());
        reference.len().is_multiple_of(ValueId::BYTES)
            && lengths.next_back().is_some_and(|last| (1..=self.chunk_bytes).contains(&last))
            && lengths.all(|length| length == self.chunk_bytes)
            && (self.threshold_bytes..=VALUE_BYTES_MAX as usize).contains(&length_of(reference))
    }

    /// What a record holds of this value once it is converted. Together with the length, it
    /// identifies the value.
    pub(crate) fn stored_form(self, value: Value<'_>) -> Cow<'_, [u8]> {
        match value {
            Value::Inline(bytes) if self.is_filed(bytes.len()) => {
                bytes.chunks(self.chunk_bytes).flat_map(|it| *ValueId::of(it).as_bytes()).collect()
            }
            Value::Inline(bytes) => Cow::Borrowed(bytes),
            Value::Reference(ids) => Cow::Borrowed(ids),
        }
    }
}
