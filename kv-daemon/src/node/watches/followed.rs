//! A watch of keys that other clusters may own. The client library merges and follows, and this file
//! lends it the identity of the client, and counts what it uses.
//!
//! Each cluster is asked only for its own part, so no request circles. No token travels: a node with a
//! certificate names the user, and nodes without one have no clients with tokens.

use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use carp::{ClusterName, Ownership};
use hyper::HeaderMap;
use kv_api::failure::{Denial, Reason};
use kv_api::headers::{ANOTHER_CLUSTER, STORE_ID};
use kv_api::json::rights::Modes;
use kv_api::json::ttl::{is_ttl_refusal, ttl_refusal};
use kv_api::key_range::KeyRange;
use kv_api::keys::{Event, EventId};
use kv_api::transaction::routing_key;
use kv_api::watch::position::{format_id, id_before};
use kv_client::internal::delegate::{
    Behalf, Delegate, Reservation, silent_cluster, start_of_history, until_answered,
};
use kv_client::internal::{ShownTtl, more_follows, resume_id, ttl_of_last_event};
use kv_client::{Error, WatchOptions, WatchPosition, Watcher};
use tokio::time::timeout_at;

use crate::connection::accept::CONNECTIONS;
use crate::connection::body::MemoryBudget;
use crate::connection::pool::Share;
use crate::connection::user_header;
use crate::lifecycle::Stage;
use crate::node::KvNode;
use crate::node::access::client::Client;
use crate::sharding::remote::add_store_id;

/// How often an idle watch checks the rights of its client.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Where a watch begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    Now,
    /// With this event or a later one. The revisions of a slot rise through its moves, so they need no cluster.
    At(EventId),
    After(WatchPosition),
}

/// What a client wants to follow.
pub struct Wanted {
    pub node: Arc<KvNode>,
    pub client: Client,
    pub range: KeyRange,
    pub with_previous: bool,
    pub with_ttls: bool,
    /// For the large events that are on their way.
    pub memory: MemoryBudget,
}

/// One open watch. Dropping it ends the watch.
pub struct FollowedWatch {
    wanted: Arc<Wanted>,
    watcher: Watcher,
    /// The connection to each cluster takes the place of a client.
    places: Share,
    _delegate: Arc<Delegate>,
}

pub struct Change {
    /// Its memory is reserved as long as its key lives.
    pub event: Event,
    pub ttl_ms: Option<u64>,
    pub more: bool,
}

/// The position in one cluster before this event.
pub fn position_before(cluster: &ClusterName, first: EventId) -> WatchPosition {
    let text = format!("{cluster}={}", format_id(id_before(first)));
    text.parse().expect("that is the form of a position")
}

impl KvNode {
    /// Counts connections to other clusters for a client.
    pub fn take_places(&self, client: &Client, count: u64) -> Result<Share, Reason> {
        let places =
            self.pools.named(CONNECTIONS).and_then(|it| it.take(client.principal(), count));
        places.ok_or(Reason::Busy)
    }

    /// Waits until this node must end a client's watch of other clusters.
    pub async fn end_of_watch(&self, client: &Client, range: &KeyRange) -> Reason {
        tokio::select! {
            () = self.lifecycle.reached(Stage::Draining) => Reason::ShuttingDown,
            reason = self.revocation(client, range, Modes::READ) => reason,
        }
    }

    /// It lives while any watch uses it.
    fn delegate(&self, ownership: &Ownership) -> Result<Arc<Delegate>, Reason> {
        let mut headers = HeaderMap::new();
        add_store_id(&mut headers, self.require_serving()?.store_id());
        let takes_map =
            |it: &Arc<Delegate>| it.take_map(ownership.shard_map(), headers.get(&STORE_ID));
        let mut shared = self.sharding.delegate.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(delegate) = shared.upgrade().filter(takes_map) {
            return Ok(delegate);
        }
        let unreachable = |_| Reason::Unreachable { cluster: ownership.cluster().clone() };
        let own = self.tls.url(&self.me.address).parse().map_err(unreachable)?;
        let delegate = Arc::new(Delegate::new(own, self.tls.between_nodes.clone()));
        takes_map(&delegate);
        *shared = Arc::downgrade(&delegate);
        Ok(delegate)
    }
}

impl FollowedWatch {
    /// Returns once every cluster serves the watch.
    pub async fn open(
        wanted: &Arc<Wanted>,
        start: &Start,
        deadline: Instant,
    ) -> Result<FollowedWatch, Reason> {
        let node = &wanted.node;
        node.require_original()?;
        let ownership = node.require_serving()?.ownership().ok_or(Reason::Restoring)?;
        let open = |start| FollowedWatch::open_at(wanted, &ownership, start, deadline);
        let (Some(key), Start::At(first)) = (routing_key(&wanted.range), start) else {
            return open(start.clone()).await;
        };
        // The history of a slot stays behind when it moves. A cluster that did not own the slot at that
        // revision refuses the watch, or sends it on to the owner.
        let open_in = |cluster| open(Start::After(position_before(cluster, *first)));
        let owner = &ownership.owner(ownership.shard_map().slot(key)).0.id;
        let too_old = match open_in(owner).await {
            Err(reason @ Reason::Compacted { .. }) => reason,
            result => return result,
        };
        for former in ownership.shard_map().members().iter().filter(|it| it.id != *owner) {
            if let Ok(watch) = open_in(&former.id).await {
                return Ok(watch);
            }
        }
        Err(too_old)
    }

    async fn open_at(
        wanted: &Arc<Wanted>,
        ownership: &Ownership,
        start: Start,
        deadline: Instant,
    ) -> Result<FollowedWatch, Reason> {
        let Wanted { node, client, range, with_previous, .. } = &**wanted;
        let places = node.take_places(client, cluster_count(ownership, range))?;
        let delegate = node.delegate(ownership)?;
        let (from, after) = match &start {
            Start::Now => (None, None),
            Start::At(first) => (Some(*first), None),
            Start::After(position) => (None, Some(position)),
        };
        let options = WatchOptions { range: range.clone(), from, with_previous: *with_previous };
        let mut watcher = delegate.watch(behalf_of(wanted), options, after, wanted.with_ttls).await;
        let result = timeout_at(deadline.into(), until_answered(&mut watcher)).await;
        let watch =
            FollowedWatch { wanted: Arc::clone(wanted), watcher, places, _delegate: delegate };
        match result {
            Ok(Ok(())) => Ok(watch),
            Ok(Err(error)) => Err(watch.reason_of(Some(error))),
            Err(_) => Err(watch.reason_of(None)),
        }
    }

    /// The next change; `None` if there is none until `deadline`. After an error, the watch is over.
    pub async fn next(&mut self, deadline: Instant) -> Result<Option<Change>, Reason> {
        let wanted = Arc::clone(&self.wanted);
        let Wanted { node, client, range, .. } = &*wanted;
        loop {
            let until = deadline.min(Instant::now() + RECHECK_INTERVAL);
            let delivery = tokio::select! {
                biased;
                () = node.lifecycle.reached(Stage::Draining) => return Err(Reason::ShuttingDown),
                delivery = timeout_at(until.into(), self.watcher.next()) => delivery.ok(),
            };
            node.check_range(client, range, Modes::READ)?;
            let ownership = node.raft().and_then(|it| it.ownership());
            if !self.places.grow_to(ownership.map_or(1, |it| cluster_count(&it, range)), 0) {
                return Err(Reason::Busy);
            }
            match delivery {
                Some(Some(Ok(event))) => return Ok(Some(self.change_of(event))),
                Some(end) => return Err(self.reason_of(end.and_then(Result::err))),
                None if deadline <= until => return Ok(None),
                None => {}
            }
        }
    }

    /// The `Last-Event-ID` that continues after what `next` has returned.
    pub fn resume_id(&self) -> Option<String> {
        resume_id(&self.watcher)
    }

    fn change_of(&self, event: Event) -> Change {
        let ttl_ms = match ttl_of_last_event(&self.watcher) {
            ShownTtl::Known(ttl_ms) => ttl_ms,
            ShownTtl::Unknown => None,
        };
        Change { event, ttl_ms, more: more_follows(&self.watcher) }
    }

    /// Without an error, a cluster has been silent.
    fn reason_of(&self, error: Option<Error>) -> Reason {
        let too_old = || Reason::Compacted { oldest: start_of_history(&self.watcher).unwrap_or(0) };
        match error {
            Some(Error::Compacted | Error::TooLarge(_)) => return too_old(),
            // A cluster was restored, so the client has to read the keys again.
            Some(Error::InvalidRequest(it)) if it.kind == ANOTHER_CLUSTER => return too_old(),
            Some(Error::InvalidRequest(it)) if is_ttl_refusal(&it.detail) => {
                return ttl_refusal(None);
            }
            Some(Error::InvalidRequest(it)) => {
                let why = it.detail.trim_end_matches('.');
                return Reason::decode_part_of_store(why).unwrap_or_else(|| Reason::invalid(why));
            }
            Some(Error::Denied(it)) if it.status == 401 => return Denial::UnknownToken.into(),
            Some(Error::Denied(it)) => return Denial::Forbidden(it.detail).into(),
            Some(error) => log::debug!("a watch of other clusters has failed: {error}"),
            None => {}
        }
        let owner = || {
            let ownership = self.wanted.node.raft()?.ownership()?;
            let slot = routing_key(&self.wanted.range).map(|it| ownership.shard_map().slot(it));
            Some(slot.map_or(ownership.cluster(), |it| &ownership.owner(it).0.id).clone())
        };
        let cluster = silent_cluster(&self.watcher).or_else(owner);
        cluster.map_or(Reason::Restoring, |cluster| Reason::Unreachable { cluster })
    }
}

fn cluster_count(ownership: &Ownership, range: &KeyRange) -> u64 {
    routing_key(range).map_or(ownership.shard_map().members().len() as u64, |_| 1)
}

fn behalf_of(wanted: &Wanted) -> Arc<Behalf> {
    let (user, memory) = (wanted.client.principal().clone(), wanted.memory.clone());
    let mut headers = HeaderMap::new();
    user_header::add(&mut headers, &user);
    let reserve = move |bytes| Some(Box::new(memory.reserve(&user, bytes).ok()?) as Reservation);
    Arc::new(Behalf { headers, reserve: Box::new(reserve) })
}
