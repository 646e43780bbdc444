//! Tests of recovery, which creates a new cluster from the data directory of a stopped node. All
//! data of the node must be in the new directory, the old directory must not change, and a crash
//! must not leave an incomplete directory that looks complete. A directory looks complete once it
//! has the file META, which stores the ids of the node and its cluster.
//!
//! The test helpers take plain numbers: `at(index, term)`, `options(seed)`, and
//! `append_write(write id, term, first index, last index, bytes per command)`.

use std::sync::Arc;

use crate::wal_support::{
    CLUSTER, NODE, Run, Step, all_files, append_write, at, entry, formed_disk, membership, meta,
    options,
};
use bytes::Bytes;
use raft_core::membership::{Member, Membership};
use raft_core::node::{
    LogSummary, NewClusterError, Node, RecoverError, RecoveryReport, StoppedNode,
    create_recovered_node, form_with_state, join,
};
use raft_core::state_machine::{Malformed, RestoreStep, SnapshotSource, StateMachine};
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

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        match step {
            RestoreStep::Begin => self.0.clear(),
            RestoreStep::Piece(bytes) => self.0.push(bytes),
            RestoreStep::End => {}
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
    disk.kill_processes();
    disk
}

/// The commands of the test entries at these positions, given as (index, term).
fn commands_at(positions: &[(u64, u64)]) -> Vec<Bytes> {
    let command = |&(index, term): &(u64, u64)| match entry(index, term, 700).payload {
        raft_core::types::Payload::Command(command) => command,
        other => panic!("{other:?}"),
    };
    positions.iter().map(command).collect()
}

fn read_stopped_node(disk: &SimulatedDisk) -> (StoppedNode, LogSummary, CommandList) {
    let mut state = CommandList::default();
    let node = StoppedNode::open(disk.start_process()).unwrap();
    let log = node.restore(&mut state).unwrap();
    (node, log, state)
}

/// Creates a recovered directory on the disk `new`, from the stopped node on the disk `old`.
fn recover_into(new: &SimulatedDisk, old: &SimulatedDisk) -> Result<Meta, RecoverError> {
    let (node, log, state) = read_stopped_node(old);
    create_recovered_node(&new.start_process(), &node, &log, &state, &options(5))
}

/// Opens the new directory as a starting node would, and compares its contents with the old
/// directory.
fn assert_recovered(new: &SimulatedDisk, old: &SimulatedDisk) {
    let (_, old_log, expected) = read_stopped_node(old);
    let dir = DataDir::open(new.start_process(), Some("node7"), 99).unwrap();
    let (node, cluster) = (dir.meta().node_id, dir.meta().cluster.expect("META has a cluster id"));
    assert!(node != NODE && cluster != CLUSTER, "the node id and the cluster id must be new");
    let (_, recovered) = Storage::open(new.start_process(), dir.meta(), options(6)).unwrap();
    assert_eq!((recovered.last_position(), recovered.entries.len()), (old_log.last_entry, 0));
    assert_eq!((recovered.hard_state.term, recovered.hard_state.vote), (old_log.term, None));
    drop(dir);

    let (_, log, state) = read_stopped_node(new);
    assert_eq!(state, expected);
    assert_eq!((log.last_entry, log.snapshot), (old_log.last_entry, Some(old_log.last_entry)));
    let member = membership().member(NODE).expect("the old node is a member").clone();
    assert_eq!(log.membership, Membership::of_voters([(node, member)]));
}

/// Creates a new directory from `old`, and checks the result and that `old` is unchanged.
fn recover_and_check(old: &SimulatedDisk) {
    let (new, files_before) = (SimulatedDisk::default(), all_files(old));
    recover_into(&new, old).unwrap();
    assert_recovered(&new.durable_image(), old);
    assert_eq!(all_files(old), files_before, "the old directory was changed");
}

#[test]
fn a_log_without_a_snapshot_is_recovered() {
    let old = disk_of_stopped_node(&[Step::Write(vec![append_write(1, 1, 2, 4, 700)])]);
    let (_, log, state) = read_stopped_node(&old);
    assert_eq!((log.last_entry, log.snapshot), (at(4, 1), None));
    assert_eq!(state.0, commands_at(&[(2, 1), (3, 1), (4, 1)]));
    recover_and_check(&old);
}

#[test]
fn a_snapshot_and_the_log_after_it_are_recovered() {
    let steps = [
        Step::Write(vec![append_write(1, 1, 2, 4, 700)]),
        Step::Snapshot(at(3, 1), 2),
        Step::Write(vec![append_write(3, 1, 5, 6, 700)]),
    ];
    let old = disk_of_stopped_node(&steps);
    let (_, log, state) = read_stopped_node(&old);
    assert_eq!((log.last_entry, log.snapshot), (at(6, 1), Some(at(3, 1))));
    let mut expected = vec![Bytes::from("our state at 3@1")];
    expected.extend(commands_at(&[(4, 1), (5, 1), (6, 1)]));
    assert_eq!(state.0, expected);
    recover_and_check(&old);
    // A recovered directory can be recovered again.
    let recovered_once = SimulatedDisk::default();
    recover_into(&recovered_once, &old).unwrap();
    recover_and_check(&recovered_once);
}

/// The old node crashes while it writes its last batch of log entries. Recovery must succeed no
/// matter which part of that batch survives, and must keep all earlier entries.
#[test]
fn a_log_with_a_torn_last_batch_is_recovered() {
    let disk = formed_disk();
    meta().store(&disk).unwrap();
    let writes = [append_write(1, 1, 2, 3, 700), append_write(2, 1, 4, 6, 700)];
    let (mut storage, _) = crate::wal_support::open_storage(&disk).unwrap();
    storage.write(&writes[..1]).unwrap();
    disk.fail_nth(OpKind::Sync, 1);
    storage.write(&writes[1..]).unwrap_err();
    let mut log_ends = Vec::new();
    for (_, old) in disk.crash_images() {
        let (_, log, state) = read_stopped_node(&old);
        assert!(state.0.starts_with(&commands_at(&[(2, 1), (3, 1)])));
        log_ends.push(log.last_entry);
        recover_and_check(&old);
    }
    assert!(log_ends.contains(&at(3, 1)) && log_ends.contains(&at(6, 1)), "{log_ends:?}");
}

#[test]
fn a_crash_leaves_no_incomplete_directory_that_looks_complete() {
    let old = disk_of_stopped_node(&[
        Step::Write(vec![append_write(1, 1, 2, 4, 700)]),
        Step::Snapshot(at(3, 1), 2),
    ]);
    let without_crash = SimulatedDisk::default();
    recover_into(&without_crash, &old).unwrap();
    let mut images_with_meta = 0;
    for ops_before_crash in 0..without_crash.op_count() {
        let new = SimulatedDisk::default();
        new.stop_after_ops(Some(ops_before_crash));
        recover_into(&new, &old).unwrap_err();
        for (_, image) in new.crash_images() {
            if Meta::load(&image).unwrap().is_some() {
                images_with_meta += 1;
                assert_recovered(&image, &old);
            } else if !image.paths().is_empty() {
                let error = StoppedNode::open(image.start_process()).err();
                assert!(matches!(error, Some(RecoverError::NoData)), "{error:?}");
            }
        }
    }
    assert!(
        0 < images_with_meta,
        "no crash left a META file, so no complete directory was checked"
    );
}

/// A node tries to form a new cluster from a backup, but fails to write META, and so leaves a
/// snapshot behind. That snapshot must not prevent the node from joining another cluster.
#[test]
fn a_directory_can_join_after_an_unfinished_restore() {
    let disk = SimulatedDisk::default();
    let mut dir = DataDir::open(disk.start_process(), Some("node7"), NODE.0).unwrap();
    let state = CommandList(commands_at(&[(2, 1)]));
    // The third rename is the one that would replace META.
    disk.fail_nth(OpKind::Rename, 3);
    form_with_state(&mut dir, &membership(), at(9, 3), &state, &options(1)).unwrap_err();
    assert!(disk.paths().contains(&"snap/9-3.snap".to_owned()), "{:?}", disk.paths());

    join(&mut dir, CLUSTER, &options(2)).unwrap();
    let (_, recovered) = Storage::open(disk.start_process(), dir.meta(), options(3)).unwrap();
    assert_eq!(recovered, Default::default());
}

#[test]
fn a_directory_that_is_in_use_or_has_no_data_is_refused() {
    let open_error = |disk: &SimulatedDisk| StoppedNode::open(disk.start_process()).err();
    let disk = SimulatedDisk::default();
    assert!(matches!(open_error(&disk), Some(RecoverError::NoData)), "the directory is empty");
    Meta::create("node7", 7).store(&disk).unwrap();
    assert!(matches!(open_error(&disk), Some(RecoverError::NoData)), "META has no cluster id");

    let disk = disk_of_stopped_node(&[]);
    let dir_in_use = DataDir::open(disk.start_process(), None, 1).unwrap();
    let error = open_error(&disk);
    assert!(matches!(error, Some(RecoverError::Storage(StorageError::Locked { .. }))));
    drop(dir_in_use);

    // A node that has joined a cluster, but has received nothing yet.
    let disk: Arc<dyn Disk> = Arc::new(SimulatedDisk::default());
    let mut joined = DataDir::open(disk.clone(), Some("node8"), 8).unwrap();
    join(&mut joined, CLUSTER, &options(1)).unwrap();
    assert_eq!(joined.meta().node_id, NodeId(8));
    drop(joined);
    let node = StoppedNode::open(disk.clone()).unwrap();
    let result = node.restore(&mut CommandList::default());
    assert!(matches!(result, Err(RecoverError::NoData)), "{result:?}");
    drop(node);
    let new = SimulatedDisk::default().start_process();
    let result = Node::recover_on(&[disk], new, CommandList::default());
    assert!(matches!(result, Err(NewClusterError::NoData)), "{result:?}");
}

/// Calls [`Node::recover_on`], which must leave the old disks alone.
fn recover_all(
    old: &[&SimulatedDisk],
    new: &SimulatedDisk,
) -> Result<RecoveryReport, NewClusterError> {
    let op_counts = || Vec::from_iter(old.iter().map(|it| it.op_count()));
    let (before, disks) = (op_counts(), Vec::from_iter(old.iter().map(|it| it.start_process())));
    let result = Node::recover_on(&disks, new.start_process(), CommandList::default());
    assert_eq!(op_counts(), before, "an old directory was changed");
    result
}

/// A disk with the entries up to `last`, each in a batch of its own.
fn disk_up_to(last: u64) -> SimulatedDisk {
    let writes = (2..=last).map(|it| Step::Write(vec![append_write(it, 1, it, it, 700)]));
    disk_of_stopped_node(&Vec::from_iter(writes.chain([Step::EmptyBatch])))
}

/// Flips a bit wherever the disk has these bytes.
fn damaged(disk: SimulatedDisk, bytes: &[u8]) -> SimulatedDisk {
    for (path, contents) in all_files(&disk) {
        if let Some(offset) = contents.windows(bytes.len()).position(|it| it == bytes) {
            disk.flip_bit(&path, 8 * offset as u64);
        }
    }
    disk
}

/// Only both old directories together have all entries.
#[test]
fn a_crash_at_any_step_of_a_recovery_leaves_the_whole_state_or_no_cluster() {
    let expected = commands_at(&[(2, 1), (3, 1), (4, 1), (5, 1)]);
    let (short, long) = (disk_up_to(3), damaged(disk_up_to(5), &expected[1]));
    let (old, whole) = ([&short, &long], SimulatedDisk::default());
    let report = recover_all(&old, &whole).unwrap();
    assert_eq!((report.last_entry, report.name.as_deref()), (at(5, 1), Some("node7")));
    assert!(report.warnings[0].contains("is damaged"), "{report:?}");
    assert_eq!(read_stopped_node(&whole.durable_image()).2.0, expected);

    let (mut complete_count, mut refused_count) = (0, 0);
    for step in 0..whole.op_count() {
        let new = SimulatedDisk::default();
        new.stop_after_ops(Some(step));
        recover_all(&old, &new).unwrap_err();
        // Every subset of up to four unsynced changes survives once. With more, the pattern repeats.
        for pattern in 0..1u32 << new.unsynced().len().min(4) {
            let mut bits = (0..4).cycle();
            let image = new.crash_image(|_| (pattern >> bits.next().unwrap()) & 1 == 1);
            let paths = image.paths();
            match DataDir::open(image.start_process(), None, 1).map(|it| it.meta().cluster) {
                Ok(None) => assert!(paths.is_empty(), "step {step}: {paths:?} passes for new"),
                Ok(Some(cluster)) => {
                    assert_ne!(cluster, CLUSTER);
                    assert_eq!(read_stopped_node(&image).2.0, expected, "step {step}");
                    complete_count += 1;
                }
                Err(_) => {
                    assert!(Meta::load(&image).unwrap().is_none(), "step {step}");
                    refused_count += 1;
                }
            }
        }
    }
    assert!(0 < complete_count && 0 < refused_count);
}

#[test]
fn a_gap_in_the_log_or_in_the_snapshot_is_refused() {
    let (commands, compacted) = (commands_at(&[(2, 1), (3, 1)]), SimulatedDisk::default());
    recover_into(&compacted, &disk_up_to(5)).unwrap();
    for command in &commands {
        for old in [disk_up_to(5), compacted.durable_image()] {
            let new = SimulatedDisk::default();
            let result = recover_all(&[&damaged(old, command)], &new);
            assert!(matches!(result, Err(NewClusterError::Gap(_))), "{result:?}");
            assert_eq!(new.op_count(), 0);
        }
    }
    let old = damaged(disk_up_to(5), &commands[1]);
    let error = recover_all(&[&old], &SimulatedDisk::default()).unwrap_err().to_string();
    assert!(error.contains("entry 3 (") && error.contains(".log is damaged at byte"), "{error}");
}

/// A state that calls a function when a snapshot begins to be restored.
struct OnRestore<F>(F);

impl<F: FnMut() + Send + Sync + 'static> StateMachine for OnRestore<F> {
    type Reply = ();

    fn apply(&mut self, _: LogPosition, _: &Bytes) {}

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        CommandList::default().snapshot()
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        if let RestoreStep::Begin = step {
            self.0();
        }
        Ok(())
    }
}

#[test]
fn a_state_that_panics_or_a_snapshot_that_fails_after_its_check_writes_nothing() {
    let (old, new) = (SimulatedDisk::default(), SimulatedDisk::default());
    recover_into(&old, &disk_up_to(5)).unwrap();
    let disks = [old.start_process()];
    let result = Node::recover_on(&disks, new.start_process(), OnRestore(|| panic!("a bug")));
    assert!(matches!(result, Err(NewClusterError::State(_))), "{result:?}");
    let result =
        Node::recover_on(&disks, new.start_process(), OnRestore(move || old.kill_processes()));
    assert!(matches!(result, Err(NewClusterError::Gap(_))), "{result:?}");
    assert_eq!(new.op_count(), 0);
}

#[test]
fn the_target_is_checked_first_and_may_be_a_new_file_system() {
    let (used, new) = (disk_up_to(2), SimulatedDisk::default());
    assert!(matches!(recover_all(&[], &used), Err(NewClusterError::UsedTarget(_))));
    new.create_dir("lost+found").unwrap();
    recover_all(&[&used], &new).unwrap();
}

#[test]
fn the_report_names_a_voter_that_was_leaving() {
    let leaving = Member { name: "node8".into(), address: "localhost:8002".into() };
    let members =
        [(NODE, membership().member(NODE).unwrap().clone()), (NodeId(8), leaving.clone())];
    let joint = Membership::new(members.into(), [NODE].into(), [NODE, NodeId(8)].into(), [].into());
    let mut write = append_write(2, 1, 2, 2, 1);
    write.entries[0].payload = raft_core::types::Payload::Membership(joint.unwrap());
    let old = disk_of_stopped_node(&[Step::Write(vec![write])]);
    assert_eq!(recover_all(&[&old], &SimulatedDisk::default()).unwrap().missing_voters, [leaving]);
}

#[test]
fn the_report_warns_of_a_log_that_has_lost_its_end() {
    let (old, last) = (disk_up_to(5), &commands_at(&[(5, 1)])[0]);
    for (path, contents) in all_files(&old) {
        if let Some(offset) = contents.windows(last.len()).position(|it| it == last) {
            old.truncate(&path, offset as u64);
        }
    }
    let report = recover_all(&[&old], &SimulatedDisk::default()).unwrap();
    assert_eq!(report.last_entry, at(4, 1));
    assert!(report.warnings.concat().contains("any entries after"), "{report:?}");
}

#[test]
fn a_distrusted_directory_is_never_used() {
    let (distrusted, new) = (disk_up_to(5), SimulatedDisk::default());
    Meta { name: "distrusted".to_owned(), ..meta() }.store(&distrusted).unwrap();
    distrusted.put_file("DISTRUSTED", b"an old copy");
    assert!(matches!(recover_all(&[&distrusted], &new), Err(NewClusterError::Distrusted)));
    let report = recover_all(&[&distrusted, &disk_up_to(3)], &new).unwrap();
    assert_eq!((report.last_entry, report.name.as_deref()), (at(3, 1), Some("node7")));
    assert!(report.warnings.concat().contains("is not used"), "{report:?}");
}

#[cfg(feature = "encryption")]
#[test]
fn a_recovery_writes_and_reads_encrypted_disks() {
    let (middle, last) = (SimulatedDisk::default(), SimulatedDisk::default());
    let encrypted =
        raft_core::storage::encrypted::EncryptedDisk::open(middle.start_process(), &[7; 32]);
    let encrypted: Arc<dyn Disk> = Arc::new(encrypted.unwrap());
    Node::recover_on(&[disk_up_to(2).start_process()], encrypted.clone(), CommandList::default())
        .unwrap();
    assert!(matches!(recover_all(&[&middle], &last), Err(NewClusterError::Source(..))));
    Node::recover_on(&[encrypted], last.start_process(), CommandList::default()).unwrap();
    assert_eq!(read_stopped_node(&last).2.0, commands_at(&[(2, 1)]));
}

/// One of two logs has lost its end. The whole one is a majority only if its node is the only voter.
#[test]
fn the_end_of_the_log_is_known_only_from_a_majority_of_whole_logs() {
    let own = (NODE, membership().member(NODE).unwrap().clone());
    let other = (NodeId(8), Member { name: "node8".into(), address: "localhost:8002".into() });
    for (voters, is_known) in [(vec![own.clone()], true), (vec![own, other], false)] {
        let mut change = append_write(2, 1, 2, 2, 1);
        change.entries[0].payload =
            raft_core::types::Payload::Membership(Membership::of_voters(voters));
        let writes = [change, append_write(3, 1, 3, 3, 700)].map(|it| Step::Write(vec![it]));
        let steps = Vec::from_iter(writes.into_iter().chain([Step::EmptyBatch]));
        let [whole, cut] = [(); 2].map(|()| disk_of_stopped_node(&steps));
        let last = &commands_at(&[(3, 1)])[0];
        for (path, contents) in all_files(&cut) {
            let offset = contents.windows(last.len()).position(|it| it == last);
            offset.inspect(|offset| cut.truncate(&path, *offset as u64));
        }
        let report = recover_all(&[&cut, &whole], &SimulatedDisk::default()).unwrap();
        assert_eq!(report.last_entry, at(3, 1));
        assert_eq!(report.warnings.concat().contains("any entries after"), !is_known, "{report:?}");
    }
}
