//! Three complete nodes in one process: leaders are killed or isolated, and followers catch up.
//!
//! "pitfall N" refers to the table of known Raft bugs in `docs/raft.md`.

use std::time::Instant;

use crate::node_support::{
    CommandList, ELECTION_TIMEOUT, TIMEOUT, apply_on_leader, options, propose, start,
    wait_for_leader, wait_until,
};
use bytes::Bytes;
use raft_core::consensus::event::{ProposalRefusal, ReadRefusal};
use raft_core::node::{Node, NodeOptions};
use raft_core::proposals::{Outcome, UnknownOutcomeCause};
use raft_core::storage::simulated_disk::{OpKind, SimulatedDisk};
use raft_core::transport::InMemoryNetwork;
use raft_core::types::NodeId;

struct ThreeNodes {
    network: InMemoryNetwork,
    disks: [SimulatedDisk; 3],
    nodes: [Option<Node<CommandList>>; 3],
}

impl ThreeNodes {
    fn start() -> ThreeNodes {
        let mut cluster = ThreeNodes {
            network: InMemoryNetwork::new(),
            disks: std::array::from_fn(|_| SimulatedDisk::default()),
            nodes: [None, None, None],
        };
        (1..=3).for_each(|id| cluster.start_node(id, options()));
        cluster
    }

    fn start_node(&mut self, id: u64, options: NodeOptions) {
        let index = id as usize - 1;
        let node = start(&self.disks[index], id, 3, options, self.network.transport());
        self.network.connect(NodeId(id), node.handle());
        self.nodes[index] = Some(node);
    }

    /// Kills a node as in a power failure: everything that is not synced is lost.
    fn kill(&mut self, id: u64) {
        let index = id as usize - 1;
        self.disks[index].stop_after_ops(Some(0));
        self.network.disconnect(NodeId(id));
        drop(self.nodes[index].take());
        self.disks[index] = self.disks[index].durable_image();
    }

    fn node(&self, id: u64) -> &Node<CommandList> {
        self.nodes[id as usize - 1].as_ref().expect("the node is running")
    }

    fn running_nodes(&self) -> impl Iterator<Item = &Node<CommandList>> {
        self.nodes.iter().flatten()
    }

    /// Applies a command on the leader.
    fn apply(&self, command: &str) {
        let running: Vec<_> = self.running_nodes().map(Node::handle).collect();
        apply_on_leader(&running, command);
    }

    fn wait_for_leader(&self) -> u64 {
        let running: Vec<_> = self.running_nodes().map(Node::handle).collect();
        wait_for_leader(&running).id().0
    }

    fn others(&self, id: u64) -> [u64; 2] {
        match id {
            1 => [2, 3],
            2 => [1, 3],
            _ => [1, 2],
        }
    }
}

/// Returns all commands that a node has applied, using a linearizable read. Retries while there is
/// no leader.
fn read_commands(node: &Node<CommandList>) -> String {
    let deadline = Instant::now() + TIMEOUT;
    let bytes = node.read_with_deadline(Some(deadline), |list| list.commands.join(&b' ')).wait();
    String::from_utf8(bytes.unwrap()).unwrap()
}

/// pitfall 32: acknowledged commands survive a crash of the leader, even if the leader had not
/// synced them itself.
#[test]
fn pitfall_32_killing_the_leader_loses_no_acknowledged_command() {
    let mut cluster = ThreeNodes::start();
    cluster.apply("a");
    cluster.apply("b");
    let leader = cluster.wait_for_leader();
    cluster.kill(leader);
    cluster.apply("c");
    for node in cluster.running_nodes() {
        assert_eq!(read_commands(node), "a b c");
    }
    cluster.start_node(leader, options());
    assert_eq!(read_commands(cluster.node(leader)), "a b c");
}

#[test]
fn every_node_reads_all_acknowledged_commands() {
    let cluster = ThreeNodes::start();
    cluster.apply("a");
    for node in cluster.running_nodes() {
        assert_eq!(read_commands(node), "a");
        assert!(node.read_barrier(Some(Instant::now() + TIMEOUT)).wait().is_ok());
    }
}

/// pitfall 45: a follower that was down while the log was compacted receives a snapshot.
#[test]
fn pitfall_45_a_follower_that_was_down_receives_a_snapshot() {
    let mut cluster = ThreeNodes::start();
    cluster.apply("a");
    let leader = cluster.wait_for_leader();
    let follower = cluster.others(leader)[0];
    cluster.kill(follower);
    for command in ["b", "c", "d"] {
        cluster.apply(command);
    }
    // Both other nodes compact their logs, so any leader must send a snapshot.
    for id in cluster.others(follower) {
        let node = cluster.node(id);
        assert_eq!(read_commands(node), "a b c d");
        let snapshot = node.snapshot_now().wait().unwrap();
        wait_until(node, |status| status.core.snapshot == snapshot.position);
    }
    cluster.apply("e");
    cluster.start_node(follower, options());
    wait_until(cluster.node(follower), |status| {
        4 <= status.core.snapshot.index.0 && !status.is_restoring
    });
    assert_eq!(read_commands(cluster.node(follower)), "a b c d e");
    // The follower has also stored the snapshot on its own disk.
    cluster.kill(follower);
    cluster.start_node(follower, options());
    assert!(4 <= cluster.node(follower).status().core.snapshot.index.0);
    assert_eq!(read_commands(cluster.node(follower)), "a b c d e");
}

/// A leader without a majority cannot know whether the entries in its log will be committed.
#[test]
fn an_isolated_leader_reports_an_unknown_outcome() {
    let cluster = ThreeNodes::start();
    cluster.apply("a");
    let leader = cluster.wait_for_leader();
    cluster.network.isolate(NodeId(leader));
    let deadline = Some(Instant::now() + ELECTION_TIMEOUT);
    let proposal = cluster.node(leader).propose(Bytes::from_static(b"lost"), deadline);
    let read = cluster.node(leader).read_with_deadline(deadline, |_| ());
    assert_eq!(proposal.wait(), Outcome::Unknown(UnknownOutcomeCause::Deadline));
    assert_eq!(read.wait(), Err(ReadRefusal::Deadline), "no majority can have confirmed the read");
    wait_until(cluster.node(leader), |status| !status.is_leader());
    // Until the others have a newer entry, the old leader could win again and commit its own.
    apply_on_leader(&cluster.others(leader).map(|id| cluster.node(id).handle()), "b");
    cluster.network.heal();
    for node in cluster.running_nodes() {
        assert_eq!(read_commands(node), "a b");
    }
}

/// A proposal to an isolated leader is reported as not applied if the next leader overwrites it.
#[test]
fn an_overwritten_proposal_is_reported_as_not_applied() {
    let cluster = ThreeNodes::start();
    cluster.apply("a");
    let leader = cluster.wait_for_leader();
    cluster.network.isolate(NodeId(leader));
    let mut ticket = cluster.node(leader).propose(Bytes::from_static(b"lost"), None);
    let others = cluster.others(leader).map(|id| cluster.node(id).handle());
    apply_on_leader(&others, "b");
    cluster.network.heal();
    assert_eq!(ticket.wait_timeout(TIMEOUT), Some(Outcome::NotApplied));
    assert_eq!(read_commands(cluster.node(leader)), "a b");
}

/// pitfall 50: if the disk of the leader fails, another node takes over.
#[test]
fn pitfall_50_a_leader_with_a_broken_disk_is_replaced() {
    let mut cluster = ThreeNodes::start();
    cluster.apply("a");
    let leader = cluster.wait_for_leader();
    // The thread that prepares the next segment may take a fault, which does not end the node.
    wait_until(cluster.node(leader), |status| {
        cluster.disks[leader as usize - 1].fail_nth(OpKind::Sync, 1);
        // The other nodes may have committed the command before the disk failed. The leader may
        // also have failed before the proposal, because even an idle leader syncs its log.
        let outcome = propose(cluster.node(leader), "b");
        let is_allowed = match outcome {
            Outcome::Applied { .. } | Outcome::Unknown(UnknownOutcomeCause::Failed) => true,
            Outcome::Refused(refusal) => refusal == ProposalRefusal::Stopped,
            Outcome::Unknown(_) | Outcome::NotApplied => false,
        };
        assert!(is_allowed, "{outcome:?}");
        status.failure.is_some()
    });
    cluster.network.disconnect(NodeId(leader));
    cluster.nodes[leader as usize - 1] = None;
    cluster.apply("c");
    for node in cluster.running_nodes() {
        assert!(read_commands(node).starts_with('a') && read_commands(node).ends_with('c'));
    }
}

#[test]
fn leadership_is_transferred_on_request() {
    let cluster = ThreeNodes::start();
    cluster.apply("a");
    let leader = cluster.wait_for_leader();
    let to = NodeId(cluster.others(leader)[1]);
    assert_eq!(cluster.node(leader).transfer_leadership(Some(to)).wait(), Ok(to));
    cluster.apply("b");
    assert_eq!(read_commands(cluster.node(1)), "a b");
}

/// pitfall 58: a follower keeps answering heartbeats while its disk is blocked. The follower must
/// catch up when the disk works again.
#[test]
fn pitfall_58_a_stalled_disk_does_not_block_replication() {
    let cluster = ThreeNodes::start();
    cluster.apply("a");
    let leader = cluster.wait_for_leader();
    let slow_follower = cluster.others(leader)[0];
    let disk = &cluster.disks[slow_follower as usize - 1];
    disk.hold_syncs();
    for command in ["b", "c", "d"] {
        cluster.apply(command);
    }
    let commit_index = cluster.node(leader).status().core.committed;
    assert!(
        cluster.node(slow_follower).status().core.durable < commit_index,
        "the disk must be blocked"
    );
    disk.release_syncs();
    wait_until(cluster.node(slow_follower), |status| commit_index <= status.core.durable);
    assert_eq!(read_commands(cluster.node(slow_follower)), "a b c d");
}

/// Regression: each return of a follower to the same leader counted as a change.
#[test]
fn a_term_counts_as_one_leader_change_however_often_contact_is_lost() {
    let cluster = ThreeNodes::start();
    let id = cluster.others(cluster.wait_for_leader())[0];
    let follower = cluster.node(id);
    for _ in 0..2 {
        wait_until(follower, |it| it.leader().is_some());
        cluster.network.isolate(NodeId(id));
        wait_until(follower, |it| it.leader().is_none());
        cluster.network.heal();
    }
    wait_until(follower, |it| it.leader().is_some());
    // Term 1 has no leader.
    assert!(follower.metrics().leader_changes < follower.status().core.term.0);
}
