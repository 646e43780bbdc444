//! Runs several nodes as a cluster: starts them, waits for a leader, and stops, kills or pauses
//! single nodes.

use std::process::Command;

use rustix::process::Signal;
use serde_json::Value;

use super::budget;
use super::daemon::{Daemon, Exit, Setup};
use super::http::{Request, Response};
use super::sandbox::Sandbox;
use super::{poll, wait_until};

/// Flags for a test that waits for a silent leader to be replaced, or for another timeout of Raft.
/// With them, a busy machine can cause an election at any time.
pub const SHORT_ELECTION_TIMEOUT: &[&str] = &["--election-timeout", "400ms"];

/// A cluster with its directory and ports.
pub struct Cluster {
    // Fields are dropped in this order, so the processes end before their directory is deleted.
    nodes: Vec<Node>,
    pub sandbox: Sandbox,
}

struct Node {
    setup: Setup,
    daemon: Option<Daemon>,
    is_paused: bool,
}

/// The fields of `/health` that tests use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// The HTTP status.
    pub http_status: u16,
    /// `ok`, or the name of the first problem that the node reports.
    pub status: String,
    /// `leader`, `follower`, `forming` ...
    pub role: String,
    pub leader: Option<String>,
    pub cluster: Option<String>,
    pub term: u64,
    /// The highest index that the node knows to be committed.
    pub commit_index: u64,
    /// The index of the last applied entry.
    pub applied_index: u64,
}

impl Cluster {
    /// Prepares nodes `node1`, `node2` ... that have each other as peers, without starting them.
    pub fn prepare(node_count: usize, flags: &[&str]) -> Cluster {
        budget::reserve(node_count);
        let sandbox = Sandbox::new();
        let ports: Vec<u16> = (0..node_count).map(|_| sandbox.reserve_port()).collect();
        let address = |port: &u16| format!("127.0.0.1:{port}");
        let node = |i: usize| {
            let mut setup = Setup::new(sandbox.root(), &format!("node{}", i + 1), ports[i]);
            let others = ports.iter().filter(|port| **port != ports[i]);
            setup.peers = others.map(address).collect();
            setup.flags = flags.iter().map(|flag| flag.to_string()).collect();
            Node { setup, daemon: None, is_paused: false }
        };
        let nodes = (0..node_count).map(node).collect();
        Cluster { nodes, sandbox }
    }

    /// Starts a cluster and waits for a leader.
    pub fn start(node_count: usize, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::prepare(node_count, flags);
        cluster.start_all();
        cluster.wait_leader();
        cluster
    }

    /// Starts one node, and waits until it has this level.
    pub fn one_at_level(level: u32) -> Cluster {
        let node = Cluster::start(1, &[&format!("--max-level={level}")]);
        wait_until("the level has risen", || {
            node.call(0, &Request::get("/cluster/status")).json()["level"] == level
        });
        node
    }

    /// Starts every node that is not running, and waits until all serve requests.
    pub fn start_all(&mut self) {
        self.start_nodes(0..self.nodes.len());
    }

    /// Starts a node, unless it is running, and waits until it serves requests.
    pub fn start_node(&mut self, i: usize) {
        self.start_nodes([i]);
    }

    /// Like [`Cluster::start_node`], for nodes that need each other to serve.
    pub fn start_nodes(&mut self, nodes: impl IntoIterator<Item = usize> + Clone) {
        nodes.clone().into_iter().for_each(|i| self.spawn_node(i));
        nodes.into_iter().for_each(|i| self.daemon(i).wait_ready());
    }

    /// Like [`Cluster::spawn_node`], for every node.
    pub fn spawn_all(&mut self) {
        (0..self.nodes.len()).for_each(|i| self.spawn_node(i));
    }

    /// Starts a node, unless it is running, and waits for nothing. This is for a node that cannot
    /// serve yet, and for a test of what happens before it does.
    pub fn spawn_node(&mut self, i: usize) {
        let node = &mut self.nodes[i];
        if node.daemon.is_none() {
            node.daemon = Some(node.setup.start());
            node.is_paused = false;
        }
    }

    /// Like [`Cluster::spawn_node`], through a wrapper program, such as `sh`.
    pub fn spawn_node_with_wrapper(&mut self, i: usize, program: Command) {
        let node = &mut self.nodes[i];
        assert!(node.daemon.is_none(), "the node is already running");
        node.daemon = Some(node.setup.start_with_wrapper(program));
    }

    /// The setup of a node, to change it before the node starts.
    pub fn node_setup_mut(&mut self, i: usize) -> &mut Setup {
        &mut self.nodes[i].setup
    }

    /// The running process of a node.
    pub fn daemon(&mut self, i: usize) -> &mut Daemon {
        self.nodes[i].daemon.as_mut().expect("the node must be running")
    }

    /// The index of the node with this name.
    pub fn index_of(&self, name: &str) -> usize {
        let index = self.nodes.iter().position(|node| node.setup.name == name);
        index.unwrap_or_else(|| panic!("no node is called {name}"))
    }

    pub fn name(&self, i: usize) -> &str {
        &self.nodes[i].setup.name
    }

    /// The ports of all nodes, running or not.
    pub fn ports(&self) -> Vec<u16> {
        self.nodes.iter().map(|node| node.setup.port).collect()
    }

    /// The indexes of all other nodes.
    pub fn others(&self, i: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|other| *other != i).collect()
    }

    /// The indexes of the nodes that have been started, and are neither stopped nor paused.
    pub fn running(&self) -> Vec<usize> {
        let is_running = |i: &usize| self.nodes[*i].daemon.is_some() && !self.nodes[*i].is_paused;
        (0..self.nodes.len()).filter(is_running).collect()
    }

    /// Sends SIGKILL to a node and waits until it has ended.
    pub fn kill(&mut self, i: usize) {
        let mut daemon = self.nodes[i].daemon.take().expect("the node must be running");
        daemon.kill();
    }

    /// Sends SIGKILL to all running nodes at once and waits until they have ended.
    pub fn kill_all(&mut self) {
        for node in &mut self.nodes {
            if let Some(daemon) = &mut node.daemon {
                daemon.signal(Signal::KILL);
            }
        }
        for node in &mut self.nodes {
            if let Some(mut daemon) = node.daemon.take() {
                daemon.wait();
            }
        }
    }

    /// Sends SIGSTOP: the process stops, but its connections stay open.
    pub fn pause(&mut self, i: usize) {
        self.daemon(i).pause();
        self.nodes[i].is_paused = true;
    }

    /// Sends SIGCONT, so that a paused node continues.
    pub fn resume(&mut self, i: usize) {
        self.daemon(i).signal(Signal::CONT);
        self.nodes[i].is_paused = false;
    }

    /// Sends SIGTERM and waits until the node has ended, with exit code 0.
    pub fn stop(&mut self, i: usize) {
        let mut daemon = self.nodes[i].daemon.take().expect("the node must be running");
        assert_eq!(daemon.terminate(), Exit::Code(0), "{} was asked to stop", self.name(i));
    }

    /// Stops all running nodes, one after the other.
    pub fn stop_all(&mut self) {
        for i in 0..self.nodes.len() {
            if self.nodes[i].daemon.is_some() {
                self.stop(i);
            }
        }
    }

    /// The health of a node; `None` if it does not answer.
    pub fn health(&self, i: usize) -> Option<Health> {
        let response = self.nodes[i].daemon.as_ref()?.get("/health").ok()?;
        Health::parse(&response)
    }

    /// Waits until the health of a node meets a condition.
    pub fn wait_health(
        &self,
        i: usize,
        description: &str,
        condition: impl Fn(&Health) -> bool,
    ) -> Health {
        let mut last_health = None;
        let health = poll(|| {
            last_health = self.health(i);
            last_health.clone().filter(&condition)
        });
        let name = self.name(i);
        health.unwrap_or_else(|| {
            panic!("timed out waiting until {name} {description}: {last_health:?}")
        })
    }

    /// Waits until the running nodes are healthy, are in the same term, and name the same running
    /// node as the leader. Paused nodes do not count as running. Returns the index of the leader.
    pub fn wait_leader(&mut self) -> usize {
        for node in self.nodes.iter_mut().filter(|node| !node.is_paused) {
            if let Some(daemon) = &mut node.daemon {
                daemon.wait_alive();
            }
        }
        let mut last_healths = Vec::new();
        let running = self.running();
        let agreed_leader = poll(|| {
            last_healths =
                running.iter().map(|i| self.health(*i)).collect::<Option<Vec<Health>>>()?;
            let first = last_healths.first()?;
            let agrees = |health: &Health| {
                (health.http_status, &health.leader, health.term)
                    == (200, &first.leader, first.term)
            };
            let leader = self.index_of(first.leader.as_deref()?);
            let leader_confirms = running
                .iter()
                .zip(&last_healths)
                .any(|(i, it)| *i == leader && it.role == "leader");
            (leader_confirms && last_healths.iter().all(agrees)).then_some(leader)
        });
        agreed_leader
            .unwrap_or_else(|| panic!("timed out waiting for a common leader: {last_healths:#?}"))
    }

    /// Reads the highest commit index of the other nodes, and waits until node `i` has applied the
    /// log up to that index.
    pub fn wait_caught_up(&self, i: usize) {
        let others = self.others(i).into_iter().filter(|other| !self.nodes[*other].is_paused);
        let commit_indexes = others.filter_map(|other| Some(self.health(other)?.commit_index));
        let target_index = commit_indexes.max().unwrap_or(0);
        let description = format!("has applied {target_index}");
        self.wait_health(i, &description, |health| {
            health.http_status == 200 && target_index <= health.applied_index
        });
    }

    /// Like [`Cluster::wait_caught_up`], but also waits until node `i` has synced those entries to
    /// its disk. A node can apply an entry before its own sync is done.
    pub fn wait_synced(&self, i: usize) {
        self.wait_caught_up(i);
        let applied_index = self.health(i).expect("the node runs").applied_index;
        wait_until(&format!("{} has synced {applied_index}", self.name(i)), || {
            let own_status = self.members(i).into_iter().find(|it| it["id"] == self.name(i));
            own_status.is_some_and(|it| Some(applied_index) <= it["match_index"].as_u64())
        });
    }

    /// Sends a request to a node. The test fails if there is no answer.
    pub fn call(&self, i: usize, request: &Request<'_>) -> Response {
        let answer = self.running_daemon(i).call(request);
        answer.unwrap_or_else(|error| panic!("{} at {}: {error:?}", request.target, self.name(i)))
    }

    /// Writes a value through a node. `target` is the path and query of the HTTP request.
    pub fn put(&self, i: usize, target: &str, value: &[u8]) {
        self.running_daemon(i).put(target, value);
    }

    /// Reads a value through a node. The key must exist.
    pub fn get(&self, i: usize, target: &str) -> Vec<u8> {
        let value = self.running_daemon(i).read_value(target);
        value.unwrap_or_else(|| panic!("{} has no {target}", self.name(i)))
    }

    fn running_daemon(&self, i: usize) -> &Daemon {
        self.nodes[i].daemon.as_ref().expect("the node must be running")
    }
}

impl Health {
    /// Parses a response to `/health`; `None` if the body has no `status` or `role`.
    pub fn parse(response: &Response) -> Option<Health> {
        let json = response.json();
        let text = |name: &str| Some(json.get(name)?.as_str()?.to_owned());
        let number = |name: &str| json.get(name).and_then(Value::as_u64).unwrap_or(0);
        Some(Health {
            http_status: response.status,
            status: text("status")?,
            role: text("role")?,
            leader: text("leader"),
            cluster: text("cluster"),
            term: number("term"),
            commit_index: number("commit_index"),
            applied_index: number("applied_index"),
        })
    }
}
