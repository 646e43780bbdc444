//! Whose request has made each lease and each saved answer, from level 9 on. An owner is charged for them
//! at the limits that users share. What moves to another cluster has none there.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use super::ordered_map::OrderedMap;
use super::record::Key;
use super::{Store, codec};
use crate::rights::{Access, Principal, Role};

/// From this level on, the store knows owners, and its limits have reserves.
const OWNERS_LEVEL: u32 = 9;

/// Begins the owners in a snapshot. The departed leases, which come next, begin with a count above 0.
const OWNERS_MARK: u8 = 0;

/// A user of the store, or a token of the file.
pub(crate) struct Owner<'a> {
    /// That of a token begins with `file:`. A user that could be taken for one has `user:` before its name.
    pub name: Cow<'a, str>,
    pub access: &'a Access,
}

/// What one owner has of one kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Holding {
    pub owner: Arc<str>,
    pub count: u64,
    pub bytes: u64,
}

/// The owners and sizes of the items of one kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Owners<K: Ord + Clone> {
    by_item: OrderedMap<K, (Arc<str>, u32)>,
    by_owner: OrderedMap<Arc<str>, Holding>,
}

/// [`Owners`] in a snapshot.
type Stored<K> = BTreeMap<Arc<str>, Vec<(K, u32)>>;

impl<'a> Owner<'a> {
    pub fn new(who: &Principal, access: &'a Access) -> Owner<'a> {
        let name = owner_name(&access.name, matches!(who, Principal::Declared(_)));
        Owner { name, access }
    }

    pub fn is_admin(&self) -> bool {
        self.access.role == Role::Admin
    }
}

impl<K: Ord + Clone> Default for Owners<K> {
    fn default() -> Owners<K> {
        Owners { by_item: OrderedMap::default(), by_owner: OrderedMap::default() }
    }
}

impl<K: Ord + Clone> Owners<K> {
    /// The item must have no owner yet.
    pub fn insert(&mut self, item: K, owner: &str, bytes: u64) {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let empty = || Holding { owner: owner.into(), count: 0, bytes: 0 };
        let mut holding = self.by_owner.get(owner).cloned().unwrap_or_else(empty);
        (holding.count, holding.bytes) = (holding.count + 1, holding.bytes + u64::from(bytes));
        self.by_item.insert(item, (Arc::clone(&holding.owner), bytes));
        self.by_owner.insert(Arc::clone(&holding.owner), holding);
    }

    pub fn remove(&mut self, item: &K) {
        let Some((owner, bytes)) = self.by_item.remove(item) else { return };
        let holding = self.by_owner.get_mut(&owner).expect("the owner of an item holds nothing");
        (holding.count, holding.bytes) = (holding.count - 1, holding.bytes - u64::from(bytes));
        if holding.count == 0 {
            self.by_owner.remove(&owner);
        }
    }

    pub fn owner_of(&self, item: &K) -> Option<&str> {
        self.by_item.get(item).map(|(owner, _)| &**owner)
    }

    /// The number and the size of the items of an owner.
    pub fn held_by(&self, owner: &str) -> (u64, u64) {
        self.by_owner.get(owner).map_or((0, 0), |it| (it.count, it.bytes))
    }

    /// The items of these owners. If there are any, it passes those of others too.
    pub fn items_of<'a>(&self, owners: impl Iterator<Item = Cow<'a, str>>) -> Vec<K> {
        let owners = BTreeSet::from_iter(owners.filter(|it| self.held_by(it).0 != 0));
        let count: u64 = owners.iter().map(|it| self.held_by(it).0).sum();
        let items = self.by_item.iter().filter(|(_, (owner, _))| owners.contains(&**owner));
        items.take(count as usize).map(|(item, _)| item.clone()).collect()
    }

    pub fn holdings(&self) -> impl Iterator<Item = &Holding> {
        self.by_owner.iter().map(|(_, holding)| holding)
    }

    /// At least the size in a snapshot, if an item takes at most `item_bytes`.
    pub fn snapshot_bytes(&self, item_bytes: usize) -> u64 {
        ((item_bytes + 5) * self.by_item.len() + 150 * self.by_owner.len()) as u64
    }

    fn to_stored(&self) -> Stored<&K> {
        let mut stored = Stored::new();
        for (item, (owner, bytes)) in self.by_item.iter() {
            stored.entry(Arc::clone(owner)).or_default().push((item, *bytes));
        }
        stored
    }

    fn restore(stored: Stored<K>, exists: impl Fn(&K) -> bool) -> Result<Owners<K>, String> {
        let mut owners = Owners::default();
        for (owner, items) in stored {
            for (item, bytes) in items {
                if !exists(&item) || owners.owner_of(&item).is_some() {
                    return Err("the owners do not fit the leases and answers".to_owned());
                }
                owners.insert(item, &owner, bytes.into());
            }
        }
        Ok(owners)
    }
}

impl Store {
    pub(super) fn knows_owners(&self) -> bool {
        OWNERS_LEVEL <= self.level
    }

    /// Who is charged for a request; `None` for a client without a name.
    pub(crate) fn owner_for<'a>(&'a self, who: &'a Principal) -> Option<Owner<'a>> {
        let access = self.rights().access_of(who).ok()??;
        self.knows_owners().then(|| Owner::new(who, access))
    }

    /// Appends the owners to a snapshot. Nothing if there are none, unless gaps follow: what precedes those can look like the mark.
    pub(super) fn put_owners(&self, out: &mut Vec<u8>) {
        let stored = (self.leases.owners.to_stored(), self.saved_answers.owners.to_stored());
        if !stored.0.is_empty() || !stored.1.is_empty() || !self.gaps().is_empty() {
            out.push(OWNERS_MARK);
            codec::encode(&stored, out);
        }
    }

    /// Reads what `put_owners` has written, and returns the rest.
    pub(super) fn read_owners<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], String> {
        let marked = bytes.strip_prefix(&[OWNERS_MARK]).filter(|_| self.knows_owners());
        let Some(bytes) = marked else { return Ok(bytes) };
        let ((leases, answers), rest): ((Stored<u64>, Stored<Key>), _) =
            codec::decode_start(bytes)?;
        self.leases.owners = Owners::restore(leases, |it| self.leases.get(*it).is_some())?;
        self.saved_answers.owners =
            Owners::restore(answers, |it| self.saved_answers.contains(it.as_bytes()))?;
        Ok(rest)
    }
}

/// The name under which a user, or a token of the file, owns.
pub fn owner_name(name: &str, is_from_file: bool) -> Cow<'_, str> {
    match is_from_file {
        true => format!("file:{name}").into(),
        false if is_marked(name) => format!("user:{name}").into(),
        false => name.into(),
    }
}

fn is_marked(name: &str) -> bool {
    name.trim_start_matches("user:").starts_with("file:")
}

/// The user that the name of an [`Owner`] stands for; `None` for a token.
pub(crate) fn user_of(owner: &str) -> Option<&str> {
    if is_marked(owner) { owner.strip_prefix("user:") } else { Some(owner) }
}

/// Who has asked this cluster for a lease.
pub fn owner_of_lease(store: &Store, id: u64) -> Option<String> {
    store.leases.owners.owner_of(&store.leases.number_of(id)?).map(str::to_owned)
}

/// The ids of the leases of an owner that are greater than `after`, in order. Passes those of others too.
pub fn leases_of<'a>(store: &'a Store, owner: &'a str, after: u64) -> impl Iterator<Item = u64> {
    let all = store.leases.number_by_id.range(Bound::Excluded(&after));
    all.filter(move |(_, it)| store.leases.owners.owner_of(it) == Some(owner)).map(|(id, _)| *id)
}

/// How many leases each owner has, the most first.
pub fn lease_counts(store: &Store) -> Vec<(Arc<str>, u64)> {
    let holdings = store.leases.owners.holdings();
    let mut counts = Vec::from_iter(holdings.map(|it| (Arc::clone(&it.owner), it.count)));
    counts.sort_by_key(|it| std::cmp::Reverse(it.1));
    counts
}
