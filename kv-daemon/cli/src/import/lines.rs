//! Parses the input of `kv import`: lines of JSON, or of a key, a tab and a value.

use std::io::{BufRead, Read as _};

use bytes::Bytes;
use kv_client::json::parse_item;
use kv_client::{Item, KEY_BYTES_MAX, Record, VALUE_BYTES_MAX};
use serde::Deserialize;

/// In JSON, a byte takes up to six.
const LINE_BYTES_MAX: u64 = 6 * VALUE_BYTES_MAX + (1 << 20);

/// The items of the input. Their records have only a value and a lease. An error names its line.
pub fn items(mut input: impl BufRead) -> impl Iterator<Item = Result<Item, String>> {
    let lines = std::iter::from_fn(move || {
        let mut line = Vec::new();
        Some(match input.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line) {
            Ok(0) => return None,
            Ok(length) if length as u64 == LINE_BYTES_MAX => Err("it is too long".to_owned()),
            Ok(_) => parse_line(&line),
            Err(error) => Err(error.to_string()),
        })
    });
    lines.zip(1u64..).filter_map(|(item, number)| {
        item.map_err(|why| format!("line {number}: {why}")).transpose()
    })
}

/// `None` for a blank line.
fn parse_line(line: &[u8]) -> Result<Option<Item>, String> {
    if line.trim_ascii().is_empty() {
        return Ok(None);
    }
    let line = line.strip_suffix(b"\r\n").or(line.strip_suffix(b"\n")).unwrap_or(line);
    // JSON can contain tabs, and a key can begin with a tag: `{user:7}/name`.
    let is_json = line.strip_prefix(b"{").is_some_and(|it| it.trim_ascii().starts_with(b"\""));
    let tab = if is_json { None } else { line.iter().position(|byte| *byte == b'\t') };
    let (key, value, lease) = match tab {
        Some(at) => {
            (Bytes::copy_from_slice(&line[..at]), Bytes::copy_from_slice(&line[at + 1..]), 0)
        }
        None => {
            #[derive(Deserialize)]
            struct LeaseField {
                lease: u64,
            }
            let json = str::from_utf8(line).map_err(|why| why.to_string())?;
            let (key, value) = parse_item(json)?;
            (key, value, serde_json::from_str(json).map_or(0, |it: LeaseField| it.lease))
        }
    };
    if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
        return Err(format!("a key must be 1 to {KEY_BYTES_MAX} bytes long"));
    }
    let record = Record { value, lease, create_revision: 0, mod_revision: 0, version: 0 };
    Ok(Some(Item { key, record }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_with_a_tab_is_json_only_if_it_begins_like_an_object() {
        let input = b"{u}/a\t1\t2\r\n\n\xff\t\xfe\n{\t\"key\":\"k\",\"value\":\"v\"}\n{\"key\":\t\"cut\n\tv";
        let parsed: Vec<String> = items(&input[..])
            .map(|item| match item {
                Ok(it) => format!("{}={}", it.key.escape_ascii(), it.record.value.escape_ascii()),
                Err(why) => why[..6].to_owned(),
            })
            .collect();
        assert_eq!(parsed, [r"{u}/a=1\t2", r"\xff=\xfe", "k=v", "line 5", "line 6"]);
    }
}
