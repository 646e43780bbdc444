//! Where a call is checked against the rights.
//!
//! - A token of the file is checked by the node that has the file, before anything is sent.
//! - A read is checked on the state that it reads, after its barrier. So a stale read goes by its node's copy.
//! - A write is checked when it is applied. The leader checks it before, to keep it out of the log, but may
//!   not have applied a grant yet. So it refuses only after a barrier.
//! - The shard map of a client passes a barrier on each node. Below level 8, only the leader checks it, and a node
//!   that lags might forward it without its user.

use std::borrow::Cow;

use raft_core::types::Time;

use super::admission::Admission;
use super::{Call, RETRY_PAUSE, Stage, Step};
use crate::request::{Outcome, Request};
use crate::rights::{Principal, Refusal, RightsCommand};
use crate::store::Store;
use crate::store::shared::SharedStore;

/// Sets who has sent the request of a new call.
pub fn with_user(call: Call, user: Principal) -> Call {
    Call { user, ..call }
}

/// What to send for [`Step::Forward`] and [`Step::ForwardToCluster`].
pub fn request_to_forward<'a>(call: &'a Call, store: &SharedStore) -> Cow<'a, Request> {
    call.user.enclose(&call.request, store)
}

/// What to send for the probe of a call, which reads no key of its client.
pub fn probe_to_forward<'a>(
    call: &Call,
    probe: &'a Request,
    store: &SharedStore,
) -> Cow<'a, Request> {
    match call.user {
        Principal::Anonymous => Cow::Borrowed(probe),
        _ => Principal::Trusted.enclose(probe, store),
    }
}

impl Admission<'_> {
    /// What a node refuses at once.
    pub(super) fn check_new_call(&self, Call { user, request, .. }: &Call) -> Result<(), Refusal> {
        if let Principal::Declared(access) = user {
            access.check_request(request)?;
        }
        if user.is_limited_revoker(request) && !self.store.carries_users() {
            let why = "A token with prefixes can revoke a lease only once all clusters are at level 7; see \
                       kv upgrade status. Delete your keys and let the lease expire.";
            return Err(Refusal::Forbidden(why.to_owned()));
        }
        Ok(())
    }

    /// The step that takes the place of one that serves or forwards the request.
    pub(super) fn check_rights(&self, call: &mut Call, now: Time, step: Step) -> Step {
        let is_served_here = match step {
            Step::Read | Step::Propose(_) => true,
            Step::Forward { .. } | Step::ForwardToCluster { .. } => false,
            _ => return step,
        };
        let is_map = matches!(call.request, Request::SetMap { .. });
        if is_map && call.user != Principal::Trusted && !call.has_caught_up {
            call.stage = Stage::AtBarrier;
            return Step::ReadBarrier;
        }
        let verdict = check_level(&call.request, self.store).and_then(|()| match is_served_here {
            true => self.store.with_store(|store| self.judge(call, store)),
            false => Ok(false),
        });
        match (verdict, step) {
            (Ok(true), Step::Propose(command)) => {
                Step::Propose(call.user.guard_for(&call.request, &[&command]))
            }
            (Ok(_), step) => step,
            (Err(Refusal::Awaited), _) => call.wait(now, RETRY_PAUSE, Refusal::Awaited.into()),
            (Err(_), _) if call.request.is_write() && !call.has_caught_up => {
                call.stage = Stage::AtBarrier;
                Step::ReadBarrier
            }
            (Err(refusal), _) => call.fail(refusal.into(), Outcome::NotApplied),
        }
    }

    /// Whether the command needs a guard.
    fn judge(&self, call: &Call, store: &Store) -> Result<bool, Refusal> {
        let Call { user, request, .. } = call;
        match request {
            _ if request.is_between_nodes() => Ok(false),
            _ if store.rights().is_behind(user) => Err(Refusal::Awaited),
            _ if !request.is_write() => Ok(false),
            Request::SetMap { .. } => {
                call.check_user(store).map(|()| *user != Principal::Trusted && store.knows_rights())
            }
            _ => call
                .check_user(store)
                .map(|()| store.rights().is_enabled || user.is_limited_revoker(request)),
        }
    }
}

impl Call {
    /// Decides the request by the rights in `store`.
    pub(super) fn check_user(&self, store: &Store) -> Result<(), Refusal> {
        match self.user {
            Principal::Anonymous | Principal::User(_) => {
                store.check_request(&self.user, &self.request)
            }
            Principal::Trusted | Principal::Declared(_) => Ok(()),
        }
    }
}

/// An older program would stop at a command about rights, and could not tell a client why it refuses one.
fn check_level(request: &Request, store: &SharedStore) -> Result<(), Refusal> {
    let Request::Transaction { command, only_reads: false, .. } = request else { return Ok(()) };
    let is_known =
        if request.is_between_nodes() { Store::knows_rights } else { Store::carries_users };
    if !RightsCommand::is_kind_of(command) || store.with_store(is_known) {
        return Ok(());
    }
    let why =
        "Rights need all clusters at level 7: run kv upgrade finish on each, and wait a moment.";
    Err(Refusal::NotPossible(why.to_owned()))
}
