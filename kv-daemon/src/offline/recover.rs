//! The steps of `kv recover`: reads the surviving data directories of a cluster, looks for members
//! that still run, and writes the directory of a new cluster. The command line (`kv_cli::recover`)
//! calls these steps in order, and explains each step to the user.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use kv_cli::recover::{DirectorySummary, StartCommands, StoppedCluster};
use kv_service::store::restored::DataOrigin;
use kv_service::store::rights::renew_rights;
use kv_service::store::shared::SharedStore;
use raft_core::internal::bootstrap::address::{is_loopback, split_address};
use raft_core::internal::bootstrap::{Hello, Identity, NodeState};
use raft_core::internal::{Deadlines, Merge, Survivors};
use raft_core::membership::Member;
use raft_core::node::{
    LogSummary, NewClusterError, RecoverError, StoppedNode, create_recovered_node, random_bits,
};
use raft_core::storage::StorageOptions;
use raft_core::storage::error::StorageError;
use raft_core::types::{ClusterId, LogPosition};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::config::data_dir_opener::DataDirOpener;
use crate::node::access::rights::{random_secret, store_state};
use crate::node::standing::legacy;
use crate::transport::discovery;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The surviving data directories of a stopped cluster, after they have been read.
struct StoppedNodes {
    dir_opener: DataDirOpener,
    /// The value of `--encryption-key-file`.
    key_file: Option<PathBuf>,
    cluster: ClusterId,
    survivors: Survivors,
    directories: Vec<DirectorySummary>,
    merged: Merged,
}

/// What the directories hold together, and what that lacks.
struct Merged {
    /// The index of the node with the newest log, a trusted one if possible.
    newest_node_index: usize,
    distrusted_count: usize,
    store: SharedStore,
    log: LogSummary,
    losses: Vec<String>,
    findings: Vec<String>,
}

/// Locks and reads the data directories `dirs` without changing them. The command line calls this
/// function as a [`kv_cli::recover::ReadStoppedCluster`].
pub fn read_stopped_cluster(
    dirs: &[PathBuf],
    key_file: Option<&Path>,
) -> Result<Box<dyn StoppedCluster>, String> {
    let dir_opener = DataDirOpener::new(key_file, dirs)?;
    let open =
        |dir: &PathBuf| dir_opener.open_read_only(dir).map_err(|it| error_message(dir, &it.into()));
    let disks = dirs.iter().map(open).collect::<Result<Vec<_>, _>>()?;
    let mut directories = Vec::new();
    // Load one store at a time, because a single store may fill most of the memory.
    let survivors = Survivors::open(&disks, |node, remains| {
        let (log, mut store) = (remains.summary(), SharedStore::new());
        remains.restore(&mut store, SharedStore::continue_after_loss)?;
        directories.push(describe_directory(&dirs[directories.len()], node, &log, &store));
        Ok(())
    });
    let survivors = survivors.map_err(|error| match error {
        NewClusterError::Source(dir, error) => error_message(Path::new(&dir), &error),
        error => error.to_string(),
    })?;
    let merged = merge(&survivors, &mut directories, false)?;
    Ok(Box::new(StoppedNodes {
        dir_opener,
        key_file: key_file.map(Path::to_owned),
        cluster: survivors.nodes[0].0.cluster(),
        survivors,
        directories,
        merged,
    }))
}

fn merge(
    survivors: &Survivors,
    directories: &mut [DirectorySummary],
    uses_distrusted: bool,
) -> Result<Merged, String> {
    let (mut store, mut findings) = (SharedStore::new(), survivors.damage.clone());
    let Merge { newest: newest_node_index, exclusions, log, mut losses, .. } = survivors
        .merge(&mut store, uses_distrusted, |_, _| Ok(()), SharedStore::continue_after_loss)
        .map_err(|it| it.to_string())?;
    let distrusted_count = exclusions.iter().flatten().count();
    let usage = match uses_distrusted || distrusted_count == directories.len() {
        true => "and is used for what no other directory has: check the data",
        false => "and is not used without --use-distrusted",
    };
    for (directory, exclusion) in directories.iter().zip(&exclusions) {
        findings
            .extend(exclusion.map(|why| format!("{} {why}, {usage}", directory.path.display())));
    }
    if log.last_entry == LogPosition::ORIGIN {
        findings.push(error_message(&directories[0].path, &RecoverError::NoData));
        return Err(findings.join("; "));
    }
    let keys = Vec::from_iter(
        store.view().damaged_keys().iter().map(|key| key.escape_ascii().to_string()),
    );
    if !keys.is_empty() {
        losses.push(format!("the damaged values of these keys: {}", keys.join(", ")));
    }
    findings.extend(match (losses.is_empty(), survivors.damage.is_empty()) {
        (true, true) => None,
        (true, false) => Some("Everything that is needed has a good copy.".to_owned()),
        (false, _) => Some(format!("No directory has {}.", losses.join("; "))),
    });
    directories[newest_node_index].keys = store.view().key_count();
    Ok(Merged { newest_node_index, distrusted_count, store, log, losses, findings })
}

impl StoppedCluster for StoppedNodes {
    fn directories(&self) -> &[DirectorySummary] {
        &self.directories
    }

    fn newest_directory(&self) -> &DirectorySummary {
        &self.directories[self.merged.newest_node_index]
    }

    fn findings(&self) -> &[String] {
        &self.merged.findings
    }

    fn allow_distrusted(&mut self, is_allowed: bool) -> Result<(), String> {
        let distrusted_count = self.merged.distrusted_count;
        if !is_allowed && distrusted_count == self.directories.len() {
            return Err(
                "every directory is DISTRUSTED: it is an old copy, or differs from the other \
                        replicas. Name those of the other members, or add --use-distrusted"
                    .to_owned(),
            );
        }
        let has_both = (1..self.directories.len()).contains(&distrusted_count);
        if is_allowed && has_both && !self.merged.losses.is_empty() {
            // A single store may fill most of the memory.
            self.merged.store = SharedStore::new();
            self.merged = merge(&self.survivors, &mut self.directories, true)?;
        } else if is_allowed && has_both {
            let finding = "The others have no gap to fill. To get the later entries of a distrusted \
                           directory, name it alone.";
            self.merged.findings.push(finding.to_owned());
        }
        Ok(())
    }

    fn check_all_members_stopped<'a>(
        &'a self,
        ignored_addresses: &'a [String],
    ) -> Pin<Box<dyn Future<Output = Result<(), String>> + 'a>> {
        let members = self.survivors.nodes.iter().flat_map(|(_, log)| &log.known_members);
        let mut addresses: BTreeSet<&str> = members.map(|member| member.address.as_str()).collect();
        addresses.retain(|address| ignored_addresses.iter().all(|other| other != address));
        let newest_membership = &self.merged.log.membership;
        // A removed member may keep running, because it cannot be part of a majority. A node counts
        // as removed only if the newest membership has neither its id nor its address. The address
        // matters because a node with an unknown id at a member's address might have replaced that
        // member after the surviving logs were written.
        let was_removed = |it: &Identity| {
            !newest_membership.contains(it.node_id)
                && newest_membership.members().all(|(_, member)| member.address != it.address)
        };
        Box::pin(async move {
            let answers = join_all(addresses.into_iter().map(identify_node)).await;
            let hellos = answers.into_iter().collect::<Result<Vec<_>, String>>()?;
            let is_member =
                |state| matches!(state, NodeState::Formed { cluster } if cluster == self.cluster);
            let mut hellos = hellos.into_iter().flatten();
            match hellos.find(|it| is_member(it.state) && !was_removed(&it.identity)) {
                None => Ok(()),
                Some(hello) => Err(format!(
                    "nothing was changed, because {} is still running and belongs to cluster {}. \
                     If a majority of the members can be started again, start them, and no data \
                     will be lost. Otherwise stop this node too, and name its data directory as \
                     well",
                    hello.identity, self.cluster
                )),
            }
        })
    }

    fn create_cluster(&self, new_dir: &Path, bump: Option<u64>) -> Result<StartCommands, String> {
        // Strip any trailing `/`.
        let new_dir: PathBuf = new_dir.components().collect();
        let name = new_dir.file_name().and_then(|name| name.to_str());
        let name =
            name.ok_or_else(|| format!("{} cannot be a new directory", new_dir.display()))?;
        let temp_dir = new_dir.with_file_name(format!("{name}.tmp"));
        if let Some(existing) = [&new_dir, &temp_dir].into_iter().find(|path| path.exists()) {
            return Err(format!(
                "{} exists already: delete it if nobody needs it, or choose another directory with --to",
                existing.display()
            ));
        }
        let (node, log) =
            (&self.survivors.nodes[self.merged.newest_node_index].0, &self.merged.log);
        let mut store = self.merged.store.clone();
        legacy::settle_map(&mut store, log.last_entry)?;
        store.renew_revisions(DataOrigin::Recovery, bump, UNIX_EPOCH.elapsed().unwrap_or_default());
        store.move_lease_ids(random_bits());
        store.give_up_place();
        renew_rights(&mut store, random_secret());
        kv_cli::remove_if_interrupted(&temp_dir);
        let write_result = write_directory(&self.dir_opener, &temp_dir, node, log, &store)
            .and_then(|()| Ok(rename_durably(&temp_dir, &new_dir)?));
        write_result.map_err(|error| {
            // If the cleanup fails too, only a `.tmp` directory is left behind.
            let _ = std::fs::remove_dir_all(&temp_dir);
            format!("the new directory could not be written: {error}")
        })?;
        let commands = start_commands(node, log, &new_dir, self.key_file.as_deref());
        if self.merged.losses.is_empty() {
            return Ok(commands);
        }
        Err(format!(
            "{} was written, but lacks {}. Name more directories, or check the data (a condition may have \
             had another result), and write or delete damaged keys before you add nodes, after: {}",
            new_dir.display(),
            self.merged.losses.join("; "),
            commands.first
        ))
    }
}

/// Asks which node is at `address`. Returns `None` if no connection can be made. Fails if something
/// accepts connections but does not identify itself: that program might be a member that requires
/// TLS, or a member that is not responding at the moment.
async fn identify_node(address: &str) -> Result<Option<Hello>, String> {
    if let Ok(hello) = discovery::fetch_hello(address, None, Deadlines::default()).await {
        return Ok(Some(hello));
    }
    let candidates = kv_client::internal::connect::look_up(address).await.unwrap_or_default();
    match timeout(CONNECT_TIMEOUT, TcpStream::connect(&candidates[..])).await {
        Ok(Ok(_)) => Err(format!(
            "nothing was changed, because a program at {address}, the address of a member, does not \
             say who it is. If it is this member, stop it. If it is another program, repeat the \
             command with --ignore {address}"
        )),
        Ok(Err(_)) | Err(_) => Ok(None),
    }
}

/// Creates the data directory of a new single-node cluster that has the contents of `store`.
fn write_directory(
    dir_opener: &DataDirOpener,
    dir: &Path,
    node: &StoppedNode,
    log: &LogSummary,
    store: &SharedStore,
) -> Result<(), RecoverError> {
    let disk = dir_opener.open(dir)?;
    create_recovered_node(&disk, node, log, store, &StorageOptions::new(random_bits()))?;
    Ok(store_state(&*disk, store)?)
}

/// Renames a directory within its parent directory.
fn rename_durably(from: &Path, to: &Path) -> Result<(), StorageError> {
    let parent = match to.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let result = std::fs::rename(from, to).and_then(|()| File::open(parent)?.sync_all());
    result.map_err(|error| StorageError::io(to.display().to_string(), "create", error))
}

fn describe_directory(
    dir: &Path,
    node: &StoppedNode,
    log: &LogSummary,
    store: &SharedStore,
) -> DirectorySummary {
    let members = log.membership.members();
    DirectorySummary {
        path: dir.to_owned(),
        node: node.meta().name.clone(),
        node_id: node.meta().node_id.to_string(),
        cluster: node.cluster().to_string(),
        last_entry: log.last_entry.to_string(),
        snapshot: log.snapshot.map(|position| position.to_string()),
        keys: store.view().key_count(),
        members: members.map(|(_, it)| format!("{} ({})", it.name, it.address)).collect(),
    }
}

/// The commands that start the recovered node and make the other members join it.
fn start_commands(
    node: &StoppedNode,
    log: &LogSummary,
    dir: &Path,
    key_file: Option<&Path>,
) -> StartCommands {
    let key_file_flag =
        key_file.map_or(String::new(), |file| format!(" --encryption-key-file {}", file.display()));
    let id = node.meta().node_id;
    let name = &node.meta().name;
    let member = log.membership.member(id);
    let recovered_node_flags = match member {
        Some(member) => member_flags(member),
        None => format!("--id {name}"),
    };
    let other_members =
        log.membership.members().filter(|(other, member)| *other != id && member.name != *name);
    let join_address = member.map_or("HOST:PORT", |member| &member.address);
    StartCommands {
        first: format!(
            "kv serve {recovered_node_flags} --data-dir {}{key_file_flag}",
            dir.display()
        ),
        others: other_members
            .map(|(_, member)| {
                format!("kv serve {} --join {join_address}{key_file_flag}", member_flags(member))
            })
            .collect(),
    }
}

/// The `kv serve` flags that give a node this member's name and address.
fn member_flags(member: &Member) -> String {
    let Member { name, address } = member;
    match split_address(address) {
        Some((host, port)) if is_loopback(host) => format!("--id {name} --port {port}"),
        Some((_, port)) => {
            format!("--id {name} --host 0.0.0.0 --port {port} --advertise {address}")
        }
        None => format!("--id {name}"),
    }
}

/// The message for the user about an error in the data directory `dir`.
fn error_message(dir: &Path, error: &RecoverError) -> String {
    match error {
        RecoverError::Storage(StorageError::Locked { holder, .. }) => {
            format!("{} is in use by {holder}: stop that node first", dir.display())
        }
        RecoverError::Storage(StorageError::Damage { file, offset, expected, found }) => format!(
            "{file} is damaged at byte {offset}: expected {expected}, found {found}. Nothing was \
             changed. A damaged KEY can be copied from any directory with the same secret. \
             Otherwise run kv recover without {}",
            dir.display()
        ),
        RecoverError::Storage(_) | RecoverError::NoData | RecoverError::Restore(_) => {
            format!("{}: {error}", dir.display())
        }
    }
}
