//! The cost of durability: `cargo bench -p raft-kv-core --bench wal`.
//!
//! The benchmarks write and sync real files in the target directory. `append` writes a group of
//! entries as a node does: one batch with one sync. `bare_sync` writes about as many bytes into an
//! existing file and syncs it, which shows how much of the time of `append` is spent in the disk.
//! `recover` opens a log of a million entries, as a node does when it starts.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;
use divan::Bencher;
use divan::counter::ItemsCount;
use raft_core::membership::{Member, Membership};
use raft_core::storage::disk::{Disk, FileDisk};
use raft_core::storage::meta::Meta;
use raft_core::storage::{Storage, StorageOptions};
use raft_core::types::{
    ClusterId, Entry, HardState, Index, LogPosition, NodeId, Payload, Term, WriteId,
};
use raft_core::write::{Recovered, Write};
use tempfile::TempDir;

fn main() {
    divan::main();
}

/// The size of a command: a key of 16 bytes and a value of 256.
const COMMAND_BYTES: usize = 272;

/// The approximate size of an entry in a batch: the command and the header of its record.
const RECORD_BYTES: usize = COMMAND_BYTES + 32;

/// The number of commands in the log that the `recover` benchmark opens.
const RECOVERED_ENTRIES: u64 = 1_000_000;

// Each sample writes one group of entries, so that new log segments are created between samples and
// are not measured. A real node creates segments on another thread.
#[divan::bench(args = [1, 16, 64, 256], sample_size = 1, sample_count = 500, max_time = 4)]
fn append(bencher: Bencher<'_, '_>, group: usize) {
    let dir = Dir::new();
    let log = RefCell::new(GrowingLog::create(&dir));
    bencher
        .counter(ItemsCount::new(group))
        .with_inputs(|| log.borrow_mut().next_group(group as u64))
        .bench_local_values(|write| log.borrow_mut().storage.write(&[write]).expect("no error"));
}

#[divan::bench(args = [1, 16, 64, 256], sample_size = 1, sample_count = 500, max_time = 4)]
fn bare_sync(bencher: Bencher<'_, '_>, group: usize) {
    let dir = Dir::new();
    let mut file = dir.disk().create("file").expect("a file");
    let (bytes, end) = (vec![7; group * RECORD_BYTES], 64 << 20);
    // Allocate the file's blocks first, so that the measured syncs write only data, not metadata.
    file.write_at(0, &vec![0; end]).and_then(|()| file.sync()).expect("room for 64 MiB");
    let mut at = 0;
    bencher.counter(ItemsCount::new(group)).bench_local(|| {
        if (end as u64) < at + bytes.len() as u64 {
            at = 0;
        }
        file.write_at(at, &bytes).and_then(|()| file.sync()).expect("the disk works");
        at += bytes.len() as u64;
    });
}

#[divan::bench(sample_size = 1, sample_count = 5, max_time = 15)]
fn recover(bencher: Bencher<'_, '_>) {
    let dir = Dir::new();
    let mut log = GrowingLog::create(&dir);
    const GROUP: u64 = 5_000;
    for _ in 0..RECOVERED_ENTRIES / GROUP {
        let write = log.next_group(GROUP);
        log.storage.write(&[write]).expect("the disk works");
    }
    log.storage.seal_last_batch().expect("the disk works");
    bencher.counter(ItemsCount::new(RECOVERED_ENTRIES)).bench_local(|| {
        let (storage, recovered) = dir.open();
        // The membership and a million commands.
        assert_eq!(recovered.entries.len() as u64, 1 + RECOVERED_ENTRIES);
        (storage, recovered)
    });
}

/// A directory inside the target directory. It is deleted on drop.
struct Dir(TempDir);

impl Dir {
    fn new() -> Dir {
        let target = env!("CARGO_TARGET_TMPDIR");
        Dir(tempfile::tempdir_in(target).expect("a folder in the target directory"))
    }

    fn disk(&self) -> FileDisk {
        FileDisk::open(self.0.path()).expect("the folder is there")
    }

    fn open(&self) -> (Storage, Recovered) {
        let options = StorageOptions::new(2);
        Storage::open(Arc::new(self.disk()), &meta(), options).expect("a log just written")
    }
}

/// A log to which entries are added.
struct GrowingLog {
    storage: Storage,
    last: Index,
    writes: u64,
    command: Bytes,
}

impl GrowingLog {
    fn create(dir: &Dir) -> GrowingLog {
        let member = Member { name: "node1".into(), address: "localhost:8001".into() };
        let membership = Membership::of_voters([(NodeId(1), member)]);
        let position = LogPosition::new(Index(1), Term(1));
        let entry = Entry { position, payload: Payload::Membership(membership) };
        let hard_state = HardState { term: Term(1), vote: Some(NodeId(1)) };
        let (disk, options) = (Arc::new(dir.disk()), StorageOptions::new(1));
        Storage::create(disk, &meta(), &options, (hard_state, vec![entry])).expect("a fresh log");
        GrowingLog {
            storage: dir.open().0,
            last: position.index,
            writes: 0,
            command: Bytes::from(vec![7; COMMAND_BYTES]),
        }
    }

    /// Returns the next group of entries, and first creates the next segment if one is needed.
    fn next_group(&mut self, group: u64) -> Write {
        if let Some(job) = self.storage.segment_job() {
            self.storage.adopt(job.run().expect("room for a segment"));
        }
        let first = self.last.next();
        self.last = Index(self.last.0 + group);
        self.writes += 1;
        let entry = |index| Entry {
            position: LogPosition::new(Index(index), Term(1)),
            payload: Payload::Command(self.command.clone()),
        };
        Write {
            id: WriteId(self.writes),
            snapshots: Vec::new(),
            hard_state: None,
            truncate_from: None,
            entries: (first.0..=self.last.0).map(entry).collect(),
        }
    }
}

fn meta() -> Meta {
    Meta { cluster: Some(ClusterId(1)), ..Meta::create("node1", 1) }
}
