//! Tests of a `Node` that is the only member of its cluster. Acknowledged commands survive crashes,
//! and all waiting clients get an answer when the node stops or fails.
//!
//! "pitfall N" refers to the table of known Raft bugs in `docs/raft.md`.

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_core::consensus::event::{
    MembershipChange, MembershipRefusal, ProposalRefusal, ReadRefusal,
};
use raft_core::membership::Membership;
use raft_core::node::{
    Node, NodeEvent, NodeFailure, NodeOptions, OpenError, OpenedNode, Remains, StoppedNode, form,
};
use raft_core::proposals::{Outcome, UnknownOutcomeCause};
use raft_core::replica::{MembershipFailure, SnapshotFailure};
use raft_core::storage::disk::FileDisk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::DataDir;
use raft_core::storage::simulated_disk::{OpKind, SimulatedDisk};
use raft_core::transport::NoTransport;
use raft_core::types::Payload;

use crate::node_support::{
    CommandList, TIMEOUT, applied_commands, member, one_segment_options, options, propose,
    propose_expecting_applied, start, wait_until, wait_until_ready_leader,
};

/// A short wait for tests that check that something does *not* happen.
const SHORT_WAIT: Duration = Duration::from_millis(50);

fn start_single(disk: &SimulatedDisk) -> Node<CommandList> {
    start_single_with(disk, options())
}

fn start_single_with(disk: &SimulatedDisk, options: NodeOptions) -> Node<CommandList> {
    let node = start(disk, 1, 1, options, NoTransport);
    wait_until_ready_leader(&node);
    node
}

/// pitfall 37: a restarted single node applies all acknowledged commands before `open` returns.
#[test]
fn pitfall_37_a_directory_opened_again_holds_what_was_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), CommandList::default()).unwrap();
    assert_eq!(propose_expecting_applied(&node, "a"), 1);
    assert_eq!(propose_expecting_applied(&node, "b"), 2);
    node.stop().unwrap();
    let node = Node::open(dir.path(), CommandList::default()).unwrap();
    assert_eq!(node.read(|state| state.commands.len()).wait(), Ok(2));
    assert_eq!(propose_expecting_applied(&node, "c"), 3);
    assert_eq!(applied_commands(&node), "a b c");
}

/// `rsync -a` skipped a segment that was written in the second of its first pass, since the size stays.
#[test]
fn a_copy_that_has_skipped_the_last_segment_is_refused() {
    let disk = SimulatedDisk::new(1);
    let mut first_pass = Vec::new();
    for commands in [["a", "b"], ["c", "d"]] {
        let node = start_single_with(&disk, one_segment_options());
        propose_expecting_applied(&node, commands[0]);
        first_pass.push(disk.durable_image());
        propose_expecting_applied(&node, commands[1]);
        node.stop().unwrap();
    }
    let marks = Vec::from_iter(disk.paths().into_iter().filter(|it| it.starts_with("COMMITTED-")));
    assert_eq!(marks.len(), 1, "{marks:?}");
    for copy in first_pass {
        let is_in_root = |path: &String| !path.contains('/');
        for path in disk.paths().into_iter().filter(is_in_root) {
            copy.put_file(&path, &disk.contents(&path).unwrap());
        }
        let dir = DataDir::open(Arc::new(copy.clone()), None, 1).unwrap();
        let Err(OpenError::Storage(error)) = OpenedNode::read(options(), dir) else {
            panic!("an incomplete copy starts")
        };
        assert!(error.is_damage() && error.to_string().contains("rsync -c"), "{error}");

        let nodes = [StoppedNode::open(Arc::new(copy)).unwrap()];
        let remains = Remains::of(&nodes).unwrap();
        let losses = remains.restore(&mut CommandList::default(), |_, _| String::new()).unwrap();
        assert!(losses.len() == 1 && losses[0].starts_with("any entries after"), "{losses:?}");
    }
    assert_eq!(propose_expecting_applied(&start_single(&disk), "e"), 5);
}

#[test]
fn the_newest_entries_can_be_read_until_the_node_stops() {
    let node = start_single(&SimulatedDisk::new(1));
    for command in ["a", "b", "c"] {
        propose_expecting_applied(&node, command);
    }
    let handle = node.handle();
    let payloads = |count| {
        let entries = handle.newest_entries(count).wait()?;
        Some(Vec::from_iter(entries.into_iter().map(|entry| entry.payload)))
    };
    assert_eq!(payloads(2).unwrap(), ["b", "c"].map(|it| Payload::Command(it.into())));
    // The first state has taken the place of entry 1.
    let count = handle.status().core.last_entry.index.0 - 1;
    assert_eq!(payloads(usize::MAX).unwrap().len() as u64, count);
    node.stop().unwrap();
    assert_eq!(payloads(2), None);
}

#[test]
fn a_directory_in_use_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), CommandList::default()).unwrap();
    let second = Node::open(dir.path(), CommandList::default());
    assert!(matches!(second, Err(OpenError::Storage(StorageError::Locked { .. }))));
    drop(node);
    Node::open(dir.path(), CommandList::default())
        .expect("dropping the node must release the lock");
}

#[test]
fn a_node_of_a_cluster_of_several_needs_a_transport() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FileDisk::open(dir.path()).unwrap();
    let mut data_dir = DataDir::open(Arc::new(disk), None, 1).unwrap();
    let membership = Membership::of_voters((1..=3).map(member));
    form(&mut data_dir, &membership, &options().storage).unwrap();
    drop(data_dir);
    let opened = Node::open(dir.path(), CommandList::default());
    assert!(matches!(opened, Err(OpenError::NotSingleNode(found)) if found == membership));
}

/// A single node may change its address, because no peers know the old address. The new address
/// survives a restart.
#[test]
fn a_single_node_can_change_its_address() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), CommandList::default()).unwrap();
    assert_eq!(propose_expecting_applied(&node, "a"), 1);
    node.stop().unwrap();

    let disk = FileDisk::open(dir.path()).unwrap();
    let data_dir = DataDir::open(Arc::new(disk), None, 2).unwrap();
    let mut opened = OpenedNode::read(options(), data_dir).unwrap();
    let old_membership = opened.membership();
    opened.change_address("elsewhere:9").unwrap();
    let new_membership = opened.membership();
    let address = |membership: &Membership| membership.members().next().unwrap().1.address.clone();
    assert_ne!(address(&old_membership), address(&new_membership));
    assert_eq!(old_membership.voters(), new_membership.voters());
    let node = Node::start(opened, CommandList::default(), NoTransport).unwrap();
    wait_until_ready_leader(&node);
    assert_eq!(node.status().core.membership, new_membership);
    assert_eq!(propose_expecting_applied(&node, "b"), 2);
    node.stop().unwrap();

    let node = Node::open(dir.path(), CommandList::default()).unwrap();
    assert_eq!(address(&node.status().core.membership), "elsewhere:9");
    assert_eq!(applied_commands(&node), "a b");
}

#[test]
fn an_unformed_directory_does_not_start() {
    let disk = Arc::new(SimulatedDisk::default());
    let dir = DataDir::open(disk, None, 1).unwrap();
    let opened = OpenedNode::read(NodeOptions::default(), dir);
    assert!(matches!(opened, Err(OpenError::NotFormed)));
}

#[test]
fn a_wrong_membership_and_invalid_options_are_refused() {
    let open = |disk: &SimulatedDisk| DataDir::open(Arc::new(disk.clone()), None, 1).unwrap();
    let disk = SimulatedDisk::default();
    let form_with = |id, options: NodeOptions| {
        form(&mut open(&disk), &Membership::of_voters([member(id)]), &options.storage)
    };
    let options_with = |change: fn(&mut NodeOptions)| {
        let mut options = options();
        change(&mut options);
        options
    };
    assert!(matches!(form_with(2, options()), Err(OpenError::Config(_))));
    let unaligned_segments = options_with(|it| it.storage.segment_bytes_max += 1);
    assert!(matches!(form_with(1, unaligned_segments.clone()), Err(OpenError::Config(_))));
    let cluster = form_with(1, options()).unwrap();
    assert!(matches!(form_with(1, options()), Err(OpenError::AlreadyFormed(it)) if it == cluster));
    for options in [
        unaligned_segments,
        options_with(|it| it.config.id.0 = 2),
        options_with(|it| it.waiting_max = 0),
    ] {
        assert!(matches!(OpenedNode::read(options, open(&disk)), Err(OpenError::Config(_))));
    }
}

/// pitfall 32: even a single node acknowledges a command only after the sync. So a crash can lose
/// only commands that were not acknowledged.
#[test]
fn pitfall_32_nothing_is_acknowledged_before_its_sync() {
    let disk = SimulatedDisk::default();
    let node = start_single_with(&disk, one_segment_options());
    propose_expecting_applied(&node, "a");
    disk.hold_syncs();
    let mut ticket = node.propose(Bytes::from_static(b"b"), None);
    disk.wait_for_held_sync(".log");
    assert_eq!(ticket.wait_timeout(SHORT_WAIT), None);
    let disk_before_sync = disk.durable_image();
    disk.release_syncs();
    assert!(matches!(ticket.wait(), Outcome::Applied { reply: 2, .. }));
    let disk_after_sync = disk.durable_image();
    node.stop().unwrap();
    assert_eq!(applied_commands(&start_single(&disk_before_sync)), "a");
    assert_eq!(applied_commands(&start_single(&disk_after_sync)), "a b");
}

/// Proposals that arrive during a sync are written together in the next batch.
#[test]
fn proposals_that_wait_for_a_sync_share_the_next_one() {
    const COUNT: u64 = 200;
    let disk = SimulatedDisk::default();
    let node = start_single_with(&disk, one_segment_options());
    let before = node.metrics();
    disk.hold_syncs();
    let first = node.propose(Bytes::from_static(b"first"), None);
    disk.wait_for_held_sync(".log");
    let rest: Vec<_> =
        (0..COUNT).map(|_| node.propose(Bytes::from_static(b"more"), None)).collect();
    wait_until(&node, |status| status.proposals_pending as u64 == COUNT + 1);
    disk.release_syncs();
    assert!(matches!(first.wait(), Outcome::Applied { .. }));
    for ticket in rest {
        assert!(matches!(ticket.wait(), Outcome::Applied { .. }));
    }
    let after = node.metrics();
    assert_eq!(after.proposals_applied - before.proposals_applied, COUNT + 1);
    assert_eq!(after.syncs - before.syncs, 2, "one sync for `first`, and one for `rest`");
}

/// pitfall 50: a failed sync stops the node, and nothing is acknowledged after it.
#[test]
fn pitfall_50_after_a_failed_sync_the_node_stops_and_refuses_all_requests() {
    let disk = SimulatedDisk::default();
    let node = start_single(&disk);
    propose_expecting_applied(&node, "a");
    let events = node.events();
    // The thread that prepares the next segment may take the fault. That loses nothing, but the node
    // may count its disk as full until the next attempt.
    let mut outcomes = (0..10).map(|_| {
        disk.fail_nth(OpKind::Sync, 1);
        propose(&node, "b")
    });
    let outcome = outcomes.find(|outcome| {
        let is_full = *outcome == Outcome::Refused(ProposalRefusal::NoSpace);
        if is_full {
            disk.clear_faults();
            wait_until(&node, |status| status.disk_has_room);
        }
        !is_full && !matches!(outcome, Outcome::Applied { .. })
    });
    assert_eq!(outcome, Some(Outcome::Unknown(UnknownOutcomeCause::Failed)));
    let last_event = std::iter::from_fn(|| events.recv()).last();
    assert!(
        matches!(last_event, Some(NodeEvent::Failed(NodeFailure::Storage(_)))),
        "{last_event:?}"
    );
    assert!(matches!(node.status().failure, Some(NodeFailure::Storage(_))));
    assert_eq!(propose(&node, "c"), Outcome::Refused(ProposalRefusal::Stopped));
    assert_eq!(node.read_barrier(None).wait(), Err(ReadRefusal::Stopped));
    assert_eq!(node.snapshot_now().wait(), Err(SnapshotFailure::Stopped));
    let change = node.change_membership(MembershipChange::Remove(node.id()), None);
    assert_eq!(change.wait(), Err(MembershipFailure::Refused(MembershipRefusal::Stopped)));
    assert!(matches!(node.stop(), Err(NodeFailure::Storage(_))));
    assert!(applied_commands(&start_single(&disk.durable_image())).starts_with('a'));
}

/// With a full disk, writes are refused and reads still work. Writes resume when there is space.
#[test]
fn a_full_disk_refuses_then_resumes_without_a_restart() {
    let disk = SimulatedDisk::default();
    let node = start_single(&disk);
    let events = node.events();
    disk.set_free_bytes(Some(0));
    let big_command = "x".repeat(3000);
    let mut applied_count = 0;
    loop {
        match node
            .propose(Bytes::from(big_command.clone()), Some(Instant::now() + SHORT_WAIT))
            .wait()
        {
            Outcome::Applied { .. } => applied_count += 1,
            Outcome::Refused(ProposalRefusal::NoSpace) => break,
            // The write is in memory and waits for free space, so its outcome is unknown.
            Outcome::Unknown(UnknownOutcomeCause::Deadline) => {}
            // On a busy machine, the deadline can pass before the node sees the write.
            Outcome::Refused(ProposalRefusal::Deadline) => {}
            other => panic!("unexpected outcome with a full disk: {other:?}"),
        }
        assert!(applied_count < 100, "writes are accepted although the disk is full");
    }
    assert!(node.read(|state| state.commands.len()).wait().unwrap() >= applied_count);
    assert!(!node.status().disk_has_room);
    disk.set_free_bytes(None);
    while !matches!(
        events.recv_timeout(TIMEOUT).expect("the node did not report free space in time"),
        NodeEvent::DiskHasRoom(true)
    ) {}
    propose_expecting_applied(&node, "writes work again");
    let command_count = node.read(|state| state.commands.len()).wait().unwrap();
    assert!(applied_count < command_count);
    node.stop().unwrap();
    let restarted_node = start_single(&disk.durable_image());
    assert_eq!(restarted_node.read(|state| state.commands.len()).wait(), Ok(command_count));
}

#[test]
fn the_state_is_restored_from_a_snapshot_and_the_log() {
    let disk = SimulatedDisk::default();
    let node = start_single(&disk);
    propose_expecting_applied(&node, "a");
    propose_expecting_applied(&node, "b");
    let snapshot_meta = node.snapshot_now().wait().expect("there are entries to snapshot");
    assert_eq!(node.snapshot_now().wait(), Err(SnapshotFailure::NothingNew));
    propose_expecting_applied(&node, "c");
    wait_until(&node, |status| status.core.snapshot == snapshot_meta.position);
    node.stop().unwrap();
    let node = start_single(&disk.durable_image());
    assert_eq!(node.status().core.snapshot, snapshot_meta.position);
    assert_eq!(applied_commands(&node), "a b c");
}

/// pitfall 45: snapshots are taken automatically whenever they are due, even during writes.
#[test]
fn pitfall_45_snapshots_are_taken_when_due_again_and_again() {
    let disk = SimulatedDisk::default();
    let mut options = options();
    options.config.snapshot_entries = 5;
    let node = start(&disk, 1, 1, options, NoTransport);
    wait_until_ready_leader(&node);
    for round in 0..30 {
        propose_expecting_applied(&node, &format!("{round}"));
    }
    wait_until(&node, |status| {
        status.core.committed.0 - status.core.snapshot.index.0 < 5
            && 20 < status.core.snapshot.index.0
    });
    assert!(2 <= node.metrics().snapshots_taken);
    node.stop().unwrap();
    let node = start_single(&disk.durable_image());
    assert_eq!(node.read(|state| state.commands.len()).wait(), Ok(30));
}

#[test]
fn after_a_panic_of_the_state_machine_all_clients_get_an_answer() {
    let disk = SimulatedDisk::default();
    let node = start_single(&disk);
    let events = node.events();
    assert_eq!(propose(&node, "panic"), Outcome::Unknown(UnknownOutcomeCause::Failed));
    let last_event = std::iter::from_fn(|| events.recv()).last();
    let expected_failure = NodeFailure::Panicked { thread: "raft" };
    assert!(
        matches!(last_event, Some(NodeEvent::Failed(why)) if why.to_string() == expected_failure.to_string())
    );
    assert_eq!(propose(&node, "more"), Outcome::Refused(ProposalRefusal::Stopped));
    assert!(matches!(node.stop(), Err(NodeFailure::Panicked { .. })));
}

#[test]
fn a_panic_in_a_read_affects_only_that_read() {
    let disk = SimulatedDisk::default();
    let node = start_single(&disk);
    let handle = node.handle();
    let has_panicked = || {
        let mut read = handle.read(|_| -> usize { panic!("this read panics") });
        assert_eq!(read.wait_timeout(Duration::MAX), Some(Err(ReadRefusal::Stopped)));
        read.has_panicked()
    };
    assert!(has_panicked());
    assert_eq!(propose_expecting_applied(&node, "a"), 1);
    node.stop().unwrap();
    assert!(!has_panicked());
}

#[test]
fn a_full_inbox_refuses_at_once() {
    let disk = SimulatedDisk::default();
    let mut options = options();
    options.inbox.proposals_max = 2;
    options.inbox.reads_max = 1;
    start_single(&disk).stop().unwrap();
    let dir = DataDir::open(Arc::new(disk), Some("node1"), 1).unwrap();
    let mut opened = OpenedNode::read(options, dir).unwrap();
    raft_core::internal::call_state_in_passes(&mut opened);
    let node = Node::start(opened, CommandList::default(), NoTransport).unwrap();
    wait_until_ready_leader(&node);
    // Block the pass inside a read, so that the inbox fills up.
    let (entered_tx, entered_rx) = channel();
    let (release_tx, release_rx) = channel::<()>();
    let blocked_read = node.read(move |_| {
        entered_tx.send(()).unwrap();
        release_rx.recv().unwrap();
    });
    entered_rx.recv().unwrap();
    let mut proposals: Vec<_> =
        (0..3).map(|_| node.propose(Bytes::from_static(b"a"), None)).collect();
    let refused = proposals.pop().unwrap();
    assert_eq!(refused.wait(), Outcome::Refused(ProposalRefusal::Busy));
    let read = node.read_barrier(None);
    assert_eq!(node.read_barrier(None).wait(), Err(ReadRefusal::Busy));
    release_tx.send(()).unwrap();
    assert_eq!(blocked_read.wait(), Ok(()));
    assert!(read.wait().is_ok());
    for proposal in proposals {
        assert!(matches!(proposal.wait(), Outcome::Applied { .. }));
    }
    assert_eq!(node.metrics().proposals_busy, 1);
}

#[test]
fn a_proposal_past_its_deadline_never_reaches_the_log() {
    let disk = SimulatedDisk::default();
    let node = start_single(&disk);
    let late = node.propose(Bytes::from_static(b"late"), Some(Instant::now()));
    assert_eq!(late.wait(), Outcome::Refused(ProposalRefusal::Deadline));
    assert_eq!(applied_commands(&node), "");
}

#[test]
fn a_stopped_node_has_synced_what_it_accepted() {
    let disk = SimulatedDisk::default();
    let node = start_single(&disk);
    let events = node.events();
    let tickets: Vec<_> = (0..50).map(|_| node.propose(Bytes::from_static(b"a"), None)).collect();
    node.stop().unwrap();
    let applied_count = tickets
        .into_iter()
        .map(|ticket| ticket.wait())
        .inspect(|outcome| assert!(matches!(outcome, Outcome::Applied { .. }), "{outcome:?}"))
        .count();
    assert!(matches!(std::iter::from_fn(|| events.recv()).last(), Some(NodeEvent::Stopped)));
    let restarted_node = start_single(&disk.durable_image());
    assert_eq!(restarted_node.read(|state| state.commands.len()).wait(), Ok(applied_count));
}

#[test]
fn a_node_stops_although_its_disk_is_full() {
    let disk = SimulatedDisk::default();
    let node = start_single(&disk);
    disk.set_free_bytes(Some(0));
    let big_command = Bytes::from("x".repeat(30_000));
    let tickets: Vec<_> = (0..10).map(|_| node.propose(big_command.clone(), None)).collect();
    wait_until(&node, |status| !status.disk_has_room);
    node.stop().unwrap();
    for ticket in tickets {
        let outcome = ticket.wait();
        let is_allowed = matches!(
            outcome,
            Outcome::Applied { .. }
                | Outcome::Unknown(_)
                | Outcome::Refused(ProposalRefusal::NoSpace)
        );
        assert!(is_allowed, "{outcome:?}");
    }
}
