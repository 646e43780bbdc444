//! The cost of a proposal in the core: `cargo bench -p raft-kv-core --bench core`.
//!
//! Three nodes run in one thread, without disks or sockets: logs are in memory, and messages are
//! moved, not serialized. A round proposes a batch to the leader and delivers messages until all
//! three nodes have applied it. This includes the heartbeat that announces the new commit index,
//! and the followers' answers to it.
//!
//! To compare with another Raft implementation, measure it under the same conditions: a write is
//! durable as soon as it is requested, and the logs are compacted every 20,000 proposals, within
//! the measured time.
//!
//! `raft` measures only the core. `replica` also includes a small state machine and the pending
//! proposals, as in a real node.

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
use raft_core::state_machine::{Malformed, Restore, SnapshotSource, StateMachine};
use raft_core::types::{
    Entry, HardState, Index, LogPosition, NodeId, Payload, ProposalId, Term, Time,
};
use raft_core::write::{Recovered, SnapshotMeta};

fn main() {
    divan::main();
}

/// The number of proposals after which the logs are compacted.
const COMPACT_EVERY: u64 = 20_000;

// `consts` are command sizes in bytes, and `args` are proposals per batch.
#[divan::bench(consts = [16, 256], args = [1, 16, 64, 256], min_time = 1)]
fn raft<const BYTES: usize>(bencher: Bencher<'_, '_>, batch: usize) {
    measure::<Core, BYTES>(bencher, batch);
}

#[divan::bench(consts = [16, 256], args = [1, 16, 64, 256], min_time = 1)]
fn replica<const BYTES: usize>(bencher: Bencher<'_, '_>, batch: usize) {
    measure::<Replica<Counter>, BYTES>(bencher, batch);
}

fn measure<N: BenchNode, const BYTES: usize>(bencher: Bencher<'_, '_>, batch: usize) {
    let mut trio = Trio::<N>::with_leader();
    let payload = [7u8; BYTES];
    let mut proposed = 0;
    bencher.counter(ItemsCount::new(batch)).bench_local(|| {
        trio.round(&payload, batch as u64);
        proposed += batch as u64;
        if proposed % COMPACT_EVERY < batch as u64 {
            trio.compact_logs();
        }
    });
    trio.nodes.iter().for_each(|node| {
        assert_eq!(
            node.inner.applied_bytes(),
            proposed * BYTES as u64,
            "a node did not apply all commands"
        );
    });
}

/// The node operations that the benchmark uses. Implemented for the bare core and for `Replica`.
trait BenchNode {
    fn new(id: NodeId, recovered: Recovered) -> Self;
    fn raft(&self) -> &Raft;
    fn step(&mut self, now: Time, input: Input);
    /// Carries out the effects of the steps so far. Writes are durable at once.
    fn carry_out(&mut self, now: Time, send: &mut Vec<Message>);
    /// Bytes of all commands applied so far.
    fn applied_bytes(&self) -> u64;
}

struct Core {
    raft: Raft,
    applied_bytes: u64,
}

impl BenchNode for Core {
    fn new(id: NodeId, recovered: Recovered) -> Core {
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

    fn carry_out(&mut self, now: Time, send: &mut Vec<Message>) {
        loop {
            let effects = self.raft.take_effects();
            send.extend(effects.send);
            for entry in effects.apply {
                if let Payload::Command(command) = entry.payload {
                    self.applied_bytes += command.len() as u64;
                }
            }
            assert_all(&effects.proposals, |(_, placed)| placed.is_ok());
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
struct Counter {
    bytes: u64,
}

impl StateMachine for Counter {
    type Reply = u64;

    fn apply(&mut self, _at: LogPosition, command: &Bytes) -> u64 {
        self.bytes += command.len() as u64;
        self.bytes
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        Box::new(std::iter::once(Bytes::copy_from_slice(&self.bytes.to_le_bytes())))
    }

    fn restore(&mut self, _: Restore) -> Result<(), Malformed> {
        Ok(())
    }
}

impl BenchNode for Replica<Counter> {
    fn new(id: NodeId, recovered: Recovered) -> Replica<Counter> {
        let waiting_max = 65_536;
        Replica::new(config(id), recovered, Counter::default(), waiting_max, Time(0))
    }

    fn raft(&self) -> &Raft {
        Replica::raft(self)
    }

    fn step(&mut self, now: Time, input: Input) {
        Replica::step(self, now, input);
    }

    fn carry_out(&mut self, now: Time, send: &mut Vec<Message>) {
        loop {
            let work = self.take_work();
            send.extend(work.send);
            assert_all(&work.answers, |(_, outcome)| matches!(outcome, Outcome::Applied { .. }));
            let Some(write) = work.write else { return };
            self.step(now, Input::Persisted(write.id));
        }
    }

    fn applied_bytes(&self) -> u64 {
        self.state().bytes
    }
}

/// Three nodes and the messages between them. The first node is the leader.
struct Trio<N> {
    nodes: [Node<N>; 3],
    now: Time,
    sending: Vec<Message>,
    proposals: u64,
}

struct Node<N> {
    inner: N,
    inbox: Vec<Message>,
}

impl<N: BenchNode> Trio<N> {
    fn with_leader() -> Trio<N> {
        let nodes = [1, 2, 3].map(|id| {
            let id = NodeId(id);
            Node { inner: N::new(id, new_cluster_state()), inbox: Vec::new() }
        });
        let mut trio = Trio { nodes, now: Time(0), sending: Vec::new(), proposals: 0 };
        while !trio.leader().raft().status().ready {
            // No other node is woken, so no other node starts an election.
            trio.wake_leader();
        }
        trio
    }

    fn leader(&mut self) -> &mut N {
        &mut self.nodes[0].inner
    }

    /// Proposes a batch and delivers messages until all nodes have committed it.
    fn round(&mut self, payload: &[u8], batch: u64) {
        let (now, first) = (self.now, self.proposals);
        for id in first..first + batch {
            // A server also copies the command once, from the buffer of the socket.
            let (id, command) = (ProposalId(id), Bytes::copy_from_slice(payload));
            self.leader().step(now, Input::Propose { id, command, deadline: Time::NEVER });
        }
        self.proposals += batch;
        self.settle();
        let committed = self.committed(0);
        while self.committed(1).min(self.committed(2)) < committed {
            self.wake_leader();
        }
    }

    fn committed(&self, node: usize) -> Index {
        self.nodes[node].inner.raft().log().committed()
    }

    fn wake_leader(&mut self) {
        self.now = self.now.max(self.leader().raft().deadline());
        let now = self.now;
        self.leader().step(now, Input::Wake);
        self.settle();
    }

    /// Delivers messages until there are none left.
    fn settle(&mut self) {
        loop {
            for node in &mut self.nodes {
                for message in node.inbox.drain(..) {
                    node.inner.step(self.now, Input::Receive(message));
                }
                node.inner.carry_out(self.now, &mut self.sending);
            }
            if self.sending.is_empty() {
                return;
            }
            for message in self.sending.drain(..) {
                self.nodes[message.to.0 as usize - 1].inbox.push(message);
            }
        }
    }

    /// Compacts the logs up to what is applied, as a snapshot does.
    fn compact_logs(&mut self) {
        for node in &mut self.nodes {
            let (log, term) = (node.inner.raft().log(), node.inner.raft().term());
            let (position, membership) = (LogPosition::new(log.applied(), term), log.membership());
            let membership = membership.clone();
            let meta = SnapshotMeta { position, membership, ..SnapshotMeta::default() };
            node.inner.step(self.now, Input::SnapshotWritten(meta));
        }
        self.settle();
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
fn new_cluster_state() -> Recovered {
    let member = |id| {
        let member = Member { name: format!("node{id}"), address: format!("localhost:800{id}") };
        (NodeId(id), member)
    };
    let membership = Membership::of_voters([1, 2, 3].map(member));
    let first = LogPosition::new(Index(1), Term(1));
    Recovered {
        hard_state: HardState { term: Term(1), vote: None },
        entries: vec![Entry { position: first, payload: Payload::Membership(membership) }],
        ..Recovered::default()
    }
}

fn assert_all<T: Debug>(all: &[T], holds: impl Fn(&T) -> bool) {
    all.iter().for_each(|one| assert!(holds(one), "{one:?}"));
}
