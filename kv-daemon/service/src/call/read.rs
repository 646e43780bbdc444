//! Reads the answer to a call from the store of its node.

use kv_api::failure::{Failure, Reason};
use kv_api::keys::{LIST_ITEMS_MAX, ListResult};
use raft_core::types::Time;

use super::moved_leases::key_of_departed_lease;
use super::{Call, answer_of};
use crate::request::{Answer, LeaseAction, Request};
use crate::store::command::Reply;
use crate::store::shared::SharedStore;
use crate::store::{Compacted, Store};

/// The failure of a request that was carried out, but whose values could not be loaded.
pub fn failure_of_loading(request: &Request, failure: Failure) -> Failure {
    if request.is_write() { failure.after_write() } else { failure }
}

impl Call {
    /// Reads the answer from the store of this node, after `Step::Read`. Returns `None` if the
    /// key belongs to another cluster. The driver must then pass `Input::WrongCluster` to `step`.
    pub fn read(&self, now: Time, store: &SharedStore) -> Option<Result<Answer, Failure>> {
        let result = store.unless_vacated(|store| self.read_store(now, store));
        result.unwrap_or_else(|| Some(Err(Reason::Restoring.into())))
    }

    /// Checks the user on the very state that it reads.
    fn read_store(&self, now: Time, shared: &SharedStore) -> Option<Result<Answer, Failure>> {
        let refusal = |store: &Store| {
            let refusal = self.check_user(store).err()?;
            Some(Err(Reason::from(refusal).into()))
        };
        match &self.request {
            Request::Get { key, revision: None, .. } => shared.with_store(|store| {
                refusal(store).or_else(|| {
                    Some(Ok(Answer::Got {
                        record: store.get(key).ok()?,
                        revision: store.revision(),
                    }))
                })
            }),
            Request::Lease {
                action: action @ (LeaseAction::Renew { id, .. } | LeaseAction::Show { id }),
                key,
                ..
            } => {
                let owns_key = || match key {
                    Some(key) => shared.get(key).is_ok(),
                    None => key_of_departed_lease(action, shared).is_none(),
                };
                let should_renew = matches!(action, LeaseAction::Renew { .. });
                // The lease might move to another cluster while it is read, so ownership is checked
                // afterwards too.
                let answer = owns_key().then(|| self.read_lease(*id, should_renew, now, shared))?;
                owns_key().then_some(answer.map_err(Failure::from))
            }
            // The others take too long for the lock.
            _ => {
                let store = shared.view();
                refusal(&store).or_else(|| self.read_copy(store))
            }
        }
    }

    fn read_copy(&self, store: Store) -> Option<Result<Answer, Failure>> {
        if let Request::Get { key, .. } | Request::Lease { key: Some(key), .. } = &self.request {
            // This only checks that this cluster owns the key.
            store.get(key).ok()?;
        }
        Some(match &self.request {
            Request::Lease { action: LeaseAction::List { after }, .. } => {
                Ok(Answer::Leases(store.lease_ids(*after, LIST_ITEMS_MAX as usize)))
            }
            Request::Shard(request) => {
                request.read(&store).map(Answer::Shard).map_err(Failure::from)
            }
            Request::List { query, revision: None, .. } => Ok(listed(&store, store.list(query))),
            Request::Get { revision: Some(revision), .. }
            | Request::List { revision: Some(revision), .. } => {
                self.read_at_revision(&store, *revision).map_err(Failure::from)
            }
            Request::Rights(command) => Ok(Answer::Transaction(store.report_rights(command))),
            Request::Transaction { command, .. } => match store.read_transaction(command) {
                Ok(Reply::WrongCluster(_)) => return None,
                Ok(reply) => answer_of(&self.request, reply).map_err(Failure::from),
                Err(reason) => Err(Failure::from(reason)),
            },
            _ => unreachable!("a write is never answered from the store"),
        })
    }

    /// Only for the leader, which knows how much time a lease has left; see [`crate::upkeep`].
    fn read_lease(
        &self,
        id: u64,
        should_renew: bool,
        now: Time,
        store: &SharedStore,
    ) -> Result<Answer, Reason> {
        let mut timers = store.leader_timers();
        timers.begin_term(self.barrier_term);
        store.with_store(|store| {
            self.check_user(store)?;
            if let Request::Lease { action: LeaseAction::Renew { with_keys: false, .. }, .. } =
                self.request
            {
                let info = timers.show_or_renew_without_keys(store, id, now, should_renew);
                return info.map(Answer::Lease).ok_or(Reason::NoLease { id });
            }
            let info = timers.show_or_renew_lease(store, id, now, should_renew);
            let mut info = info.ok_or(Reason::NoLease { id })?;
            if let Some(access) = store.rights().access_of(&self.user)? {
                store.hide_keys_of_lease(access, &mut info);
            }
            Ok(Answer::Lease(info))
        })
    }

    /// The answer from the state at an older revision.
    fn read_at_revision(&self, store: &Store, revision: u64) -> Result<Answer, Reason> {
        if store.revision() < revision {
            return Err(Reason::FutureRevision { current: store.revision() });
        }
        let answer = match &self.request {
            Request::Get { key, .. } => {
                store.get_at(key, revision).map(|record| Answer::Got { record, revision })
            }
            Request::List { query, .. } => {
                store.list_at(query, revision).map(|page| listed(store, page))
            }
            _ => unreachable!("only a get or a list has a revision"),
        };
        answer
            .map_err(|Compacted { oldest_revision }| Reason::Compacted { oldest: oldest_revision })
    }
}

fn listed(store: &Store, page: ListResult) -> Answer {
    let slots_digest = store.ownership().map_or(0, |it| it.slots_digest());
    Answer::Listed(ListResult { slots_digest, ..page })
}
