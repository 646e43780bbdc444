//! Changes the members of a running cluster, with the commands that an operator types.

use serde_json::Value;

use super::cluster::Cluster;
use super::http::Request;
use super::kv::{KvOutput, kv};
use super::wait_until;

impl Cluster {
    /// Prepares `nodes` nodes and starts only the first, as a single-node cluster. The other nodes
    /// are set up to join that cluster when they are started.
    pub fn start_only_first(nodes: usize) -> Cluster {
        let mut cluster = Cluster::prepare(nodes, &[]);
        for i in 1..nodes {
            cluster.join_through(i, 0);
        }
        let first = cluster.setup(0);
        first.peers.clear();
        first.flags = vec!["--form-after".to_owned(), "1500ms".to_owned()];
        cluster.start_node(0);
        cluster.daemon(0).wait_ready();
        cluster
    }

    /// Sets up the stopped node `i` so that it joins the cluster through `member` when it starts.
    pub fn join_through(&mut self, i: usize, member: usize) {
        let address = self.setup(member).address();
        let setup = self.setup(i);
        setup.peers.clear();
        setup.flags = vec!["--join".to_owned(), address];
    }

    /// The members that node `at` lists in `GET /cluster/nodes`.
    pub fn members(&self, at: usize) -> Vec<Value> {
        let response = self.call(at, &Request::get("/cluster/nodes"));
        response.json().as_array().cloned().unwrap_or_default()
    }

    /// Waits until exactly these nodes are members, and all of them are voters and ready for
    /// requests.
    pub fn wait_voters(&mut self, voters: &[usize]) {
        let mut wanted: Vec<String> = voters.iter().map(|i| self.name(*i).to_owned()).collect();
        wanted.sort();
        for i in voters {
            self.daemon(*i).wait_alive();
            wait_until(&format!("{wanted:?} are the voters"), || {
                let members = self.members(*i);
                let mut names: Vec<&str> = members
                    .iter()
                    .filter(|member| member["voter"] == true)
                    .filter_map(|member| member["id"].as_str())
                    .collect();
                names.sort();
                names == wanted && members.len() == wanted.len()
            });
            self.daemon(*i).wait_ready();
        }
    }

    /// Runs `kv member ...` at a node.
    pub fn kv_member(&self, at: usize, args: &[&str]) -> KvOutput {
        let port = self.ports()[at].to_string();
        kv(&[&["-p", &port, "member"], args].concat())
    }

    /// Repeats `kv member ...` until it succeeds, because the command is refused while another
    /// change or an election is in progress. "No such member" counts as success: an earlier attempt
    /// may have removed the member without being confirmed.
    pub fn repeat_kv_member(&self, at: usize, args: &[&str]) {
        wait_until(&format!("kv member {args:?} is done"), || {
            let answer = self.kv_member(at, args);
            answer.code == Some(0) || answer.err.contains("is not among the members")
        });
    }
}
