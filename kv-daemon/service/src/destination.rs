//! Decides which cluster a request belongs to, based on this node's applied state. That state may
//! lag behind the leader's, so the store checks ownership again when it applies a write or serves a
//! read.

use bytes::Bytes;
use carp::{MemberId, Moved, Ownership, SlotState};

use crate::request::{Reason, Request};
use crate::store::command::Command;
use crate::store::ownership::{Access, WrongCluster, check_ownership};

/// Where to serve a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    /// This cluster serves it.
    ThisCluster,
    /// The client keeps its own shard map: tell it the owner, and let it send the request there.
    Redirect(Box<Moved>),
    /// Forward it to another cluster.
    Forward {
        /// The name of that cluster.
        to: MemberId,
        /// The URLs of its nodes; any of them will do.
        urls: Vec<String>,
    },
    /// The key is just being handed over between two clusters: try again in a moment.
    Moving,
    /// No cluster can serve the request, for this reason.
    Nowhere(Reason),
}

/// How a request reached this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    /// The epoch of the client's own shard map, if it keeps one.
    pub client_epoch: Option<u64>,
    /// Whether another node has forwarded the request.
    pub is_forwarded: bool,
    /// Whether the request has already waited as long as it normally takes to hand over a slot
    /// (group of keys) from one cluster to another.
    pub is_move_wait_over: bool,
}

/// Decides where to serve a request.
pub(crate) fn destination(
    ownership: &Ownership,
    request: &Request,
    arrival: Arrival,
) -> Destination {
    let transaction_key;
    let key = match request {
        Request::Transaction { command, retry_key, .. } => {
            match key_of_transaction(ownership, command, retry_key.is_some()) {
                Ok(Some(key)) => transaction_key = key,
                Ok(None) => return Destination::ThisCluster,
                Err(reason) => return Destination::Nowhere(reason),
            }
            &transaction_key
        }
        _ => match request.key() {
            Some(key) => key,
            None => return Destination::ThisCluster,
        },
    };
    let is_moving = match ownership.state_of_key(key) {
        SlotState::Frozen if request.is_write() => true,
        SlotState::Serving | SlotState::Exporting | SlotState::Frozen => {
            return Destination::ThisCluster;
        }
        // This cluster has copied the slot, but does not serve it yet. Wait before forwarding: the
        // source (the slot's previous owner) might have released the slot already, and would send
        // the request back. But do not wait for long: the source may have cancelled the move
        // instead, and this cluster may be slow to learn that.
        SlotState::Ready => !arrival.is_move_wait_over,
        // This node thinks that the slot is still being copied. If the request was forwarded here,
        // the sender knows that the source has released the slot, so this node is merely lagging
        // and should wait.
        SlotState::Importing => arrival.is_forwarded && !arrival.is_move_wait_over,
        SlotState::Released | SlotState::Dropping | SlotState::Elsewhere => false,
    };
    let Some(moved) = ownership.redirect(key).filter(|_| !is_moving) else {
        return Destination::Moving;
    };
    // Only clients are redirected, and only if their map is not newer than ours.
    let may_redirect = arrival.client_epoch.is_some_and(|epoch| epoch <= moved.epoch.0);
    match may_redirect && !arrival.is_forwarded {
        true => Destination::Redirect(Box::new(moved)),
        false => Destination::Forward { to: moved.owner, urls: moved.urls },
    }
}

/// The key that decides where to serve a transaction; `None` if this cluster serves all its keys
/// now. The error says why no cluster can serve it.
fn key_of_transaction(
    ownership: &Ownership,
    command: &Bytes,
    has_retry_key: bool,
) -> Result<Option<Bytes>, Reason> {
    let command = Command::decode(command).map_err(|why| Reason::Invalid { why: why.0 })?;
    if command.spans_clusters(ownership) {
        let why =
            "a range in a transaction needs a {tag} in its prefix if there are several clusters";
        return Err(Reason::Invalid { why: why.to_owned() });
    }
    let keys = command.routing_keys();
    let first_key_where = |is_wanted: fn(SlotState) -> bool| {
        let key = keys.iter().find(|key| is_wanted(ownership.state_of_key(key)));
        key.map(|key| Bytes::copy_from_slice(key))
    };
    let access = if command.only_reads() { Access::Read } else { Access::Write };
    match check_ownership(ownership, &keys, access) {
        Ok(()) => Ok(None),
        Err(WrongCluster::Frozen) => Ok(first_key_where(|state| state == SlotState::Frozen)),
        Err(WrongCluster::Elsewhere) => Ok(first_key_where(|state| !state.is_served())),
        // This might be a retry of a transaction that ran before some of its keys moved away. In
        // that case the owner of the first key has the stored answer.
        Err(WrongCluster::SeveralClusters(_)) if has_retry_key && access == Access::Write => {
            Ok(first_key_where(|_| true))
        }
        Err(WrongCluster::SeveralClusters(owners)) => Err(Reason::SeveralClusters { owners }),
    }
}
