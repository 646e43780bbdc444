//! Keeps keys and values from controlling a terminal. Pipes and files get every byte unchanged.

use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write as _};
use std::sync::LazyLock;

use kv_api::text::tokens::mask_tokens;

pub static IS_STDOUT: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

/// Whether this character changes the direction of text, or breaks a line in some programs.
pub fn changes_layout(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes what a terminal would obey, except tabs and line ends. JSON stays valid.
pub fn sanitize(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for (at, c) in chunk.valid().char_indices() {
            let is_spacing = matches!(c, '\t' | '\n') || chunk.valid()[at..].starts_with("\r\n");
            if (c.is_control() && !is_spacing) || changes_layout(c) {
                let _ = write!(text, "\\u{:04x}", u32::from(c));
            } else {
                text.push(c);
            }
        }
        let _ = write!(text, "{}", chunk.invalid().escape_ascii());
    }
    text
}

/// How many of these bytes [`sanitize`] can judge without those that follow.
pub fn complete_length(bytes: &[u8]) -> usize {
    match bytes {
        [before @ .., b'\r'] => before.len(),
        _ => bytes.len() - bytes.utf8_chunks().last().map_or(0, |it| it.invalid().len()),
    }
}

/// Prints a line to stderr, without tokens. If that is closed, there is nobody to inform.
pub fn print_message(line: &str) {
    let line = &*mask_tokens(line);
    let line = if io::stderr().is_terminal() { &sanitize(line.as_bytes()) } else { line };
    let _ = writeln!(io::stderr(), "{line}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_in_chunks_is_shown_like_the_whole() {
        let text = ["a\r\n€\r\u{202e}\u{9b}".as_bytes(), b"\xe2\x82z\xff"].concat();
        for arrived in 0..=text.len() {
            let (first, rest) = text.split_at(complete_length(&text[..arrived]));
            assert_eq!(sanitize(first) + &sanitize(rest), sanitize(&text));
        }
    }
}
