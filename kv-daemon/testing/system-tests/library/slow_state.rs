//! Consensus goes on while a call into the state machine blocks.

use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use raft_core::prelude::*;
use raft_core::state_machine::SpacePriority;
use raft_core::storage::simulated_disk::SimulatedDisk;
use serde::{Deserialize, Serialize};

use crate::node_support::{
    ELECTION_TIMEOUT, TIMEOUT, options, stable_leader_options, start_members, start_with,
    wait_until,
};

/// Blocks the calls of one name.
#[derive(Default)]
struct Gate {
    /// The name, and whether a call waits.
    state: Mutex<(&'static str, bool)>,
    changed: Condvar,
}

/// Opens its gate when it is dropped, so that a failed test can stop its nodes.
struct Closed(Arc<Gate>);

impl Gate {
    fn close(self: &Arc<Gate>, call: &'static str) -> Closed {
        *self.state.lock().unwrap() = (call, false);
        Closed(Arc::clone(self))
    }

    fn pass(&self, call: &str) {
        let mut state = self.state.lock().unwrap();
        while state.0 == call {
            state.1 = true;
            self.changed.notify_all();
            state = self.changed.wait(state).unwrap();
        }
    }
}

impl Closed {
    fn has_call(&self) -> bool {
        self.0.state.lock().unwrap().1
    }

    fn wait_for_call(&self) {
        let state = self.0.state.lock().unwrap();
        let has_call = self.0.changed.wait_timeout_while(state, TIMEOUT, |it| !it.1).unwrap().0.1;
        assert!(has_call, "nothing was called");
    }
}

impl Drop for Closed {
    fn drop(&mut self) {
        *self.0.state.lock().unwrap() = ("", false);
        self.0.changed.notify_all();
    }
}

#[derive(Default)]
struct Counter {
    count: u64,
    gate: Arc<Gate>,
}

impl StateMachine for Counter {
    type Reply = u64;

    fn apply(&mut self, _at: LogPosition, _command: &Bytes) -> u64 {
        self.gate.pass("apply");
        self.count += 1;
        self.count
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        self.gate.pass("snapshot");
        let gate = Arc::clone(&self.gate);
        let pieces = std::iter::once(Bytes::from(self.count.to_string()));
        Box::new(pieces.inspect(move |_| gate.pass("next_piece")))
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        self.gate.pass("restore");
        if let RestoreStep::Piece(piece) = step {
            self.count = str::from_utf8(&piece).unwrap().parse().unwrap();
        }
        Ok(())
    }

    fn failure(&self) -> Option<&Malformed> {
        self.gate.pass("failure");
        None
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        self.gate.pass("snapshot_bytes");
        Some(self.count << 15)
    }

    fn cluster_level(&self) -> u32 {
        self.gate.pass("cluster_level");
        0
    }

    fn space_priority(&self, command: &Bytes) -> SpacePriority {
        self.gate.pass("space_priority");
        if command.starts_with(b"delete") {
            SpacePriority::FreesSpace
        } else {
            SpacePriority::Ordinary
        }
    }
}

fn gate_of(node: &Handle<Counter>) -> Arc<Gate> {
    node.read(|counter| Arc::clone(&counter.gate)).wait().unwrap()
}

/// Waits until `nodes` have been in contact with their cluster for three more election timeouts.
fn assert_stay_in_their_term<S: StateMachine>(nodes: &[Node<S>], election_timeout: Duration) {
    let starts = Vec::from_iter(nodes.iter().map(|node| (node, node.status(), node.now())));
    for (node, before, since) in starts {
        let until = since + 3 * election_timeout;
        wait_until(node, |status| status.core.last_contact.is_some_and(|at| until < at));
        let after = node.status();
        assert_eq!((after.core.term, after.leader()), (before.core.term, before.leader()));
    }
}

#[test]
fn a_blocked_call_on_the_leader_causes_no_election() {
    let nodes = start_members(&InMemoryNetwork::new(), &stable_leader_options(), Counter::default);
    let (leader, gate) = (&nodes[0], gate_of(&nodes[0]));
    let calls = ["apply", "snapshot", "read", "failure", "snapshot_bytes", "cluster_level"];
    for (call, count) in calls.into_iter().zip(1..) {
        let closed = gate.close(call);
        let mut submission = leader.submit_bytes("x");
        let read = leader.read(|counter| counter.gate.pass("read"));
        if call == "snapshot" {
            submission.wait_until_appended();
            drop(leader.snapshot_now());
        }
        closed.wait_for_call();
        assert_stay_in_their_term(&nodes, ELECTION_TIMEOUT);
        drop(closed);
        assert_eq!(submission.wait_timeout(TIMEOUT), Some(Ok(count)), "{call}");
        assert_eq!(read.wait(), Ok(()), "{call}");
    }
}

#[test]
fn commands_are_committed_but_do_not_count_as_applied_while_every_apply_blocks() {
    let options = NodeOptions { request_timeout: TIMEOUT, ..stable_leader_options() };
    let nodes = start_members(&InMemoryNetwork::new(), &options, Counter::default);
    let gates = Vec::from_iter(nodes.iter().map(|node| gate_of(node)));
    let closed = Vec::from_iter(gates.iter().map(|gate| gate.close("apply")));
    let applied = nodes[0].status().core.applied;
    let submissions = Vec::from_iter((0..3000).map(|it| nodes[it % 3].submit_bytes("x")));
    for node in &nodes {
        wait_until(node, |status| applied.0 + 3000 <= status.core.committed.0);
        assert_eq!(node.status().core.applied, applied);
    }
    assert_stay_in_their_term(&nodes, ELECTION_TIMEOUT);
    drop(closed);
    let mut replies = Vec::from_iter(submissions.into_iter().map(|it| it.wait().unwrap()));
    replies.sort_unstable();
    assert!(replies.into_iter().eq(1..=3000));
}

#[test]
fn a_follower_counts_for_the_majority_while_its_restore_blocks() {
    let (network, mut options) = (InMemoryNetwork::new(), stable_leader_options());
    (options.config.retained_bytes_min, options.config.retained_bytes_max) = (0, 0);
    let nodes = start_members(&network, &options, Counter::default);
    let closed = gate_of(&nodes[2]).close("restore");
    network.isolate(nodes[2].id());
    nodes[0].submit_bytes("x").wait().unwrap();
    let snapshot = nodes[0].snapshot_now().wait().unwrap();
    wait_until(&nodes[0], |status| status.core.snapshot == snapshot.position);
    network.heal();
    closed.wait_for_call();
    network.isolate(nodes[1].id());
    assert_eq!(nodes[0].submit_bytes("x").wait(), Ok(2));
    let status = nodes[2].status();
    assert!(status.is_restoring && status.core.applied < status.core.snapshot.index);
    drop(closed);
    assert_eq!(nodes[2].read(|counter| counter.count).wait(), Ok(2));
}

#[derive(Default, Serialize, Deserialize)]
struct Document {
    #[serde(skip)]
    gate: Arc<Gate>,
}

impl TypedState for Document {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}

    fn save(&self) -> Result<Vec<u8>, Malformed> {
        self.gate.pass("save");
        Ok(Vec::new())
    }
}

#[test]
fn a_blocked_save_causes_no_election() {
    let (network, options) = (InMemoryNetwork::new(), stable_leader_options());
    let nodes = start_members(&network, &options, Typed::<Document>::default);
    let closed = nodes[0].read(|it| Arc::clone(&it.gate)).wait().unwrap().close("save");
    let snapshot = nodes[0].snapshot_now();
    closed.wait_for_call();
    assert_stay_in_their_term(&nodes, ELECTION_TIMEOUT);
    drop(closed);
    snapshot.wait().unwrap();
}

#[test]
fn a_leader_whose_state_machine_hangs_gives_way_and_can_be_stopped() {
    let mut nodes =
        start_members(&InMemoryNetwork::new(), &stable_leader_options(), Counter::default);
    let leader = nodes.remove(0);
    let closed = gate_of(&leader).close("apply");
    let submission = leader.submit_bytes("x");
    closed.wait_for_call();
    wait_until(&leader, |status| status.leader().is_some_and(|id| id != leader.id()));
    assert_eq!(nodes[0].submit_bytes("x").wait(), Ok(2));
    assert!(matches!(submission.wait(), Err(SubmitError::Unknown(_))));
    let failure = leader.stop().unwrap_err().to_string();
    assert!(failure.contains("has not returned"), "{failure}");
}

#[test]
fn a_node_has_not_stopped_while_its_state_machine_runs() {
    let transport = InMemoryNetwork::new().transport();
    let node =
        start_with(&SimulatedDisk::default(), 1, 1, options(), transport, Counter::default());
    let (gate, events) = (gate_of(&node), node.events());
    let closed = gate.close("apply");
    let submission = node.submit_bytes("x");
    closed.wait_for_call();
    node.handle().stop();
    assert!(matches!(submission.wait(), Err(SubmitError::Unknown(_))));
    let has_stopped = |timeout| {
        std::iter::from_fn(|| events.recv_timeout(timeout))
            .any(|it| matches!(it, NodeEvent::Stopped))
    };
    assert!(!has_stopped(Duration::from_millis(100)));
    drop(closed);
    assert!(has_stopped(TIMEOUT));
    assert_eq!(Arc::strong_count(&gate), 1, "the state machine is dropped");
}

#[test]
fn the_log_is_bounded_while_the_source_of_a_snapshot_hangs() {
    let (mut options, transport) = (options(), InMemoryNetwork::new().transport());
    (options.config.snapshot_bytes, options.config.uncommitted_bytes_max) = (1024, 4096);
    let node = start_with(&SimulatedDisk::default(), 1, 1, options, transport, Counter::default());
    let closed = gate_of(&node).close("next_piece");
    let is_busy = || {
        node.propose(vec![0; 1000].into(), None).wait() == Outcome::Refused(ProposalRefusal::Busy)
    };
    wait_until(&node, |_| is_busy());
    closed.wait_for_call();
    drop(closed);
    wait_until(&node, |_| !is_busy());
}

#[test]
fn requests_behind_a_blocked_call_are_bounded_and_keep_their_deadlines() {
    let mut options = options();
    (options.config.uncommitted_bytes_max, options.inbox.reads_max) = (4096, 4);
    let transport = InMemoryNetwork::new().transport();
    let node = start_with(&SimulatedDisk::default(), 1, 1, options, transport, Counter::default());
    let closed = gate_of(&node).close("read");
    let blocked_read = node.read(|counter| counter.gate.pass("read"));
    closed.wait_for_call();
    let soon = || Some(Instant::now() + Duration::from_millis(50));
    let late_read = node.read_with_deadline(soon(), |_| ()).wait_timeout(TIMEOUT);
    assert_eq!(late_read, Some(Err(ReadRefusal::Deadline)));
    let mut reads = Vec::from_iter((0..5).map(|_| node.read(|_| ())));
    assert_eq!(reads[4].wait_timeout(TIMEOUT), Some(Err(ReadRefusal::Busy)));
    let propose = || node.propose(vec![0; 1000].into(), soon()).wait();
    assert!((0..20).any(|_| propose() == Outcome::Refused(ProposalRefusal::Busy)));
    drop(closed);
    blocked_read.wait().unwrap();
    node.submit_bytes("x").wait().unwrap();
}

#[test]
fn a_full_disk_takes_a_delete_once_the_state_machine_has_judged_it() {
    let (disk, transport) = (SimulatedDisk::default(), InMemoryNetwork::new().transport());
    disk.resize(8 << 20);
    let mut options = options();
    options.storage.segment_bytes_max = 512 << 10;
    let election_timeout = Duration::from_millis(400);
    options.config.election_timeout_min = election_timeout;
    let node = start_with(&disk, 1, 1, options, transport, Counter::default());
    let closed = gate_of(&node).close("space_priority");
    // The node keeps room for a snapshot of the size that the state reports, so the disk fills up.
    let waits_for_its_priority = |_| {
        let mut proposal = node.propose("delete".into(), None);
        while !closed.has_call() {
            if proposal.wait_timeout(Duration::from_millis(1)).is_some() {
                return None;
            }
        }
        Some(proposal)
    };
    let proposal = (0..1000).find_map(waits_for_its_priority).expect("the disk is full");
    let submission = node.submit_bytes("delete too");
    assert_stay_in_their_term(std::slice::from_ref(&node), election_timeout);
    drop(closed);
    assert!(matches!(proposal.wait(), Outcome::Applied { .. }));
    submission.wait().unwrap();
    let is_refused =
        |_| node.submit_bytes("x").wait() == Err(SubmitError::NotApplied(ProposalRefusal::NoSpace));
    assert!((0..1000).any(is_refused));
}
