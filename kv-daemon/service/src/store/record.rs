//! The representation of a key and its value in memory.
//!
//! A [`Key`] owns its bytes instead of being a slice of the log entry. The map keeps copies of keys
//! in its inner nodes. If keys were slices, such a copy would keep a whole log entry in memory long
//! after the key's value was replaced or deleted. Short keys are stored inline in the nodes of the
//! map, so most keys need no allocation.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::buffer;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::request::{ListShape, Record};

/// The largest revision, version or internal lease number that is accepted from a snapshot or
/// another cluster, so that incrementing these counters never overflows. No real store gets this
/// far.
pub(crate) const COUNTER_MAX: u64 = u64::MAX / 2;

/// The longest key that is stored inline. With its length and the tag of [`Repr`], it takes 24
/// bytes.
const INLINE_BYTES_MAX: usize = 22;

/// A key of the map. It takes 24 bytes and is ordered by its bytes.
#[derive(Clone)]
pub(crate) struct Key(Repr);

#[derive(Clone)]
enum Repr {
    Inline { len: u8, bytes: [u8; INLINE_BYTES_MAX] },
    Shared(Arc<[u8]>),
}

/// The value and the revisions of a key in the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stored {
    /// A slice of the log entry that wrote the value, or a separate buffer; see
    /// [`slice_or_copy_value`].
    pub value: Bytes,
    pub create_revision: u64,
    pub mod_revision: u64,
    pub version: u64,
    pub lease: u64,
}

impl Key {
    pub fn new(key: &[u8]) -> Key {
        if INLINE_BYTES_MAX < key.len() {
            return Key(Repr::Shared(Arc::from(key)));
        }
        let mut bytes = [0; INLINE_BYTES_MAX];
        bytes[..key.len()].copy_from_slice(key);
        Key(Repr::Inline { len: key.len() as u8, bytes })
    }

    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Repr::Shared(bytes) => bytes,
        }
    }

    pub fn to_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.as_bytes())
    }
}

impl Stored {
    /// Whether the record's revisions and version are valid for a store at `revision`.
    pub fn is_valid_at(&self, revision: u64) -> bool {
        1 <= self.create_revision
            && self.create_revision <= self.mod_revision
            && self.mod_revision <= revision
            && (1..=COUNTER_MAX).contains(&self.version)
    }

    /// The record for an answer to a client. It shares the value's buffer.
    pub fn to_record(&self) -> Record {
        Record { value: self.value.clone(), ..self.to_record_without_value() }
    }

    /// The record as an item of a list.
    pub fn to_item(&self, shape: ListShape) -> Record {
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
            version: self.version,
            lease: self.lease,
        }
    }
}

/// Returns the value as the store keeps it: as a slice of its command, or as a copy. A slice keeps
/// the whole command in memory, so the value is copied unless the rest of the command is small: at
/// most 96 bytes plus 1/16 of the value's length.
pub(crate) fn slice_or_copy_value(value: Bytes, command_length: usize) -> Bytes {
    let overhead = command_length - value.len();
    if value.is_empty() {
        Bytes::new()
    } else if overhead <= 96 + value.len() / 16 {
        value
    } else {
        buffer::from_slice(&value)
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Key) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Key) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Key) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

/// A key is encoded as one string of bytes. serde would encode a slice byte by byte.
impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.as_bytes())
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Key, D::Error> {
        Bytes::deserialize(deserializer).map(|bytes| Key::new(&bytes))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.as_bytes().escape_ascii())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Guards the size of a map entry: every additional word costs 8 MB for a million keys.
    #[test]
    fn a_map_entry_takes_88_bytes() {
        assert_eq!(size_of::<Key>(), 24);
        assert_eq!(size_of::<(Key, Stored)>(), 88);
    }

    #[test]
    fn inline_and_shared_keys_are_ordered_by_their_bytes() {
        let long = vec![b'b'; 23];
        let keys: [&[u8]; 6] = [b"", b"a", b"a\0", &long[..22], &long, b"c"];
        for (a, b) in keys.iter().zip(&keys[1..]) {
            assert!(Key::new(a) < Key::new(b));
            assert_eq!(Key::new(a).as_bytes(), *a);
        }
    }

    #[test]
    fn a_value_is_copied_unless_it_is_most_of_its_command() {
        let command = Bytes::from(vec![7; 10_000]);
        let shares = |value: &Bytes, kept: &Bytes| value.as_ptr() == kept.as_ptr();
        let most = command.slice(100..);
        assert!(shares(&most, &slice_or_copy_value(most.clone(), command.len())));
        let little = command.slice(9_000..);
        assert!(!shares(&little, &slice_or_copy_value(little.clone(), command.len())));
    }
}
