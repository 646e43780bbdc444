//! Follows the marks of an export: whether it is whole, and which keys it speaks for.

use crate::export::marks::Mark;
use crate::unescape::unescape;

pub const CUT_SHORT: &str =
    "the export lacks the mark at its end, so it has failed or was cut short";

/// What the marks have said so far. Several exports may follow each other.
#[derive(Default)]
pub struct Marked {
    pub is_from_backup: bool,
    pub left_out: Vec<Vec<u8>>,
    prefixes: Vec<Vec<u8>>,
    /// The number of records since the last mark of a beginning or an end.
    record_count: u64,
    is_open: bool,
    /// Whether an export has begun within another one.
    is_interrupted: bool,
    is_partial: bool,
    lacks_records: bool,
    /// Whether a record belongs to no export.
    has_others: bool,
}

impl Marked {
    pub fn on_begin(&mut self, prefix: Vec<u8>) {
        self.is_interrupted |= self.is_open;
        self.has_others |= self.record_count != 0;
        (self.is_open, self.record_count) = (true, 0);
        self.prefixes.push(prefix);
    }

    pub fn on_record(&mut self) {
        self.record_count += 1;
    }

    pub fn on_end(&mut self, count: u64) {
        self.lacks_records |= self.record_count < count;
        self.has_others |= !self.is_open || count < self.record_count;
        (self.is_open, self.record_count) = (false, 0);
    }

    pub fn on_mark(&mut self, mark: Mark) -> Result<(), &'static str> {
        let decode =
            |name: String| unescape(name.as_bytes()).ok_or("the mark has an invalid escape");
        self.is_from_backup = true;
        match mark {
            Mark::Begin { prefix, partial } => {
                self.on_begin(decode(prefix)?);
                self.is_partial |= partial;
            }
            Mark::LeftOut { name } => {
                self.left_out.push(decode(name)?);
                self.on_record();
            }
            Mark::End { lines } => self.on_end(lines),
        }
        Ok(())
    }

    pub fn is_cut(&self) -> bool {
        self.is_open || self.is_interrupted
    }

    /// Whether the input lacks something that its export had.
    pub fn is_damaged(&self) -> bool {
        self.is_cut() || self.lacks_records
    }

    /// Why the input is known to lack keys of its export. Nothing may be deleted by it then.
    pub fn gap(&self) -> Option<String> {
        Some(if self.is_cut() {
            format!("{CUT_SHORT}; export again")
        } else if self.lacks_records {
            "the export has fewer records than its last one says; export again".to_owned()
        } else if self.is_partial {
            "the export has the keys of only one cluster; make it from the manifest of the set"
                .to_owned()
        } else {
            return None;
        })
    }

    /// The prefix of the export, if the input is one whole export and nothing else.
    pub fn whole_prefix(&self) -> Option<&[u8]> {
        let is_whole = self.gap().is_none() && !self.has_others && self.record_count == 0;
        match &self.prefixes[..] {
            [prefix] if is_whole => Some(prefix),
            _ => None,
        }
    }
}
