//! The cost of durability: `cargo bench -p raft-kv-core --bench wal`.
//!
//! The benchmarks write and sync real files in the target directory. `append` writes a group of
//! entries as a node does: one batch with one sync. `bare_sync` writes about as many bytes into an
//! existing file and syncs it. Comparing the two shows how long `append` waits for the disk.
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
use raft_core::write::{RecoveredState, Write};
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

// Each sample writes only one group of entries. New log segments (files) are created between the
// samples and are not measured, because a real node creates them on another thread.
#[divan::bench(args = [1, 16, 64, 256], sample_size = 1, sample_count = 500, max_time = 4)]
fn append(bencher: Bencher<'_, '_>, entry_count: usize) {
    let dir = BenchDir::new();
    let log = RefCell::new(GrowingLog::create(&dir));
    bencher
        .counter(ItemsCount::new(entry_count))
        .with_inputs(|| log.borrow_mut().next_write(entry_count as u64))
        .bench_local_values(|write| log.borrow_mut().storage.write(&[write]).expect("no error"));
}

#[divan::bench(args = [1, 16, 64, 256], sample_size = 1, sample_count = 500, max_time = 4)]
fn bare_sync(bencher: Bencher<'_, '_>, entry_count: usize) {
    let dir = BenchDir::new();
    let mut file = dir.disk().create("file").expect("a file");
    let (bytes, file_bytes) = (vec![7; entry_count * RECORD_BYTES], 64 << 20);
    // Allocate the file's blocks first, so that the measured syncs write only data, not metadata.
    file.write_at(0, &vec![0; file_bytes]).and_then(|()| file.sync()).expect("room for 64 MiB");
    let mut offset = 0;
    bencher.counter(ItemsCount::new(entry_count)).bench_local(|| {
        if (file_bytes as u64) < offset + bytes.len() as u64 {
            offset = 0;
        }
        file.write_at(offset, &bytes).and_then(|()| file.sync()).expect("the disk works");
        offset += bytes.len() as u64;
    });
}

#[divan::bench(sample_size = 1, sample_count = 5, max_time = 15)]
fn recover(bencher: Bencher<'_, '_>) {
    let dir = BenchDir::new();
    let mut log = GrowingLog::create(&dir);
    const ENTRIES_PER_WRITE: u64 = 5_000;
    for _ in 0..RECOVERED_ENTRIES / ENTRIES_PER_WRITE {
        let write = log.next_write(ENTRIES_PER_WRITE);
        log.storage.write(&[write]).expect("the disk works");
    }
    log.storage.append_empty_batch().expect("the disk works");
    bencher.counter(ItemsCount::new(RECOVERED_ENTRIES)).bench_local(|| {
        let (storage, recovered) = dir.open_storage();
        // The membership and a million commands.
        assert_eq!(recovered.entries.len() as u64, 1 + RECOVERED_ENTRIES);
        (storage, recovered)
    });
}

/// A directory inside the target directory. It is deleted on drop.
struct BenchDir(TempDir);

impl BenchDir {
    fn new() -> BenchDir {
        let target = env!("CARGO_TARGET_TMPDIR");
        BenchDir(tempfile::tempdir_in(target).expect("a folder in the target directory"))
    }

    fn disk(&self) -> FileDisk {
        FileDisk::open(self.0.path()).expect("the folder is there")
    }

    fn open_storage(&self) -> (Storage, RecoveredState) {
        let options = StorageOptions::new(2);
        Storage::open(Arc::new(self.disk()), &meta(), options).expect("a log just written")
    }
}

/// A log to which entries are added.
struct GrowingLog {
    storage: Storage,
    last_index: Index,
    write_count: u64,
    command: Bytes,
}

impl GrowingLog {
    fn create(dir: &BenchDir) -> GrowingLog {
        let member = Member { name: "node1".into(), address: "localhost:8001".into() };
        let membership = Membership::of_voters([(NodeId(1), member)]);
        let position = LogPosition::new(Index(1), Term(1));
        let entry = Entry { position, payload: Payload::Membership(membership) };
        let hard_state = HardState { term: Term(1), vote: Some(NodeId(1)) };
        let (disk, options) = (Arc::new(dir.disk()), StorageOptions::new(1));
        Storage::create(disk, &meta(), &options, (hard_state, vec![entry])).expect("a fresh log");
        GrowingLog {
            storage: dir.open_storage().0,
            last_index: position.index,
            write_count: 0,
            command: Bytes::from(vec![7; COMMAND_BYTES]),
        }
    }

    /// Returns a write with the next `entry_count` entries. If the log needs a new segment, this
    /// creates the segment first.
    fn next_write(&mut self, entry_count: u64) -> Write {
        if let Some(job) = self.storage.segment_job() {
            self.storage.adopt_segment(job.run().expect("room for a segment"));
        }
        let first = self.last_index.next();
        self.last_index = Index(self.last_index.0 + entry_count);
        self.write_count += 1;
        let entry = |index| Entry {
            position: LogPosition::new(Index(index), Term(1)),
            payload: Payload::Command(self.command.clone()),
        };
        Write {
            id: WriteId(self.write_count),
            snapshots: Vec::new(),
            hard_state: None,
            truncate_from: None,
            entries: (first.0..=self.last_index.0).map(entry).collect(),
        }
    }
}

fn meta() -> Meta {
    Meta { cluster: Some(ClusterId(1)), ..Meta::create("node1", 1) }
}
