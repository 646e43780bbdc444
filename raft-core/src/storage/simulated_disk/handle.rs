//! Implements [`Disk`] for a simulated process. Every operation fails once that process has ended.
//!
//! Fields named `live` hold the directory tree or the file contents as a running process sees
//! them, including changes that are not synced yet.

use std::io;
use std::sync::{MutexGuard, PoisonError};

use super::contents::{File, SECTOR_BYTES};
use super::state::{Failure, State, disk_full_error};
use super::tree::{Change, not_found_error, parent_dir};
use super::{OpKind, SimulatedDisk};
use crate::storage::disk::{Disk, DiskFile};
use crate::storage::format::PAGE;

struct OpenFile {
    disk: SimulatedDisk,
    process: u64,
    inode: u64,
    bypasses_cache: bool,
}

struct Lock {
    disk: SimulatedDisk,
    process: u64,
    path: String,
}

/// No test needs a larger file, so a write beyond this offset fails.
const FILE_BYTES_MAX: u64 = 1 << 40;

impl SimulatedDisk {
    /// Locks the disk's state, and returns it with the number of the process that uses this handle.
    fn state_and_process(&self) -> (MutexGuard<'_, State>, u64) {
        let state = self.state();
        let process = self.process.unwrap_or(state.newest_process);
        (state, process)
    }

    fn open_inode(&self, state: &mut State, process: u64, inode: u64) -> Box<dyn DiskFile> {
        state.file(inode).open_handle_count += 1;
        Box::new(OpenFile { disk: self.clone(), process, inode, bypasses_cache: false })
    }
}

impl Disk for SimulatedDisk {
    fn create(&self, path: &str) -> io::Result<Box<dyn DiskFile>> {
        let (mut state, process) = self.state_and_process();
        state.begin_creation(process, path)?;
        let inode = state.insert_file(File::new(path));
        state.apply_change(Change::Link { path: path.to_owned(), inode });
        Ok(self.open_inode(&mut state, process, inode))
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn DiskFile>> {
        let (mut state, process) = self.state_and_process();
        state.check_running(process)?;
        let inode = state.live.inode(path)?;
        Ok(self.open_inode(&mut state, process, inode))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let (mut state, process) = self.state_and_process();
        state.begin_op(process, OpKind::Rename, from)?;
        let inode = state.live.inode(from)?;
        state.live.check_parent_exists(to)?;
        assert_eq!(parent_dir(from), parent_dir(to), "a rename must stay in its folder");
        state.check_free_space(to)?;
        state.file(inode).path = to.into();
        state.apply_change(Change::Rename { from: from.to_owned(), to: to.to_owned(), inode });
        Ok(())
    }

    fn link(&self, from: &str, to: &str) -> io::Result<()> {
        let (mut state, process) = self.state_and_process();
        let inode = state.live.inode(from)?;
        state.begin_creation(process, to)?;
        state.file(inode).was_linked = true;
        state.apply_change(Change::Link { path: to.to_owned(), inode });
        Ok(())
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let (mut state, process) = self.state_and_process();
        state.begin_op(process, OpKind::Remove, path)?;
        state.live.inode(path)?;
        state.apply_change(Change::Unlink { path: path.to_owned() });
        Ok(())
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let (mut state, process) = self.state_and_process();
        state.check_running(process)?;
        state.check_planned_faults(OpKind::Read)?;
        let tree = &state.live;
        let paths_in_dir = tree.inode_by_path.keys().chain(&tree.dirs).filter(|path| {
            // Skip the data directory itself, whose path is empty.
            !path.is_empty() && parent_dir(path) == dir
        });
        let mut names: Vec<String> =
            paths_in_dir.map(|path| path.rsplit('/').next().unwrap_or(path).to_owned()).collect();
        names.sort();
        Ok(names)
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        let (mut state, process) = self.state_and_process();
        if state.live.dirs.contains(dir) {
            return state.check_running(process);
        }
        state.begin_op(process, OpKind::CreateDir, dir)?;
        state.live.check_parent_exists(dir)?;
        state.check_free_space(dir)?;
        state.apply_change(Change::MakeDir { path: dir.to_owned() });
        Ok(())
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let (mut state, process) = self.state_and_process();
        state.begin_op(process, OpKind::SyncDir, dir)?;
        if !state.live.dirs.contains(dir) {
            return Err(not_found_error(dir));
        }
        state.sync_dir(dir);
        Ok(())
    }

    fn lock(&self, path: &str, note: &str) -> io::Result<Box<dyn Send + Sync>> {
        let (mut state, process) = self.state_and_process();
        state.check_running(process)?;
        if let Some((_, holder_note)) = state.locks.get(path) {
            return Err(io::Error::new(io::ErrorKind::WouldBlock, holder_note.clone()));
        }
        state.locks.insert(path.to_owned(), (process, note.trim().to_owned()));
        Ok(Box::new(Lock { disk: self.clone(), process, path: path.to_owned() }))
    }

    fn display_path(&self, path: &str) -> String {
        path.to_owned()
    }

    fn free_bytes(&self) -> Option<u64> {
        self.state().bytes_below_capacity()
    }

    fn free_inodes(&self, _dir: &str) -> Option<u64> {
        let state = self.state();
        let (limit, is_reported) = state.inode_limit?;
        is_reported.then(|| limit.saturating_sub(state.used_inodes()))
    }

    fn used_bytes(&self, dir: &str) -> Option<u64> {
        Some(self.state().used_bytes(|path| {
            parent_dir(path) == dir && !path.ends_with(crate::storage::KEPT_SUFFIX)
        }))
    }
}

impl DiskFile for OpenFile {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let mut state = self.disk.state();
        state.check_running(self.process)?;
        state.check_planned_faults(OpKind::Read)?;
        let File { live, stale_from, unreadable_pages, .. } = state.file(self.inode);
        let end = offset.checked_add(buf.len() as u64);
        if end.is_none_or(|end| live.len < end) {
            let text = "the file ends before the end of the read";
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, text));
        }
        let pages = offset / PAGE as u64..(offset + buf.len() as u64).div_ceil(PAGE as u64);
        if !buf.is_empty() && unreadable_pages.range(pages).next().is_some() {
            return Err(rustix::io::Errno::IO.into());
        }
        live.read(offset, buf);
        if let Some((_, from)) = stale_from.filter(|(writer, _)| *writer != self.process) {
            buf.iter_mut().skip(from.saturating_sub(offset) as usize).for_each(|it| *it = 0);
        }
        Ok(())
    }

    fn write_at(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        let write = |file: &mut File, byte_count: u64| {
            // A read-ahead may race with this write, and cache the zeroes that it replaces.
            if self.bypasses_cache && file.is_unwritten_from(offset) {
                file.stale_from.get_or_insert((self.process, offset));
            }
            file.write(offset, &data[..byte_count as usize])
        };
        self.write_with_faults(offset, data.len() as u64, write)
    }

    fn write_zeroes(&mut self, offset: u64, bytes: u64) -> io::Result<()> {
        self.write_with_faults(offset, bytes, |file, byte_count| {
            file.write_zeroes(offset, byte_count)
        })
    }

    fn sync(&mut self) -> io::Result<()> {
        let shared = &self.disk.shared;
        let mut state = self.disk.state();
        if state.is_holding_syncs && state.is_running(self.process) {
            let path = state.file(self.inode).path.clone();
            state.held_syncs.push(path);
            shared.held_syncs_changed.notify_all();
            while state.is_holding_syncs {
                state =
                    shared.held_syncs_changed.wait(state).unwrap_or_else(PoisonError::into_inner);
            }
        }
        // Check the process before using the file: the files of a process that has ended might no
        // longer exist.
        state.check_running(self.process)?;
        let path = state.file(self.inode).path.clone();
        state.record_op(self.process, OpKind::Sync, path, 0, 0)?;
        let result = state.check_planned_faults(OpKind::Sync);
        let file = state.file(self.inode);
        if result.is_ok() {
            file.sync()
        } else {
            file.fail_sync()
        }
        result
    }

    fn bypasses_cache(&self) -> bool {
        self.bypasses_cache
    }

    fn bypass_cache(&mut self) -> bool {
        self.bypasses_cache = self.disk.state().has_direct_io;
        self.bypasses_cache
    }

    fn forget_cached(&self) {
        let mut state = self.disk.state();
        if state.has_direct_io && state.is_running(self.process) {
            state.file(self.inode).forget_cached();
        }
    }

    fn set_label(&self, label: &[u8; 32]) {
        let mut state = self.disk.state();
        if state.is_running(self.process) {
            state.file(self.inode).label = Some(*label);
        }
    }

    fn label(&self) -> Option<[u8; 32]> {
        let mut state = self.disk.state();
        state.is_running(self.process).then(|| state.file(self.inode).label)?
    }

    fn inode(&self) -> Option<u64> {
        Some(self.inode)
    }

    fn try_allocate(&mut self, bytes: u64) -> bool {
        let has_direct_io = self.disk.state().has_direct_io;
        has_direct_io
            && self.len().and_then(|len| self.write_zeroes(len, bytes.saturating_sub(len))).is_ok()
    }

    fn len(&self) -> io::Result<u64> {
        let mut state = self.disk.state();
        state.check_running(self.process)?;
        Ok(state.file(self.inode).live.len)
    }
}

impl OpenFile {
    /// Carries out a write of `len` bytes. The closure `write` is called with the number of bytes
    /// that are really written: fewer if the write fails halfway, or if the disk is full.
    fn write_with_faults(
        &self,
        offset: u64,
        len: u64,
        write: impl FnOnce(&mut File, u64),
    ) -> io::Result<()> {
        let mut state = self.disk.state();
        state.check_running(self.process)?;
        let path = state.file(self.inode).path.clone();
        assert!(!state.file(self.inode).was_linked, "{path} is written after it was linked");
        state.record_op(self.process, OpKind::Write, path.clone(), offset, len)?;
        let end = offset.checked_add(len).filter(|end| *end <= FILE_BYTES_MAX);
        let Some(end) = end else { return Err(io::Error::from(io::ErrorKind::FileTooLarge)) };
        state.check_planned_faults(OpKind::Write)?;
        if state.count_down_faults(OpKind::Write, Failure::PartialWrite) {
            let sector_count = len.div_ceil(SECTOR_BYTES as u64);
            let written_bytes = state.rngs.fault.below(sector_count.max(1)) * SECTOR_BYTES as u64;
            write(state.file(self.inode), written_bytes);
            return Err(io::Error::other("input/output error: the rest of a write failed"));
        }
        // The old sectors are free again afterwards, so an overwrite uses nothing up.
        let overwritten_bytes = end.min(state.file(self.inode).live.len).saturating_sub(offset);
        if state.copies_on_write && state.room_for(&path) < overwritten_bytes {
            let sector_count = (offset + state.room_for(&path)) / SECTOR_BYTES as u64;
            let written_bytes = (sector_count * SECTOR_BYTES as u64).saturating_sub(offset);
            write(state.file(self.inode), written_bytes);
            state.has_refused_overwrite = true;
            return Err(disk_full_error());
        }
        let growth_bytes =
            if len == 0 { 0 } else { end.saturating_sub(state.file(self.inode).live.len) };
        let unwritten_bytes = state.use_free_bytes(&path, growth_bytes);
        write(state.file(self.inode), len.saturating_sub(unwritten_bytes));
        if unwritten_bytes == 0 { Ok(()) } else { Err(disk_full_error()) }
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        let mut state = self.disk.state();
        // The files of a process were closed when it ended.
        if state.is_running(self.process) {
            let file = state.file(self.inode);
            file.open_handle_count -= 1;
            if file.open_handle_count == 0 {
                state.free_unreachable();
            }
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let mut state = self.disk.state();
        if state.locks.get(&self.path).is_some_and(|(process, _)| *process == self.process) {
            state.locks.remove(&self.path);
        }
    }
}
