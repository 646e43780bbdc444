//! The names of values.

use std::cmp::Ordering;
use std::fmt;

/// The length and the BLAKE3 hash of a value. Equal ids mean equal values, on every node.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct ValueId([u8; ValueId::BYTES]);

impl ValueId {
    /// The size of an encoded id: the hash, then the length as a little-endian `u32`.
    pub const BYTES: usize = 36;

    /// The id of a value.
    ///
    /// # Panics
    /// If the value is longer than [`VALUE_BYTES_MAX`](super::VALUE_BYTES_MAX).
    pub fn of(value: &[u8]) -> ValueId {
        assert!(value.len() <= super::VALUE_BYTES_MAX, "split a value of more than 1 MiB");
        let mut id = [0; ValueId::BYTES];
        id[..32].copy_from_slice(blake3::hash(value).as_bytes());
        id[32..].copy_from_slice(&(value.len() as u32).to_le_bytes());
        ValueId(id)
    }

    /// Decodes ids that follow each other. An incomplete one at the end is ignored.
    pub fn list(
        bytes: &[u8],
    ) -> impl DoubleEndedIterator<Item = ValueId> + ExactSizeIterator + Clone {
        bytes.as_chunks().0.iter().map(|id| ValueId(*id))
    }

    /// The encoded id.
    pub fn as_bytes(&self) -> &[u8; ValueId::BYTES] {
        &self.0
    }

    /// The length of the value.
    pub fn length(&self) -> usize {
        let [.., a, b, c, d] = self.0;
        u32::from_le_bytes([a, b, c, d]) as usize
    }
}

impl Ord for ValueId {
    /// The order of the bytes. The first eight nearly always decide it, without a call of `memcmp`.
    #[inline]
    fn cmp(&self, other: &ValueId) -> Ordering {
        let head = |id: &ValueId| id.0.first_chunk().copied().map(u64::from_be_bytes);
        head(self).cmp(&head(other)).then_with(|| self.0.cmp(&other.0))
    }
}

impl PartialOrd for ValueId {
    #[inline]
    fn partial_cmp(&self, other: &ValueId) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for ValueId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..8].iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for ValueId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}+{}", self.length())
    }
}
