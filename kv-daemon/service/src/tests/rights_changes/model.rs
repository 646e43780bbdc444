//! The rights as releases up to 0.7.0 have computed them: from all users, roles and tokens, for each change.

use std::collections::{BTreeMap, BTreeSet};

use super::*;

const QUOTAS_ROLE: &str = "\0quotas";

#[derive(Clone, Default, Serialize)]
pub struct Model {
    pub version: u64,
    is_enabled: bool,
    secret: Secret,
    /// The roles and the password of each.
    users: BTreeMap<String, (BTreeSet<String>, Option<String>)>,
    roles: BTreeMap<String, BTreeMap<(Bytes, Bytes), Modes>>,
    pub tokens: BTreeMap<TokenId, Token>,
    pub bytes: u64,
}

impl Model {
    /// Knows no limits.
    pub fn after(&self, changes: &[Change]) -> Result<Model, Denial> {
        let mut next = self.clone();
        changes.iter().try_for_each(|it| next.apply(it.clone()))?;
        if next.is_enabled && !next.has_root() {
            return Err(Denial::LastRoot);
        }
        Ok(Model { bytes: encoded(&next).len() as u64, ..next })
    }

    pub fn grant_count(&self) -> usize {
        let held = self.users.values().flat_map(|it| &it.0).filter_map(|it| self.roles.get(it));
        held.chain(self.roles.values()).map(BTreeMap::len).sum()
    }

    pub fn locked_out_at(&self) -> u64 {
        if self.users.iter().any(|(name, it)| self.is_root(name) && it.1.is_some()) {
            return u64::MAX;
        }
        let tokens = self.tokens.values().filter(|it| self.is_root(&it.user));
        tokens.map(|it| it.ends_at.unwrap_or(u64::MAX)).max().unwrap_or(0)
    }

    fn is_root(&self, name: &str) -> bool {
        self.users.get(name).is_some_and(|it| it.0.contains(ROOT))
    }

    fn has_root(&self) -> bool {
        self.users.keys().any(|it| self.is_root(it))
    }

    fn apply(&mut self, change: Change) -> Result<(), Denial> {
        let has_root = matches!(change, Change::Enable(_)) && self.has_root();
        let Model { is_enabled, users, roles, tokens, .. } = self;
        let require = |holds: bool, denial| holds.then_some(()).ok_or(denial);
        match change {
            Change::Enable(_) if *is_enabled => {}
            Change::Enable(secret) => {
                require(has_root, Denial::NoRoot { has_root_user: users.contains_key(ROOT) })?;
                (*is_enabled, self.secret) = (true, secret);
            }
            Change::Disable => *is_enabled = false,
            Change::EnsureRoot => {
                roles.entry(ROOT.into()).or_default();
                let root = users.entry(ROOT.into()).or_insert(([ROOT.into()].into(), None));
                require(root.0.contains(ROOT), Denial::NoRoot { has_root_user: true })?;
            }
            Change::AddUser(name) => {
                check_name(&name)?;
                let old = users.insert(name.clone(), Default::default());
                require(old.is_none(), Denial::UserExists(name))?;
            }
            Change::DeleteUser(name) => {
                tokens.retain(|_, it| it.user != name);
                users.remove(&name).ok_or(Denial::NoUser(name))?;
            }
            Change::SetPassword { user, hash } => {
                users.get_mut(&user).ok_or(Denial::NoUser(user))?.1 = hash;
            }
            Change::GrantRole { user, role } => {
                users.get_mut(&user).ok_or(Denial::NoUser(user))?.0.insert(role.clone());
                require(role == ROOT || roles.contains_key(&role), Denial::NoRole(role))?;
            }
            Change::RevokeRole { user, role } => {
                let held = &mut users.get_mut(&user).ok_or(Denial::NoUser(user))?.0;
                require(held.remove(&role), Denial::RoleNotGranted)?;
            }
            Change::AddToken { token, unix_time } => {
                require(users.contains_key(&token.user), Denial::NoUser(token.user.clone()))?;
                tokens.retain(|_, it| it.ends_at.is_none_or(|end| unix_time < end));
                let old = tokens.insert(TokenId::of(&token.digest), token);
                let why = "The id of this token is taken: try again.";
                require(old.is_none(), Denial::NotPossible(why.into()))?;
            }
            Change::RevokeToken(id) => _ = tokens.remove(&id).ok_or(Denial::NoSuchToken)?,
            Change::AddRole(name) if roles.contains_key(&name) => Err(Denial::RoleExists(name))?,
            Change::AddRole(name) | Change::EnsureRole(name) => {
                check_name(&name)?;
                roles.entry(name).or_default();
            }
            Change::DeleteRole(name) => {
                require(name != ROOT || !*is_enabled, Denial::LastRoot)?;
                users.values_mut().for_each(|it| _ = it.0.remove(&name));
                roles.remove(&name).ok_or(Denial::NoRole(name))?;
            }
            Change::Grant { role, range, modes, replaces } => {
                let grants = roles.get_mut(&role).ok_or(Denial::NoRole(role))?;
                let old = grants.entry((range.start, range.end)).or_default();
                *old = if replaces { modes } else { *old | modes };
            }
            Change::Revoke { role, range: KeyRange { start, end }, modes } => {
                let grants = roles.get_mut(&role).ok_or(Denial::NoRole(role))?;
                let (bounds, old) =
                    grants.remove_entry(&(start, end)).ok_or(Denial::RangeNotGranted)?;
                let left =
                    Modes { read: old.read && !modes.read, write: old.write && !modes.write };
                grants.extend((left != Modes::default()).then_some((bounds, left)));
            }
            Change::SetQuota { prefix, limit } => {
                let quotas = roles.entry(QUOTAS_ROLE.into()).or_default();
                quotas.retain(|(other, _), _| *other != prefix);
                let is_nested = |it: &&Bytes| it.starts_with(&prefix) || prefix.starts_with(it);
                if let Some(other) = quotas.keys().map(|it| &it.0).find(is_nested) {
                    return Err(Denial::NotPossible(format!(
                        "Quotas cannot be nested, and the prefix \"{}\" has one: remove that first.",
                        other.escape_ascii()
                    )));
                }
                quotas.insert((prefix, limit.to_le_bytes().to_vec().into()), Modes::default());
            }
            Change::RemoveQuota(prefix) => {
                let quotas = roles.get_mut(QUOTAS_ROLE).ok_or(Denial::NoQuota)?;
                quotas.extract_if(.., |it, _| it.0 == prefix).next().ok_or(Denial::NoQuota)?;
                roles.retain(|name, it| name != QUOTAS_ROLE || !it.is_empty());
            }
        }
        Ok(())
    }
}
