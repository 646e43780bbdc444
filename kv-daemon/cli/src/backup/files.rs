//! A backup on disk: one file, or for several clusters a file for each and a manifest that lists
//! them. Files get their names only when all are complete, and only their owner can read them.

use std::cell::Cell;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, BufRead, BufReader, Read, Write as _};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use carp::ownership::OWNERSHIP_BYTES_MAX;
use futures_util::future::try_join_all;
use indicatif::ProgressBar;
use kv_api::text;
use kv_service::backup::set::check_slots;
use kv_service::backup::{self, VerifiedBackup, read_ownership};
use serde::{Deserialize, Serialize};
use tempfile::{NamedTempFile, TempDir};

use super::moment::BegunBackup;
use crate::exit::CliError;
use crate::interrupt;
use crate::session::Session;

/// How the name of an unfinished file begins.
const UNFINISHED_PREFIX: &str = ".kv-backup-";
/// Where a lock cannot tell, an unfinished file that has not grown for this long is abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

const MANIFEST_FORMAT: u32 = 1;

/// A verified backup.
pub struct Backup {
    pub files: Vec<(PathBuf, VerifiedBackup)>,
    pub pause_ms: Option<u64>,
    /// Set if it is only the file of this one of several clusters.
    pub part_of: Option<String>,
}

/// The verified backup of one cluster, in a file that is removed on drop.
pub struct Download {
    pub cluster: String,
    pub verified: VerifiedBackup,
    pause_ms: Option<u64>,
    file: NamedTempFile,
}

/// The file of one cluster, which may be missing or damaged.
pub struct Part {
    /// Only a manifest has the name.
    pub cluster: Option<String>,
    pub path: PathBuf,
}

#[derive(Serialize, Deserialize)]
struct Manifest {
    kv_backup_set: u32,
    /// `None` if the files do not show the same moment.
    pause_ms: Option<u64>,
    files: Vec<ListedFile>,
}

#[derive(Serialize, Deserialize)]
struct ListedFile {
    cluster: String,
    /// Relative to the manifest's directory.
    file: PathBuf,
    digest: String,
}

/// Makes room in `dir`, and checks that it takes data. This comes before a node is asked, because the
/// node counts a backup that it has sent, whatever becomes of it here.
pub fn prepare_dir(dir: &Path) -> Result<(), CliError> {
    remove_abandoned(dir);
    let written = tempfile::tempfile_in(dir).and_then(|mut file| file.write_all(&[0]));
    written.map_err(|error| CliError::write(dir, error))
}

/// Downloads all backups at once, because a node gives up on a client that does not read.
pub async fn download(
    session: &Session,
    begun: Vec<BegunBackup>,
    dir: &Path,
) -> Result<Vec<Download>, CliError> {
    let total_bytes = Cell::new(0);
    let receive = async |mut backup: BegunBackup| {
        let mut file = create_unfinished(dir)?;
        while let Some(bytes) = backup.next_chunk().await? {
            file.write_all(&bytes).map_err(|error| CliError::write(dir, error))?;
            total_bytes.set(total_bytes.get() + bytes.len() as u64);
            session.show_progress(&format!("{} MiB", total_bytes.get() >> 20));
        }
        Ok::<_, CliError>((backup, file))
    };
    let received = try_join_all(begun.into_iter().map(receive)).await;
    session.show_progress("");
    let check = |(backup, file): (BegunBackup, NamedTempFile)| {
        file.as_file().sync_all().map_err(|error| CliError::write(dir, error))?;
        let pause_ms = backup.pause.map(|pause| pause.as_millis() as u64 + 1);
        Ok(Download {
            cluster: backup.cluster,
            verified: verify_file(file.path())?,
            pause_ms,
            file,
        })
    };
    received?.into_iter().map(check).collect()
}

/// Stores a single backup at `path`. For several, `path` gets the manifest, and `name_of` says
/// where below its directory each file goes.
pub fn store(
    mut downloads: Vec<Download>,
    path: &Path,
    name_of: impl Fn(&Download) -> String,
) -> Result<Backup, CliError> {
    let (pause_ms, _postponed) = (downloads[0].pause_ms, interrupt::postpone());
    if downloads.len() == 1 {
        let Download { file, verified, .. } = downloads.remove(0);
        rename_durably(file, path)?;
        return Ok(Backup { files: vec![(path.to_owned(), verified)], pause_ms, part_of: None });
    }
    let list = |it: &Download| ListedFile {
        cluster: it.cluster.clone(),
        file: name_of(it).into(),
        digest: format!("{:016x}", it.verified.digest),
    };
    let files = downloads.iter().map(list).collect();
    let manifest = Manifest { kv_backup_set: MANIFEST_FORMAT, pause_ms, files };
    // A full disk must show before the first file of an older set is replaced.
    let mut manifest_file = create_unfinished(dir_of(path))?;
    let text = serde_json::to_string_pretty(&manifest).map_err(|it| CliError::file(path, it))?;
    let written =
        writeln!(manifest_file, "{text}").and_then(|()| manifest_file.as_file().sync_all());
    written.map_err(|error| CliError::write(path, error))?;
    let previous = keep_previous_set(path, &manifest);
    let mut files = Vec::new();
    for (download, listed) in downloads.into_iter().zip(manifest.files) {
        let path = path.with_file_name(listed.file);
        create_dir(dir_of(&path))?;
        rename_durably(download.file, &path)?;
        files.push((path, download.verified));
    }
    rename_durably(manifest_file, path)?;
    let _ = previous.map(fs::remove_dir_all);
    Ok(Backup { files, pause_ms, part_of: None })
}

/// Several files cannot be replaced in one step. So the set at `path`, if there is one, gets second
/// names in a new directory, which stays if the replacement is interrupted.
fn keep_previous_set(path: &Path, next: &Manifest) -> Option<PathBuf> {
    let name = Path::new(path.file_name().filter(|_| path.exists())?);
    let prefix = format!("previous-{}-", name.display());
    let dir = TempDir::with_prefix_in(prefix, dir_of(path)).ok()?.keep();
    for name in next.files.iter().map(|it| it.file.as_path()).chain([name]) {
        // The cluster may be new, and some file systems have no hard links.
        let _ = fs::hard_link(path.with_file_name(name), dir.join(name));
    }
    let _ = File::open(&dir).and_then(|dir| dir.sync_all());
    Some(dir)
}

/// Checks a single backup, or a manifest and all its files.
pub fn verify(path: &Path) -> Result<Backup, CliError> {
    verify_with_progress(path, &ProgressBar::hidden())
}

pub fn verify_with_progress(path: &Path, bar: &ProgressBar) -> Result<Backup, CliError> {
    let error = |why: String| CliError::file(path, why);
    let mut file = open(path)?;
    let Some(manifest) = Manifest::read(&mut file).map_err(error)? else {
        // A pipe can be read only once.
        let mut head = Vec::new();
        let head_bytes_max = 2 * OWNERSHIP_BYTES_MAX as u64;
        file.by_ref()
            .take(head_bytes_max)
            .read_to_end(&mut head)
            .map_err(|it| error(it.to_string()))?;
        let verified = backup::verify(bar.wrap_read(head.chain(file)));
        let verified = verified.map_err(|why| error(why.to_string()))?;
        let ownership = read_ownership(&head[..]).map_err(|why| error(why.to_string()))?;
        let part_of =
            ownership.filter(|it| it.has_other_clusters()).map(|it| it.cluster().to_string());
        return Ok(Backup { files: vec![(path.to_owned(), verified)], pause_ms: None, part_of });
    };
    let (mut files, mut ownerships) = (Vec::new(), Vec::new());
    for listed in &manifest.files {
        let part = listed.beside(path);
        let verified = backup::verify(bar.wrap_read(part.open()?));
        let verified = verified.map_err(|why| CliError::file(&part.path, why))?;
        if format!("{:016x}", verified.digest) != listed.digest {
            return Err(error(format!("{} belongs to another backup", part.path.display())));
        }
        ownerships
            .push(read_ownership(part.open()?).map_err(|why| CliError::file(&part.path, why))?);
        files.push((part.path, verified));
    }
    check_slots(&ownerships).map_err(|why| error(format!("the set is not whole: {why}")))?;
    Ok(Backup { files, pause_ms: manifest.pause_ms, part_of: None })
}

/// The files that a manifest lists, or the single backup itself.
pub fn parts(path: &Path) -> Result<Vec<Part>, CliError> {
    Ok(match Manifest::read(&mut open(path)?).map_err(|why| CliError::file(path, why))? {
        Some(manifest) => manifest.files.iter().map(|it| it.beside(path)).collect(),
        None => vec![Part { cluster: None, path: path.to_owned() }],
    })
}

impl Manifest {
    /// `None` for another kind of file, of which nothing is consumed.
    fn read(file: &mut impl BufRead) -> Result<Option<Manifest>, String> {
        if !file.fill_buf().is_ok_and(begins_like_json) {
            return Ok(None);
        }
        if file.fill_buf().is_ok_and(|it| it.starts_with(br#"{"kv_export""#)) {
            return Err("this is an export, not a backup; kv import reads it".to_owned());
        }
        let json = text::json::read(file, &text::bounded::MANIFEST);
        let manifest: Manifest = json
            .and_then(|json| Ok(serde_json::from_str(&json)?))
            .map_err(|why| format!("this is not a kv backup, or it is a manifest that is damaged or cut short: {why}"))?;
        if manifest.kv_backup_set != MANIFEST_FORMAT {
            return Err("a newer program wrote this manifest: use that one".to_owned());
        }
        for ListedFile { file, .. } in &manifest.files {
            if !file.components().all(|it| matches!(it, Component::Normal(_))) {
                return Err(format!("{} is not below this file's directory", file.display()));
            }
        }
        Ok(Some(manifest))
    }
}

impl ListedFile {
    fn beside(&self, manifest: &Path) -> Part {
        Part { cluster: Some(self.cluster.clone()), path: manifest.with_file_name(&self.file) }
    }
}

impl Part {
    pub fn open(&self) -> Result<BufReader<File>, CliError> {
        match (&self.cluster, self.path.try_exists()) {
            (Some(name), Ok(false)) => {
                Err(CliError::file(&self.path, format!("the set lacks the file of cluster {name}")))
            }
            _ => open(&self.path),
        }
    }

    pub fn bytes(&self) -> u64 {
        self.path.metadata().map_or(0, |it| it.len())
    }
}

pub fn create_dir(dir: &Path) -> Result<(), CliError> {
    let result = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    result.map_err(|error| CliError::write(dir, error))
}

pub fn dir_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn begins_like_json(start: &[u8]) -> bool {
    // The end of `start` may be in the middle of a character.
    let (start, ..) = encoding_rs::UTF_8.decode(start);
    matches!(start.as_bytes().trim_ascii_start(), [b'{' | b'/' | b'#' | b'`', ..])
}

fn verify_file(path: &Path) -> Result<VerifiedBackup, CliError> {
    backup::verify(open(path)?).map_err(|error| CliError::file(path, error))
}

fn open(path: &Path) -> Result<BufReader<File>, CliError> {
    File::open(path).map(BufReader::new).map_err(|error| CliError::file(path, error))
}

fn create_unfinished(dir: &Path) -> Result<NamedTempFile, CliError> {
    let _postponed = interrupt::postpone();
    let file = NamedTempFile::with_prefix_in(UNFINISHED_PREFIX, dir);
    let file = file.map_err(|it| CliError::write(dir, it))?;
    interrupt::remove_if_interrupted(file.path());
    // Some file systems have no locks.
    let _ = file.as_file().lock();
    Ok(file)
}

/// Removes the unfinished files of processes that were killed. A writer locks its file before the first byte.
fn remove_abandoned(dir: &Path) {
    let is_abandoned = |path: &Path| {
        // NFS locks only a file that is open for writing.
        let file = File::options().write(true).open(path).ok()?;
        let metadata = file.metadata().ok()?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => Some(false),
            Ok(()) if 0 < metadata.len() => Some(true),
            _ => Some(ABANDONED_AFTER < metadata.modified().ok()?.elapsed().ok()?),
        }
    };
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let is_unfinished = entry.file_name().to_string_lossy().starts_with(UNFINISHED_PREFIX)
            && entry.file_type().is_ok_and(|it| it.is_file());
        if is_unfinished && is_abandoned(&entry.path()) == Some(true) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Renames a file and syncs its directory, so that the new name survives a power loss.
fn rename_durably(file: NamedTempFile, to: &Path) -> Result<(), CliError> {
    let renamed = file.persist(to).map_err(io::Error::from);
    renamed.and_then(|_| File::open(dir_of(to))?.sync_all()).map_err(|it| CliError::write(to, it))
}
