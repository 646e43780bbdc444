//! `kv export --backup`: verifies a backup, and then reads it again up to the last key of the prefix.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use base64::write::EncoderWriter;
use bytes::Bytes;
use indicatif::{ProgressBar, ProgressBarIter};
use jiff::Timestamp;
use kv_service::backup::BackupInfo;
use kv_service::backup::keys::{BackupKey, BackupKeys};

use super::marks::Mark;
use crate::backup::files::{self, Part};
use crate::backup::{catalog, time};
use crate::exit::CliError;
use crate::hints::NO_WILDCARD;
use crate::output::{Stdout, count_with_noun, escaped};
use crate::session::Session;
use crate::terminal;
use crate::transfer::progress_bar;
use crate::user_keys::KeyCounts;

/// A longer value is printed in base64 while it is read, since only its end would show that it is text.
const BUFFERED_BYTES_MAX: usize = 16 << 20;

pub fn export(
    session: &Session,
    prefix: &Bytes,
    path: &Path,
    before: Option<Timestamp>,
) -> Result<(), CliError> {
    let path = &choose(session, path, before)?;
    let size: u64 = files::parts(path)?.iter().map(Part::bytes).sum();
    let backup = files::verify_with_progress(path, &progress_bar(session, size))?;
    let bar =
        if *terminal::IS_STDOUT { ProgressBar::hidden() } else { progress_bar(session, size) };
    let sources = backup.files.iter().map(|(path, it)| Source::open(path, &it.info, prefix, &bar));
    let sources = sources.collect::<Result<Vec<_>, _>>()?;
    let partial = backup.part_of.is_some();

    let mut out = BufWriter::with_capacity(256 << 10, Stdout::default());
    Mark::Begin { prefix: escaped(prefix), partial }.write(&mut out)?;
    let counts = print_keys(sources, &mut out)?;
    let lines = counts.user_keys + counts.expiring;
    Mark::End { lines }.write(&mut out)?;
    out.flush()?;
    bar.finish_and_clear();

    if !out.get_ref().is_closed {
        let time = time::format(catalog::time_of(backup.files.iter().map(|it| &it.1.info)));
        let keys = count_with_noun(counts.user_keys, "key");
        counts.report(session, format!("exported {keys} as of {time}"));
    }
    if lines == 0 && prefix.contains(&b'*') {
        session.print_note(NO_WILDCARD);
    } else if lines == 0 && !prefix.is_empty() {
        session.print_warning(format!(
            "this backup has no key under `{}`; if they were deleted before it, choose an earlier one",
            escaped(prefix)
        ));
    }
    if partial {
        session.print_warning(
            "this file has the keys of only one cluster; for all, give the manifest of its set",
        );
    }
    Ok(())
}

fn choose(session: &Session, path: &Path, before: Option<Timestamp>) -> Result<PathBuf, CliError> {
    let not_a_file = || {
        CliError::usage("--backup cannot read a pipe, because it verifies first: save it as a file")
    };
    if path.as_os_str() == "-" {
        return Err(not_a_file());
    }
    let metadata = path.metadata().map_err(|it| CliError::file(path, it))?;
    match (metadata.is_dir(), before) {
        (true, Some(limit)) => {
            let (chosen, limit) =
                (catalog::newest_before(session, path, limit)?, time::format(limit));
            session.print_note(format!("the newest backup before {limit} is {}", chosen.display()));
            Ok(chosen)
        }
        (true, None) => Err(CliError::usage(
            "a directory needs a time, such as --before '2027-01-01 14:05', --before 26h or --before now",
        )),
        (false, Some(_)) => {
            Err(CliError::usage("--before needs a directory of backups, not a file"))
        }
        (false, None) if metadata.is_file() => Ok(path.to_owned()),
        (false, None) => Err(not_a_file()),
    }
}

/// Merges the keys of all files, in order.
fn print_keys(
    mut sources: Vec<Source<'_>>,
    out: &mut BufWriter<Stdout>,
) -> Result<KeyCounts, CliError> {
    let mut counts = KeyCounts::default();
    while !out.get_ref().is_closed {
        let heads = sources
            .iter()
            .enumerate()
            .filter_map(|(index, it)| Some((&it.next.as_ref()?.key, index)));
        let Some((_, index)) = heads.min() else { break };
        sources[index].print_next(&mut counts, out)?;
        sources[index].advance()?;
    }
    Ok(counts)
}

/// The file of one cluster.
struct Source<'a> {
    path: &'a Path,
    keys: BackupKeys<ProgressBarIter<File>>,
    next: Option<BackupKey>,
}

impl<'a> Source<'a> {
    fn open(
        path: &'a Path,
        verified: &BackupInfo,
        prefix: &Bytes,
        bar: &ProgressBar,
    ) -> Result<Source<'a>, CliError> {
        let file = bar.wrap_read(File::open(path).map_err(|it| CliError::file(path, it))?);
        let keys = BackupKeys::open(file, prefix.clone()).map_err(|it| CliError::file(path, it))?;
        if keys.info != *verified {
            return Err(CliError::file(path, "the file was replaced while it was read"));
        }
        let mut source = Source { path, keys, next: None };
        source.advance()?;
        Ok(source)
    }

    fn advance(&mut self) -> Result<(), CliError> {
        self.next = self.keys.next_key().map_err(|it| CliError::file(self.path, it))?;
        Ok(())
    }

    /// The line has the fields of a key in an export from a server.
    fn print_next(&mut self, counts: &mut KeyCounts, out: &mut impl Write) -> Result<(), CliError> {
        let Some(BackupKey { key, mut record, value_bytes, expires }) = self.next.take() else {
            return Ok(());
        };
        if expires {
            counts.expiring += 1;
            return Ok(Mark::LeftOut { name: escaped(&key) }.write(out)?);
        }
        let is_buffered = value_bytes <= BUFFERED_BYTES_MAX;
        if is_buffered {
            let mut value = Vec::with_capacity(value_bytes);
            self.copy_value(&mut value)?;
            record.value = value.into();
        }
        if !counts.admit(&key, &record, false) {
            return Ok(());
        }
        write!(out, r#"{{"create_revision":{},"#, record.create_revision)?;
        write_field(out, "key", &key)?;
        write!(out, r#","revision":{},"#, record.mod_revision)?;
        if is_buffered {
            write_field(out, "value", &record.value)?;
        } else {
            out.write_all(b"\"value_b64\":\"")?;
            let mut encoder = EncoderWriter::new(&mut *out, &STANDARD);
            self.copy_value(&mut encoder)?;
            encoder.finish()?.write_all(b"\"")?;
        }
        Ok(writeln!(out, r#","version":{}}}"#, record.version)?)
    }

    fn copy_value(&mut self, out: &mut impl Write) -> Result<(), CliError> {
        let path = self.path;
        while let Some(chunk) = self.keys.next_chunk().map_err(|it| CliError::file(path, it))? {
            out.write_all(chunk)?;
        }
        Ok(())
    }
}

fn write_field(out: &mut impl Write, name: &str, bytes: &[u8]) -> io::Result<()> {
    let Ok(text) = str::from_utf8(bytes) else {
        return write!(out, r#""{name}_b64":"{}""#, STANDARD.encode(bytes));
    };
    write!(out, r#""{name}":"#)?;
    Ok(serde_json::to_writer(out, text)?)
}
