//! The place of a connection within the limit on connections. Only a request shows whose a connection is.
//! So one that arrives beyond the limit is *pending*, until a request gets it a place in the reserve.
//!
//! A proxy sends the requests of many users over one connection. The place therefore goes from user to user,
//! but only to one that would get a new place too. Otherwise a leak would take over the places of the others.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use hyper::Request;
use hyper::header::{AUTHORIZATION, HeaderMap};
use kv_service::rights::Principal;
use tokio::sync::OwnedSemaphorePermit;

use super::pool::{Pool, Share, lock};
use super::routing::AllowedRequests;
use super::tls::Caller;
use super::user_header::USER;

pub struct Seat {
    pool: Arc<Pool>,
    state: Mutex<State>,
    /// Repeats the place, so that it can be read without the lock.
    is_pending: AtomicBool,
    /// Whether it carries a request of another node, which no new connection may displace.
    pub is_of_peer: AtomicBool,
}

struct State {
    place: Place,
    /// The credentials of the user that holds the place. A request with the same ones needs no lookup.
    credentials: Option<Box<[u8]>>,
}

pub enum Place {
    Counted(Share),
    Pending { _permit: OwnedSemaphorePermit },
}

impl Seat {
    pub fn new(pool: &Arc<Pool>, place: Place) -> Arc<Seat> {
        Arc::new(Seat {
            pool: Arc::clone(pool),
            is_pending: AtomicBool::new(matches!(place, Place::Pending { .. })),
            state: Mutex::new(State { place, credentials: None }),
            is_of_peer: AtomicBool::new(false),
        })
    }

    pub fn is_pending(&self) -> bool {
        self.is_pending.load(Relaxed)
    }

    pub fn may_serve_clients(&self) -> bool {
        !self.is_pending() || self.pool.users().is_some_and(|it| it.has_users())
    }

    pub fn is_of_deleted_user(&self) -> bool {
        let user = match &lock(&self.state).place {
            Place::Counted(share) => share.user().clone(),
            Place::Pending { .. } => return false,
        };
        self.pool.users().is_some_and(|it| it.is_deleted(&user))
    }

    /// Counts the connection for the user of a request, and says what that request may be.
    pub fn admit<B>(&self, caller: &Caller, request: &Request<B>) -> AllowedRequests {
        if !self.is_pending() && !self.may_be_of_another_user(caller, request.headers()) {
            return AllowedRequests::All;
        }
        let users = self.pool.users().filter(|it| it.has_users());
        let user = users.as_ref().and_then(|it| it.identify(caller, request.headers()));
        let has_place = self.count_for(user.as_ref(), credentials_of(caller, request.headers()));
        // A client has to log in before it has a name, and an administrator has to end its own leak.
        let needs_no_place = || {
            users.is_some_and(|users| user.is_none_or(|it| users.is_admin(&it)))
                && !request.uri().path().to_ascii_lowercase().ends_with("/watch")
        };
        match has_place || needs_no_place() {
            true => AllowedRequests::All,
            false => AllowedRequests::PeersAndLiveness,
        }
    }

    /// Tells `kv top` of a request that reaches no front.
    pub fn count_refusal<B>(&self, caller: &Caller, request: &Request<B>) {
        if let Some(users) = self.pool.users() {
            users.count_refusal(caller, request.headers());
        }
    }

    /// The place for a request of HTTP/2 that runs beside another.
    pub fn another<B>(&self, caller: &Caller, request: &Request<B>) -> Option<Share> {
        let other_user = self
            .may_be_of_another_user(caller, request.headers())
            .then(|| self.pool.users()?.identify(caller, request.headers()))
            .flatten();
        match (&lock(&self.state).place, other_user) {
            (_, Some(user)) => self.pool.take(&user, 1),
            (Place::Counted(share), None) => share.another(),
            (Place::Pending { .. }, None) => None,
        }
    }

    fn may_be_of_another_user(&self, caller: &Caller, headers: &HeaderMap) -> bool {
        match lock(&self.state).credentials.as_deref() {
            // Comparing the values is faster than finding the header.
            Some(token @ [_, ..]) if headers.values().any(|it| it.as_bytes() == token) => false,
            held_with => credentials_of(caller, headers).is_some_and(|it| Some(it) != held_with),
        }
    }

    /// Returns whether the request has a place. One without a user leaves the place with its holder.
    fn count_for(&self, user: Option<&Principal>, credentials: Option<&[u8]>) -> bool {
        let mut state = lock(&self.state);
        if let Place::Counted(share) = &mut state.place {
            if user.is_some_and(|it| !share.hand_to(it)) {
                return false;
            }
        } else {
            let holder = user.unwrap_or(&Principal::Anonymous);
            let Some(share) = self.pool.take(holder, 1) else { return false };
            state.place = Place::Counted(share);
            self.is_pending.store(false, Relaxed);
        }
        if user.is_some() {
            state.credentials = credentials.map(Box::from);
        }
        true
    }
}

/// What decides whose a request is. It is empty if only the certificate of the connection does.
fn credentials_of<'a>(caller: &Caller, headers: &'a HeaderMap) -> Option<&'a [u8]> {
    if let Some(user) = caller.has_node_certificate.then(|| headers.get(&USER)).flatten() {
        return Some(user.as_bytes());
    }
    // For the few headers of a request, this is faster than hashing two names.
    if !headers.keys().any(|it| it == AUTHORIZATION || it.as_str() == "token") {
        return caller.common_name.as_ref().map(|_| &[][..]);
    }
    Some(headers.get("token").or(headers.get(AUTHORIZATION))?.as_bytes())
}
