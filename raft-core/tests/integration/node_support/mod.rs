//! Shared code of the tests that run complete nodes on simulated disks.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_core::consensus::event::ProposalRefusal;
use raft_core::membership::{Member, Membership};
use raft_core::node::{Handle, MemberOptions, Node, NodeOptions, NodeStatus, OpenedNode, form};
use raft_core::proposals::Outcome;
use raft_core::state_machine::{Malformed, RestoreStep, SnapshotSource, StateMachine};
use raft_core::storage::meta::DataDir;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::transport::{InMemoryNetwork, Transport};
use raft_core::types::{LogPosition, NodeId};

/// A test that waits longer than this has failed.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// Long enough that a busy machine causes no election, so a test may remember who leads. Each new
/// cluster waits this long for its first leader.
pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// A state machine that stores all commands and replies with how many it has stored. It panics when
/// it applies the command `panic`.
#[derive(Debug, Default)]
pub struct CommandList {
    pub commands: Vec<Bytes>,
    /// The commands read so far from the snapshot that is being restored.
    restored_commands: Vec<Bytes>,
}

impl StateMachine for CommandList {
    type Reply = usize;

    fn apply(&mut self, _at: LogPosition, command: &Bytes) -> usize {
        assert!(&command[..] != b"panic", "this command makes the state machine panic");
        self.commands.push(command.clone());
        self.commands.len()
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        Box::new(self.commands.clone().into_iter())
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        match step {
            RestoreStep::Begin => self.restored_commands.clear(),
            RestoreStep::Piece(piece) => self.restored_commands.push(piece),
            RestoreStep::End => self.commands = std::mem::take(&mut self.restored_commands),
        }
        Ok(())
    }
}

/// The library's defaults, but with [`ELECTION_TIMEOUT`].
pub fn stable_leader_options() -> NodeOptions {
    let mut options = NodeOptions::default();
    options.config.election_timeout_min = ELECTION_TIMEOUT;
    options
}

/// Options with a stable leader, and with small log segments, so that tests use several of them.
pub fn options() -> NodeOptions {
    let mut options = stable_leader_options();
    options.storage.segment_bytes_first = 32 << 10;
    options.storage.segment_bytes_max = 64 << 10;
    options.config.heartbeat_interval = Duration::from_millis(20);
    options.config.retained_bytes_min = 0;
    options.config.retained_bytes_max = 0;
    options
}

/// Like [`options`], with a log that stays in its first segment. A test that holds the syncs of a disk
/// needs this: the sync of a new segment would keep the log from ever being synced.
pub fn one_segment_options() -> NodeOptions {
    let mut options = options();
    (options.storage.segment_bytes_first, options.storage.segment_bytes_max) = (1 << 20, 1 << 20);
    options
}

/// Like [`options`], for tests that tolerate an election at any time.
pub fn quick_election_options() -> NodeOptions {
    let mut options = options();
    options.config.election_timeout_min = Duration::from_millis(200);
    options
}

pub fn member(id: u64) -> (NodeId, Member) {
    (NodeId(id), Member { name: format!("node{id}"), address: format!("localhost:{id}") })
}

/// Starts node `id` on this disk. If the disk is empty, first forms a cluster of the nodes 1 to
/// `voter_count`.
pub fn start(
    disk: &SimulatedDisk,
    id: u64,
    voter_count: u64,
    options: NodeOptions,
    transport: impl Transport,
) -> Node<CommandList> {
    start_with(disk, id, voter_count, options, transport, CommandList::default())
}

/// Like [`start`], but with `state` as the state machine.
pub fn start_with<S: StateMachine>(
    disk: &SimulatedDisk,
    id: u64,
    voter_count: u64,
    options: NodeOptions,
    transport: impl Transport,
    state: S,
) -> Node<S> {
    let disk = Arc::new(disk.clone());
    let mut dir = DataDir::open(disk, Some(&format!("node{id}")), id).unwrap();
    if dir.meta().cluster.is_none() {
        form(&mut dir, &Membership::of_voters((1..=voter_count).map(member)), &options.storage)
            .unwrap();
    }
    Node::start(OpenedNode::read(options, dir).unwrap(), state, transport).unwrap()
}

pub const ADDRESSES: [&str; 3] = ["a:1", "b:1", "c:1"];

/// The options of a member of the cluster at [`ADDRESSES`].
pub fn member_options(node: NodeOptions) -> MemberOptions {
    MemberOptions { form_after: Some(Duration::ZERO), node, ..MemberOptions::form(ADDRESSES) }
}

/// Forms a cluster of three on new disks. The leader is first in the returned list.
pub fn start_members<S: StateMachine>(
    network: &InMemoryNetwork,
    options: &NodeOptions,
    new_state: impl Fn() -> S + Sync,
) -> Vec<Node<S>> {
    let start = |address| {
        let (disk, options) = (Arc::new(SimulatedDisk::default()), member_options(options.clone()));
        Node::open_member_on(disk, options, new_state(), network.bind(address)).unwrap()
    };
    let mut nodes = Vec::from(thread::scope(|scope| {
        ADDRESSES.map(|address| scope.spawn(move || start(address))).map(|it| it.join().unwrap())
    }));
    nodes.iter().for_each(|node| node.read(|_| ()).wait().unwrap());
    nodes.sort_by_key(|node| !node.status().is_leader());
    nodes
}

/// Waits until the status of the node fulfils the condition.
pub fn wait_until<S: StateMachine>(node: &Handle<S>, condition: impl Fn(&NodeStatus) -> bool) {
    let events = node.events();
    let deadline = Instant::now() + TIMEOUT;
    while !condition(&node.status()) {
        assert!(Instant::now() < deadline, "timed out in this status: {:?}", node.status());
        // Some changes of the status cause no event, so also check from time to time.
        events.recv_timeout(Duration::from_millis(10));
    }
}

pub fn wait_until_ready_leader(node: &Handle<CommandList>) {
    wait_until(node, |status| status.core.is_ready_leader && !status.is_restoring);
}

pub fn propose(node: &Handle<CommandList>, command: &str) -> Outcome<usize> {
    node.propose(Bytes::copy_from_slice(command.as_bytes()), Some(Instant::now() + TIMEOUT)).wait()
}

/// Proposes a command, which must be applied, and returns the reply.
pub fn propose_expecting_applied(node: &Handle<CommandList>, command: &str) -> usize {
    match propose(node, command) {
        Outcome::Applied { reply, .. } => reply,
        other => panic!("{command:?} was not applied: {other:?}"),
    }
}

/// Returns the node in `nodes` that leads and is ready to serve requests, if any.
pub fn leader<S: StateMachine>(nodes: &[Handle<S>]) -> Option<&Handle<S>> {
    nodes.iter().find(|node| {
        let status = node.status();
        status.is_leader() && status.core.is_ready_leader && status.failure.is_none()
    })
}

pub fn wait_for_leader<S: StateMachine>(nodes: &[Handle<S>]) -> &Handle<S> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(leader) = leader(nodes) {
            return leader;
        }
        assert!(Instant::now() < deadline, "no leader was found in time");
        thread::sleep(Duration::from_millis(5));
    }
}

/// Proposes to the leader among these nodes until the command is applied, and returns its reply.
pub fn apply_on_leader(nodes: &[Handle<CommandList>], command: &str) -> usize {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        let leader = wait_for_leader(nodes);
        match leader.propose(Bytes::copy_from_slice(command.as_bytes()), Some(deadline)).wait() {
            Outcome::Applied { reply, .. } => return reply,
            // The command was not applied, so it can be proposed again.
            Outcome::Refused(
                ProposalRefusal::NotLeader { .. } | ProposalRefusal::Transferring { .. },
            )
            | Outcome::NotApplied => {}
            other => panic!("{other:?}"),
        }
    }
    panic!("no leader applied the command in time");
}

/// Returns all commands that the node has applied, as one line. Uses a linearizable read.
pub fn applied_commands(node: &Handle<CommandList>) -> String {
    let join_commands = |list: &CommandList| {
        let commands = list.commands.iter().map(|c| String::from_utf8_lossy(c).into_owned());
        commands.collect::<Vec<_>>().join(" ")
    };
    node.read_with_deadline(Some(Instant::now() + TIMEOUT), join_commands)
        .wait()
        .expect("the read failed")
}

/// Repeats a request that an election has interrupted.
pub fn answer<T, E: std::fmt::Debug>(request: impl Fn() -> Result<T, E>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match request() {
            Ok(answer) => return answer,
            Err(error) => assert!(Instant::now() < deadline, "{error:?}"),
        }
    }
}

/// Makes an authority, and a certificate for 127.0.0.1, in `ca.pem`, `node.pem` and `node-key.pem`.
pub fn write_certificates(dir: &std::path::Path) {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
    let (mut ca, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(DnType::CommonName, dir.display().to_string());
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().unwrap()).unwrap();
    let node = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap().signed_by(&key, &ca);
    std::fs::create_dir_all(dir).unwrap();
    for (file, pem) in
        [("ca", ca.pem()), ("node", node.unwrap().pem()), ("node-key", key.serialize_pem())]
    {
        std::fs::write(dir.join(format!("{file}.pem")), pem).unwrap();
    }
}
