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
    Ledger, TIMEOUT, apply_on_leader, leader, options, start, start_with, wait_until,
};
use bytes::Bytes;
use raft_core::message::Message;
use raft_core::node::{Handle, Node, NodeFailure, NodeOptions};
use raft_core::proposals::Outcome;
use raft_core::state_machine::{Malformed, Restore, SnapshotSource, StateMachine};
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
    nodes: Vec<Node<Ledger>>,
    disks: Vec<SimulatedDisk>,
    /// Whether the append thread of each node is handling appends.
    busy: Arc<[AtomicBool; 3]>,
}

/// For each node: the channel to its append thread, and the handle of the node.
type ReceiversByNode = Arc<Mutex<BTreeMap<NodeId, (Sender<Message>, Handle<Ledger>)>>>;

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
    fn start() -> AppendThreadCluster {
        let receivers = ReceiversByNode::default();
        let busy: Arc<[AtomicBool; 3]> = Arc::default();
        let disks =
            vec![SimulatedDisk::default(), SimulatedDisk::default(), SimulatedDisk::default()];
        let nodes = (1..=3).zip(&disks).map(|(id, disk)| {
            let node = start(disk, id, 3, options(), AppendThreadTransport(Arc::clone(&receivers)));
            let (append_sender, appends) = channel::<Message>();
            let (handle, busy) = (node.handle(), Arc::clone(&busy));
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
        AppendThreadCluster { nodes: nodes.collect(), disks, busy }
    }
}

fn start_three(network: &InMemoryNetwork) -> Vec<Node<Ledger>> {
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
    propose_and_read_on_every_node(&handles(&start_three(&network)));
}

#[test]
fn many_threads_propose_and_read_with_a_separate_thread_for_appends() {
    let cluster = AppendThreadCluster::start();
    propose_and_read_on_every_node(&handles(&cluster.nodes));
}

/// Blocks a sync of a follower's disk. Returns the id of the leader and the index of that follower
/// in `nodes`.
fn hold_a_follower_sync(nodes: &[Handle<Ledger>], disks: &[SimulatedDisk]) -> (NodeId, usize) {
    apply_on_leader(nodes, "first");
    let leader = leader(nodes).expect("a leader has just applied a command").id();
    let slow_follower = if leader == NodeId(1) { 1 } else { 0 };
    disks[slow_follower].hold_syncs();
    apply_on_leader(nodes, "second");
    disks[slow_follower].wait_for_held_sync(".log");
    (leader, slow_follower)
}

/// While a sync of a follower is blocked, only its append thread waits. Heartbeats are still
/// handled.
#[test]
fn only_the_append_thread_waits_for_the_disk() {
    let AppendThreadCluster { nodes, disks, busy } = AppendThreadCluster::start();
    let nodes = handles(&nodes);
    let (leader, slow_follower) = hold_a_follower_sync(&nodes, &disks);
    let (disk, node) = (&disks[slow_follower], &nodes[slow_follower]);
    let is_busy = || busy[slow_follower].load(Ordering::SeqCst);
    let busy_before = is_busy();
    // Wait until the follower has kept hearing from the leader for three election timeouts.
    let term = node.status().core.term;
    let end = node.now() + options().config.election_timeout_min * 3;
    while node.status().core.contact.is_none_or(|contact| contact < end)
        && node.now() < end + TIMEOUT
    {
        thread::sleep(Duration::from_millis(5));
    }
    let status = node.status();
    let busy_after = is_busy();
    // Release the sync before any assertion, because nodes cannot stop while a sync is blocked.
    disk.release_syncs();
    assert!(busy_before && busy_after, "the append thread must wait for the sync");
    assert_eq!((status.core.term, status.leader()), (term, Some(leader)));
    wait_until(node, |status| status.core.durable == status.core.last.index);
}

/// If the last sync was slow, the append thread does not wait for the next sync. The thread keeps
/// receiving appends, so that the leader does not consider them lost. These appends are written
/// with the next batch.
///
/// On a busy machine another, quick sync can happen in between, and then the disk counts as fast
/// again. So the test allows several attempts.
#[test]
fn no_thread_waits_for_a_disk_that_is_known_to_be_slow() {
    let was_ever_free = (0..20).any(|_| append_thread_is_free_after_a_slow_sync());
    assert!(was_ever_free, "the append thread waits for a slow disk");
}

/// Causes a slow sync, blocks the next one, and returns whether the append thread becomes free.
fn append_thread_is_free_after_a_slow_sync() -> bool {
    let AppendThreadCluster { nodes, disks, busy } = AppendThreadCluster::start();
    let nodes = handles(&nodes);
    let (_, slow_follower) = hold_a_follower_sync(&nodes, &disks);
    let (disk, node) = (&disks[slow_follower], &nodes[slow_follower]);
    thread::sleep(Duration::from_millis(20));
    disk.release_syncs();
    wait_until(node, |status| status.core.durable == status.core.last.index);
    disk.hold_syncs();
    apply_on_leader(&nodes, "third");
    disk.wait_for_held_sync(".log");
    // The thread may still be handing the write over to another thread.
    let deadline = Instant::now() + Duration::from_millis(200);
    let is_free = || !busy[slow_follower].load(Ordering::SeqCst);
    while !is_free() && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(1));
    }
    let is_free = is_free();
    disk.release_syncs();
    is_free
}

fn propose_and_read_on_every_node(nodes: &[Handle<Ledger>]) {
    let applied = AtomicUsize::new(0);
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let applied = &applied;
            scope.spawn(move || {
                for number in 0..PROPOSALS_PER_CLIENT {
                    let count = apply_on_leader(nodes, &format!("{client}:{number}"));
                    applied.fetch_max(count, Ordering::SeqCst);
                    // The read must see at least the commands that were acknowledged before it.
                    let (acknowledged, node) = (applied.load(Ordering::SeqCst), &nodes[number % 3]);
                    let read = node.read_before(Some(Instant::now() + TIMEOUT), |ledger| {
                        ledger.commands.len()
                    });
                    if let Ok(seen) = read.wait() {
                        assert!(
                            acknowledged <= seen,
                            "{seen} seen after {acknowledged} were acknowledged"
                        );
                    }
                }
            });
        }
        scope.spawn(|| {
            for _ in 0..5 {
                thread::sleep(Duration::from_millis(60));
                if let Some(leader) = leader(nodes) {
                    // A failed transfer is fine: the leader just stays the same.
                    let _ = leader.transfer(None).wait();
                }
            }
        });
    });
    for node in nodes {
        wait_until(node, |status| status.core.committed.0 <= status.core.applied.0);
        let read = node.read_before(Some(Instant::now() + TIMEOUT), |ledger| {
            ledger.commands.iter().map(|it| String::from_utf8_lossy(it).into_owned()).collect()
        });
        let commands: Vec<String> = read.wait().expect("the read was not confirmed by a quorum");
        assert_eq!(
            commands.len(),
            CLIENTS * PROPOSALS_PER_CLIENT,
            "each command must be applied once"
        );
        for client in 0..CLIENTS {
            let of_client = commands.iter().filter(|it| it.starts_with(&format!("{client}:")));
            let in_order = (0..PROPOSALS_PER_CLIENT).map(|number| format!("{client}:{number}"));
            assert!(
                of_client.cloned().eq(in_order),
                "the commands of a client must keep their order"
            );
        }
    }
}

/// A state machine that panics when it applies a command, if `should_panic` is set.
struct MayPanic {
    should_panic: bool,
}

impl StateMachine for MayPanic {
    type Reply = ();

    fn apply(&mut self, _at: LogPosition, _command: &Bytes) {
        assert!(!self.should_panic, "this state machine panics");
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        Box::new(std::iter::empty())
    }

    fn restore(&mut self, _step: Restore) -> Result<(), Malformed> {
        Ok(())
    }
}

#[test]
fn a_panic_while_stepping_a_node_ends_only_that_node() {
    let network = InMemoryNetwork::new();
    let running: Vec<Node<MayPanic>> = (1..=3)
        .map(|id| {
            let (disk, state) = (SimulatedDisk::default(), MayPanic { should_panic: id == 3 });
            let node = start_with(&disk, id, 3, options(), network.transport(), state);
            network.connect(NodeId(id), node.handle());
            node
        })
        .collect();
    let nodes = handles(&running);
    let end = Instant::now() + TIMEOUT;
    // n3 applies a command when a message arrives, so it panics on the thread of the sender. If n3
    // happens to be the leader, it still panics, and another node takes over.
    while nodes[2].status().failed.is_none() {
        assert!(Instant::now() < end, "n3 did not panic");
        if let Some(leader) = leader(&nodes) {
            let _ = leader.propose(Bytes::from_static(b"x"), Some(end)).wait();
        }
    }
    assert!(matches!(nodes[2].status().failed, Some(NodeFailure::Panicked { thread: "raft" })));
    network.disconnect(NodeId(3));
    loop {
        assert!(Instant::now() < end, "the other two nodes stopped working");
        let Some(leader) = leader(&nodes[..2]) else { continue };
        let outcome = leader.propose(Bytes::from_static(b"y"), Some(end)).wait();
        if matches!(outcome, Outcome::Applied { .. }) {
            break;
        }
    }
    for node in running {
        // `stop` returns the failure of n3. It must not hang on any node.
        let _ = node.stop();
    }
}

/// Records the threads that send messages. A thread that sends a message has stepped a node.
struct RecordingTransport<T> {
    inner: T,
    senders: Arc<Mutex<Vec<ThreadId>>>,
}

impl<T: Transport> Transport for RecordingTransport<T> {
    fn send(&mut self, messages: Vec<Message>) {
        self.senders.lock().unwrap().push(thread::current().id());
        self.inner.send(messages);
    }
}

/// Proposes and reads on this thread. Returns whether this thread stepped a node, as the pair
/// (while proposing, while reading).
fn client_steps_node(step_on_caller: bool) -> (bool, bool) {
    let (network, senders) = (InMemoryNetwork::new(), Arc::default());
    let running: Vec<Node<Ledger>> = (1..=3)
        .map(|id| {
            let transport =
                RecordingTransport { inner: network.transport(), senders: Arc::clone(&senders) };
            let options = NodeOptions { step_on_caller, ..options() };
            let node = start(&SimulatedDisk::default(), id, 3, options, transport);
            network.connect(NodeId(id), node.handle());
            node
        })
        .collect();
    let nodes = handles(&running);
    let me = thread::current().id();
    let has_stepped = || senders.lock().unwrap().contains(&me);
    // Try several times, because the node's own raft thread might step the node first.
    let proposing = (0..100).any(|number| {
        apply_on_leader(&nodes, &format!("{number}"));
        has_stepped()
    });
    senders.lock().unwrap().clear();
    let reading = nodes.iter().cycle().take(100).any(|node| {
        let read = node.read_before(Some(Instant::now() + TIMEOUT), |_| ());
        read.wait().expect("the read was not confirmed by a quorum");
        has_stepped()
    });
    (proposing, reading)
}

/// `step_on_caller` is off by default, because the caller may hold a lock that a closure, a waker
/// or the state machine needs.
#[test]
fn a_client_steps_no_node_by_default() {
    assert_eq!(client_steps_node(false), (false, false));
}

#[test]
fn with_step_on_caller_a_client_steps_the_node() {
    assert_eq!(client_steps_node(true), (true, true));
}
