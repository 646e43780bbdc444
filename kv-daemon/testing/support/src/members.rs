//! Changes the members of a running cluster, with the commands that an operator types.

use serde_json::Value;

use super::cluster::Cluster;
use super::http::Request;
use super::kv::{KvOutput, kv};
use super::wait_until;

impl Cluster {
    /// Prepares the nodes and starts only the first, as a single-node cluster. The other nodes
    /// are set up to join that cluster when they are started.
    pub fn start_only_first(node_count: usize) -> Cluster {
        let mut cluster = Cluster::prepare(node_count, &[]);
        for i in 1..node_count {
            cluster.join_through(i, 0);
        }
        let first = cluster.node_setup_mut(0);
        first.peers.clear();
        first.flags = vec!["--form-after".to_owned(), "1500ms".to_owned()];
        cluster.start_node(0);
        cluster
    }

    /// Sets up a stopped node so that it joins the cluster through node `member` when it starts.
    pub fn join_through(&mut self, joining_node: usize, member: usize) {
        let address = self.node_setup_mut(member).address();
        let setup = self.node_setup_mut(joining_node);
        setup.peers.clear();
        setup.flags = vec!["--join".to_owned(), address];
    }

    /// The members that this node lists in `GET /cluster/nodes`.
    pub fn members(&self, node: usize) -> Vec<Value> {
        let response = self.call(node, &Request::get("/cluster/nodes"));
        response.json().as_array().cloned().unwrap_or_default()
    }

    /// Waits until exactly these nodes are members, and all of them are voters and ready for
    /// requests.
    pub fn wait_voters(&mut self, voters: &[usize]) {
        let mut expected_names: Vec<String> =
            voters.iter().map(|i| self.name(*i).to_owned()).collect();
        expected_names.sort();
        for i in voters {
            self.daemon(*i).wait_alive();
            wait_until(&format!("{expected_names:?} are the voters"), || {
                let members = self.members(*i);
                let mut names: Vec<&str> = members
                    .iter()
                    .filter(|member| member["voter"] == true)
                    .filter_map(|member| member["id"].as_str())
                    .collect();
                names.sort();
                names == expected_names && members.len() == expected_names.len()
            });
            self.daemon(*i).wait_ready();
        }
    }

    /// Runs `kv member ...` against this node.
    pub fn kv_member(&self, node: usize, args: &[&str]) -> KvOutput {
        let port = self.ports()[node].to_string();
        kv(&[&["-p", &port, "member"], args].concat())
    }

    /// Repeats `kv member ...` until it succeeds, because the command is refused while another
    /// change or an election is in progress. A removal is also done once the member is gone: an
    /// attempt may take effect without being confirmed.
    pub fn retry_kv_member(&self, node: usize, args: &[&str]) {
        let is_gone = |name: &str| {
            self.call(node, &Request::get(&format!("/cluster/nodes/{name}"))).status == 404
        };
        wait_until(&format!("kv member {args:?} is done"), || {
            self.kv_member(node, args).code == Some(0)
                || matches!(args, ["remove", name] if is_gone(name))
        });
    }
}
