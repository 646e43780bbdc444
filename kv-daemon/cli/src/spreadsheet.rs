//! The cells of `kv export --format csv`. A spreadsheet takes each for text, never for a formula, a
//! number or a date, and `kv import` gets the same bytes back.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// The last column says how the other two are written. Its name marks a table as ours.
pub const HEADER: [&str; 3] = ["key", "value", "kv_encoding"];

pub fn encode_row(key: &[u8], value: &[u8]) -> [String; 3] {
    match (as_text(key), as_text(value)) {
        (Some(key), Some(value)) if [key, value].iter().all(|it| formulas(it).next().is_none()) => {
            [cell(key), cell(value), "text".to_owned()]
        }
        (Some(key), Some(value)) => {
            [cell(&escape(key)), cell(&escape(value)), "escaped".to_owned()]
        }
        _ => [cell(&STANDARD.encode(key)), cell(&STANDARD.encode(value)), "base64".to_owned()],
    }
}

pub fn decode_cell(cell: &str, encoding: &str) -> Result<Vec<u8>, &'static str> {
    let cell = cell.strip_prefix('\'').unwrap_or(cell);
    match encoding.trim() {
        "text" | "" => Ok(cell.into()),
        "escaped" => Ok(unescape(cell).into()),
        "base64" => STANDARD.decode(cell).map_err(|_| "a cell is not valid base64"),
        _ => Err("kv_encoding must be `text`, `escaped` or `base64`"),
    }
}

/// The offsets at which a formula would begin if the text were split at line ends and at another
/// separator than ours. Apostrophes before it count as its part, so that `escape` can be undone.
fn formulas(text: &str) -> impl Iterator<Item = usize> {
    const SIGNS: [char; 8] = ['=', '+', '-', '@', '\u{ff1d}', '\u{ff0b}', '\u{ff0d}', '\u{ff20}'];
    let (mut follows_separator, mut follows_space) = (false, false);
    text.char_indices().filter_map(move |(offset, character)| {
        let rest = || text[offset..].trim_start_matches('\'');
        // Few people split at spaces, and `a - b` or `a = b` is common text.
        let is_formula = (follows_separator && rest().starts_with(SIGNS))
            || (follows_space && rest().strip_prefix('=').is_some_and(|it| !it.starts_with(' ')));
        (follows_separator, follows_space) = match character {
            '\n' | '\t' | ',' | ';' | '|' => (true, false),
            ' ' => (follows_separator, true),
            '"' => (follows_separator, follows_space),
            _ => (false, false),
        };
        is_formula.then_some(offset)
    })
}

fn escape(text: &str) -> String {
    split_before_formulas(text).join("'")
}

fn unescape(text: &str) -> String {
    let mut parts = split_before_formulas(text);
    parts[1..].iter_mut().for_each(|part| *part = part.strip_prefix('\'').unwrap_or(part));
    parts.concat()
}

fn split_before_formulas(text: &str) -> Vec<&str> {
    let mut start = 0;
    let ends = formulas(text).chain([text.len()]);
    ends.map(|end| &text[std::mem::replace(&mut start, end)..end]).collect()
}

fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes)
        .ok()
        .filter(|it| !it.contains(|c: char| c.is_control() && c != '\n' && c != '\t'))
}

/// Puts an apostrophe before all that a spreadsheet might convert.
fn cell(text: &str) -> String {
    const MONTHS: &str =
        "january february march april may june july august september october november december";
    let word = text.split(|c: char| !c.is_alphabetic()).next().unwrap_or_default().to_lowercase();
    let is_month = 3 <= word.len() && MONTHS.split(' ').any(|it| it.starts_with(&word));
    match !text.is_empty() && (is_month || matches!(&*word, "" | "true" | "false")) {
        true => format!("'{text}"),
        false => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_separator_lays_a_formula_bare_and_the_bytes_come_back(value in "[a2=+@'\" ,;|\t\n-]{0,12}") {
            let [_, cell, encoding] = encode_row(b"k", value.as_bytes());
            for part in cell.split(['\n', '\t', ',', ';', '|']) {
                let part = part.trim_start_matches([' ', '"']);
                prop_assert!(!part.starts_with(['=', '+', '-', '@']), "{cell:?}");
            }
            prop_assert!(!cell.contains(" =2"), "{cell:?}");
            prop_assert_eq!(decode_cell(&cell, &encoding), Ok(value.into_bytes()));
        }
    }
}
