//! Runs several nodes as a cluster: starts them, waits for a leader, and stops, kills or pauses
//! single nodes.

use std::process::Command;

use rustix::process::Signal;
use serde_json::Value;

use super::daemon::{Daemon, Exit, Setup};
use super::http::{Request, Response};
use super::poll;
use super::sandbox::Sandbox;

/// A cluster with its directory and ports.
pub struct Cluster {
    // Fields are dropped in this order, so the processes end before their directory is deleted.
    nodes: Vec<Node>,
    pub sandbox: Sandbox,
}

struct Node {
    setup: Setup,
    daemon: Option<Daemon>,
    paused: bool,
}

/// The fields of `/health` that tests use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// The HTTP status.
    pub http: u16,
    /// `ok`, or the first problem.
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
    pub fn prepare(nodes: usize, flags: &[&str]) -> Cluster {
        let sandbox = Sandbox::new();
        let ports: Vec<u16> = (0..nodes).map(|_| sandbox.port()).collect();
        let address = |port: &u16| format!("127.0.0.1:{port}");
        let node = |i: usize| {
            let mut setup = Setup::new(sandbox.root(), &format!("node{}", i + 1), ports[i]);
            let others = ports.iter().filter(|port| **port != ports[i]);
            setup.peers = others.map(address).collect();
            setup.flags = flags.iter().map(|flag| flag.to_string()).collect();
            Node { setup, daemon: None, paused: false }
        };
        let nodes = (0..nodes).map(node).collect();
        Cluster { nodes, sandbox }
    }

    /// Starts a cluster and waits for a leader.
    pub fn start(nodes: usize, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::prepare(nodes, flags);
        cluster.start_all();
        cluster.wait_leader();
        cluster
    }

    /// Starts every node that is not running.
    pub fn start_all(&mut self) {
        for i in 0..self.nodes.len() {
            self.start_node(i);
        }
    }

    /// Starts a node, unless it is running.
    pub fn start_node(&mut self, i: usize) {
        let node = &mut self.nodes[i];
        if node.daemon.is_none() {
            node.daemon = Some(node.setup.start());
            node.paused = false;
        }
    }

    /// Starts a node through another program, such as `sh`.
    pub fn start_node_through(&mut self, i: usize, program: Command) {
        let node = &mut self.nodes[i];
        assert!(node.daemon.is_none(), "the node is running");
        node.daemon = Some(node.setup.start_through(program));
    }

    /// The setup of a node, to change it before the node starts.
    pub fn setup(&mut self, i: usize) -> &mut Setup {
        &mut self.nodes[i].setup
    }

    /// The running process of a node.
    pub fn daemon(&mut self, i: usize) -> &mut Daemon {
        self.nodes[i].daemon.as_mut().expect("the node must be running")
    }

    /// The index of the node with this name.
    pub fn index_of(&self, name: &str) -> usize {
        let found = self.nodes.iter().position(|node| node.setup.name == name);
        found.unwrap_or_else(|| panic!("no node is called {name}"))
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
        self.daemon(i).freeze();
        self.nodes[i].paused = true;
    }

    /// Sends SIGCONT, so that a paused node continues.
    pub fn resume(&mut self, i: usize) {
        self.daemon(i).signal(Signal::CONT);
        self.nodes[i].paused = false;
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
    pub fn wait_health(&self, i: usize, what: &str, fits: impl Fn(&Health) -> bool) -> Health {
        let mut last = None;
        let found = poll(|| {
            last = self.health(i);
            last.clone().filter(&fits)
        });
        let name = self.name(i);
        found.unwrap_or_else(|| panic!("timed out waiting until {name} {what}: {last:?}"))
    }

    /// Waits until all running nodes that are not paused are healthy and agree on the term and on
    /// one of them as the leader. Returns the index of the leader.
    pub fn wait_leader(&mut self) -> usize {
        for node in self.nodes.iter_mut().filter(|node| !node.paused) {
            if let Some(daemon) = &mut node.daemon {
                daemon.wait_alive();
            }
        }
        let mut last = Vec::new();
        let is_running = |i: &usize| self.nodes[*i].daemon.is_some() && !self.nodes[*i].paused;
        let running: Vec<usize> = (0..self.nodes.len()).filter(is_running).collect();
        let found = poll(|| {
            last = running.iter().map(|i| self.health(*i)).collect::<Option<Vec<Health>>>()?;
            let first = last.first()?;
            let agrees = |health: &Health| {
                (health.http, &health.leader, health.term) == (200, &first.leader, first.term)
            };
            let leader = self.index_of(first.leader.as_deref()?);
            let leads =
                running.iter().zip(&last).any(|(i, it)| *i == leader && it.role == "leader");
            (leads && last.iter().all(agrees)).then_some(leader)
        });
        found.unwrap_or_else(|| panic!("timed out waiting for a common leader: {last:#?}"))
    }

    /// Waits until this node has applied everything that any other node knows to be committed now.
    pub fn wait_caught_up(&self, i: usize) {
        let others = self.others(i).into_iter().filter(|other| !self.nodes[*other].paused);
        let commits = others.filter_map(|other| Some(self.health(other)?.commit_index));
        let goal = commits.max().unwrap_or(0);
        let what = format!("has applied {goal}");
        self.wait_health(i, &what, |health| health.http == 200 && goal <= health.applied_index);
    }

    /// Sends a request to a node. The test fails if there is no answer.
    pub fn call(&self, i: usize, request: &Request<'_>) -> Response {
        let answer = self.running(i).call(request);
        answer.unwrap_or_else(|failed| panic!("{} at {}: {failed:?}", request.target, self.name(i)))
    }

    /// Writes a value through a node.
    pub fn put(&self, i: usize, target: &str, value: &[u8]) {
        self.running(i).put(target, value);
    }

    /// Reads a value through a node. The key must exist.
    pub fn get(&self, i: usize, target: &str) -> Vec<u8> {
        let value = self.running(i).read(target);
        value.unwrap_or_else(|| panic!("{} has no {target}", self.name(i)))
    }

    fn running(&self, i: usize) -> &Daemon {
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
            http: response.status,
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
