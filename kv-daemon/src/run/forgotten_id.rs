//! A node without `--id` and `--data-dir` has a directory of its own in `data/`. Beside a stopped node that has a name,
//! the user has most likely forgotten the flags of that one, and would find an empty store in its place.

use std::path::Path;
use std::sync::Arc;

use raft_core::node::StoppedNode;
use raft_core::storage::disk::Disk;
use raft_core::storage::meta::{META_FILE, Meta};
use raft_core::types::Payload;

use super::announce::shell_word;
use super::damaged_dir::is_set_aside;
use super::data_dir::parent_of;
use super::exit::Exit;
use crate::config::data_dir_opener::{DataDirOpener, load_meta};
use crate::config::{Config, DEFAULT_PORT};

/// A stopped node in `data/`.
struct Sibling {
    /// Those that select its directory.
    flags: String,
    /// `None` if it cannot be read, as without its key.
    disk: Option<Arc<dyn Disk>>,
}

/// Refuses to make a new store where a stopped node was probably meant.
pub fn check(config: &Config, opener: &DataDirOpener) -> Result<(), Exit> {
    let meta = || load_meta(&*opener.open_read_only(&config.data_dir)?);
    let is_new = || meta().is_ok_and(|it| it.is_none_or(|it| it.cluster.is_none()));
    if !has_default_dir(config) || config.flags.restore.is_some() || !is_new() {
        return Ok(());
    }
    let Some(flags) = flags_of_meant_node(config, opener) else { return Ok(()) };
    Err(Exit::usage(format!(
        "data/ has a stopped node, but without --id this would be a new, empty one. To start that node, run \
         `{} {flags}`, with any other flags that it had. To start a new one, give it a name with --id, or a \
         directory with --data-dir",
        program()
    )))
}

/// What to say first if another cluster expects a member at the address of a node that has a directory already.
pub fn advice(config: &Config, opener: &DataDirOpener) -> String {
    let siblings = has_default_dir(config).then(|| stopped_siblings(config, opener));
    let flags =
        siblings.into_iter().flatten().map(|it| it.flags).reduce(|a, b| format!("{a} or {b}"));
    flags.map_or(String::new(), |flags| {
        format!("this node was started without --id, and data/ has a stopped node: to run that one, start with {flags}. Otherwise, ")
    })
}

fn has_default_dir(config: &Config) -> bool {
    config.flags.id.is_none() && config.flags.data_dir.is_none()
}

/// The node that had this port. If the user has chosen no port and no peers either, the first will do.
fn flags_of_meant_node(config: &Config, opener: &DataDirOpener) -> Option<String> {
    let has_chosen_nothing =
        config.flags.port == DEFAULT_PORT && config.peers.is_empty() && config.join.is_empty();
    let mut first = None;
    for Sibling { mut flags, disk } in stopped_siblings(config, opener) {
        let (port, peers) = disk.and_then(port_and_peers).unzip();
        flags.extend(port.map(|it| format!(" --port {it}")));
        flags.extend(
            peers.filter(|it| !it.is_empty()).map(|it| format!(" --peers {}", it.join(","))),
        );
        if port == Some(config.flags.port) {
            return Some(flags);
        }
        first.get_or_insert(flags);
    }
    first.filter(|_| has_chosen_nothing)
}

fn stopped_siblings(config: &Config, opener: &DataDirOpener) -> Vec<Sibling> {
    let entries = std::fs::read_dir(parent_of(&config.data_dir)).into_iter().flatten().flatten();
    let mut siblings = Vec::from_iter(entries.filter_map(|it| read_sibling(&it.path(), opener)));
    siblings.sort_by(|a, b| a.flags.cmp(&b.flags));
    siblings
}

fn read_sibling(dir: &Path, opener: &DataDirOpener) -> Option<Sibling> {
    let name = dir.file_name()?.to_str()?;
    let has_default_name =
        name.strip_prefix("node-").is_some_and(|it| 4 <= it.len() && it.parse::<u16>().is_ok());
    if has_default_name || is_set_aside(dir) || !dir.join(META_FILE).exists() || is_running(dir) {
        return None;
    }
    let disk = opener.open_read_only(dir).ok();
    let flags = match disk.as_ref().and_then(|it| load_meta(&**it).ok()?) {
        Some(Meta { cluster: None, .. }) => return None,
        Some(meta) if meta.name != name => {
            format!("--id {} --data-dir {}", meta.name, shell_word(dir))
        }
        _ => format!("--id {name}"),
    };
    Some(Sibling { flags, disk })
}

/// By the newest members in the log.
fn port_and_peers(disk: Arc<dyn Disk>) -> Option<(u16, Vec<String>)> {
    let node = StoppedNode::open(disk).ok()?;
    let log = node.read_log().ok()?;
    let newest = log.entries.iter().rev().find_map(|entry| match &entry.payload {
        Payload::Membership(it) => Some(it),
        _ => None,
    });
    let members = newest.or(log.snapshot.as_ref().map(|it| &it.membership))?;
    let own_id = node.meta().node_id;
    let port = members.member(own_id)?.address.rsplit_once(':')?.1.parse().ok()?;
    let others = members.members().filter(|(id, _)| *id != own_id);
    let mut peers = Vec::from_iter(others.map(|(_, it)| it.address.clone()));
    peers.sort();
    Some((port, peers))
}

fn is_running(dir: &Path) -> bool {
    let pid = std::fs::read_to_string(dir.join("LOCK")).ok().and_then(|it| it.trim().parse().ok());
    let pid = pid.filter(|it| 0 < *it).and_then(rustix::process::Pid::from_raw);
    pid.is_some_and(|it| rustix::process::test_kill_process(it).is_ok())
}

/// How the user has started this process, up to the flags.
fn program() -> String {
    if std::env::var_os("CARGO_PKG_NAME").is_some_and(|it| it == env!("CARGO_PKG_NAME")) {
        return "cargo run --".to_owned();
    }
    let mut words = std::env::args_os().map(|it| it.to_string_lossy().into_owned());
    let program = words.next().unwrap_or_else(|| "kv-daemon".to_owned());
    if words.any(|it| it == "serve") { program + " serve" } else { program }
}
