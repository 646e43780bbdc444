//! Copies, compares, searches and damages the files of a node. Use these helpers only while the
//! node is stopped.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The size of a disk sector, which is written completely or not at all.
pub const SECTOR: u64 = 512;
/// Batches in the log start at multiples of this.
pub const PAGE: u64 = 4096;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilePosition {
    pub file: PathBuf,
    pub offset: u64,
}

/// Reads all files below a directory, except the lock file, which belongs to the running process.
pub fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    collect(directory, &mut found);
    found.retain(|path, _| !path.ends_with("LOCK"));
    found
}

pub fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory can be created");
    for (file, bytes) in contents(from) {
        let path = to.join(file.strip_prefix(from).expect("the file is below `from`"));
        fs::create_dir_all(path.parent().expect("the path has a parent")).expect("a folder");
        fs::write(path, bytes).expect("a file can be written");
    }
}

/// Finds these bytes in the log of this data directory. Panics unless they occur exactly once.
pub fn find_in_log(data: &Path, bytes: &[u8]) -> FilePosition {
    let mut found = Vec::new();
    for (file, content) in contents(&data.join("wal")) {
        let mut from = 0;
        while let Some(at) = position(&content[from..], bytes) {
            found.push(FilePosition { file: file.clone(), offset: (from + at) as u64 });
            from += at + 1;
        }
    }
    assert_eq!(found.len(), 1, "these bytes must occur once in the log: {found:?}");
    found.remove(0)
}

impl FilePosition {
    /// The position this many bytes later.
    pub fn plus(&self, bytes: u64) -> FilePosition {
        FilePosition { file: self.file.clone(), offset: self.offset + bytes }
    }

    /// This position, rounded up to a multiple of `boundary`.
    pub fn align_up(&self, boundary: u64) -> FilePosition {
        FilePosition { file: self.file.clone(), offset: self.offset.next_multiple_of(boundary) }
    }

    /// Flips one bit of the byte at this position.
    pub fn flip(&self) {
        let file = File::options().read(true).write(true).open(&self.file).expect("a file");
        let mut byte = [0];
        file.read_exact_at(&mut byte, self.offset).expect("the file has this byte");
        byte[0] ^= 0x10;
        file.write_all_at(&byte, self.offset).expect("the byte can be written");
    }

    /// Overwrites this many bytes with zeroes, as if they had never been written.
    pub fn zero(&self, bytes: u64) {
        let file = File::options().write(true).open(&self.file).expect("a file");
        file.write_all_at(&vec![0; bytes as usize], self.offset).expect("zeroes written");
    }

    /// Overwrites everything from here to the end of the file with zeroes.
    pub fn zero_rest(&self) {
        let length = fs::metadata(&self.file).expect("a file").len();
        self.zero(length.saturating_sub(self.offset));
    }

    /// Truncates the file at this position.
    pub fn truncate(&self) {
        let file = File::options().write(true).open(&self.file).expect("a file");
        file.set_len(self.offset).expect("the file can be truncated");
    }

    pub fn name(&self) -> String {
        let name = self.file.file_name().expect("a file has a name");
        name.to_string_lossy().into_owned()
    }
}

fn collect(directory: &Path, found: &mut BTreeMap<PathBuf, Vec<u8>>) {
    for entry in fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            collect(&path, found);
        } else {
            let bytes = fs::read(&path).expect("a file");
            found.insert(path, bytes);
        }
    }
}

fn position(content: &[u8], bytes: &[u8]) -> Option<usize> {
    content.windows(bytes.len()).position(|window| window == bytes)
}
