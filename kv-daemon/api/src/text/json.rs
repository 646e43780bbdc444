//! Reads JSON that people have edited, and finds the lines of its parts.

use std::borrow::Cow;
use std::fmt;
use std::io::{self, Read};

use serde::de::{Deserialize, Deserializer, Error as _, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::bounded::{Limit, read_bytes};
use super::{NOT_TEXT, Position, at_line, is_blank, line_at, to_utf8};

/// [`Fields`] takes no more, because each costs many times its text.
pub const FIELDS_MAX: usize = 100_000;
/// The error for a slash that begins no comment.
pub const STRAY_SLASH: &str = "a / is outside of straight double quotes";
/// The error for a comment without an end.
pub const OPEN_COMMENT: &str = "a comment is never closed; end it with */";

/// Reads a document, and returns it as [strict] JSON.
pub fn read(input: impl Read, limit: &dyn Limit) -> io::Result<String> {
    decode(&read_bytes(input, limit)?).map_err(io::Error::other)
}

/// Like [`read`], for bytes in memory.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let json = strict(&super::decode(bytes)?)?;
    if json.trim().is_empty() { Err("it is empty".to_owned()) } else { Ok(json) }
}

/// The body of a request in UTF-8, where it is copied only if it is UTF-16. JSON begins with ASCII, so
/// without a mark that has a zero byte among the first two.
pub fn of_body(body: &[u8]) -> Result<Cow<'_, [u8]>, String> {
    if body.iter().take(2).any(|it| *it == 0) { Err(NOT_TEXT.to_owned()) } else { to_utf8(body) }
}

/// Replaces comments and trailing commas with spaces. Lines and columns stay.
pub fn strict(text: &str) -> Result<String, String> {
    strict_at(text, Position::START)
}

/// Parses one value of a document, in which it begins at `start`, and returns it as [strict] JSON.
pub fn parse_value(bytes: &[u8], start: Position) -> Result<Box<RawValue>, String> {
    if !bytes.contains(&b'\r')
        && let Ok(value) = serde_json::from_slice::<&RawValue>(bytes)
    {
        return Ok(value.to_owned());
    }
    let json = strict_at(&super::decode(bytes)?, start)?;
    RawValue::from_string(json).map_err(|error| invalid(&error, start))
}

fn strict_at(text: &str, start: Position) -> Result<String, String> {
    // A comment that is never closed would silently hide the rest of the text. It hides the dot too.
    let (text, mut json) = (text.as_bytes(), format!("{text}\n.").into_bytes());
    if json_strip_comments::strip_slice(&mut json).is_err() {
        let slash = text.iter().zip(&json).rposition(|(old, new)| old != new).unwrap_or(0);
        return Err(at_line(start.line - 1 + line_at(text, slash), STRAY_SLASH));
    }
    if !json.ends_with(b".") {
        return Err(OPEN_COMMENT.to_owned());
    }
    json.truncate(text.len());
    // The crate also blanks the line breaks in a comment.
    text.iter().zip(&mut json).filter(|(old, _)| **old == b'\n').for_each(|(_, new)| *new = b'\n');
    let json = String::from_utf8(json).expect("comments are replaced whole");
    lookalike(&json, start).map_or(Ok(json), Err)
}

/// The cause, if the first error is a character that looks right. The parser would not name it.
pub fn lookalike(json: &str, start: Position) -> Option<String> {
    let mut values = serde_json::Deserializer::from_str(json).into_iter::<IgnoredAny>();
    let error = values.find_map(Result::err).filter(serde_json::Error::is_syntax)?;
    let line = json.lines().nth(error.line() - 1)?;
    let why = match line.get(error.column().checked_sub(1)?..)?.chars().next()? {
        '\'' | '“' | '”' | '„' | '‘' => "JSON needs straight double quotes",
        c if is_blank(c) && !c.is_ascii() => "replace the unusual spaces with plain ones",
        _ => return None,
    };
    Some(at_line(start.line - 1 + error.line(), why))
}

/// The values of a text, whether they follow each other or stand in an array.
pub fn values(json: &str) -> Result<Vec<&RawValue>, String> {
    let mut values = Vec::new();
    for value in serde_json::Deserializer::from_str(json).into_iter::<&RawValue>() {
        let value = value.map_err(|error| invalid(&error, Position::START))?;
        values.extend(serde_json::from_str(value.get()).unwrap_or_else(|_| vec![value]));
    }
    Ok(values)
}

/// The message about an error in a text that begins at `start`.
fn invalid(error: &serde_json::Error, start: Position) -> String {
    let column = error.column() + if error.line() == 1 { start.column } else { 0 };
    let why = format!("invalid JSON at column {column}: {}", cause(error));
    at_line(start.line - 1 + error.line(), why)
}

/// The message of an error, without its position.
pub fn cause(error: &serde_json::Error) -> String {
    let message = error.to_string();
    message.rsplit_once(" at line ").map_or(&*message, |it| it.0).to_owned()
}

/// Returns a function that gives the line of a value that is borrowed from `json`.
pub fn line_finder(json: &str) -> impl Fn(&RawValue) -> usize + use<> {
    let ends: Vec<usize> = json.matches('\n').map(|it| it.as_ptr().addr()).collect();
    move |value| 1 + ends.partition_point(|end| *end < value.get().as_ptr().addr())
}

/// The fields of an object in their order, repeated ones included.
pub struct Fields<'a>(pub Vec<(String, &'a RawValue)>);

impl<'a> Fields<'a> {
    /// Parses an object.
    pub fn parse(json: &'a str) -> Result<Fields<'a>, String> {
        if !json.trim_start().starts_with('{') {
            return Err("expected a JSON object".to_owned());
        }
        serde_json::from_str(json).map_err(|error| {
            format!("invalid JSON at column {}: {}", error.column(), cause(&error))
        })
    }
}

impl<'de> Deserialize<'de> for Fields<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Fields(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Fields<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(field) = map.next_entry()? {
            if self.0.len() == FIELDS_MAX {
                return Err(A::Error::custom(format!("there are more than {FIELDS_MAX} fields")));
            }
            self.0.push(field);
        }
        Ok(self)
    }
}
