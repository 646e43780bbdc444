//! Reads a properties file by the rules of `java.util.Properties`: `#` begins a comment only at the start of
//! a line, quotes are ordinary characters, and a backslash escapes a character or continues the line.

use kv_api::text::at_line;

use super::input::Entry;
use super::text_lines::{TextLines, bare};

const BLANKS: [char; 3] = [' ', '\t', '\x0c'];

pub fn entries(mut lines: TextLines<'_>) -> impl Iterator<Item = Result<Entry, String>> {
    std::iter::from_fn(move || next_entry(&mut lines).transpose())
}

fn next_entry(lines: &mut TextLines<'_>) -> Result<Option<Entry>, String> {
    while let Some((line, mut text)) = lines.begin_record()? {
        if bare(&text).trim_start_matches(BLANKS).starts_with(['#', '!']) {
            continue;
        }
        let mut joined = String::new();
        loop {
            let part = bare(&text).trim_start_matches(BLANKS);
            let is_continued = (part.len() - part.trim_end_matches('\\').len()) % 2 == 1;
            joined += &part[..part.len() - usize::from(is_continued)];
            if !is_continued {
                break;
            }
            text = lines.continue_record()?.unwrap_or_default();
        }
        if !joined.is_empty() {
            let (key, value) = split(&joined);
            let unescape = |text| unescape(text).map_err(|why| at_line(line, why));
            return Ok(Some(Entry::new(line, unescape(key)?, unescape(value)?)));
        }
    }
    Ok(None)
}

/// The key ends at the first `=`, `:` or blank that is not escaped.
fn split(line: &str) -> (&str, &str) {
    let mut is_escaped = false;
    let end = line.find(|c| {
        let is_end = !is_escaped && (c == '=' || c == ':' || BLANKS.contains(&c));
        is_escaped = !is_escaped && c == '\\';
        is_end
    });
    let (key, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start_matches(BLANKS);
    (key, rest.strip_prefix(['=', ':']).unwrap_or(rest).trim_start_matches(BLANKS))
}

fn unescape(text: &str) -> Result<String, &'static str> {
    // Two escapes may be the halves of one character.
    let (mut unescaped, mut units, mut chars) =
        (String::with_capacity(text.len()), Vec::new(), text.chars());
    while let Some(c) = chars.next() {
        let c = match (c == '\\').then(|| chars.next()).flatten() {
            None => c,
            Some('t') => '\t',
            Some('n') => '\n',
            Some('r') => '\r',
            Some('f') => '\x0c',
            Some('u') => {
                let digits = (0..4).map(|_| chars.next()?.to_digit(16));
                let unit = digits
                    .collect::<Option<Vec<_>>>()
                    .ok_or("`\\u` needs four hexadecimal digits; write a backslash as `\\\\`")?;
                units.push(unit.into_iter().fold(0, |sum, digit| sum * 16 + digit as u16));
                continue;
            }
            Some(other) => other,
        };
        move_units(&mut units, &mut unescaped)?;
        unescaped.push(c);
    }
    move_units(&mut units, &mut unescaped).map(|()| unescaped)
}

fn move_units(units: &mut Vec<u16>, text: &mut String) -> Result<(), &'static str> {
    for c in char::decode_utf16(units.drain(..)) {
        text.push(c.map_err(|_| "a `\\u` escape is only half of a character")?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use encoding_rs::UTF_8;
    use kv_api::text::Decoded;
    use kv_api::text::bounded::SETTINGS;

    use super::*;

    fn entries(text: &str) -> Result<Vec<Entry>, String> {
        super::entries(TextLines::new(Decoded::new(text.as_bytes(), UTF_8, ""), &SETTINGS))
            .collect()
    }

    #[test]
    fn a_file_is_read_as_java_reads_it() {
        for (text, key, value) in [
            ("a=Order #1 shipped ", "a", "Order #1 shipped "),
            ("! note\\\n # note\r\n  a : \"b\"", "a", "\"b\""),
            ("a\tb=c", "a", "b=c"),
            ("a = = b", "a", "= b"),
            ("a", "a", ""),
            (r"a\:b\ c\\=http\://x\q", "a:b c\\", "http://xq"),
            (r"a=\u00fc\uD83D\ude00\t", "a", "ü😀\t"),
            ("a=1,\\\r\n   #2,\\\r  3\\", "a", "1,#2,3"),
        ] {
            let [entry] = &entries(text).unwrap()[..] else { panic!("{text}") };
            assert_eq!(
                (&entry.key[..], &entry.value[..]),
                (key.as_bytes(), value.as_bytes()),
                "{text}"
            );
        }
        for text in ["\na=C:\\users", "\na=\\ud83d"] {
            assert!(entries(text).err().unwrap().starts_with("line 2"));
        }
    }
}
