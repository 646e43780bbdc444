//! The processes of a cluster of raft-kv or etcd. Both are asked the same questions, over gRPC.

use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use kv_client::grpc::Channel;
use kv_client::tls::ClientTls;
use kv_client::{Client, HttpRequest, ServerUrl, Settings};
use kv_proto::{StatusRequest, StatusResponse};
use kv_test_support::command::add_etcd_member_flags;
use kv_test_support::log::{Log, end_of_log};
use kv_test_support::ports::Ports;
use kv_test_support::process::Process;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout_at};

use crate::delay::{Relay, Slowdown};
use crate::hosts::Hosts;
use crate::programs::command;
use crate::threads::ThreadTimes;
use crate::{Result, Run, load, machine, note, tls};

pub const NODE_COUNT: usize = 3;

/// How long a part waits for something that must happen. The machine may be slow and busy.
pub const WAIT_MAX: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum System {
    RaftKv,
    Etcd,
    /// etcd with the shortest election timeout that raft-kv has by default.
    EtcdWithOurTimeouts,
}

impl System {
    pub fn name(self) -> &'static str {
        match self {
            System::RaftKv => "raft-kv",
            System::Etcd => "etcd",
            System::EtcdWithOurTimeouts => "etcd with raft-kv's timeouts",
        }
    }
}

pub struct Cluster {
    // Fields are dropped in this order, so the processes end before their data is removed.
    pub nodes: Vec<Node>,
    pub system: System,
    /// [`WAIT_MAX`], unless the store is very large.
    pub wait_max: Duration,
    dir: TempDir,
    /// Added to each round trip between nodes. If it is set, each node is behind a relay.
    delay: Option<Duration>,
    /// Set if the nodes use TLS, with the certificates in `dir`.
    tls: Option<Arc<ClientTls>>,
    relays: Vec<Relay>,
    ports: Ports,
}

/// A node. Its process is killed on drop.
pub struct Node {
    pub name: String,
    pub url: ServerUrl,
    /// Where the other nodes reach it.
    peer_address: String,
    tls: Option<Arc<ClientTls>>,
    command: Command,
    log: Log,
    process: Option<Process>,
}

impl Cluster {
    /// Starts three nodes on the loopback interface, and waits until they accept writes.
    pub async fn start(run: &Run, system: System) -> Result<Cluster> {
        Cluster::start_with_delay(run, system, Duration::ZERO).await
    }

    /// Like [`Cluster::start`]. Each round trip between nodes takes `delay` longer.
    pub async fn start_with_delay(run: &Run, system: System, delay: Duration) -> Result<Cluster> {
        let delay = (!delay.is_zero()).then_some(delay);
        let mut cluster = Cluster::prepare_with(run, system, None, delay, false)?;
        cluster.start_nodes(&[]).await?;
        Ok(cluster)
    }

    /// Like [`Cluster::start_with_delay`], with TLS for clients and between nodes.
    pub async fn start_with_tls(run: &Run, system: System, delay: Duration) -> Result<Cluster> {
        let mut cluster = Cluster::prepare_with(run, system, None, Some(delay), true)?;
        cluster.start_nodes(&[]).await?;
        Ok(cluster)
    }

    /// Like [`Cluster::start`], with the relays that [`Cluster::slow_down_links`] needs.
    pub async fn start_with_relays(run: &Run, system: System) -> Result<Cluster> {
        let mut cluster = Cluster::prepare_with(run, system, None, Some(Duration::ZERO), false)?;
        cluster.start_nodes(&[]).await?;
        Ok(cluster)
    }

    /// Chooses addresses and directories, but starts nothing. With `hosts`, node `i` is on host `i`.
    pub fn prepare(run: &Run, system: System, hosts: Option<&Hosts>) -> Result<Cluster> {
        Cluster::prepare_with(run, system, hosts, None, false)
    }

    /// Prepares nodes of raft-kv that share their certificates, but have no peers: each is a cluster of its own.
    pub fn prepare_lone_nodes(run: &Run, count: usize, uses_tls: bool) -> Result<Cluster> {
        let mut cluster = Cluster::without_nodes(run, System::RaftKv, None, uses_tls)?;
        for _ in 0..count {
            cluster.prepare_node(run, None)?;
        }
        Ok(cluster)
    }

    fn without_nodes(
        run: &Run,
        system: System,
        delay: Option<Duration>,
        uses_tls: bool,
    ) -> Result<Cluster> {
        let dir = TempDir::new_in(&run.data_dir)?;
        Ok(Cluster {
            nodes: Vec::new(),
            system,
            wait_max: WAIT_MAX,
            tls: uses_tls.then(|| tls::make_certificates(run, dir.path())).transpose()?,
            dir,
            delay,
            relays: Vec::new(),
            ports: Ports::default(),
        })
    }

    fn prepare_with(
        run: &Run,
        system: System,
        hosts: Option<&Hosts>,
        delay: Option<Duration>,
        uses_tls: bool,
    ) -> Result<Cluster> {
        let mut cluster = Cluster::without_nodes(run, system, delay, uses_tls)?;
        for _ in 0..NODE_COUNT {
            cluster.prepare_node(run, hosts)?;
        }
        let addresses = cluster.nodes.iter().map(|it| it.peer_address.clone());
        let addresses: Vec<String> = addresses.collect();
        let etcd_members = cluster
            .nodes
            .iter()
            .map(|it| format!("{}={}://{}", it.name, cluster.scheme(), it.peer_address));
        let etcd_members = Vec::from_iter(etcd_members).join(",");
        for (i, node) in cluster.nodes.iter_mut().enumerate() {
            let peers = [&addresses[..i], &addresses[i + 1..]].concat().join(",");
            match system {
                System::RaftKv => node.command.args(["--peers", &peers, "--form-after=0s"]),
                _ => node.command.args(["--initial-cluster", &etcd_members]),
            };
        }
        Ok(cluster)
    }

    fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    fn prepare_node(&mut self, run: &Run, hosts: Option<&Hosts>) -> Result<&mut Node> {
        let (i, scheme) = (self.nodes.len(), self.scheme());
        let name = format!("node{}", i + 1);
        let host = hosts.map_or(Ipv4Addr::LOCALHOST.to_string(), |hosts| hosts.address(i));
        let [port, peer_port] =
            [self.ports.reserve(1)?, self.ports.reserve(1)?].map(|it| it.to_string());
        let [url, peer_url] = [&port, &peer_port].map(|port| format!("{scheme}://{host}:{port}"));
        let program = match self.system {
            System::RaftKv => &run.programs.daemon,
            _ => &run.programs.etcd.as_ref().ok_or("etcd is not installed")?.0,
        };
        let mut command = match hosts {
            Some(hosts) => {
                let on_host = hosts.command_on(i);
                let mut command = command(on_host.get_program());
                command.args(on_host.get_args()).arg(program);
                command
            }
            None => command(program),
        };
        command.arg("--data-dir").arg(self.dir.path().join(&name));
        if self.system == System::RaftKv {
            command.args(["--id", &name, "--host", &host, "--port", &port]);
            command.args(hosts.map(|_| "--insecure"));
        } else {
            add_etcd_member_flags(&mut command, &name, &url, &peer_url);
            command.arg("--quota-backend-bytes=8589934592");
        }
        if self.tls.is_some() {
            tls::add_flags(&mut command, self.system, self.dir.path());
        }
        let is_ours = self.system == System::RaftKv;
        let mut peer_address = format!("{host}:{}", if is_ours { port } else { peer_port });
        if let Some(delay) = self.delay {
            let relay = Relay::start(peer_address, delay / 2)?;
            peer_address = relay.address.to_string();
            self.relays.push(relay);
            command.arg(match is_ours {
                true => format!("--advertise={peer_address}"),
                false => format!("--initial-advertise-peer-urls={scheme}://{peer_address}"),
            });
        }
        if self.system == System::EtcdWithOurTimeouts {
            // etcd waits for 6 to 11 ticks of 80 ms, and the first may come at once: 400 to 880 ms.
            // No number of our 75 ms gives that lower bound.
            command.args(["--heartbeat-interval=80", "--election-timeout=480"]);
        }
        let log = Log::open(&self.dir.path().join(format!("{name}.log")))?;
        command.stdout(log.stdio()).stderr(log.stdio());
        self.nodes.push(Node {
            name,
            url: url.parse()?,
            peer_address,
            tls: self.tls.clone(),
            command,
            log,
            process: None,
        });
        Ok(&mut self.nodes[i])
    }

    /// Starts the prepared nodes with further flags, and waits until they agree on a leader.
    pub async fn start_nodes(&mut self, flags: &[&str]) -> Result {
        for node in &mut self.nodes {
            node.start_with(flags)?;
        }
        self.leader().await.map(drop)
    }

    /// Starts one more node of raft-kv, which asks to be added. Returns its index.
    pub fn join(&mut self, run: &Run) -> Result<usize> {
        let member = self.nodes[0].url.authority().to_owned();
        let node = self.prepare_node(run, None)?;
        node.start_with(&["--join", &member])?;
        Ok(self.nodes.len() - 1)
    }

    /// Waits until all nodes name the same leader, and returns its index.
    pub async fn leader(&self) -> Result<usize> {
        let ask = async || {
            let mut ids_and_leaders = Vec::new();
            for node in &self.nodes {
                let (channel, request) = (node.channel().await?, StatusRequest::default());
                let status: StatusResponse =
                    load::call(&channel, "Maintenance/Status", &request).await?;
                ids_and_leaders.push((status.header.unwrap_or_default().member_id, status.leader));
            }
            let is_named_by_all = |id| id != 0 && ids_and_leaders.iter().all(|it| it.1 == id);
            Ok(ids_and_leaders.iter().position(|it| is_named_by_all(it.0)).ok_or("no leader")?)
        };
        self.wait_for("a leader", ask).await
    }

    /// Calls `ask` until it succeeds. Gives up after `wait_max`, or when a node has ended by
    /// itself, and then shows the end of each node's log.
    pub async fn wait_for<T>(&self, what: &str, ask: impl AsyncFn() -> Result<T>) -> Result<T> {
        let (deadline, mut last_error) = (Instant::now() + self.wait_max, "no answer".into());
        while Instant::now() < deadline {
            match timeout_at(deadline, ask()).await {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(error)) => last_error = error,
                Err(_) => break,
            }
            if let Some(node) = self.nodes.iter().find(|it| it.has_ended()) {
                last_error = format!("{} has ended", node.name).into();
                break;
            }
            sleep(Duration::from_millis(10)).await;
        }
        self.nodes.iter().for_each(Node::show_end_of_log);
        Err(format!("{}: waited in vain for {what}: {last_error}", self.system.name()).into())
    }

    /// A client of our HTTP API that begins with node `first`.
    pub fn client(&self, first: usize) -> Client {
        let mut servers: Vec<ServerUrl> = self.nodes.iter().map(|it| it.url.clone()).collect();
        servers.rotate_left(first);
        Client::new(Settings { timeout: load::REQUEST_TIMEOUT, ..Settings::new(servers) })
    }

    /// Makes each node of raft-kv finish its snapshots, so that they disturb no later measurement.
    pub async fn finish_snapshots(&self) -> Result {
        let finish = |node: &Node| {
            let client = node.client();
            self.wait_for("a snapshot", async move || Ok(client.take_snapshot().await?))
        };
        let running = self.nodes.iter().filter(|it| it.process.is_some());
        futures_util::future::try_join_all(running.map(finish)).await.map(drop)
    }

    /// Adds `delay` each way to all links between node `i` and the others, whoever has opened them.
    pub fn slow_down_links(&self, i: usize, delay: Duration) -> Result {
        let pid = self.nodes[i].process.as_ref().ok_or("the node is not running")?.pid();
        for (target, relay) in self.relays.iter().enumerate() {
            relay.slow_down(Slowdown { delay, opener: (target != i).then_some(pid) });
        }
        Ok(())
    }

    /// Kills node `i`, and removes its data.
    pub fn wipe(&mut self, i: usize) -> Result {
        self.nodes[i].kill();
        Ok(fs::remove_dir_all(self.dir.path().join(&self.nodes[i].name))?)
    }

    /// The size of the largest data directory.
    pub fn disk_bytes(&self) -> u64 {
        let bytes_of = |node: &Node| machine::dir_bytes(&self.dir.path().join(&node.name));
        self.nodes.iter().map(bytes_of).max().unwrap_or(0)
    }

    /// What all nodes together have sent to the disk.
    pub fn written_bytes(&self) -> Option<f64> {
        self.nodes.iter().map(|node| machine::written_bytes(node.process.as_ref()?.pid())).sum()
    }

    pub fn thread_times(&self) -> Option<ThreadTimes> {
        self.nodes.iter().map(Node::thread_times).collect()
    }

    /// The processor time of all nodes together.
    pub fn cpu_seconds(&self) -> Option<f64> {
        self.nodes.iter().map(|node| machine::cpu_seconds(node.process.as_ref()?.pid())).sum()
    }
}

impl Node {
    pub fn start(&mut self) -> Result {
        self.process = Some(Process::spawn(&self.name, &mut self.command, self.log.clone())?);
        Ok(())
    }

    /// Adds flags, which later starts keep.
    pub fn start_with(&mut self, flags: &[&str]) -> Result {
        self.command.args(flags);
        self.start()
    }

    /// `kill -9`, without waiting for the process to end.
    pub fn send_kill(&self) -> Result {
        self.signal(Signal::KILL)
    }

    /// Stops the process, and leaves its connections open.
    pub fn freeze(&self) -> Result {
        self.signal(Signal::STOP)
    }

    pub fn thaw(&self) -> Result {
        self.signal(Signal::CONT)
    }

    /// `kill -9`. Returns when the process has ended.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// A client of our HTTP API that uses only this node, and waits long for answers.
    pub fn client(&self) -> Client {
        Client::new(Settings {
            timeout: WAIT_MAX,
            tls: self.tls.clone(),
            ..Settings::new(vec![self.url.clone()])
        })
    }

    /// Opens a gRPC connection.
    pub async fn channel(&self) -> Result<Channel> {
        Ok(tokio::time::timeout(WAIT_MAX, self.client().channel(&self.url)).await??)
    }

    pub async fn channels(&self, count: usize) -> Result<Vec<Channel>> {
        futures_util::future::try_join_all((0..count).map(|_| self.channel())).await
    }

    /// A metric of raft-kv that has no labels; NaN if the node does not have it.
    pub async fn metric(&self, name: &str) -> Result<f64> {
        let response =
            self.client().request_to_server(&self.url, HttpRequest::get("/metrics")).await?;
        let value_in = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
        Ok(String::from_utf8_lossy(&response.body).lines().find_map(value_in).unwrap_or(f64::NAN))
    }

    pub fn read_bytes(&self) -> Option<f64> {
        machine::read_bytes(self.process.as_ref()?.pid())
    }

    pub fn thread_times(&self) -> Option<ThreadTimes> {
        ThreadTimes::of(self.process.as_ref()?.pid())
    }

    pub fn resident_bytes(&self) -> Option<f64> {
        machine::resident_bytes(self.process.as_ref()?.pid())
    }

    pub fn take_peak_bytes(&self) -> Option<f64> {
        machine::take_peak_bytes(self.process.as_ref()?.pid())
    }

    fn signal(&self, signal: Signal) -> Result {
        self.process.as_ref().ok_or("the node is not running")?.signal(signal);
        Ok(())
    }

    fn has_ended(&self) -> bool {
        self.process.as_ref().is_some_and(Process::has_ended)
    }

    fn show_end_of_log(&self) {
        note(format_args!("{}", end_of_log(&self.name, &self.log.text(), 10)));
    }
}
