//! `--auth-file`. It has one JSON object per line: a name, a role, the SHA-256 of the token, and
//! optional prefixes. A client with prefixes may use only keys that begin with one of them.
//! `kv token new` makes such lines.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use kv_api::text::bounded::TOKENS;
use kv_api::text::{self, json};
use kv_client::internal::denied::open_file;
use kv_client::internal::reloadable::Reloadable;
use kv_client::internal::token::{Credentials, advice_for_pattern, check_prefixes};
use kv_service::rights::{Access, Role, Secret};
use serde::Deserialize;

use super::rights::digest_of;

/// The rights of all clients, indexed by the SHA-256 of the client's token.
#[derive(Debug)]
pub struct Tokens(BTreeMap<Secret, Arc<Access>>);

impl Tokens {
    pub fn lines(&self) -> impl Iterator<Item = &Arc<Access>> {
        self.0.values()
    }

    pub fn load(path: PathBuf) -> Result<Reloadable<Tokens>, String> {
        Reloadable::load(vec![path.clone()], move || {
            let text = open_file(&path).and_then(|file| text::read(file, &TOKENS));
            let tokens = text.map_err(|it| it.to_string()).and_then(|text| Tokens::parse(&text));
            tokens.map_err(|why| format!("--auth-file {}: {why}", path.display()))
        })
    }

    /// Parses the contents of the auth file. The error includes the number of the invalid line.
    fn parse(text: &str) -> Result<Tokens, String> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Line {
            name: String,
            role: Role,
            sha256: String,
            #[serde(default)]
            prefixes: Vec<String>,
        }
        let mut tokens = BTreeMap::new();
        let text = json::strict(text)?;
        let line_of = json::line_finder(&text);
        let advice = "each token needs a JSON object, as `kv token new` writes it";
        for value in json::values(&text).map_err(|why| format!("{why}; {advice}"))? {
            let line_error = |why: String| text::at_line(line_of(value), why);
            // The parser's message would quote a bare token.
            if !value.get().starts_with('{') {
                return Err(line_error(advice.to_owned()));
            }
            let Line { name, role, sha256, prefixes } = serde_json::from_str(value.get())
                .map_err(|error| line_error(json::cause(&error)))?;
            let digest = parse_sha256_hex(sha256.trim())
                .ok_or_else(|| line_error("`sha256` is not 64 hex digits".to_owned()))?;
            check_prefixes(&prefixes, role == Role::Admin).map_err(line_error)?;
            for pattern in prefixes.iter().filter(|it| it.ends_with('*')) {
                log::warn!("--auth-file: line {}: {}", line_of(value), advice_for_pattern(pattern));
            }
            let prefixes = prefixes.into_iter().map(Bytes::from).collect();
            if tokens.contains_key(&digest) {
                log::warn!(
                    "--auth-file: line {}: this replaces an earlier line with the same token",
                    line_of(value)
                );
            }
            tokens.insert(digest, Arc::new(Access::of_line(name, role, digest, prefixes)));
        }
        Ok(Tokens(tokens))
    }

    /// Whether the token that granted `access` is still in the auth file, with the same rights. One from the
    /// file of another node is.
    pub fn still_grants(&self, access: &Access) -> bool {
        let is_current = |digest| self.0.get(digest).is_some_and(|current| **current == *access);
        access.line.as_ref().is_none_or(|(digest, _)| is_current(digest))
    }

    /// The rights of this token. `None` if the token is unknown, or if the credentials name someone
    /// other than the token's owner.
    pub fn find(&self, Credentials { name, token }: &Credentials) -> Option<Arc<Access>> {
        // Only digests are compared, so the time this takes reveals nothing about a token.
        let access = self.0.get(&digest_of(token));
        access.filter(|access| name.as_ref().is_none_or(|name| *name == access.name)).cloned()
    }
}

fn parse_sha256_hex(text: &str) -> Option<Secret> {
    let parse_digit = |digit: u8| char::from(digit).to_digit(16);
    let parse_byte = |pair: &[u8]| Some((parse_digit(pair[0])? * 16 + parse_digit(pair[1])?) as u8);
    let digits = text.as_bytes();
    let bytes: Option<Vec<u8>> =
        (digits.len() == 64).then(|| digits.chunks(2).map(parse_byte).collect())?;
    bytes?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;

    use kv_api::json::rights::Modes;
    use kv_api::key_range::KeyRange;

    use super::*;

    fn token_line(name: &str, role: &str, token: &str, prefixes: &str) -> String {
        let digest: String = digest_of(token).iter().map(|it| format!("{it:02x}")).collect();
        format!(r#"{{"name":"{name}","role":"{role}","sha256":"{digest}","prefixes":{prefixes}}}"#)
    }

    #[test]
    fn a_token_is_found_by_its_digest() {
        let text = format!("\n{}\n", token_line("web", "write", "secret", r#"["app/"]"#));
        let tokens = Tokens::parse(&text).unwrap();
        let authenticate = |header: &str| tokens.find(&Credentials::parse(header)?);
        let basic_auth = |text: &str| format!("Basic {}", STANDARD.encode(text));
        for header in ["bearer secret", "secret", &basic_auth("web:secret")] {
            assert_eq!(authenticate(header).unwrap().name, "web");
        }
        for header in [
            "Bearer",
            "Bearer Secret",
            "Basic !",
            &basic_auth("other:secret"),
            &basic_auth("secret"),
        ] {
            assert_eq!(authenticate(header), None, "{header}");
        }
    }

    #[test]
    fn mistakes_in_the_file_are_named() {
        for (text, expected_error) in [
            (token_line("a", "root", "x", "[]"), "line 1: unknown variant `root`"),
            (token_line("a", "admin", "x", r#"["a/"]"#), "an admin cannot be limited"),
            (token_line("a", "read", "x", r#"[""]"#), "an empty prefix"),
            (token_line("a", "read", "x", r#"["a"]"#), "also covers `ax`"),
            (r#"{"name":"a","role":"read","sha256":"12"}"#.to_owned(), "64 hex digits"),
            (
                format!(r#"{{"name":"a","role":"read","sha256":"{}"}}"#, "+a".repeat(32)),
                "64 hex digits",
            ),
        ] {
            let error = Tokens::parse(&text).unwrap_err();
            assert!(error.contains(expected_error), "{error}");
        }
    }

    #[test]
    fn prefixes_limit_ranges_too() {
        let prefixes = vec![Bytes::from("app/"), Bytes::from("log:")];
        let access = Access::of_line("web".to_owned(), Role::Read, Secret::default(), prefixes);
        let range = |start: &str, end: &str| KeyRange {
            start: Bytes::copy_from_slice(start.as_bytes()),
            end: Bytes::copy_from_slice(end.as_bytes()),
        };
        for (start, end, is_allowed) in [
            ("app/", "app0", true),
            ("app/a", "app/b", true),
            ("log:1", "log:2", true),
            ("app/", "app1", false),
            ("app", "app0", false),
            ("app/a", "", false),
            ("", "", false),
        ] {
            let result = access.check_range(&range(start, end), Modes::READ);
            assert_eq!(result.is_ok(), is_allowed, "{start} {end}");
        }
    }

    #[test]
    fn a_prefix_that_looks_like_a_pattern_does_not_make_the_file_invalid() {
        let tokens = Tokens::parse(&token_line("a", "read", "x", r#"["old/*"]"#)).unwrap();
        assert_eq!(tokens.lines().count(), 1);
    }
}
