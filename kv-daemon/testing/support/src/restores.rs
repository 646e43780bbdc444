//! Restores the clusters of a sharded store, and attaches them.

use std::fs;

use super::cluster::Cluster;
use super::http::{Request, send_once};
use super::kv::{KvOutput, kv_at, kv_ok};
use super::sharded_clusters::{NAMES, ShardedClusters, ShardingLayout};
use super::wait_until;

/// What a cluster says while it is not the member.
pub const NOT_THE_MEMBER: &str = "is not the member";

impl ShardedClusters {
    /// Starts clusters of one node each, with 256 slots.
    pub fn of_single_nodes(member_count: usize, spare_count: usize) -> ShardedClusters {
        let nodes_per_cluster = 1;
        ShardedClusters::start(ShardingLayout {
            member_count,
            spare_count,
            nodes_per_cluster,
            slot_bits: 8,
        })
    }

    /// Takes a set of backups, and returns the path of its manifest.
    #[track_caller]
    pub fn back_up(&self, name: &str) -> String {
        let set = self.path(name).display().to_string();
        kv_ok(self.port(0), &format!("backup {set}"), "");
        set
    }

    /// Kills a cluster and empties its directories. The nodes keep their flags, except `--restore`.
    pub fn lose(&mut self, cluster: usize) {
        let cluster = &mut self.clusters[cluster];
        cluster.kill_all();
        for node in 0..cluster.ports().len() {
            let setup = cluster.node_setup_mut(node);
            fs::remove_dir_all(&setup.data_dir).unwrap();
            setup.flags.retain(|it| !it.starts_with("--restore"));
        }
    }

    /// Loses a cluster, and starts it at the same addresses with its file of this set.
    pub fn restore(&mut self, cluster: usize, set: &str) {
        self.lose(cluster);
        self.clusters[cluster].start_from(&format!("{set}.{}", NAMES[cluster]));
    }

    /// Attaches these clusters, at the addresses that they have in `self`.
    #[track_caller]
    pub fn attach(&self, clusters: &[usize]) {
        let output = self.try_attach(clusters, "");
        assert_eq!(output.code, Some(0), "{output:?}");
    }

    /// Runs `kv carp attach` at the first of these clusters.
    pub fn try_attach(&self, clusters: &[usize], flags: &str) -> KvOutput {
        let specs =
            clusters.iter().map(|it| format!("{}={}", NAMES[*it], self.member(*it).urls.join(",")));
        let line = format!("carp attach {} {flags}", Vec::from_iter(specs).join(" "));
        kv_at(self.port(clusters[0]), line.trim_end())
    }

    /// Puts a restored cluster at new addresses in the place of one in `self`, and returns the old one, as it is.
    pub fn replace(&mut self, cluster: usize, set: &str, node_count: usize) -> Cluster {
        let mut new = Cluster::prepare(node_count, &[]);
        new.start_from(&format!("{set}.{}", NAMES[cluster]));
        std::mem::replace(&mut self.clusters[cluster], new)
    }
}

impl Cluster {
    /// Starts all nodes with this backup.
    pub fn start_from(&mut self, file: &str) {
        for node in 0..self.ports().len() {
            self.node_setup_mut(node).flags.push(format!("--restore={file}"));
        }
        self.start_unready();
    }

    /// Starts all nodes, and waits until they have a leader. They need not serve keys.
    pub fn start_unready(&mut self) {
        self.spawn_all();
        for node in 0..self.ports().len() {
            let node = self.daemon(node);
            node.wait_alive();
            wait_until("the node has a leader", || {
                node.get("/readyz?exclude=storage").is_ok_and(|it| it.status == 200)
            });
        }
    }

    /// Waits until each node says that its cluster is not the member. None may answer for this key meanwhile.
    #[track_caller]
    pub fn assert_is_not_the_member(&mut self, key: &str) {
        for node in self.running() {
            self.daemon(node).wait_alive();
            assert_serves_no_key(self.ports()[node], key);
            self.daemon(node).wait_problem("shard-map", NOT_THE_MEMBER);
            assert_eq!(self.call(node, &Request::get("/readyz")).status, 503);
        }
    }
}

/// Writes and reads, until the node refuses both because of the shard map. Any other answer has to be a refusal too.
#[track_caller]
pub fn assert_serves_no_key(port: u16, key: &str) {
    let targets = ["", "&consistency=stale"].map(|it| format!("/kv/{key}?timeout=500ms{it}"));
    for request in [Request::put(&targets[0], b"astray"), Request::get(&targets[1])] {
        wait_until("the refusal is about the map, not about a leader", || {
            let response = send_once(port, &request).unwrap();
            assert!(matches!(response.status, 503 | 504), "{}: {response:?}", request.method);
            response.problem_kind() == "map-missing"
        });
    }
}
