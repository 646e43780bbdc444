//! The machines of a round as the operator knows them, and the few things that all steps do with them.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use std::{fs, thread};

use kv_client::tls::{ALPN_HTTP, ClientTls, TlsFiles};
use kv_client::{Client, HttpRequest, Settings};
use kv_test_support::TIMEOUT;
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::history::{History, Time};
use crate::shell::Shell;
use crate::{Counts, Result};

/// The certificates are valid for this many hosts.
const HOSTS_MAX: u8 = 120;
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);

/// Problems that describe the past, or the machine that runs the round.
const LASTING_PROBLEMS: [&str; 5] =
    ["leader-changes", "restore-flag", "slow-disk", "slow-follower", "slow-leader"];

const TLS_FLAGS: &str = "--tls-cert=certs/node.pem --tls-key=certs/node-key.pem \
    --peer-cert=certs/node.pem --peer-key=certs/node-key.pem --peer-ca=certs/ca.pem";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    Plain,
    WithVolume,
    /// ext4 on a loop device, whose power can be cut.
    Loop,
}

#[derive(Clone, Debug)]
pub struct Node {
    /// The name of its disk and its log.
    pub machine: String,
    /// Unique only within its cluster, as with people who keep the names of the manual.
    pub id: String,
    /// Its cluster is `cluster-N` in its store.
    pub cluster: u8,
    /// Whether it belongs to the second store.
    pub is_neighbour: bool,
    pub host: u8,
    pub disk: Disk,
    pub is_old: bool,
    /// Whether clients are given its address.
    pub is_in_service: bool,
}

#[derive(Default)]
pub struct State {
    pub nodes: Vec<Node>,
    /// What the running steps have reserved.
    pub claims: BTreeSet<String>,
    pub tls: Option<Arc<ClientTls>>,
    /// The tokens of the users `root` and `team`, once rights are on.
    pub tokens: Option<(String, String)>,
    /// When the revocation of the team's grant was acknowledged, unless it may have it again.
    pub revoked_at: Option<Time>,
    pub counts: Counts,
    hosts: u8,
}

pub struct Site {
    pub shell: Shell,
    pub runtime: Runtime,
    state: Mutex<State>,
    history: Mutex<History>,
    failure: Mutex<Option<String>>,
}

impl Node {
    pub fn address(&self) -> String {
        format!("10.77.0.{}:8001", self.host)
    }

    pub fn dir(&self) -> String {
        format!("disks/{}/data", self.machine)
    }

    pub fn is_beside(&self, other: &Node) -> bool {
        (self.cluster, self.is_neighbour) == (other.cluster, other.is_neighbour)
    }

    pub fn exit_code(&self) -> Option<String> {
        let text = fs::read_to_string(format!("{}.exit", self.host)).ok()?;
        text.strip_suffix('\n').map(String::from)
    }
}

impl State {
    pub fn cluster_of(&self, node: &Node) -> Vec<Node> {
        self.nodes.iter().filter(|it| it.is_beside(node)).cloned().collect()
    }

    pub fn in_service(&self) -> Vec<Node> {
        self.nodes.iter().filter(|it| it.is_in_service).cloned().collect()
    }

    pub fn neighbours(&self) -> Vec<Node> {
        self.nodes.iter().filter(|it| it.is_neighbour).cloned().collect()
    }
}

pub fn join<T>(items: &[T], separator: &str, text: impl Fn(&T) -> String) -> String {
    Vec::from_iter(items.iter().map(text)).join(separator)
}

pub fn hosts(nodes: &[Node]) -> String {
    join(nodes, " ", |it| it.host.to_string())
}

impl Site {
    pub fn new() -> Result<Site> {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build()?;
        let (state, history, failure) = Default::default();
        Ok(Site { shell: Shell::new()?, runtime, state, history, failure })
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }

    pub fn now(&self) -> Time {
        (self.shell.seconds() * 1e9) as Time
    }

    /// Keeps the first failure, which ends the round.
    pub fn record(&self, who: &str, result: Result) {
        if let Err(why) = result {
            let why = format!("at {:.1} s, {who}: {why}", self.shell.seconds());
            self.failure.lock().unwrap().get_or_insert(why);
        }
    }

    pub fn count(&self, name: String) {
        *self.state().counts.entry(name).or_default() += 1;
    }

    pub fn failure(&self) -> Result {
        self.failure.lock().unwrap().clone().map_or(Ok(()), |why| Err(why.into()))
    }

    pub fn run(&self, command: &str) -> Result {
        self.shell.run(command).map(drop)
    }

    /// Repeats an attempt until it succeeds. Other steps may be in its way, but not for ever.
    pub fn retry<T>(&self, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        let began = Instant::now();
        loop {
            match attempt() {
                Err(_) if began.elapsed() < TIMEOUT => self.failure()?,
                Err(why) => return Err(format!("after {} s: {why}", TIMEOUT.as_secs()).into()),
                done => return done,
            }
            thread::sleep(Duration::from_millis(250));
        }
    }

    /// Runs commands of `kv` against these nodes until they succeed.
    pub fn kv(&self, nodes: &[Node], commands: &str) -> Result<String> {
        let token = if nodes[0].is_neighbour { " KV_TOKEN=" } else { "" };
        let command = format!("export KV_SERVER={}{token}; {commands}", self.urls(nodes));
        self.retry(|| self.shell.run(&command))
    }

    /// The same against the nodes that are in service at each attempt.
    pub fn kv_in_store(&self, commands: &str) -> Result<String> {
        self.retry(|| self.try_kv_in_store(commands))
    }

    pub fn try_kv_in_store(&self, commands: &str) -> Result<String> {
        let nodes = self.state().in_service();
        self.shell.run(&format!("export KV_SERVER={}; {commands}", self.urls(&nodes)))
    }

    pub fn urls(&self, nodes: &[Node]) -> String {
        let scheme = if self.state().tls.is_some() { "https" } else { "http" };
        join(nodes, ",", |it| format!("{scheme}://{}", it.address()))
    }

    /// The settings with which `root` asks these nodes.
    pub fn settings(&self, nodes: &[Node]) -> Settings {
        let urls = self.urls(nodes);
        let mut settings = Settings::new(urls.split(',').flat_map(str::parse).collect());
        let state = self.state();
        let tokens = state.tokens.clone().filter(|_| nodes.iter().all(|it| !it.is_neighbour));
        (settings.tls, settings.token) = (state.tls.clone(), tokens.map(|(root, _)| root));
        settings.timeout = CLIENT_TIMEOUT;
        settings
    }

    /// Asks one node once. Returns the status, and the body as JSON or as a string.
    pub fn ask(&self, node: &Node, request: HttpRequest) -> Result<(u16, Value)> {
        let client = Client::new(self.settings(std::slice::from_ref(node)));
        let server = &client.settings().servers[0];
        let response = self.runtime.block_on(client.request_to_server(server, request))?;
        let text = String::from_utf8_lossy(&response.body);
        Ok((response.status.as_u16(), serde_json::from_str(&text).unwrap_or(text.into())))
    }

    pub fn problems(&self, node: &Node) -> Result<Vec<Value>> {
        let (_, health) = self.ask(node, HttpRequest::get("/health"))?;
        let problems = health["problems"].as_array().cloned();
        let mut problems = problems.ok_or(format!("{}: /health says {health}", node.machine))?;
        problems.retain(|it| LASTING_PROBLEMS.iter().all(|code| it["code"] != *code));
        Ok(problems)
    }

    pub fn make_certificates(&self) -> Result {
        self.run(&format!("kv dev certs certs 10.77.0.{{1..{HOSTS_MAX}}}"))?;
        let authorities = Some(Path::new("certs/ca.pem").into());
        let files = TlsFiles { authorities, client_certificate: None };
        self.state().tls = Some(Arc::new(ClientTls::read(files, ALPN_HTTP, false)?));
        Ok(())
    }

    pub fn new_host(&self) -> Result<u8> {
        let host = {
            let mut state = self.state();
            state.hosts += 1;
            state.hosts
        };
        assert!(host <= HOSTS_MAX, "a round is too short to use up the hosts");
        self.run(&format!("make_host {host}")).map(|()| host)
    }

    /// Makes a machine for the cluster of `like`. Its node is neither started nor in service.
    pub fn new_node(&self, like: &Node) -> Result<Node> {
        let host = self.new_host()?;
        let mut state = self.state();
        let beside = state.cluster_of(like);
        let mut ids = (1..).map(|number| format!("node{number}"));
        let id = ids.find(|id| beside.iter().all(|it| it.id != *id)).expect("ids never run out");
        let node = Node { machine: format!("m{host}"), id, host, is_in_service: false, ..*like };
        state.nodes.push(node.clone());
        drop(state);
        let make = match node.disk {
            Disk::Plain => "make_plain_disk",
            Disk::WithVolume => "make_disk_and_volume",
            Disk::Loop => "make_loop_disk",
        };
        self.run(&format!("{make} {}", node.machine)).map(|()| node)
    }

    /// Forms a new cluster, which is not in service yet.
    pub fn new_cluster(&self, like: &Node, size: u64) -> Result<Vec<Node>> {
        let nodes = (0..size).map(|_| self.new_node(like)).collect::<Result<Vec<_>>>()?;
        for node in &nodes {
            self.start_with(node, &self.flags(node).replace("--join", "--peers"))?;
        }
        self.await_ready(&nodes).map(|()| nodes)
    }

    pub fn update(&self, nodes: &[Node], change: impl Fn(&mut Node)) {
        let is_meant = |it: &&mut Node| nodes.iter().any(|node| node.machine == it.machine);
        self.state().nodes.iter_mut().filter(is_meant).for_each(change);
    }

    pub fn put_in_service(&self, nodes: &[Node], is_in_service: bool) {
        self.update(nodes, |node| node.is_in_service = is_in_service);
    }

    /// The flags with which the manual starts a member.
    pub fn flags(&self, node: &Node) -> String {
        let state = self.state();
        let mut others = state.cluster_of(node);
        others.retain(|it| it.machine != node.machine);
        let join = match others.as_slice() {
            [] => String::new(),
            others => format!(" --join={}", join(others, ",", Node::address)),
        };
        let tls = if state.tls.is_some() { TLS_FLAGS } else { "" };
        // The clients are on another machine.
        let open = if state.tokens.is_none() || node.is_neighbour { " --insecure" } else { "" };
        let (id, dir, address) = (&node.id, node.dir(), node.address());
        format!("--id={id} --data-dir={dir} --advertise={address} {tls}{open}{join}")
    }

    /// The same without those that begin with `prefix`.
    pub fn flags_without(&self, node: &Node, prefix: &str) -> String {
        let flags = self.flags(node);
        Vec::from_iter(flags.split(' ').filter(|flag| !flag.starts_with(prefix))).join(" ")
    }

    pub fn start_with(&self, node: &Node, flags: &str) -> Result {
        let program = if node.is_old { "$previous" } else { "$daemon" };
        self.run(&format!("start {} {} \"{program}\" {flags} $flags", node.machine, node.host))
    }

    pub fn start(&self, nodes: &[Node]) -> Result {
        nodes.iter().try_for_each(|node| self.start_with(node, &self.flags(node)))
    }

    pub fn stop(&self, signal: &str, nodes: &[Node]) -> Result {
        self.run(&format!("stop {signal} {}", hosts(nodes)))
    }

    /// The remedy for most mistakes.
    pub fn restart(&self, nodes: &[Node]) -> Result {
        self.stop("TERM", nodes)?;
        self.start(nodes)?;
        self.await_ready(nodes)
    }

    pub fn await_ready(&self, nodes: &[Node]) -> Result {
        for node in nodes {
            let exit_code = self.retry(|| match node.exit_code() {
                None => self.require_ready(node).map(|()| None),
                code => Ok(code),
            })?;
            if let Some(code) = exit_code {
                return Err(format!("{} has exited with code {code}", node.machine).into());
            }
        }
        Ok(())
    }

    pub fn require_ready(&self, node: &Node) -> Result {
        match self.ask(node, HttpRequest::get("/readyz?sync")) {
            Ok((200, _)) => Ok(()),
            answer => Err(format!("{} is not ready: {answer:?}", node.machine).into()),
        }
    }

    /// Passes if this node serves, and is one of the voters that the operator expects.
    pub fn require_whole(&self, node: &Node) -> Result {
        self.require_ready(node)?;
        let (_, health) = self.ask(node, HttpRequest::get("/health"))?;
        let (_, status) = self.ask(node, HttpRequest::get("/cluster/status"))?;
        let members = status["members"].as_array().cloned().unwrap_or_default();
        let is_whole = members.len() == self.state().cluster_of(node).len()
            && members.iter().all(|it| it["voter"] == true)
            && members.iter().any(|it| it["node_id"] == health["node_id"])
            && status["changing"] == false;
        is_whole.then_some(()).ok_or_else(|| format!("{} says {status}", node.machine).into())
    }

    pub fn await_whole(&self, node: &Node) -> Result {
        let nodes = self.state().cluster_of(node);
        self.await_ready(&nodes)?;
        nodes.iter().try_for_each(|node| self.retry(|| self.require_whole(node)))
    }

    pub fn require_problem(&self, node: &Node, code: &str, text: &str) -> Result {
        let problems = self.problems(node)?;
        let is_meant = |it: &Value| it["code"] == code && it.to_string().contains(text);
        let why = || format!("{} reports no {code} with `{text}`: {problems:?}", node.machine);
        problems.iter().any(is_meant).then_some(()).ok_or_else(|| why().into())
    }

    /// Waits until one of these nodes reports it.
    pub fn await_problem(&self, nodes: &[Node], code: &str, text: &str) -> Result {
        let mut nodes = nodes.iter().cycle();
        self.retry(|| self.require_problem(nodes.next().ok_or("no nodes")?, code, text))
    }

    /// A node that cannot keep a promise has to exit, or to report a problem.
    pub fn await_complaint(&self, node: &Node) -> Result {
        self.retry(|| match node.exit_code().is_some() || !self.problems(node)?.is_empty() {
            true => Ok(()),
            false => Err(format!("{} reports that all is well", node.machine).into()),
        })
    }
}
