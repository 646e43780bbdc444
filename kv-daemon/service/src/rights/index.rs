//! What a change has to know about all users, roles and tokens, so that it need not visit them.
//!
//! An index describes some [`Tables`], and is brought to others by their differences. It is stored nowhere: the
//! first index of decoded rights follows from that of empty tables.

use std::sync::Arc;

use super::{Grants, Map, Name, ROOT, Set, Tables, Token, TokenId, User};
use crate::store::codec::encoded_length;

#[derive(Clone, Default)]
pub(super) struct Index {
    /// What the other fields describe.
    tables: Tables,
    /// The encoded size of the entries of the three tables.
    pub entry_bytes: usize,
    /// Those of a role count once more for each user that has it.
    pub grant_count: usize,
    pub users_by_role: Groups<Name>,
    pub tokens_by_user: Groups<TokenId>,
    /// Without those that have no end.
    pub tokens_by_end: Set<(u64, TokenId)>,
    /// The tokens of users with the role `root`. One without an end has `u64::MAX`.
    pub root_tokens_by_end: Set<(u64, TokenId)>,
    /// How many users with the role `root` have a password.
    pub root_password_count: usize,
}

/// Sets by their names. None is empty.
#[derive(Clone)]
pub(super) struct Groups<T>(Map<Name, Set<T>>);

impl Index {
    /// From now on describes `new`. Each step combines its table with the new state of those before it, and the
    /// old state of those after it.
    pub fn follow(&mut self, new: &Tables) -> &Index {
        let old = std::mem::replace(&mut self.tables, new.clone());
        for (name, before, after) in new.roles.differences(&old.roles, Map::is_clone_of) {
            self.follow_role(name, before, after);
        }
        for (id, before, after) in new.tokens.differences(&old.tokens, Arc::ptr_eq) {
            for (token, is_added) in sides(before, after) {
                self.count_token(*id, token, is_added);
                if old.users.get(&*token.user).is_some_and(|it| it.is_root()) {
                    self.root_tokens_by_end.set(end_of(*id, token), is_added);
                }
            }
        }
        for (name, before, after) in new.users.differences(&old.users, Arc::ptr_eq) {
            self.follow_user(name, before, after);
        }
        self
    }

    fn follow_role(&mut self, name: &Name, before: Option<&Grants>, after: Option<&Grants>) {
        let copy_count = 1 + self.users_by_role.len_of(name);
        for (grants, is_added) in sides(before, after) {
            adjust(&mut self.entry_bytes, encoded_length(&(name, grants.len())), is_added);
            adjust(&mut self.grant_count, copy_count * grants.len(), is_added);
        }
        let none = Grants::default();
        let grants = after.unwrap_or(&none).differences(before.unwrap_or(&none), PartialEq::eq);
        for (bounds, before, after) in grants {
            for (modes, is_added) in sides(before, after) {
                adjust(&mut self.entry_bytes, encoded_length(&(bounds, modes)), is_added);
            }
        }
    }

    fn count_token(&mut self, id: TokenId, token: &Token, is_added: bool) {
        adjust(&mut self.entry_bytes, encoded_length(&(id, token)), is_added);
        self.tokens_by_user.set(&token.user, id, is_added);
        if let Some(end) = token.ends_at {
            self.tokens_by_end.set((end, id), is_added);
        }
    }

    fn follow_user(&mut self, name: &Name, before: Option<&Arc<User>>, after: Option<&Arc<User>>) {
        for (user, is_added) in sides(before, after) {
            let head = (name, user.roles.len(), &user.password_hash);
            adjust(&mut self.entry_bytes, encoded_length(&head), is_added);
            let has_root_password = user.password_hash.is_some() && user.is_root();
            adjust(&mut self.root_password_count, has_root_password.into(), is_added);
        }
        let none = Set::default();
        let [before, after] = [before, after].map(|it| it.map_or(&none, |user| &user.roles));
        for (role, _, held) in after.differences(before, PartialEq::eq) {
            let is_added = held.is_some();
            let grant_count = self.tables.roles.get(role).map_or(0, Map::len);
            adjust(&mut self.entry_bytes, encoded_length(role), is_added);
            adjust(&mut self.grant_count, grant_count, is_added);
            self.users_by_role.set(role, name.clone(), is_added);
            if &**role == ROOT {
                for id in self.tokens_by_user.members_of(name) {
                    let token = self.tables.tokens.get(id).expect("an indexed token exists");
                    self.root_tokens_by_end.set(end_of(*id, token), is_added);
                }
            }
        }
    }
}

impl<T: Ord + Clone> Groups<T> {
    pub fn members_of<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.0.get(name).into_iter().flat_map(Map::keys)
    }

    pub fn len_of(&self, name: &str) -> usize {
        self.0.get(name).map_or(0, Map::len)
    }

    fn set(&mut self, name: &str, member: T, is_in: bool) {
        let mut members = self.0.get(name).cloned().unwrap_or_default();
        members.set(member, is_in);
        match members.len() {
            0 => self.0.remove(name),
            _ => self.0.insert(name.into(), members),
        };
    }
}

impl<T> Default for Groups<T> {
    fn default() -> Groups<T> {
        Groups(Map::default())
    }
}

impl<T: Ord + Clone> Set<T> {
    fn set(&mut self, member: T, is_in: bool) {
        if is_in {
            self.insert(member, ())
        } else {
            self.remove(&member)
        };
    }
}

/// The value that goes, and then the one that comes, each with whether it is added.
fn sides<T>(before: Option<T>, after: Option<T>) -> impl Iterator<Item = (T, bool)> {
    before.map(|it| (it, false)).into_iter().chain(after.map(|it| (it, true)))
}

fn adjust(sum: &mut usize, part: usize, is_added: bool) {
    *sum = if is_added { *sum + part } else { *sum - part };
}

fn end_of(id: TokenId, token: &Token) -> (u64, TokenId) {
    (token.ends_at.unwrap_or(u64::MAX), id)
}
