//! What the user should know about how the input was read. Each kind of remark is printed once.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use super::marked::Marked;
use crate::output::count_with_noun;

pub struct Remarks {
    /// Whether the user has named the format, so that nothing is a guess.
    pub is_format_named: bool,
    /// How many lines had a key, a tab and a value.
    pub tab_lines: Cell<u64>,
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
    pub fn new(is_format_named: bool) -> Remarks {
        Remarks {
            is_format_named,
            tab_lines: Cell::new(0),
            marked: RefCell::default(),
            by_text: RefCell::default(),
        }
    }

    /// Something was left out or converted, by a rule.
    pub fn note(&self, line: usize, text: &str) {
        self.add(line, text, false);
    }

    /// The keys may not be those that the user means, so `--replace` must not act on them.
    pub fn doubt(&self, line: usize, text: &str) {
        self.add(line, text, true);
    }

    /// A doubt that `--from` settles.
    pub fn guess(&self, line: usize, text: &str) {
        if !self.is_format_named {
            self.doubt(line, text);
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
