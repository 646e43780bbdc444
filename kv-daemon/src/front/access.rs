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
use serde::Deserialize;
use sha2::{Digest, Sha256};
use warp::http::HeaderValue;

use crate::connection::tls::Caller;
use kv_client::reloadable::Reloadable;
use kv_client::token::{Credentials, check_prefixes};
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

/// The tokens of all clients, by their SHA-256.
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
    pub fn read(path: PathBuf) -> Result<Reloadable<Tokens>, String> {
        Reloadable::read(vec![path.clone()], move || {
            let text = std::fs::read_to_string(&path).map_err(|error| error.to_string());
            text.and_then(|text| Tokens::parse(&text))
                .map_err(|why| format!("{}: {why}", path.display()))
        })
    }

    /// Reads the content of the file. The error names the line.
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
        for (number, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
            let invalid = |why: String| format!("line {}: {why}", number + 1);
            let Line { name, role, sha256, prefixes } =
                serde_json::from_str(line).map_err(|error| invalid(error.to_string()))?;
            let digest = from_hex(&sha256)
                .ok_or_else(|| invalid("`sha256` is not 64 hex digits".to_owned()))?;
            check_prefixes(&prefixes, role == Role::Admin).map_err(invalid)?;
            let prefixes = prefixes.into_iter().map(Bytes::from).collect();
            tokens.insert(digest.clone(), Arc::new(Access { name, digest, role, prefixes }));
        }
        Ok(Tokens(tokens))
    }

    /// Whether the token that granted `access` is still in the file, with the same rights.
    pub fn contains(&self, access: &Access) -> bool {
        self.0.get(&access.digest).is_some_and(|current| **current == *access)
    }

    /// Identifies the client from the header that carries its `Credentials`.
    pub fn authenticate(&self, header: Option<&HeaderValue>) -> Result<Arc<Access>, Denied> {
        let credentials = header.ok_or(Denied::NoToken)?.to_str().ok().and_then(Credentials::parse);
        credentials.and_then(|it| self.find(&it)).ok_or(Denied::UnknownToken)
    }

    /// The rights of this token. `None` if the token is unknown, or if the credentials have a name
    /// that is not the name of the token's owner.
    pub fn find(&self, Credentials { name, token }: &Credentials) -> Option<Arc<Access>> {
        // Only digests are compared, so the time this takes reveals nothing about a token.
        let found = self.0.get(&Sha256::digest(token)[..]);
        found.filter(|found| name.as_ref().is_none_or(|name| *name == found.name)).cloned()
    }
}

impl Access {
    /// Combines an `Idempotency-Key` with the name of the client, so that no other client can
    /// occupy the same key or read the answer stored for it.
    pub fn retry_key(&self, key: &[u8]) -> Bytes {
        let digest = Sha256::new().chain_update(Sha256::digest(&self.name)).chain_update(key);
        Bytes::copy_from_slice(&digest.finalize())
    }

    /// Whether the client may use only some keys.
    pub fn has_prefixes(&self) -> bool {
        !self.prefixes.is_empty()
    }

    pub fn check_role(&self, needed: Role) -> Result<(), Denied> {
        match needed <= self.role {
            true => Ok(()),
            false => {
                let needed = format!("{needed:?}").to_lowercase();
                Err(Denied::Forbidden(format!("This needs the role `{needed}`.")))
            }
        }
    }

    /// Fails unless the client has the role that `request` needs, and is allowed to use all its
    /// keys.
    pub fn check(&self, request: &Request) -> Result<(), Denied> {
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
        let is_inside =
            |prefix: &Bytes| KeyRange::with_prefix(prefix).intersection(range.clone()) == *range;
        match self.prefixes.is_empty() || self.prefixes.iter().any(is_inside) {
            true => Ok(()),
            false => {
                let names = self.prefixes.iter().map(|it| format!("`{}`", it.escape_ascii()));
                let names = names.collect::<Vec<_>>().join(" or ");
                Err(Denied::Forbidden(format!(
                    "This token may use only keys that begin with {names}."
                )))
            }
        }
    }
}

/// Logs who has sent a request. `what` names the request and its result.
pub fn audit(caller: Caller, client: Option<&Access>, what: fmt::Arguments<'_>) {
    let default_name = if caller.is_node { "a node" } else { "somebody" };
    let who = client.map_or(default_name, |client| &client.name);
    log::info!(target: "audit", "{who} at {}: {what}", caller.address.ip());
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    let digits = text.as_bytes();
    (digits.len() == 64).then(|| digits.chunks(2).map(byte).collect())?
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    fn line(name: &str, role: &str, token: &str, prefixes: &str) -> String {
        let digest: String = Sha256::digest(token).iter().map(|it| format!("{it:02x}")).collect();
        format!(r#"{{"name":"{name}","role":"{role}","sha256":"{digest}","prefixes":{prefixes}}}"#)
    }

    #[test]
    fn a_token_is_found_by_its_digest() {
        let text = format!("\n{}\n", line("web", "write", "secret", r#"["app/"]"#));
        let tokens = Tokens::parse(&text).unwrap();
        let find = |header: &str| tokens.authenticate(Some(&header.parse().unwrap()));
        let basic = |text: &str| format!("Basic {}", STANDARD.encode(text));
        for header in ["bearer secret", "secret", &basic("web:secret")] {
            assert_eq!(find(header).unwrap().name, "web");
        }
        assert_eq!(tokens.authenticate(None), Err(Denied::NoToken));
        for header in
            ["Bearer", "Bearer Secret", "Basic !", &basic("other:secret"), &basic("secret")]
        {
            assert_eq!(find(header), Err(Denied::UnknownToken), "{header}");
        }
    }

    #[test]
    fn mistakes_in_the_file_are_named() {
        for (text, why) in [
            (line("a", "root", "x", "[]"), "line 1: unknown variant `root`"),
            (line("a", "admin", "x", r#"["a/"]"#), "an admin cannot be limited"),
            (line("a", "read", "x", r#"[""]"#), "an empty prefix"),
            (line("a", "read", "x", r#"["a"]"#), "also covers `ax`"),
            (r#"{"name":"a","role":"read","sha256":"12"}"#.to_owned(), "64 hex digits"),
        ] {
            let error = Tokens::parse(&text).unwrap_err();
            assert!(error.contains(why), "{error}");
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
            let checked = access.check_range(&range(start, end));
            assert_eq!(checked.is_ok(), is_allowed, "{start} {end}");
        }
    }
}
