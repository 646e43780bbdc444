//! Requests about a lease that has left this cluster with its keys.
//!
//! - A request that names no key gets the one that leads to the lease.
//! - The id of the lease is not granted again while the lease lives, or its holder would renew the new
//!   one. Only the present owner knows that, so the leader looks the id up before it proposes a grant.

use std::mem;

use bytes::Bytes;
use kv_api::failure::{Failure, Outcome, Reason};
use raft_core::proposals::Outcome::Applied;
use raft_core::types::{Term, Time};

use super::{Call, Input, Intent, LocalView, Preparation, Step};
use crate::request::{LeaseAction, Request};
use crate::store::Store;
use crate::store::command::Reply;
use crate::store::shared::SharedStore;

/// The result of a lookup counts only while the leader's term and the cluster's slots stay the same.
pub(super) type Validity = (Option<Term>, u64);

/// The key by which a request without one finds its lease in another cluster.
pub(super) fn key_of_departed_lease(action: &LeaseAction, store: &SharedStore) -> Option<Bytes> {
    let (LeaseAction::Renew { id, .. } | LeaseAction::Show { id } | LeaseAction::Revoke { id }) =
        action
    else {
        return None;
    };
    store.with_store(|store| store.key_of_departed_lease(*id))
}

/// Like `Call::advance`, with these rules.
pub(super) fn advance(
    call: &mut Call,
    (now, view, input): (Time, &LocalView<'_>, Input),
    store: &SharedStore,
) -> Intent {
    let Request::Lease { action, key, .. } = &mut call.request else {
        return call.advance(now, view, input);
    };
    if key.is_none()
        && let Input::WrongCluster | Input::Proposed(Applied { reply: Reply::WrongCluster(_), .. }) =
            input
    {
        *key = key_of_departed_lease(action, store);
        // The client could not make sense of a redirect for a key that it has not named.
        call.client_epoch = None;
    }
    let is_lookup = matches!(call.preparation.as_deref(), Some(Preparation::LookingUpId(..)));
    let result = match call.advance(now, view, input) {
        Intent::Other(Step::Answer(result)) if is_lookup => result,
        Intent::Read if is_lookup => match call.read(now, store) {
            Some(result) => result,
            None => return advance(call, (now, view, Input::WrongCluster), store),
        },
        intent => return unless_id_is_used(call, intent, (now, view), store),
    };
    let Some(Preparation::LookingUpId(grant, begun_in)) = call.preparation.take().map(|it| *it)
    else {
        unreachable!("the call is a lookup")
    };
    *call = *grant;
    match (result, unknown_id(call, store)) {
        _ if begun_in != validity(view, store) => {}
        (Ok(_), Some(id)) => return call.fail(Reason::LeaseExists { id }, Outcome::NotApplied),
        (Ok(_) | Err(Failure { reason: Reason::NoLease { .. }, .. }), _) => {
            call.preparation = Some(Box::new(Preparation::IdIsFree(begun_in)));
        }
        (Err(failure), _) => return call.fail(failure.reason, Outcome::NotApplied),
    }
    let intent = call.attempt(now, view);
    unless_id_is_used(call, intent, (now, view), store)
}

/// Turns the proposal of a grant into a lookup of its id, if that is due.
fn unless_id_is_used(
    call: &mut Call,
    intent: Intent,
    (now, view): (Time, &LocalView<'_>),
    store: &SharedStore,
) -> Intent {
    let is_proposal = matches!(intent, Intent::Propose) && view.ownership.is_some();
    let Some(id) = is_proposal.then(|| unknown_id(call, store)).flatten() else { return intent };
    let valid_in = validity(view, store);
    if matches!(call.preparation.take().as_deref(), Some(Preparation::IdIsFree(it)) if *it == valid_in)
    {
        return intent;
    }
    let show =
        Request::Lease { action: LeaseAction::Show { id }, key: None, idempotency_key: None };
    let lookup = Call { user: call.user.clone(), ..Call::new(show, call.deadline, 0, call.limits) };
    let grant = Box::new(mem::replace(call, lookup));
    call.preparation = Some(Box::new(Preparation::LookingUpId(grant, valid_in)));
    advance(call, (now, view, Input::Begin), store)
}

/// The id that a client has chosen for a new lease, unless the store has the answer for a retry.
fn unknown_id(call: &Call, store: &SharedStore) -> Option<u64> {
    let Request::Lease { action: LeaseAction::Grant { id: id @ 1.., .. }, idempotency_key, .. } =
        &call.request
    else {
        return None;
    };
    idempotency_key.as_ref().is_none_or(|key| !store.has_answer(key)).then_some(*id)
}

fn validity(view: &LocalView<'_>, store: &SharedStore) -> Validity {
    (view.leader_term, store.with_store(Store::slots_version))
}
