//! Tells a folder that is a volume of its own from a plain one.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Whether `path` is a mount point, which cannot be renamed, or a link, which may lead to another disk.
pub fn is_volume(path: &Path) -> bool {
    let Ok(own) = fs::symlink_metadata(path) else { return false };
    let is_other_device = || fs::metadata(path.join("..")).is_ok_and(|it| it.dev() != own.dev());
    own.is_symlink() || is_other_device() || is_bind_mount(path)
}

/// A mount of the same file system has the device of its parent.
fn is_bind_mount(path: &Path) -> bool {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let path = path.canonicalize().unwrap_or_default().to_string_lossy().replace(' ', r"\040");
    mounts.lines().any(|line| line.split(' ').nth(4) == Some(&path))
}
