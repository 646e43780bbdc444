//! Tests which threads step a node (run its Raft logic) and write its log. Clients and transports
//! may step a node on their own threads, so these tests cover three cases: many threads at once, a
//! panic during a step, and a slow disk.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use crate::node_support::{
    CommandList, ELECTION_TIMEOUT, TIMEOUT, apply_on_leader, one_segment_options, options,
    quick_election_options, start, start_with, wait_for_leader, wait_until,
};
use bytes::Bytes;
use raft_core::message::Message;
use raft_core::node::{Handle, Node, NodeFailure, NodeOptions};
use raft_core::proposals::Outcome;
use raft_core::state_machine::{Malformed, RestoreStep, SnapshotSource, StateMachine};
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::transport::stream::StreamKind;
use raft_core::transport::{InMemoryNetwork, Transport};
use raft_core::types::{LogPosition, NodeId};

/// The number of threads that propose and read at the same time.
const CLIENTS: usize = 6;
const PROPOSALS_PER_CLIENT: usize = 200;

/// Three nodes that receive appends and other messages on separate threads, as in the daemon. Each
/// node has an *append thread*, which may wait for the disk. All other messages are delivered on
/// the sender's thread.
struct AppendThreadCluster {
    nodes: Vec<Node<CommandList>>,
    disks: Vec<SimulatedDisk>,
    /// Whether the append thread of each node is handling appends.
    busy_flags: Arc<[AtomicBool; 3]>,
}

/// For each node: the channel to its append thread, and the handle of the node.
type ReceiversByNode = Arc<Mutex<BTreeMap<NodeId, (Sender<Message>, Handle<CommandList>)>>>;

struct AppendThreadTransport(ReceiversByNode);

impl Transport for AppendThreadTransport {
    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            let receivers = self.0.lock().unwrap();
            let Some((append_sender, node)) = receivers.get(&message.to) else { continue };
            let node = node.clone();
            if StreamKind::of(&message.body) == Some(StreamKind::Log) && !message.body.is_reply() {
                // This fails only at the end of the test, when the append thread has ended.
                let _ = append_sender.send(message);
            } else {
                drop(receivers);
                node.receive(vec![message]);
            }
        }
    }
}

impl AppendThreadCluster {
    fn start(options: &NodeOptions) -> AppendThreadCluster {
        let receivers = ReceiversByNode::default();
        let busy_flags: Arc<[AtomicBool; 3]> = Arc::default();
        let disks =
            vec![SimulatedDisk::default(), SimulatedDisk::default(), SimulatedDisk::default()];
        let nodes = (1..=3).zip(&disks).map(|(id, disk)| {
            let node =
                start(disk, id, 3, options.clone(), AppendThreadTransport(Arc::clone(&receivers)));
            let (append_sender, appends) = channel::<Message>();
            let (handle, busy) = (node.handle(), Arc::clone(&busy_flags));
            thread::spawn(move || {
                while let Ok(first) = appends.recv() {
                    busy[id as usize - 1].store(true, Ordering::SeqCst);
                    handle
                        .receive_and_sync([first].into_iter().chain(appends.try_iter()).collect());
                    busy[id as usize - 1].store(false, Ordering::SeqCst);
                }
            });
            receivers.lock().unwrap().insert(NodeId(id), (append_sender, node.handle()));
            node
        });
        AppendThreadCluster { nodes: nodes.collect(), disks, busy_flags }
    }
}

fn start_three_nodes(network: &InMemoryNetwork) -> Vec<Node<CommandList>> {
    (1..=3)
        .map(|id| {
            let node = start(&SimulatedDisk::default(), id, 3, options(), network.transport());
            network.connect(NodeId(id), node.handle());
            node
        })
        .collect()
}

fn handles<S: StateMachine>(nodes: &[Node<S>]) -> Vec<Handle<S>> {
    nodes.iter().map(Node::handle).collect()
}

#[test]
fn many_threads_propose_and_read_on_every_node_while_leadership_moves() {
    let network = InMemoryNetwork::new();
    propose_and_read_on_every_node(&handles(&start_three_nodes(&network)));
}

#[test]
fn many_threads_propose_and_read_with_a_separate_thread_for_appends() {
    let cluster = AppendThreadCluster::start(&options());
    propose_and_read_on_every_node(&handles(&cluster.nodes));
}

/// Also returns the index of a follower.
fn start_with_follower() -> (AppendThreadCluster, usize) {
    let cluster = AppendThreadCluster::start(&one_segment_options());
    let leader = wait_for_leader(&handles(&cluster.nodes)).id();
    let follower = usize::from(leader == NodeId(1));
    wait_until(&cluster.nodes[follower], |status| status.leader() == Some(leader));
    (cluster, follower)
}

fn wait_until_synced(node: &Handle<CommandList>) {
    let committed = node.read_barrier(Some(Instant::now() + TIMEOUT)).wait().unwrap();
    wait_until(node, |status| committed <= status.core.durable);
}

/// Releases the sync when it is dropped, so that a failed test can stop its nodes.
struct HeldSync<'a>(&'a SimulatedDisk);

impl Drop for HeldSync<'_> {
    fn drop(&mut self) {
        self.0.release_syncs();
    }
}

/// Makes the follower's sync of a new command hang. No other write waits behind that sync.
fn hold_a_follower_sync(cluster: &AppendThreadCluster, follower: usize) -> HeldSync<'_> {
    wait_until_synced(&cluster.nodes[follower]);
    let disk = &cluster.disks[follower];
    disk.hold_syncs();
    let held_sync = HeldSync(disk);
    apply_on_leader(&handles(&cluster.nodes), "held");
    disk.wait_for_held_sync(".log");
    held_sync
}

/// While a follower's disk hangs in a sync, only the follower's append thread waits. The follower
/// still handles heartbeats.
#[test]
fn only_the_append_thread_waits_for_the_disk() {
    let (cluster, follower) = start_with_follower();
    let node = &cluster.nodes[follower];
    let is_busy = || cluster.busy_flags[follower].load(Ordering::SeqCst);
    let before = node.status();
    // The append thread takes a sync only if the last one was quick, and no other thread is
    // stepping the node. So write until it takes one.
    let has_waited = (0..50).any(|_| {
        apply_on_leader(&handles(&cluster.nodes), "quick");
        let held_sync = hold_a_follower_sync(&cluster, follower);
        let until = node.now() + 3 * ELECTION_TIMEOUT;
        wait_until(node, |it| !is_busy() || it.core.last_contact.is_some_and(|at| until < at));
        let has_waited = is_busy() && until < node.now();
        drop(held_sync);
        wait_until_synced(node);
        has_waited
    });
    assert!(has_waited, "the append thread must wait for the sync");
    let after = node.status();
    assert_eq!((after.core.term, after.leader()), (before.core.term, before.leader()));
}

/// If the last sync was slow, the append thread leaves the next sync to the node's log-writing
/// thread. The append thread can then keep receiving appends, so that the leader does not consider
/// them lost. The node writes these appends with its next batch.
#[test]
fn no_thread_waits_for_a_disk_that_is_known_to_be_slow() {
    let (cluster, follower) = start_with_follower();
    let slow_sync = hold_a_follower_sync(&cluster, follower);
    thread::sleep(Duration::from_millis(20));
    drop(slow_sync);
    let _held_sync = hold_a_follower_sync(&cluster, follower);
    // The append thread may still be handing the write over to another thread.
    wait_until(&cluster.nodes[follower], |_| !cluster.busy_flags[follower].load(Ordering::SeqCst));
}

fn propose_and_read_on_every_node(nodes: &[Handle<CommandList>]) {
    let acknowledged_count = AtomicUsize::new(0);
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let acknowledged_count = &acknowledged_count;
            scope.spawn(move || {
                for number in 0..PROPOSALS_PER_CLIENT {
                    let command_count = apply_on_leader(nodes, &format!("{client}:{number}"));
                    acknowledged_count.fetch_max(command_count, Ordering::SeqCst);
                    // The read must see at least the commands that were acknowledged before it.
                    let (acknowledged, node) =
                        (acknowledged_count.load(Ordering::SeqCst), &nodes[number % 3]);
                    let read = node.read_with_deadline(Some(Instant::now() + TIMEOUT), |list| {
                        list.commands.len()
                    });
                    let seen_count = read.wait().expect("the read was not confirmed by a quorum");
                    assert!(
                        acknowledged <= seen_count,
                        "{seen_count} seen after {acknowledged} were acknowledged"
                    );
                    if client == 0 && number % 40 == 10 {
                        wait_for_leader(nodes).transfer_leadership(None).wait().unwrap();
                    }
                }
            });
        }
    });
    for node in nodes {
        wait_until(node, |status| status.core.committed.0 <= status.core.applied.0);
        let read = node.read_with_deadline(Some(Instant::now() + TIMEOUT), |list| {
            list.commands.iter().map(|it| String::from_utf8_lossy(it).into_owned()).collect()
        });
        let commands: Vec<String> = read.wait().expect("the read was not confirmed by a quorum");
        assert_eq!(
            commands.len(),
            CLIENTS * PROPOSALS_PER_CLIENT,
            "each command must be applied once"
        );
        for client in 0..CLIENTS {
            let client_commands =
                commands.iter().filter(|it| it.starts_with(&format!("{client}:")));
            let expected_commands =
                (0..PROPOSALS_PER_CLIENT).map(|number| format!("{client}:{number}"));
            assert!(
                client_commands.cloned().eq(expected_commands),
                "the commands of a client must keep their order"
            );
        }
    }
}

/// A state machine that panics when it applies a command, if `should_panic` is set.
struct PanickingStateMachine {
    should_panic: bool,
}

impl StateMachine for PanickingStateMachine {
    type Reply = ();

    fn apply(&mut self, _at: LogPosition, _command: &Bytes) {
        assert!(!self.should_panic, "this state machine panics");
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        Box::new(std::iter::empty())
    }

    fn restore(&mut self, _step: RestoreStep) -> Result<(), Malformed> {
        Ok(())
    }
}

#[test]
fn a_panic_while_stepping_a_node_ends_only_that_node() {
    let network = InMemoryNetwork::new();
    let running_nodes: Vec<Node<PanickingStateMachine>> = (1..=3)
        .map(|id| {
            let (disk, state) =
                (SimulatedDisk::default(), PanickingStateMachine { should_panic: id == 3 });
            let node =
                start_with(&disk, id, 3, quick_election_options(), network.transport(), state);
            network.connect(NodeId(id), node.handle());
            node
        })
        .collect();
    let nodes = handles(&running_nodes);
    let deadline = Instant::now() + TIMEOUT;
    // Node 3 applies a command while it handles a message. The in-memory network delivers a message
    // on the sender's thread, so the panic happens on a thread of another node. If node 3 happens
    // to be the leader, it still panics, and another node takes over.
    while nodes[2].status().failure.is_none() {
        assert!(Instant::now() < deadline, "n3 did not panic");
        let _ = wait_for_leader(&nodes).propose(Bytes::from_static(b"x"), Some(deadline)).wait();
    }
    assert!(matches!(nodes[2].status().failure, Some(NodeFailure::Panicked { thread: "raft" })));
    network.disconnect(NodeId(3));
    loop {
        assert!(Instant::now() < deadline, "the other two nodes stopped working");
        let leader = wait_for_leader(&nodes[..2]);
        let outcome = leader.propose(Bytes::from_static(b"y"), Some(deadline)).wait();
        if matches!(outcome, Outcome::Applied { .. }) {
            break;
        }
    }
    for node in running_nodes {
        // `stop` returns the failure of node 3. It must not hang on any node.
        let has_panicked = node.id() == NodeId(3);
        assert_eq!(node.stop().is_err(), has_panicked);
    }
}

/// Records which threads send messages. A node sends messages only when it is stepped, so these
/// threads have stepped a node.
struct RecordingTransport<T> {
    inner: T,
    sender_threads: Arc<Mutex<Vec<ThreadId>>>,
}

impl<T: Transport> Transport for RecordingTransport<T> {
    fn send(&mut self, messages: Vec<Message>) {
        self.sender_threads.lock().unwrap().push(thread::current().id());
        self.inner.send(messages);
    }
}

/// Proposes and reads on this thread. Returns whether this thread stepped a node, as the pair
/// (while proposing, while reading).
fn client_steps_node(step_on_caller: bool) -> (bool, bool) {
    let (network, sender_threads) = (InMemoryNetwork::new(), Arc::default());
    let running_nodes: Vec<Node<CommandList>> = (1..=3)
        .map(|id| {
            let transport = RecordingTransport {
                inner: network.transport(),
                sender_threads: Arc::clone(&sender_threads),
            };
            let options = NodeOptions { step_on_caller, ..quick_election_options() };
            let node = start(&SimulatedDisk::default(), id, 3, options, transport);
            network.connect(NodeId(id), node.handle());
            node
        })
        .collect();
    let nodes = handles(&running_nodes);
    let this_thread = thread::current().id();
    let has_stepped = || sender_threads.lock().unwrap().contains(&this_thread);
    // Try several times, because the node's own raft thread might step the node first.
    let stepped_while_proposing = (0..100).any(|number| {
        apply_on_leader(&nodes, &format!("{number}"));
        has_stepped()
    });
    sender_threads.lock().unwrap().clear();
    let stepped_while_reading = nodes.iter().cycle().take(100).any(|node| {
        let read = node.read_with_deadline(Some(Instant::now() + TIMEOUT), |_| ());
        read.wait().expect("the read was not confirmed by a quorum");
        has_stepped()
    });
    (stepped_while_proposing, stepped_while_reading)
}

/// `step_on_caller` is off by default, because it can deadlock: a step runs read closures, wakers
/// and the state machine, and any of them might need a lock that the caller holds.
#[test]
fn a_client_steps_no_node_by_default() {
    assert_eq!(client_steps_node(false), (false, false));
}

#[test]
fn with_step_on_caller_a_client_steps_the_node() {
    assert_eq!(client_steps_node(true), (true, true));
}
