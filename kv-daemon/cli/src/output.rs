//! Output formats: aligned columns for people, tab-separated lines for shells, JSON for programs.

use std::fmt::Display;
use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;

use serde::Serialize;
use serde_json::Value;

use crate::args::Format;
use crate::exit::CliError;
use crate::terminal;

/// How many keys a summary names.
pub const NAMED_KEYS_MAX: usize = 10;

/// Rows under headings. Printed as aligned columns, or as plain lines without headings.
#[derive(Debug, Default)]
pub struct Table {
    headings: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// An empty table. The column of a heading that starts with `>` is aligned to the right.
    pub fn new(headings: &[&'static str]) -> Table {
        Table { headings: headings.to_vec(), rows: Vec::new() }
    }

    /// Adds a row, with one field for each heading.
    pub fn add_row(&mut self, fields: impl IntoIterator<Item = String>) {
        let fields: Vec<String> = fields.into_iter().collect();
        assert_eq!(fields.len(), self.headings.len(), "a row needs one field for each heading");
        self.rows.push(fields);
    }

    /// Writes the table as aligned columns or as plain lines. A table has no JSON form, so
    /// [`Format::Json`] gives plain lines too.
    pub fn write_as(&self, format: Format, out: &mut impl Write) -> io::Result<()> {
        match format {
            Format::Plain | Format::Json => self.write_plain(out),
            Format::Table => self.write_columns(out),
        }
    }

    /// Writes aligned columns with headings.
    pub fn write_columns(&self, out: &mut impl Write) -> io::Result<()> {
        let titles: Vec<&str> =
            self.headings.iter().map(|title| title.trim_start_matches('>')).collect();
        let column_width = |column: usize| {
            let fields = self.rows.iter().map(|row| row[column].chars().count());
            fields.chain([titles[column].len()]).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..titles.len()).map(column_width).collect();
        let format_row = |fields: Vec<&str>| {
            let mut line = String::new();
            for (column, field) in fields.into_iter().enumerate() {
                let width = widths[column];
                match self.headings[column].starts_with('>') {
                    true => line += &format!("{field:>width$}  "),
                    false => line += &format!("{field:width$}  "),
                }
            }
            line
        };
        writeln!(out, "{}", format_row(titles.clone()).trim_end())?;
        for row in &self.rows {
            let fields = row.iter().map(String::as_str).collect();
            writeln!(out, "{}", format_row(fields).trim_end())?;
        }
        Ok(())
    }

    /// Writes one line for each row, with fields separated by tabs.
    fn write_plain(&self, out: &mut impl Write) -> io::Result<()> {
        self.rows.iter().try_for_each(|row| writeln!(out, "{}", row.join("\t")))
    }
}

/// A wrapper for stdout. If the reader has closed the pipe, as `head` does, the rest of the output
/// is dropped. A closed pipe changes neither what a command does nor its exit code. Output for a
/// terminal is sanitized.
#[derive(Default)]
pub struct Stdout {
    /// Whether the reader has closed the pipe.
    pub is_closed: bool,
    /// Whether even a terminal gets the exact bytes.
    pub is_raw: bool,
    /// Whether to pass by the standard library's buffer, which ends its writes at line breaks.
    pub is_unbuffered: bool,
}

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let result = match *terminal::IS_STDOUT && !self.is_raw {
            true => {
                io::stdout().write_all(terminal::sanitize(bytes).as_bytes()).map(|()| bytes.len())
            }
            false if self.is_unbuffered => {
                rustix::io::write(io::stdout(), bytes).map_err(io::Error::from)
            }
            false => io::stdout().write(bytes),
        };
        match result {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                self.is_closed = true;
                Ok(bytes.len())
            }
            result => result,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match io::stdout().flush() {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            result => result,
        }
    }
}

/// Returns a buffered stdout, so that a long list is not written line by line.
pub fn stdout() -> io::BufWriter<Stdout> {
    io::BufWriter::new(Stdout::default())
}

/// If stdout is a regular file, leaves it to its owner alone. Call this before a secret or a copy of the store is
/// made, so that a failure loses nothing.
pub fn make_stdout_private() -> Result<(), CliError> {
    let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let metadata = file.metadata()?;
    let mode = metadata.permissions().mode();
    if !metadata.is_file() || mode & 0o077 == 0 {
        return Ok(());
    }
    file.set_permissions(Permissions::from_mode(mode & 0o700)).map_err(|why| {
        CliError::other(format!(
            "the file that gets this output is open to others, and cannot be made private: {why}. \
             Let its owner run chmod 600 on it, or write to a pipe"
        ))
    })
}

/// Prints a line that cannot be shown again. So unlike elsewhere, a closed pipe is an error.
pub fn print_secret(line: &str) -> io::Result<()> {
    let mut out = io::stdout();
    writeln!(out, "{line}")?;
    out.flush()
}

/// Prints a JSON document on one line.
pub fn print_json(value: &impl Serialize) -> io::Result<()> {
    let mut out = stdout();
    serde_json::to_writer(&mut out, value)?;
    out.write_all(b"\n")?;
    out.flush()
}

/// Prints `document` if the format is JSON, and otherwise `table`. Both hold the same data.
pub fn print_data(format: Format, table: &Table, document: &impl Serialize) -> io::Result<()> {
    match format {
        Format::Json => print_json(document),
        format => {
            let mut out = stdout();
            table.write_as(format, &mut out)?;
            out.flush()
        }
    }
}

/// A value as a field of a table; `-` if it is null.
pub fn field_text(value: impl Serialize) -> String {
    match serde_json::json!(value) {
        Value::Null => "-".to_owned(),
        Value::String(text) => text,
        Value::Number(number) if number.is_f64() => {
            format!("{:.2}", number.as_f64().unwrap_or_default())
        }
        other => other.to_string(),
    }
}

/// A number with a singular or plural noun: `1 key`, `2 keys`.
pub fn count_with_noun<N: Display + PartialEq + From<u8>>(number: N, noun: &str) -> String {
    let plural_suffix = if number == N::from(1) { "" } else { "s" };
    format!("{number} {noun}{plural_suffix}")
}

/// A number of keys, with the printable names of the first ones: ``7 keys (`a`, `b`, ...)``.
pub fn count_with_names(count: u64, names: impl Iterator<Item = String>) -> String {
    let names = Vec::from_iter(names.take(NAMED_KEYS_MAX).map(|it| format!("`{it}`")));
    let keys = count_with_noun(count, "key");
    let more = if (names.len() as u64) < count { ", ..." } else { "" };
    if names.is_empty() { keys } else { format!("{keys} ({}{more})", names.join(", ")) }
}

pub fn format_bytes(bytes: f64) -> String {
    match bytes / 1024.0 {
        kib @ ..1024.0 => format!("{kib:.1} KiB"),
        kib @ ..1_048_576.0 => format!("{:.1} MiB", kib / 1024.0),
        kib => format!("{:.1} GiB", kib / 1_048_576.0),
    }
}

/// Bytes as text on one line. Characters that cannot be printed are escaped.
pub fn escaped(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => text.push_str("\\\\"),
                '\t' => text.push_str("\\t"),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                c if c.is_control() || (terminal::changes_layout(c) && *terminal::IS_STDOUT) => {
                    text.push_str(&format!("\\u{{{:x}}}", u32::from(c)))
                }
                c => text.push(c),
            }
        }
        for byte in chunk.invalid() {
            text.push_str(&format!("\\x{byte:02x}"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_table() -> Table {
        let mut table = Table::new(&["name", ">slots"]);
        table.add_row(["a".to_owned(), "5462".to_owned()]);
        table.add_row(["cluster-2".to_owned(), "1".to_owned()]);
        table
    }

    #[test]
    fn columns_are_aligned_and_numbers_are_on_the_right() {
        let mut out = Vec::new();
        sample_table().write_columns(&mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        assert_eq!(text, "name       slots\na           5462\ncluster-2      1\n");
    }

    #[test]
    fn plain_lines_have_tabs_and_no_headings() {
        let mut out = Vec::new();
        sample_table().write_plain(&mut out).unwrap();
        assert_eq!(out, b"a\t5462\ncluster-2\t1\n");
    }

    #[test]
    fn a_noun_is_singular_only_for_a_count_of_one() {
        assert_eq!(
            [0u64, 1, 2].map(|number| count_with_noun(number, "key")),
            ["0 keys", "1 key", "2 keys"]
        );
    }

    #[test]
    fn control_characters_and_invalid_utf8_are_escaped() {
        assert_eq!(escaped(b"a\tb\nc\\d\xff\0"), "a\\tb\\nc\\\\d\\xff\\u{0}");
        assert_eq!(escaped("grün".as_bytes()), "grün");
    }
}
