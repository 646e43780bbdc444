//! Reads an env file, and notices one that may be a properties file.

use kv_api::text::env::{parse_line, split_assignment};

use super::input::Entry;
use super::remarks::Remarks;
use super::text_lines::{TextLines, bare};

/// `is_named` says that the name of the file shows its format.
pub fn entries(
    mut lines: TextLines<'_>,
    is_named: bool,
    remarks: &Remarks,
) -> impl Iterator<Item = Result<Entry, String>> {
    std::iter::from_fn(move || next_entry(&mut lines, is_named, remarks).transpose())
}

fn next_entry(
    lines: &mut TextLines<'_>,
    is_named: bool,
    remarks: &Remarks,
) -> Result<Option<Entry>, String> {
    while let Some((line, text)) = lines.begin_record()? {
        let mut read = Ok(());
        let later_lines = std::iter::from_fn(|| {
            let text = lines.continue_record().map_err(|why| read = Err(why)).ok()??;
            Some(bare(&text).to_owned().into())
        });
        let parsed = parse_line(bare(&text), line, true, later_lines);
        let Some(variable) = read.and(parsed)? else { continue };
        if !is_named && reads_otherwise(bare(&text)) {
            let why = "this is read as an env file (--from env), where ` #` begins a comment \
                and a backslash stays; for Java's rules, use --from properties";
            remarks.doubt(line, why);
        }
        if let Some(why) = variable.doubt {
            remarks.doubt(line, why);
        }
        return Ok(Some(Entry::new(line, variable.name, variable.value)));
    }
    Ok(None)
}

/// Whether a line without quotes has another value in a properties file than in an env file.
fn reads_otherwise(line: &str) -> bool {
    let Some((name, value)) = split_assignment(line) else { return false };
    let has_escape = ["\\:", "\\=", "\\u"].iter().any(|it| value.contains(it));
    // In an env file, a comment is common, and a dot in a name is not.
    !value.trim_start().starts_with(['"', '\''])
        && (has_escape || name.contains('.') && value.contains(" #"))
}
