//! Recognizes UTF-16 and converts it. All other bytes pass unchanged, except a byte order mark.

use std::borrow::Cow;
use std::io::{self, BufRead, BufReader, Cursor, Read};

use super::BOM;

/// How much of a text decides its encoding.
const HEAD_BYTES: usize = 4096;

/// The encodings that can be told from a text itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// UTF-8, or bytes that are no text.
    Utf8,
    /// UTF-16, as Windows writes it.
    Utf16Le,
    /// UTF-16 with the high byte first.
    Utf16Be,
}

impl Encoding {
    /// The encoding of a text that begins with these bytes.
    pub fn of(bytes: &[u8]) -> Encoding {
        let head = &bytes[..bytes.len().min(HEAD_BYTES)];
        let begins_with_latin = |low: usize| {
            let is_latin = |unit: &[u8; 2]| {
                matches!(unit[low], b'\t' | b'\n' | b'\r' | b' '..) && unit[1 - low] == 0
            };
            6 <= head.len() && head.as_chunks().0.iter().take(6).all(is_latin)
        };
        // Binary keys can begin like a mark. But in UTF-16 every separator has a zero byte.
        let is_mark_credible = || head.len() == 2 || head.contains(&0);
        match head {
            [0xff, 0xfe, ..] if is_mark_credible() => Encoding::Utf16Le,
            [0xfe, 0xff, ..] if is_mark_credible() => Encoding::Utf16Be,
            _ if begins_with_latin(0) => Encoding::Utf16Le,
            _ if begins_with_latin(1) => Encoding::Utf16Be,
            _ => Encoding::Utf8,
        }
    }

    /// The bytes to append to a file of this encoding.
    pub fn encode(self, text: &str) -> Vec<u8> {
        match self {
            Encoding::Utf8 => text.into(),
            Encoding::Utf16Le => text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            Encoding::Utf16Be => text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        }
    }
}

/// Converts bytes in memory. UTF-8 is neither copied nor checked.
pub fn to_utf8(bytes: &[u8]) -> Result<Cow<'_, [u8]>, String> {
    if Encoding::of(bytes) == Encoding::Utf8 {
        return Ok(bytes.strip_prefix(BOM.as_bytes()).unwrap_or(bytes).into());
    }
    let converted = utf8_reader(bytes).and_then(|(reader, _)| super::read_bytes(reader));
    converted.map(Cow::Owned).map_err(|error| error.to_string())
}

/// Converts a stream, and says what it was. Of UTF-8, it waits for no more than the first line.
pub fn utf8_reader<'a>(
    mut input: impl BufRead + 'a,
) -> io::Result<(Box<dyn BufRead + 'a>, Encoding)> {
    let mut head = Vec::new();
    input.by_ref().take(HEAD_BYTES as u64).read_until(b'\n', &mut head)?;
    if matches!(head[..], [0 | 0xfe | 0xff, ..] | [_, 0, ..]) {
        input.by_ref().take(HEAD_BYTES as u64).read_to_end(&mut head)?;
    }
    if matches!(head[..], [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..]) {
        return Err(io::Error::other("the text is UTF-32; save it as UTF-8"));
    }
    let encoding = Encoding::of(&head);
    let head = head.strip_prefix(&encoding.encode(BOM)[..]).unwrap_or(&head).to_vec();
    let input = Cursor::new(head).chain(input);
    let to_unit = match encoding {
        Encoding::Utf8 => return Ok((Box::new(input), encoding)),
        Encoding::Utf16Le => u16::from_le_bytes,
        Encoding::Utf16Be => u16::from_be_bytes,
    };
    let reader = Utf16Reader { input, to_unit, converted: Cursor::default() };
    Ok((Box::new(BufReader::new(reader)), encoding))
}

struct Utf16Reader<R> {
    input: R,
    to_unit: fn([u8; 2]) -> u16,
    converted: Cursor<String>,
}

impl<R: Read> Read for Utf16Reader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.converted.fill_buf()?.is_empty() {
            let mut bytes = Vec::new();
            self.input.by_ref().take(8192).read_to_end(&mut bytes)?;
            // Keep the halves of a surrogate pair together.
            if bytes.last_chunk().is_some_and(|it| (0xd800..0xdc00).contains(&(self.to_unit)(*it)))
            {
                self.input.by_ref().take(2).read_to_end(&mut bytes)?;
            }
            let (pairs, odd_byte) = bytes.as_chunks();
            let text: Result<String, _> =
                char::decode_utf16(pairs.iter().copied().map(self.to_unit)).collect();
            let why = "the text begins as UTF-16, but is cut short or goes on in another encoding";
            let text = text.ok().filter(|_| odd_byte.is_empty());
            self.converted = Cursor::new(text.ok_or_else(|| io::Error::other(why))?);
        }
        self.converted.read(buffer)
    }
}
