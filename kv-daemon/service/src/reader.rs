//! Reads byte formats that are made of integers and raw bytes.
//!
//! The formats themselves are documented beside their encoders, in `store`. Reading never panics.
//! Byte fields are slices of the buffer and not copies.
//! Integers are LEB128: 7 bits per byte, the lowest first, and the highest bit of each byte says
//! whether another one follows.

use bytes::{BufMut, Bytes};
use raft_core::state_machine::Malformed;

/// Writes an integer in LEB128.
pub(crate) fn put_varint(out: &mut impl BufMut, mut value: u64) {
    while 0x80 <= value {
        out.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

/// The number of bytes that [`put_varint`] writes.
pub(crate) fn varint_length(value: u64) -> usize {
    let bits = 64 - (value | 1).leading_zeros() as usize;
    bits.div_ceil(7)
}

/// Reads the fields of a buffer from front to back. The `field` parameter of each method is the
/// name of the field, for error messages.
pub(crate) struct Reader<'a> {
    bytes: &'a Bytes,
    offset: usize,
    /// The offset of the most recently read field.
    last_field_offset: usize,
    /// What the buffer contains, for error messages; for example "command".
    format_name: &'static str,
}

impl<'a> Reader<'a> {
    /// Starts at the first byte.
    pub fn new(format_name: &'static str, bytes: &'a Bytes) -> Reader<'a> {
        Reader { bytes, offset: 0, last_field_offset: 0, format_name }
    }

    pub fn u8(&mut self, field: &str) -> Result<u8, Malformed> {
        self.check_remaining(1, field)?;
        (self.last_field_offset, self.offset) = (self.offset, self.offset + 1);
        Ok(self.bytes[self.last_field_offset])
    }

    /// Reads an integer in LEB128. Only the shortest form is accepted, so that each value has
    /// exactly one encoding.
    #[inline]
    pub fn varint(&mut self, field: &str) -> Result<u64, Malformed> {
        // Most lengths and counts fit into one byte.
        if let Some(byte) = self.bytes.get(self.offset).filter(|byte| **byte < 0x80) {
            self.last_field_offset = self.offset;
            self.offset += 1;
            return Ok(u64::from(*byte));
        }
        self.long_varint(field)
    }

    #[inline(never)]
    fn long_varint(&mut self, field: &str) -> Result<u64, Malformed> {
        let (start_offset, mut value) = (self.offset, 0);
        for shift in (0..64).step_by(7) {
            let byte = self.u8(field)?;
            let bits = u64::from(byte & 0x7f);
            value |= bits << shift;
            if byte & 0x80 == 0 {
                // Refuse an encoding that is not the shortest, or a value of more than 64 bits.
                if (byte == 0 && shift != 0) || bits << shift >> shift != bits {
                    break;
                }
                self.last_field_offset = start_offset;
                return Ok(value);
            }
        }
        Err(self.malformed_at(start_offset, format_args!("{field} is not a valid integer")))
    }

    /// Reads the next `len` bytes, as a slice of the buffer.
    pub fn bytes(&mut self, len: usize, field: &str) -> Result<Bytes, Malformed> {
        self.check_remaining(len, field)?;
        let slice = self.bytes.slice(self.offset..self.offset + len);
        self.last_field_offset = self.offset;
        self.offset += len;
        Ok(slice)
    }

    /// Reads all remaining bytes, as a slice of the buffer.
    pub fn rest(&mut self) -> Bytes {
        let rest = self.bytes.slice(self.offset..);
        self.offset = self.bytes.len();
        rest
    }

    /// Checks that all bytes were read.
    pub fn finish(self) -> Result<(), Malformed> {
        match self.remaining() {
            0 => Ok(()),
            remaining => Err(Malformed::new(format!(
                "{}: {remaining} unexpected bytes after byte {}",
                self.format_name, self.offset
            ))),
        }
    }

    /// Creates an error that points at the field that was read last.
    pub fn malformed(&self, text: impl std::fmt::Display) -> Malformed {
        self.malformed_at(self.last_field_offset, text)
    }

    #[cold]
    fn malformed_at(&self, offset: usize, text: impl std::fmt::Display) -> Malformed {
        Malformed::new(format!("{} at byte {offset}: {text}", self.format_name))
    }

    fn remaining(&self) -> usize {
        self.bytes.len() - self.offset
    }

    fn check_remaining(&self, len: usize, field: &str) -> Result<(), Malformed> {
        if self.remaining() < len {
            let remaining = self.remaining();
            return Err(self.malformed_at(
                self.offset,
                format_args!("{field} needs {len} bytes, {remaining} remain"),
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_the_shortest_form_of_an_integer_is_accepted() {
        let too_large = [&[0xff; 9][..], b"\x02"].concat();
        for invalid in [&b""[..], b"\x80", b"\x80\0", b"\xff\0", &too_large, &[0xff; 11]] {
            let bytes = Bytes::copy_from_slice(invalid);
            Reader::new("test", &bytes).varint("number").expect_err("not an integer");
        }
    }

    proptest! {
        #[test]
        fn integers_survive_encoding(value in any::<u64>(), shift in 0..64u32) {
            let value = value >> shift;
            let mut out = Vec::new();
            put_varint(&mut out, value);
            prop_assert_eq!(out.len(), varint_length(value));
            let bytes = Bytes::from(out);
            let mut reader = Reader::new("test", &bytes);
            prop_assert_eq!(reader.varint("number"), Ok(value));
            prop_assert_eq!(reader.finish(), Ok(()));
        }
    }
}
