//! The cells of `kv export --format csv`. A spreadsheet takes each for text, never for a formula, a
//! number or a date, and `kv import` gets the same bytes back.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// The last column says how the other two are written. Its name marks a table as ours.
pub const HEADER: [&str; 3] = ["key", "value", "kv_encoding"];

pub fn encode_row(key: &[u8], value: &[u8]) -> [String; 3] {
    match (as_text(key), as_text(value)) {
        (Some(key), Some(value)) => [cell(key), cell(value), "text".to_owned()],
        _ => [cell(&STANDARD.encode(key)), cell(&STANDARD.encode(value)), "base64".to_owned()],
    }
}

pub fn decode_cell(cell: &str, encoding: &str) -> Result<Vec<u8>, &'static str> {
    let cell = cell.strip_prefix('\'').unwrap_or(cell);
    match encoding.trim() {
        "text" | "" => Ok(cell.into()),
        "base64" => STANDARD.decode(cell).map_err(|_| "a cell is not valid base64"),
        _ => Err("kv_encoding must be `text` or `base64`"),
    }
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
