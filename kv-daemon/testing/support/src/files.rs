//! Copies, compares, searches and damages the files of a node. Use these helpers only while the
//! node is stopped.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The size of a disk sector, which is written completely or not at all.
pub const SECTOR_BYTES: u64 = 512;
/// The size of a page. In the write-ahead log, each batch of records starts at a page boundary.
pub const PAGE_BYTES: u64 = 4096;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilePosition {
    pub file: PathBuf,
    pub offset: u64,
}

/// Reads all files below a directory, except the lock file, which holds no data of the node.
pub fn read_all(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    collect_files(directory, &mut files);
    files.retain(|path, _| !path.ends_with("LOCK"));
    files
}

pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory can be created");
    for (file, bytes) in read_all(from) {
        let path = to.join(file.strip_prefix(from).expect("the file is below `from`"));
        fs::create_dir_all(path.parent().expect("the path has a parent")).expect("a folder");
        fs::write(path, bytes).expect("a file can be written");
    }
}

/// Finds these bytes in the log of this data directory. Panics unless they occur exactly once.
pub fn find_in_log(data_dir: &Path, bytes: &[u8]) -> FilePosition {
    let mut positions = Vec::new();
    for (file, content) in read_all(&data_dir.join("wal")) {
        let mut search_start = 0;
        while let Some(at) = find_bytes(&content[search_start..], bytes) {
            positions.push(FilePosition { file: file.clone(), offset: (search_start + at) as u64 });
            search_start += at + 1;
        }
    }
    assert_eq!(positions.len(), 1, "these bytes must occur once in the log: {positions:?}");
    positions.remove(0)
}

impl FilePosition {
    /// The position this many bytes later.
    pub fn plus(&self, byte_count: u64) -> FilePosition {
        FilePosition { file: self.file.clone(), offset: self.offset + byte_count }
    }

    /// Flips one bit of the byte at this position.
    pub fn flip_bit(&self) {
        let file = File::options().read(true).write(true).open(&self.file).expect("a file");
        let mut byte = [0];
        file.read_exact_at(&mut byte, self.offset).expect("the file has this byte");
        byte[0] ^= 0x10;
        file.write_all_at(&byte, self.offset).expect("the byte can be written");
    }

    /// Overwrites this many bytes with zeroes, as if they had never been written.
    pub fn write_zeroes(&self, byte_count: u64) {
        let file = File::options().write(true).open(&self.file).expect("a file");
        file.write_all_at(&vec![0; byte_count as usize], self.offset).expect("zeroes written");
    }

    pub fn file_name(&self) -> String {
        let name = self.file.file_name().expect("a file has a name");
        name.to_string_lossy().into_owned()
    }
}

fn collect_files(directory: &Path, files: &mut BTreeMap<PathBuf, Vec<u8>>) {
    for entry in fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            collect_files(&path, files);
        } else {
            match fs::read(&path) {
                // A running node has renamed or removed the file since it was listed.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                bytes => drop(files.insert(path, bytes.expect("a file"))),
            }
        }
    }
}

fn find_bytes(content: &[u8], bytes: &[u8]) -> Option<usize> {
    content.windows(bytes.len()).position(|window| window == bytes)
}
