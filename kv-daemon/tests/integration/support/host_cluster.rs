//! A cluster whose nodes run on simulated hosts, each with its own address. All listen on [`PORT`].

use std::sync::Mutex;
use std::time::Duration;

use super::cluster::Cluster;
use super::daemon::Daemon;
use super::hosts::Hosts;
use super::http::{Connection, Request, Response};
use super::wait_for;

pub const PORT: u16 = 8001;

pub struct HostCluster {
    // Fields are dropped in this order: first the processes end.
    nodes: Vec<Mutex<Option<Daemon>>>,
    pub hosts: Hosts,
    /// Used only for the nodes' setups and their directory. The processes are in `nodes`.
    cluster: Cluster,
}

impl HostCluster {
    /// Starts one node on each of `count` new hosts.
    ///
    /// # Errors
    /// Returns the reason if this machine cannot create network namespaces.
    pub fn start(count: usize) -> Result<HostCluster, String> {
        let hosts = Hosts::create(count)
            .map_err(|why| format!("skipped, cannot create network namespaces: {why}"))?;
        let mut cluster = Cluster::prepare(count, &["--host", "0.0.0.0", "--insecure"]);
        let address = |i: usize| format!("{}:{PORT}", hosts.address(i));
        let start = |i: usize| {
            let others = cluster.others(i);
            let setup = cluster.setup(i);
            setup.port = PORT;
            setup.peers = others.into_iter().map(address).collect();
            setup.flags.extend(["--advertise".to_owned(), address(i)]);
            Mutex::new(Some(setup.start_through(hosts.program_on(i))))
        };
        let nodes = (0..count).map(start).collect();
        Ok(HostCluster { nodes, hosts, cluster })
    }

    pub fn others(&self, i: usize) -> Vec<usize> {
        self.cluster.others(i)
    }

    /// Sends a request to node `i` from its own host, so that partitions do not affect it; `None`
    /// if there is no answer.
    pub fn ask(&self, i: usize, request: &Request<'_>) -> Option<Response> {
        let call = || Connection::open(PORT, Duration::from_secs(5)).ok()?.call(request).ok();
        self.hosts.run_on(i, call)
    }

    /// Waits until all nodes agree on a leader, and returns the leader's index.
    pub fn wait_leader(&self) -> usize {
        wait_for("a leader that all nodes know", || {
            let health = |i| Some(self.ask(i, &Request::get("/health"))?.json());
            let all: Vec<_> = (0..self.nodes.len()).map(health).collect::<Option<_>>()?;
            let leader = all.iter().position(|health| health["role"] == "leader")?;
            let name = self.cluster.name(leader);
            all.iter().all(|health| health["leader"] == name).then_some(leader)
        })
    }

    /// Sends SIGKILL to a node.
    pub fn kill(&self, i: usize) {
        *self.nodes[i].lock().expect("no thread panicked") = None;
    }
}
