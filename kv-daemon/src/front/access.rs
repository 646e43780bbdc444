//! Authentication and authorization: the tokens of clients, their roles, and the keys that they may
//! use.
//!
//! `--auth-file` has one JSON object per line: a name, a role, the SHA-256 of the token, and
//! optional prefixes. A client with prefixes may use only keys that begin with one of them.
//! `kv token new` makes such lines.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use kv_service::text::{self, json};
use serde::Deserialize;
use sha2::{Digest, Sha256};
use warp::http::HeaderValue;

use crate::connection::tls::Caller;
use kv_client::reloadable::Reloadable;
use kv_client::token::{Credentials, advice_for_pattern, check_prefixes};
use kv_service::key_range::KeyRange;
use kv_service::request::{LeaseAction, Request};
use kv_service::store::command::Command;

/// What a client may do. Each role includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Read keys, and the state of the cluster.
    Read,
    /// Write keys.
    Write,
    /// Change the members and the shard map, and back up the whole store.
    Admin,
}

/// Why a client is not allowed to send a request.
#[derive(Debug, PartialEq, Eq)]
pub enum Denied {
    NoToken,
    UnknownToken,
    /// The token does not allow the request. The text says what is needed.
    Forbidden(String),
}

/// The rights of all clients, indexed by the SHA-256 of the client's token.
#[derive(Debug)]
pub struct Tokens(BTreeMap<Vec<u8>, Arc<Access>>);

/// What the owner of a token may do.
#[derive(Debug, PartialEq, Eq)]
pub struct Access {
    /// The name of the client, for the log.
    pub name: String,
    /// The SHA-256 of the token.
    digest: Vec<u8>,
    role: Role,
    /// The client may use only keys with one of these prefixes. An empty list allows all keys.
    prefixes: Vec<Bytes>,
}

impl Tokens {
    pub fn load(path: PathBuf) -> Result<Reloadable<Tokens>, String> {
        Reloadable::load(vec![path.clone()], move || {
            let text =
                std::fs::File::open(&path).and_then(text::read).map_err(|error| error.to_string());
            text.and_then(|text| Tokens::parse(&text))
                .map_err(|why| format!("{}: {why}", path.display()))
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
            tokens.insert(digest.clone(), Arc::new(Access { name, digest, role, prefixes }));
        }
        Ok(Tokens(tokens))
    }

    /// Whether the token that granted `access` is still in the auth file, with the same rights.
    pub fn still_grants(&self, access: &Access) -> bool {
        self.0.get(&access.digest).is_some_and(|current| **current == *access)
    }

    /// Identifies the client from the header that carries its `Credentials`.
    pub fn authenticate(&self, header: Option<&HeaderValue>) -> Result<Arc<Access>, Denied> {
        let credentials = header.ok_or(Denied::NoToken)?.to_str().ok().and_then(Credentials::parse);
        credentials.and_then(|it| self.find(&it)).ok_or(Denied::UnknownToken)
    }

    /// The rights of this token. `None` if the token is unknown, or if the credentials name someone
    /// other than the token's owner.
    pub fn find(&self, Credentials { name, token }: &Credentials) -> Option<Arc<Access>> {
        // Only digests are compared, so the time this takes reveals nothing about a token.
        let access = self.0.get(&Sha256::digest(token)[..]);
        access.filter(|access| name.as_ref().is_none_or(|name| *name == access.name)).cloned()
    }
}

impl Access {
    /// Combines an idempotency key (the header `Idempotency-Key`) with the name of the client, so
    /// that no other client can occupy the same idempotency key or read the answer that is stored
    /// for it.
    pub fn scoped_idempotency_key(&self, key: &[u8]) -> Bytes {
        let digest = Sha256::new().chain_update(Sha256::digest(&self.name)).chain_update(key);
        Bytes::copy_from_slice(&digest.finalize())
    }

    /// Whether the client may use only some keys.
    pub fn has_prefixes(&self) -> bool {
        !self.prefixes.is_empty()
    }

    pub fn check_role(&self, needed_role: Role) -> Result<(), Denied> {
        match needed_role <= self.role {
            true => Ok(()),
            false => {
                let needed = format!("{needed_role:?}").to_lowercase();
                Err(Denied::Forbidden(format!("This needs the role `{needed}`.")))
            }
        }
    }

    /// Checks that the client has the role that `request` needs, and may use all keys of the
    /// request.
    pub fn check_request(&self, request: &Request) -> Result<(), Denied> {
        let is_renewal =
            matches!(request, Request::Lease { action: LeaseAction::Renew { .. }, .. });
        if request.is_write() || is_renewal {
            self.check_role(Role::Write)?;
        }
        if self.prefixes.is_empty() {
            return Ok(());
        }
        match request {
            Request::Get { key, .. } | Request::Put { key, .. } | Request::Delete { key, .. } => {
                self.check_range(&KeyRange::of_key(key))
            }
            Request::List { query, .. } => self.check_range(&query.range),
            Request::Transaction { command, .. } => {
                let command = Command::decode(command);
                let command = command.map_err(|why| Denied::Forbidden(why.0))?;
                command.key_ranges().iter().try_for_each(|range| self.check_range(range))
            }
            Request::Lease {
                action: LeaseAction::Revoke { .. } | LeaseAction::List { .. },
                ..
            } => {
                let why = "A token with prefixes cannot list or revoke leases: they may hold keys of \
                           other clients. Delete your keys and let the lease expire.";
                Err(Denied::Forbidden(why.to_owned()))
            }
            Request::Lease { .. } => Ok(()),
            Request::SetMap { .. } | Request::Compact { .. } | Request::Shard(_) => {
                self.check_role(Role::Admin)
            }
        }
    }

    pub fn check_range(&self, range: &KeyRange) -> Result<(), Denied> {
        let covers_range =
            |prefix: &Bytes| KeyRange::with_prefix(prefix).intersection(range.clone()) == *range;
        match self.prefixes.is_empty() || self.prefixes.iter().any(covers_range) {
            true => Ok(()),
            false => {
                let quoted_prefixes =
                    self.prefixes.iter().map(|it| format!("`{}`", it.escape_ascii()));
                let prefix_list = quoted_prefixes.collect::<Vec<_>>().join(" or ");
                Err(Denied::Forbidden(format!(
                    "This token may use only keys that begin with {prefix_list}."
                )))
            }
        }
    }
}

/// Logs who has sent a request. `caller` describes the connection, and `client` is the owner of the
/// request's token, if any. `what` names the request and its result.
pub fn write_audit_log(caller: Caller, access: Option<&Access>, what: fmt::Arguments<'_>) {
    let default_name = if caller.has_node_certificate { "a node" } else { "somebody" };
    let who = access.map_or(default_name, |client| &client.name);
    log::info!(target: "audit", "{who} at {}: {what}", caller.address.ip());
}

fn parse_sha256_hex(text: &str) -> Option<Vec<u8>> {
    let parse_digit = |digit: u8| char::from(digit).to_digit(16);
    let parse_byte = |pair: &[u8]| Some((parse_digit(pair[0])? * 16 + parse_digit(pair[1])?) as u8);
    let digits = text.as_bytes();
    (digits.len() == 64).then(|| digits.chunks(2).map(parse_byte).collect())?
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    fn token_line(name: &str, role: &str, token: &str, prefixes: &str) -> String {
        let digest: String = Sha256::digest(token).iter().map(|it| format!("{it:02x}")).collect();
        format!(r#"{{"name":"{name}","role":"{role}","sha256":"{digest}","prefixes":{prefixes}}}"#)
    }

    #[test]
    fn a_token_is_found_by_its_digest() {
        let text = format!("\n{}\n", token_line("web", "write", "secret", r#"["app/"]"#));
        let tokens = Tokens::parse(&text).unwrap();
        let authenticate = |header: &str| tokens.authenticate(Some(&header.parse().unwrap()));
        let basic_auth = |text: &str| format!("Basic {}", STANDARD.encode(text));
        for header in ["bearer secret", "secret", &basic_auth("web:secret")] {
            assert_eq!(authenticate(header).unwrap().name, "web");
        }
        assert_eq!(tokens.authenticate(None), Err(Denied::NoToken));
        for header in [
            "Bearer",
            "Bearer Secret",
            "Basic !",
            &basic_auth("other:secret"),
            &basic_auth("secret"),
        ] {
            assert_eq!(authenticate(header), Err(Denied::UnknownToken), "{header}");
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
        let access =
            Access { name: "web".to_owned(), digest: Vec::new(), role: Role::Read, prefixes };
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
            let result = access.check_range(&range(start, end));
            assert_eq!(result.is_ok(), is_allowed, "{start} {end}");
        }
    }
}
