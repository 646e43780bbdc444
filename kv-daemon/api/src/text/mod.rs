//! Reads text as people save it: UTF-8 with or without a byte order mark, or UTF-16 with one, and with
//! any line ends. Every text file of a user passes through here. Errors name a line but never quote
//! it, since it may hold a secret.

pub mod bounded;
mod encoding;
pub mod env;
pub mod json;
pub mod tokens;

use std::fmt::Display;
use std::io::{self, BufRead, Read};

use self::bounded::{Buffer, Limit, Stops, read_bytes};
use self::encoding::to_text;
pub use self::encoding::{Decoded, NOT_TEXT, is_utf16, to_utf8, utf8_reader};

/// The byte order mark. Joined files have it at the start of later lines too.
pub const BOM: &str = "\u{feff}";

/// Reads a whole text. Its lines end with `\n`.
pub fn read(input: impl Read, limit: &dyn Limit) -> io::Result<String> {
    decode(&read_bytes(input, limit)?).map_err(io::Error::other)
}

/// Like [`read`], for bytes in memory.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let text = to_text(bytes)?;
    refuse_code_fence(&text)?;
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    Ok(text.split_inclusive('\n').map(|line| line.trim_start_matches(BOM)).collect())
}

/// Refuses text that was copied together with its Markdown.
pub fn refuse_code_fence(text: &str) -> Result<(), String> {
    match text.starts_with("```") {
        true => Err(at_line(1, "remove the Markdown code fence (```) around the text")),
        false => Ok(()),
    }
}

/// The lines of a stream that may hold any bytes, without their ends. A carriage return alone ends
/// a line only if the stream has no line feed.
pub fn lines(
    mut input: impl BufRead,
    limit: &dyn Limit,
) -> impl Iterator<Item = io::Result<Vec<u8>>> {
    let (mut is_first, mut only_line) = (true, None::<io::Split<io::Cursor<Vec<u8>>>>);
    std::iter::from_fn(move || {
        if let Some(parts) = &mut only_line {
            return parts.next();
        }
        let mut buffer = Buffer::new(limit);
        let end = buffer.read_until(&mut input, &const { Stops::new(b"\n") });
        let mut line = buffer.take();
        match end {
            Ok(Some(_)) => {
                input.consume(1);
                line.pop_if(|it| *it == b'\r');
            }
            Ok(None) if line.is_empty() => return None,
            Ok(None) if is_first => {
                return only_line.insert(io::Cursor::new(line).split(b'\r')).next();
            }
            Ok(None) => {}
            Err(error) => return Some(Err(error)),
        }
        is_first = false;
        Some(Ok(line))
    })
}

/// A line of [`lines`], without the mark that it has where files were joined.
pub fn without_bom(mut line: Vec<u8>) -> Vec<u8> {
    if line.starts_with(BOM.as_bytes()) {
        line.drain(..BOM.len());
    }
    line
}

/// The number of the line that has this offset, from 1.
pub fn line_at(text: &[u8], offset: usize) -> usize {
    let ends_line = |at: &usize| {
        matches!(text[*at..], [b'\n' | b'\r', ..]) && !text[*at..].starts_with(b"\r\n")
    };
    1 + (0..offset.min(text.len())).filter(ends_line).count()
}

/// A place in a text that is read in pieces.
#[derive(Clone, Copy, Debug)]
pub struct Position {
    /// From 1.
    pub line: usize,
    /// The number of bytes before it in its line.
    pub column: usize,
    follows_carriage_return: bool,
}

impl Position {
    /// The start of a text.
    pub const START: Position = Position { line: 1, column: 0, follows_carriage_return: false };

    /// Moves to the end of the next piece.
    pub fn advance(&mut self, piece: &[u8]) {
        for &byte in piece {
            match byte {
                b'\n' if self.follows_carriage_return => {}
                b'\n' | b'\r' => (self.line, self.column) = (self.line + 1, 0),
                _ => self.column += 1,
            }
            self.follows_carriage_return = byte == b'\r';
        }
    }
}

/// The message about a failed read of a line. A [`Decoded`] text knows the line better.
pub fn read_error_at(line: usize, error: io::Error) -> String {
    match error.kind() {
        io::ErrorKind::InvalidData => error.to_string(),
        _ => at_line(line, error),
    }
}

/// A message about a line.
pub fn at_line(line: usize, why: impl Display) -> String {
    format!("line {line}: {why}")
}

/// Whether this is white space or has no width.
pub fn is_blank(c: char) -> bool {
    c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}' | '\u{2060}')
}

/// Parses the usual spellings of true and false. An empty text is false.
pub fn parse_bool(text: &str) -> Result<bool, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" | "enabled" => Ok(true),
        "false" | "f" | "no" | "n" | "off" | "0" | "disabled" | "" => Ok(false),
        _ => Err("must be true or false (or yes, no, on, off, 1, 0)".to_owned()),
    }
}

/// The `host:port` of an address that may be written as a URL.
pub fn bare_address(text: &str) -> &str {
    let text = text.trim_matches(is_blank);
    let is_http = |scheme: &str| matches!(&*scheme.to_ascii_lowercase(), "http" | "https");
    let url = text.split_once("://").filter(|(scheme, _)| is_http(scheme));
    url.map_or(text, |(_, rest)| rest).trim_end_matches('/')
}

/// Removes what a message must not repeat from an argument: PEM text, or a key in base64 or hex, that
/// was given in place of a path, the password in a URL, and tokens.
pub fn without_secrets(message: &str) -> String {
    if let Some(start) = ["-----BEGIN", "LS0tLS1CRUdJTi"].iter().find_map(|it| message.find(it)) {
        return format!(
            "{}(PEM text): give the path of a file, not its content",
            &message[..start]
        );
    }
    let hide_password = |word: &str| {
        let (before, host) = word.rsplit_once('@')?;
        let user_start = before.find("://").map_or(0, |at| at + 3);
        let colon = user_start + before[user_start..].find(':')?;
        Some(format!("{}:***@{host}", &before[..colon]))
    };
    let hide_key = |word: &str| {
        let key = word.trim_matches(|c: char| c.is_whitespace() || ":'`".contains(c));
        let is_base64 = key.ends_with('=')
            && key.bytes().all(|it| it.is_ascii_alphanumeric() || b"+/=".contains(&it));
        let is_key = 32 <= key.len() && (is_base64 || key.bytes().all(|it| it.is_ascii_hexdigit()));
        is_key.then(|| word.replace(key, "(hidden, since it looks like a key and not like a path)"))
    };
    let message = tokens::mask_tokens(message);
    let words = message.split_inclusive(char::is_whitespace);
    words
        .map(|word| {
            hide_password(word).or_else(|| hide_key(word)).unwrap_or_else(|| word.to_owned())
        })
        .collect()
}
