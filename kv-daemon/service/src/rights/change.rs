//! The changes of the rights. Those of one request take effect together, or not at all.

use std::collections::btree_map::Entry;
use std::fmt;

use bytes::Bytes;
use kv_api::failure::Denial;
use kv_api::json::rights::Modes;
use kv_api::key_range::KeyRange;
use kv_api::keys::KEY_BYTES_MAX;
use serde::{Deserialize, Serialize};

use super::{Principal, Proof, ROOT, Rights, Secret, Token, TokenId, User, describe_range};
use crate::store::codec;

const NAME_BYTES_MAX: usize = 128;
const USERS_MAX: usize = 10_000;
const ROLES_MAX: usize = 10_000;
const TOKENS_MAX: usize = 20_000;
/// Each node merges the grants of each user, so a role counts once more for each user that has it.
const GRANTS_MAX: usize = 250_000;
/// All rights go to another cluster in one entry.
const BYTES_MAX: usize = 4 << 20;

/// A change. `Display` and `Debug` describe it without its secrets.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the description of each variant says what it does")]
pub enum Change {
    /// Has a new key for logins, which is used if rights were off.
    Enable(Secret),
    Disable,
    /// Adds the role `root`, and the user `root` with that role unless there is such a user.
    EnsureRoot,
    AddUser(String),
    DeleteUser(String),
    SetPassword {
        user: String,
        hash: Option<String>,
    },
    GrantRole {
        user: String,
        role: String,
    },
    RevokeRole {
        user: String,
        role: String,
    },
    /// Also drops the tokens that have ended at `unix_time`.
    AddToken {
        token: Token,
        unix_time: u64,
    },
    RevokeToken(TokenId),
    AddRole(String),
    /// Adds the role unless it exists.
    EnsureRole(String),
    DeleteRole(String),
    /// With `replaces`, the role loses the other modes that it has for exactly this range.
    Grant {
        role: String,
        range: KeyRange,
        modes: Modes,
        replaces: bool,
    },
    Revoke {
        role: String,
        range: KeyRange,
        modes: Modes,
    },
    SetQuota {
        prefix: Bytes,
        limit: u64,
    },
    RemoveQuota(Bytes),
}

impl Rights {
    /// The rights after these changes, with the same version.
    pub fn after(&self, changes: impl IntoIterator<Item = Change>) -> Result<Rights, Denial> {
        let mut next = self.clone();
        changes.into_iter().try_for_each(|change| next.apply(change))?;
        if next.is_enabled && !next.users.values().any(User::is_root) {
            return Err(Denial::LastRoot);
        }
        let mut encoded = Vec::new();
        codec::encode(&next, &mut encoded);
        let held_roles =
            next.users.values().flat_map(|it| &it.roles).filter_map(|it| next.roles.get(it));
        let grant_count = held_roles.chain(next.roles.values()).map(|it| it.len()).sum();
        for (count, max, what) in [
            (next.users.len(), USERS_MAX, "users"),
            (next.roles.len(), ROLES_MAX, "roles"),
            (next.tokens.len(), TOKENS_MAX, "tokens"),
            (grant_count, GRANTS_MAX, "grants, counted again for each user that has them"),
            (encoded.len(), BYTES_MAX, "bytes of rights"),
        ] {
            if max < count {
                let why = format!("A store has at most {max} {what}: remove some first.");
                return Err(Denial::NotPossible(why));
            }
        }
        Ok(Rights { bytes: encoded.len() as u64, ..next })
    }

    /// Refuses to go on to `next` if the administrators would be locked out sooner. That needs no clock: a token
    /// that ends can replace only one that ends no later.
    pub(crate) fn check_way_in(&self, next: &Rights, asker: &Principal) -> Result<(), Denial> {
        let are_on = self.is_enabled && next.is_enabled;
        if are_on && next.locked_out_at(asker) < self.locked_out_at(asker) {
            let why = "This would lock the administrators out, now or when their other tokens end. First give a \
                       user with the role `root` a password, or a token without end (kv user token NAME).";
            return Err(Denial::NotPossible(why.to_owned()));
        }
        Ok(())
    }

    /// When the last way in of an administrator ends, in seconds since 1970: 0 if there is none, and `u64::MAX` if
    /// one has no end. The store knows of a certificate or a file of tokens only because `asker` has used it.
    pub fn locked_out_at(&self, asker: &Principal) -> u64 {
        let is_root = |name: &String| self.users.get(name).is_some_and(User::is_root);
        let has_own_way = match asker {
            Principal::Trusted | Principal::Declared(_) => true,
            Principal::User(claim) => claim.proof == Proof::Certificate && is_root(&claim.name),
            Principal::Anonymous => false,
        };
        if has_own_way || self.users.values().any(|it| it.is_root() && it.password_hash.is_some()) {
            return u64::MAX;
        }
        let tokens = self.tokens.values().filter(|it| is_root(&it.user));
        tokens.map(|it| it.ends_at.unwrap_or(u64::MAX)).max().unwrap_or(0)
    }

    fn apply(&mut self, change: Change) -> Result<(), Denial> {
        match change {
            Change::Enable(_) if self.is_enabled => {}
            Change::Enable(secret) if self.users.values().any(User::is_root) => {
                (self.is_enabled, self.secret) = (true, secret);
            }
            Change::Enable(_) => {
                return Err(Denial::NoRoot { has_root_user: self.users.contains_key(ROOT) });
            }
            Change::Disable => self.is_enabled = false,
            Change::EnsureRoot => {
                self.roles.entry(ROOT.to_owned()).or_default();
                let root = User { roles: [ROOT.to_owned()].into(), ..User::default() };
                if !self.users.entry(ROOT.to_owned()).or_insert(root).is_root() {
                    return Err(Denial::NoRoot { has_root_user: true });
                }
            }
            Change::AddUser(name) => match self.users.entry(check_name(&name).map(|()| name)?) {
                Entry::Vacant(entry) => _ = entry.insert(User::default()),
                Entry::Occupied(entry) => return Err(Denial::UserExists(entry.key().clone())),
            },
            Change::DeleteUser(name) => {
                self.tokens.retain(|_, it| it.user != name);
                self.users.remove(&name).ok_or(Denial::NoUser(name))?;
            }
            Change::SetPassword { user, hash } => self.user_mut(user)?.password_hash = hash,
            Change::GrantRole { user, role } => {
                let is_known = role == ROOT || self.roles.contains_key(&role);
                let user = self.user_mut(user)?;
                if !is_known {
                    return Err(Denial::NoRole(role));
                }
                user.roles.insert(role);
            }
            Change::RevokeRole { user, role } => {
                self.user_mut(user)?.roles.take(&role).ok_or(Denial::RoleNotGranted)?;
            }
            Change::AddToken { token, unix_time } => {
                self.user(&token.user)?;
                self.tokens.retain(|_, it| !it.has_ended(unix_time));
                if self.tokens.insert(TokenId::of(&token.digest), token).is_some() {
                    return Err(Denial::NotPossible(
                        "The id of this token is taken: try again.".into(),
                    ));
                }
            }
            Change::RevokeToken(id) => _ = self.tokens.remove(&id).ok_or(Denial::NoSuchToken)?,
            Change::AddRole(name) if self.roles.contains_key(&name) => {
                return Err(Denial::RoleExists(name));
            }
            Change::AddRole(name) | Change::EnsureRole(name) => {
                check_name(&name)?;
                self.roles.entry(name).or_default();
            }
            Change::DeleteRole(name) if name == ROOT && self.is_enabled => {
                return Err(Denial::LastRoot);
            }
            Change::DeleteRole(name) => {
                self.users.values_mut().for_each(|user| _ = user.roles.remove(&name));
                self.roles.remove(&name).ok_or(Denial::NoRole(name))?;
            }
            Change::Grant { role, range, modes, replaces } => {
                let is_valid = range.ends_after(&range.start) && modes != Modes::default();
                if !is_valid || KEY_BYTES_MAX + 1 < range.start.len().max(range.end.len()) {
                    let why = "A grant needs a mode, and keys of at most 4096 bytes that end after they start.";
                    return Err(Denial::Invalid(why.to_owned()));
                }
                let grants = self.roles.get_mut(&role).ok_or(Denial::NoRole(role))?;
                let old = grants.entry(bounds_of(range)).or_default();
                *old = if replaces { modes } else { *old | modes };
            }
            Change::Revoke { role, range, modes } => {
                let (grants, bounds) =
                    (self.roles.get_mut(&role).ok_or(Denial::NoRole(role))?, bounds_of(range));
                let old = grants.remove(&bounds).ok_or(Denial::RangeNotGranted)?;
                let left =
                    Modes { read: old.read && !modes.read, write: old.write && !modes.write };
                grants.extend((left != Modes::default()).then_some((bounds, left)));
            }
            Change::SetQuota { prefix, limit } => self.set_quota(prefix, limit)?,
            Change::RemoveQuota(prefix) => self.remove_quota(&prefix)?,
        }
        Ok(())
    }

    fn user_mut(&mut self, name: String) -> Result<&mut User, Denial> {
        self.users.get_mut(&name).ok_or(Denial::NoUser(name))
    }
}

/// Refuses a name that no user or role can have. A URL cannot name `.` or `..`.
pub fn check_name(name: &str) -> Result<(), Denial> {
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len())
        && !name.contains(char::is_control)
        && !matches!(name, "." | "..");
    let why = "A name has 1 to 128 bytes and no control characters, and is not `.` or `..`.";
    is_valid.then_some(()).ok_or_else(|| Denial::Invalid(why.to_owned()))
}

/// etcd spells the beginning of all keys as the lowest key.
fn bounds_of(KeyRange { start, end }: KeyRange) -> (Bytes, Bytes) {
    (if start == "\0" && end.is_empty() { Bytes::new() } else { start }, end)
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Enable(_) => write!(f, "turn rights on"),
            Change::Disable => write!(f, "turn rights off"),
            Change::EnsureRoot => write!(f, "add the user \"root\" if it is missing"),
            Change::AddUser(user) => write!(f, "add the user {user:?}"),
            Change::DeleteUser(user) => write!(f, "delete the user {user:?}"),
            Change::SetPassword { user, hash: Some(_) } => {
                write!(f, "set the password of {user:?}")
            }
            Change::SetPassword { user, hash: None } => {
                write!(f, "remove the password of {user:?}")
            }
            Change::GrantRole { user, role } => write!(f, "give {user:?} the role {role:?}"),
            Change::RevokeRole { user, role } => write!(f, "take the role {role:?} from {user:?}"),
            Change::AddToken { token, .. } => {
                write!(f, "give {:?} the token {}", token.user, TokenId::of(&token.digest))
            }
            Change::SetQuota { prefix, limit } => {
                write!(f, "set the quota of \"{}\" to {limit} bytes", prefix.escape_ascii())
            }
            Change::RemoveQuota(prefix) => {
                write!(f, "remove the quota of \"{}\"", prefix.escape_ascii())
            }
            Change::RevokeToken(id) => write!(f, "revoke the token {id}"),
            Change::AddRole(role) => write!(f, "add the role {role:?}"),
            Change::EnsureRole(role) => write!(f, "add the role {role:?} if it is missing"),
            Change::DeleteRole(role) => write!(f, "delete the role {role:?}"),
            Change::Grant { role, range, modes, replaces } => {
                let only = if *replaces && *modes != Modes::BOTH { "only " } else { "" };
                write!(f, "let the role {role:?} {only}{} {}", modes.words(), describe_range(range))
            }
            Change::Revoke { role, range, modes } => {
                write!(
                    f,
                    "no longer let the role {role:?} {} {}",
                    modes.words(),
                    describe_range(range)
                )
            }
        }
    }
}

impl fmt::Debug for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
