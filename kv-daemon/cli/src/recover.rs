//! `kv recover`: creates a new cluster from the surviving data directories, after a majority of the
//! nodes is permanently lost. This file runs the steps in order and prints the messages. The server
//! implements the steps ([`StoppedCluster`]), because it knows the file formats.

use std::path::{Path, PathBuf};
use std::pin::Pin;

use serde::Serialize;
use serde_json::json;

use crate::args::RecoverArgs;
use crate::exit::CliError;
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
    fn directories(&self) -> &[Directory];

    /// The directory with the newest log.
    fn best(&self) -> &Directory;

    /// Probes the addresses of all members except the `ignored` ones, and fails if any member might
    /// still be running.
    fn check_all_members_stopped<'a>(
        &'a self,
        ignored: &'a [String],
    ) -> Pin<Box<dyn Future<Output = Result<(), String>> + 'a>>;

    /// Creates the data directory `to` for the first node of a new cluster, with all data of the
    /// `best` directory.
    fn create_cluster(&self, to: &Path) -> Result<StartCommands, String>;
}

/// A summary of a data directory.
#[derive(Clone, Debug, Serialize)]
pub struct Directory {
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
pub async fn run(
    session: &Session,
    args: RecoverArgs,
    read_stopped_cluster: ReadStoppedCluster,
) -> Result<(), CliError> {
    let cluster = read_stopped_cluster(&args.dirs, args.key.path()).map_err(CliError::other)?;
    print_directories(session, &*cluster)?;
    let best = cluster.best();
    session.note(explain_choice(cluster.directories(), best));
    cluster.check_all_members_stopped(&args.ignore).await.map_err(CliError::other)?;

    let to = match args.to {
        Some(to) => to,
        None => default_new_dir(&best.path)?,
    };
    let (from, to_shown) = (best.path.display(), to.display());
    if !args.yes {
        session.note(format!(
            "\nNothing was changed. With --yes, this command copies all {} keys of {from} to the new \
             directory {to_shown}, as the first node of a new cluster.\n\
             - Writes that only the lost nodes had are lost, even acknowledged ones.\n\
             - A write that was answered with `not_applied` may still take effect.\n\
             - No member of the old cluster answers now. If one of them is only cut off, do not \
             continue: its clients would keep using the old cluster.",
            best.keys
        ));
        return Ok(());
    }
    let commands = cluster.create_cluster(&to).map_err(CliError::other)?;
    session.note(format!(
        "\n{to_shown} is ready. Start it with this node's usual flags, except --peers:\n    {}",
        commands.first
    ));
    if !commands.others.is_empty() {
        session.note(format!(
            "Then add nodes with empty data directories (move old ones away):\n    {}",
            commands.others.join("\n    ")
        ));
    }
    session.note("Never start a node on a directory of the old cluster again.");
    Ok(())
}

fn print_directories(session: &Session, cluster: &dyn StoppedCluster) -> Result<(), CliError> {
    let headings =
        ["directory", "node", "node id", "cluster", ">last entry", ">snapshot", ">keys", "members"];
    let mut table = Table::new(&headings);
    for directory in cluster.directories() {
        table.row([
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
    let document = json!({ "directories": cluster.directories(), "best": cluster.best().path });
    output::print_data(session.format, &table, &document)?;
    Ok(())
}

/// Explains to the user why `best` was chosen.
fn explain_choice(all: &[Directory], best: &Directory) -> String {
    let (path, last) = (best.path.display(), &best.last_entry);
    let others = all.iter().filter(|other| other.path != best.path);
    let others: Vec<String> =
        others.map(|other| format!("{} at {}", other.path.display(), other.last_entry)).collect();
    match others.is_empty() {
        true => format!("{path} is the only directory; its log ends at {last} (index@term)."),
        false => format!(
            "{path} has the newest log: it ends at {last} (index@term; compared by term, then by \
             index). The other logs: {}.",
            others.join(", ")
        ),
    }
}

/// The default for the new directory: `data/node1.recovered` for `data/node1`.
fn default_new_dir(dir: &Path) -> Result<PathBuf, CliError> {
    let name =
        dir.file_name().ok_or_else(|| CliError::usage("name the new directory with --to"))?;
    let mut name = name.to_owned();
    name.push(".recovered");
    Ok(dir.with_file_name(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_new_directory_is_beside_the_old_one() {
        assert_eq!(
            default_new_dir(Path::new("data/node1/")).unwrap(),
            Path::new("data/node1.recovered")
        );
        assert_eq!(default_new_dir(Path::new("node1")).unwrap(), Path::new("node1.recovered"));
        assert!(default_new_dir(Path::new("..")).is_err());
    }
}
