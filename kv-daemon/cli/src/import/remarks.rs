//! What the user should know about how the input was read. Each kind of remark is printed once.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use clap::ValueEnum;

use super::marked::Marked;
use crate::args::ImportFormat;
use crate::output::count_with_noun;

/// The text of a remark can name a field, and an input can have any number of those.
const REMARKS_MAX: usize = 20;

pub struct Remarks {
    /// The format that the user has named, so that nothing is in doubt.
    pub named_format: Option<ImportFormat>,
    /// The format that reads the input as it was read now.
    pub format: Cell<Option<ImportFormat>>,
    pub marked: RefCell<Marked>,
    by_text: RefCell<BTreeMap<String, Remark>>,
}

struct Remark {
    /// 0 for a remark about the whole input.
    first_line: usize,
    count: u64,
    is_doubt: bool,
}

impl Remarks {
    pub fn new(named_format: Option<ImportFormat>) -> Remarks {
        Remarks {
            named_format,
            format: Cell::new(None),
            marked: RefCell::default(),
            by_text: RefCell::default(),
        }
    }

    /// Something was left out or converted, by a rule.
    pub fn note(&self, line: usize, text: &str) {
        self.add(line, text, false);
    }

    /// Something would be ignored, or may be meant otherwise. That stops the import, until `--from` settles it.
    pub fn doubt(&self, line: usize, text: &str) {
        let by_text = self.by_text.borrow();
        let has_room = by_text.len() < REMARKS_MAX || by_text.contains_key(text);
        drop(by_text);
        if self.named_format.is_none() && has_room {
            self.add(line, text, true);
        }
    }

    /// What to do about the doubts. If one of them offers a choice of formats, this prefers none.
    pub fn advice(&self, lacks_records: bool) -> String {
        let format = self.format.get().and_then(|it| it.to_possible_value());
        let flag = format!("--from {}", format.as_ref().map_or("FORMAT", |it| it.get_name()));
        match self.by_text.borrow().iter().any(|(text, it)| it.is_doubt && text.contains(&flag)) {
            true => "correct it, or name its format with --from".to_owned(),
            false if lacks_records => {
                format!("{flag} imports the records that are there, without the missing ones")
            }
            false => format!("correct it, or name its format; {flag} accepts it as it was read"),
        }
    }

    pub fn has_doubts(&self) -> bool {
        self.by_text.borrow().values().any(|it| it.is_doubt)
    }

    pub fn messages(&self) -> Vec<String> {
        let message = |(text, remark): (&String, &Remark)| match (remark.first_line, remark.count) {
            (0, _) => text.clone(),
            (line, 1) => format!("line {line}: {text}"),
            (line, count) => {
                format!("line {line} and {}: {text}", count_with_noun(count - 1, "other"))
            }
        };
        self.by_text.borrow().iter().map(message).collect()
    }

    fn add(&self, first_line: usize, text: &str, is_doubt: bool) {
        let first = Remark { first_line, count: 0, is_doubt };
        self.by_text.borrow_mut().entry(text.to_owned()).or_insert(first).count += 1;
    }
}
