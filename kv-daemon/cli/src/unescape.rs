//! Reads keys and values as `output::escaped` writes them, for `--escaped`. A command line has no
//! other way to hold a zero byte.

/// `None` if a backslash begins no valid escape.
pub fn unescape(mut text: &[u8]) -> Option<Vec<u8>> {
    let hex = |digits: &[u8]| {
        let digits = str::from_utf8(digits).ok().filter(|it| !it.starts_with('+'))?;
        u32::from_str_radix(digits, 16).ok()
    };
    let mut bytes = Vec::with_capacity(text.len());
    loop {
        let (byte, rest) = match text {
            [] => return Some(bytes),
            [b'\\', b'\\', rest @ ..] => (b'\\', rest),
            [b'\\', b't', rest @ ..] => (b'\t', rest),
            [b'\\', b'n', rest @ ..] => (b'\n', rest),
            [b'\\', b'r', rest @ ..] => (b'\r', rest),
            [b'\\', b'x', high, low, rest @ ..] => (hex(&[*high, *low])? as u8, rest),
            [b'\\', b'u', b'{', rest @ ..] => {
                let end = rest.iter().position(|byte| *byte == b'}')?;
                bytes.extend(char::from_u32(hex(&rest[..end])?)?.encode_utf8(&mut [0; 4]).bytes());
                text = &rest[end + 1..];
                continue;
            }
            [b'\\', ..] => return None,
            [byte, rest @ ..] => (*byte, rest),
        };
        bytes.push(byte);
        text = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::escaped;

    #[test]
    fn what_is_printed_can_be_read_back() {
        let bytes: Vec<u8> = (0..=255).chain("grün\u{85}\\x41".bytes()).collect();
        assert_eq!(unescape(escaped(&bytes).as_bytes()), Some(bytes));
        for invalid in [r"\", r"\q", r"\x4", r"\x+4", r"\u{", r"\u{}", r"\u{d800}"] {
            assert_eq!(unescape(invalid.as_bytes()), None, "{invalid}");
        }
    }
}
