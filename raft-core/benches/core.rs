//! Measures the cost of a proposal in the consensus core:
//! `cargo bench -p raft-kv-core --bench core`.
//!
//! Three nodes run in one thread, without disks or sockets: logs are in memory, and messages are
//! moved, not serialized. A round proposes a batch to the leader and delivers messages until all
//! three nodes have applied it. A round includes the heartbeat that announces the new commit index,
//! and the followers' answers to it.
//!
//! To compare with another Raft implementation, measure it under the same conditions: a write is
//! durable as soon as it is requested, the logs are compacted every 20,000 proposals, and the
//! measured time includes the compaction.
//!
//! The `raft` benchmark measures only the core. The `replica` benchmark also includes a small state
//! machine and the tracking of pending proposals, as in a real node.

use std::fmt::Debug;

use bytes::Bytes;
use divan::Bencher;
use divan::counter::ItemsCount;
use raft_core::config::Config;
use raft_core::consensus::{Event, Raft};
use raft_core::membership::{Member, Membership};
use raft_core::message::Message;
use raft_core::proposals::Outcome;
use raft_core::replica::{Input, Replica};
use raft_core::state_machine::{Malformed, RestoreStep, SnapshotSource, StateMachine};
use raft_core::types::{
    Entry, HardState, Index, LogPosition, NodeId, Payload, ProposalId, Term, Time,
};
use raft_core::write::{RecoveredState, SnapshotMeta};

fn main() {
    divan::main();
}

/// The number of proposals after which the logs are compacted.
const PROPOSALS_PER_COMPACTION: u64 = 20_000;

// `consts` are command sizes in bytes, and `args` are proposals per batch.
#[divan::bench(consts = [16, 256], args = [1, 16, 64, 256], min_time = 1)]
fn raft<const BYTES: usize>(bencher: Bencher<'_, '_>, batch_size: usize) {
    measure::<Core, BYTES>(bencher, batch_size);
}

#[divan::bench(consts = [16, 256], args = [1, 16, 64, 256], min_time = 1)]
fn replica<const BYTES: usize>(bencher: Bencher<'_, '_>, batch_size: usize) {
    measure::<Replica<ByteCounter>, BYTES>(bencher, batch_size);
}

fn measure<N: BenchNode, const BYTES: usize>(bencher: Bencher<'_, '_>, batch_size: usize) {
    let mut cluster = Cluster::<N>::with_leader();
    let payload = [7u8; BYTES];
    let mut proposal_count = 0;
    bencher.counter(ItemsCount::new(batch_size)).bench_local(|| {
        cluster.run_round(&payload, batch_size as u64);
        proposal_count += batch_size as u64;
        if proposal_count % PROPOSALS_PER_COMPACTION < batch_size as u64 {
            cluster.compact_logs();
        }
    });
    cluster.nodes.iter().for_each(|node| {
        assert_eq!(
            node.inner.applied_bytes(),
            proposal_count * BYTES as u64,
            "a node did not apply all commands"
        );
    });
}

/// The node operations that the benchmark uses. Implemented for the bare core and for `Replica`.
trait BenchNode {
    fn new(id: NodeId, recovered: RecoveredState) -> Self;
    fn raft(&self) -> &Raft;
    fn step(&mut self, now: Time, input: Input);
    /// Carries out the effects of the steps so far. Writes count as durable at once.
    fn process_effects(&mut self, now: Time, outbox: &mut Vec<Message>);
    /// Bytes of all commands applied so far.
    fn applied_bytes(&self) -> u64;
}

struct Core {
    raft: Raft,
    applied_bytes: u64,
}

impl BenchNode for Core {
    fn new(id: NodeId, recovered: RecoveredState) -> Core {
        Core { raft: Raft::new(config(id), recovered, Time(0)), applied_bytes: 0 }
    }

    fn raft(&self) -> &Raft {
        &self.raft
    }

    fn step(&mut self, now: Time, input: Input) {
        let event = match input {
            Input::Wake => Event::Wake,
            Input::Receive(message) => Event::Receive(message),
            Input::Propose { id, command, .. } => Event::Propose { id, command },
            Input::SnapshotWritten(meta) => Event::SnapshotWritten(meta),
            other => unreachable!("the benchmark never sends {other:?}"),
        };
        self.raft.step(now, event);
    }

    fn process_effects(&mut self, now: Time, outbox: &mut Vec<Message>) {
        loop {
            let effects = self.raft.take_effects();
            outbox.extend(effects.send);
            for entry in effects.apply {
                if let Payload::Command(command) = entry.payload {
                    self.applied_bytes += command.len() as u64;
                }
            }
            assert_all(&effects.proposals, |(_, result)| result.is_ok());
            let Some(write) = effects.write else { return };
            self.raft.step(now, Event::Persisted(write.id));
        }
    }

    fn applied_bytes(&self) -> u64 {
        self.applied_bytes
    }
}

/// A state machine that counts the bytes of all commands.
#[derive(Default)]
struct ByteCounter {
    bytes: u64,
}

impl StateMachine for ByteCounter {
    type Reply = u64;

    fn apply(&mut self, _at: LogPosition, command: &Bytes) -> u64 {
        self.bytes += command.len() as u64;
        self.bytes
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        Box::new(std::iter::once(Bytes::copy_from_slice(&self.bytes.to_le_bytes())))
    }

    fn restore(&mut self, _: RestoreStep) -> Result<(), Malformed> {
        Ok(())
    }
}

impl BenchNode for Replica<ByteCounter> {
    fn new(id: NodeId, recovered: RecoveredState) -> Replica<ByteCounter> {
        let pending_requests_max = 65_536;
        Replica::new(config(id), recovered, ByteCounter::default(), pending_requests_max, Time(0))
    }

    fn raft(&self) -> &Raft {
        Replica::raft(self)
    }

    fn step(&mut self, now: Time, input: Input) {
        Replica::step(self, now, input);
    }

    fn process_effects(&mut self, now: Time, outbox: &mut Vec<Message>) {
        loop {
            let work = self.take_work();
            outbox.extend(work.send);
            assert_all(&work.proposal_outcomes, |(_, outcome)| {
                matches!(outcome, Outcome::Applied { .. })
            });
            let Some(write) = work.write else { return };
            self.step(now, Input::Persisted(write.id));
        }
    }

    fn applied_bytes(&self) -> u64 {
        self.state().bytes
    }
}

/// Three nodes and the messages between them. The first node is the leader.
struct Cluster<N> {
    nodes: [Node<N>; 3],
    now: Time,
    outbox: Vec<Message>,
    proposal_count: u64,
}

struct Node<N> {
    inner: N,
    inbox: Vec<Message>,
}

impl<N: BenchNode> Cluster<N> {
    fn with_leader() -> Cluster<N> {
        let nodes = [1, 2, 3].map(|id| {
            let id = NodeId(id);
            Node { inner: N::new(id, new_cluster_state()), inbox: Vec::new() }
        });
        let mut cluster = Cluster { nodes, now: Time(0), outbox: Vec::new(), proposal_count: 0 };
        while !cluster.leader().raft().status().is_ready_leader {
            // No other node is woken, so no other node starts an election.
            cluster.wake_leader();
        }
        cluster
    }

    fn leader(&mut self) -> &mut N {
        &mut self.nodes[0].inner
    }

    /// Proposes a batch and delivers messages until all nodes have committed it.
    fn run_round(&mut self, payload: &[u8], batch_size: u64) {
        let (now, first_id) = (self.now, self.proposal_count);
        for id in first_id..first_id + batch_size {
            // The copy is measured on purpose: a real server copies each command from its socket.
            let (id, command) = (ProposalId(id), Bytes::copy_from_slice(payload));
            self.leader().step(now, Input::Propose { id, command, deadline: Time::NEVER });
        }
        self.proposal_count += batch_size;
        self.deliver_all();
        let leader_commit = self.commit_index(0);
        while self.commit_index(1).min(self.commit_index(2)) < leader_commit {
            self.wake_leader();
        }
    }

    fn commit_index(&self, node: usize) -> Index {
        self.nodes[node].inner.raft().log().committed()
    }

    fn wake_leader(&mut self) {
        self.now = self.now.max(self.leader().raft().deadline());
        let now = self.now;
        self.leader().step(now, Input::Wake);
        self.deliver_all();
    }

    /// Delivers messages until there are none left.
    fn deliver_all(&mut self) {
        loop {
            for node in &mut self.nodes {
                for message in node.inbox.drain(..) {
                    node.inner.step(self.now, Input::Receive(message));
                }
                node.inner.process_effects(self.now, &mut self.outbox);
            }
            if self.outbox.is_empty() {
                return;
            }
            for message in self.outbox.drain(..) {
                self.nodes[message.to.0 as usize - 1].inbox.push(message);
            }
        }
    }

    /// Compacts each log up to its last applied entry, as if a snapshot had been written.
    fn compact_logs(&mut self) {
        for node in &mut self.nodes {
            let (log, term) = (node.inner.raft().log(), node.inner.raft().term());
            let (position, membership) = (LogPosition::new(log.applied(), term), log.membership());
            let membership = membership.clone();
            let meta = SnapshotMeta { position, membership, ..SnapshotMeta::default() };
            node.inner.step(self.now, Input::SnapshotWritten(meta));
        }
        self.deliver_all();
    }
}

/// Settings with which the core never asks for a snapshot and keeps no entries that a snapshot
/// covers. The benchmark compacts the logs itself, in `compact_logs`.
fn config(id: NodeId) -> Config {
    Config {
        snapshot_entries: u64::MAX,
        snapshot_bytes: u64::MAX,
        retained_bytes_min: 0,
        ..Config::new(id)
    }
}

/// The state on disk of a node in a new cluster: the membership is entry 1 of term 1.
fn new_cluster_state() -> RecoveredState {
    let member = |id| {
        let member = Member { name: format!("node{id}"), address: format!("localhost:800{id}") };
        (NodeId(id), member)
    };
    let membership = Membership::of_voters([1, 2, 3].map(member));
    let first = LogPosition::new(Index(1), Term(1));
    RecoveredState {
        hard_state: HardState { term: Term(1), vote: None },
        entries: vec![Entry { position: first, payload: Payload::Membership(membership) }],
        ..RecoveredState::default()
    }
}

fn assert_all<T: Debug>(items: &[T], holds: impl Fn(&T) -> bool) {
    items.iter().for_each(|item| assert!(holds(item), "{item:?}"));
}
