//! Sharding as one node sees it: the keys are divided among several clusters, and this node belongs
//! to one of them.
//!
//! The cluster's own log decides which slots (groups of keys with the same hash) the cluster serves
//! ([`kv_service::store::ownership`]). The modules here do the work that needs the network or a
//! clock:
//!
//! - [`initial_map`] reads the shard map (the assignment of slots to clusters) that a node is
//!   started with.
//! - [`acceptance`] checks, before this cluster installs its first shard map, that the other
//!   clusters would accept that map too.
//! - [`serving`] holds the decision whether this cluster may serve.
//! - [`remote`] sends requests to the other clusters.

pub mod acceptance;
pub mod initial_map;
pub mod page_ttls;
pub mod read_details;
mod relayed_body;
pub mod remote;
pub mod serving;
pub mod written_in;

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use carp::{ClusterName, Ownership, ShardMap};
use kv_client::internal::delegate::Delegate;
use kv_client::tls::ClientTls;
use kv_service::sharding::map_sync::MapFile;
use kv_service::sharding::serving::Serving;
use raft_core::types::Time;
use tokio::sync::watch;

use self::remote::RemoteClusters;
use self::serving::SharedServing;
use crate::telemetry::prometheus::Histogram;

/// How many shard maps are kept, including the current map. A client that already has one of these
/// maps can fetch just the changes since then.
const RECENT_MAPS_MAX: usize = 8;

/// What a node knows about sharding in addition to what is in the log.
pub struct ShardingState {
    /// The name of this node's cluster, from `--cluster-name`.
    pub cluster_name: Option<ClusterName>,
    pub initial_map: Option<MapFile>,
    pub serving: SharedServing,
    /// The epoch that this cluster had when it last refused a map through this node; 0 if never.
    pub epoch_at_refusal: AtomicU64,
    pub remote_clusters: RemoteClusters,
    /// For the reports of the coordinator, whose leader is sought while other requests stay with a node that works.
    pub remote_coordinator: RemoteClusters,
    /// The client that the watches of other clusters share.
    pub delegate: Mutex<Weak<Delegate>>,
    polls: Mutex<Polls>,
    /// Counts requests forwarded to other clusters.
    pub forwarded_requests: AtomicU64,
    /// Counts requests that were answered with a redirect to another cluster.
    pub redirected_requests: AtomicU64,
    /// Counts requests that had to wait because their keys were moving.
    pub requests_delayed_by_moves: AtomicU64,
    /// How long moves have paused writes. Each move that this node completes adds one sample: the
    /// longest time that a write to the moving slots might have waited.
    pub write_pause_durations: Histogram,
    /// The epoch (version number) of the current shard map; 0 if there is no map.
    epoch_sender: watch::Sender<u64>,
    /// The current map and those before it, the newest last. Each map is held as part of an
    /// [`Ownership`], which also has the state of this cluster's slots.
    recent_maps: Mutex<VecDeque<Arc<Ownership>>>,
}

/// What the last round of this node's `MapSync` has found. A follower has the default.
#[derive(Clone, Copy, Default)]
pub struct Polls {
    pub relies_on_coordinator: bool,
    pub vouches_until: Option<Time>,
}

impl ShardingState {
    /// Creates the state from the node's startup settings.
    pub fn new(
        cluster_name: Option<ClusterName>,
        initial_map: Option<MapFile>,
        tls: Option<Arc<ClientTls>>,
        remote_requests_max: usize,
    ) -> ShardingState {
        let remote_clusters = RemoteClusters::new(tls, remote_requests_max);
        ShardingState {
            serving: SharedServing::new(Serving::new(cluster_name.clone(), initial_map.is_some())),
            cluster_name,
            initial_map,
            epoch_at_refusal: AtomicU64::new(0),
            remote_coordinator: remote_clusters.with_own_preferences(),
            remote_clusters,
            delegate: Mutex::default(),
            polls: Mutex::default(),
            forwarded_requests: AtomicU64::new(0),
            redirected_requests: AtomicU64::new(0),
            requests_delayed_by_moves: AtomicU64::new(0),
            write_pause_durations: Histogram::default(),
            epoch_sender: watch::channel(0).0,
            recent_maps: Mutex::default(),
        }
    }

    pub fn polls(&self) -> Polls {
        *self.polls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_polls(&self, polls: Polls) {
        *self.polls.lock().unwrap_or_else(PoisonError::into_inner) = polls;
    }

    /// Returns a receiver that gets the epoch of each new map, soon after the map has taken effect
    /// ([`map_sync`]). The epoch is 0 while there is no map.
    pub fn subscribe_to_epochs(&self) -> watch::Receiver<u64> {
        self.epoch_sender.subscribe()
    }

    /// The map of this epoch, if it is among the recent ones.
    pub fn recent_map(&self, epoch: u64) -> Option<ShardMap> {
        let maps = self.recent_maps.lock().unwrap_or_else(PoisonError::into_inner);
        let ownership = maps.iter().find(|ownership| ownership.shard_map().epoch().0 == epoch);
        ownership.map(|ownership| ownership.shard_map().clone())
    }

    /// Records the current map and publishes its epoch to the receivers from `subscribe_to_epochs`.
    pub fn set_current_map(&self, ownership: &Arc<Ownership>) {
        let mut maps = self.recent_maps.lock().unwrap_or_else(PoisonError::into_inner);
        if maps.back().is_none_or(|last| last.shard_map().epoch() < ownership.shard_map().epoch()) {
            maps.push_back(Arc::clone(ownership));
        }
        while RECENT_MAPS_MAX < maps.len() {
            maps.pop_front();
        }
        drop(maps);
        self.epoch_sender.send_replace(ownership.shard_map().epoch().0);
    }
}
