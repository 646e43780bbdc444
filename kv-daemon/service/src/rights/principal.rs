//! Who has sent a request, and how that travels with it.
//!
//! A *guard* is the byte 17, a [`Principal`] in bincode, and the rest. In the log, the rest is a command.
//! Between nodes it is an encoded request; see [`crate::codec`]. What has no guard comes from [`Principal::Anonymous`], except the steps of a move and
//! shard maps. Nodes send those by themselves, so the map of a client always has a guard.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::state_machine::Malformed;
use serde::{Deserialize, Serialize};

use super::{Access, TokenId};

use crate::request::{LeaseAction, Request};
use crate::store::codec;
use crate::store::shared::SharedStore;

pub(crate) const GUARD_TAG: u8 = 17;

/// Who has sent a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Principal {
    /// A client without credentials, which may do everything as long as rights are off.
    #[default]
    Anonymous,
    /// A node, or a client whose request a node has allowed by its own `--auth-file`.
    Trusted,
    /// The holder of a token in the `--auth-file` of the node that it has asked.
    Declared(Arc<Access>),
    /// A user of the store.
    User(Arc<Claim>),
}

/// What the first node has found out about a user.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The name of the user.
    pub name: String,
    /// What the client has shown.
    pub proof: Proof,
    /// Whether that node stays closed to this client when rights are turned off, as one with `--auth-file` does.
    pub needs_rights: bool,
}

/// What a client has shown, without the secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proof {
    /// A token in the store.
    Token {
        /// Its id.
        id: TokenId,
        /// Only the first node, which has a clock, looks at this.
        ends_at: Option<u64>,
    },
    /// A login with the password that has this stamp.
    Login(u64),
    /// A certificate with the user's name.
    Certificate,
}

/// A request on its way to another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// Who has sent it, unless the request implies that.
    pub user: Option<Principal>,
    /// The request.
    pub request: Request,
}

impl Envelope {
    /// The request, and who has sent it.
    pub fn open(self) -> (Principal, Request) {
        (self.user.unwrap_or_else(|| Principal::implied_by(&self.request)), self.request)
    }
}

impl From<Request> for Envelope {
    fn from(request: Request) -> Envelope {
        Envelope { user: None, request }
    }
}

impl From<&Request> for Envelope {
    fn from(request: &Request) -> Envelope {
        request.clone().into()
    }
}

impl Principal {
    /// See `Claim`.
    pub fn user(name: &str, proof: Proof, needs_rights: bool) -> Principal {
        Principal::User(Arc::new(Claim { name: name.to_owned(), proof, needs_rights }))
    }

    /// The name of the client, if it has one.
    pub fn name(&self) -> Option<&str> {
        match self {
            Principal::Anonymous | Principal::Trusted => None,
            Principal::Declared(access) => Some(&access.name),
            Principal::User(claim) => Some(&claim.name),
        }
    }

    /// Whether the owner of a request has to check something for a token of the file: the keys of a lease.
    pub(crate) fn is_limited_revoker(&self, request: &Request) -> bool {
        matches!(request, Request::Lease { action: LeaseAction::Revoke { .. }, .. })
            && matches!(self, Principal::Declared(it) if !it.writable.is_everything())
    }

    /// Whom the guard of an allowed request names.
    pub(crate) fn guarding(&self, request: &Request) -> &Principal {
        let shows_lease = matches!(request, Request::Lease { .. }) && !request.is_write();
        match self {
            Principal::Declared(_) if !shows_lease && !self.is_limited_revoker(request) => {
                &Principal::Trusted
            }
            _ => self,
        }
    }

    /// Puts a guard in front of these parts.
    pub fn guard(&self, parts: &[&[u8]]) -> Bytes {
        let mut out = Vec::with_capacity(64 + parts.iter().map(|it| it.len()).sum::<usize>());
        out.push(GUARD_TAG);
        codec::encode(self, &mut out);
        parts.iter().for_each(|part| out.extend_from_slice(part));
        out.into()
    }

    /// Splits a guard; `None` for other bytes.
    pub fn unguard(bytes: &Bytes) -> Option<Result<(Principal, Bytes), Malformed>> {
        let decoded = codec::decode_start(bytes.strip_prefix(&[GUARD_TAG])?);
        let decoded = decoded.map_err(|why| Malformed::new(format!("a malformed user: {why}")));
        Some(decoded.map(|(principal, rest)| (principal, bytes.slice_ref(rest))))
    }

    /// An allowed request, as it is sent to another node.
    pub fn enclose(&self, request: &Request, store: &SharedStore) -> Envelope {
        // Each user's uploads take turns by themselves.
        let is_own_upload = || self.name().is_some() && request.is_part_of_upload();
        if *self == Principal::implied_by(request)
            || request.is_between_nodes() && !is_own_upload()
            || !store.carries_users()
        {
            return request.into();
        }

        // The leader has to know whose write takes the room.
        let takes_room = request.is_write()
            && !matches!(request, Request::SetMap { .. } | Request::Compact { .. });
        let user = if takes_room { self } else { self.guarding(request) };
        Envelope { user: Some(user.clone()), request: request.clone() }
    }

    /// The sender of a request without a guard.
    pub(crate) fn implied_by(request: &Request) -> Principal {
        match request {
            Request::SetMap { .. } | Request::Shard(_) => Principal::Trusted,
            _ => Principal::Anonymous,
        }
    }
}
