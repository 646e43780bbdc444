//! Follows the marks of an export from a backup: whether it is whole, and which keys it speaks for.

use crate::export::marks::Mark;
use crate::output::escaped;
use crate::unescape::unescape;

const CUT_SHORT: &str = "the export lacks the mark at its end, so it has failed or was cut short";

/// What the marks have said so far. Several exports may follow each other.
#[derive(Default)]
pub struct Marked {
    /// Whether there was any mark.
    pub is_from_backup: bool,
    pub left_out: Vec<Vec<u8>>,
    prefixes: Vec<Vec<u8>>,
    /// How many lines the export has had that has not ended yet.
    open_lines: Option<u64>,
    is_partial: bool,
    /// Whether a line is missing, or belongs to no export.
    is_edited: bool,
}

impl Marked {
    pub fn on_key(&mut self) {
        self.is_edited |= self.open_lines.is_none();
        self.open_lines = self.open_lines.map(|count| count + 1);
    }

    pub fn on_mark(&mut self, mark: Mark) -> Result<(), &'static str> {
        let decode =
            |name: String| unescape(name.as_bytes()).ok_or("the mark has an invalid escape");
        self.is_from_backup = true;
        match mark {
            Mark::Begin { prefix, partial } => {
                self.check_ended()?;
                self.prefixes.push(decode(prefix)?);
                self.is_partial |= partial;
                self.open_lines = Some(0);
            }
            Mark::LeftOut { name } => {
                self.left_out.push(decode(name)?);
                self.on_key();
            }
            Mark::End { lines } => self.is_edited |= self.open_lines.take() != Some(lines),
        }
        Ok(())
    }

    pub fn check_ended(&self) -> Result<(), &'static str> {
        self.open_lines.map_or(Ok(()), |_| Err(CUT_SHORT))
    }

    /// Why the export does not have exactly the keys that were under `replaced`. `added` comes before each key.
    pub fn gap_under(&self, replaced: &[u8], added: &[u8]) -> Option<String> {
        if self.is_partial {
            return Some(
                "the export has the keys of only one cluster; make it from the manifest of the set"
                    .to_owned(),
            );
        }
        if self.is_from_backup && self.is_edited {
            return Some("lines of the export were removed or added; make it again".to_owned());
        }
        let prefixes = Vec::from_iter(self.prefixes.iter().map(|it| [added, &it[..]].concat()));
        let first = escaped(prefixes.first()?);
        if !prefixes.iter().any(|it| replaced.starts_with(it)) {
            return Some(format!(
                "the export has only the keys under `{first}`; give --replace that prefix"
            ));
        }
        let wanted = escaped(replaced.strip_prefix(added).unwrap_or_default());
        prefixes.iter().any(|it| !it.starts_with(replaced)).then(|| {
format!("the export is wider than --replace, and would overwrite other keys; export only the prefix `{wanted}`")
        })
    }
}
