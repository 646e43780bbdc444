//! Cuts JSON of any size into the fields of its objects and the items of its lists. It only finds where a
//! value ends; `kv_api::text::json` parses each. serde cannot pause within a document, nor limit a string.

use std::io::{self, BufRead};

use kv_api::text::bounded::{Buffer, Limit, Stops};
use kv_api::text::json::{self, OPEN_COMMENT, STRAY_SLASH};
use kv_api::text::{BOM, Decoded, Position, at_line, read_error_at};
use serde_json::value::RawValue;

use super::CUT_EXPORT;
use super::json::is_item;

/// A part of the objects that follow each other, or stand in an array.
pub enum Part {
    Field(String, Value),
    /// An element of the field `items` or `kvs`, if the first one has a key. That field follows as `[]`.
    Item(Value),
    /// The end of the object that begins on this line.
    End {
        line: usize,
    },
}

pub struct Value {
    pub line: usize,
    pub json: Box<RawValue>,
}

pub struct Parts<'a> {
    text: Decoded<'a>,
    /// A record is an object, unless it is ended earlier, or an item.
    record: Buffer<'a>,
    /// Of the first byte that was not taken from the record.
    position: Position,
    /// Whether there are [`Part::Item`]s.
    pub splits_lists: bool,
    is_empty: bool,
    /// Whether the text begins as those of `kv export` do.
    is_compact: bool,
    is_in_array: bool,
    /// The first line of the object that is open.
    object: Option<usize>,
    /// The name of the list that is open.
    list: Option<String>,
    /// Whether a bracket has just been opened, so that no comma follows.
    is_first: bool,
}

impl<'a> Parts<'a> {
    pub fn new(mut text: Decoded<'a>, limit: &'a dyn Limit) -> Parts<'a> {
        Parts {
            is_compact: text.fill_buf().is_ok_and(|it| it.starts_with(b"{\"") || it == b"{"),
            text,
            record: Buffer::new(limit),
            position: Position::START,
            splits_lists: true,
            is_empty: true,
            is_in_array: false,
            object: None,
            list: None,
            is_first: false,
        }
    }

    pub fn next_part(&mut self) -> Result<Option<Part>, String> {
        self.find_part().map_err(|why| match self.is_compact && why.contains("EOF") {
            true => format!("{why}; {CUT_EXPORT}"),
            false => why,
        })
    }

    /// Says that the fields so far are not kept, so that they no longer count towards the limit.
    pub fn end_record(&mut self) {
        self.record.restart();
    }

    /// The next byte that is neither blank nor in a comment.
    pub fn peek(&mut self) -> Result<Option<u8>, String> {
        self.blanks()?;
        self.next_byte()
    }

    fn find_part(&mut self) -> Result<Option<Part>, String> {
        if let Some(name) = self.list.take() {
            self.end_record();
            if self.has_next(b']')? {
                self.list = Some(name);
                return Ok(Some(Part::Item(self.value()?)));
            }
            return Ok(Some(Part::Field(name, parse(b"[]", self.position)?)));
        }
        if self.object.is_none() {
            self.object = self.open_object()?.then_some(self.position.line);
        }
        let Some(line) = self.object else { return Ok(None) };
        if self.has_next(b'}')? {
            return self.field().map(Some);
        }
        self.object = None;
        Ok(Some(Part::End { line }))
    }

    /// Returns false at the end of the text.
    fn open_object(&mut self) -> Result<bool, String> {
        loop {
            self.end_record();
            self.is_in_array = self.is_in_array && self.has_next(b']')?;
            let byte = self.peek()?;
            let is_empty = std::mem::take(&mut self.is_empty);
            match byte {
                None if is_empty => return Err("it is empty".to_owned()),
                None if !self.is_in_array => return Ok(false),
                Some(b'{') => {}
                Some(b'[') if !self.is_in_array => self.is_in_array = true,
                _ => return Err(at_line(self.value()?.line, "expected a JSON object")),
            }
            self.is_first = self.read_if(b"{[")?;
            if byte == Some(b'{') {
                return Ok(true);
            }
        }
    }

    /// Passes the comma before the next element, or else the closing bracket. A comma may precede that too.
    fn has_next(&mut self, bracket: u8) -> Result<bool, String> {
        let is_first = std::mem::take(&mut self.is_first);
        if !is_first && self.peek()? != Some(bracket) && !self.read_if(b",")? {
            return Err(self.unexpected(&format!("`,` or `{}`", char::from(bracket))));
        }
        self.blanks()?;
        Ok(!self.read_if(&[bracket])?)
    }

    fn field(&mut self) -> Result<Part, String> {
        if self.peek()? != Some(b'"') {
            return Err(self.unexpected("a name in double quotes"));
        }
        let Value { line, json } = self.value()?;
        let name: String =
            serde_json::from_str(json.get()).map_err(|it| at_line(line, json::cause(&it)))?;
        self.blanks()?;
        if !self.read_if(b":")? {
            return Err(self.unexpected("`:`"));
        }
        let may_be_list = ["items", "kvs"].iter().any(|it| it.eq_ignore_ascii_case(&name));
        if !(self.splits_lists && may_be_list && self.peek()? == Some(b'[')) {
            return Ok(Part::Field(name, self.value()?));
        }
        let start = self.position;
        self.read_if(b"[")?;
        let mut array = self.blanks()?;
        if self.next_byte()? == Some(b'{') {
            let (first_start, first) = (self.position, self.rest_of_value(0)?);
            let item = parse(&first, first_start)?;
            if is_item(item.json.get()) {
                self.list = Some(name);
                return Ok(Part::Item(item));
            }
            array.extend(first);
        }
        array.extend(self.rest_of_value(1)?);
        Ok(Part::Field(name, parse(&array, start)?))
    }

    fn value(&mut self) -> Result<Value, String> {
        if self.peek()?.is_none_or(|it| b",:]}".contains(&it)) {
            return Err(self.unexpected("a value"));
        }
        let start = self.position;
        parse(&self.rest_of_value(0)?, start)
    }

    /// Takes the text up to the end of a value in which `depth` brackets are open.
    fn rest_of_value(&mut self, mut depth: usize) -> Result<Vec<u8>, String> {
        const IN_SCALAR: Stops = Stops::new(b"\"{}[]/#,: \t\r\n");
        const IN_BRACKETS: Stops = Stops::new(b"\"{}[]/#");
        loop {
            match self.read_until(if depth == 0 { &IN_SCALAR } else { &IN_BRACKETS })? {
                Some(b'/' | b'#') => {
                    self.comment()?;
                    continue;
                }
                Some(b'"') => depth *= usize::from(self.string()?),
                Some(b'{' | b'[') => depth += usize::from(self.read_if(b"{[")?),
                Some(b'}' | b']') if 0 < depth => depth -= usize::from(self.read_if(b"}]")?),
                _ => depth = 0,
            }
            if depth == 0 {
                return Ok(self.take());
            }
        }
    }

    /// Returns whether the string is closed in its line.
    fn string(&mut self) -> Result<bool, String> {
        self.read_if(b"\"")?;
        while self.read_until(&const { Stops::new(b"\"\\\r\n") })? == Some(b'\\') {
            self.read_if(b"\\")?;
            self.read_if(b"\"\\")?;
        }
        let is_closed = self.read_if(b"\"")?;
        // With the end of the line, the parser does not take this for the end of the text.
        Ok(is_closed || self.read_if(b"\r\n").map(|_| false)?)
    }

    fn comment(&mut self) -> Result<(), String> {
        if self.read_if(b"#")? || (self.read_if(b"/")? && self.read_if(b"/")?) {
            return self.read_until(&const { Stops::new(b"\r\n") }).map(drop);
        }
        if !self.read_if(b"*")? {
            self.take();
            return Err(at_line(self.position.line, STRAY_SLASH));
        }
        while self.read_until(&const { Stops::new(b"*") })?.is_some() {
            if self.read_if(b"*")? && self.read_if(b"/")? {
                return Ok(());
            }
        }
        Err(OPEN_COMMENT.to_owned())
    }

    /// Passes blanks and comments, and takes them with all that was read before.
    fn blanks(&mut self) -> Result<Vec<u8>, String> {
        const NOT_BLANK: Stops = Stops::new(b" \t\r\n").inverted();
        loop {
            match self.read_until(&NOT_BLANK)? {
                Some(b'/' | b'#') => self.comment()?,
                // Joined files have a mark. A decoded text comes in whole characters.
                Some(0xef)
                    if self.text.fill_buf().is_ok_and(|it| it.starts_with(BOM.as_bytes())) =>
                {
                    self.text.consume(BOM.len());
                }
                _ => return Ok(self.take()),
            }
        }
    }

    /// The error for the next byte.
    fn unexpected(&mut self, expected: &str) -> String {
        let next = String::from_utf8_lossy(self.text.fill_buf().unwrap_or_default());
        let next = String::from_iter(next.chars().take(1));
        let Position { line, column, .. } = self.position;
        json::lookalike(&next, self.position).unwrap_or_else(|| {
            let found = if next.is_empty() { "EOF, but " } else { "" };
            at_line(
                line,
                format!("invalid JSON at column {}: {found}expected {expected}", column + 1),
            )
        })
    }

    fn take(&mut self) -> Vec<u8> {
        let piece = self.record.take();
        self.position.advance(&piece);
        piece
    }

    fn next_byte(&mut self) -> Result<Option<u8>, String> {
        self.text.fill_buf().map(|it| it.first().copied()).map_err(|it| self.explain(it))
    }

    fn read_if(&mut self, wanted: &[u8]) -> Result<bool, String> {
        self.record.read_if(&mut self.text, wanted).map_err(|it| self.explain(it))
    }

    fn read_until(&mut self, stops: &Stops) -> Result<Option<u8>, String> {
        self.record.read_until(&mut self.text, stops).map_err(|it| self.explain(it))
    }

    fn explain(&self, error: io::Error) -> String {
        read_error_at(self.position.line, error)
    }
}

fn parse(bytes: &[u8], start: Position) -> Result<Value, String> {
    Ok(Value { line: start.line, json: json::parse_value(bytes, start)? })
}
