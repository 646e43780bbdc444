//! Encodes the parts of the store that have no byte format of their own: leases, the answers saved
//! for retried writes, and moves of slots (groups of keys). The format is bincode with integers of
//! variable length. bincode stores no names, so reordering fields or variants changes the format.

use bincode::config::{Configuration, LittleEndian, Varint};
use bincode::enc::write::SizeWriter;
use bincode::serde::decode_from_slice;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum length of one encoded part of the store. Real parts are far shorter: the leases take
/// at most 256 MiB. The saved answers take at most 256 MiB plus one last answer, which may hold a
/// value of up to 1 GiB.
pub(crate) const BYTES_MAX: usize = 3 << 30;

const FORMAT: Configuration<LittleEndian, Varint> = bincode::config::standard();

/// Appends the encoding of a value.
pub(crate) fn encode(value: &impl Serialize, out: &mut Vec<u8>) {
    let length = bincode::serde::encode_into_std_write(value, out, FORMAT);
    let length = length.expect("numbers, bytes and lists can be encoded");
    assert!(length <= BYTES_MAX, "a part of the store takes more than 3 GiB");
}

/// How many bytes [`encode`] appends.
pub(crate) fn encoded_length(value: &impl Serialize) -> usize {
    let mut counter = SizeWriter::default();
    let result = bincode::serde::encode_into_writer(value, &mut counter, FORMAT);
    result.expect("numbers, bytes and lists can be encoded");
    counter.bytes_written
}

/// Decodes a value, which must use up all of `bytes`. The error says why they are invalid.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    match decode_start(bytes)? {
        (value, []) => Ok(value),
        (_, rest) => Err(format!("{} bytes after the end", rest.len())),
    }
}

/// Decodes a value, and returns it with the bytes that follow.
///
/// bincode allocates as much memory as a length prefix announces, before it checks that the bytes
/// exist. Its only safeguard is a size limit, which must be a compile-time constant. So this
/// function picks the lowest of four fixed limits that fits the input, to keep a corrupt length
/// from exhausting the memory.
pub(crate) fn decode_start<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), String> {
    /// bincode charges 8 bytes against the limit for each number, even one encoded in a single
    /// byte.
    const fn bincode_limit(encoded_bytes: usize) -> usize {
        8 * encoded_bytes
    }
    const TINY_BYTES_MAX: usize = 128 << 10;
    const SMALL_BYTES_MAX: usize = 4 << 20;
    const LARGE_BYTES_MAX: usize = 128 << 20;
    let decoded = if bytes.len() <= TINY_BYTES_MAX {
        decode_from_slice(bytes, FORMAT.with_limit::<{ bincode_limit(TINY_BYTES_MAX) }>())
    } else if bytes.len() <= SMALL_BYTES_MAX {
        decode_from_slice(bytes, FORMAT.with_limit::<{ bincode_limit(SMALL_BYTES_MAX) }>())
    } else if bytes.len() <= LARGE_BYTES_MAX {
        decode_from_slice(bytes, FORMAT.with_limit::<{ bincode_limit(LARGE_BYTES_MAX) }>())
    } else {
        decode_from_slice(bytes, FORMAT.with_limit::<{ bincode_limit(BYTES_MAX) }>())
    };
    let (value, length) = decoded.map_err(|why| why.to_string())?;
    Ok((value, &bytes[length..]))
}
