//! Encodes the parts of the store that have no byte format of their own: leases, kept answers, and
//! moves of slots. The format is bincode with integers of variable length, so the order of fields
//! and variants is part of it.

use bincode::config::{Configuration, LittleEndian, Varint};
use bincode::serde::decode_from_slice;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum length of one encoded part of the store. Real parts are far shorter: the leases take
/// at most 256 MiB. The answers take at most 256 MiB too, plus one last answer that may hold a
/// value of up to 1 GiB.
pub(crate) const BYTES_MAX: usize = 3 << 30;

const FORMAT: Configuration<LittleEndian, Varint> = bincode::config::standard();

/// Appends the encoding of a value.
pub(crate) fn encode(value: &impl Serialize, out: &mut Vec<u8>) {
    let length = bincode::serde::encode_into_std_write(value, out, FORMAT);
    let length = length.expect("numbers, bytes and lists can be encoded");
    assert!(length <= BYTES_MAX, "a part of the store takes more than 3 GiB");
}

/// Decodes a value, which must use up all of `bytes`. The error says what is wrong with them.
///
/// bincode allocates memory for a length prefix before it checks that the bytes exist. Its only
/// safeguard is a size limit, which must be a compile-time constant. Shorter inputs get lower
/// limits, so that a corrupt length does not exhaust the memory.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    /// bincode charges 8 bytes against the limit for each number, even one encoded in a single
    /// byte.
    const fn limit(encoded: usize) -> usize {
        8 * encoded
    }
    const TINY_BYTES_MAX: usize = 128 << 10;
    const SHORT_BYTES_MAX: usize = 4 << 20;
    const LONG_BYTES_MAX: usize = 128 << 20;
    let decoded = if bytes.len() <= TINY_BYTES_MAX {
        decode_from_slice(bytes, FORMAT.with_limit::<{ limit(TINY_BYTES_MAX) }>())
    } else if bytes.len() <= SHORT_BYTES_MAX {
        decode_from_slice(bytes, FORMAT.with_limit::<{ limit(SHORT_BYTES_MAX) }>())
    } else if bytes.len() <= LONG_BYTES_MAX {
        decode_from_slice(bytes, FORMAT.with_limit::<{ limit(LONG_BYTES_MAX) }>())
    } else {
        decode_from_slice(bytes, FORMAT.with_limit::<{ limit(BYTES_MAX) }>())
    };
    match decoded.map_err(|why| why.to_string())? {
        (value, length) if length == bytes.len() => Ok(value),
        (_, length) => Err(format!("{} bytes after the end", bytes.len() - length)),
    }
}
