//! One replica and its log writer on a disk that has a size, without threads.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::config::Config;
use raft_core::internal::{LogWriter, SnapshotFileReader};
use raft_core::membership::{Member, Membership};
use raft_core::message::{Body, Message};
use raft_core::node::form;
use raft_core::proposals::Outcome;
use raft_core::replica::{Input, Replica, SnapshotJob};
use raft_core::state_machine::{
    Malformed, RestoreStep, SnapshotSource, SpacePriority, StateMachine,
};
use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::DataDir;
use raft_core::storage::simulated_disk::{Crash, SimulatedDisk};
use raft_core::storage::{FileRemover, Storage, StorageOptions};
use raft_core::types::{Index, LogPosition, NodeId, ProposalId, Term, Time};
use raft_core::write::SnapshotMeta;

const VALUE_BYTES: usize = 32 << 10;

/// Adds a value, replaces one, deletes three quarters of them, or deletes nothing.
const ADD: &[u8] = &[b'a'; VALUE_BYTES];
const REPLACE: &[u8] = &[b'r'; VALUE_BYTES];
const DELETE: &[u8] = b"d";
const DELETE_NOTHING: &[u8] = b"n";

/// A number of equal values.
struct Values(usize);

impl StateMachine for Values {
    type Reply = ();

    fn apply(&mut self, _at: LogPosition, command: &Bytes) {
        match command[0] {
            b'a' => self.0 += 1,
            b'd' => self.0 /= 4,
            _ => {}
        }
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        Box::new(std::iter::repeat_n(Bytes::from_static(ADD), self.0))
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        self.0 += usize::from(matches!(step, RestoreStep::Piece(_)));
        Ok(())
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        Some((self.0 * (VALUE_BYTES + 16) + 64) as u64)
    }

    fn space_priority(&self, command: &Bytes) -> SpacePriority {
        match command[0] {
            b'd' => SpacePriority::FreesSpace,
            b'n' => SpacePriority::FreesLittle,
            _ => SpacePriority::Ordinary,
        }
    }
}

struct Node {
    replica: Replica<Values>,
    writer: LogWriter,
    reader: SnapshotFileReader,
    remover: FileRemover,
    now: Time,
}

impl Node {
    fn start(disk: &SimulatedDisk) -> Node {
        Node::try_start(disk, true).expect("the node starts")
    }

    /// Without `watches_space`, the node uses its disk as release 21019b6f did.
    fn try_start(disk: &SimulatedDisk, watches_space: bool) -> Result<Node, StorageError> {
        Node::start_with(disk, watches_space, 1 << 20)
    }

    fn start_with(
        disk: &SimulatedDisk,
        watches_space: bool,
        snapshot_bytes: u64,
    ) -> Result<Node, StorageError> {
        let options = StorageOptions {
            segment_bytes_first: 64 << 10,
            segment_bytes_max: 512 << 10,
            seed: disk.op_count(),
        };
        let mut dir = DataDir::open(disk.start_process(), Some("node1"), 1)?;
        if dir.meta().cluster.is_none() {
            let member = Member { name: "node1".to_owned(), address: "localhost".to_owned() };
            form(&mut dir, &Membership::of_voters([(NodeId(1), member)]), &options).unwrap();
        }
        let (storage, recovered) = Storage::open(Arc::clone(dir.disk()), dir.meta(), options)?;
        let config = Config { snapshot_bytes, ..Config::new(NodeId(1)) };
        let mut replica = Replica::new(config, recovered, Values(0), 10, Time(0));
        let reader = SnapshotFileReader::new(storage.snapshots().clone());
        let writer = LogWriter::new(storage);
        if watches_space {
            replica.watch_space(writer.space_gauge().clone());
        }
        let mut node =
            Node { replica, writer, reader, remover: FileRemover::default(), now: Time(0) };
        node.idle();
        Ok(node)
    }

    /// Lets a tenth of a second pass, and does all work. Returns whether a proposal was applied.
    fn pass(&mut self) -> bool {
        self.now = self.now + Duration::from_millis(100);
        let Node { replica, writer, now, .. } = self;
        replica.step(*now, Input::Wake);
        let work = replica.take_work();
        let written = writer.run_due_writes(*now, Vec::from_iter(work.write), false);
        let mut inputs = written.map_or(vec![Input::Failed], |it| it.inputs);
        if let Some(job) = writer.segment_job(*now) {
            writer.adopt_segment(*now, job.run());
        }
        let _ = writer.take_removal_job().map(|job| self.remover.run(job));
        writer.reserve_job().into_iter().for_each(|job| job.run());
        inputs.extend(work.restore_piece_request.map(|it| self.reader.read_piece(&it)));
        let write_snapshot = |mut job: SnapshotJob| {
            let mut file =
                writer.storage().snapshots().new_writer(job.position, &job.membership)?;
            std::iter::from_fn(|| job.source.next_piece())
                .try_for_each(|it| file.write_piece(&it))?;
            file.finish()
        };
        inputs.extend(work.snapshot_job.map(write_snapshot).map(|result| match result {
            Ok(meta) => Input::SnapshotWritten(meta),
            Err(error) => Input::SnapshotFailed(error.to_string()),
        }));
        inputs.into_iter().for_each(|input| replica.step(*now, input));
        work.proposal_outcomes.iter().any(|(_, it)| matches!(it, Outcome::Applied { .. }))
    }

    fn idle(&mut self) {
        (0..300).for_each(|_| _ = self.pass());
    }

    fn write(&mut self, command: &'static [u8]) -> bool {
        let (id, command) = (ProposalId(self.now.0), Bytes::from_static(command));
        self.replica.step(self.now, Input::Propose { id, command, deadline: Time::NEVER });
        (0..30).any(|_| self.pass())
    }

    /// Returns how often the command was applied before it was refused.
    fn repeat(&mut self, command: &'static [u8], count_max: usize) -> usize {
        (0..count_max).take_while(|_| self.write(command)).count()
    }
}

fn disk_of(bytes: u64) -> SimulatedDisk {
    let disk = SimulatedDisk::default();
    disk.resize(bytes);
    disk
}

/// A node with 80 values, whose disk another program has filled bit by bit while it was writing.
fn node_on_filled_disk() -> (SimulatedDisk, Node) {
    let disk = disk_of(9 << 20);
    let mut node = Node::start(&disk);
    assert_eq!(node.repeat(ADD, 80), 80);
    let is_refused = |_| {
        disk.resize(disk.free_bytes().unwrap().saturating_sub(64 << 10));
        !node.write(REPLACE) && {
            node.idle();
            !node.write(REPLACE)
        }
    };
    assert!((0..1000).any(is_refused));
    disk.resize(0);
    node.idle();
    (disk, node)
}

#[test]
fn overwriting_never_fills_a_disk_of_three_times_the_state() {
    let mut node = Node::start(&disk_of(6 << 20));
    assert_eq!((node.repeat(ADD, 64), node.repeat(REPLACE, 1000)), (64, 1000));
}

#[test]
fn the_files_shrink_with_the_state_and_then_the_node_is_idle() {
    let disk = disk_of(1 << 30);
    let mut node = Node::start(&disk);
    assert_eq!((node.repeat(ADD, 256), node.repeat(DELETE, 3)), (256, 3));
    node.idle();
    assert!(disk.file_count_and_bytes().1 < 5 << 20, "{:?}", node.replica.disk_usage());
    let op_count = disk.op_count();
    node.idle();
    assert_eq!(disk.op_count(), op_count);
}

/// Each write takes a page, which the rule for the size of the entries does not see.
#[test]
fn small_writes_keep_the_files_in_proportion() {
    let disk = disk_of(1 << 30);
    assert_eq!(Node::start(&disk).repeat(DELETE_NOTHING, 3000), 3000);
    assert!(disk.file_count_and_bytes().1 < 6 << 20);
}

#[test]
fn a_full_node_is_idle_and_useless_deletes_do_not_block_its_way_out() {
    let (disk, mut node) = node_on_filled_disk();
    let op_count = disk.op_count();
    node.idle();
    assert_eq!(disk.op_count(), op_count, "{:?}", disk.recent_ops());
    assert!(0 < node.repeat(DELETE_NOTHING, 1500));
    assert!(node.write(DELETE));
    node.idle();
    assert!(node.write(ADD), "{:?}", node.replica.disk_usage());
}

#[test]
fn a_node_without_a_snapshot_has_a_way_out_too() {
    let disk = disk_of(64 << 20);
    let mut node = Node::start_with(&disk, true, 64 << 20).unwrap();
    assert_eq!(node.repeat(ADD, 320), 320);
    disk.resize(0);
    node.idle();
    assert!(node.write(DELETE));
    node.idle();
    assert!(node.write(ADD), "{:?}", node.replica.disk_usage());
}

#[test]
fn the_way_out_survives_a_crash_at_every_step() {
    for op_count in 0.. {
        let (disk, mut node) = node_on_filled_disk();
        disk.stop_after_ops(Some(op_count));
        let is_acknowledged = node.write(DELETE);
        node.idle();
        let has_stopped = disk.has_stopped();
        disk.crash(Crash::Power);
        let mut node = Node::start(&disk);
        if !is_acknowledged && node.replica.state().0 == 80 {
            assert!(node.write(DELETE));
            node.idle();
        }
        assert_eq!(node.replica.state().0, 20, "after {op_count} operations");
        assert!(node.write(ADD), "after {op_count} operations: {:?}", node.replica.disk_usage());
        if !has_stopped {
            return;
        }
    }
}

/// The old release has left no reserve, and the last segment has to be copied.
#[test]
fn a_start_without_any_room_gives_up_the_fallback_and_survives_a_crash_at_every_step() {
    for op_count in 0.. {
        let disk = disk_of(1 << 30);
        let mut old = Node::try_start(&disk, false).unwrap();
        assert_eq!(old.repeat(ADD, 80), 80);
        disk.kill_processes();
        disk.paths()
            .iter()
            .filter(|it| it.ends_with(".tmp"))
            .for_each(|it| disk.remove(it).unwrap());
        disk.sync_dir("wal").unwrap();
        disk.resize(0);
        disk.stop_after_ops(Some(op_count));
        let has_started = Node::try_start(&disk, true).is_ok();
        assert!(has_started || disk.has_stopped());
        disk.crash(Crash::Power);
        assert_eq!(Node::start(&disk).replica.state().0, 80, "after {op_count} operations");
        if has_started {
            return;
        }
    }
}

#[test]
fn the_fallback_stays_if_the_newest_snapshot_is_damaged() {
    let disk = disk_of(1 << 30);
    let mut node = Node::start(&disk);
    assert_eq!(node.repeat(ADD, 70), 70);
    let newest = format!("{}-", node.replica.raft().newest_snapshot().index);
    disk.flip_bit(disk.paths().iter().find(|it| it.contains(&newest)).unwrap(), 800_000);
    disk.resize(0);
    let added_count = node.repeat(ADD, 10);
    assert_eq!(node.replica.disk_usage().unwrap().parts()[2], ("fallback", 0));
    disk.crash(Crash::Power);
    disk.resize(1 << 30);
    assert_eq!(Node::start(&disk).replica.state().0, 70 + added_count);
}

/// A leader on a slow link repeats a chunk only after many minutes.
#[test]
fn room_for_a_dropped_chunk_is_kept_as_long_as_its_leader_will_repeat_it() {
    let receive = |node: &mut Node, term, body| {
        let message = Message { from: NodeId(2), to: NodeId(1), term, id: node.now.0, body };
        node.replica.step(node.now, Input::Receive(message));
        node.pass();
    };
    let heartbeat = Body::Heartbeat { round: 1, commit_up_to: Index(0), leader_commit: Index(0) };
    let append = Body::Append { prev: LogPosition::ORIGIN, entries: Vec::new(), commit: Index(0) };
    for (later_term, later_body) in [(Term(10), &heartbeat), (Term(9), &append)] {
        let disk = disk_of(9 << 20);
        let mut node = Node::start(&disk);
        assert_eq!(node.repeat(ADD, 20), 20);
        node.idle();
        let body_bytes = disk.free_bytes().unwrap() + (64 << 10);
        let position = LogPosition::new(Index(1000), Term(9));
        let membership = node.replica.raft().log().membership().clone();
        let meta = SnapshotMeta { position, membership, body_bytes, digest: 0 };
        receive(&mut node, Term(9), heartbeat.clone());
        receive(&mut node, Term(9), Body::InstallSnapshot { meta, offset: 0, data: ADD.into() });

        (0..12_000).for_each(|_| receive(&mut node, Term(9), heartbeat.clone()));
        assert!(body_bytes <= disk.free_bytes().unwrap(), "the room was given up");
        (0..100).for_each(|_| receive(&mut node, later_term, later_body.clone()));
        assert!(disk.free_bytes().unwrap() < body_bytes, "the reserve has not come back");
    }
}
