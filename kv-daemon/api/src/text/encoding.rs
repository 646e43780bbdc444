//! Converts text to UTF-8. Only a byte order mark or the user names another encoding: nothing is
//! guessed, and no character is replaced.

use std::borrow::Cow;
use std::io::{self, BufRead, Cursor, Read};

use encoding_rs::{Encoding, UTF_8};

use super::{BOM, at_line, line_at, read_bytes};

/// The one message for a zero byte, and for bytes that are invalid in their encoding.
pub const NOT_TEXT: &str = "this is not text in a known encoding; unpack it, or save it as UTF-8";

/// The text in these bytes, without its mark. A mark overrides `encoding`.
pub fn to_text<'a>(bytes: &'a [u8], encoding: &'static Encoding) -> Result<Cow<'a, str>, String> {
    let (text, _, has_errors) = encoding.decode(bytes);
    match if has_errors { text.find(['\0', char::REPLACEMENT_CHARACTER]) } else { text.find('\0') }
    {
        Some(offset) => Err(at_line(line_at(text.as_bytes(), offset), NOT_TEXT)),
        None => Ok(text),
    }
}

/// Converts UTF-16 that has a mark. Other bytes are neither copied nor checked, and lose only a mark.
pub fn to_utf8(bytes: &[u8]) -> Result<Cow<'_, [u8]>, String> {
    Ok(match is_utf16(bytes) {
        true => to_text(bytes, UTF_8)?.into_owned().into_bytes().into(),
        false => bytes.strip_prefix(BOM.as_bytes()).unwrap_or(bytes).into(),
    })
}

/// Like [`to_utf8`], for a stream. UTF-16 is read into memory. Of other input, this waits for no
/// more than the first line.
pub fn utf8_reader<'a>(mut input: impl BufRead + 'a) -> io::Result<impl BufRead + 'a> {
    let mut head = Vec::new();
    input.by_ref().take(BOM.len() as u64).read_until(b'\n', &mut head)?;
    if is_utf16(&head) {
        head = read_bytes(head.chain(&mut input))?;
    }
    let head = to_utf8(&head).map_err(io::Error::other)?.into_owned();
    Ok(Cursor::new(head).chain(input))
}

/// Whether the bytes begin with a mark of UTF-16.
pub fn is_utf16(bytes: &[u8]) -> bool {
    Encoding::for_bom(bytes).is_some_and(|(encoding, _)| encoding != UTF_8)
}
