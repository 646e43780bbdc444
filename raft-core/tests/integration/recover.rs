//! Creates a new cluster from the data directory of a stopped node. All data of the node must be in
//! the new directory, the old directory must not change, and a crash must not leave an incomplete
//! directory that looks complete. A directory looks complete once it has the file META, which
//! stores the ids of the node and its cluster.

use std::sync::Arc;

use crate::wal_support::{
    CLUSTER, NODE, Run, Step, at, entries, entry, formed_disk, image, membership, meta, options,
};
use bytes::Bytes;
use raft_core::membership::Membership;
use raft_core::node::{
    LogSummary, RecoverError, StoppedNode, create_recovered, form_with_state, join,
};
use raft_core::state_machine::{Malformed, Restore, SnapshotSource, StateMachine};
use raft_core::storage::Storage;
use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::{DataDir, Meta};
use raft_core::storage::simulated_disk::{OpKind, SimulatedDisk};
use raft_core::types::{LogPosition, NodeId};

/// A state machine that collects the byte strings of the restored snapshot, followed by the
/// commands applied after it.
#[derive(Default, Debug, PartialEq, Eq)]
struct CommandList(Vec<Bytes>);

impl StateMachine for CommandList {
    type Reply = ();

    fn apply(&mut self, _at: LogPosition, bytes: &Bytes) {
        self.0.push(bytes.clone());
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        Box::new(self.0.clone().into_iter())
    }

    fn restore(&mut self, step: Restore) -> Result<(), Malformed> {
        match step {
            Restore::Begin => self.0.clear(),
            Restore::Piece(bytes) => self.0.push(bytes),
            Restore::End => {}
        }
        Ok(())
    }
}

/// The disk of a node that ran these storage steps and then stopped.
fn disk_of_stopped_node(steps: &[Step]) -> SimulatedDisk {
    let disk = formed_disk();
    meta().store(&disk).unwrap();
    let run = Run::execute(&disk, steps);
    assert!(run.error.is_none(), "{:?}", run.error);
    disk.end_processes();
    disk
}

/// The commands of the test entries at these positions, given as (index, term).
fn commands_at(of: &[(u64, u64)]) -> Vec<Bytes> {
    let command = |&(index, term): &(u64, u64)| match entry(index, term, 700).payload {
        raft_core::types::Payload::Command(command) => command,
        other => panic!("{other:?}"),
    };
    of.iter().map(command).collect()
}

fn read(disk: &SimulatedDisk) -> (StoppedNode, LogSummary, CommandList) {
    let mut state = CommandList::default();
    let node = StoppedNode::open(disk.handle()).unwrap();
    let log = node.restore(&mut state).unwrap();
    (node, log, state)
}

/// Creates a recovered directory on `disk` from the stopped node on `from`.
fn create(disk: &SimulatedDisk, from: &SimulatedDisk) -> Result<Meta, RecoverError> {
    let (node, log, state) = read(from);
    create_recovered(&disk.handle(), &node, &log, &state, &options(5))
}

/// Opens the new directory as a starting node would, and compares its contents with the old
/// directory.
fn assert_recovered(new: &SimulatedDisk, old: &SimulatedDisk) {
    let (_, old_log, expected) = read(old);
    let dir = DataDir::open(new.handle(), Some("node7"), 99).unwrap();
    let (node, cluster) = (dir.meta().node_id, dir.meta().cluster.expect("META has a cluster id"));
    assert!(node != NODE && cluster != CLUSTER, "the node id and the cluster id must be new");
    let (_, recovered) = Storage::open(new.handle(), dir.meta(), options(6)).unwrap();
    assert_eq!((recovered.last(), recovered.entries.len()), (old_log.last, 0));
    assert_eq!((recovered.hard_state.term, recovered.hard_state.vote), (old_log.term, None));
    drop(dir);

    let (_, log, found) = read(new);
    assert_eq!(found, expected);
    assert_eq!((log.last, log.snapshot), (old_log.last, Some(old_log.last)));
    let me = membership().member(NODE).expect("the old node is a member").clone();
    assert_eq!(log.membership, Membership::of_voters([(node, me)]));
}

/// Creates a new directory from `old`, and checks the result and that `old` is unchanged.
fn recover(old: &SimulatedDisk) {
    let (new, before) = (SimulatedDisk::default(), image(old));
    create(&new, old).unwrap();
    assert_recovered(&new.durable_image(), old);
    assert_eq!(image(old), before, "the old directory was changed");
}

#[test]
fn a_log_without_a_snapshot_is_recovered() {
    let old = disk_of_stopped_node(&[Step::Write(vec![entries(1, 1, 2, 4, 700)])]);
    let (_, log, found) = read(&old);
    assert_eq!((log.last, log.snapshot), (at(4, 1), None));
    assert_eq!(found.0, commands_at(&[(2, 1), (3, 1), (4, 1)]));
    recover(&old);
}

#[test]
fn a_snapshot_and_the_log_after_it_are_recovered() {
    let steps = [
        Step::Write(vec![entries(1, 1, 2, 4, 700)]),
        Step::Snapshot(at(3, 1), 2),
        Step::Write(vec![entries(3, 1, 5, 6, 700)]),
    ];
    let old = disk_of_stopped_node(&steps);
    let (_, log, found) = read(&old);
    assert_eq!((log.last, log.snapshot), (at(6, 1), Some(at(3, 1))));
    let mut expected = vec![Bytes::from("our state at 3@1")];
    expected.extend(commands_at(&[(4, 1), (5, 1), (6, 1)]));
    assert_eq!(found.0, expected);
    recover(&old);
    // A recovered directory can be recovered again.
    let again = SimulatedDisk::default();
    create(&again, &old).unwrap();
    recover(&again);
}

/// The machine crashes while it writes the last batch. Recovery must succeed whichever part of that
/// batch survives, and must keep all earlier entries.
#[test]
fn a_log_with_a_torn_last_batch_is_recovered() {
    let disk = formed_disk();
    meta().store(&disk).unwrap();
    let steps = [entries(1, 1, 2, 3, 700), entries(2, 1, 4, 6, 700)];
    let (mut storage, _) = crate::wal_support::open(&disk).unwrap();
    storage.write(&steps[..1]).unwrap();
    disk.fail_nth(OpKind::Sync, 1);
    storage.write(&steps[1..]).unwrap_err();
    let mut log_ends = Vec::new();
    for (_, old) in disk.crash_images() {
        let (_, log, found) = read(&old);
        assert!(found.0.starts_with(&commands_at(&[(2, 1), (3, 1)])));
        log_ends.push(log.last);
        recover(&old);
    }
    assert!(log_ends.contains(&at(3, 1)) && log_ends.contains(&at(6, 1)), "{log_ends:?}");
}

#[test]
fn a_crash_leaves_no_directory_that_looks_complete() {
    let old = disk_of_stopped_node(&[
        Step::Write(vec![entries(1, 1, 2, 4, 700)]),
        Step::Snapshot(at(3, 1), 2),
    ]);
    let without_crash = SimulatedDisk::default();
    create(&without_crash, &old).unwrap();
    let mut images_with_meta = 0;
    for operations in 0..without_crash.ops() {
        let new = SimulatedDisk::default();
        new.stop_after_ops(Some(operations));
        create(&new, &old).unwrap_err();
        for (_, image) in new.crash_images() {
            if Meta::load(&image).unwrap().is_some() {
                images_with_meta += 1;
                assert_recovered(&image, &old);
            } else if !image.paths().is_empty() {
                let refused = StoppedNode::open(image.handle()).err();
                assert!(matches!(refused, Some(RecoverError::NoData)), "{refused:?}");
            }
        }
    }
    assert!(
        0 < images_with_meta,
        "no crash left a META file, so no complete directory was checked"
    );
}

/// An attempt to form a new cluster from a backup fails while META is written, and leaves a
/// snapshot behind. That snapshot must not prevent the node from joining another cluster.
#[test]
fn a_directory_can_join_after_an_unfinished_restore() {
    let disk = SimulatedDisk::default();
    let mut dir = DataDir::open(disk.handle(), Some("node7"), NODE.0).unwrap();
    let state = CommandList(commands_at(&[(2, 1)]));
    disk.fail_nth(OpKind::Rename, 3);
    form_with_state(&mut dir, &membership(), at(9, 3), &state, &options(1)).unwrap_err();
    assert!(disk.paths().contains(&"snap/9-3.snap".to_owned()), "{:?}", disk.paths());

    join(&mut dir, CLUSTER, &options(2)).unwrap();
    let (_, recovered) = Storage::open(disk.handle(), dir.meta(), options(3)).unwrap();
    assert_eq!(recovered, Default::default());
}

#[test]
fn a_directory_that_is_in_use_or_has_no_data_is_refused() {
    let open = |disk: &SimulatedDisk| StoppedNode::open(disk.handle()).err();
    let disk = SimulatedDisk::default();
    assert!(matches!(open(&disk), Some(RecoverError::NoData)), "the directory is empty");
    Meta::create("node7", 7).store(&disk).unwrap();
    assert!(matches!(open(&disk), Some(RecoverError::NoData)), "META has no cluster id");

    let disk = disk_of_stopped_node(&[]);
    let running = DataDir::open(disk.handle(), None, 1).unwrap();
    let locked = open(&disk);
    assert!(matches!(locked, Some(RecoverError::Storage(StorageError::Locked { .. }))));
    drop(running);

    // A node that has joined a cluster, but has received nothing yet.
    let disk: Arc<dyn Disk> = Arc::new(SimulatedDisk::default());
    let mut joined = DataDir::open(disk.clone(), Some("node8"), 8).unwrap();
    join(&mut joined, CLUSTER, &options(1)).unwrap();
    assert_eq!(joined.meta().node_id, NodeId(8));
    drop(joined);
    let node = StoppedNode::open(disk).unwrap();
    let result = node.restore(&mut CommandList::default());
    assert!(matches!(result, Err(RecoverError::NoData)), "{result:?}");
}
