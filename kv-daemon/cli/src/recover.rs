//! `kv recover`: creates a new cluster from the surviving data directories, after a majority of the
//! nodes is permanently lost. This file runs the steps in order and prints the messages. The server
//! implements the steps ([`StoppedCluster`]), because only the server knows the file formats.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;

use serde::Serialize;
use serde_json::json;

use crate::args::RecoverArgs;
use crate::backup::files::dir_of;
use crate::exit::CliError;
use crate::interrupt;
use crate::output::{self, Table};
use crate::session::Session;

/// Locks and reads the data directories of stopped nodes of one cluster, without changing them. The
/// second argument is the key file, if the directories are encrypted. The error is a message for
/// the user.
pub type ReadStoppedCluster =
    fn(&[PathBuf], Option<&Path>) -> Result<Box<dyn StoppedCluster>, String>;

/// The surviving data directories of a cluster, locked as long as this value exists. Errors are
/// messages for the user.
pub trait StoppedCluster {
    /// A summary of each directory, in command line order.
    fn directories(&self) -> &[DirectorySummary];

    /// The directory with the newest log.
    fn newest_directory(&self) -> &DirectorySummary;

    /// The damage in the directories, and what is lost because of it.
    fn findings(&self) -> &[String] {
        &[]
    }

    /// Says whether distrusted directories may supply what the others lack. Fails if they may not, and
    /// there are no others.
    fn allow_distrusted(&mut self, _is_allowed: bool) -> Result<(), String> {
        Ok(())
    }

    /// Contacts the address of each member, and fails if any member might still be running. The
    /// addresses in `ignored_addresses` are skipped.
    fn check_all_members_stopped<'a>(
        &'a self,
        ignored_addresses: &'a [String],
    ) -> Pin<Box<dyn Future<Output = Result<(), String>> + 'a>>;

    /// Creates the data directory `new_dir` for the first node of a new cluster, with all data of
    /// the directory that has the newest log. Its revisions rise by `bump`, or else follow the clock.
    fn create_cluster(&self, new_dir: &Path, bump: Option<u64>) -> Result<StartCommands, String>;
}

/// A summary of a data directory.
#[derive(Clone, Debug, Serialize)]
pub struct DirectorySummary {
    /// The path, as given on the command line.
    pub path: PathBuf,
    /// The name of the node that used the directory.
    pub node: String,
    /// The id of that node.
    pub node_id: String,
    /// The id of the node's cluster.
    pub cluster: String,
    /// The last entry of the log: `index@term`.
    pub last_entry: String,
    /// The last entry that the newest snapshot covers.
    pub snapshot: Option<String>,
    /// The number of keys in the directory.
    pub keys: u64,
    /// Name and address of each member of the cluster.
    pub members: Vec<String>,
}

/// The commands that start the nodes of the new cluster.
#[derive(Clone, Debug, Serialize)]
pub struct StartCommands {
    /// The command for the node with the new directory.
    pub first: String,
    /// One command for each other member of the old cluster. These members start with empty
    /// directories.
    pub others: Vec<String>,
}

/// `kv recover`.
pub(crate) async fn run(
    session: &Session,
    args: RecoverArgs,
    read_stopped_cluster: ReadStoppedCluster,
) -> Result<(), CliError> {
    let mut cluster = read_stopped_cluster(&args.dirs, args.key.path()).map_err(CliError::other)?;
    cluster.allow_distrusted(args.use_distrusted).map_err(CliError::other)?;
    print_directories(session, &*cluster)?;
    let newest = cluster.newest_directory();
    session.print_note(explain_choice(cluster.directories(), newest));
    cluster.findings().iter().for_each(|finding| session.print_note(finding));
    cluster.check_all_members_stopped(&args.ignore).await.map_err(CliError::other)?;

    let new_dir = match args.to {
        Some(to) => to,
        None => sibling(&newest.path, ".recovered")?,
    };
    let (source_dir, mut target_dir) = (newest.path.display(), new_dir.display());
    if !args.yes {
        session.print_note(format!(
            "\nNothing was changed. With --yes, this command copies all {} keys of {source_dir} to the new \
             directory {target_dir}, as the first node of a new cluster.\n\
             - Writes that only the lost nodes had are lost, even acknowledged ones.\n\
             - A write that was answered with `not_applied` may still take effect.\n\
             - No member of the old cluster answers now. If one of them is only cut off, do not \
             continue: its clients would keep using the old cluster.",
            newest.keys
        ));
        return Ok(());
    }
    let mut commands =
        cluster.create_cluster(&new_dir, args.restore_revision_bump).map_err(CliError::other)?;
    if args.in_place {
        let old_dir = sibling(&newest.path, &format!(".old-{}", newest.cluster))?;
        replace(&newest.path, &old_dir, &new_dir)?;
        session.print_note(format!("\nThe old directory is now {}.", old_dir.display()));
        let place = source_dir.to_string();
        commands.first = commands.first.replacen(&target_dir.to_string(), &place, 1);
        target_dir = source_dir;
    }
    session.print_note(format!(
        "\n{target_dir} is ready. Start it with this node's usual flags, except --peers:\n    {}",
        commands.first
    ));
    if !commands.others.is_empty() {
        session.print_note(format!(
            "Then add nodes with empty data directories (move old ones away):\n    {}",
            commands.others.join("\n    ")
        ));
    }
    session.print_note("Never start a node on a directory of the old cluster again.");
    Ok(())
}

fn print_directories(session: &Session, cluster: &dyn StoppedCluster) -> Result<(), CliError> {
    let headings =
        ["directory", "node", "node id", "cluster", ">last entry", ">snapshot", ">keys", "members"];
    let mut table = Table::new(&headings);
    for directory in cluster.directories() {
        table.add_row([
            directory.path.display().to_string(),
            directory.node.clone(),
            directory.node_id.clone(),
            directory.cluster.clone(),
            directory.last_entry.clone(),
            directory.snapshot.clone().unwrap_or_else(|| "-".to_owned()),
            directory.keys.to_string(),
            directory.members.join(", "),
        ]);
    }
    let (directories, best) = (cluster.directories(), &cluster.newest_directory().path);
    let document =
        json!({ "directories": directories, "best": best, "findings": cluster.findings() });
    output::print_data(session.format, &table, &document)?;
    Ok(())
}

/// Explains to the user why the data of the new cluster comes from the chosen directory.
fn explain_choice(directories: &[DirectorySummary], newest: &DirectorySummary) -> String {
    let (path, last_entry) = (newest.path.display(), &newest.last_entry);
    let others = directories.iter().filter(|other| other.path != newest.path);
    let others: Vec<String> =
        others.map(|other| format!("{} at {}", other.path.display(), other.last_entry)).collect();
    match others.is_empty() {
        true => format!("{path} is the only directory; its log ends at {last_entry} (index@term)."),
        false => format!(
            "{path} has the newest log: it ends at {last_entry} (index@term; compared by term, then by \
             index). The other logs: {}.",
            others.join(", ")
        ),
    }
}

/// For example, `data/node1.recovered` for `data/node1`.
fn sibling(dir: &Path, suffix: &str) -> Result<PathBuf, CliError> {
    let name =
        dir.file_name().ok_or_else(|| CliError::usage("name the new directory with --to"))?;
    let mut name = name.to_owned();
    name.push(suffix);
    Ok(dir.with_file_name(name))
}

/// Renames `dir` to `old_dir`, and `new_dir` to `dir`.
fn replace(dir: &Path, old_dir: &Path, new_dir: &Path) -> Result<(), CliError> {
    let _postponed = interrupt::postpone();
    // A link or a volume inside would stay with the old name, and the node would leave its disk.
    let device = |path: &Path| path.symlink_metadata().map(|it| (it.is_dir(), it.dev())).ok();
    let parts = ["wal", "snap", "values"].map(|name| dir.join(name));
    let is_plain = parts
        .iter()
        .map(PathBuf::as_path)
        .chain([dir])
        .filter_map(device)
        .all(|it| Some(it) == device(new_dir));
    let result = match is_plain {
        true => fs::rename(dir, old_dir).and_then(|()| fs::rename(new_dir, dir)),
        false => Err(io::Error::other("it is, or has, a link or a volume of its own")),
    };
    result.and_then(|()| File::open(dir_of(dir))?.sync_all()).map_err(|why| {
        let (dir, new_dir) = (dir.display(), new_dir.display());
        CliError::other(format!(
            "{new_dir} is ready, but put it in the place of {dir} yourself: {why}"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_new_directory_is_beside_the_old_one() {
        let new_dir = |dir| sibling(Path::new(dir), ".recovered");
        assert_eq!(new_dir("data/node1/").unwrap(), Path::new("data/node1.recovered"));
        assert_eq!(new_dir("node1").unwrap(), Path::new("node1.recovered"));
        assert!(new_dir("..").is_err());
    }
}
