//! Finds out who a client is, and checks what a front serves from this node's store by itself: views,
//! watches and administrative calls. A request for `kv_service` takes its client along, and is checked there.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kv_client::token::Credentials;
use kv_service::internal::TokenGate;
pub use kv_service::internal::rights::{Access, Modes, Refusal, Role};
use kv_service::internal::rights::{LOGIN_PREFIX, Principal, Proof, awaits_rights};
use kv_service::key_range::KeyRange;
use sha2::{Digest, Sha256};
use warp::http::{HeaderMap, HeaderValue};

use super::shared::Shared;
use crate::connection::tls::Caller;
use crate::node::admin::rights::TOKEN_PREFIX;
use crate::node::client::Client;
use crate::node::rights::{digest_of, unix_time};

const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

const LAGS: &str = "this node reaches no leader, so it cannot tell whether the token is valid";

/// What a request shows of its sender.
#[derive(Clone, Copy)]
pub struct Sender<'a> {
    /// To save time, `connection/accept.rs` leaves this `None` where it would tell nothing.
    pub caller: Option<&'a Caller>,
    pub authorization: Option<&'a HeaderValue>,
    pub headers: &'a HeaderMap,
}

/// Why a client is not let in.
pub enum Denied {
    /// Another node may serve it.
    Closed(&'static str),
    /// The client is for the audit log.
    Refused(Client, Refusal),
}

impl Sender<'_> {
    fn is_node(&self) -> bool {
        self.caller.is_some_and(|it| it.has_node_certificate)
    }

    pub fn client(&self, principal: Principal) -> Client {
        Client::new(principal, self.caller.map(|it| it.address.ip()))
    }

    fn credentials(&self) -> Option<Credentials> {
        Credentials::parse(self.authorization?.to_str().ok()?)
    }
}

impl Shared {
    /// Lets a client in if this node's copy of the rights suffices for that. Otherwise, call [`Shared::admit`].
    pub fn admit_at_once(&self, sender: Sender<'_>, role: Role) -> Option<Client> {
        let is_open = role != Role::Admin && self.node.token_refusal().is_none();
        is_open.then(|| self.check(sender, role, false).ok())?
    }

    /// Catches up with the leader, and then decides. `is_about_node` is for the requests that tell why a node
    /// is closed.
    pub async fn admit(
        &self,
        sender: Sender<'_>,
        role: Role,
        is_about_node: bool,
    ) -> Result<Client, Denied> {
        if let Some(why) = self.node.token_refusal().filter(|_| !sender.is_node() && !is_about_node)
        {
            return Err(Denied::Closed(why));
        }
        let has_token_of_store = sender.credentials().is_some_and(|it| is_of_store(&it.token));
        let is_user =
            |it: &Client| matches!(it.principal(), Principal::User(_)) && self.node.has_rights_on();
        let is_current = self.node.catch_up(has_token_of_store && !is_about_node).await;
        match self.check(sender, role, is_current || is_about_node) {
            Ok(client) if !is_current && role == Role::Admin && is_user(&client) => {
                Err(Denied::Closed(LAGS))
            }
            Err(Denied::Refused(_, Refusal::UnknownToken)) if !is_current && has_token_of_store => {
                Err(Denied::Closed(LAGS))
            }
            result => result,
        }
    }

    fn check(&self, sender: Sender<'_>, role: Role, is_current: bool) -> Result<Client, Denied> {
        let refuse = |principal, refusal| Denied::Refused(sender.client(principal), refusal);
        let principal =
            self.identify(sender, is_current).map_err(|it| refuse(Principal::Anonymous, it))?;
        let access = self.node.access_of(&principal);
        match access.and_then(|access| access.map_or(Ok(()), |it| it.check_role(role))) {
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
            if has_file || may_be_new || self.node.has_rights_on() {
                return Err(Refusal::UnknownToken);
            }
        }
        match sender.caller.and_then(|it| it.common_name.as_deref()) {
            Some(name) if !has_file || self.node.has_rights_on() => {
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
            (Some(self.node.rights()).filter(|it| it.is_enabled())?, &credentials.token);
        let (name, proof) = match token.starts_with(LOGIN_PREFIX) {
            true => rights.find_login(token, unix_time())?,
            false => rights.find_token(&digest_of(token), unix_time())?,
        };
        let is_owner = credentials.name.as_deref().is_none_or(|it| it == name);
        is_owner.then(|| Principal::user(name, proof, self.needs_rights()))
    }

    /// Whether this node would be closed to anonymous clients also without rights in the store.
    fn needs_rights(&self) -> bool {
        self.tokens.is_some() || self.node.token_gate() != TokenGate::Open
    }

    /// Whether the caller may send what only nodes send. `None` is one that the flags trust.
    pub fn is_peer(&self, caller: Option<&Caller>) -> bool {
        caller.is_some_and(|it| it.has_node_certificate)
            || caller.is_none_or(|it| it.may_use_node_routes)
                && !self.node.rights.needs_certificates.load(Ordering::Relaxed)
    }

    /// What a client may do now; `None` if that is everything. Fails if its token has ended since its
    /// request began, or rights have been turned on.
    pub fn access_of(&self, client: &Client) -> Result<Option<Arc<Access>>, Refusal> {
        let has_ended = match client.principal() {
            Principal::Declared(access) => {
                self.tokens.as_ref().is_some_and(|it| !it.get().still_grants(access))
            }
            Principal::User(claim) => {
                matches!(claim.proof, Proof::Token { ends_at: Some(end), .. } if end <= unix_time())
            }
            Principal::Anonymous | Principal::Trusted => false,
        };
        if has_ended { Err(Refusal::UnknownToken) } else { self.node.access_of(client.principal()) }
    }

    /// Checks a client by this node's copy of the rights.
    pub fn check_range(
        &self,
        client: &Client,
        range: &KeyRange,
        modes: Modes,
    ) -> Result<(), Refusal> {
        let node = &self.node;
        if node.raft().is_some_and(|raft| awaits_rights(&raft.store, node.has_certificates())) {
            return Err(Refusal::Awaited);
        }
        self.access_of(client)?.map_or(Ok(()), |access| access.check_range(range, modes))
    }

    /// Like [`Shared::check_range`], but catches up before it refuses.
    pub async fn require_range(
        &self,
        client: &Client,
        range: &KeyRange,
        modes: Modes,
    ) -> Result<(), Refusal> {
        if self.check_range(client, range, modes).is_ok() {
            return Ok(());
        }
        Box::pin(self.node.catch_up(false)).await;
        self.check_range(client, range, modes)
    }

    /// Waits until a client has lost a right.
    pub async fn revocation(&self, client: &Client, range: &KeyRange, modes: Modes) -> Refusal {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            if let Err(refusal) = self.check_range(client, range, modes) {
                return refusal;
            }
        }
    }

    /// Combines an idempotency key (the header `Idempotency-Key`) with the name of the client, so
    /// that no other client can occupy the same idempotency key or read the answer that is stored
    /// for it. A user of the store has another scope than a token of the file with its name.
    pub fn scoped_idempotency_key(&self, client: &Client, key: &[u8]) -> Bytes {
        let scope = match client.principal() {
            Principal::Declared(access) => Sha256::digest(&access.name),
            // No name in the file has this byte, which is not UTF-8.
            Principal::User(claim) if self.node.has_rights_on() => {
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
