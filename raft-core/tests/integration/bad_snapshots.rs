//! Whatever is wrong with a snapshot, it never replaces the log.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use raft_core::node::NodeFailure;
use raft_core::prelude::*;
use raft_core::replica::SnapshotFailure;
use raft_core::state_machine::PIECE_BYTES_MAX;
use serde::{Deserialize, Serialize};

use crate::node_support::{stable_leader_options, start_members, wait_until};

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Fault {
    #[default]
    None,
    SetsFailure,
    EmptyPiece,
    HugePiece,
    PanicInSource,
    PanicInSnapshot,
}

/// Its snapshots have the fault at row 50.
#[derive(Default)]
struct Rows {
    rows: Vec<Bytes>,
    fault: Fault,
    failure: Arc<OnceLock<Malformed>>,
}

impl StateMachine for Rows {
    type Reply = ();

    fn apply(&mut self, _at: LogPosition, row: &Bytes) {
        self.rows.push(row.clone());
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        let (fault, failure) = (self.fault, Arc::clone(&self.failure));
        assert!(fault != Fault::PanicInSnapshot || self.rows.is_empty());
        let rows = self.rows.clone().into_iter().enumerate();
        Box::new(rows.map_while(move |(number, row)| match fault {
            _ if number != 50 => Some(row),
            Fault::SetsFailure => failure.set(Malformed::new("row 50")).ok().and(None),
            Fault::EmptyPiece => Some(Bytes::new()),
            Fault::HugePiece => Some(vec![0; PIECE_BYTES_MAX + 1].into()),
            Fault::PanicInSource => panic!("row 50"),
            Fault::None | Fault::PanicInSnapshot => Some(row),
        }))
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        match step {
            RestoreStep::Begin => self.rows.clear(),
            RestoreStep::Piece(row) => self.rows.push(row),
            RestoreStep::End => {}
        }
        Ok(())
    }

    fn failure(&self) -> Option<&Malformed> {
        self.failure.get()
    }
}

fn open_with_100_rows(dir: &Path, fault: Fault) -> Node<Rows> {
    let node = Node::open(dir, Rows { fault, ..Rows::default() }).unwrap();
    let submissions = Vec::from_iter((0..100).map(|_| node.submit_bytes("row")));
    submissions.into_iter().for_each(|it| it.wait().unwrap());
    node
}

fn assert_has_only_first_state_and_rows(dir: &Path, count: usize) {
    assert_eq!(std::fs::read_dir(dir.join("snap")).map_or(0, Iterator::count), 1);
    let node = Node::open(dir, Rows::default()).unwrap();
    assert_eq!(node.read(|it| it.rows.len()).wait(), Ok(count));
}

#[test]
fn a_source_that_fails_its_state_machine_leaves_no_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let node = open_with_100_rows(dir.path(), Fault::SetsFailure);
    assert!(node.snapshot_now().wait().is_err());
    assert!(matches!(node.stop(), Err(NodeFailure::StateMachine(_))));
    assert_has_only_first_state_and_rows(dir.path(), 100);
}

#[test]
fn a_fault_of_a_snapshot_fails_only_that_snapshot() {
    use Fault::*;
    for (fault, text) in [
        (EmptyPiece, "0 bytes"),
        (HugePiece, "1048577 bytes"),
        (PanicInSource, "row 50"),
        (PanicInSnapshot, "panicked"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let node = open_with_100_rows(dir.path(), fault);
        let events = node.events();
        let result = node.snapshot_now().wait();
        assert!(
            matches!(&result, Err(SnapshotFailure::Failed(why)) if why.contains(text)),
            "{fault:?}: {result:?}"
        );
        let mut events = std::iter::from_fn(|| events.try_recv());
        assert!(events.any(|it| matches!(it, NodeEvent::SnapshotFailed(_))));
        assert_eq!(node.metrics().snapshots_failed, 1);
        node.submit_bytes("row").wait().unwrap();
        node.stop().unwrap();
        assert_has_only_first_state_and_rows(dir.path(), 101);
    }
}

/// bincode writes a `Value`, but cannot read it.
#[derive(Default, Serialize, Deserialize)]
struct Documents(BTreeMap<u32, serde_json::Value>);

impl TypedState for Documents {
    type Command = (u32, String);
    type Reply = ();

    fn apply(&mut self, (key, text): (u32, String)) {
        self.0.insert(key, text.into());
    }
}

#[test]
fn a_cluster_that_can_load_no_snapshot_serves_within_a_bound() {
    let mut options = stable_leader_options();
    (options.config.snapshot_bytes, options.config.uncommitted_bytes_max) = (4 << 10, 64 << 10);
    let nodes = start_members(&InMemoryNetwork::new(), &options, Typed::<Documents>::default);
    let put = |key| {
        let command = Typed::<Documents>::encode(&(key, "x".repeat(1000))).unwrap();
        nodes[0].propose(command, None).wait()
    };
    (0..10).for_each(|key| assert!(matches!(put(key), Outcome::Applied { .. })));
    for node in &nodes {
        wait_until(node, |_| 0 < node.metrics().snapshots_failed);
    }
    let refused = (10..100).find(|key| put(*key) == Outcome::Refused(ProposalRefusal::Busy));
    assert!(matches!(refused, Some(50..80)), "{refused:?}");
    // A new leader has to commit an entry before anybody can read.
    nodes[0].transfer_leadership(None).wait().unwrap();
    for node in &nodes {
        assert_eq!(node.read(|it| it.0.len() as u32).wait().ok(), refused);
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Chain(Option<Box<Chain>>);

impl TypedState for Chain {
    type Command = u32;
    type Reply = ();

    fn apply(&mut self, links: u32) {
        (0..links).for_each(|_| *self = Chain(Some(Box::new(std::mem::take(self)))));
    }
}

impl Drop for Chain {
    fn drop(&mut self) {
        while let Some(mut next) = self.0.take() {
            self.0 = next.0.take();
        }
    }
}

#[test]
fn a_state_that_is_nested_too_deeply_fails_only_its_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), Typed::<Chain>::default()).unwrap();
    node.submit(8000).wait().unwrap();
    node.snapshot_now().wait().unwrap();
    node.submit(2_000_000).wait().unwrap();
    let failure = node.snapshot_now().wait().unwrap_err().to_string();
    assert!(failure.contains("16384 levels"), "{failure}");
    node.stop().unwrap();
    Node::open(dir.path(), Typed::<Chain>::default()).unwrap().submit(1).wait().unwrap();
}
