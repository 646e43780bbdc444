//! Reads JSON that people have edited, and finds the lines of its parts.

use std::fmt;
use std::io::{self, Read};

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::{at_line, is_blank, line_at};

/// Reads a document, and returns it as [strict] JSON.
pub fn read(input: impl Read) -> io::Result<String> {
    let json = strict(&super::read(input)?).map_err(io::Error::other)?;
    if json.trim().is_empty() { Err(io::Error::other("it is empty")) } else { Ok(json) }
}

/// Replaces comments, trailing commas and unusual blanks with spaces. Lines and columns stay.
pub fn strict(text: &str) -> Result<String, String> {
    let (mut json, mut last_comma) = (String::with_capacity(text.len()), None);
    while let Some(c) = text[json.len()..].chars().next() {
        let (offset, rest) = (json.len(), &text[json.len()..]);
        let error = |why| at_line(line_at(text.as_bytes(), offset), why);
        let blank_bytes = match c {
            _ if c == '#' || rest.starts_with("//") => rest.find('\n').unwrap_or(rest.len()),
            _ if rest.starts_with("/*") => {
                4 + rest[2..].find("*/").ok_or_else(|| error("the comment is never closed"))?
            }
            _ if is_blank(c) => c.len_utf8(),
            '\'' | '“' | '”' | '„' | '‘' => {
                return Err(error("JSON needs straight double quotes"));
            }
            _ => {
                if let (Some(at), '}' | ']') = (last_comma, c) {
                    json.replace_range(at..=at, " ");
                }
                last_comma = (c == ',').then_some(offset);
                json += &rest[..if c == '"' { string_bytes(rest) } else { c.len_utf8() }];
                continue;
            }
        };
        json.extend(rest[..blank_bytes].bytes().map(|it| if it == b'\n' { '\n' } else { ' ' }));
    }
    Ok(json)
}

/// The length of the string at the start of `text`, with its quotes.
fn string_bytes(text: &str) -> usize {
    let mut is_escaped = true;
    let end = text.bytes().position(|byte| {
        let is_end = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_end
    });
    end.map_or(text.len(), |at| at + 1)
}

/// The values of a text, whether they follow each other or stand in an array.
pub fn values(json: &str) -> Result<Vec<&RawValue>, String> {
    let mut values = Vec::new();
    for value in serde_json::Deserializer::from_str(json).into_iter::<&RawValue>() {
        let value = value.map_err(|error| {
            let (column, cause) = (error.column(), cause(&error));
            at_line(error.line(), format!("invalid JSON at column {column}: {cause}"))
        })?;
        values.extend(serde_json::from_str(value.get()).unwrap_or_else(|_| vec![value]));
    }
    Ok(values)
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
            self.0.push(field);
        }
        Ok(self)
    }
}
