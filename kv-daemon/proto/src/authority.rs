//! Overwrites the value of the header `:authority` in the bytes that an HTTP/2 client sends.
//!
//! gRPC clients put their configured target in that header, such as `http://host:2379` (etcdctl
//! 3.4) or a list of addresses. etcd ignores the value, but the h2 crate
//! refuses a call unless the value is `host:port`.
//!
//! Each byte of the value becomes an `X`, so frames keep their lengths. The first value is kept aside.
//!
//! The overwriting does not break header compression (HPACK, RFC 7541). In HPACK, client and server
//! each keep a table of recent headers, and the client may send a table index instead of a header.
//! A full table evicts its oldest entries. The overwritten header takes no more space in the
//! server's table than the original does in the client's. So the server still has every entry that
//! the client can refer to.

use std::sync::{Arc, OnceLock};

/// The length of the fixed text that a client sends before its first frame.
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
/// The frame type HEADERS, and two of its flags.
const HEADERS_FRAME: u8 = 1;
const PADDED_FLAG: u8 = 0x08;
const PRIORITY_FLAG: u8 = 0x20;
/// The length of the priority fields, which precede the headers if `PRIORITY_FLAG` is set.
const PRIORITY_BYTES: usize = 5;

const AUTHORITY_NAME: &[u8] = b":authority";
/// The index of `:authority` in the static table of HPACK.
const AUTHORITY_INDEX: u8 = 1;
/// `X` in the Huffman code of HPACK.
const HUFFMAN_X: u8 = 0xfc;
/// The characters whose Huffman codes have 5 to 13 bits, in the order of their codes (RFC 7541, appendix B).
const HUFFMAN_CHARACTERS: [&[u8]; 9] = [
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
];
const KEPT_BYTES_MAX: usize = 300;

/// Overwrites `:authority` on one connection. The caller must pass it every byte of the
/// connection, starting with the first.
#[derive(Debug)]
pub struct AuthorityHeaderRewriter {
    /// How many of the next bytes to pass through unchanged.
    bytes_to_skip: usize,
    /// How many bytes of HPACK-encoded headers this frame has left after the bytes to skip.
    hpack_bytes_left: usize,
    expected: Expected,
    /// The part of the next 9-byte frame header that has arrived so far.
    partial_frame_header: Vec<u8>,
    partial_value: Vec<u8>,
    first_value: Arc<OnceLock<Vec<u8>>>,
}

/// The state of the HPACK parser: what it expects the next byte to be. An encoded header begins
/// with a table index. Up to two strings follow (the name and the value), each as a length and then
/// its bytes. An index or a length can take several bytes.
#[derive(Clone, Copy, Debug)]
enum Expected {
    StartOfHeader,
    RestOfIndex { has_value: bool },
    Length(HpackString),
    RestOfLength { string: HpackString, length: usize, shift: u32 },
    Bytes { string: HpackString, bytes_left: usize },
}

/// The string that is being parsed: a header's name or its value. `is_authority` says whether the
/// name matches `:authority` so far. `replacement` is the byte that overwrites each byte of the
/// value; `None` leaves the value unchanged.
#[derive(Clone, Copy, Debug)]
enum HpackString {
    Name { is_authority: bool },
    Value { replacement: Option<u8> },
}

impl Default for AuthorityHeaderRewriter {
    fn default() -> AuthorityHeaderRewriter {
        AuthorityHeaderRewriter {
            bytes_to_skip: PREFACE_BYTES,
            hpack_bytes_left: 0,
            expected: Expected::StartOfHeader,
            partial_frame_header: Vec::new(),
            partial_value: Vec::new(),
            first_value: Arc::default(),
        }
    }
}

impl AuthorityHeaderRewriter {
    /// Overwrites, in place, any `:authority` value in the next bytes of the connection.
    pub fn rewrite(&mut self, mut bytes: &mut [u8]) {
        loop {
            let skipped_bytes = self.bytes_to_skip.min(bytes.len());
            self.bytes_to_skip -= skipped_bytes;
            let Some((byte, rest)) = bytes[skipped_bytes..].split_first_mut() else { return };
            if self.hpack_bytes_left == 0 {
                self.read_frame_header_byte(*byte);
            } else {
                self.hpack_bytes_left -= 1;
                self.keep(*byte);
                self.expected = self.expected.consume_byte(byte);
            }
            // The value of any other header stays unchanged, so skip it in one step.
            if let Expected::Bytes {
                string: HpackString::Value { replacement: None },
                bytes_left,
            } = self.expected
            {
                self.bytes_to_skip = bytes_left.min(self.hpack_bytes_left);
                (self.hpack_bytes_left, self.expected) =
                    (self.hpack_bytes_left - self.bytes_to_skip, Expected::StartOfHeader);
            }
            bytes = rest;
        }
    }

    /// Gets the first `:authority` as the client has sent it, or the beginning of a very long one.
    pub fn first_value(&self) -> Arc<OnceLock<Vec<u8>>> {
        Arc::clone(&self.first_value)
    }

    fn keep(&mut self, byte: u8) {
        if let Expected::Bytes { string: HpackString::Value { replacement: Some(x) }, bytes_left } =
            self.expected
            && self.first_value.get().is_none()
        {
            self.partial_value.push(byte);
            if bytes_left == 1 || self.partial_value.len() == KEPT_BYTES_MAX {
                let value = std::mem::take(&mut self.partial_value);
                self.first_value
                    .get_or_init(|| if x == HUFFMAN_X { decode_huffman(&value) } else { value });
            }
        }
    }

    fn read_frame_header_byte(&mut self, byte: u8) {
        self.partial_frame_header.push(byte);
        let Some(&[length_high, length_middle, length_low, frame_type, flags, ..]) =
            self.partial_frame_header.first_chunk::<FRAME_HEADER_BYTES>()
        else {
            return;
        };
        self.partial_frame_header.clear();
        let length = u32::from_be_bytes([0, length_high, length_middle, length_low]) as usize;
        // Parse only HEADERS frames without padding. That is enough: gRPC clients use no padding,
        // and send `:authority` in the first frame of a call, never in a CONTINUATION frame.
        self.bytes_to_skip = match (frame_type, flags & (PADDED_FLAG | PRIORITY_FLAG)) {
            (HEADERS_FRAME, 0) => 0,
            (HEADERS_FRAME, PRIORITY_FLAG) => PRIORITY_BYTES.min(length),
            _ => length,
        };
        (self.hpack_bytes_left, self.expected) =
            (length - self.bytes_to_skip, Expected::StartOfHeader);
    }
}

/// Stops at a character with a longer code, which no address has.
fn decode_huffman(bytes: &[u8]) -> Vec<u8> {
    let mut bits =
        bytes.iter().flat_map(|byte| (0..8).rev().map(move |it| usize::from(byte >> it & 1)));
    let next_character = || {
        let mut index = (0..4).try_fold(0, |index, _| Some(2 * index + bits.next()?))?;
        for characters in HUFFMAN_CHARACTERS {
            index = 2 * index + bits.next()?;
            match characters.get(index) {
                Some(character) => return Some(*character),
                None => index -= characters.len(),
            }
        }
        None
    };
    std::iter::from_fn(next_character).collect()
}

impl Expected {
    /// Returns the parser state after `byte`, and overwrites `byte` if it is part of the
    /// `:authority` value. See RFC 7541, sections 5 and 6.
    fn consume_byte(self, byte: &mut u8) -> Expected {
        let (has_high_bit, low_bits) = (0x80 <= *byte, usize::from(*byte & 0x7f));
        match self {
            Expected::StartOfHeader => {
                // The high bits say what follows: a whole header from the table (0x80), a change of
                // the table size (0x20), or a header with a literal value. The low bits are a table
                // index (or the size). If all low bits are set, the number continues in the next
                // byte. The index 0 means that the header's name is a literal too.
                let (index_mask, has_value) = match *byte {
                    0x80.. => (0x7f, false),
                    0x40.. => (0x3f, true),
                    0x20.. => (0x1f, false),
                    _ => (0x0f, true),
                };
                match *byte & index_mask {
                    index if index == index_mask => Expected::RestOfIndex { has_value },
                    _ if !has_value => Expected::StartOfHeader,
                    0 => Expected::Length(HpackString::Name { is_authority: false }),
                    index => Expected::start_of_value(index == AUTHORITY_INDEX),
                }
            }
            Expected::RestOfIndex { .. } if has_high_bit => self,
            Expected::RestOfIndex { has_value: true } => Expected::start_of_value(false),
            Expected::RestOfIndex { has_value: false } => Expected::StartOfHeader,
            // In the first byte of a length, the high bit means that the string is Huffman-coded.
            Expected::Length(mut string) => {
                match &mut string {
                    HpackString::Name { is_authority } => {
                        *is_authority = usize::from(*byte) == AUTHORITY_NAME.len()
                    }
                    HpackString::Value { replacement: Some(replacement) } if has_high_bit => {
                        *replacement = HUFFMAN_X
                    }
                    HpackString::Value { .. } => {}
                }
                match low_bits {
                    0x7f => Expected::RestOfLength { string, length: low_bits, shift: 0 },
                    length => Expected::rest_of_string(string, length),
                }
            }
            Expected::RestOfLength { string, length, shift } => {
                let length = length.saturating_add(low_bits.unbounded_shl(shift));
                match has_high_bit {
                    true => Expected::RestOfLength { string, length, shift: shift + 7 },
                    false => Expected::rest_of_string(string, length),
                }
            }
            Expected::Bytes { mut string, bytes_left } => {
                match &mut string {
                    HpackString::Name { is_authority } => {
                        *is_authority = *is_authority
                            && AUTHORITY_NAME[AUTHORITY_NAME.len() - bytes_left] == *byte;
                    }
                    HpackString::Value { replacement } => *byte = replacement.unwrap_or(*byte),
                }
                Expected::rest_of_string(string, bytes_left - 1)
            }
        }
    }

    fn start_of_value(is_authority: bool) -> Expected {
        Expected::Length(HpackString::Value { replacement: is_authority.then_some(b'X') })
    }

    fn rest_of_string(string: HpackString, bytes_left: usize) -> Expected {
        match (string, bytes_left) {
            (HpackString::Name { is_authority }, 0) => Expected::start_of_value(is_authority),
            (HpackString::Value { .. }, 0) => Expected::StartOfHeader,
            _ => Expected::Bytes { string, bytes_left },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_authority_changes_however_the_bytes_arrive() {
        let connection_bytes = |plain_authority: &[u8], huffman_authority: &[u8]| {
            let frame = |kind, flags, payload: &[u8]| {
                [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, 1], payload].concat()
            };
            [
                vec![1; PREFACE_BYTES],
                // A DATA frame whose payload looks like an `:authority` header.
                frame(0, 0, b"\x41\x03a/b"),
                // `:authority` by its index, after a two-byte index and a two-byte length.
                frame(
                    HEADERS_FRAME,
                    4,
                    &[b"\x83\xff\x01\x44\x7f\x01", &[1; 128][..], b"\x41\x03", plain_authority]
                        .concat(),
                ),
                // A Huffman-coded value, after the priority fields.
                frame(
                    HEADERS_FRAME,
                    PRIORITY_FLAG,
                    &[b"AAAAA\x01\x82", huffman_authority].concat(),
                ),
                // `:authority` by its name, after another name of the same length.
                frame(
                    HEADERS_FRAME,
                    4,
                    &[b"\0\x0auser-agent\x01/\x40\x0a:authority\x03", plain_authority].concat(),
                ),
            ]
            .concat()
        };
        for chunk_bytes in [1, 2, 7, 1000] {
            let (mut bytes, mut rewriter) =
                (connection_bytes(b"a/b", b"ab"), AuthorityHeaderRewriter::default());
            bytes.chunks_mut(chunk_bytes).for_each(|piece| rewriter.rewrite(piece));
            assert_eq!(bytes, connection_bytes(b"XXX", &[HUFFMAN_X; 2]));
            assert_eq!(rewriter.first_value().get().unwrap(), b"a/b");
        }
    }

    #[test]
    fn addresses_are_decoded_as_in_rfc_7541() {
        let url = b"\x9d\x29\xad\x17\x18\x63\xc7\x8f\x0b\x97\xc8\xe9\xae\x82\xae\x43\xd3";
        assert_eq!(decode_huffman(url), b"https://www.example.com");
        assert_eq!(decode_huffman(b"\xff\xdf\xff\x3f"), b"[]");
    }
}
