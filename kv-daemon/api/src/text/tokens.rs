//! Masks whatever has the form of a token or a login. The log, the errors of both APIs and the messages of `kv`
//! all pass through here, so no message has to think of a token that was given in the wrong place.

use std::borrow::Cow;

/// The beginning of a token of the store.
pub const TOKEN_PREFIX: &str = "kvt.";

/// The beginning of the token for a login.
pub const LOGIN_PREFIX: &str = "kvl.";

/// 32 random bytes in base64. That is all of a token of the file.
const RANDOM_CHARS: usize = 43;

/// Less than this after a prefix is rather the name of a host or a file.
const PART_CHARS_MIN: usize = 24;

/// Replaces each token by `***`, after its prefix.
pub fn mask_tokens(text: &str) -> Cow<'_, str> {
    let (bytes, mut masked, mut copied, mut at) = (text.as_bytes(), String::new(), 0, 0);
    while at < bytes.len() {
        match token_at(&bytes[..at], &bytes[at..]) {
            Some(length) => {
                masked.extend([&text[copied..at], "***"]);
                at += length;
                copied = at;
            }
            None => at += 1,
        }
    }
    if copied == 0 { text.into() } else { (masked + &text[copied..]).into() }
}

/// The length of the secret with which `rest` begins.
fn token_at(before: &[u8], rest: &[u8]) -> Option<usize> {
    let is_base64 = |it: &u8| it.is_ascii_alphanumeric() || b"-_".contains(it);
    // Escapes such as `%20` and `\n` end a word too.
    let is_after_escape = matches!(before, [.., b'%', _, _] | [.., b'\\', _]);
    if before.last().is_some_and(is_base64) && !is_after_escape {
        return None;
    }
    let word = &rest[..rest.iter().take_while(|it| is_base64(it)).count()];
    let follows = |prefix: &str| {
        let name = prefix.trim_end_matches('.').as_bytes();
        [&b"."[..], b"%2E", b"%2e"]
            .iter()
            .any(|dot| before.strip_suffix(*dot).is_some_and(|it| it.ends_with(name)))
    };
    if follows(LOGIN_PREFIX) {
        let length =
            rest.iter().take_while(|it| it.is_ascii_hexdigit() || b".%".contains(it)).count();
        return (PART_CHARS_MIN <= length).then_some(length);
    }
    // Unlike a name or a hash in hex, random characters have both cases.
    let has_some =
        |is_of_case: fn(&u8) -> bool| 3 <= word.iter().filter(|it| is_of_case(it)).count();
    let is_of_file = word.len() == RANDOM_CHARS
        && has_some(u8::is_ascii_uppercase)
        && has_some(u8::is_ascii_lowercase);
    (is_of_file || follows(TOKEN_PREFIX) && PART_CHARS_MIN <= word.len()).then_some(word.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_masked_wherever_they_stand_and_names_are_not() {
        let (random, hash) = ("q3-Zr8_Lw0aPxT5mKd9VbN2cYe7HsJ4uGf6RiO1tXlA", "5e".repeat(32));
        for (text, expected) in [
            (format!("/backup?token=kvt.{random}&a=ä"), "/backup?token=kvt.***&a=ä"),
            (format!("\"kvt%2E{random}x\" kvt.{}...", &random[..30]), "\"kvt%2E***\" kvt.***..."),
            (format!("ä{random}, Bearer%20{random}\\n{random}"), "ä***, Bearer%20***\\n***"),
            (format!("kvl.1798761600.{hash}.726f6f74: no"), "kvl.***: no"),
        ] {
            assert_eq!(mask_tokens(&text), expected);
        }
        for text in ["kvt.example.org", "kvl.db", &hash, &random.to_lowercase(), &random[1..], "%ä"]
        {
            assert_eq!(mask_tokens(text), text);
        }
    }
}
