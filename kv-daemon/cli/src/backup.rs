//! `kv backup`: writes backups and checks them.

use std::fs::{self, File};
use std::io::{BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kv_client::Client;
use kv_service::backup::{BackupInfo, VerifiedBackup, verify};
use serde_json::json;

use crate::args::{BackupArgs, BackupCommand, Format};
use crate::cluster::{Cluster, discover_clusters};
use crate::exit::CliError;
use crate::output;
use crate::session::Session;

/// The minimum for `--every`. A shorter interval is rejected as a likely mistake.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

pub async fn run(session: &Session, args: BackupArgs) -> Result<(), CliError> {
    if let Some(BackupCommand::Verify { file }) = args.command {
        return print_summary(session, &file, &verify_file(&file)?);
    }
    let destination =
        args.file.ok_or_else(|| CliError::usage("specify a file, or - for standard output"))?;
    if args.every.is_some_and(|every| every < INTERVAL_MIN) {
        return Err(CliError::usage(format!("--every must be at least {INTERVAL_MIN:?}")));
    }
    let metadata = fs::metadata(&destination).ok();
    if args.every.is_some()
        && (destination.as_os_str() == "-" || metadata.as_ref().is_some_and(|it| !it.is_dir()))
    {
        return Err(CliError::usage("--every needs a directory"));
    }
    if args.every.is_none() && metadata.as_ref().is_some_and(|it| it.is_dir()) {
        return Err(CliError::usage("the path is a directory: specify a file, or add --every"));
    }
    if let Some(interval) = args.every {
        return back_up_repeatedly(session, &destination, interval, args.keep.into()).await;
    }
    let clusters = discover_clusters(session).await?;
    // A device or a pipe is written directly, because renaming a temporary file would replace it.
    let is_device_or_pipe = metadata.is_some_and(|it| !it.is_file() && !it.is_dir());
    if 1 < clusters.len() && (is_device_or_pipe || destination.as_os_str() == "-") {
        let count = clusters.len();
        return Err(CliError::usage(format!(
            "there are {count} clusters, and each needs its own backup: specify a regular file"
        )));
    }
    if destination.as_os_str() == "-" {
        let mut backup = session.client.backup().await?;
        let mut out = output::stdout();
        while let Some(bytes) = backup.next_chunk().await? {
            out.write_all(&bytes)?;
        }
        return Ok(out.flush()?);
    }
    if is_device_or_pipe {
        let file_error = |error| CliError::file(&destination, error);
        let mut out = File::options().write(true).open(&destination).map_err(file_error)?;
        let mut backup = session.client.backup().await?;
        while let Some(bytes) = backup.next_chunk().await? {
            out.write_all(&bytes).map_err(file_error)?;
        }
        return Ok(());
    }
    // Resolve symlinks, so that the backup replaces the link's target and not the link itself.
    let destination = fs::canonicalize(&destination).unwrap_or(destination);
    for cluster in &clusters {
        let mut path = destination.clone();
        if let Some(name) = cluster.name.as_ref().filter(|_| 1 < clusters.len()) {
            path.as_mut_os_string().push(format!(".{name}"));
        }
        print_summary(session, &path, &write_backup(session, cluster, &path).await?)?;
    }
    Ok(())
}

/// `kv backup --every`. Keeps going after an error, because the next backup may succeed.
async fn back_up_repeatedly(
    session: &Session,
    destination: &Path,
    interval: Duration,
    keep_count: usize,
) -> Result<(), CliError> {
    let destination = fs::canonicalize(destination).unwrap_or_else(|_| destination.to_owned());
    loop {
        let started_at = tokio::time::Instant::now();
        // Clusters may have been added since the last round.
        let clusters = discover_clusters(session).await.inspect_err(CliError::print);
        let clusters = clusters.unwrap_or_default();
        for cluster in &clusters {
            let name = cluster.name.as_ref().filter(|_| 1 < clusters.len());
            let dir = name.map_or_else(|| destination.clone(), |name| destination.join(name));
            if let Err(error) = write_and_prune(session, cluster, &dir, keep_count).await {
                error.print();
            }
        }
        tokio::time::sleep_until(started_at + interval).await;
    }
}

/// Adds a backup to a directory, and removes all but the newest `keep_count` backups.
async fn write_and_prune(
    session: &Session,
    cluster: &Cluster,
    dir: &Path,
    keep_count: usize,
) -> Result<(), CliError> {
    fs::create_dir_all(dir).map_err(|error| CliError::file(dir, error))?;
    // The name includes the process id, because another process may use the same directory.
    let temporary_path = dir.join(format!("new-{}", std::process::id()));
    let backup = write_backup(session, cluster, &temporary_path).await?;
    // The timestamp is zero-padded, so that sorting by name sorts by time.
    let path = dir.join(format!("{:010}-{}.backup", backup.info.created, backup.info.revision));
    rename_durably(&temporary_path, &path).map_err(|error| CliError::file(&path, error))?;
    print_summary(session, &path, &backup)?;
    remove_old_backups(dir, keep_count)
}

/// Writes a backup to a temporary file, verifies it, and then renames it to `path`.
async fn write_backup(
    session: &Session,
    cluster: &Cluster,
    path: &Path,
) -> Result<VerifiedBackup, CliError> {
    let mut name = path.file_name().ok_or_else(|| CliError::usage("specify a file"))?.to_owned();
    name.push(format!(".{}.part", std::process::id()));
    let temporary_path = path.with_file_name(name);
    let mut settings = session.client.settings().clone();
    settings.servers.clone_from(&cluster.servers);
    settings.use_shard_map = false;
    let client = Client::new(settings);
    let file_error = |error| CliError::file(&temporary_path, error);
    let mut file = File::create(&temporary_path).map_err(file_error)?;
    let download = async {
        let mut backup = client.backup().await?;
        let mut bytes_written = 0;
        while let Some(bytes) = backup.next_chunk().await? {
            file.write_all(&bytes).map_err(file_error)?;
            bytes_written += bytes.len() as u64;
            session.show_progress(&format!("{} MiB", bytes_written >> 20));
        }
        session.show_progress("");
        file.sync_all().map_err(file_error)?;
        let verified = verify_file(&temporary_path)?;
        rename_durably(&temporary_path, path).map_err(file_error)?;
        Ok(verified)
    };
    let result: Result<VerifiedBackup, CliError> = download.await;
    if result.is_err() {
        let _ = fs::remove_file(&temporary_path);
    }
    result
}

/// Renames a file and syncs its directory, so that the new name survives a power loss.
fn rename_durably(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::rename(from, to)?;
    let dir = to.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}

fn verify_file(path: &Path) -> Result<VerifiedBackup, CliError> {
    let file = File::open(path).map_err(|error| CliError::file(path, error))?;
    verify(BufReader::new(file)).map_err(|error| CliError::file(path, error))
}

/// Removes all periodic backups in `dir` except the newest `keep_count`.
fn remove_old_backups(dir: &Path, keep_count: usize) -> Result<(), CliError> {
    let entries = fs::read_dir(dir).map_err(|error| CliError::file(dir, error))?;
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let mut backups: Vec<PathBuf> = paths.filter(|path| is_periodic_backup(path)).collect();
    backups.sort();
    let excess_count = backups.len().saturating_sub(keep_count);
    for path in &backups[..excess_count] {
        fs::remove_file(path).map_err(|error| CliError::file(path, error))?;
    }
    Ok(())
}

/// Whether the file is named `TIME-REVISION.backup`, like those that [`write_and_prune`] creates.
/// `remove_old_backups` leaves all other files alone.
fn is_periodic_backup(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str());
    let numbers = name.and_then(|name| name.strip_suffix(".backup")?.split_once('-'));
    numbers.is_some_and(|(time, revision)| {
        time.len() == 10 && [time, revision].iter().all(|it| it.parse::<u64>().is_ok())
    })
}

fn print_summary(session: &Session, path: &Path, backup: &VerifiedBackup) -> Result<(), CliError> {
    let (info, digest) = (&backup.info, format!("{:016x}", backup.digest));
    match session.format {
        Format::Json => {
            output::print_json(&json!({ "file": path, "backup": info, "digest": digest }))?
        }
        Format::Plain | Format::Table => {
            let BackupInfo { revision, keys, bytes, .. } = info;
            let path = path.display();
            session.print_note(format!(
                "{path}: revision {revision}, {keys} keys, {bytes} bytes, digest {digest}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Args, Command};
    use crate::exit::USAGE;

    #[test]
    fn repeated_backups_need_a_directory() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        for file in ["-", "/dev/null", "Cargo.toml"] {
            let args = Args::parse_from(["kv", "backup", file, "--every", "1h"]);
            let session = Session::new(&args.global, 1).unwrap();
            let Command::Backup(args) = args.command else { unreachable!("parsed `kv backup`") };
            let error = runtime.block_on(run(&session, args)).unwrap_err();
            assert_eq!(error.code, USAGE, "{file}: {error:?}");
        }
    }
}
