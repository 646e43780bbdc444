//! Notices files that are deleted or swapped under a running node, which would go on writing to them.
//! The check reads only headers, so it can run every second. Small files are made again at once. A new
//! snapshot takes the place of the log and of snapshots, as after any other damage.

use super::LevelMark;
use super::disk::Disk;
use super::error::StorageError;
use super::format::PAGE;
use super::meta::META_FILE;
use super::ownership::{OwnDisk, refusal};
use super::salvage;
use super::segment::{open_segment, segment_path};
use super::snapshot::{self, SnapshotStore};
use crate::integrity::FileId;

/// Whether somebody has deleted both the identity and the log.
fn is_deleted(disk: &dyn Disk) -> bool {
    disk.lacks(META_FILE) && salvage::segments(disk).is_ok_and(|it| it.is_empty())
}

/// Checks all files. After an error the node has to stop, because the directory is not its own any more.
/// One that was deleted as a whole is made again only if `is_only_copy`: otherwise the node should come
/// back as a new one.
pub fn check_presence(
    snapshots: &SnapshotStore,
    meta: &LevelMark,
    is_only_copy: bool,
) -> Result<(), StorageError> {
    let (disk, findings) = (snapshots.disk(), snapshots.findings());
    meta.with_disk(OwnDisk::check)?;
    if !is_only_copy && is_deleted(disk) {
        let why = "it was deleted while the node was running. Restart the node, and it will get the \
                   data from the other members";
        return Err(refusal(disk, "", why));
    }
    let remade = meta.remake_missing();
    findings
        .note_attempt("make deleted files again", remade.as_ref().err().map(ToString::to_string));
    let remade = remade.unwrap_or_default().into_iter();
    for why in remade.map(|it| format!("{} is missing", disk.display_path(it))).chain(disk.mend()) {
        findings.note(format!("{why}; it was written anew"));
    }
    for file in findings.files().into_iter().filter(|it| findings.is_worth_reading(*it)) {
        // An error may be transient.
        if let Err(error) = check_file(snapshots, file).or_else(|_| check_file(snapshots, file)) {
            findings.add(file, &error.message_without_advice());
        }
    }
    snapshots.packs().inspect(|packs| packs.report_missing());
    let has_all_files = !findings.has_any()
        && snapshots.packs().is_none_or(|packs| packs.store().table().wanted.is_empty());
    let claimed = meta.with_disk(|disk| disk.claim_folders(has_all_files));
    findings.note_attempt("mark its folders", claimed.err().map(|it| it.to_string()));
    Ok(())
}

fn check_file(snapshots: &SnapshotStore, file: FileId) -> Result<(), StorageError> {
    let disk = snapshots.disk();
    let wrong = |path: String, expected, found| {
        Err(StorageError::damage(disk.display_path(&path), 0, expected, found))
    };
    match file {
        FileId::Segment(sequence) => {
            let (end, path) = (snapshots.findings().log_end(), segment_path(sequence));
            if disk.lacks(&path) {
                return wrong(path, "a file of the log", "no such file");
            }
            // The log may be replacing an empty segment by a larger one.
            if sequence == end.sequence && (PAGE as u64) < end.synced_bytes {
                match open_segment(disk, snapshots.owner(), sequence) {
                    Ok((_, file)) if file.inode() != end.inode => {
                        return wrong(path, "the file that the node writes", "a copy");
                    }
                    Err(error) if error.is_damage() => return Err(error),
                    _ => {}
                }
            }
            Ok(())
        }
        FileId::Snapshot(position) if disk.lacks(&snapshot::path_of(position)) => {
            wrong(snapshot::path_of(position), "a snapshot", "no such file")
        }
        FileId::Snapshot(_) | FileId::Pack(_) => Ok(()),
    }
}
