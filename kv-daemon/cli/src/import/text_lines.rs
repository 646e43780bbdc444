//! Reads a text whose records have one or more lines, with any line ends.

use kv_api::text::bounded::{Buffer, Limit, Stops};
use kv_api::text::{BOM, Decoded, read_error_at};

pub struct TextLines<'a> {
    text: Decoded<'a>,
    record: Buffer<'a>,
    /// The line on which the record begins.
    first_line: usize,
    line_count: usize,
}

impl<'a> TextLines<'a> {
    pub fn new(text: Decoded<'a>, limit: &'a dyn Limit) -> TextLines<'a> {
        TextLines { text, record: Buffer::new(limit), first_line: 0, line_count: 0 }
    }

    /// The number of the next line, and its text with its end.
    pub fn begin_record(&mut self) -> Result<Option<(usize, String)>, String> {
        self.record.restart();
        self.first_line = self.line_count + 1;
        Ok(self.continue_record()?.map(|text| (self.first_line, text)))
    }

    /// The next line with its end. It counts towards the limit of the record.
    pub fn continue_record(&mut self) -> Result<Option<String>, String> {
        let TextLines { text, record, .. } = self;
        let mut read = || {
            record.read_until(text, &const { Stops::new(b"\r\n") })?;
            record.read_if(text, b"\r")?;
            record.read_if(text, b"\n")
        };
        read().map_err(|error| read_error_at(self.first_line, error))?;
        self.line_count += 1;
        let line = String::from_utf8(self.record.take()).expect("the text is decoded");
        Ok(Some(line).filter(|it| !it.is_empty()))
    }
}

/// A line without its end, and without the mark that it has where files were joined.
pub fn bare(line: &str) -> &str {
    line.trim_start_matches(BOM).trim_end_matches(['\r', '\n'])
}
