//! Users, roles and tokens, as replicated state from level 7 on. This is etcd's model, with tokens added.
//!
//! - A *grant* lets its holder read or write a range of keys. A *role* is a name for grants, and the role
//!   `root` may do everything. A *user* has roles, tokens, and perhaps a password.
//! - The node that a client asks finds out who that is, a [`Principal`], which then travels with the
//!   request. The owner of the keys decides by the rights that it has at that place of its log.
//! - `access` has that decision, `change` the changes, `index` what keeps those cheap, and `spread` how clusters
//!   share them.
//!
//! Nothing here reads a clock, and tokens and passwords arrive as digests and hashes.

mod access;
mod audit;
mod change;
mod index;
mod login;
mod principal;
mod quotas;

pub(crate) mod spread;

use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kv_api::failure::Denial;
use kv_api::json::rights::Modes;
use kv_api::key_range::KeyRange;
use serde::{Deserialize, Serialize};

pub use self::access::{Access, KeySet, Role, describe_range};
pub use self::audit::{describe_result, describe_write};
pub use self::change::{Change, check_name};
use self::index::Index;
pub(crate) use self::principal::GUARD_TAG;
pub use self::principal::{Envelope, Principal, Proof};
pub use self::spread::{
    Announcement, PollTimer, Report, RightsCommand, conclude_poll, ends_poll, first_rights_for,
    must_ask_all, poll,
};
use crate::store::ordered_map::OrderedMap;

/// From this level on, the store has rights, and requests and commands can say who has sent them.
pub const RIGHTS_LEVEL: u32 = 7;

/// The name of the role that may do everything, and of the first user.
pub const ROOT: &str = "root";

/// The SHA-256 of a token, or the key that signs logins.
pub type Secret = [u8; 32];

/// The nodes are narrow, because each change copies some, and most users and roles have few entries.
type Map<K, V> = OrderedMap<K, V, 8>;
type Set<T> = Map<T, ()>;
type Name = Arc<str>;
type Grants = Map<(Bytes, Bytes), Modes>;

/// All rights of a store. Its clusters have the same.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    /// Rises with each change; 0 before the first.
    pub(crate) version: u64,
    pub(crate) is_enabled: bool,
    /// Signs logins. All zero in a backup.
    pub(crate) secret: Secret,
    tables: Tables,
    /// About the size of all this in a snapshot.
    pub(crate) bytes: u64,
    #[serde(skip)]
    index: Cached<Index>,
}

/// A clone shares all entries with the original, until they are changed.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Tables {
    users: Map<Name, Arc<User>>,
    roles: Map<Name, Grants>,
    tokens: Map<TokenId, Arc<Token>>,
}

/// A user of the store.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    roles: Set<Name>,
    /// The bcrypt hash of its password.
    pub password_hash: Option<String>,
    /// Its merged grants. So a user is replaced by a clone when one of its roles changes.
    #[serde(skip)]
    access: Cached<Arc<Access>>,
}

/// A token of a user.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Its owner.
    pub user: String,
    /// Its SHA-256.
    pub digest: Secret,
    /// In seconds since 1970.
    pub ends_at: Option<u64>,
}

/// The beginning of a token's digest, written as 16 hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenId(pub u64);

/// What follows from the other fields, from its first use on. Rights are changed in a clone, which has none.
struct Cached<T>(OnceLock<T>);

impl Rights {
    /// Rises with each change.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Whether clients have to be users.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// All users, in the order of their names.
    pub fn users(&self) -> impl Iterator<Item = (&str, &User)> {
        self.tables.users.iter().map(|(name, user)| (&**name, &**user))
    }

    /// How many users there are.
    pub fn user_count(&self) -> usize {
        self.tables.users.len()
    }

    /// The user with this name.
    pub fn user(&self, name: &str) -> Result<&User, Denial> {
        self.tables.users.get(name).map(|it| &**it).ok_or_else(|| Denial::NoUser(name.to_owned()))
    }

    /// Whether any user has the role `root`.
    pub fn has_root(&self) -> bool {
        self.index().users_by_role.len_of(ROOT) != 0
    }

    /// The tokens of a user, in the order of their ids.
    pub fn tokens_of(&self, user: &str) -> impl Iterator<Item = (TokenId, &Token)> {
        let ids = self.index().tokens_by_user.members_of(user);
        ids.filter_map(|id| Some((*id, &**self.tables.tokens.get(id)?)))
    }

    /// The names of all roles. Users can have `root` even if it is not among them.
    pub fn role_names(&self) -> impl Iterator<Item = &str> {
        self.tables.roles.keys().map(|it| &**it).filter(|it| *it != quotas::QUOTAS_ROLE)
    }

    /// The grants of a role, in the order of their ranges.
    pub fn grants(&self, role: &str) -> Result<impl Iterator<Item = (KeyRange, Modes)>, Denial> {
        let grants = self.tables.roles.get(role).filter(|_| role != quotas::QUOTAS_ROLE);
        let grants = grants.ok_or_else(|| Denial::NoRole(role.to_owned()))?;
        let range =
            |(start, end): &(Bytes, Bytes)| KeyRange { start: start.clone(), end: end.clone() };
        Ok(grants.iter().map(move |(bounds, modes)| (range(bounds), *modes)))
    }

    /// The owner of the token with this digest, unless the token has ended at `unix_time`.
    pub fn find_token(&self, digest: &Secret, unix_time: u64) -> Option<(&str, Proof)> {
        let id = TokenId::of(digest);
        let token = self
            .tables
            .tokens
            .get(&id)
            .filter(|it| it.digest == *digest && !it.has_ended(unix_time))?;
        Some((&token.user, Proof::Token { id, ends_at: token.ends_at }))
    }

    /// Whether the node of a user knows of rights, and this cluster has never had any.
    pub(crate) fn is_behind(&self, who: &Principal) -> bool {
        self.version == 0 && matches!(who, Principal::User(it) if it.proof != Proof::Certificate)
    }

    /// What a principal may do; `None` if that is everything.
    pub fn access_of<'a>(&'a self, who: &'a Principal) -> Result<Option<&'a Arc<Access>>, Denial> {
        let claim = match who {
            Principal::Trusted => return Ok(None),
            Principal::Declared(access) => return Ok(Some(access)),
            Principal::Anonymous if self.is_enabled => return Err(Denial::NoToken),
            Principal::Anonymous => return Ok(None),
            Principal::User(claim) if self.is_enabled => claim,
            Principal::User(claim) if claim.needs_rights => return Err(Denial::UnknownToken),
            _ if self.is_behind(who) => return Err(Denial::Awaited),
            Principal::User(_) => return Ok(None),
        };
        let is_proven = |user: &&Arc<User>| match claim.proof {
            Proof::Token { id, .. } => {
                self.tables.tokens.get(&id).is_some_and(|it| it.user == claim.name)
            }
            Proof::Login(stamp) => user.password_stamp() == Some(stamp),
            Proof::Certificate => true,
        };
        let user =
            self.tables.users.get(&*claim.name).filter(is_proven).ok_or_else(|| {
                match claim.proof {
                    Proof::Certificate => Denial::Forbidden(format!(
                        "The certificate is for `{}`, but there is no such user.",
                        claim.name.escape_debug()
                    )),
                    Proof::Token { .. } | Proof::Login(_) => Denial::UnknownToken,
                }
            })?;
        Ok(Some(self.access_of_user(&claim.name, user)))
    }

    /// The users of `before` that are gone.
    pub(crate) fn deleted_users<'a>(&'a self, before: &'a Rights) -> impl Iterator<Item = &'a str> {
        let changed = self.tables.users.differences(&before.tables.users, Arc::ptr_eq);
        changed.filter(|(.., new)| new.is_none()).map(|(name, ..)| &**name)
    }

    /// The stamps that users had in `before`, and have no longer. A stamp covers the name, so no other user has it.
    pub(crate) fn ended_stamps<'a>(&'a self, before: &'a Rights) -> impl Iterator<Item = u64> {
        let changed = self.tables.users.differences(&before.tables.users, Arc::ptr_eq);
        changed.filter_map(|(name, old, new)| {
            let stamp = before.access_of_user(name, old?).stamp;
            new.is_none_or(|it| self.access_of_user(name, it).stamp != stamp).then_some(stamp)
        })
    }

    pub(crate) fn stamps_of_users(&self) -> impl Iterator<Item = u64> {
        self.users().map(|(name, user)| self.access_of_user(name, user).stamp)
    }

    #[cfg(test)]
    pub(crate) fn grant_count(&self) -> usize {
        self.index().grant_count
    }

    fn index(&self) -> &Index {
        self.index.0.get_or_init(|| Index::default().follow(&self.tables).clone())
    }

    fn access_of_user<'a>(&self, name: &str, user: &'a User) -> &'a Arc<Access> {
        user.access.0.get_or_init(|| {
            let grants = user.roles().filter_map(|role| self.grants(role).ok()).flatten();
            Arc::new(Access::of_user(name.to_owned(), user.is_root(), grants.collect()))
        })
    }
}

impl User {
    /// The names of its roles, in order.
    pub fn roles(&self) -> impl Iterator<Item = &str> {
        self.roles.keys().map(|it| &**it)
    }

    /// Whether it has the role with this name.
    pub fn has_role(&self, role: &str) -> bool {
        self.roles.get(role).is_some()
    }

    /// Whether it may do everything.
    pub fn is_root(&self) -> bool {
        self.has_role(ROOT)
    }
}

impl Token {
    fn has_ended(&self, unix_time: u64) -> bool {
        self.ends_at.is_some_and(|it| it <= unix_time)
    }
}

impl TokenId {
    /// The id of the token with this digest.
    pub fn of(digest: &Secret) -> TokenId {
        TokenId(u64::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes")))
    }

    /// Reads what `Display` writes.
    pub fn parse(text: &str) -> Option<TokenId> {
        u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16).map(TokenId)
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Shows no secret.
impl fmt::Debug for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = if self.is_enabled { "on" } else { "off" };
        let (version, users, roles) = (self.version, self.user_count(), self.tables.roles.len());
        write!(f, "the rights of version {version}: {state}, {users} users, {roles} roles")
    }
}

impl<T> Default for Cached<T> {
    fn default() -> Cached<T> {
        Cached(OnceLock::new())
    }
}

impl<T> Clone for Cached<T> {
    fn clone(&self) -> Cached<T> {
        Cached::default()
    }
}

impl<T> PartialEq for Cached<T> {
    fn eq(&self, _: &Cached<T>) -> bool {
        true
    }
}

impl<T> Eq for Cached<T> {}
