//! Converts text to UTF-8. Only a byte order mark or the user names another encoding: nothing is
//! guessed, and no character is replaced.

use std::borrow::Cow;
use std::io::{self, BufRead, Cursor, Read};
use std::ops::Range;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

use super::{BOM, Position, at_line, line_at};

/// The one message for a zero byte, and for bytes that are invalid in their encoding.
pub const NOT_TEXT: &str = "this is not text in a known encoding; unpack it, or save it as UTF-8";

/// The text in these bytes, without its mark.
pub fn to_text(bytes: &[u8]) -> Result<Cow<'_, str>, String> {
    let (text, _, has_errors) = UTF_8.decode(bytes);
    match if has_errors { text.find(['\0', char::REPLACEMENT_CHARACTER]) } else { text.find('\0') }
    {
        Some(offset) => Err(at_line(line_at(text.as_bytes(), offset), NOT_TEXT)),
        None => Ok(text),
    }
}

/// Converts UTF-16 that has a mark. Other bytes are neither copied nor checked, and lose only a mark.
pub fn to_utf8(bytes: &[u8]) -> Result<Cow<'_, [u8]>, String> {
    Ok(match is_utf16(bytes) {
        true => to_text(bytes)?.into_owned().into_bytes().into(),
        false => bytes.strip_prefix(BOM.as_bytes()).unwrap_or(bytes).into(),
    })
}

/// Like [`to_utf8`], for a stream. It waits for no more than the first line.
pub fn utf8_reader<'a>(mut input: impl BufRead + 'a) -> io::Result<Box<dyn BufRead + 'a>> {
    let mut head = Vec::new();
    input.by_ref().take(BOM.len() as u64).read_until(b'\n', &mut head)?;
    Ok(match head {
        _ if head == BOM.as_bytes() => Box::new(input),
        _ if is_utf16(&head) => Box::new(Decoded::new(Cursor::new(head).chain(input), UTF_8, "")),
        _ => Box::new(Cursor::new(head).chain(input)),
    })
}

/// A stream of text, as UTF-8 without its mark. If it is no text, the error is of the kind
/// `InvalidData`, and names the line.
pub struct Decoded<'a> {
    input: Box<dyn BufRead + 'a>,
    decoder: Decoder,
    /// The end of the error's message.
    advice: String,
    chunk: Vec<u8>,
    unread: Range<usize>,
    position: Position,
    has_ended: bool,
    has_failed: bool,
}

impl<'a> Decoded<'a> {
    /// A mark overrides `encoding`.
    pub fn new(input: impl BufRead + 'a, encoding: &'static Encoding, advice: &str) -> Decoded<'a> {
        Decoded {
            input: Box::new(input),
            decoder: encoding.new_decoder(),
            advice: advice.to_owned(),
            chunk: vec![0; 8 << 10],
            unread: 0..0,
            position: Position::START,
            has_ended: false,
            has_failed: false,
        }
    }
}

impl BufRead for Decoded<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.unread.is_empty() && !self.has_ended && !self.has_failed {
            let bytes = self.input.fill_buf()?;
            let is_last = bytes.is_empty();
            let (result, read, written) =
                self.decoder.decode_to_utf8_without_replacement(bytes, &mut self.chunk, is_last);
            self.input.consume(read);
            let zero = self.chunk[..written].iter().position(|it| *it == 0);
            self.unread = 0..zero.unwrap_or(written);
            self.position.advance(&self.chunk[self.unread.clone()]);
            self.has_failed = zero.is_some() || matches!(result, DecoderResult::Malformed(..));
            self.has_ended = is_last && result == DecoderResult::InputEmpty;
        }
        if self.has_failed {
            let why = at_line(self.position.line, format!("{NOT_TEXT}{}", self.advice));
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(&self.chunk[self.unread.clone()])
    }

    fn consume(&mut self, length: usize) {
        self.unread.start += length;
    }
}

impl Read for Decoded<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(bytes)?;
        self.consume(length);
        Ok(length)
    }
}

/// Whether the bytes begin with a mark of UTF-16.
pub fn is_utf16(bytes: &[u8]) -> bool {
    Encoding::for_bom(bytes).is_some_and(|(encoding, _)| encoding != UTF_8)
}
