//! Runs several clusters that share a shard map, and spare clusters that can be added to the map.
//! The map assigns each slot (a group of keys with the same hash) to one cluster. A set of such
//! clusters is called an array, as in CARP (Cache Array Routing Protocol).

use std::path::PathBuf;
use std::time::Duration;

use carp::{Change, ClusterName, Member, ShardMap, SlotBits};
use futures_util::future::join_all;
use kv_client::{Client, MapChange, Precondition, Settings};
use tokio::runtime::Runtime;

use super::budget;
use super::cluster::Cluster;
use super::daemon::Setup;
use super::http::{Request, Response, send_once};
use super::kv::{KvOutput, kv};
use super::wait_for;
use super::{TIMEOUT, poll, wait_until};

/// The names of the clusters, by their index.
pub const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// Running clusters, and a client for them.
pub struct ShardedClusters {
    /// The runtime of the client library. It is dropped first, which ends all tasks of the test.
    pub runtime: Runtime,
    pub client: Client,
    pub clusters: Vec<Cluster>,
}

/// The number and size of the clusters to start.
pub struct ShardingLayout {
    /// The number of clusters in the first shard map. With 0, there is no map.
    pub member_count: usize,
    /// The number of spare clusters, which start without a map and without `--cluster-name`.
    /// Exception: if `member_count` is 0, the first spare does get a name.
    pub spare_count: usize,
    pub nodes_per_cluster: usize,
    /// The map has `2^slot_bits` slots. Slots move in groups of up to 256.
    pub slot_bits: u8,
}

impl ShardedClusters {
    /// Returns once the store has settled: until all clusters know its id, they refuse to answer for each other.
    pub fn start(layout: ShardingLayout) -> ShardedClusters {
        let mut sharded = ShardedClusters::start_with(layout, |_| {});
        sharded.settle();
        sharded
    }

    /// Starts the clusters, and waits until every node of each cluster in the map has that map.
    /// `adjust` is called for each node before it starts.
    pub fn start_with(layout: ShardingLayout, adjust: impl Fn(&mut Setup)) -> ShardedClusters {
        let mut sharded = ShardedClusters::prepare(&layout);
        for cluster in &mut sharded.clusters {
            (0..layout.nodes_per_cluster).for_each(|node| adjust(cluster.node_setup_mut(node)));
        }
        sharded.start_all(layout.member_count);
        sharded
    }

    /// Reserves the ports and writes the first map to the file `carp.json`, but starts no node.
    pub fn prepare(layout: &ShardingLayout) -> ShardedClusters {
        budget::reserve((layout.member_count + layout.spare_count) * layout.nodes_per_cluster);
        let prepare = |_| Cluster::prepare(layout.nodes_per_cluster, &[]);
        let clusters: Vec<Cluster> =
            (0..layout.member_count + layout.spare_count).map(prepare).collect();
        let client = new_client(&clusters[0].ports());
        let mut sharded = ShardedClusters { runtime: Runtime::new().unwrap(), client, clusters };
        let map_file = sharded.path("carp.json");
        if 0 < layout.member_count {
            let members = (0..layout.member_count).map(|i| sharded.member(i)).collect();
            let slots = SlotBits::new(layout.slot_bits).expect("a valid number of slots");
            let map = ShardMap::with_members("kv", slots, 0, members).unwrap();
            std::fs::write(&map_file, map.to_json()).unwrap();
        }
        for (i, cluster) in sharded.clusters.iter_mut().enumerate() {
            for node in 0..layout.nodes_per_cluster {
                let setup = cluster.node_setup_mut(node);
                if i < layout.member_count || i == 0 {
                    setup.flags.extend(["--cluster-name", NAMES[i]].map(str::to_owned));
                }
                if i < layout.member_count {
                    setup.flags.extend(["--carp".to_owned(), map_file.display().to_string()]);
                }
            }
        }
        sharded
    }

    /// Starts the clusters, and waits until every node of the first `member_count` ones has a map.
    pub fn start_all(&mut self, member_count: usize) {
        self.clusters.iter_mut().for_each(Cluster::spawn_all);
        for cluster in &mut self.clusters {
            cluster.wait_leader();
        }
        for port in self.clusters[..member_count].iter().flat_map(Cluster::ports) {
            wait_until("every node has the shard map", || {
                send_once(port, &Request::get("/carp")).is_ok_and(|it| it.status == 200)
            });
        }
    }

    /// A path for a file of the test.
    pub fn path(&self, name: &str) -> PathBuf {
        self.clusters[0].sandbox.path(name)
    }

    /// The port of the first node of a cluster.
    pub fn port(&self, cluster: usize) -> u16 {
        self.clusters[cluster].ports()[0]
    }

    /// The ports of all nodes, ordered by cluster.
    pub fn ports(&self) -> Vec<u16> {
        self.clusters.iter().flat_map(Cluster::ports).collect()
    }

    /// Sends a request to the first node of a cluster, once.
    pub fn call(&self, cluster: usize, request: &Request<'_>) -> Response {
        self.clusters[cluster].call(0, request)
    }

    /// Like [`ShardedClusters::call`], for `GET target`.
    pub fn get(&self, cluster: usize, target: &str) -> Response {
        self.call(cluster, &Request::get(target))
    }

    /// The shard map entry for a cluster, with weight 1.
    pub fn member(&self, cluster: usize) -> Member {
        let ports = self.clusters[cluster].ports();
        let urls = ports.iter().map(|port| format!("http://127.0.0.1:{port}"));
        Member::new(to_cluster_name(NAMES[cluster]), urls.collect())
    }

    /// A new client with its own copy of the shard map. At first it knows only the nodes of the
    /// first cluster.
    pub fn new_client(&self) -> Client {
        new_client(&self.clusters[0].ports())
    }

    /// Runs `kv` with the first node of the first cluster as its server.
    pub fn kv(&self, args: &[&str]) -> KvOutput {
        kv(&[&["-p", &self.port(0).to_string()], args].concat())
    }

    /// Writes each key. Its value is the key itself, repeated to fill `value_bytes` bytes.
    pub fn write_keys(&self, keys: &[String], value_bytes: usize) {
        let put = async |key: &String| {
            let value: Vec<u8> = key.bytes().cycle().take(value_bytes).collect();
            self.client.put(key.as_bytes(), value, Precondition::Always).await.unwrap();
        };
        for batch in keys.chunks(20) {
            self.runtime.block_on(join_all(batch.iter().map(put)));
        }
    }

    pub fn shard_map(&self) -> ShardMap {
        wait_for("a shard map", || self.runtime.block_on(self.client.shard_map()).ok()?)
    }

    /// The first of the keys `{prefix}0`, `{prefix}1` ... that this cluster owns.
    pub fn key_of(&self, cluster: usize, prefix: &str) -> String {
        let (map, mut keys) = (self.shard_map(), (0..10_000).map(|it| format!("{prefix}{it}")));
        let is_owned =
            |key: &String| map.route(key.as_bytes()).member.id.as_str() == NAMES[cluster];
        keys.find(is_owned).expect("the cluster owns a slot")
    }

    /// The map as it would be right after `change`: the slots have their new targets (planned
    /// owners), but have not moved yet.
    pub fn map_after(&self, change: Change) -> ShardMap {
        let mut map = self.shard_map();
        map.start_plan(&map.plan(change).unwrap()).unwrap();
        map
    }

    /// Changes the shard map, without waiting for the slots to move. Returns the epoch (version
    /// number) of the changed map.
    pub fn start_change(&self, change: MapChange) -> u64 {
        let result = self.runtime.block_on(self.client.change_shard_map(&change));
        result.unwrap_or_else(|error| panic!("{change:?}: {error}")).epoch
    }

    /// Changes the members, and waits until the slots have moved.
    pub fn change_and_wait(&self, change: Change) {
        self.wait_for_moves(self.start_change(MapChange::Members(change)));
    }

    /// Runs `kv carp move`. It settles first, because that command needs the level of every cluster.
    pub fn move_tag(&mut self, tag: &str, cluster: &str) {
        self.settle();
        let output = self.kv(&["carp", "move", tag, cluster]);
        assert_eq!(output.code, Some(0), "{output:?}");
    }

    /// Waits until all clusters have a map of this epoch or later, and no slot is left to move. Each new map
    /// renews the timeout, because a slow machine takes long for many slots.
    pub fn wait_for_moves(&self, epoch: u64) {
        let (mut last_progress, mut seen_epoch) = (None, epoch);
        for _ in 0..10_000 {
            let news = poll(|| {
                std::thread::sleep(Duration::from_millis(100));
                let progress = last_progress
                    .insert(self.runtime.block_on(self.client.moves()))
                    .as_ref()
                    .ok()?;
                let is_finished = epoch <= progress.epoch && progress.is_finished();
                (is_finished || seen_epoch < progress.epoch)
                    .then_some((is_finished, progress.epoch))
            });
            match news {
                Some((true, _)) => return,
                Some((false, newer)) => seen_epoch = newer,
                None => break,
            }
        }
        panic!("timed out waiting for the moves: {last_progress:#?}");
    }

    /// Waits until the clusters together have this many keys, which shows that no moved key is
    /// still stored twice.
    pub fn wait_key_count(&self, key_count: u64) {
        wait_until(&format!("the clusters together have {key_count} keys"), || {
            let progress = self.runtime.block_on(self.client.moves());
            progress
                .is_ok_and(|it| it.reports().map(|report| report.keys).sum::<u64>() == key_count)
        });
    }
}

/// The map that the node at this port has now.
pub fn shard_map_at(port: u16) -> ShardMap {
    let response = send_once(port, &Request::get("/carp")).unwrap();
    ShardMap::from_json(&response.body).unwrap_or_else(|problem| panic!("{port}: {problem}"))
}

/// Whether the map has the id of each member's Raft cluster.
pub fn has_member_ids(map: &ShardMap) -> bool {
    map.members().iter().all(|it| map.cluster_id(&it.id).is_some())
}

pub fn to_cluster_name(name: &str) -> ClusterName {
    ClusterName::new(name).expect("a valid name")
}

/// Whether the map plans to move a key.
pub fn is_moving(map: &ShardMap, key: &str) -> bool {
    let slot = map.slot(key.as_bytes());
    map.owner(slot) != map.target(slot)
}

/// The first of the keys `{prefix}0`, `{prefix}1` ... that the map plans to move.
pub fn find_moving_key(map: &ShardMap, prefix: &str) -> String {
    let mut keys = (0..10_000).map(|number| format!("{prefix}{number}"));
    keys.find(|key| is_moving(map, key)).expect("the map moves some keys")
}

fn new_client(ports: &[u16]) -> Client {
    let servers = ports.iter().map(|port| kv_client::ServerUrl::local(*port)).collect();
    Client::new(Settings { timeout: TIMEOUT, idempotent_writes: true, ..Settings::new(servers) })
}
