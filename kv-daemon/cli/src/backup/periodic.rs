//! `kv backup` with `--keep` or `--every`: adds backups to a directory, and removes old ones.
//!
//! A name says only that a file may be removed. Whether it counts as a backup, and how old it is,
//! follows from its contents. Nothing is removed until a new backup is complete.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kv_service::backup::BackupInfo;

use super::files::{self, Backup, Download};
use super::moment::BegunBackup;
use super::source::{Source, Sources};
use super::{catalog, download, print_summary, replace};
use crate::exit::{CliError, USAGE};
use crate::session::Session;

struct Archive<'a> {
    dir: &'a Path,
    /// The good backups, the oldest first.
    good: Vec<(PathBuf, Backup)>,
    /// The files that have been verified, whatever the result.
    examined: BTreeSet<PathBuf>,
}

/// Without an interval, returns the result of one round. With one, keeps going after an error,
/// because the next backup may succeed, unless that needs another command line.
pub async fn run(
    session: &Session,
    mut sources: Sources,
    dir: &Path,
    interval: Option<Duration>,
    keep_count: usize,
) -> Result<(), CliError> {
    let mut archive = Archive { dir, good: Vec::new(), examined: BTreeSet::new() };
    loop {
        let started_at = tokio::time::Instant::now();
        let result = archive.round(session, &mut sources, keep_count).await;
        let result = result.map_err(|error| explain_full_disk(dir, error));
        let needs_flag = result.as_ref().is_err_and(|it| it.code == USAGE);
        let Some(interval) = interval.filter(|_| !needs_flag) else { return result };
        result.unwrap_or_else(|error| error.print());
        tokio::time::sleep_until(started_at + interval).await;
    }
}

fn explain_full_disk(dir: &Path, error: CliError) -> CliError {
    match error.is_disk_full.then(|| catalog::describe_leftovers(dir)).flatten() {
        Some(leftovers) => CliError::new(error.code, format!("{}; {leftovers}", error.message)),
        None => error,
    }
}

impl Archive<'_> {
    async fn round(
        &mut self,
        session: &Session,
        sources: &mut Sources,
        keep_count: usize,
    ) -> Result<(), CliError> {
        files::create_dir(self.dir)?;
        files::prepare_dir(self.dir)?;
        if let Err(error) = self.add_backup(session, sources).await {
            for source in sources.answering_shards.iter().filter(|_| error.code != USAGE) {
                let saved = save_partial(session, self.dir, sources, source).await;
                saved.unwrap_or_else(|it| it.print());
            }
            return Err(error);
        }
        self.prune(keep_count)
    }

    async fn add_backup(
        &mut self,
        session: &Session,
        sources: &mut Sources,
    ) -> Result<(), CliError> {
        let downloads = download(session, sources, self.dir).await?;
        let stem = |it: &Download| {
            let BackupInfo { created, revision, .. } = it.verified.info;
            format!("{created:010}-{revision}")
        };
        let extension = if downloads.len() == 1 { "backup" } else { "set" };
        let path = self.dir.join(format!("{}.{extension}", stem(&downloads[0])));
        let backup = replace::store(downloads, &path, |it| {
            format!("{}/{}.backup", dir_name(&it.cluster), stem(it))
        })?;
        print_summary(session, &path, &backup)?;
        self.examined.insert(path.clone());
        self.good.retain(|(other, _)| *other != path);
        self.good.push((path, backup));
        Ok(())
    }

    /// Removes all but the newest `keep_count` good backups of the clusters that were just backed
    /// up. If one of them was emptied or restored, its earlier backups may be all that is left.
    fn prune(&mut self, keep_count: usize) -> Result<(), CliError> {
        self.scan()?;
        let Some(added) = self.good.last() else { return Ok(()) };
        let new = Vec::from_iter(added.1.files.iter().map(|(_, it)| &it.info));
        // A later backup is spared, or two rounds at the same time could remove each other's.
        let is_ours = |index: &usize| {
            let other = &self.good[*index];
            other.1.files.iter().all(|(_, it)| replace::objection(&it.info, &new).is_none())
                && order(other) <= order(added)
        };
        for index in Vec::from_iter((0..self.good.len()).rev().filter(is_ours).skip(keep_count)) {
            let (path, backup) = self.good.remove(index);
            // Two sets of the same second share the file of a cluster that has not changed.
            let kept_files = || self.good.iter().flat_map(|(_, kept)| &kept.files);
            let files = backup.files.iter().map(|(file, _)| file);
            let files = files.filter(|file| kept_files().all(|(kept, _)| kept != *file));
            [&path].into_iter().chain(files).try_for_each(|file| remove(file))?;
        }
        Ok(())
    }

    /// Takes note of what others have added to the directory, or removed from it.
    fn scan(&mut self) -> Result<(), CliError> {
        self.examined.retain(|path| path.exists());
        self.good.retain(|(path, it)| path.exists() && it.files.iter().all(|it| it.0.exists()));
        let mut found = Vec::new();
        for entry in fs::read_dir(self.dir).map_err(|it| CliError::file(self.dir, it))?.flatten() {
            let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
            if is_periodic_name(&name) && self.examined.insert(path.clone()) {
                match files::verify(&path) {
                    Ok(backup) => found.push((path, backup)),
                    Err(it) => CliError::other(format!("{}; it is left alone", it.message)).print(),
                }
            }
        }
        found.sort_by_key(order);
        self.good.splice(..0, found);
        Ok(())
    }
}

/// Sorts the oldest backup first. Revisions only rise, whatever the clocks do.
fn order((path, backup): &(PathBuf, Backup)) -> (Option<(u64, u64)>, PathBuf) {
    (backup.files.iter().map(|(_, it)| (it.info.revision, it.info.created)).max(), path.clone())
}

/// While no set can be taken, each cluster that answers still has one recent backup.
async fn save_partial(
    session: &Session,
    dir: &Path,
    sources: &Sources,
    source: &Source,
) -> Result<(), CliError> {
    sources.check_encryption(std::slice::from_ref(source)).await?;
    let downloads = files::download(session, vec![BegunBackup::alone(source).await?], dir).await?;
    let path = dir.join(dir_name(&source.cluster)).join("partial.backup");
    files::create_dir(files::dir_of(&path))?;
    replace::store(downloads, &path, |_| String::new())?;
    session.print_warning(format!("{}: saved without the other clusters", path.display()));
    Ok(())
}

fn dir_name(cluster: &str) -> String {
    format!("{}{cluster}", if matches!(cluster, "." | "..") { "%" } else { "" })
}

fn remove(path: &Path) -> Result<(), CliError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(CliError::write(path, error)),
        _ => Ok(()),
    }
}

/// Whether a name has the form `TIME-REVISION.backup` or `TIME-REVISION.set`.
fn is_periodic_name(name: &str) -> bool {
    let stem = name.strip_suffix(".backup").or(name.strip_suffix(".set"));
    stem.and_then(|stem| stem.split_once('-')).is_some_and(|(time, revision)| {
        time.len() == 10 && [time, revision].iter().all(|it| it.parse::<u64>().is_ok())
    })
}
