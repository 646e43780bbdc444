//! Benchmarks of the store with a million keys of 16 bytes and values of 256 bytes. Run them with
//! `cargo bench -p kv-service`.
//!
//! They use one thread, no sockets and no log. `fill` builds the whole store by applying a million
//! commands, as a node does when it replays its log. `recover` builds it from a snapshot in Cargo's
//! target directory. The other benchmarks measure single operations on a filled store.

use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use divan::counter::ItemsCount;
use divan::{Bencher, black_box};
use kv_api::key_range::KeyRange;
use kv_api::keys::{ListQuery, ListShape};
use kv_api::transaction::{Command, Operation};
use kv_service::store::command::CommandEncoding;
use kv_service::store::shared::SharedStore;
use raft_core::internal::{FileOwner, SnapshotStore};
use raft_core::membership::{Member, Membership};
use raft_core::state_machine::{RestoreStep, StateMachine};
use raft_core::storage::disk::FileDisk;
use raft_core::types::{ClusterId, Index, LogPosition, NodeId, Term};

fn main() {
    divan::main();
}

const KEY_COUNT: u64 = 1_000_000;
const VALUE_BYTES: usize = 256;

/// A filled store for benchmarks that only read.
static FILLED_STORE: LazyLock<SharedStore> = LazyLock::new(filled_store);

#[divan::bench(sample_count = 3, sample_size = 1)]
fn fill(bencher: Bencher<'_, '_>) {
    bencher.counter(ItemsCount::new(KEY_COUNT)).bench_local(filled_store);
}

#[divan::bench(min_time = 1)]
fn get(bencher: Bencher<'_, '_>) {
    let (store, mut key_number) = (FILLED_STORE.view(), 0);
    bencher.bench_local(|| {
        key_number += 1;
        store.get(black_box(&key(key_number)))
    });
}

#[divan::bench(min_time = 1)]
fn put(bencher: Bencher<'_, '_>) {
    replace_values(bencher, &mut filled_store());
}

// A view is a copy-on-write clone of the store, held for example while a snapshot is written. While
// a view exists, the first change to each tree node copies that node.
#[divan::bench(min_time = 1)]
fn put_while_a_view_is_held(bencher: Bencher<'_, '_>) {
    let mut store = filled_store();
    let view = store.view();
    replace_values(bencher, &mut store);
    assert_eq!(view.revision(), KEY_COUNT, "a view does not change");
}

fn replace_values(bencher: Bencher<'_, '_>, store: &mut SharedStore) {
    let mut key_number = 0;
    let next_command = || {
        key_number += 1;
        put_command(key_number)
    };
    bencher.with_inputs(next_command).bench_local_refs(|command| store.apply(POSITION, command));
}

#[divan::bench(min_time = 0.2)]
fn view(bencher: Bencher<'_, '_>) {
    let store = &*FILLED_STORE;
    bencher.bench_local(|| store.view());
}

#[divan::bench(args = [1, 10, 1000], min_time = 0.5)]
fn list(bencher: Bencher<'_, '_>, limit: u32) {
    let (store, mut key_number) = (FILLED_STORE.view(), 0);
    bencher.counter(ItemsCount::new(limit)).bench_local(|| {
        key_number += 1;
        let start = Bytes::copy_from_slice(&key(key_number % (KEY_COUNT / 2)));
        let range = KeyRange { start, end: Bytes::new() };
        store.list(&ListQuery { range, limit, shape: ListShape::Items, ..ListQuery::default() })
    });
}

#[divan::bench(sample_count = 3, sample_size = 1)]
fn snapshot(bencher: Bencher<'_, '_>) {
    let dir = SnapshotDir::new("snapshot");
    bencher.counter(ItemsCount::new(KEY_COUNT)).bench_local(|| dir.write_snapshot(&FILLED_STORE));
}

#[divan::bench(sample_count = 3, sample_size = 1)]
fn recover(bencher: Bencher<'_, '_>) {
    let dir = SnapshotDir::new("recover");
    dir.write_snapshot(&FILLED_STORE);
    bencher.counter(ItemsCount::new(KEY_COUNT)).bench_local(|| {
        let store = dir.restore_store();
        assert_eq!(store.view().key_count(), KEY_COUNT);
        store
    });
}

/// A store with a million keys, inserted in random order.
fn filled_store() -> SharedStore {
    let mut store = SharedStore::new();
    (0..KEY_COUNT).for_each(|number| {
        black_box(store.apply(POSITION, &put_command(number)));
    });
    assert_eq!(store.view().key_count(), KEY_COUNT);
    store
}

/// A command that writes the key with this number, encoded as in the log.
fn put_command(number: u64) -> Bytes {
    let put = Operation::Put {
        key: Bytes::copy_from_slice(&key(number)),
        value: Bytes::from_static(&[7; VALUE_BYTES]),
    };
    Command { then: vec![put], ..Command::default() }.encode()
}

/// Maps `number` to one of a million keys of 16 bytes. Consecutive numbers give keys that are far
/// apart in key order.
fn key(number: u64) -> [u8; 16] {
    // The stride is coprime to `KEY_COUNT` (odd and not a multiple of five), so that a million
    // numbers give a million different keys.
    const STRIDE: u64 = 618_033_989;
    let mut key = *b"key:000000000000";
    let mut remaining = number % KEY_COUNT * STRIDE % KEY_COUNT;
    for digit in key.iter_mut().rev().take(12) {
        *digit = b'0' + (remaining % 10) as u8;
        remaining /= 10;
    }
    key
}

/// A directory for snapshots inside the target directory. It is deleted on drop.
struct SnapshotDir {
    path: PathBuf,
    snapshots: SnapshotStore,
}

impl SnapshotDir {
    fn new(name: &str) -> SnapshotDir {
        let name = format!("store-bench-{name}-{}", std::process::id());
        let path = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
        let disk = FileDisk::open(&path).expect("the target directory is writable");
        let owner = FileOwner { cluster: ClusterId(1), node: NodeId(1) };
        let snapshots = SnapshotStore::open(Arc::new(disk), owner).expect("the directory is empty");
        SnapshotDir { path, snapshots }
    }

    /// Writes, verifies and renames a snapshot file, exactly as a node does.
    fn write_snapshot(&self, store: &SharedStore) {
        let member = Member { name: "node1".into(), address: "localhost:8001".into() };
        let membership = Membership::of_voters([(NodeId(1), member)]);
        let mut writer = self.snapshots.new_writer(POSITION, &membership).expect("the disk works");
        let mut source = store.snapshot();
        while let Some(piece) = source.next_piece() {
            writer.write_piece(&piece).expect("the disk works");
        }
        writer.finish().expect("the disk works");
    }

    /// Verifies the snapshot file and restores a store from it, as a node does when it starts.
    fn restore_store(&self) -> SharedStore {
        self.snapshots.verify(POSITION).expect("the snapshot is intact");
        let mut reader = self.snapshots.reader(POSITION).expect("the snapshot exists");
        let mut store = SharedStore::new();
        let mut step = RestoreStep::Begin;
        loop {
            let is_last = step == RestoreStep::End;
            store.restore(step).expect("a store wrote this snapshot");
            if is_last {
                return store;
            }
            let piece = reader.next_piece().expect("the file was verified");
            step = piece.map_or(RestoreStep::End, RestoreStep::Piece);
        }
    }
}

impl Drop for SnapshotDir {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.path).expect("only this benchmark uses the directory");
    }
}

/// The log position that the benchmarks use for every command and for the snapshot.
const POSITION: LogPosition = LogPosition { index: Index(KEY_COUNT), term: Term(1) };
