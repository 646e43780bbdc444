//! Reads CSV and TSV as spreadsheets save them.

use kv_api::text::{BOM, at_line, is_blank, line_at};

use super::CUT_EXPORT;
use super::input::Entry;
use super::remarks::Remarks;
use crate::spreadsheet;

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
        let names: Vec<&str> =
            cells.map(|it| it.trim_matches(|c| c == '"' || is_blank(c))).collect();
        let find = |name: &str| names.iter().position(|it| it.eq_ignore_ascii_case(name));
        Some(Columns {
            key: ["key", "keys", "name", "setting", "variable"].into_iter().find_map(find)?,
            value: find("value").or(find("values"))?,
            encoding: find(spreadsheet::HEADER[2]),
            count: 1 + names.iter().rposition(|it| !it.is_empty())?,
        })
    }
}

pub fn entries(text: &str, separator: Option<u8>, remarks: &Remarks) -> Result<Vec<Entry>, String> {
    // The parser would skip a second mark, and so shift the cells against the text.
    let text = text.trim_start_matches(BOM);
    let declared = declared_separator(text);
    let text = if declared.is_some() { &text["sep=,".len()..] } else { text };
    let separator = declared.or(separator).or_else(|| separator_of_header(text));
    let separator = separator.unwrap_or_else(|| first_separator(text));
    let rows = rows(text, separator)?;
    let header = rows
        .iter()
        .take(HEADER_ROW_MAX)
        .enumerate()
        .find_map(|(at, row)| Some((at, row.as_header()?)));
    let (columns, rows) = match header {
        Some((at, columns)) => {
            if !rows[..at].iter().all(Row::begins_like_comment) {
                return Err(at_line(
                    rows[at].line,
                    "this header must be the first row; remove the rows above it",
                ));
            }
            if 2 + usize::from(columns.encoding.is_some()) < columns.count {
                remarks
                    .doubt(rows[at].line, "only the columns of the key and the value are imported");
            }
            (columns, &rows[at + 1..])
        }
        None => {
            if let Some(first) = rows.first().filter(|_| separator != b'\t') {
                remarks.doubt(first.line, "this is not the header `key,value`, so it is taken as a key and its value (--from csv)");
            }
            (Columns { key: 0, value: 1, encoding: None, count: 2 }, &rows[..])
        }
    };
    rows.iter()
        .map(|row| row.to_entry(columns, remarks).map_err(|why| at_line(row.line, why)))
        .collect()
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

/// The rows that are neither empty nor comments.
fn rows(text: &str, separator: u8) -> Result<Vec<Row>, String> {
    let mut builder = csv::ReaderBuilder::new();
    let reader =
        builder.delimiter(separator).has_headers(false).flexible(true).from_reader(text.as_bytes());
    let (mut rows, mut line, mut previous) = (Vec::new(), 1, text);
    for record in reader.into_records() {
        let record = record.map_err(|error| error.to_string())?;
        let offset = record.position().map_or(0, |it| it.byte() as usize);
        let mut rest = text[offset..].trim_start_matches(['\r', '\n']);
        line += line_at(previous.as_bytes(), previous.len() - rest.len()) - 1;
        previous = rest;
        // The parser accepts any quoting, so that one stray quote would swallow all later rows.
        // Each cell must stand in the text as a spreadsheet would have written it.
        let mut row = Row { line, cells: Vec::new() };
        for cell in &record {
            let is_quoted = rest.starts_with('"');
            let written =
                if is_quoted { &format!("\"{}\"", cell.replace('"', "\"\"")) } else { cell };
            let why = "a quote is not closed, or text follows it; inside quotes, write \" as \"\"";
            let is_cut = is_quoted && written[..written.len() - 1] == *rest && !rest.contains('\n');
            let why = || if is_cut { format!("{why}; {CUT_EXPORT}") } else { why.to_owned() };
            rest = rest.strip_prefix(written).ok_or_else(|| at_line(line, why()))?;
            rest = rest.strip_prefix(char::from(separator)).unwrap_or(rest);
            row.cells.push(Cell { text: cell.to_owned(), is_quoted });
        }
        let is_comment = row.cells.len() == 1 && row.begins_like_comment();
        if !is_comment && row.has_text_from(0) {
            rows.push(row);
        }
    }
    Ok(rows)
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
