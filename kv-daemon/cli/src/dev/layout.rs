//! The clusters and nodes in a `kv dev` directory: clusters `a`, `b`, `c` ..., nodes `a1`, `a2`
//! ..., each with its port. The layout is chosen once, so that each node keeps its address after a
//! restart.

use std::net::TcpListener;
use std::path::{Path, PathBuf};

use carp::{ClusterName, Member, ShardMap, SlotBits};
use kv_client::ServerUrl;
use serde::{Deserialize, Serialize};

use crate::exit::CliError;

/// The first port to try. By default, `kv` sends its requests to this port.
const FIRST_PORT: u16 = 8001;

/// The distance between the first ports of the ranges that are tried: 8001, 8011, 8021 and so on.
const PORT_STEP: u16 = 10;
/// How many port ranges are tried.
const PORT_RANGES_MAX: u16 = 100;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The clusters, in the order of their names.
    pub clusters: Vec<Cluster>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// `a`, `b`, ...
    pub name: String,
    /// The nodes, in the order of their names.
    pub nodes: Vec<Node>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// `a1`, `a2`, ...; also the name of its data directory.
    pub name: String,
    /// The port it listens on, on 127.0.0.1.
    pub port: u16,
}

impl Node {
    pub fn url(&self) -> ServerUrl {
        ServerUrl::local(self.port)
    }
}

impl Layout {
    /// A layout of 1 to 26 clusters with 1 to 9 nodes each. The nodes get consecutive ports.
    pub fn new(cluster_count: u16, nodes_per_cluster: u16, first_port: u16) -> Layout {
        let cluster = |cluster_index: u16| {
            let name = char::from(b'a' + u8::try_from(cluster_index).expect("at most 26 clusters"));
            let node = |node_index: u16| Node {
                name: format!("{name}{}", node_index + 1),
                port: first_port + cluster_index * nodes_per_cluster + node_index,
            };
            Cluster { name: name.to_string(), nodes: (0..nodes_per_cluster).map(node).collect() }
        };
        Layout { clusters: (0..cluster_count).map(cluster).collect() }
    }

    /// Like [`Layout::new`], on the first free range of ports from 8001 on.
    pub fn on_free_ports(cluster_count: u16, nodes_per_cluster: u16) -> Result<Layout, CliError> {
        (0..PORT_RANGES_MAX)
            .map(|attempt| {
                Layout::new(cluster_count, nodes_per_cluster, FIRST_PORT + attempt * PORT_STEP)
            })
            .find(|layout| layout.first_port_in_use().is_none())
            .ok_or_else(|| {
                CliError::other("no free ports were found; choose some with --port-base")
            })
    }

    /// All nodes, each with its cluster.
    pub fn nodes(&self) -> impl Iterator<Item = (&Cluster, &Node)> {
        self.clusters
            .iter()
            .flat_map(|cluster| cluster.nodes.iter().map(move |node| (cluster, node)))
    }

    pub fn nodes_per_cluster(&self) -> usize {
        self.clusters.first().map_or(0, |cluster| cluster.nodes.len())
    }

    pub fn first_port(&self) -> u16 {
        self.nodes().next().map_or(0, |(_, node)| node.port)
    }

    /// The first port that is already in use.
    pub fn first_port_in_use(&self) -> Option<u16> {
        let is_in_use = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_err();
        self.nodes().map(|(_, node)| node.port).find(is_in_use)
    }

    /// The shard map of these clusters; `None` for a single cluster, which needs none.
    pub fn shard_map(&self) -> Option<ShardMap> {
        if self.clusters.len() < 2 {
            return None;
        }
        let members = self.clusters.iter().map(|cluster| {
            let id = ClusterName::new(cluster.name.as_str()).expect("a letter is a valid name");
            // A shard map allows only 8 URLs for each cluster, so a ninth node is left out.
            let urls = cluster.nodes.iter().take(carp::shard_map::URLS_MAX);
            Member::new(id, urls.map(|node| node.url().to_string()).collect())
        });
        let map = ShardMap::with_members("dev", SlotBits::DEFAULT, 0, members.collect());
        Some(map.expect("the members have distinct names and nonzero weights"))
    }

    /// The command line arguments of a node.
    pub fn serve_arguments(&self, cluster: &Cluster, node: &Node, dir: &Path) -> Vec<String> {
        let path_text = |path: PathBuf| path.display().to_string();
        let mut arguments = vec!["serve".to_owned(), "--id".to_owned(), node.name.clone()];
        arguments.extend(["--port".to_owned(), node.port.to_string()]);
        arguments.extend(["--data-dir".to_owned(), path_text(dir.join(&node.name))]);
        let peers = cluster.nodes.iter().filter(|other| *other != node);
        let peers: Vec<String> = peers.map(|other| format!("127.0.0.1:{}", other.port)).collect();
        if !peers.is_empty() {
            arguments.extend(["--peers".to_owned(), peers.join(",")]);
        }
        if 1 < self.clusters.len() {
            arguments.extend(["--cluster-name".to_owned(), cluster.name.clone()]);
            arguments.extend(["--carp".to_owned(), path_text(dir.join(SHARD_MAP_FILE))]);
        }
        arguments
    }
}

/// The file with the shard map, in the directory of `kv dev`.
pub const SHARD_MAP_FILE: &str = "carp.json";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_ports_are_consecutive_across_clusters() {
        let layout = Layout::new(3, 3, 8001);
        let nodes: Vec<(&str, u16)> =
            layout.nodes().map(|(_, node)| (node.name.as_str(), node.port)).collect();
        assert_eq!((nodes[0], nodes[3], nodes[8]), (("a1", 8001), ("b1", 8004), ("c3", 8009)));
        assert_eq!(layout.shard_map().unwrap().slot_counts(), [5462, 5461, 5461]);
        assert_eq!(Layout::new(1, 3, 8001).shard_map(), None);
    }

    #[test]
    fn a_node_gets_its_peers_and_the_shard_map() {
        let layout = Layout::new(2, 2, 8001);
        let (cluster, node) = layout.nodes().nth(2).unwrap();
        let arguments = layout.serve_arguments(cluster, node, Path::new("/d")).join(" ");
        assert_eq!(
            arguments,
            "serve --id b1 --port 8003 --data-dir /d/b1 --peers 127.0.0.1:8004 \
             --cluster-name b --carp /d/carp.json"
        );
        let single_node = Layout::new(1, 1, 8001);
        let (cluster, node) = single_node.nodes().next().unwrap();
        let arguments = single_node.serve_arguments(cluster, node, Path::new("/d")).join(" ");
        assert_eq!(arguments, "serve --id a1 --port 8001 --data-dir /d/a1");
    }
}
