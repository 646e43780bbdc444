//! A key as the store holds it.
//!
//! The store keeps its keys in an ordered map, a tree whose inner nodes contain copies of keys. If
//! a key were a slice of the log entry that wrote it, such a copy would keep the whole entry in
//! memory long after the key's value was replaced or deleted. So a [`Key`] owns its bytes. Short
//! keys are stored inline in the nodes of the map, so most keys need no allocation.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The length of the longest key that is stored inline. With one byte for the length and one for
/// the enum tag of [`Repr`], an inline key takes 24 bytes.
const INLINE_BYTES_MAX: usize = 22;

/// A key of the map. It takes 24 bytes and is ordered by its bytes.
#[derive(Clone)]
pub(crate) struct Key(Repr);

#[derive(Clone)]
enum Repr {
    Inline { len: u8, bytes: [u8; INLINE_BYTES_MAX] },
    Shared(Arc<[u8]>),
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

    /// Numbers that are ordered like inline keys, and faster to compare. The first two overlap. The
    /// length tells zeroes at the end of a key from the padding.
    #[inline]
    fn as_numbers(&self) -> Option<(u128, u64, u8)> {
        let Repr::Inline { len, bytes } = &self.0 else { return None };
        Some((
            u128::from_be_bytes(*bytes.first_chunk()?),
            u64::from_be_bytes(*bytes.last_chunk()?),
            *len,
        ))
    }

    pub fn to_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.as_bytes())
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
    #[inline]
    fn cmp(&self, other: &Key) -> Ordering {
        match (self.as_numbers(), other.as_numbers()) {
            (Some(ours), Some(theirs)) => ours.cmp(&theirs),
            _ => self.as_bytes().cmp(other.as_bytes()),
        }
    }
}

/// A key is encoded as one string of bytes. By default, serde would encode a slice byte by byte.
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

    #[test]
    fn inline_and_shared_keys_are_ordered_by_their_bytes() {
        let long = vec![b'b'; 23];
        let (early, late) = (b"bbbbbbbbbbbbbbbbaz", b"bbbbbbbbbbbbbbbbbbbbba");
        let keys: [&[u8]; 10] =
            [b"", b"a", b"a\0", b"a\0\x01", early, late, &long[..22], &long, b"c", b"\xff"];
        for (a, b) in keys.iter().zip(&keys[1..]) {
            assert!(Key::new(a) < Key::new(b));
            assert_eq!(Key::new(a).as_bytes(), *a);
        }
    }
}
