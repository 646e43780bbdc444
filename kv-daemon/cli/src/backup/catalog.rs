//! The backups in a directory: `kv backup --list`, and the choice of one by its time. Only the beginning
//! of each file is read.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use kv_service::backup::keys::read_backup_info;
use kv_service::backup::{BackupInfo, is_backup};
use serde_json::json;

use super::files::{self, Part};
use super::time;
use crate::args::Format;
use crate::exit::CliError;
use crate::output::{self, Table, count_with_noun, format_bytes};
use crate::session::Session;
use crate::suggest;

/// A backup that was compressed cannot be read, but must not be overlooked.
const PACKED_ENDINGS: [&str; 6] = [".gz", ".zst", ".xz", ".bz2", ".lz4", ".zip"];

/// A single backup, or a set.
struct Entry {
    path: PathBuf,
    time: Timestamp,
    parts: Result<Vec<(Part, BackupInfo)>, CliError>,
}

impl Entry {
    fn cluster_ids(&self) -> Vec<&str> {
        self.parts.iter().flatten().map(|it| it.1.cluster.as_str()).collect()
    }
}

pub fn list(session: &Session, dir: &Path) -> Result<(), CliError> {
    if session.format != Format::Json {
        time::local_zone().map_err(CliError::usage)?;
    }
    let mut table = Table::new(&["time", ">revision", ">size", "cluster", "file"]);
    let (mut documents, mut errors) = (Vec::new(), Vec::new());
    for entry in scan(dir)? {
        let cluster = entry.cluster_ids().join(",");
        let Entry { path, time, parts } = entry;
        let Ok(parts) = parts.map_err(|it| errors.push(it)) else { continue };
        let revisions = parts.iter().map(|(part, info)| match &part.cluster {
            Some(cluster) => format!("{cluster}={}", info.revision),
            None => info.revision.to_string(),
        });
        let (revision, file) = (Vec::from_iter(revisions).join(","), path.display().to_string());
        let bytes: u64 = parts.iter().map(|it| it.0.bytes()).sum();
        documents.push(
            json!({ "time": time.to_string(), "revision": revision, "bytes": bytes, "cluster": cluster, "file": file }),
        );
        let size = if session.format == Format::Table {
            format_bytes(bytes as f64)
        } else {
            bytes.to_string()
        };
        table.add_row([time::format(time), revision, size, cluster, file]);
    }
    output::print_data(session.format, &table, &documents)?;
    errors.iter().for_each(CliError::print);
    match errors.len() {
        0 => Ok(()),
        count => {
            Err(CliError::other(format!("{} cannot be read", count_with_noun(count, "backup"))))
        }
    }
}

/// This may be a damaged one: whether an older one will do is for the user to say.
pub fn newest_before(session: &Session, dir: &Path, limit: Timestamp) -> Result<PathBuf, CliError> {
    let entries = scan(dir)?;
    let newest = entries.iter().rfind(|it| it.time < limit);
    let ids = newest.map(Entry::cluster_ids).unwrap_or_default();
    let (own, foreign): (Vec<&Entry>, Vec<&Entry>) = entries
        .iter()
        .filter(|it| it.parts.is_ok())
        .partition(|it| it.cluster_ids().iter().any(|id| ids.contains(id)));
    if let (Some(first), Some(last)) = (own.first(), own.last())
        && !foreign.is_empty()
    {
        let (ids, list) = (ids.join(","), suggest::flag("--list", dir));
        // The backups of a restored store come after those of the old one.
        if let Some(other) = overlapping_cluster(&foreign, first.time, last.time) {
            return Err(CliError::file(
                dir,
                format!(
                    "the backups of two stores overlap in time (clusters {ids} and {other}), so give \
                     --backup a file, without --before; see kv backup{list}"
                ),
            ));
        }
        session.print_warning(format!(
            "the chosen backup is of cluster {ids}, but the directory also has those of another \
             store (a restored one has a new id); see kv backup{list}"
        ));
    }
    newest.map(|it| it.path.clone()).ok_or_else(|| {
        let [limit, oldest] = [limit, entries[0].time].map(time::format);
        CliError::file(
            dir,
            format!("no backup is from before {limit}; the oldest is from {oldest}"),
        )
    })
}

/// A cluster whose backups are neither all before `start` nor all after `end`. `entries` has the oldest first.
fn overlapping_cluster<'a>(
    entries: &[&'a Entry],
    start: Timestamp,
    end: Timestamp,
) -> Option<&'a str> {
    let mut first_times = BTreeMap::new();
    for &entry in entries {
        for id in entry.cluster_ids() {
            let first_time = *first_times.entry(id).or_insert(entry.time);
            if first_time <= end && start <= entry.time {
                return Some(id);
            }
        }
    }
    None
}

/// Which backups in `dir` no round removes, since they are of other clusters than the newest one.
pub fn describe_leftovers(dir: &Path) -> Option<String> {
    let entries = scan(dir).ok()?;
    let ids = entries.iter().rfind(|it| it.parts.is_ok())?.cluster_ids();
    let left = Vec::from_iter(
        entries.iter().filter(|it| it.cluster_ids().iter().any(|id| !ids.contains(id))),
    );
    let list = suggest::flag("--list", dir);
    let Some((first, last)) = left.first().zip(left.last()) else {
        return Some(format!(
            "--keep removes no backup from before a restore; see kv backup{list}"
        ));
    };
    Some(format!(
        "--keep does not remove {} of other clusters, as from before a restore ({} to {}): move those away; see kv \
         backup{list}",
        count_with_noun(left.len(), "backup"),
        first.path.display(),
        last.path.display()
    ))
}

/// The time of a backup is that of its last file.
pub fn time_of<'a>(infos: impl Iterator<Item = &'a BackupInfo>) -> Timestamp {
    let seconds = infos.map(|it| it.created).max().unwrap_or(0);
    Timestamp::from_second(seconds as i64).unwrap_or(Timestamp::MAX)
}

/// At least one backup, the oldest first.
fn scan(dir: &Path) -> Result<Vec<Entry>, CliError> {
    let (mut entries, mut in_sets) = (Vec::new(), BTreeSet::new());
    for file in fs::read_dir(dir).map_err(|it| CliError::file(dir, it))? {
        let file = file.map_err(|it| CliError::file(dir, it))?;
        let (path, name) = (file.path(), file.file_name().to_string_lossy().into_owned());
        let unpacked_name =
            PACKED_ENDINGS.iter().find_map(|it| name.strip_suffix(it)).unwrap_or(&name);
        let time_in_name = time_in_name(unpacked_name);
        let is_named = time_in_name.is_some() || unpacked_name.ends_with(".backup");
        if name.starts_with('.') || !path.is_file() || !(is_named || begins_like_backup(&path)) {
            continue;
        }
        let parts = files::parts(&path).and_then(|parts| {
            in_sets.extend(parts.iter().map(|it| it.path.clone()).filter(|it| *it != path));
            parts.into_iter().map(with_info).collect::<Result<Vec<_>, _>>()
        });
        let modified = || Timestamp::try_from(file.metadata().ok()?.modified().ok()?).ok();
        let time = match &parts {
            Ok(parts) => time_of(parts.iter().map(|it| &it.1)),
            Err(_) => time_in_name.or_else(modified).unwrap_or_default(),
        };
        entries.push(Entry { path, time, parts });
    }
    entries.retain(|it| !in_sets.contains(&it.path));
    entries.sort_by_cached_key(|entry| {
        let revisions = Vec::from_iter(entry.parts.iter().flatten().map(|it| it.1.revision));
        (entry.time, revisions, entry.path.clone())
    });
    if entries.is_empty() {
        return Err(CliError::file(dir, "this directory has no backups"));
    }
    Ok(entries)
}

fn with_info(part: Part) -> Result<(Part, BackupInfo), CliError> {
    let info = read_backup_info(part.open()?).map_err(|why| CliError::file(&part.path, why))?;
    Ok((part, info))
}

/// For the name of a regular backup.
fn time_in_name(name: &str) -> Option<Timestamp> {
    let (seconds, rest) = name.split_once('-').filter(|it| it.0.len() == 10)?;
    match Vec::from_iter(rest.split('.'))[..] {
        [_, "backup" | "set"] => Timestamp::from_second(seconds.parse().ok()?).ok(),
        _ => None,
    }
}

fn begins_like_backup(path: &Path) -> bool {
    let mut head = Vec::new();
    File::open(path).and_then(|file| file.take(64).read_to_end(&mut head)).is_ok()
        && is_backup(&head)
}
