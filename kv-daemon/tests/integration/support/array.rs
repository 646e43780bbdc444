//! Runs several clusters that share a shard map, and spare clusters that can be added to the map.
//! The map assigns each slot (a group of keys with the same hash) to one cluster. Together they are
//! called an array, as in CARP (Cache Array Routing Protocol).

use std::path::PathBuf;
use std::time::Duration;

use carp::{Change, Member, MemberId, ShardMap, SlotBits};
use futures_util::future::join_all;
use kv_client::{Client, MapChange, Precondition, Settings};
use tokio::runtime::Runtime;

use super::cluster::Cluster;
use super::daemon::Setup;
use super::http::{Request, send_once};
use super::kv::{KvOutput, kv};
use super::wait_for;
use super::{TIMEOUT, poll, wait_until};

/// The names of the clusters, by their index.
pub const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// Running clusters, and a client for them.
pub struct Array {
    /// The runtime of the client library. It is dropped first, which ends all tasks of the test.
    pub runtime: Runtime,
    pub client: Client,
    pub clusters: Vec<Cluster>,
}

/// The number and size of the clusters to start.
pub struct Shape {
    /// The number of clusters in the first shard map. With 0, there is no map.
    pub members: usize,
    /// The number of spare clusters, which start without a map. They also start without
    /// `--cluster-name`, except for the cluster at index 0.
    pub spares: usize,
    pub nodes_per_cluster: usize,
    /// The map has `2^slot_bits` slots. Slots move in groups of up to 256.
    pub slot_bits: u8,
}

impl Array {
    pub fn start(shape: Shape) -> Array {
        Array::start_with(shape, |_| {})
    }

    /// Starts the clusters, and waits until every node of each cluster in the map has that map.
    /// `adjust` is called for each node before it starts.
    pub fn start_with(shape: Shape, adjust: impl Fn(&mut Setup)) -> Array {
        let prepare = |_| Cluster::prepare(shape.nodes_per_cluster, &[]);
        let clusters: Vec<Cluster> = (0..shape.members + shape.spares).map(prepare).collect();
        let client = new_client(&clusters[0].ports());
        let mut array = Array { runtime: Runtime::new().unwrap(), client, clusters };
        let map_file = array.path("carp.json");
        if 0 < shape.members {
            let members = (0..shape.members).map(|i| array.member(i)).collect();
            let slots = SlotBits::new(shape.slot_bits).expect("a valid number of slots");
            let map = ShardMap::with_members("kv", slots, 0, members).unwrap();
            std::fs::write(&map_file, map.to_json()).unwrap();
        }
        for (i, cluster) in array.clusters.iter_mut().enumerate() {
            for node in 0..shape.nodes_per_cluster {
                let setup = cluster.setup(node);
                if i < shape.members || i == 0 {
                    setup.flags.extend(["--cluster-name", NAMES[i]].map(str::to_owned));
                }
                if i < shape.members {
                    setup.flags.extend(["--carp".to_owned(), map_file.display().to_string()]);
                }
                adjust(setup);
            }
            cluster.start_all();
        }
        for cluster in &mut array.clusters {
            cluster.wait_leader();
        }
        for port in array.clusters[..shape.members].iter().flat_map(Cluster::ports) {
            wait_until("every node has the shard map", || {
                send_once(port, &Request::get("/carp")).is_ok_and(|it| it.status == 200)
            });
        }
        array
    }

    /// A path for a file of the test.
    pub fn path(&self, name: &str) -> PathBuf {
        self.clusters[0].sandbox.path(name)
    }

    /// The port of the first node of a cluster.
    pub fn port(&self, cluster: usize) -> u16 {
        self.clusters[cluster].ports()[0]
    }

    /// The shard map entry for a cluster, with weight 1.
    pub fn member(&self, cluster: usize) -> Member {
        let ports = self.clusters[cluster].ports();
        let urls = ports.iter().map(|port| format!("http://127.0.0.1:{port}"));
        Member::new(id(NAMES[cluster]), urls.collect())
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

    /// The map as it would be right after `change`: the slots have their new targets, but have not
    /// moved yet.
    pub fn map_after(&self, change: Change) -> ShardMap {
        let mut map = self.shard_map();
        map.start_plan(&map.plan(change).unwrap()).unwrap();
        map
    }

    /// Makes a change, without waiting for the moves. Returns the epoch (version number) of the
    /// changed map.
    pub fn begin(&self, change: MapChange) -> u64 {
        let result = self.runtime.block_on(self.client.change_shard_map(&change));
        result.unwrap_or_else(|error| panic!("{change:?}: {error}")).epoch
    }

    /// Changes the members, and waits until the slots have moved.
    pub fn change(&self, change: Change) {
        self.wait_moved(self.begin(MapChange::Members(change)));
    }

    /// Waits until all clusters have a map of this epoch or later, and no slot is left to move.
    pub fn wait_moved(&self, epoch: u64) {
        let mut last = None;
        let finished = poll(|| {
            std::thread::sleep(Duration::from_millis(50));
            let progress = last.insert(self.runtime.block_on(self.client.moves()));
            progress.as_ref().ok().filter(|it| epoch <= it.epoch && it.is_finished()).map(drop)
        });
        assert!(finished.is_some(), "timed out waiting for the moves: {last:#?}");
    }

    /// Waits until the clusters together have this many keys, which shows that no moved key is
    /// still stored twice.
    pub fn wait_key_count(&self, keys: u64) {
        wait_until(&format!("the clusters together have {keys} keys"), || {
            let progress = self.runtime.block_on(self.client.moves());
            progress.is_ok_and(|it| it.reports().map(|report| report.keys).sum::<u64>() == keys)
        });
    }
}

pub fn id(name: &str) -> MemberId {
    MemberId::new(name).expect("a valid name")
}

/// Whether the map plans to move a key.
pub fn is_moving(map: &ShardMap, key: &str) -> bool {
    let slot = map.slot(key.as_bytes());
    map.owner(slot) != map.target(slot)
}

/// The first of the keys `{prefix}0`, `{prefix}1` ... that the map plans to move.
pub fn moving_key(map: &ShardMap, prefix: &str) -> String {
    let mut keys = (0..10_000).map(|number| format!("{prefix}{number}"));
    keys.find(|key| is_moving(map, key)).expect("the map moves some keys")
}

fn new_client(ports: &[u16]) -> Client {
    let servers = ports.iter().map(|port| kv_client::ServerUrl::local(*port)).collect();
    Client::new(Settings { timeout: TIMEOUT, idempotent_writes: true, ..Settings::new(servers) })
}
