//! How the files of a node are stored on a simulated disk. Normally they are stored unencrypted,
//! but `encrypted_log.rs` reruns the log tests with encrypted files. The log tests open, read and
//! damage files through this module, so that they work in both cases.

use std::cell::Cell;
use std::sync::Arc;

use raft_core::internal::format::SECTOR;
use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;
use raft_core::storage::simulated_disk::SimulatedDisk;

#[derive(Clone, Copy)]
pub struct FileEncoding {
    /// Wraps the simulated disk in the `Disk` that a node uses.
    pub open: fn(&SimulatedDisk) -> Result<Arc<dyn Disk>, StorageError>,
    /// How many bytes are stored before the contents of a file.
    pub header_bytes: u64,
    /// Converts stored bytes to the contents that the node sees.
    pub decode: fn(&[u8]) -> Vec<u8>,
    /// Converts contents to stored bytes. The arguments are the old stored bytes and the new
    /// contents.
    pub encode: fn(&[u8], &[u8]) -> Vec<u8>,
}

pub const PLAIN: FileEncoding = FileEncoding {
    open: |disk| Ok(Arc::new(disk.clone())),
    header_bytes: 0,
    decode: <[u8]>::to_vec,
    encode: |_, contents| contents.to_vec(),
};

thread_local! {
    static ENCODING: Cell<FileEncoding> = const { Cell::new(PLAIN) };
}

/// Sets how files are stored for the rest of the current test.
#[cfg(feature = "encryption")]
pub fn set_encoding(encoding: FileEncoding) {
    ENCODING.set(encoding);
}

pub fn open_node_disk(disk: &SimulatedDisk) -> Result<Arc<dyn Disk>, StorageError> {
    (ENCODING.get().open)(disk)
}

pub fn contents(disk: &SimulatedDisk, path: &str) -> Vec<u8> {
    (ENCODING.get().decode)(&disk.contents(path).expect("the file is there"))
}

/// Replaces the whole contents of an existing file.
pub fn replace_contents(disk: &SimulatedDisk, path: &str, contents: &[u8]) {
    let old_stored = disk.contents(path).expect("the file is there");
    disk.put_file(path, &(ENCODING.get().encode)(&old_stored, contents));
}

/// Overwrites part of the contents of a file, durably.
pub fn overwrite(disk: &SimulatedDisk, path: &str, offset: u64, bytes: &[u8]) {
    let FileEncoding { header_bytes, encode, .. } = ENCODING.get();
    let mut new_contents = contents(disk, path);
    let end = offset as usize + bytes.len();
    new_contents[offset as usize..end].copy_from_slice(bytes);
    let new_stored = encode(&disk.contents(path).expect("the file is there"), &new_contents);
    // Write whole sectors, because in an encrypted file a change also affects neighboring bytes.
    let stored_start = offset / SECTOR as u64 * SECTOR as u64 + header_bytes;
    let stored_end = end.next_multiple_of(SECTOR) + header_bytes as usize;
    disk.overwrite(path, stored_start, &new_stored[stored_start as usize..stored_end]);
}

/// Flips a stored bit. In an encrypted file, this garbles 16 bytes of the decrypted contents.
pub fn flip_bit(disk: &SimulatedDisk, path: &str, bit: u64) {
    disk.flip_bit(path, ENCODING.get().header_bytes * 8 + bit);
}

/// Shortens a file so that its contents have `len` bytes.
pub fn truncate(disk: &SimulatedDisk, path: &str, len: u64) {
    disk.truncate(path, ENCODING.get().header_bytes + len);
}
