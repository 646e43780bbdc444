//! Finds strings that are too long in a request, before it is parsed. The parser would copy such a
//! string, and quote it in its error at up to six times its size.

/// No string but a value needs to be longer.
pub const STRING_BYTES_MAX: usize = 64 << 10;

/// Which kind of string is too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TooLong {
    /// That of a field `value` or `value_b64`.
    Value,
    /// Any other one, which is longer than [`STRING_BYTES_MAX`].
    Other,
}

/// Checks the strings of UTF-8 JSON, which need not be valid. An escape counts as one byte.
/// `value_bytes_max` is at least [`STRING_BYTES_MAX`].
pub fn check(json: &[u8], value_bytes_max: usize) -> Result<(), TooLong> {
    // A long string covers a whole block, so most bodies need only a look at the start of each.
    let has_quote = |block: &[u8]| block.windows(2).any(|it| it[0] != b'\\' && it[1] == b'"');
    if json.as_chunks::<{ STRING_BYTES_MAX / 2 }>().0.iter().all(|it| has_quote(it)) {
        return Ok(());
    }
    let (mut rest, mut previous) = (json, &json[..0]);
    while let Some(quote) = rest.iter().position(|it| *it == b'"') {
        let is_value =
            matches!(previous, b"value" | b"value_b64") && rest[..quote].trim_ascii() == b":";
        let (string, length, after) = split_string(&rest[quote + 1..]);
        match is_value {
            true if value_bytes_max < length => return Err(TooLong::Value),
            false if STRING_BYTES_MAX < length => return Err(TooLong::Other),
            _ => (previous, rest) = (string, after),
        }
    }
    Ok(())
}

/// For what follows an opening quote: the string, its length without escapes, and what follows it.
fn split_string(text: &[u8]) -> (&[u8], usize, &[u8]) {
    let (mut end, mut length) = (0, 0);
    loop {
        end += match text.get(end) {
            None => return (text, length, &[]),
            Some(b'"') => return (&text[..end], length, &text[end + 1..]),
            Some(b'\\') if text.get(end + 1) == Some(&b'u') => 6,
            Some(b'\\') => 2,
            Some(_) => 1,
        };
        length += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_value_may_be_long() {
        for unit in ["x", "\\\"", "\\\\", "\\u0022"] {
            for (json, length, expected) in [
                (r#"{"key":"@"}"#, STRING_BYTES_MAX, Ok(())),
                (r#"{"key":"@"}"#, STRING_BYTES_MAX + 1, Err(TooLong::Other)),
                (r#"{"key":"\\","value" : "@"}"#, 100_000, Ok(())),
                (r#"{"value_b64":"@"}"#, 100_001, Err(TooLong::Value)),
                (r#"{"value":"@"#, 100_001, Err(TooLong::Value)),
                (r#"{"key":"value","@":1}"#, 100_000, Err(TooLong::Other)),
                (r#"{"value":["@"]}"#, 100_000, Err(TooLong::Other)),
            ] {
                let body = json.replace('@', &unit.repeat(length));
                assert_eq!(check(body.as_bytes(), 100_000), expected, "{json} of {unit}");
            }
        }
    }
}
