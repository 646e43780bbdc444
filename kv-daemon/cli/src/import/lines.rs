//! Reads lines of JSON, or of a key, a tab and a value.

use std::io::BufRead;

use kv_api::text::bounded::Limit;
use kv_api::text::json::{Fields, strict};
use kv_api::text::{self, at_line, env};

use super::input::Entry;
use super::remarks::Remarks;
use super::{json, table};
use crate::export::marks::Mark;
use crate::unescape::unescape;

/// `has_escapes` is for the output of `kv list`.
pub fn entries(
    input: impl BufRead,
    limit: &dyn Limit,
    has_escapes: bool,
    remarks: &Remarks,
) -> impl Iterator<Item = Result<Entry, String>> {
    text::lines(input, limit).zip(1..).filter_map(move |(bytes, line)| {
        let bytes = if has_escapes { bytes } else { bytes.map(text::without_bom) };
        if let Some(mark) = bytes.as_deref().ok().and_then(Mark::parse) {
            let why = remarks.marked.borrow_mut().on_mark(mark).err()?;
            return Some(Err(at_line(line, why)));
        }
        let entry = match bytes {
            Ok(bytes) if is_comment(&bytes) => return None,
            Ok(bytes) if !has_escapes && is_json(&bytes) => parse_json(line, &bytes, remarks),
            Ok(bytes) => parse_pair(line, &bytes, has_escapes, remarks),
            Err(error) => return Some(Err(text::read_error_at(line, error))),
        };
        Some(entry.map_err(|why| at_line(line, why)))
    })
}

/// Whether the line is blank or a comment. With a tab in it, `#` begins a key.
pub fn is_comment(line: &[u8]) -> bool {
    match line.trim_ascii() {
        [b'#', ..] | [b'/', b'/', ..] => !line.contains(&b'\t'),
        rest => rest.is_empty(),
    }
}

/// JSON can contain tabs, and a key can begin with a tag: `{user:7}/name`.
pub fn is_json(line: &[u8]) -> bool {
    match line {
        [b'{', rest @ ..] if rest.trim_ascii().starts_with(b"\"") => true,
        _ => line.trim_ascii().starts_with(b"{") && !line.contains(&b'\t'),
    }
}

fn parse_json(line: usize, bytes: &[u8], remarks: &Remarks) -> Result<Entry, String> {
    let text = str::from_utf8(bytes).map_err(|_| "the text is not UTF-8; name its --encoding")?;
    let to_entry = |fields| json::item(line, &fields, remarks.named_format.is_none(), remarks);
    match Fields::parse(text) {
        Ok(fields) => to_entry(fields),
        Err(why) => {
            let strict_text = strict(text).map_err(|_| json::explain_cut(text, why))?;
            to_entry(Fields::parse(&strict_text).map_err(|it| json::explain_cut(text, it))?)
        }
    }
}

fn parse_pair(
    line: usize,
    bytes: &[u8],
    has_escapes: bool,
    remarks: &Remarks,
) -> Result<Entry, String> {
    let tab = bytes.iter().position(|byte| *byte == b'\t').ok_or(
        "there is no tab between a key and a value. Name another format with --from: csv, tsv (for \
         cells with line breaks), env or json (from etcdctl, use `get -w json`)",
    )?;
    let (key, value) = (&bytes[..tab], &bytes[tab + 1..]);
    remarks.marked.borrow_mut().on_record();
    if has_escapes {
        let why = "`kv list` prints no such escape; --from lines keeps backslashes";
        return Ok(Entry::new(line, unescape(key).ok_or(why)?, unescape(value).ok_or(why)?));
    }
    let entry = Entry::new(line, key, value);
    if remarks.named_format.is_none() {
        entry.check_typed_key(remarks);
        entry.check_for_title(remarks);
        if let Some(why) = other_reading(line, bytes) {
            remarks.doubt(line, why);
        } else if value.contains(&b'\t') {
            remarks.doubt(line, "further tabs are part of the value; --from tsv reads columns");
        }
    }
    Ok(entry)
}

/// Why the line may not be meant byte for byte.
fn other_reading(line: usize, bytes: &[u8]) -> Option<&'static str> {
    let Ok(text) = str::from_utf8(bytes) else {
        return Some(
            "bytes that are not UTF-8 are kept (--from lines); --encoding windows-1252 converts text",
        );
    };
    let (key, value) = text.split_once('\t')?;
    let is_quoted = |cell: &str| table::inside_quotes(cell).is_some() || cell.rfind('"') == Some(0);
    Some(if text.contains('\\') && unescape(bytes).is_some() {
        "backslashes are kept (--from lines); for the output of `kv list`, use --from list"
    } else if is_quoted(key) || is_quoted(value) {
        "quotes are kept (--from lines); for a spreadsheet's file, use --from tsv"
    } else if value.starts_with('\t') || value.ends_with('\t') {
        "a tab around the value is kept (--from lines); --from tsv reads columns"
    } else if text.contains('\r') {
        "a carriage return is kept (--from lines); with --from tsv it ends a row"
    } else if (2..=table::HEADER_ROW_MAX).contains(&line)
        && table::Columns::of(text.split('\t')).is_some()
    {
        "this is taken as a key (--from lines); if it is a header, remove the rows above it"
    } else if value.trim_start().starts_with(['#', '=']) && env::split_assignment(text).is_some() {
        "the key ends at the tab (--from lines); for NAME=VALUE, use --from env"
    } else {
        return None;
    })
}
