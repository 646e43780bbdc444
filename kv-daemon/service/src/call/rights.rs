//! Where a call is checked against the rights.
//!
//! - A token of the file is checked by the node that has the file, before anything is sent.
//! - A read is checked on the state that it reads, after its barrier. So a stale read goes by its node's copy.
//! - A write is checked when it is applied. The leader checks it before, to keep it out of the log, but may
//!   not have applied a grant yet. So it refuses only after a barrier.
//! - The shard map of a client passes a barrier on each node. A node that lags might forward it without its user.

use kv_api::failure::Denial;

use super::Call;
use super::admission::{Admission, Checked, Halt};
use crate::request::{LeaseAction, Request};
use crate::rights::{Access, Envelope, Principal, RightsCommand};
use crate::store::Store;
use crate::store::level::LOCKOUT_LEVEL;
use crate::store::shared::SharedStore;

/// Sets who has sent the request of a new call.
pub fn with_user(call: Call, user: Principal) -> Call {
    Call { user, ..call }
}

/// Who has sent the request of a call.
pub fn user_of(call: &Call) -> &Principal {
    &call.user
}

/// What to send for `Step::Forward` and `Step::ForwardToCluster`.
pub fn request_to_forward(call: &Call, store: &SharedStore) -> Envelope {
    call.user.enclose(&call.request, store)
}

/// What to send for the probe of a call, which reads no key of its client.
pub fn probe_to_forward(call: &Call, probe: &Request, store: &SharedStore) -> Envelope {
    match call.user {
        Principal::Anonymous => probe.into(),
        _ => Principal::Trusted.enclose(probe, store),
    }
}

impl Admission<'_> {
    pub(super) fn check_token_of_file(&self, Call { user, request, .. }: &Call) -> Checked {
        if let Principal::Declared(access) = user {
            access.check_request(request).map_err(|it| Halt::Refuse(it.into()))?;
        }
        if user.is_limited_revoker(request) && !self.store.carries_users() {
            let why = "A token with prefixes can revoke a lease only once all clusters have answered each other; \
                       see kv carp check. Delete your keys and let the lease expire.";
            return Err(Halt::Refuse(Denial::Forbidden(why.to_owned()).into()));
        }
        Ok(())
    }

    /// Checks a change of the rights or of the shard map on each node that it passes. The node catches up before a
    /// user's change of the map, so that it judges that by the current rights.
    pub(super) fn check_administration(&self, call: &Call) -> Checked {
        match &call.request {
            Request::SetMap { .. } if call.user != Principal::Trusted && !call.has_caught_up => {
                Err(Halt::CatchUp)
            }
            Request::Rights(command) if call.request.is_write() => {
                let check = |it: &Store| command.check_quotas(it.rights());
                self.store.with_store(check).map_err(|it| call.refuse_write(it))?;
                if call.request.is_between_nodes() || self.store.carries_users() {
                    return Ok(());
                }
                let why = "Rights can change only once all clusters have answered each other: wait a moment, or see kv carp check.";
                Err(call.refuse_write(Denial::NotPossible(why.to_owned())))
            }
            _ => Ok(()),
        }
    }

    /// The guard by which a token of the file owns a lease or a saved answer. It allows all keys, because the
    /// request has been checked.
    pub(super) fn owning_token(&self, Call { user, request, .. }: &Call) -> Option<Principal> {
        let Principal::Declared(access) = user else { return None };
        let is_owned = request.idempotency_key().is_some()
            || matches!(request, Request::Lease { action: LeaseAction::Grant { .. }, .. });
        let unlimited = || Access::of_line(access.name.clone(), access.role, [0; 32], Vec::new());
        (is_owned && !user.is_limited_revoker(request))
            .then(|| Principal::Declared(unlimited().into()))
    }

    /// Returns whether the command needs a guard, by which it is checked again when it is applied.
    pub(super) fn check_rights(&self, call: &Call) -> Checked<bool> {
        let Call { user, request, .. } = call;
        if request.is_between_nodes() {
            return Ok(false);
        }
        self.store.with_store(|store| {
            call.check_user(store).map_err(|it| call.refuse_write(it))?;
            Ok(match request {
                Request::SetMap { .. } => *user != Principal::Trusted,
                _ => store.rights().is_enabled || user.is_limited_revoker(request),
            })
        })
    }

    /// Below the level from which `apply` refuses it, the leader keeps a change out of the log that would lock the
    /// administrators out. It cannot see other changes that are on their way.
    pub(super) fn check_lockout(&self, call: &Call) -> Checked {
        let Request::Rights(command) = &call.request else { return Ok(()) };
        let RightsCommand::Change(changes) = &**command else { return Ok(()) };
        let (rights, level) = self.store.with_store(|it| (it.rights().clone(), it.level()));
        match (level < LOCKOUT_LEVEL).then(|| rights.after(changes.clone())) {
            Some(Ok(next)) => {
                rights.check_way_in(&next, &call.user).map_err(|it| call.refuse_write(it))
            }
            Some(Err(_)) | None => Ok(()),
        }
    }
}

impl Call {
    pub(super) fn refuse_write(&self, refusal: Denial) -> Halt {
        if self.has_caught_up { Halt::Refuse(refusal.into()) } else { Halt::CatchUp }
    }

    /// Decides the request by the rights in `store`.
    pub(super) fn check_user(&self, store: &Store) -> Result<(), Denial> {
        match self.user {
            Principal::Anonymous | Principal::User(_) => {
                store.check_request(&self.user, &self.request)
            }
            Principal::Trusted | Principal::Declared(_) => Ok(()),
        }
    }
}
