//! Sharding as one node sees it: the keys are divided among several clusters, and this node belongs
//! to one of them.
//!
//! Which slots (groups of keys with the same hash) this cluster serves is decided in its own log
//! ([`kv_service::store::ownership`]), not here. These modules do what needs the network or a
//! clock:
//!
//! - [`initial_map`] reads the shard map that a node is started with.
//! - [`acceptance`] asks the other clusters whether they would accept a first map.
//! - [`change`] changes the map for an operator.
//! - [`map_sync`] notices new maps in the log. On the leader, it also brings newer maps of other
//!   clusters into the log, and records completed slot moves in the map.
//! - [`import`] moves slots to this cluster.
//! - [`clusters`] sends requests to any cluster in the map, and [`remote`] sends the requests to
//!   other clusters.
//! - [`scatter`] lists the keys of all clusters.

pub mod acceptance;
pub mod change;
pub mod clusters;
pub mod import;
pub mod initial_map;
pub mod map_sync;
pub mod remote;
pub mod scatter;

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};

use carp::{MemberId, Ownership, ShardMap};
use tokio::sync::{Semaphore, watch};

use kv_client::tls::ClientTls;

use self::initial_map::InitialMap;
use self::remote::RemoteClusters;
use crate::observe::prometheus::Histogram;

/// How many shard maps are kept, including the current map. A client that already has one of these
/// maps can fetch just the changes since then.
const RECENT_MAPS_MAX: usize = 8;

/// How many list requests across all clusters (`?scatter`) one node serves at the same time. Each
/// request keeps one page of keys per cluster in memory.
const SCATTERS_MAX: usize = 16;

/// What a node knows about sharding in addition to what is in the log.
#[derive(Debug)]
pub struct ShardingState {
    /// The name of this node's cluster, from `--cluster-name`.
    pub cluster_name: Option<MemberId>,
    pub initial_map: Option<InitialMap>,
    pub remote: RemoteClusters,
    /// Counts requests forwarded to other clusters.
    pub forwarded: AtomicU64,
    /// Counts requests that were answered with a redirect to another cluster.
    pub redirected: AtomicU64,
    /// Counts requests that had to wait because their keys were moving.
    pub delayed_by_moves: AtomicU64,
    /// For each move that this node has completed, the longest time that a write to the moving
    /// slots might have waited.
    pub write_pauses: Histogram,
    /// The epoch (version number) of the current shard map; 0 if there is no map.
    epoch: watch::Sender<u64>,
    /// The current map and those before it, the newest last.
    recent_maps: Mutex<VecDeque<Arc<Ownership>>>,
    scatter_permits: Semaphore,
}

impl ShardingState {
    /// Creates the state from the node's startup settings.
    pub fn new(
        cluster_name: Option<MemberId>,
        initial_map: Option<InitialMap>,
        tls: Option<Arc<ClientTls>>,
        remote_requests_max: usize,
    ) -> ShardingState {
        ShardingState {
            cluster_name,
            initial_map,
            remote: RemoteClusters::new(tls, remote_requests_max),
            forwarded: AtomicU64::new(0),
            redirected: AtomicU64::new(0),
            delayed_by_moves: AtomicU64::new(0),
            write_pauses: Histogram::default(),
            epoch: watch::channel(0).0,
            recent_maps: Mutex::default(),
            scatter_permits: Semaphore::new(SCATTERS_MAX),
        }
    }

    /// Returns a receiver that gets the epoch of each new map, soon after the map has taken effect
    /// ([`map_sync`]). The epoch is 0 while there is no map.
    pub fn epochs(&self) -> watch::Receiver<u64> {
        self.epoch.subscribe()
    }

    /// The map of this epoch, if it is among the recent ones.
    pub fn recent_map(&self, epoch: u64) -> Option<ShardMap> {
        let maps = self.recent_maps.lock().unwrap_or_else(PoisonError::into_inner);
        let found = maps.iter().find(|ownership| ownership.shard_map().epoch().0 == epoch);
        found.map(|ownership| ownership.shard_map().clone())
    }

    /// Records the current map and publishes its epoch to the receivers from `epochs`.
    fn set_current_map(&self, ownership: &Arc<Ownership>) {
        let mut maps = self.recent_maps.lock().unwrap_or_else(PoisonError::into_inner);
        if maps.back().is_none_or(|last| last.shard_map().epoch() < ownership.shard_map().epoch()) {
            maps.push_back(Arc::clone(ownership));
        }
        while RECENT_MAPS_MAX < maps.len() {
            maps.pop_front();
        }
        drop(maps);
        self.epoch.send_replace(ownership.shard_map().epoch().0);
    }
}
