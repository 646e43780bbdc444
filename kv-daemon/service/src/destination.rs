//! Decides which cluster a request belongs to, from this node's copy of the shard map. That copy
//! may be older than the leader's, so the store checks ownership again when it applies a write or
//! serves a read.

use bytes::Bytes;
use carp::{MemberId, Moved, Ownership, SlotState};

use crate::request::{Reason, Request};
use crate::store::command::Command;
use crate::store::ownership::{WrongCluster, check_ownership};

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
    /// This cluster is taking over the key, and no cluster is known to serve it in the meantime.
    Importing,
    /// No cluster can serve the request, for this reason.
    Nowhere(Reason),
}

/// Decides where to serve a request. `client_epoch` is the epoch of the client's own shard map, if
/// the client keeps a map and sent the request directly to this node. A client whose map is newer
/// than ours is not redirected; its request is forwarded.
pub(crate) fn destination(
    ownership: &Ownership,
    request: &Request,
    client_epoch: Option<u64>,
) -> Destination {
    let transaction_key;
    let key = match request {
        Request::Transaction { command, .. } => {
            match key_of_transaction(ownership, command) {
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
    let forward = |to: &MemberId, urls: &[String]| Destination::Forward {
        to: to.clone(),
        urls: urls.to_vec(),
    };
    match ownership.slot_state(ownership.shard_map().slot(key)) {
        SlotState::Serving => Destination::ThisCluster,
        SlotState::Elsewhere(owner) => {
            let redirect =
                client_epoch.is_some_and(|epoch| epoch <= ownership.shard_map().epoch().0);
            match ownership.redirect(key).filter(|_| redirect) {
                Some(moved) => Destination::Redirect(Box::new(moved)),
                None => forward(&owner.id, &owner.urls),
            }
        }
        SlotState::Importing(Some(previous_owner)) => {
            forward(&previous_owner.id, &previous_owner.urls)
        }
        SlotState::Importing(None) => Destination::Importing,
    }
}

/// The key that decides where to serve a transaction; `None` if this cluster serves all its keys.
/// The error says why no cluster can serve it.
fn key_of_transaction(ownership: &Ownership, command: &Bytes) -> Result<Option<Bytes>, Reason> {
    let command = Command::decode(command).map_err(|why| Reason::Invalid { why: why.0 })?;
    if command.spans_clusters(ownership) {
        let why =
            "a range in a transaction needs a {tag} in its prefix if there are several clusters";
        return Err(Reason::Invalid { why: why.to_owned() });
    }
    let keys = command.routing_keys();
    match check_ownership(ownership, &keys) {
        Ok(()) => Ok(None),
        Err(WrongCluster::SeveralClusters(owners)) => Err(Reason::SeveralClusters { owners }),
        Err(WrongCluster::Elsewhere) => {
            let key = keys.iter().find(|key| !ownership.serves(key));
            Ok(key.map(|key| Bytes::copy_from_slice(key)))
        }
    }
}
