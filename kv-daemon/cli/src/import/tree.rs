//! Reads a directory tree: the path of each file is a key, and its bytes are the value.

use std::fs::File;
use std::path::Path;

use kv_api::text::bounded::{Limit, read_bytes};
use walkdir::{DirEntry, WalkDir};

use super::input::Entry;
use super::remarks::Remarks;

/// What version control, file systems and file managers add. A ConfigMap of Kubernetes has each file
/// again below `..data`.
const LEFT_OUT: [&str; 9] =
    [".git", ".hg", ".svn", "lost+found", ".DS_Store", "Thumbs.db", "desktop.ini", "._*", "..*"];

pub fn entries(
    root: &Path,
    limit: &dyn Limit,
    remarks: &Remarks,
) -> impl Iterator<Item = Result<Entry, String>> {
    let is_wanted = |entry: &DirEntry| {
        let name = entry.file_name().to_string_lossy();
        let matches =
            |it: &&str| it.strip_suffix('*').map_or(name == *it, |it| name.starts_with(it));
        let pattern = LEFT_OUT.into_iter().find(matches);
        pattern.inspect(|it| remarks.note(0, &format!("left out {it}"))).is_none()
    };
    let walk = WalkDir::new(root).min_depth(1).follow_links(true).sort_by_file_name();
    walk.into_iter().filter_entry(is_wanted).filter_map(move |entry| match entry {
        Ok(entry) if entry.file_type().is_dir() => None,
        Ok(entry) => Some(read(root, &entry, limit)),
        Err(error) => Some(Err(match error.path().zip(error.io_error()) {
            Some((path, cause)) if path.is_symlink() => {
                format!("the link {} cannot be followed: {cause}", path.display())
            }
            Some((path, cause)) => format!("{}: {cause}", path.display()),
            None => error.to_string(),
        })),
    })
}

fn read(root: &Path, entry: &DirEntry, limit: &dyn Limit) -> Result<Entry, String> {
    let key = entry.path().strip_prefix(root).unwrap_or(entry.path());
    if !entry.file_type().is_file() {
        return Err(format!("{} is not a regular file", key.display()));
    }
    let value = File::open(entry.path()).and_then(|file| read_bytes(file, limit));
    let value = value.map_err(|error| format!("{}: {error}", key.display()))?;
    Ok(Entry { is_exact: true, ..Entry::new(0, key.as_os_str().as_encoded_bytes(), value) })
}
