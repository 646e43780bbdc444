//! Finds out who a client is, and lets it in if it has the role that its route needs. This is the only way for a
//! front to get a [`Client`]. Whatever then reads keys or makes a change checks that client again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use hyper::header::{HeaderMap, HeaderValue};
use kv_client::token::Credentials;
use kv_service::call::LEADER_WAIT_MAX;
pub use kv_service::internal::rights::{Access, Modes, Refusal, Role};
use kv_service::internal::rights::{
    LOGIN_PREFIX, Principal, Proof, Rights, TOKEN_PREFIX, with_rights,
};
use kv_service::internal::{Purpose, TokenGate, Unready};
use sha2::{Digest, Sha256};

use super::client::Client;
use super::rights::{CATCH_UP_TIMEOUT, digest_of, unix_time};
use super::{KvNode, RECHECK_INTERVAL};
use crate::connection::tls::Caller;

/// What a request shows of its sender.
#[derive(Clone, Copy)]
pub struct Sender<'a> {
    /// To save time, `connection/accept.rs` leaves this `None` where it would tell nothing.
    pub caller: Option<&'a Caller>,
    pub authorization: Option<&'a HeaderValue>,
    pub headers: &'a HeaderMap,
}

/// Whether a route is served by a node that waits for its rights, and then by the rights that it has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Exemption {
    None,
    /// It shows the nodes and clusters, which an operator needs to know while one waits for the others.
    ShowsLayout,
    /// It tells what the node waits for.
    TellsWhy,
}

/// Why a client is not let in.
pub enum Denied {
    /// Another node may serve it.
    Unready(Unready),
    /// The client is for the audit log.
    Refused(Client, Refusal),
}

impl Sender<'_> {
    /// A client that may do nothing, for a route that needs no token.
    pub fn stranger(&self) -> Client {
        self.client(Principal::Declared(Arc::new(Access::of_stranger())))
    }

    pub fn has_token_of_store(&self) -> bool {
        self.credentials().is_some_and(|it| is_of_store(&it.token))
    }

    fn is_node(&self) -> bool {
        self.caller.is_some_and(|it| it.has_node_certificate)
    }

    fn client(&self, principal: Principal) -> Client {
        Client::new(principal, self.caller.map(|it| it.address.ip()))
    }

    fn credentials(&self) -> Option<Credentials> {
        Credentials::parse(self.authorization?.to_str().ok()?)
    }
}

impl KvNode {
    /// Lets a client in if this node's copy of the rights suffices for that. Otherwise, call [`KvNode::admit`].
    pub fn admit_at_once(&self, sender: Sender<'_>, role: Role) -> Option<Client> {
        let is_open = !self.must_catch_up(role, Exemption::None)
            && !self.serves_as_copy()
            && self.check_readiness(Purpose::Entry).is_ok();
        is_open.then(|| self.check(sender, role, false).ok())?
    }

    /// Catches up with the leader, and then decides.
    pub async fn admit(
        &self,
        sender: Sender<'_>,
        role: Role,
        exemption: Exemption,
    ) -> Result<Client, Denied> {
        // An operator has to be able to attach a copy.
        if exemption == Exemption::None && role != Role::Admin {
            self.check_way_in(sender.headers).await.map_err(Denied::Unready)?;
        }
        if let Ok(Principal::Trusted | Principal::Declared(_)) = self.identify(sender, true) {
            return self.check(sender, role, true);
        }
        let (has_token, tells_why) =
            (sender.has_token_of_store(), exemption == Exemption::TellsWhy);
        let is_current = match tells_why {
            true => {
                self.catch_up_with_leader(false, CATCH_UP_TIMEOUT).await && !self.is_outside_map()
            }
            false => self.catch_up(has_token).await,
        };
        let has_name = sender.caller.is_some_and(|it| it.common_name.is_some());
        let may_be_user = has_token || has_name && self.may_have_rights_on();
        if exemption == Exemption::None {
            self.await_rights_of_store().await;
        }
        let doubt = match self.check_readiness(Purpose::Entry) {
            Err(unready @ Unready::RightsOfStore) if exemption != Exemption::None => Some(unready),
            Err(unready @ Unready::RightsOfStore) => return Err(Denied::Unready(unready)),
            // Another node has let the client of a forwarded request in.
            Err(unready) if !tells_why && !sender.is_node() => {
                return Err(Denied::Unready(unready));
            }
            _ => (!is_current).then_some(Unready::RightsOfCluster),
        };
        let is_user =
            |it: &Client| matches!(it.principal(), Principal::User(_)) && self.has_rights_on();
        match (self.check(sender, role, is_current || tells_why), doubt) {
            (Ok(client), Some(doubt))
                if !is_current && self.must_catch_up(role, exemption) && is_user(&client) =>
            {
                Err(Denied::Unready(doubt))
            }
            // Newer rights may let the client in, and after a refusal it would give up.
            (Err(Denied::Refused(client, _)), Some(doubt)) if may_be_user || is_user(&client) => {
                Err(Denied::Unready(doubt))
            }
            (result, _) => result,
        }
    }

    /// The client for a caller that may send what only nodes send. `None` is one that the flags trust.
    pub fn admit_peer(&self, caller: Option<&Caller>) -> Option<Client> {
        let is_peer = caller.is_some_and(|it| it.has_node_certificate)
            || caller.is_none_or(|it| it.may_use_node_routes)
                && !self.rights.needs_certificates.load(Ordering::Relaxed);
        is_peer.then(Client::trusted)
    }

    /// Waits for a moment while this cluster lacks the rights of the others. Returns whether it has them.
    pub async fn await_rights_of_store(&self) -> bool {
        let until = Instant::now() + LEADER_WAIT_MAX;
        while self.check_readiness(Purpose::Entry) == Err(Unready::RightsOfStore) {
            if until <= Instant::now() {
                return false;
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
        true
    }

    fn must_catch_up(&self, role: Role, exemption: Exemption) -> bool {
        match exemption {
            Exemption::TellsWhy => false,
            // After a restart, the copy may be older than one that this node has already had.
            Exemption::None if self.rights.is_unsure.load(Ordering::Relaxed) => true,
            _ => role == Role::Admin || self.is_outside_map(),
        }
    }

    fn check(&self, sender: Sender<'_>, role: Role, is_current: bool) -> Result<Client, Denied> {
        let refuse = |principal, refusal| Denied::Refused(sender.client(principal), refusal);
        let principal =
            self.identify(sender, is_current).map_err(|it| refuse(Principal::Anonymous, it))?;
        match self
            .access_by_rights(&principal)
            .and_then(|it| it.map_or(Ok(()), |it| it.check_role(role)))
        {
            Ok(()) => Ok(sender.client(principal)),
            Err(refusal) => Err(refuse(principal, refusal)),
        }
    }

    /// A token goes before a certificate, and the file before the store.
    fn identify(&self, sender: Sender<'_>, is_current: bool) -> Result<Principal, Refusal> {
        if sender.is_node() {
            return Ok(Client::principal_in(sender.headers));
        }
        let has_file = self.tokens.is_some();
        if sender.authorization.is_some() {
            let credentials = sender.credentials();
            if let Some(principal) = credentials.as_ref().and_then(|it| self.find_owner(it)) {
                return Ok(principal);
            }
            // An open node ignores tokens, but rights may have been turned on a moment ago.
            let may_be_new = !is_current && credentials.is_some_and(|it| is_of_store(&it.token));
            if has_file || may_be_new || self.has_rights_on() {
                return Err(Refusal::UnknownToken);
            }
        }
        match sender.caller.and_then(|it| it.common_name.as_deref()) {
            Some(name) if !has_file || self.has_rights_on() => {
                Ok(Principal::user(name, Proof::Certificate, self.needs_rights()))
            }
            _ if has_file => Err(Refusal::NoToken),
            _ => Ok(Principal::Anonymous),
        }
    }

    /// The owner of a token in the file, or in this node's copy of the rights.
    pub fn find_owner(&self, credentials: &Credentials) -> Option<Principal> {
        if let Some(access) = self.tokens.as_ref().and_then(|it| it.get().find(credentials)) {
            return Some(Principal::Declared(access));
        }
        let (rights, token) =
            (Some(self.rights()).filter(|it| it.is_enabled())?, &credentials.token);
        let (name, proof) = match token.starts_with(LOGIN_PREFIX) {
            true => rights.find_login(token, unix_time())?,
            false => rights.find_token(&digest_of(token), unix_time())?,
        };
        let is_owner = credentials.name.as_deref().is_none_or(|it| it == name);
        is_owner.then(|| Principal::user(name, proof, self.needs_rights()))
    }

    /// Whether this node would be closed to anonymous clients also without rights in the store.
    fn needs_rights(&self) -> bool {
        self.tokens.is_some() || self.token_gate() != TokenGate::Open
    }

    /// What a client may do now; `None` if that is everything. Fails if its token has ended since its
    /// request began, or rights have been turned on.
    pub fn access_of(&self, client: &Client) -> Result<Option<Arc<Access>>, Refusal> {
        self.check_token(client)?;
        self.access_by_rights(client.principal())
    }

    pub fn check_role(&self, client: &Client, role: Role) -> Result<(), Refusal> {
        self.access_of(client)?.map_or(Ok(()), |it| it.check_role(role))
    }

    /// What only this node knows about a token, by its file and its clock.
    pub(super) fn check_token(&self, client: &Client) -> Result<(), Refusal> {
        let has_ended = match client.principal() {
            Principal::Declared(access) => {
                self.tokens.as_ref().is_some_and(|it| !it.get().still_grants(access))
            }
            Principal::User(claim) => {
                matches!(claim.proof, Proof::Token { ends_at: Some(end), .. } if end <= unix_time())
            }
            Principal::Anonymous | Principal::Trusted => false,
        };
        if has_ended { Err(Refusal::UnknownToken) } else { Ok(()) }
    }

    fn access_by_rights(&self, who: &Principal) -> Result<Option<Arc<Access>>, Refusal> {
        let find = |rights: &Arc<Rights>| Ok(rights.access_of(who)?.cloned());
        self.raft().map_or_else(|| find(&Arc::default()), |raft| with_rights(&raft.store, find))
    }

    /// Combines an idempotency key (the header `Idempotency-Key`) with the name of the client, so
    /// that no other client can occupy the same idempotency key or read the answer that is stored
    /// for it. A user of the store has another scope than a token of the file with its name.
    pub fn scoped_idempotency_key(&self, client: &Client, key: &[u8]) -> Bytes {
        let scope = match client.principal() {
            Principal::Declared(access) => Sha256::digest(&access.name),
            // No name in the file has this byte, which is not UTF-8.
            Principal::User(claim) if self.has_rights_on() => {
                Sha256::new().chain_update([0xff]).chain_update(&claim.name).finalize()
            }
            _ => return Bytes::copy_from_slice(key),
        };
        Bytes::copy_from_slice(&Sha256::new().chain_update(scope).chain_update(key).finalize())
    }
}

fn is_of_store(token: &str) -> bool {
    token.starts_with(TOKEN_PREFIX) || token.starts_with(LOGIN_PREFIX)
}
