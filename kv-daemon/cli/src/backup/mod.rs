//! `kv backup`: writes backups and checks them. `source` chooses a node of each cluster, `moment`
//! begins their backups together, `files` stores and verifies them, and `periodic` repeats that.
//! `replace` says which older ones may go. `catalog` finds them again, by their `time`.
//! `encryption` keeps the data of an encrypted cluster out of files.

pub mod catalog;
mod encryption;
pub mod files;
mod moment;
mod periodic;
mod replace;
mod source;
pub mod time;

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use kv_service::backup::BackupInfo;
use serde_json::json;

use self::files::{Backup, Download};
use self::source::Sources;
use crate::args::{BackupArgs, BackupCommand, Format};
use crate::exit::{CliError, NO_SERVER};
use crate::hints;
use crate::output;
use crate::session::Session;
use crate::suggest;

/// How many times a backup begins, if nodes fail while they send it.
const ATTEMPTS_MAX: usize = 3;

/// The minimum for `--every`. A shorter interval is rejected as a likely mistake.
const INTERVAL_MIN: Duration = Duration::from_secs(1);

/// How many backups `--every` keeps without `--keep`.
const KEEP_DEFAULT: u16 = 24;

pub async fn run(session: &Session, args: BackupArgs) -> Result<(), CliError> {
    if let Some(BackupCommand::Verify { file }) = args.command {
        if file.is_dir() {
            let list = suggest::flag("--list", &file);
            return Err(CliError::file(
                &file,
                format!("this is a directory; for its files, see kv backup{list}"),
            ));
        }
        let backup = files::verify(&file)?;
        print_summary(session, &file, &backup)?;
        return backup.part_of.map_or(Ok(()), |name| {
            let why = format!(
                "this file is intact, but has only the keys of {name}, one of several clusters; verify the \
                 manifest of its set, or save all clusters with kv backup FILE"
            );
            Err(CliError::file(&file, why))
        });
    }
    if let Some(dir) = args.list {
        return catalog::list(session, &dir);
    }
    let destination =
        args.file.ok_or_else(|| CliError::usage("specify a file, or - for standard output"))?;
    hints::check_backup_path(&destination)?;
    if args.every.is_some_and(|every| every < INTERVAL_MIN) {
        return Err(CliError::usage(format!("--every must be at least {INTERVAL_MIN:?}")));
    }
    let metadata = fs::metadata(&destination).ok();
    let keep_count = args.keep.or(args.every.map(|_| KEEP_DEFAULT));
    if keep_count.is_some()
        && (destination.as_os_str() == "-" || metadata.as_ref().is_some_and(|it| !it.is_dir()))
    {
        return Err(CliError::usage("--keep and --every need a directory"));
    }
    if keep_count.is_none() && metadata.as_ref().is_some_and(|it| it.is_dir()) {
        return Err(CliError::usage("the path is a directory: specify a file, or add --keep N"));
    }
    // Resolve symlinks, so that the backup replaces the link's target and not the link itself.
    let path = fs::canonicalize(&destination).unwrap_or_else(|_| destination.clone());
    let sources = |is_stored: bool| Sources::new(is_stored && !args.plain);
    if let Some(keep_count) = keep_count {
        return periodic::run(session, sources(true), &path, args.every, keep_count.into()).await;
    }
    if destination.as_os_str() == "-" {
        output::make_stdout_private()?;
        return stream(session, sources(encryption::is_stdout_storage()?), output::stdout()).await;
    }
    // A device or a pipe is written directly, because renaming a temporary file would replace it.
    if let Some(metadata) = metadata.filter(|it| !it.is_file()) {
        let out = File::options().write(true).open(&destination);
        let out = out.map_err(|error| CliError::file(&destination, error))?;
        return stream(session, sources(encryption::is_storage(&metadata)), out).await;
    }
    path.file_name().ok_or_else(|| CliError::usage("specify a file"))?;
    files::prepare_dir(files::dir_of(&path))?;
    let downloads = download(session, &mut sources(true), files::dir_of(&path)).await?;
    let backup = replace::store(downloads, &path, |it| replace::part_name(&path, it))?;
    print_summary(session, &path, &backup)
}

/// Downloads a backup of every cluster into temporary files in `dir`.
async fn download(
    session: &Session,
    sources: &mut Sources,
    dir: &Path,
) -> Result<Vec<Download>, CliError> {
    for _ in 1..ATTEMPTS_MAX {
        match files::download(session, moment::begin(session, sources).await?, dir).await {
            Err(error) if error.code == NO_SERVER => {
                session.print_note(format!("{}; starting over", error.message));
                sources.prefer_other_nodes();
            }
            result => return result,
        }
    }
    files::download(session, moment::begin(session, sources).await?, dir).await
}

async fn stream(
    session: &Session,
    mut sources: Sources,
    mut out: impl Write,
) -> Result<(), CliError> {
    let mut begun = moment::begin(session, &mut sources).await?;
    let [backup] = &mut begun[..] else {
        let count = begun.len();
        return Err(CliError::usage(format!(
            "there are {count} clusters, and each needs its own backup: specify a regular file"
        )));
    };
    loop {
        match backup.next_chunk().await {
            Ok(Some(bytes)) => out.write_all(&bytes)?,
            Ok(None) => return Ok(out.flush()?),
            // A response that breaks off has no reason. A server that has found damage tells it next time.
            Err(error) => {
                let refusal = moment::begin(session, &mut Sources::default()).await.err();
                return Err(refusal.unwrap_or(error.into()));
            }
        }
    }
}

fn print_summary(session: &Session, path: &Path, backup: &Backup) -> Result<(), CliError> {
    for (path, verified) in &backup.files {
        let (info, digest) = (&verified.info, format!("{:016x}", verified.digest));
        let BackupInfo { revision, keys, bytes, .. } = info;
        match session.format {
            Format::Json => {
                output::print_json(&json!({ "file": path, "backup": info, "digest": digest }))?
            }
            Format::Plain | Format::Table => session.print_note(format!(
                "{}: revision {revision}, {keys} keys, {bytes} bytes, digest {digest}",
                path.display()
            )),
        }
    }
    let (path, count) = (path.display(), backup.files.len());
    if 1 < count {
        let set = format!("{path}: {count} files hold every slot once");
        match backup.pause_ms {
            Some(ms) => session.print_note(format!(
                "{set}; they show one moment, for which writes paused {ms} ms"
            )),
            None => session.print_warning(format!(
                "{set}; they are moments apart, because a cluster has a full disk"
            )),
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
