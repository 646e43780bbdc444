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

/// Reads the fields of a buffer from front to back.
pub(crate) struct Reader<'a> {
    bytes: &'a Bytes,
    at: usize,
    /// The offset of the most recently read field.
    field_at: usize,
    /// What the buffer contains, for error messages; for example "command".
    what: &'static str,
}

impl<'a> Reader<'a> {
    /// Starts at the first byte.
    pub fn new(what: &'static str, bytes: &'a Bytes) -> Reader<'a> {
        Reader { bytes, at: 0, field_at: 0, what }
    }

    pub fn u8(&mut self, field: &str) -> Result<u8, Malformed> {
        self.check_remaining(1, field)?;
        (self.field_at, self.at) = (self.at, self.at + 1);
        Ok(self.bytes[self.field_at])
    }

    /// Reads an integer in LEB128. Only the shortest form is accepted, so that each command has one
    /// encoding.
    #[inline]
    pub fn varint(&mut self, field: &str) -> Result<u64, Malformed> {
        // Most lengths and counts have one byte.
        if let Some(byte) = self.bytes.get(self.at).filter(|byte| **byte < 0x80) {
            self.field_at = self.at;
            self.at += 1;
            return Ok(u64::from(*byte));
        }
        self.long_varint(field)
    }

    #[inline(never)]
    fn long_varint(&mut self, field: &str) -> Result<u64, Malformed> {
        let (begin, mut value) = (self.at, 0);
        for shift in (0..64).step_by(7) {
            let byte = self.u8(field)?;
            let bits = u64::from(byte & 0x7f);
            value |= bits << shift;
            if byte & 0x80 == 0 {
                // Refuse an encoding that is not the shortest, or a value of more than 64 bits.
                if (byte == 0 && shift != 0) || bits << shift >> shift != bits {
                    break;
                }
                self.field_at = begin;
                return Ok(value);
            }
        }
        Err(self.malformed_at(begin, format_args!("{field} is not a valid integer")))
    }

    /// Reads the next `len` bytes, as a slice of the buffer.
    pub fn bytes(&mut self, len: usize, field: &str) -> Result<Bytes, Malformed> {
        self.check_remaining(len, field)?;
        let taken = self.bytes.slice(self.at..self.at + len);
        self.field_at = self.at;
        self.at += len;
        Ok(taken)
    }

    /// Reads all remaining bytes, as a slice of the buffer.
    pub fn rest(&mut self) -> Bytes {
        let rest = self.bytes.slice(self.at..);
        self.at = self.bytes.len();
        rest
    }

    /// Checks that all bytes were read.
    pub fn finish(self) -> Result<(), Malformed> {
        match self.remaining() {
            0 => Ok(()),
            remaining => Err(Malformed::new(format!(
                "{}: {remaining} unexpected bytes after byte {}",
                self.what, self.at
            ))),
        }
    }

    /// An error in the field that was read last.
    pub fn malformed(&self, text: impl std::fmt::Display) -> Malformed {
        self.malformed_at(self.field_at, text)
    }

    #[cold]
    fn malformed_at(&self, at: usize, text: impl std::fmt::Display) -> Malformed {
        Malformed::new(format!("{} at byte {at}: {text}", self.what))
    }

    fn remaining(&self) -> usize {
        self.bytes.len() - self.at
    }

    fn check_remaining(&self, len: usize, field: &str) -> Result<(), Malformed> {
        if self.remaining() < len {
            let remaining = self.remaining();
            return Err(self.malformed_at(
                self.at,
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
        fn integers_survive_encoding(value in any::<u64>(), bits in 0..64u32) {
            let value = value >> bits;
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
