//! A cluster whose nodes run on simulated hosts, each with its own address. All listen on [`PORT`].

use std::sync::Mutex;
use std::time::Duration;

use kv_benchmark::hosts::Hosts;

use super::cluster::Cluster;
use super::daemon::Daemon;
use super::http::{Connection, Request, Response};
use super::{skip, wait_for};

pub const PORT: u16 = 8001;

/// Where this machine cannot create network namespaces, reports a skip and returns `None`.
pub fn create_hosts(count: usize) -> Option<Hosts> {
    let hosts = Hosts::create(count);
    hosts.inspect_err(|why| skip(&format!("no network namespace can be made: {why}"))).ok()
}

pub struct HostCluster {
    // Fields are dropped from top to bottom, so the processes end before their hosts and their
    // directory are removed.
    processes: Vec<Mutex<Option<Daemon>>>,
    pub hosts: Hosts,
    /// Used only for the nodes' setups and their directory. The processes are in `processes`.
    cluster: Cluster,
}

impl HostCluster {
    /// Starts one node on each of `count` new hosts. `None` without namespaces.
    pub fn start(count: usize) -> Option<HostCluster> {
        HostCluster::start_with_flags(count, &[])
    }

    pub fn start_with_flags(count: usize, flags: &[&str]) -> Option<HostCluster> {
        let hosts = create_hosts(count)?;
        let flags = [flags, &["--host", "0.0.0.0", "--insecure"]].concat();
        let mut cluster = Cluster::prepare(count, &flags);
        let address = |i: usize| format!("{}:{PORT}", hosts.address(i));
        let start_node = |i: usize| {
            let others = cluster.others(i);
            let setup = cluster.node_setup_mut(i);
            setup.port = PORT;
            setup.peers = others.into_iter().map(address).collect();
            setup.flags.extend(["--advertise".to_owned(), address(i)]);
            Mutex::new(Some(setup.start_with_wrapper(hosts.command_on(i))))
        };
        let processes = (0..count).map(start_node).collect();
        let cluster = HostCluster { processes, hosts, cluster };
        // A node that is cut off before its cluster has risen serves nothing.
        let is_ready = |i| cluster.ask(i, &Request::get("/readyz")).filter(|it| it.status == 200);
        (0..count).for_each(|i| drop(wait_for("the node is ready", || is_ready(i))));
        Some(cluster)
    }

    pub fn others(&self, i: usize) -> Vec<usize> {
        self.cluster.others(i)
    }

    /// Sends a request to node `i` from the node's own host, so that no partition can block the
    /// request. Returns `None` if there is no answer.
    pub fn ask(&self, i: usize, request: &Request<'_>) -> Option<Response> {
        let call = || Connection::open(PORT, Duration::from_secs(5)).ok()?.call(request).ok();
        self.hosts.run_on(i, call)
    }

    /// Waits until all nodes agree on a leader, and returns the leader's index.
    pub fn wait_leader(&self) -> usize {
        wait_for("a leader that all nodes know", || {
            let health = |i| Some(self.ask(i, &Request::get("/health"))?.json());
            let health_reports: Vec<_> =
                (0..self.processes.len()).map(health).collect::<Option<_>>()?;
            let leader = health_reports.iter().position(|health| health["role"] == "leader")?;
            let name = self.cluster.name(leader);
            health_reports.iter().all(|health| health["leader"] == name).then_some(leader)
        })
    }

    /// Sends SIGKILL to a node.
    pub fn kill(&self, i: usize) {
        *self.processes[i].lock().expect("no thread panicked") = None;
    }
}
