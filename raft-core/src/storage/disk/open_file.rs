//! A file of a real file system, which can be written past the page cache.

use std::cell::{Cell, OnceCell};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use super::{DiskFile, Label};
use crate::storage::format::PAGE;

/// Limits the buffer for direct writes.
const PART_BYTES: usize = 1 << 20;

/// The extended attribute that holds the label.
const LABEL_NAME: &str = "user.raft-kv.label";

pub(super) struct OpenFile {
    file: File,
    /// Whether whole pages are written directly. Everything else goes through the cache.
    bypasses_cache: bool,
    /// Whether the file has `O_DIRECT` now.
    is_direct: Cell<bool>,
    /// A direct write needs memory that begins at a page.
    buffer: Vec<u8>,
    inode: OnceCell<Option<u64>>,
}

impl OpenFile {
    pub fn new(file: File) -> OpenFile {
        let (bypasses_cache, is_direct, buffer, inode) = Default::default();
        OpenFile { file, bypasses_cache, is_direct, buffer, inode }
    }

    fn set_direct(&self, is_direct: bool) -> io::Result<()> {
        if self.is_direct.get() != is_direct {
            set_direct_flag(&self.file, is_direct)?;
            self.is_direct.set(is_direct);
        }
        Ok(())
    }

    fn write_directly(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.set_direct(true)?;
        if data.as_ptr().addr().is_multiple_of(PAGE) {
            return self.file.write_all_at(data, offset);
        }
        self.buffer.resize(self.buffer.len().max(data.len().min(PART_BYTES) + PAGE), 0);
        let start = self.buffer.as_ptr().addr().wrapping_neg() % PAGE;
        for (offset, part) in (offset..).step_by(PART_BYTES).zip(data.chunks(PART_BYTES)) {
            let aligned = &mut self.buffer[start..][..part.len()];
            aligned.copy_from_slice(part);
            self.file.write_all_at(aligned, offset)?;
        }
        Ok(())
    }
}

impl DiskFile for OpenFile {
    #[cfg(target_os = "linux")]
    fn forget_cached(&self) {
        let _ = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed);
    }

    #[cfg(target_os = "linux")]
    fn prefetch(&self, offset: u64, bytes: u64) {
        if let length @ Some(_) = std::num::NonZeroU64::new(bytes) {
            let _ = rustix::fs::fadvise(&self.file, offset, length, rustix::fs::Advice::WillNeed);
        }
    }

    #[cfg(target_os = "linux")]
    fn try_allocate(&mut self, bytes: u64) -> bool {
        rustix::fs::fallocate(&self.file, rustix::fs::FallocateFlags::empty(), 0, bytes).is_ok()
    }

    #[cfg(any(target_os = "linux", target_os = "macos"))]
    fn set_label(&self, label: &Label) {
        use rustix::fs::{OFlags, XattrFlags, fcntl_getfl, fsetxattr};
        // The system would also allow it for a file that is open read-only.
        if fcntl_getfl(&self.file).is_ok_and(|flags| flags.contains(OFlags::RDWR)) {
            let _ = fsetxattr(&self.file, LABEL_NAME, label, XattrFlags::empty());
        }
    }

    #[cfg(any(target_os = "linux", target_os = "macos"))]
    fn label(&self) -> Option<Label> {
        let mut label = Label::default();
        let length = rustix::fs::fgetxattr(&self.file, LABEL_NAME, &mut label[..]).ok()?;
        (length == label.len()).then_some(label)
    }

    fn inode(&self) -> Option<u64> {
        *self.inode.get_or_init(|| Some(self.file.metadata().ok()?.ino()))
    }

    fn bypasses_cache(&self) -> bool {
        self.bypasses_cache
    }

    fn bypass_cache(&mut self) -> bool {
        self.bypasses_cache = self.set_direct(true).is_ok();
        self.bypasses_cache
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.set_direct(false)?;
        self.file.read_exact_at(buf, offset)
    }

    fn write_at(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.bypasses_cache
            && offset.is_multiple_of(PAGE as u64)
            && data.len().is_multiple_of(PAGE)
        {
            match self.write_directly(offset, data) {
                // The device has larger blocks.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    self.bypasses_cache = false
                }
                result => return result,
            }
        }
        self.set_direct(false)?;
        self.file.write_all_at(data, offset)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }
}

#[cfg(target_os = "linux")]
fn set_direct_flag(file: &File, is_direct: bool) -> io::Result<()> {
    let mut flags = rustix::fs::fcntl_getfl(file)?;
    flags.set(rustix::fs::OFlags::DIRECT, is_direct);
    Ok(rustix::fs::fcntl_setfl(file, flags)?)
}

#[cfg(not(target_os = "linux"))]
fn set_direct_flag(_: &File, _: bool) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn an_allocation_takes_real_space_and_keeps_the_contents() {
        let mut file = OpenFile::new(tempfile::tempfile().unwrap());
        file.write_at(0, b"kept").unwrap();
        assert!(file.try_allocate(1 << 20) && !file.try_allocate(u64::MAX));
        let (metadata, mut start) = (file.file.metadata().unwrap(), [1; 6]);
        file.read_at(0, &mut start).unwrap();
        assert_eq!((metadata.len(), &start), (1 << 20, b"kept\0\0"));
        assert!(1 << 20 <= metadata.blocks() * 512, "the file is sparse");
    }

    #[test]
    fn writes_of_any_shape_reach_a_reader_that_has_cached_the_file() {
        let temporary = tempfile::NamedTempFile::new().unwrap();
        let (mut file, mut expected) = (OpenFile::new(temporary.reopen().unwrap()), Vec::new());
        file.bypass_cache();
        let writes = [
            (0, PART_BYTES + 3 * PAGE),
            (5, 10),
            (0, PAGE),
            (PAGE, 0),
            (PAGE, 100),
            (7, PAGE),
            (PAGE, 2 * PART_BYTES),
        ];
        for (number, (offset, length)) in writes.into_iter().enumerate() {
            let data = Vec::from_iter((number..number + length).map(|it| (it % 251) as u8));
            file.write_at(offset as u64, &data).unwrap();
            expected.resize(expected.len().max(offset + length), 0);
            expected[offset..][..length].copy_from_slice(&data);
            assert!(std::fs::read(temporary.path()).unwrap() == expected, "write {number}");
            let mut part = [0; 9];
            file.read_at(3, &mut part).unwrap();
            assert_eq!(part, expected[3..12]);
        }
    }
}
