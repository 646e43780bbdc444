//! What encryption costs: `cargo bench -p raft-kv-core --features encryption --bench encryption`.
//!
//! The benchmarks write and read a file in the target directory. Like a log segment, the file is
//! filled with zeroes first. `write` does not sync, so it measures CPU time. `append` syncs each
//! write, as the log does.

use std::path::PathBuf;
use std::sync::Arc;

use divan::Bencher;
use divan::counter::BytesCount;
use raft_core::storage::disk::{Disk, DiskFile, FileDisk};
use raft_core::storage::encrypted::EncryptedDisk;

fn main() {
    divan::main();
}

const FILE_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, Debug)]
enum DiskKind {
    Plain,
    Encrypted,
}

const CASES: [(DiskKind, usize); 4] = [
    (DiskKind::Plain, 512),
    (DiskKind::Encrypted, 512),
    (DiskKind::Plain, 64 << 10),
    (DiskKind::Encrypted, 64 << 10),
];

#[divan::bench(args = CASES)]
fn write(bencher: Bencher<'_, '_>, (disk_kind, write_bytes): (DiskKind, usize)) {
    let (_dir, mut file) = create_zeroed_file(disk_kind);
    let mut offset = 0;
    let data = vec![7; write_bytes];
    bencher.counter(BytesCount::new(write_bytes)).bench_local(|| {
        file.write_at(offset, &data).expect("the disk works");
        offset = (offset + write_bytes as u64) % FILE_BYTES;
    });
}

#[divan::bench(args = CASES, sample_size = 1, sample_count = 1000, max_time = 4)]
fn append(bencher: Bencher<'_, '_>, (disk_kind, write_bytes): (DiskKind, usize)) {
    let (_dir, mut file) = create_zeroed_file(disk_kind);
    let mut offset = 0;
    let data = vec![7; write_bytes];
    bencher.counter(BytesCount::new(write_bytes)).bench_local(|| {
        file.write_at(offset, &data).and_then(|()| file.sync()).expect("the disk works");
        offset = (offset + data.len().next_multiple_of(4096) as u64) % FILE_BYTES;
    });
}

#[divan::bench(args = [DiskKind::Plain, DiskKind::Encrypted], sample_count = 20)]
fn read(bencher: Bencher<'_, '_>, disk_kind: DiskKind) {
    let (_dir, mut file) = create_zeroed_file(disk_kind);
    let mut data = vec![7; FILE_BYTES as usize];
    file.write_at(0, &data).expect("the disk works");
    bencher.counter(BytesCount::new(data.len())).bench_local(|| file.read_at(0, &mut data));
}

/// Creates a file full of zeroes in a new temporary directory.
fn create_zeroed_file(disk_kind: DiskKind) -> (tempfile::TempDir, Box<dyn DiskFile>) {
    let target = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let dir = tempfile::tempdir_in(target).expect("a folder in the target directory");
    let disk: Arc<dyn Disk> = Arc::new(FileDisk::open(dir.path()).expect("a new folder"));
    let disk = match disk_kind {
        DiskKind::Plain => disk,
        DiskKind::Encrypted => Arc::new(EncryptedDisk::open(disk, &[7; 32]).expect("a new folder")),
    };
    let mut file = disk.create("file").expect("a new file");
    file.write_zeroes(0, FILE_BYTES).and_then(|()| file.sync()).expect("there is room");
    (dir, file)
}
