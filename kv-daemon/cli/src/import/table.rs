//! Reads CSV and TSV as spreadsheets save them.

use std::io::Read;

use kv_api::text::bounded::Limit;
use kv_api::text::{BOM, Decoded, at_line, is_blank};

use super::CUT_EXPORT;
use super::input::Entry;
use super::remarks::Remarks;
use super::text_lines::TextLines;
use crate::spreadsheet;

/// The separator is recognized from this many bytes.
const HEAD_BYTES: u64 = 1 << 20;
/// The most that spreadsheets have. An empty cell costs many times its text.
const COLUMNS_MAX: usize = 16_384;
const BAD_QUOTE: &str =
    "a quote is not closed, or text follows it; inside quotes, write \" as \"\"";
const SEPARATORS: [u8; 4] = *b",;\t|";
/// A header is looked for down to this row.
pub const HEADER_ROW_MAX: usize = 20;

/// Where a row has what.
#[derive(Clone, Copy, PartialEq)]
pub struct Columns {
    key: usize,
    value: usize,
    /// Only in the tables of `kv export`.
    encoding: Option<usize>,
    count: usize,
}

impl Columns {
    /// `None` if these cells are not a header.
    pub fn of<'a>(cells: impl Iterator<Item = &'a str>) -> Option<Columns> {
        let names: Vec<&str> = cells
            .take(COLUMNS_MAX)
            .map(|it| it.trim_matches(|c| c == '"' || is_blank(c)))
            .collect();
        let find = |name: &str| names.iter().position(|it| it.eq_ignore_ascii_case(name));
        Some(Columns {
            key: ["key", "keys", "name", "setting", "variable"].into_iter().find_map(find)?,
            value: find("value").or(find("values"))?,
            encoding: find(spreadsheet::HEADER[2]),
            count: 1 + names.iter().rposition(|it| !it.is_empty())?,
        })
    }
}

/// `open` reads the text from its start.
pub fn entries<'a>(
    open: &dyn Fn() -> Result<Decoded<'a>, String>,
    limit: &'a dyn Limit,
    separator: Option<u8>,
    remarks: &'a Remarks,
) -> Result<impl Iterator<Item = Result<Entry, String>> + use<'a>, String> {
    let mut head = Vec::new();
    open()?.take(HEAD_BYTES).read_to_end(&mut head).map_err(|error| error.to_string())?;
    let head = String::from_utf8_lossy(&head);
    let head = head.trim_start_matches(BOM);
    let declared = declared_separator(head);
    let separator = declared.or(separator).or_else(|| separator_of_header(head));
    let separator = separator.unwrap_or_else(|| first_separator(head));
    let open_rows = || -> Result<_, String> {
        let mut lines = TextLines::new(open()?, limit);
        if declared.is_some() {
            lines.begin_record()?;
        }
        Ok(std::iter::from_fn(move || next_row(&mut lines, separator).transpose()))
    };
    let (columns, skipped_count) = find_header(open_rows()?, separator, remarks)?;
    Ok(open_rows()?.skip(skipped_count).map(move |row| {
        row.and_then(|row| row.to_entry(columns, remarks).map_err(|why| at_line(row.line, why)))
    }))
}

/// The columns, and the number of rows above the first key.
fn find_header(
    rows: impl Iterator<Item = Result<Row, String>>,
    separator: u8,
    remarks: &Remarks,
) -> Result<(Columns, usize), String> {
    let (mut first_line, mut are_comments) = (None, true);
    for (row, count) in rows.take(HEADER_ROW_MAX).zip(1..) {
        let row = row?;
        if let Some(columns) = row.as_header() {
            if !are_comments {
                let why = "this header must be the first row; remove the rows above it";
                return Err(at_line(row.line, why));
            }
            if 2 + usize::from(columns.encoding.is_some()) < columns.count {
                remarks.doubt(row.line, "only the columns of the key and the value are imported");
            }
            return Ok((columns, count));
        }
        are_comments &= row.begins_like_comment();
        first_line.get_or_insert(row.line);
    }
    if let Some(line) = first_line.filter(|_| separator != b'\t') {
        let why = "this is not the header `key,value`, so it is taken as a key and its value (--from csv)";
        remarks.doubt(line, why);
    }
    Ok((Columns { key: 0, value: 1, encoding: None, count: 2 }, 0))
}

/// The separator of a first line like `sep=;`, which Excel understands.
pub fn declared_separator(text: &str) -> Option<u8> {
    match text.strip_prefix("sep=")?.as_bytes() {
        [separator, b'\r' | b'\n', ..] if SEPARATORS.contains(separator) => Some(*separator),
        _ => None,
    }
}

pub fn separator_of_header(text: &str) -> Option<u8> {
    text.split(['\n', '\r']).filter(|it| !it.is_empty()).take(HEADER_ROW_MAX).find_map(|line| {
        SEPARATORS.into_iter().find(|it| Columns::of(line.split(char::from(*it))).is_some())
    })
}

/// The first separator outside of quotes and comments.
fn first_separator(text: &str) -> u8 {
    let lines = text.split(['\n', '\r']).filter(|it| !it.starts_with('#'));
    let mut unquoted = lines.flat_map(|it| it.split('"').step_by(2)).flat_map(str::bytes);
    unquoted.find(|it| SEPARATORS.contains(it)).unwrap_or(b',')
}

/// What stands between the quotes, if the cell is quoted as a spreadsheet would do it.
pub fn inside_quotes(cell: &str) -> Option<&str> {
    let inside = cell.strip_prefix('"')?.strip_suffix('"')?;
    inside.split("\"\"").all(|it| !it.contains('"')).then_some(inside)
}

struct Row {
    line: usize,
    cells: Vec<Cell>,
}

struct Cell {
    text: String,
    is_quoted: bool,
}

/// The next row that is neither empty nor a comment. Each cell must stand in the text as a spreadsheet
/// would have written it. The crate `csv` accepts any quoting, so that one stray quote swallows all later
/// rows, and it has no limit for a row.
fn next_row(lines: &mut TextLines<'_>, separator: u8) -> Result<Option<Row>, String> {
    while let Some((line, mut text)) = lines.begin_record()? {
        let mut row = Row { line, cells: Vec::new() };
        let mut at = if line == 1 { text.len() - text.trim_start_matches(BOM).len() } else { 0 };
        loop {
            if row.cells.len() == COLUMNS_MAX {
                return Err(at_line(line, format!("the row has more than {COLUMNS_MAX} columns")));
            }
            let is_quoted = text[at..].starts_with('"');
            let cell = if is_quoted {
                quoted_cell(lines, line, &mut text, &mut at)?
            } else {
                let cell = text[at..].split([char::from(separator), '\r', '\n']).next();
                at += cell.map_or(0, str::len);
                cell.unwrap_or_default().to_owned()
            };
            row.cells.push(Cell { text: cell, is_quoted });
            match text.as_bytes().get(at) {
                None | Some(b'\r' | b'\n') => break,
                Some(byte) if *byte == separator => at += 1,
                Some(_) => return Err(at_line(line, BAD_QUOTE)),
            }
        }
        let is_comment = row.cells.len() == 1 && row.begins_like_comment();
        if !is_comment && row.has_text_from(0) {
            return Ok(Some(row));
        }
    }
    Ok(None)
}

/// Reads the cell whose quote is at `text[at]`, and moves both to its end, which may be in a later line.
fn quoted_cell(
    lines: &mut TextLines<'_>,
    line: usize,
    text: &mut String,
    at: &mut usize,
) -> Result<String, String> {
    let mut cell = String::new();
    *at += 1;
    loop {
        let Some((part, rest)) = text[*at..].split_once('"') else {
            cell += &text[*at..];
            let next = lines.continue_record()?;
            *text = next.ok_or_else(|| match cell.contains('\n') {
                true => at_line(line, BAD_QUOTE),
                false => at_line(line, format!("{BAD_QUOTE}; {CUT_EXPORT}")),
            })?;
            *at = 0;
            continue;
        };
        cell += part;
        *at += part.len() + 1;
        if !rest.starts_with('"') {
            return Ok(cell);
        }
        cell.push('"');
        *at += 1;
    }
}

impl Row {
    fn as_header(&self) -> Option<Columns> {
        Columns::of(self.cells.iter().map(|it| &*it.text))
    }

    fn begins_like_comment(&self) -> bool {
        self.cells.first().is_some_and(|it| !it.is_quoted && it.text.starts_with('#'))
    }

    fn has_text_from(&self, column: usize) -> bool {
        self.cells.iter().skip(column).any(|it| !it.text.chars().all(is_blank))
    }

    fn to_entry(&self, columns: Columns, remarks: &Remarks) -> Result<Entry, &'static str> {
        let (Some(key), Some(value)) = (self.cells.get(columns.key), self.cells.get(columns.value))
        else {
            return Err("the row lacks the column of the key or of the value");
        };
        let entry = if let Some(column) = columns.encoding {
            let encoding = self.cells.get(column).map_or("", |it| &it.text);
            let decode = |cell: &Cell| spreadsheet::decode_cell(&cell.text, encoding);
            Entry { is_exact: true, ..Entry::new(self.line, decode(key)?, decode(value)?) }
        } else {
            let entry = Entry::new(self.line, self.trim(key, remarks)?, self.trim(value, remarks)?);
            entry.check_typed_key(remarks);
            entry.check_for_title(remarks);
            entry
        };
        if self.has_text_from(columns.count) {
            return Err(
                "the row has too many columns; put a value with a separator in quotes, or name \
                all columns in a header that has `key` and `value`",
            );
        }
        if self.as_header() == Some(columns) {
            remarks.doubt(self.line, "this looks like another header, but is taken as a key");
        }
        Ok(entry)
    }

    fn trim(&self, cell: &Cell, remarks: &Remarks) -> Result<String, &'static str> {
        let trimmed = cell.text.trim_matches(is_blank);
        if cell.is_quoted || trimmed == cell.text {
            return Ok(cell.text.clone());
        }
        remarks.doubt(self.line, "spaces around a cell are dropped; quotes keep them");
        match inside_quotes(trimmed) {
            Some(inside) => Ok(inside.replace("\"\"", "\"")),
            None if trimmed.starts_with('"') => Err("remove the space before the opening quote"),
            None => Ok(trimmed.to_owned()),
        }
    }
}
