//! The JSON bodies of `/auth` and `/quotas`.

use std::ops::BitOr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use carp::ClusterName;
use serde::{Deserialize, Serialize};

use super::keys::KeyJson;
use crate::key_range::KeyRange;

/// The answer to `GET /auth`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AuthStatus {
    /// Whether the rights in the store are on.
    pub enabled: bool,
    /// Rises with each change of them.
    pub version: u64,
    /// The caller; null if it needs no name.
    pub name: Option<String>,
    /// Whether the caller has a token of `--auth-file`, and so is no user of the store.
    pub from_file: bool,
    /// Whether the caller may do everything.
    pub root: bool,
    /// The roles of a user.
    pub roles: Vec<String>,
    /// The keys that the caller may read, in order.
    pub read: Vec<Keys>,
    /// The keys that the caller may write, in order.
    pub write: Vec<Keys>,
}

/// What a key counts besides its name and its value in a cluster that may have nodes of 0.7.0.
pub const KEY_OVERHEAD_BELOW_LEVEL_11: u64 = 200;

/// A node of 0.7.0 does not send the field.
pub(super) fn key_overhead_of_last_release() -> u64 {
    KEY_OVERHEAD_BELOW_LEVEL_11
}

/// The quota of the prefix `key`, and its usage in one cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PrefixQuota {
    /// The beginning of its keys.
    #[serde(flatten)]
    pub prefix: KeyJson,
    /// Set if there is a shard map.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterName>,
    /// The size of the keys and their values, with an overhead for each key and each time to live.
    pub used: u64,
    /// The size of the quota in bytes.
    pub limit: u64,
    /// The bytes that each key counts besides its name and its value.
    #[serde(default = "key_overhead_of_last_release")]
    pub key_overhead: u64,
    /// False only in a cluster of 0.7.0 that is below level 9.
    pub enforced: bool,
}

/// One `key`, a `prefix`, or the keys from `start` to before `end`. The empty prefix is for all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Keys {
    /// One key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The keys that begin with this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The first key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<String>,
    /// With `start`: the first key after the range. Without it, the range has no end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end: Option<String>,
    /// Whether these fields are in base64.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub base64: bool,
}

/// What a role may do with some keys. `write` does not include `read`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// The keys.
    pub keys: Keys,
    /// Also needed for conditions, and for `prev`.
    #[serde(default)]
    pub read: bool,
    /// Also lets the role revoke a lease that has only such keys.
    #[serde(default)]
    pub write: bool,
}

/// A role.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Role {
    /// Its name.
    pub name: String,
    /// In the order of their keys.
    #[serde(default)]
    pub grants: Vec<Grant>,
}

/// The body of `PATCH /auth/roles/{name}`. The role is added if it gets a grant and does not exist.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RoleUpdate {
    /// Added to what the role has.
    pub grant: Vec<Grant>,
    /// Taken from the grants for exactly these keys, before the others are added.
    pub revoke: Vec<Grant>,
}

/// A user.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct User {
    /// Its name.
    pub name: String,
    /// The names of its roles.
    pub roles: Vec<String>,
    /// Whether it can log in by etcd's API.
    pub has_password: bool,
    /// Its tokens.
    pub tokens: Vec<UserToken>,
}

/// A token, without its secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UserToken {
    /// The first 16 hex digits of its SHA-256.
    pub id: String,
    /// In seconds since 1970; null if it has no end.
    pub ends_at: Option<u64>,
}

/// The body of `POST /auth/users`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewUser {
    /// Its name.
    pub name: String,
    /// The names of its roles.
    #[serde(default)]
    pub roles: Vec<String>,
    /// For logins by etcd's API.
    pub password: Option<String>,
}

/// The body of `PATCH /auth/users/{name}`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct UserUpdate {
    /// Roles to give.
    pub grant: Vec<String>,
    /// Roles to take.
    pub revoke: Vec<String>,
    /// A new password, which ends all logins. The empty one removes the password.
    pub password: Option<String>,
}

/// The body of `POST /auth/tokens`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    /// The name of its owner.
    pub user: String,
    /// How long it is valid, such as `90d`. Without this, until it is revoked.
    pub ttl: Option<String>,
}

/// The answer to a change of the rights.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RightsChanged {
    /// The version of the rights now.
    pub version: u64,
    /// The clusters that go by older rights until they reach another one. The status is then 202.
    pub unreached: Vec<String>,
    /// A new token. It cannot be shown again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The id of that token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_id: Option<String>,
}

impl Keys {
    /// The shortest spelling of a range.
    pub fn of(range: &KeyRange) -> Keys {
        let is_range =
            range.single_key().is_none() && *range != KeyRange::with_prefix(&range.start);
        let end = Some(&range.end).filter(|it| is_range && !it.is_empty());
        let base64 = end.into_iter().chain([&range.start]).any(|it| str::from_utf8(it).is_err());
        let text = |key: &Bytes| match base64 {
            true => STANDARD.encode(key),
            false => String::from_utf8_lossy(key).into_owned(),
        };
        let (first, keys) = (Some(text(&range.start)), Keys { base64, ..Keys::default() });
        match range.single_key() {
            Some(_) => Keys { key: first, ..keys },
            None if is_range => Keys { start: first, end: end.map(text), ..keys },
            None => Keys { prefix: first, ..keys },
        }
    }

    /// The error is a message for the client.
    pub fn range(&self) -> Result<KeyRange, String> {
        let bytes = |text: &String| match self.base64 {
            true => STANDARD.decode(text).map_err(|why| format!("a key is not in base64: {why}")),
            false => Ok(text.clone().into_bytes()),
        };
        match (&self.key, &self.prefix, &self.start, &self.end) {
            (Some(key), None, None, None) if !key.is_empty() => Ok(KeyRange::of_key(&bytes(key)?)),
            (None, Some(prefix), None, None) => Ok(KeyRange::with_prefix(&bytes(prefix)?)),
            (None, None, Some(start), end) if end.as_deref() != Some("") => Ok(KeyRange {
                start: bytes(start)?.into(),
                end: end.as_ref().map(bytes).transpose()?.unwrap_or_default().into(),
            }),
            _ => Err("give `key`, `prefix`, or `start` and perhaps `end`; only a prefix or a start may be empty".to_owned()),
        }
    }
}

impl Grant {
    /// The JSON of a grant.
    pub fn new(range: &KeyRange, Modes { read, write }: Modes) -> Grant {
        Grant { keys: Keys::of(range), read, write }
    }

    /// What it allows.
    pub fn modes(&self) -> Modes {
        Modes { read: self.read, write: self.write }
    }
}

/// What is done to keys, or may be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Modes {
    /// Includes comparisons.
    pub read: bool,
    /// Does not include `read`.
    pub write: bool,
}

impl Modes {
    pub const READ: Modes = Modes { read: true, write: false };
    pub const WRITE: Modes = Modes { read: false, write: true };
    pub const BOTH: Modes = Modes { read: true, write: true };

    pub fn words(self) -> &'static str {
        match (self.read, self.write) {
            (true, true) => "read and write",
            (true, false) => "read",
            (false, _) => "write",
        }
    }
}

impl BitOr for Modes {
    type Output = Modes;

    fn bitor(self, other: Modes) -> Modes {
        Modes { read: self.read || other.read, write: self.write || other.write }
    }
}
