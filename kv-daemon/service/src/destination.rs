//! Decides which cluster a request belongs to, based on this node's applied state. That state may
//! lag behind the leader's, so the store checks ownership again when it applies a write or serves a
//! read.
//!
//! The shard map assigns each slot (a group of keys) to a cluster. When a slot moves, the new owner
//! copies it from the *source*, the previous owner. The source then *releases* the slot, which
//! means that it stops serving the slot for good. Just before the release, the slot is *frozen*:
//! the source still serves reads, but no writes.

use bytes::Bytes;
use carp::{ClusterName, Moved, Ownership, SlotState};
use kv_api::failure::Reason;
use kv_api::transaction::Command;

use crate::request::Request;
use crate::rights::spread::other_coordinator;
use crate::store::command::CommandRules;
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
        cluster: ClusterName,
        /// The URLs of its nodes; any of them will do.
        urls: Vec<String>,
    },
    /// The key is moving between two clusters right now: try again in a moment.
    Moving,
    /// No cluster can serve the request, for this reason.
    Refuse(Reason),
}

/// How a request reached this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    /// The epoch (version number) of the client's own shard map, if the client keeps a map.
    pub client_epoch: Option<u64>,
    /// Whether another node has forwarded the request.
    pub is_forwarded: bool,
    /// Whether the request has waited as long as a normal handover of a slot takes: about 100 ms.
    /// During a handover, there is a moment in which neither cluster serves the slot. A request for
    /// that slot gets [`Destination::Moving`], pauses, and tries again. Once this is true, the new
    /// owner stops holding the request back. A write to a frozen slot still keeps waiting.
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
        Request::Upload { .. } => return Destination::ThisCluster,
        Request::Rights(_) => {
            return match other_coordinator(ownership).filter(|_| !request.is_between_nodes()) {
                Some(it) => Destination::Forward { cluster: it.id.clone(), urls: it.urls.clone() },
                None => Destination::ThisCluster,
            };
        }
        Request::Transaction { command, idempotency_key } => {
            match transaction_routing_key(ownership, command, idempotency_key.is_some()) {
                Ok(Some(key)) => transaction_key = key,
                Ok(None) => return Destination::ThisCluster,
                Err(reason) => return Destination::Refuse(reason),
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
        // This cluster has copied the slot, but does not know yet whether the source has released
        // it or cancelled the move. A release is more likely, and then the source would only send
        // the request back here. So this node first lets the request wait. Once the wait is over,
        // this node sends the request to the source, which may still own the slot.
        SlotState::Ready => !arrival.is_move_wait_over,
        // This node thinks that the slot is still being copied. But another node forwards a
        // request here only if it knows that the source has released the slot. In that case this
        // node is merely lagging, and should wait.
        SlotState::Importing => arrival.is_forwarded && !arrival.is_move_wait_over,
        SlotState::Released | SlotState::Dropping | SlotState::Elsewhere => false,
    };
    let Some(moved) = ownership.redirect(key).filter(|_| !is_moving) else {
        return Destination::Moving;
    };
    // Redirect only a request that comes directly from a client. If the client's map is newer than
    // ours, our redirect would be out of date, so forward the request instead.
    let may_redirect = arrival.client_epoch.is_some_and(|epoch| epoch <= moved.epoch.0);
    match may_redirect && !arrival.is_forwarded {
        true => Destination::Redirect(Box::new(moved)),
        false => Destination::Forward { cluster: moved.owner, urls: moved.urls },
    }
}

/// Whether this cluster has the keys of a request, even if they are frozen.
pub(crate) fn is_served_here(ownership: &Ownership, request: &Request) -> bool {
    let arrival = Arrival { client_epoch: None, is_forwarded: false, is_move_wait_over: true };
    matches!(
        destination(ownership, request, arrival),
        Destination::ThisCluster | Destination::Moving
    )
}

/// The key that decides where to serve a transaction; `None` if this cluster serves all its keys
/// now. The error says why no cluster can serve it.
fn transaction_routing_key(
    ownership: &Ownership,
    command: &Command,
    has_idempotency_key: bool,
) -> Result<Option<Bytes>, Reason> {
    if command.may_span_clusters(ownership) {
        return Err(Reason::RangeNeedsTag);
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
        Err(WrongCluster::Elsewhere) => Ok(first_key_where(|state| !state.serves_reads())),
        // The keys belong to several clusters, so the transaction cannot run now. But it has an
        // idempotency key, so it may be a retry of a transaction that ran while one
        // cluster still had all the keys. The owner of the first key would have the stored answer.
        Err(WrongCluster::SeveralClusters(_)) if has_idempotency_key && access == Access::Write => {
            Ok(first_key_where(|_| true))
        }
        Err(WrongCluster::SeveralClusters(owners)) => Err(Reason::SeveralClusters { owners }),
    }
}
