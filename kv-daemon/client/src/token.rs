//! Access tokens: parses the token in a request, and validates the key prefixes to which a token is
//! limited. A server reads these prefixes from its `--auth-file`, which has one line per token.
//! `kv token new` generates such lines.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// The credentials that a client presents to a server.
#[derive(PartialEq, Eq)]
pub struct Credentials {
    /// The name of the client, if it has sent one.
    pub name: Option<String>,
    /// The client's token.
    pub token: String,
}

impl Credentials {
    /// Parses the value of an `Authorization` header. Three forms are accepted: `Bearer TOKEN`, the
    /// token alone, and `Basic` followed by `NAME:TOKEN` in base64, which browsers send.
    pub fn parse(authorization: &str) -> Option<Credentials> {
        let (scheme, value) = authorization.split_once(' ').unwrap_or(("bearer", authorization));
        if scheme.eq_ignore_ascii_case("basic") {
            let decoded = String::from_utf8(STANDARD.decode(value.trim()).ok()?).ok()?;
            let (name, token) = decoded.split_once(':')?;
            return Some(Credentials { name: Some(name.to_owned()), token: token.to_owned() });
        }
        let token = value.trim().to_owned();
        scheme.eq_ignore_ascii_case("bearer").then_some(Credentials { name: None, token })
    }
}

/// Checks the key prefixes to which a token is limited.
///
/// # Errors
/// A human-readable message that names the broken rule.
pub fn check_prefixes(prefixes: &[String], is_admin: bool) -> Result<(), String> {
    if is_admin && !prefixes.is_empty() {
        return Err("an admin cannot be limited to prefixes".to_owned());
    }
    if prefixes.iter().any(String::is_empty) {
        return Err("an empty prefix covers all keys: omit it to allow all keys".to_owned());
    }
    match prefixes.iter().find(|prefix| prefix.ends_with(char::is_alphanumeric)) {
        Some(prefix) => {
            Err(format!("the prefix `{prefix}` also covers `{prefix}x`: write `{prefix}/`"))
        }
        None => Ok(()),
    }
}

/// What to write instead of a prefix that ends with `*`.
pub fn advice_for_pattern(pattern: &str) -> String {
    let advice = match pattern.trim_end_matches('*') {
        "" => "omit the prefix to allow all keys".to_owned(),
        prefix if prefix.ends_with(char::is_alphanumeric) => format!("write `{prefix}/`"),
        prefix => format!("write `{prefix}`"),
    };
    format!("a prefix is no pattern, so `{pattern}` allows only keys with a real `*`: {advice}")
}
