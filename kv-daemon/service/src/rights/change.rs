//! The changes of the rights. Those of one request take effect together, or not at all.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use kv_api::failure::Denial;
use kv_api::json::rights::Modes;
use kv_api::key_range::KeyRange;
use kv_api::keys::KEY_BYTES_MAX;
use serde::{Deserialize, Serialize};

use super::index::Index;
use super::{
    Cached, Grants, Map, Principal, Proof, ROOT, Rights, Secret, Tables, Token, TokenId, User,
    describe_range,
};
use crate::store::codec::encoded_length;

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
    /// The rights after these changes, with the same version. They share all that stays with these rights.
    pub fn after(&self, changes: impl IntoIterator<Item = Change>) -> Result<Rights, Denial> {
        let (mut next, mut index) = (self.clone(), self.index().clone());
        changes.into_iter().try_for_each(|change| next.apply(change, &mut index))?;
        next.forget_changed_access(self, index.follow(&next.tables));
        index.follow(&next.tables);
        if next.is_enabled && index.users_by_role.len_of(ROOT) == 0 {
            return Err(Denial::LastRoot);
        }
        let Rights { version, is_enabled, secret, tables, bytes, index: _ } = &next;
        let counts @ [user_count, role_count, token_count] =
            [tables.users.len(), tables.roles.len(), tables.tokens.len()];
        let bytes =
            encoded_length(&(version, is_enabled, secret, counts, bytes)) + index.entry_bytes;
        for (count, max, what) in [
            (user_count, USERS_MAX, "users"),
            (role_count, ROLES_MAX, "roles"),
            (token_count, TOKENS_MAX, "tokens"),
            (index.grant_count, GRANTS_MAX, "grants, counted again for each user that has them"),
            (bytes, BYTES_MAX, "bytes of rights"),
        ] {
            if max < count {
                let why = format!("A store has at most {max} {what}: remove some first.");
                return Err(Denial::NotPossible(why));
            }
        }
        Ok(Rights { bytes: bytes as u64, index: Cached(index.into()), ..next })
    }

    /// Replaces the users whose roles have other grants than in `before`, which may cache their access at any time.
    fn forget_changed_access(&mut self, before: &Rights, index: &Index) {
        let Tables { users, roles, .. } = &mut self.tables;
        for (role, ..) in roles.differences(&before.tables.roles, Map::is_clone_of) {
            for name in index.users_by_role.members_of(role) {
                Arc::make_mut(users.get_mut(name).expect("an indexed user exists"));
            }
        }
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
        let is_root = |name: &str| self.user(name).is_ok_and(User::is_root);
        let has_own_way = match asker {
            Principal::Trusted | Principal::Declared(_) => true,
            Principal::User(claim) => claim.proof == Proof::Certificate && is_root(&claim.name),
            Principal::Anonymous => false,
        };
        if has_own_way || self.index().root_password_count != 0 {
            return u64::MAX;
        }
        let last = self.index().root_tokens_by_end.last_up_to(&(u64::MAX, TokenId(u64::MAX)));
        last.map_or(0, |((end, _), ())| *end)
    }

    /// `index` may lack earlier changes, and is brought up to date where it is needed.
    fn apply(&mut self, change: Change, index: &mut Index) -> Result<(), Denial> {
        let tables = &mut self.tables;
        match change {
            Change::Enable(_) if self.is_enabled => {}
            Change::Enable(secret) => {
                if index.follow(tables).users_by_role.len_of(ROOT) == 0 {
                    return Err(Denial::NoRoot { has_root_user: tables.users.get(ROOT).is_some() });
                }
                (self.is_enabled, self.secret) = (true, secret);
            }
            Change::Disable => self.is_enabled = false,
            Change::EnsureRoot => {
                tables.ensure_role(ROOT);
                match tables.users.get(ROOT) {
                    Some(user) if user.is_root() => {}
                    Some(_) => return Err(Denial::NoRoot { has_root_user: true }),
                    None => {
                        let mut root = User::default();
                        root.roles.insert(ROOT.into(), ());
                        tables.users.insert(ROOT.into(), root.into());
                    }
                }
            }
            Change::AddUser(name) => {
                check_name(&name)?;
                if tables.users.insert(name[..].into(), Arc::default()).is_some() {
                    return Err(Denial::UserExists(name));
                }
            }
            Change::DeleteUser(name) => {
                for id in index.follow(tables).tokens_by_user.members_of(&name) {
                    tables.tokens.remove(id);
                }
                tables.users.remove(&*name).ok_or(Denial::NoUser(name))?;
            }
            Change::SetPassword { user, hash } => tables.user_mut(&user)?.password_hash = hash,
            Change::GrantRole { user, role } => {
                let is_known = role == ROOT || tables.roles.get(&*role).is_some();
                let user = tables.user_mut(&user)?;
                if !is_known {
                    return Err(Denial::NoRole(role));
                }
                user.roles.insert(role.into(), ());
            }
            Change::RevokeRole { user, role } => {
                tables.user_mut(&user)?.roles.remove(&*role).ok_or(Denial::RoleNotGranted)?;
            }
            Change::AddToken { token, unix_time } => {
                if tables.users.get(&*token.user).is_none() {
                    return Err(Denial::NoUser(token.user));
                }
                let by_end = index.follow(tables).tokens_by_end.keys();
                for (_, id) in by_end.take_while(|(end, _)| *end <= unix_time) {
                    tables.tokens.remove(id);
                }
                if tables.tokens.insert(TokenId::of(&token.digest), token.into()).is_some() {
                    return Err(Denial::NotPossible(
                        "The id of this token is taken: try again.".into(),
                    ));
                }
            }
            Change::RevokeToken(id) => _ = tables.tokens.remove(&id).ok_or(Denial::NoSuchToken)?,
            Change::AddRole(name) if tables.roles.get(&*name).is_some() => {
                return Err(Denial::RoleExists(name));
            }
            Change::AddRole(name) | Change::EnsureRole(name) => {
                check_name(&name)?;
                tables.ensure_role(&name);
            }
            Change::DeleteRole(name) if name == ROOT && self.is_enabled => {
                return Err(Denial::LastRoot);
            }
            Change::DeleteRole(name) => {
                for user in index.follow(tables).users_by_role.members_of(&name) {
                    tables.user_mut(user)?.roles.remove(&*name);
                }
                tables.roles.remove(&*name).ok_or(Denial::NoRole(name))?;
            }
            Change::Grant { role, range, modes, replaces } => {
                let is_valid = range.ends_after(&range.start) && modes != Modes::default();
                if !is_valid || KEY_BYTES_MAX + 1 < range.start.len().max(range.end.len()) {
                    let why = "A grant needs a mode, and keys of at most 4096 bytes that end after they start.";
                    return Err(Denial::Invalid(why.to_owned()));
                }
                let (grants, bounds) = (tables.grants_mut(role)?, bounds_of(range));
                let kept = grants.get(&bounds).copied().filter(|_| !replaces).unwrap_or_default();
                grants.insert(bounds, kept | modes);
            }
            Change::Revoke { role, range, modes } => {
                let (grants, bounds) = (tables.grants_mut(role)?, bounds_of(range));
                let old = grants.remove(&bounds).ok_or(Denial::RangeNotGranted)?;
                let left =
                    Modes { read: old.read && !modes.read, write: old.write && !modes.write };
                if left != Modes::default() {
                    grants.insert(bounds, left);
                }
            }
            Change::SetQuota { prefix, limit } => tables.set_quota(prefix, limit)?,
            Change::RemoveQuota(prefix) => tables.remove_quota(&prefix)?,
        }
        Ok(())
    }
}

impl Tables {
    fn user_mut(&mut self, name: &str) -> Result<&mut User, Denial> {
        self.users.get_mut(name).map(Arc::make_mut).ok_or_else(|| Denial::NoUser(name.to_owned()))
    }

    pub(super) fn grants_mut(&mut self, role: String) -> Result<&mut Grants, Denial> {
        self.roles.get_mut(&*role).ok_or(Denial::NoRole(role))
    }

    pub(super) fn ensure_role(&mut self, name: &str) {
        if self.roles.get(name).is_none() {
            self.roles.insert(name.into(), Grants::default());
        }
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
