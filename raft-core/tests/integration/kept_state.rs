//! A state that keeps itself on disk is neither restored nor replayed up to its position, and its
//! snapshots can be streams.

use std::io::Read;
use std::path::Path;
use std::sync::{Arc, Mutex};

use raft_core::node::StoppedNode;
use raft_core::prelude::*;
use raft_core::state_machine::PIECE_BYTES_MAX;
use raft_core::storage::disk::FileDisk;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::streams::{SnapshotLoader, write_snapshot};

use crate::node_support::{member_options, options, stable_leader_options, start_with, wait_until};

/// What outlasts a node.
#[derive(Clone, Debug, Default, PartialEq)]
struct Stored {
    text: String,
    applied: LogPosition,
    restore_count: u32,
}

#[derive(Clone, Default)]
struct Database(Arc<Mutex<Stored>>);

impl Database {
    fn stored(&self) -> Stored {
        self.0.lock().unwrap().clone()
    }

    fn with(stored: &Stored) -> Database {
        Database(Arc::new(Mutex::new(stored.clone())))
    }

    /// Runs a node, which gets these commands; `!` stands for a snapshot.
    fn run(&self, dir: &Path, commands: &str) -> Stored {
        let node = Node::open(dir, self.clone()).unwrap();
        for command in commands.chars() {
            match command {
                '!' => drop(node.snapshot_now().wait().unwrap()),
                letter => node.submit_bytes(letter.to_string()).wait().unwrap(),
            }
        }
        node.stop().unwrap();
        self.stored()
    }
}

impl StateMachine for Database {
    type Reply = ();

    fn apply(&mut self, at: LogPosition, command: &Bytes) {
        self.0.lock().unwrap().text += str::from_utf8(command).unwrap();
        self.set_applied_position(at);
    }

    fn applied_position(&self) -> Option<LogPosition> {
        Some(self.stored().applied)
    }

    fn set_applied_position(&mut self, at: LogPosition) {
        self.0.lock().unwrap().applied = at;
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        Box::new(std::iter::once(Bytes::from(self.stored().text)))
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        if let RestoreStep::Piece(text) = step {
            let mut stored = self.0.lock().unwrap();
            stored.text = String::from_utf8(text.into()).unwrap();
            stored.restore_count += 1;
        }
        Ok(())
    }
}

#[test]
fn a_start_does_only_what_the_state_lacks() {
    let (dir, database) = (tempfile::tempdir().unwrap(), Database::default());
    let before_snapshot = database.run(dir.path(), "ab");
    // The last entry of this snapshot is the no-op of a new term.
    let at_snapshot = database.run(dir.path(), "!");
    let after_snapshot = database.run(dir.path(), "c");
    let newest = database.run(dir.path(), "d");
    for (stored, restore_count) in [
        (Stored::default(), 1),
        (before_snapshot, 1),
        (at_snapshot, 0),
        (after_snapshot, 0),
        (newest, 0),
    ] {
        let result = Database::with(&stored).run(dir.path(), "");
        assert_eq!((&*result.text, result.restore_count), ("abcd", restore_count), "{stored:?}");
    }
}

/// A recovery also applies entries that are not committed. The node's own state must not get them.
#[test]
fn a_recovery_takes_only_an_empty_state() {
    let (dir, mut own, mut empty) =
        (tempfile::tempdir().unwrap(), Database::default(), Database::default());
    own.run(dir.path(), "a!b");
    let stopped = StoppedNode::open(Arc::new(FileDisk::open(dir.path()).unwrap())).unwrap();
    let error = stopped.restore(&mut own).unwrap_err().to_string();
    assert!(error.contains("recover into an empty one"), "{error}");
    stopped.restore(&mut empty).unwrap();
    assert_eq!(empty.stored().text, "ab");
}

#[test]
fn a_new_cluster_starts_on_the_database_that_it_was_made_from() {
    let (root, own) = (tempfile::tempdir().unwrap(), Database::default());
    let path = |dir: &str| root.path().join(dir);
    let stored = own.run(&path("old"), "a!b");
    // The log now ends in an entry that is no command.
    own.run(&path("old"), "");
    let error = Node::recover([path("old")], path("new"), own.clone()).unwrap_err();
    assert!(error.to_string().contains("recover into an empty one"), "{error}");
    assert_eq!(own.stored(), stored);

    let (new, copy) = (Database::default(), Database::with(&stored));
    let dump = Database::with(&Stored { applied: LogPosition::ORIGIN, ..stored });
    Node::recover([path("old")], path("new"), new.clone()).unwrap();
    Node::restore(path("copy"), None, copy.clone()).unwrap();
    Node::restore(path("dump"), None, dump.clone()).unwrap();
    for (dir, database) in [("new", new), ("copy", copy), ("dump", dump)] {
        let (before, after) = (database.stored(), database.run(&path(dir), "c"));
        assert_eq!((&*after.text, after.restore_count), ("abc", before.restore_count), "{dir}");
        assert_eq!(Database::default().run(&path(dir), "").text, "abc", "{dir}");
    }
}

#[test]
fn a_state_from_another_log_is_refused_and_left_alone() {
    let (dir, other_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let stored = Database::default().run(dir.path(), "abc");
    let database = Database::with(&stored);
    let is_refused = |result| matches!(result, Err::<Node<Database>, _>(OpenError::WrongState(_)));
    assert!(is_refused(Node::open(other_dir.path(), database.clone())));
    // That log now gets an entry with the same index, but of a later term.
    let other = Database::default();
    ["", "xyz"].into_iter().for_each(|commands| drop(other.run(other_dir.path(), commands)));
    assert!(is_refused(Node::open(other_dir.path(), database.clone())));
    let (disk, transport) =
        (Arc::new(SimulatedDisk::default()), InMemoryNetwork::new().bind("a:1"));
    assert!(is_refused(Node::open_member_on(
        disk,
        member_options(options()),
        database.clone(),
        transport
    )));
    assert_eq!(database.stored(), stored);
}

/// Otherwise a crash could leave the state ahead of the log.
#[test]
fn the_state_gets_only_entries_that_its_node_has_synced() {
    let network = InMemoryNetwork::new();
    let disks: [SimulatedDisk; 3] = Default::default();
    let databases: [Database; 3] = Default::default();
    let nodes = [1, 2, 3].map(|id| {
        let (disk, database) = (&disks[id - 1], databases[id - 1].clone());
        let node =
            start_with(disk, id as u64, 3, stable_leader_options(), network.transport(), database);
        network.connect(node.id(), node.handle());
        node
    });
    nodes.iter().for_each(|node| node.read(|_| ()).wait().unwrap());
    let leader = nodes.iter().position(|node| node.status().is_leader()).unwrap();
    let (follower, disk) = (&nodes[(leader + 1) % 3], &disks[(leader + 1) % 3]);
    disk.hold_syncs();
    let results = ["a", "b"].map(|command| nodes[leader].submit_bytes(command).wait());
    let committed = nodes[leader].status().core.committed;
    wait_until(follower, |status| committed.prev() <= status.core.committed);
    let since = follower.now();
    wait_until(follower, |it| it.core.last_contact.is_some_and(|at| since < at));
    let text = databases[(leader + 1) % 3].stored().text;
    disk.release_syncs();
    assert_eq!((results, &*text), ([Ok(()), Ok(())], ""));
    assert_eq!(follower.read(|it| it.stored().text).wait().unwrap(), "ab");
}

fn pieces_of(mut source: Box<dyn SnapshotSource>) -> Result<Vec<Bytes>, Malformed> {
    std::iter::from_fn(|| source.try_next_piece().transpose()).collect()
}

fn load(
    loader: &mut SnapshotLoader<Vec<u8>>,
    pieces: &[Bytes],
    bytes_max: u64,
) -> Result<Vec<u8>, Malformed> {
    let pieces = pieces.iter().cloned().map(RestoreStep::Piece);
    let mut loaded = None;
    for step in [RestoreStep::Begin].into_iter().chain(pieces).chain([RestoreStep::End]) {
        loaded = loader.step(step, move |input| {
            let mut bytes = Vec::new();
            input.take(bytes_max).read_to_end(&mut bytes)?;
            Ok(bytes)
        })?;
    }
    Ok(loaded.expect("the last step has the result"))
}

#[test]
fn a_stream_of_any_length_is_cut_into_valid_pieces_and_read_back() {
    let mut loader = SnapshotLoader::default();
    for length in [0, 1, 256 << 10, 3 * PIECE_BYTES_MAX + 1] {
        let bytes = Vec::from_iter((0..length).map(|it| (it % 251) as u8));
        let copy = bytes.clone();
        let pieces = pieces_of(write_snapshot(move |output| Ok(output.write_all(&copy)?))).unwrap();
        assert!(pieces.iter().all(|piece| (1..=PIECE_BYTES_MAX).contains(&piece.len())));
        assert!(load(&mut loader, &pieces, u64::MAX).unwrap() == bytes);
        assert_eq!(load(&mut loader, &pieces, 0).is_err(), length != 0, "bytes are left unread");
    }
}

#[test]
fn a_part_of_a_stream_never_looks_like_the_whole() {
    let failing = write_snapshot(|output| {
        output.write_all(&[0; PIECE_BYTES_MAX])?;
        Err("row 50".into())
    });
    assert_eq!(pieces_of(failing), Err(Malformed::new("row 50")));
    assert!(pieces_of(write_snapshot(|_| panic!("row 50"))).unwrap_err().0.contains("row 50"));
    // An endless snapshot ends when it is dropped.
    drop(write_snapshot(|output| Ok(std::io::copy(&mut std::io::repeat(0), output).map(drop)?)));

    let (mut loader, (sender, results)) = (SnapshotLoader::default(), std::sync::mpsc::channel());
    for step in [RestoreStep::Begin, RestoreStep::Piece("part".into()), RestoreStep::Begin] {
        let sender = sender.clone();
        let read = move |input: &mut dyn Read| {
            Ok(sender.send(input.read_to_end(&mut Vec::new()).is_ok())?)
        };
        loader.step(step, read).unwrap();
    }
    drop(loader);
    assert_eq!(Vec::from_iter(results.try_iter()), [false, false]);
}
