//! Overwrites the value of the header `:authority` in the bytes that an HTTP/2 client sends.
//!
//! gRPC clients put their configured target in that header, such as `http://host:2379` (etcdctl
//! 3.4) or a list of addresses. etcd ignores the value, and so does this server, but the h2 crate
//! refuses a call unless the value is `host:port`.
//!
//! Each byte of the value becomes an `X`, so frames keep their lengths. Header compression (HPACK,
//! RFC 7541) still works. HPACK relies on a table of recent headers; client and server each keep a
//! copy of that table. The overwritten header takes no more space in the server's table than the
//! original does in the client's. So the server evicts no entry earlier than the client does, and
//! the client's table indexes stay valid.

const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;
/// The frame type HEADERS, and two of its flags.
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

const NAME: &[u8] = b":authority";
/// The index of that name in the static table of HPACK.
const NAME_INDEX: u8 = 1;
/// `X` in the Huffman code of HPACK.
const HUFFMAN_X: u8 = 0xfc;

/// Overwrites `:authority` on one connection. Must see every byte, starting with the first.
#[derive(Debug)]
pub struct AuthorityHeaderRewriter {
    /// How many of the next bytes to pass through unchanged.
    bytes_to_skip: usize,
    /// How many bytes of HPACK-encoded headers are left in this frame. They follow the bytes that
    /// have to be skipped.
    hpack_bytes_left: usize,
    expected: Expected,
    /// The part of the next 9-byte frame header that has arrived so far.
    head: Vec<u8>,
}

/// The state of the HPACK parser: what it expects the next byte to be.
#[derive(Clone, Copy, Debug)]
enum Expected {
    Header,
    RestOfIndex { has_value: bool },
    Length(HpackString),
    RestOfLength { text: HpackString, length: usize, shift: u32 },
    Bytes { text: HpackString, left: usize },
}

/// The string that is being parsed: a header's name or its value.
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
            expected: Expected::Header,
            head: Vec::new(),
        }
    }
}

impl AuthorityHeaderRewriter {
    /// Overwrites, in place, any `:authority` value in the next bytes of the connection.
    pub fn rewrite(&mut self, mut bytes: &mut [u8]) {
        loop {
            let skipped = self.bytes_to_skip.min(bytes.len());
            self.bytes_to_skip -= skipped;
            let Some((byte, rest)) = bytes[skipped..].split_first_mut() else { return };
            if self.hpack_bytes_left == 0 {
                self.read_head(*byte);
            } else {
                self.hpack_bytes_left -= 1;
                self.expected = self.expected.after(byte);
            }
            if let Expected::Bytes { text: HpackString::Value { replacement: None }, left } =
                self.expected
            {
                self.bytes_to_skip = left.min(self.hpack_bytes_left);
                (self.hpack_bytes_left, self.expected) =
                    (self.hpack_bytes_left - self.bytes_to_skip, Expected::Header);
            }
            bytes = rest;
        }
    }

    fn read_head(&mut self, byte: u8) {
        self.head.push(byte);
        let Some(&[a, b, c, kind, flags, ..]) = self.head.first_chunk::<FRAME_HEAD_BYTES>() else {
            return;
        };
        self.head.clear();
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        // Skip padded frames and CONTINUATION frames: gRPC clients use no padding, and send
        // `:authority` in the first frame of a call.
        self.bytes_to_skip = match (kind, flags & (PADDED | PRIORITY)) {
            (HEADERS, 0) => 0,
            (HEADERS, PRIORITY) => PRIORITY_BYTES.min(length),
            _ => length,
        };
        (self.hpack_bytes_left, self.expected) = (length - self.bytes_to_skip, Expected::Header);
    }
}

impl Expected {
    /// Returns the parser state after `byte`, and overwrites `byte` if it is part of the
    /// `:authority` value. See RFC 7541, sections 5 and 6.
    fn after(self, byte: &mut u8) -> Expected {
        let (has_high_bit, low_bits) = (0x80 <= *byte, usize::from(*byte & 0x7f));
        match self {
            Expected::Header => {
                let (mask, has_value) = match *byte {
                    0x80.. => (0x7f, false),
                    0x40.. => (0x3f, true),
                    0x20.. => (0x1f, false),
                    _ => (0x0f, true),
                };
                match *byte & mask {
                    index if index == mask => Expected::RestOfIndex { has_value },
                    _ if !has_value => Expected::Header,
                    0 => Expected::Length(HpackString::Name { is_authority: false }),
                    index => Expected::value(index == NAME_INDEX),
                }
            }
            Expected::RestOfIndex { .. } if has_high_bit => self,
            Expected::RestOfIndex { has_value: true } => Expected::value(false),
            Expected::RestOfIndex { has_value: false } => Expected::Header,
            // In the first byte of a length, the high bit means that the text is Huffman-coded.
            Expected::Length(mut text) => {
                match &mut text {
                    HpackString::Name { is_authority } => {
                        *is_authority = usize::from(*byte) == NAME.len()
                    }
                    HpackString::Value { replacement: Some(x) } if has_high_bit => *x = HUFFMAN_X,
                    HpackString::Value { .. } => {}
                }
                match low_bits {
                    0x7f => Expected::RestOfLength { text, length: low_bits, shift: 0 },
                    length => Expected::bytes(text, length),
                }
            }
            Expected::RestOfLength { text, length, shift } => {
                let length = length.saturating_add(low_bits.unbounded_shl(shift));
                match has_high_bit {
                    true => Expected::RestOfLength { text, length, shift: shift + 7 },
                    false => Expected::bytes(text, length),
                }
            }
            Expected::Bytes { mut text, left } => {
                match &mut text {
                    HpackString::Name { is_authority } => {
                        *is_authority = *is_authority && NAME[NAME.len() - left] == *byte;
                    }
                    HpackString::Value { replacement } => *byte = replacement.unwrap_or(*byte),
                }
                Expected::bytes(text, left - 1)
            }
        }
    }

    fn value(is_authority: bool) -> Expected {
        Expected::Length(HpackString::Value { replacement: is_authority.then_some(b'X') })
    }

    fn bytes(text: HpackString, left: usize) -> Expected {
        match (text, left) {
            (HpackString::Name { is_authority }, 0) => Expected::value(is_authority),
            (HpackString::Value { .. }, 0) => Expected::Header,
            _ => Expected::Bytes { text, left },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_authority_changes_however_the_bytes_arrive() {
        let connection = |plain: &[u8], huffman: &[u8]| {
            let frame = |kind, flags, payload: &[u8]| {
                [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, 1], payload].concat()
            };
            [
                vec![1; PREFACE_BYTES],
                frame(0, 0, b"\x41\x03a/b"),
                frame(
                    HEADERS,
                    4,
                    &[b"\x83\xff\x01\x44\x7f\x01", &[1; 128][..], b"\x41\x03", plain].concat(),
                ),
                frame(HEADERS, PRIORITY, &[b"AAAAA\x01\x82", huffman].concat()),
                frame(
                    HEADERS,
                    4,
                    &[b"\0\x0auser-agent\x01/\x40\x0a:authority\x03", plain].concat(),
                ),
            ]
            .concat()
        };
        for size in [1, 2, 7, 1000] {
            let (mut bytes, mut rewriter) =
                (connection(b"a/b", b"ab"), AuthorityHeaderRewriter::default());
            bytes.chunks_mut(size).for_each(|piece| rewriter.rewrite(piece));
            assert_eq!(bytes, connection(b"XXX", &[HUFFMAN_X; 2]));
        }
    }
}
