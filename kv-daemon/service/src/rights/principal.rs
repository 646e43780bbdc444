//! Who has sent a request, and how that travels with it.
//!
//! A *guard* is the byte 17, a [`Principal`] in bincode, and the rest. In the log, the rest is a command.
//! Between nodes it is an encoded request, and the guard takes the place of a transaction's command, so that
//! every transport carries it. What has no guard comes from [`Principal::Anonymous`], except the steps of a move and
//! shard maps. Nodes send those by themselves, so the map of a client always has a guard.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::state_machine::Malformed;
use serde::{Deserialize, Serialize};

use super::{Access, RightsCommand, TokenId};
use crate::codec::{decode_request, encode_request};
use crate::request::{LeaseAction, Request};
use crate::store::codec;
use crate::store::files::FileCommand;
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

impl Principal {
    /// See [`Claim`].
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

    /// Puts the guard for an allowed request in front of these parts.
    pub(crate) fn guard_for(&self, request: &Request, parts: &[&[u8]]) -> Bytes {
        let shows_lease = matches!(request, Request::Lease { .. }) && !request.is_write();
        match self {
            Principal::Declared(_) if !shows_lease && !self.is_limited_revoker(request) => {
                Principal::Trusted.guard(parts)
            }
            _ => self.guard(parts),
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
    pub fn enclose<'a>(&self, request: &'a Request, store: &SharedStore) -> Cow<'a, Request> {
        // Each user's uploads take turns by themselves.
        let is_own_upload = || self.name().is_some() && request.is_part_of_upload();
        if *self == Principal::implied_by(request)
            || request.is_between_nodes() && !is_own_upload()
            || !store.carries_users()
        {
            return Cow::Borrowed(request);
        }
        let encoded = encode_request(request);
        let parts: [&[u8]; 2] = [&encoded.head, &encoded.values];
        // The leader has to know whose write takes the room.
        let takes_room = request.is_write()
            && !matches!(request, Request::SetMap { .. } | Request::Compact { .. });
        let command = if takes_room { self.guard(&parts) } else { self.guard_for(request, &parts) };
        let only_reads = !request.is_write();
        Cow::Owned(Request::Transaction { command, only_reads, idempotency_key: None })
    }

    /// The reverse of [`enclose`](Principal::enclose). A malformed request stays as it is, and is invalid.
    pub fn open(request: Request) -> (Principal, Request) {
        let open = |command| {
            let (principal, rest) = Principal::unguard(command)?.ok()?;
            Some((principal, decode_request(&rest).ok()?))
        };
        match &request {
            Request::Transaction { command, .. } if command.first() == Some(&GUARD_TAG) => {
                open(command).unwrap_or((Principal::Anonymous, request))
            }
            _ => (Principal::implied_by(&request), request),
        }
    }

    /// The sender of a request without a guard.
    fn implied_by(request: &Request) -> Principal {
        match request {
            Request::SetMap { .. } | Request::Shard(_) => Principal::Trusted,
            _ => Principal::Anonymous,
        }
    }
}

impl Request {
    /// Whether only nodes make such a request, and it neither reads nor changes a key for a client.
    pub(crate) fn is_between_nodes(&self) -> bool {
        match self {
            Request::Shard(_) => true,
            Request::Transaction { command, .. } => {
                RightsCommand::is_spreading(command) || FileCommand::is_staging(command)
            }
            _ => false,
        }
    }
}
