//! Reads that are no [`Request`]: folders, streams, sizes, history, backups and watches.
//!
//! Only a [`Viewer`] opens them. It checks its node and its user on the very state that it hands out, and what
//! it hands out reads no key beyond that check. How fresh the state is depends on a [`barrier`] before.

use std::sync::Arc;

use bytes::Bytes;
use carp::Ownership;
use kv_api::failure::{Denial, Failure, Reason};
use kv_api::json::history::UndoScope;
use kv_api::json::keys::FolderPage;
use kv_api::json::rights::Modes;
use kv_api::key_range::KeyRange;
use kv_api::keys::{EventId, ListQuery, ListResult, ReadLevel, Record};
use kv_api::transaction::Query;

use super::prefix_quota::check_ahead;
use super::readiness::{Purpose, Readiness};
use crate::quota::Meter;
use crate::request::Request;
use crate::rights::{Access, Principal, Role};
use crate::store::Store;
use crate::store::folders::size_of_range;
use crate::store::owners::{Owner, leases_of};
use crate::store::pins::{Pinned, Pins};
use crate::store::prefix_usage::PrefixQuota;
use crate::store::revisions::{Summary, summarize};
use crate::store::shared::SharedStore;
use crate::store::undo::UndoPlan;

/// A user at a node.
#[derive(Clone, Debug, Default)]
pub struct Viewer {
    /// What the node knows.
    pub readiness: Readiness,
    /// Who asks.
    pub user: Principal,
}

/// The keys of a range at one moment. Every read is cut to that range.
#[derive(Clone)]
pub struct View {
    store: Store,
    range: KeyRange,
}

/// The recent changes of those keys in a range that a user may read.
pub struct Changes {
    view: View,
    access: Option<Arc<Access>>,
}

/// The leases that one owner has asked this cluster for.
pub struct LeasesOfOwner {
    store: Store,
    owner: String,
}

/// The keys of a revision that a user cannot take back.
#[derive(Default)]
pub struct Withheld {
    /// Those that it may only read.
    pub denied: Vec<Bytes>,
    /// Whether there are any that it may not read. Their number is not its business.
    pub has_hidden: bool,
}

/// A very cheap read, which a node sends to itself without a relay. Once it is answered, the node's store has
/// the writes and the rights that `level` requires.
pub fn barrier(level: ReadLevel) -> Request {
    let query = ListQuery { range: KeyRange::of_key(b"\0"), limit: 1, ..ListQuery::default() };
    Request::List { query, revision: None, level }
}

impl Viewer {
    /// The keys of a range, all of which the user has to be allowed to read.
    pub fn view(&self, store: &SharedStore, range: KeyRange) -> Result<View, Reason> {
        let store = copy_of(store)?;
        self.check_range(&store, &range, Modes::READ)?;
        Ok(View { store, range })
    }

    /// The changes in a range. A user that names no keys gets those that it may read.
    pub fn changes(&self, store: &SharedStore, range: KeyRange) -> Result<Changes, Reason> {
        let store = copy_of(store)?;
        if range != KeyRange::default() {
            self.check_range(&store, &range, Modes::READ)?;
        }
        Ok(Changes { access: self.access(&store)?.cloned(), view: View { store, range } })
    }

    /// The whole store with its rights, which is only for `root`.
    pub fn whole(&self, store: &SharedStore) -> Result<Store, Reason> {
        let store = copy_of(store)?;
        self.access(&store)?.map_or(Ok(()), |it| it.check_role(Role::Admin))?;
        Ok(store)
    }

    /// The leases of an owner, which are for that owner and for `root`.
    pub fn leases(&self, store: &SharedStore, owner: String) -> Result<LeasesOfOwner, Reason> {
        let store = copy_of(store)?;
        if let Some(access) = self.access(&store)?.filter(|it| it.role != Role::Admin) {
            let own = Owner::new(&self.user, access).name;
            if own != owner {
                let why = format!("This client may list only the leases of the user {own:?}.");
                return Err(Denial::Forbidden(why).into());
            }
        }
        Ok(LeasesOfOwner { store, owner })
    }

    /// Those keys of a lease that the user may read; `None` if this cluster has no such lease.
    pub fn keys_of_lease(
        &self,
        store: &SharedStore,
        id: u64,
    ) -> Result<Option<Vec<Bytes>>, Reason> {
        let store = copy_of(store)?;
        let access = self.access(&store)?;
        Ok(store.leases.number_of(id).map(|number| {
            let keys = store.leases.keys(number).map(|it| it.to_bytes());
            keys.filter(|key| access.is_none_or(|it| it.allows(key, Modes::READ))).collect()
        }))
    }

    /// The quotas that cover any key with this prefix, and whose keys the user may all read.
    pub fn prefix_quotas(
        &self,
        store: &SharedStore,
        prefix: &[u8],
    ) -> Result<Vec<PrefixQuota>, Reason> {
        let store = copy_of(store)?;
        let access = self.access(&store)?;
        let may_read = |range| access.is_none_or(|it| it.check_range(&range, Modes::READ).is_ok());
        Ok(store
            .prefix_quotas(prefix)
            .filter(|it| may_read(KeyRange::with_prefix(&it.prefix)))
            .collect())
    }

    /// Why the quota of a prefix has no room for an allowed write, once its empty value has this length.
    pub fn lack_of_room(
        &self,
        store: &SharedStore,
        request: &Request,
        length: u64,
    ) -> Option<Reason> {
        store.with_store(|store| {
            let refusal = check_ahead(store, request, length as usize).err()?;
            let is_allowed =
                self.access(store).ok()?.is_none_or(|it| it.check_request(request).is_ok());
            is_allowed.then(|| refusal.into())
        })
    }

    /// Whether the user may do this now.
    pub fn check(&self, store: &SharedStore, range: &KeyRange, modes: Modes) -> Result<(), Reason> {
        store.with_store(|it| self.check_range(it, range, modes))
    }

    fn check_range(&self, store: &Store, range: &KeyRange, modes: Modes) -> Result<(), Reason> {
        Ok(self.access(store)?.map_or(Ok(()), |it| it.check_range(range, modes))?)
    }

    fn access<'a>(&'a self, store: &'a Store) -> Result<Option<&'a Arc<Access>>, Reason> {
        self.readiness.verdict(Some(store), Purpose::Keys)?;
        Ok(store.rights().access_of(&self.user)?)
    }
}

impl View {
    /// See [`Store::revision`].
    pub fn revision(&self) -> u64 {
        self.store.revision()
    }

    /// See [`Store::key_overhead`].
    pub fn key_overhead(&self) -> u64 {
        self.store.key_overhead()
    }

    /// See [`Store::ownership`].
    pub fn ownership(&self) -> Option<&Arc<Ownership>> {
        self.store.ownership()
    }

    /// See [`Store::list`].
    pub fn list(&self, query: &ListQuery) -> ListResult {
        self.store.list(&ListQuery { range: self.cut(&query.range), ..query.clone() })
    }

    /// See [`Store::list_folder`].
    pub fn list_folder(&self, query: &ListQuery, separator: u8) -> FolderPage {
        self.store
            .list_folder(&ListQuery { range: self.cut(&query.range), ..query.clone() }, separator)
    }

    /// The time to live of a key, or of its lease.
    pub fn present_ttl_ms(&self, key: &[u8]) -> Option<u64> {
        self.store.lease_of(key).map(|(_, ttl_ms)| ttl_ms).filter(|_| self.range.contains(key))
    }

    /// See [`Store::ttl_ms_of`].
    pub fn ttl_ms_of(&self, key: &[u8], record: &Record, next: EventId) -> Option<u64> {
        self.store.ttl_ms_of(key, record, next).filter(|_| self.range.contains(key))
    }

    /// The time to live of each item of a page, whose revision this view has reached.
    /// Fails if the view cannot know, because a key has left or the history has been compacted since.
    pub fn ttls_of(&self, page: &ListResult) -> Result<Vec<Option<u64>>, Reason> {
        let (next, oldest) =
            (EventId { revision: page.revision + 1, number: 0 }, self.store.oldest_revision());
        if next.revision < oldest {
            return Err(Reason::Compacted { oldest });
        }
        let ttl_of = |(key, record): &(Bytes, Record)| match self.ownership() {
            Some(ownership) if !ownership.serves(key) => Err(Reason::Moving),
            _ => Ok(self.ttl_ms_of(key, record, next)),
        };
        page.items.iter().map(ttl_of).collect()
    }

    /// The number of keys in a range, and the size of these keys and their values. The first call visits all
    /// keys of the store.
    pub fn size_of(&self, range: &KeyRange) -> (u64, u64) {
        size_of_range(&self.store, &self.cut(range))
    }

    /// Whether a query is certain to take at most about a millisecond.
    pub fn is_quick(&self, query: &Query) -> bool {
        self.store.is_quick(query)
    }

    /// Runs a query without the size limits of a transaction. Waits for the disk if it sorts by value.
    pub fn query(&self, query: Query) -> Result<ListResult, Failure> {
        let query = Query { range: self.cut(&query.range), ..query };
        let listed = self.store.read_query(&query, usize::MAX).map_err(Failure::from)?;
        Ok(listed.map_err(Reason::from)?)
    }

    /// The same keys, without what only reads at earlier revisions need.
    pub fn without_history(self) -> View {
        View { store: self.store.without_history(), ..self }
    }

    /// See [`Pins::view`].
    pub fn pin<T: Send + 'static>(
        self,
        pins: &Arc<Pins>,
        hold: impl FnOnce(View) -> T,
    ) -> Pinned<T> {
        pins.view(self.store, |store| hold(View { store, range: self.range }))
    }

    fn cut(&self, range: &KeyRange) -> KeyRange {
        range.clone().intersection(self.range.clone())
    }
}

impl LeasesOfOwner {
    /// The ids that are greater than `after`, in order.
    pub fn ids_after(&self, after: u64) -> impl Iterator<Item = u64> {
        leases_of(&self.store, &self.owner, after)
    }
}

impl Changes {
    /// See [`Store::ownership`].
    pub fn ownership(&self) -> Option<&Arc<Ownership>> {
        self.view.ownership()
    }

    /// See [`Store::oldest_revision`].
    pub fn oldest_revision(&self) -> u64 {
        self.view.store.oldest_revision()
    }

    /// The last revision at which keys of the range may have come from another cluster, or gone there.
    pub fn moved_at(&self) -> Option<u64> {
        let revision = self.view.store.last_move_revision_in(&self.view.range);
        (self.oldest_revision().max(1) <= revision).then_some(revision)
    }

    /// Whether the range has keys that the user may not read.
    pub fn is_limited(&self) -> bool {
        self.access
            .as_ref()
            .is_some_and(|it| it.check_range(&self.view.range, Modes::READ).is_err())
    }

    /// Up to `limit` revisions below `before`, the newest first, and the `before` of the next page.
    pub fn summarize(&self, before: Option<u64>, limit: usize) -> (Vec<Summary>, Option<u64>) {
        let is_selected =
            |key: &[u8]| self.view.range.contains(key) && self.allows(key, Modes::READ);
        summarize(&self.view.store, is_selected, before, limit)
    }

    /// Plans to take back what revisions have done to the keys that the user may read and write.
    pub fn plan_undo(&self, scope: &UndoScope) -> Result<(UndoPlan, Withheld), Reason> {
        let mut withheld = Withheld::default();
        let mut plan = UndoPlan::new(&self.view.store, scope, &self.view.range, |key| {
            match (self.allows(key, Modes::READ), self.allows(key, Modes::WRITE)) {
                (false, _) => withheld.has_hidden = true,
                (true, false) => withheld.denied.push(Bytes::copy_from_slice(key)),
                (true, true) => return true,
            }
            false
        })?;
        if let Some(access) = &self.access {
            plan.leave_denied_leases(&self.view.store, access);
        }
        Ok((plan, withheld))
    }

    /// See [`UndoPlan::make_room`].
    pub fn make_room(&self, plan: &mut UndoPlan, who: &Principal, quota: &Meter, bytes_max: u64) {
        plan.make_room(&self.view.store, who, quota, bytes_max);
    }

    /// See [`UndoPlan::first_refusal`].
    pub fn first_refusal(
        &self,
        plan: &UndoPlan,
        who: &Principal,
        quota: &Meter,
        value_bytes_max: u64,
    ) -> Option<(usize, Reason)> {
        plan.first_refusal(&self.view.store, who, quota, value_bytes_max)
    }

    /// Counts `held`, which has old values of these changes, among the readers in `pins`.
    pub fn pin<T: Send + 'static>(self, pins: &Arc<Pins>, held: T) -> Pinned<T> {
        self.view.pin(pins, |_| held)
    }

    fn allows(&self, key: &[u8], modes: Modes) -> bool {
        self.access.as_ref().is_none_or(|it| it.allows(key, modes))
    }
}

fn copy_of(store: &SharedStore) -> Result<Store, Reason> {
    store.unless_vacated(SharedStore::view).ok_or(Reason::Restoring)
}
