//! Lets a client in: [`Entrance`] decides, and this file does the waiting. This is the only way for a front to get
//! a [`Client`]. Whatever then reads keys or makes a change checks that client again.

pub mod client;
pub mod outsiders;
pub mod rights;
pub mod token_file;
pub mod token_gate;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use kv_api::failure::Unready;
use kv_api::headers::{CLUSTER, FORWARDED};
use kv_api::json::top::ClientLoad;
use kv_client::internal::token::Credentials;
use kv_service::call::LEADER_WAIT_MAX;
use kv_service::call::entrance::{Applicant, Entrance, EntryStep, ShownToken, Waits};
use kv_service::call::readiness::Purpose;
use kv_service::rights::{Principal, Proof, Rights};
use kv_service::store::rights::with_rights;
use sha2::{Digest, Sha256};

use self::client::Client;
use self::rights::{digest_of, unix_time};
use super::{KvNode, RECHECK_INTERVAL};
use crate::connection::accept::REMOTE_IP;
use crate::connection::pool::Users;
use crate::connection::tls::Caller;
use crate::connection::user_header;
use crate::telemetry::load::Source;

pub use kv_api::failure::Denial;
pub use kv_api::json::rights::Modes;
pub use kv_service::call::entrance::{Exemption, Outsider};
pub use kv_service::rights::{Access, Role};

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
    Unready(Unready),
    /// The client is for the audit log.
    Refused(Client, Denial),
    /// It could get in only as a user, and rights are off.
    TurnedAway(Outsider),
}

impl Sender<'_> {
    /// A client that may do nothing.
    pub fn stranger(&self) -> Client {
        self.client(Principal::Declared(Arc::new(Access::of_stranger())))
    }

    pub fn has_token_of_store(&self) -> bool {
        self.credentials().is_some_and(|it| shown(it).is_of_store())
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
        match self.entry_step(sender, role, Exemption::None, Waits::default()) {
            EntryStep::Admit(principal) => Some(sender.client(principal)),
            _ => None,
        }
    }

    /// Decides after the waits that this client needs.
    pub async fn admit(
        &self,
        sender: Sender<'_>,
        role: Role,
        exemption: Exemption,
    ) -> Result<Client, Denied> {
        let mut waits = Waits::default();
        loop {
            match self.entry_step(sender, role, exemption, waits) {
                EntryStep::Admit(principal) => return Ok(sender.client(principal)),
                EntryStep::Refuse(principal, why) => {
                    return Err(Denied::Refused(sender.client(principal), why));
                }
                EntryStep::TurnAway(why) => {
                    self.log_outsider(sender, &why);
                    return Err(Denied::TurnedAway(why));
                }
                EntryStep::Defer(why) => return Err(Denied::Unready(why)),
                EntryStep::CatchUp { waits_for_leader } => {
                    waits.has_caught_up = Some(self.catch_up(waits_for_leader).await);
                }
                EntryStep::AskLeader => {
                    waits.has_caught_up =
                        Some(self.catch_up_with_leader(false, self.catch_up_timeout()).await);
                }
                EntryStep::AwaitRights => {
                    self.await_rights_of_store().await;
                    waits.has_awaited_rights = true;
                }
            }
        }
    }

    /// The client for a route that needs no token.
    pub fn admit_stranger(&self, sender: Sender<'_>) -> Result<Client, Outsider> {
        self.check_host(sender).map(|()| sender.stranger())
    }

    /// The client for a caller that may send what only nodes send. `None` is one that the flags trust.
    pub fn admit_peer(&self, caller: Option<&Caller>) -> Option<Client> {
        let is_peer = caller.is_some_and(|it| it.has_node_certificate)
            || caller.is_none_or(|it| it.may_use_node_routes)
                && !self.rights.needs_certificates.load(Ordering::Relaxed);
        is_peer.then(Client::trusted)
    }

    /// The address of a client. `None` for a node, since a request counts only where it has arrived first.
    pub fn client_address(&self, Sender { caller, headers, .. }: Sender<'_>) -> Option<IpAddr> {
        let Some(caller) = caller else { return REMOTE_IP.try_with(|it| *it).ok() };
        let is_node = caller.has_node_certificate
            || caller.may_use_node_routes
                && headers.keys().any(|it| it == FORWARDED || it == CLUSTER)
                && self.admit_peer(Some(caller)).is_some();
        (!is_node).then(|| caller.address.ip())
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

    fn entry_step(
        &self,
        sender: Sender<'_>,
        role: Role,
        exemption: Exemption,
        waits: Waits,
    ) -> EntryStep {
        let readiness = self.readiness();
        let entrance =
            Entrance { readiness, is_outside_map: self.is_outside_map(), role, exemption };
        entrance.step(self.raft().map(|raft| &raft.store), &self.applicant(sender), waits)
    }

    fn applicant<'a>(&self, sender: Sender<'a>) -> Applicant<'a> {
        let credentials = sender.credentials();
        let known_as = match sender.caller {
            Some(caller) if caller.has_node_certificate => Some(user_header::read(sender.headers)),
            _ => credentials.as_ref().and_then(|it| self.find_in_file(it)),
        };
        if known_as.is_some() {
            return Applicant { known_as, ..Applicant::default() };
        }
        let token = sender.authorization.map(|_| credentials.map(shown).unwrap_or_default());
        Applicant {
            known_as,
            token,
            common_name: sender.caller.and_then(|it| it.common_name.as_deref()),
            outsider: self.outsider(sender),
        }
    }

    /// The holder of a token in the file.
    pub fn find_in_file(&self, credentials: &Credentials) -> Option<Principal> {
        self.tokens.as_ref()?.get().find(credentials).map(Principal::Declared)
    }

    /// Whether this node's copy of the rights has a token.
    pub fn knows_token(&self, Credentials { name, token }: &Credentials) -> bool {
        shown(Credentials { name: name.clone(), token: token.clone() })
            .owner(&self.rights())
            .is_some()
    }

    /// What a client may do now; `None` if that is everything. Fails if its token has ended since its
    /// request began, or rights have been turned on.
    pub fn access_of(&self, client: &Client) -> Result<Option<Arc<Access>>, Denial> {
        self.check_token(client)?;
        self.access_by_rights(client.principal())
    }

    pub fn check_role(&self, client: &Client, role: Role) -> Result<(), Denial> {
        self.access_of(client)?.map_or(Ok(()), |it| it.check_role(role))
    }

    /// What only this node knows about a token, by its file and its clock.
    pub(super) fn check_token(&self, client: &Client) -> Result<(), Denial> {
        let has_ended = match client.principal() {
            Principal::Declared(access) => {
                self.tokens.as_ref().is_some_and(|it| !it.get().still_grants(access))
            }
            Principal::User(claim) => {
                matches!(claim.proof, Proof::Token { ends_at: Some(end), .. } if end <= unix_time())
            }
            Principal::Anonymous | Principal::Trusted => false,
        };
        if has_ended { Err(Denial::UnknownToken) } else { Ok(()) }
    }

    fn access_by_rights(&self, who: &Principal) -> Result<Option<Arc<Access>>, Denial> {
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

impl Users for KvNode {
    fn has_users(&self) -> bool {
        self.tokens.is_some() || self.has_rights_on()
    }

    fn identify(&self, caller: &Caller, headers: &HeaderMap) -> Option<Principal> {
        // The connection of a node carries the requests of many users, unless it names one, as for a watch.
        if caller.has_node_certificate {
            return Some(user_header::read(headers));
        }
        let authorization = headers.get("token").or(headers.get(AUTHORIZATION));
        let sender = Sender { caller: Some(caller), authorization, headers };
        let waits = Waits { has_caught_up: Some(true), ..Waits::default() };
        match self.entry_step(sender, Role::Read, Exemption::TellsWhy, waits) {
            EntryStep::Admit(user) if user.name().is_some() => Some(user),
            _ => None,
        }
    }

    fn is_admin(&self, user: &Principal) -> bool {
        self.check_role(&Client::new(user.clone(), None), Role::Admin).is_ok()
    }

    fn is_deleted(&self, user: &Principal) -> bool {
        let Principal::User(claim) = user else {
            return self.check_token(&Client::new(user.clone(), None)).is_err();
        };
        // Only the name counts, because the client may have a newer token by now.
        let by_name = Principal::user(&claim.name, Proof::Certificate, false);
        matches!(self.access_by_rights(&by_name), Err(Denial::Forbidden(_)))
    }

    fn count_refusal(&self, caller: &Caller, headers: &HeaderMap) {
        let sender = Sender { caller: Some(caller), authorization: None, headers };
        let Some(address) = self.client_address(sender) else { return };
        let user = self.identify(caller, headers).unwrap_or(Principal::Anonymous);
        self.load.count(&Source::new(&user, address), ClientLoad::of_request(true), Instant::now());
    }
}

fn shown(Credentials { name, token }: Credentials) -> ShownToken {
    ShownToken { digest: digest_of(&token), text: token, name, unix_time: unix_time() }
}
