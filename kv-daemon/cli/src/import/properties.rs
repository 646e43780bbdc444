//! Reads a properties file by the rules of `java.util.Properties`: `#` begins a comment only at the start of
//! a line, quotes are ordinary characters, and a backslash escapes a character or continues the line.

use kv_api::text::at_line;

use super::input::Entry;

const BLANKS: [char; 3] = [' ', '\t', '\x0c'];

pub fn entries(text: &str) -> Result<Vec<Entry>, String> {
    let text = text.replace("\r\n", "\n");
    let lines = text.split(['\n', '\r']).map(|it| it.trim_start_matches(BLANKS));
    let (mut entries, mut lines) = (Vec::new(), lines.zip(1..));
    while let Some((mut part, line)) = lines.next() {
        if part.is_empty() || part.starts_with(['#', '!']) {
            continue;
        }
        let mut joined = String::new();
        while (part.len() - part.trim_end_matches('\\').len()) % 2 == 1 {
            joined += &part[..part.len() - 1];
            part = lines.next().map_or("", |it| it.0);
        }
        joined += part;
        if !joined.is_empty() {
            let (key, value) = split(&joined);
            let unescape = |text| unescape(text).map_err(|why| at_line(line, why));
            entries.push(Entry::new(line, unescape(key)?, unescape(value)?));
        }
    }
    Ok(entries)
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
    let (mut units, mut chars) = (Vec::new(), text.chars());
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
        units.extend_from_slice(c.encode_utf16(&mut [0; 2]));
    }
    String::from_utf16(&units).map_err(|_| "a `\\u` escape is only half of a character")
}

#[cfg(test)]
mod tests {
    use super::*;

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
