//! Which backups a new one may take the place of: only earlier ones of its own clusters. After a
//! cluster was emptied, restored or put back to an older disk, the old backup may be all that is left.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use kv_service::backup::keys::read_backup_info;
use kv_service::backup::{BackupInfo, is_backup};

use super::files::{self, Backup, Download};
use crate::exit::CliError;
use crate::output::count_with_noun;

/// Enough to tell the kind of a file.
const HEAD_BYTES: u64 = 512;

/// Why the backup with the files `new` must not take the place of the file `old`. Revisions tell which
/// is later, whatever the clocks do.
pub fn objection(old: &BackupInfo, new: &[&BackupInfo]) -> Option<String> {
    let keys = count_with_noun(old.keys, "key");
    match new.iter().find(|it| it.cluster == old.cluster) {
        None => Some(format!("it is the backup of another cluster, {}, with {keys}", old.cluster)),
        Some(new) if new.revision < old.revision => Some(format!(
            "it is a later backup, of revision {} with {keys}, and the cluster is back at revision {}",
            old.revision, new.revision
        )),
        Some(_) => None,
    }
}

/// Like [`files::store`]. If that would cost a backup that has to stay, this stores the new one as
/// `PATH.new`, and fails.
pub fn store(
    downloads: Vec<Download>,
    path: &Path,
    name_of: impl Fn(&Download) -> String,
) -> Result<Backup, CliError> {
    // A set is lost with its manifest, and its files may have lost theirs.
    let mut at_stake = targets(&downloads, path, &name_of);
    if path.is_file() {
        at_stake.extend(files::parts(path).into_iter().flatten().map(|it| it.path));
    }
    at_stake.retain(|it| it.is_file());
    let new = Vec::from_iter(downloads.iter().map(|it| &it.verified.info));
    // `PATH.new` is a file of the old set if one of its clusters is called `new`.
    let mut spare = with_new(path);
    while !targets(&downloads, &spare, |it| part_name(&spare, it)).is_disjoint(&at_stake) {
        spare = with_new(&spare);
    }
    let objection = at_stake.iter().find_map(|it| Some((it.as_path(), examine(it, &new)?)));
    let Some((kept, why)) = objection.or_else(|| Some((path, open_refusal(path, &spare, &new)?)))
    else {
        return files::store(downloads, path, name_of);
    };
    let keys = count_with_noun(new.iter().map(|it| it.keys).sum::<u64>(), "key");
    files::store(downloads, &spare, |it| part_name(&spare, it))?;
    Err(CliError::other(format!(
        "{} is not replaced: {why}. The new backup, with {keys}, is saved as {}. If the store has lost \
         data, restore the old backup. Otherwise move {} away, and run this again",
        kept.display(),
        spare.display(),
        Vec::from_iter(at_stake.iter().map(|it| it.display().to_string())).join(", ")
    )))
}

/// The name of a cluster's file beside the manifest at `path`.
pub fn part_name(path: &Path, download: &Download) -> String {
    format!("{}.{}", path.file_name().unwrap_or_default().display(), download.cluster)
}

/// The files that [`files::store`] writes.
fn targets(
    downloads: &[Download],
    path: &Path,
    name_of: impl Fn(&Download) -> String,
) -> BTreeSet<PathBuf> {
    let parts = downloads.iter().filter(|_| 1 < downloads.len());
    parts.map(|it| path.with_file_name(name_of(it))).chain([path.to_owned()]).collect()
}

/// A cluster that went back passes the revision of the old backup sooner or later, but still lacks its writes.
/// So the successors of a refused backup are refused too, until one of the two files is moved or written.
fn open_refusal(path: &Path, spare: &Path, new: &[&BackupInfo]) -> Option<String> {
    let written_at = |it: &Path| it.metadata().ok().filter(|it| 0 < it.len())?.modified().ok();
    let is_open = written_at(path)? < written_at(spare)?
        && files::parts(spare).ok()?.iter().all(|it| examine(&it.path, new).is_none());
    is_open.then(|| {
        let spare = spare.display();
        format!("an earlier run had to keep it, and the cluster may still lack some of its writes (if not, delete {spare})")
    })
}

/// Why the file has to stay. Only its beginning is read.
fn examine(path: &Path, new: &[&BackupInfo]) -> Option<String> {
    let in_doubt = |why: String| Some(format!("it may be the backup of another cluster ({why})"));
    let mut head = Vec::new();
    let opened = File::open(path).and_then(|file| {
        (&file).take(HEAD_BYTES).read_to_end(&mut head)?;
        Ok(file)
    });
    let info = match opened {
        Ok(rest) => read_backup_info(head.as_slice().chain(rest)),
        Err(error) => return in_doubt(error.to_string()),
    };
    match (info, files::parts(path)) {
        (Ok(old), _) => objection(&old, new),
        // The files of a manifest are examined one by one.
        (_, Ok(parts)) if parts.iter().all(|it| it.cluster.is_some()) => None,
        (_, Err(error)) if is_backup(&head) => in_doubt(error.message),
        _ if head.is_empty() => None,
        (Err(error), _) => in_doubt(error.reason),
    }
}

fn with_new(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    name.into()
}
