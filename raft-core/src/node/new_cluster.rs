//! The calls that make the directory of a new cluster of one node: from the directories of a lost
//! cluster, or from a saved state.

use std::path::{self, Path};
use std::sync::Arc;
use std::thread;

use super::open::open_disk;
use super::recover::{UNKNOWN_ADDRESS, create_node, term_by_clock};
use super::sources::Exclusion;
use super::survivors::{Merge, Survivors, path_of};
use super::{NewClusterError, Node, Remains, backup, random_bits};
use crate::membership::Member;
use crate::state_machine::{Malformed, STACK_BYTES, StateMachine, catch_panic};
use crate::storage::disk::{Disk, FileDisk};
use crate::storage::error::StorageError;
use crate::storage::{StorageOptions, first_file, meta};
use crate::types::{LogPosition, Term};
use crate::values::ValueId;

type Result<T, E = NewClusterError> = std::result::Result<T, E>;

/// What [`Node::recover`] has saved, and what may be lost.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// The new node's [`name`](super::MemberOptions::name): that of the member with the newest log, if it was given one.
    pub name: Option<String>,
    /// The state has all commands up to this entry, also those that were never committed.
    pub last_entry: LogPosition,
    /// The voters whose directories were not used. Commands that only they had are lost, even
    /// acknowledged ones.
    pub missing_voters: Vec<Member>,
    /// The [values](crate::values) without a good copy. They stay unreadable.
    pub lost_values: Vec<ValueId>,
    /// For people: damaged files, directories that were left out, and a log that has lost its end.
    pub warnings: Vec<String>,
}

impl<S: StateMachine> Node<S> {
    /// Makes a new cluster of one node in `new_dir`, from the directories that are left of a cluster
    /// that has lost its majority for good. Stop all old members first. Their directories are only read.
    ///
    /// `state` is an empty state; one that keeps itself on disk must be a new one.
    /// `new_dir` must be empty or absent. Open it with [`open_member`](Node::open_member), and let
    /// other nodes [`join`](super::MemberOptions::join). The cluster has a new id, so it ignores old members.
    ///
    /// After an error or a crash, delete what this call has written before you repeat it.
    pub fn recover(
        old_dirs: impl IntoIterator<Item = impl AsRef<Path>>,
        new_dir: impl AsRef<Path>,
        state: S,
    ) -> Result<RecoveryReport> {
        let (new_dir, mut disks) = (new_dir.as_ref(), Vec::<Arc<dyn Disk>>::new());
        for dir in old_dirs {
            if is_inside(new_dir, dir.as_ref()) == Some(true) {
                return Err(NewClusterError::UsedTarget(new_dir.display().to_string()));
            }
            disks.push(Arc::new(FileDisk::read_only(dir.as_ref())));
        }
        check_unused(&FileDisk::read_only(new_dir))?;
        on_large_stack(|| recover(&disks, || open_disk(new_dir), state))
    }

    /// Like [`recover`](Node::recover), on any disks, such as encrypted ones. Build the old ones on
    /// [`FileDisk::read_only`].
    pub fn recover_on(
        old: &[Arc<dyn Disk>],
        new: Arc<dyn Disk>,
        state: S,
    ) -> Result<RecoveryReport> {
        check_unused(&*new)?;
        on_large_stack(|| recover(old, || Ok(new), state))
    }

    /// Like [`recover`](Node::recover), from a `file` of [`back_up`](super::Handle::back_up). It checks the
    /// file's checksum and types, and writes `new_dir` only if both fit. `name` is the new node's
    /// [`name`](super::MemberOptions::name).
    pub fn restore_backup(
        file: impl AsRef<Path>,
        new_dir: impl AsRef<Path>,
        name: Option<&str>,
        state: S,
    ) -> Result<()> {
        let (file, new_dir) = (file.as_ref(), new_dir.as_ref());
        check_unused(&FileDisk::read_only(new_dir))?;
        on_large_stack(|| {
            let state = loaded(file, state)?;
            restore(&open_disk(new_dir)?, name, state)
        })
    }

    /// Like [`restore_backup`](Node::restore_backup), on any disk, such as an encrypted one.
    pub fn restore_backup_on(
        file: impl AsRef<Path>,
        new: Arc<dyn Disk>,
        name: Option<&str>,
        state: S,
    ) -> Result<()> {
        let file = file.as_ref();
        check_unused(&*new)?;
        on_large_stack(|| restore(&new, name, loaded(file, state)?))
    }

    /// Like [`restore_backup`](Node::restore_backup), for a `state` that you have loaded yourself.
    ///
    /// The log continues after the state's [`applied_position`](StateMachine::applied_position), or else
    /// begins anew. [`form_with_state`](super::form_with_state) takes any position, and any disk.
    pub fn restore(new_dir: impl AsRef<Path>, name: Option<&str>, state: S) -> Result<()> {
        let disk = open_disk(new_dir.as_ref())?;
        on_large_stack(|| restore(&disk, name, state))
    }
}

fn loaded<S: StateMachine>(file: &Path, mut state: S) -> Result<S> {
    if state.applied_position().is_some_and(|it| it != LogPosition::ORIGIN) {
        return Err(NewClusterError::State(Malformed::new("it has data; pass an empty database")));
    }
    let explain =
        |why| NewClusterError::Backup(format!("cannot restore {}: {why}", file.display()));
    backup::load(file, &mut state).map_err(explain)?;
    Ok(state)
}

fn restore(disk: &Arc<dyn Disk>, name: Option<&str>, state: impl StateMachine) -> Result<()> {
    name.map(|name| meta::check_name_length(&**disk, name)).transpose()?;
    let last = state.applied_position().unwrap_or_default().max(LogPosition::FIRST);
    check_values(&state)?;
    write(disk, name, (last, last.term), state)
}

fn recover(
    old: &[Arc<dyn Disk>],
    open_new: impl FnOnce() -> Result<Arc<dyn Disk>, StorageError>,
    mut state: impl StateMachine,
) -> Result<RecoveryReport> {
    let survivors = Survivors::open(old, |_, _| Ok(()))?;
    let check = |exclusions: &[_], remains: &Remains<'_>| {
        check_whole(exclusions, remains, &survivors.damage)?;
        match remains.begins_without_snapshot() && old.iter().any(|it| first_file::exists(&**it)) {
            true => Err(NewClusterError::Gap("the cluster's first state".to_owned())),
            false => Ok(()),
        }
    };
    // The snapshot is read once more after the check, and that can fail too.
    let mut has_gap = false;
    let Merge { newest, exclusions, log, losses, lost_values } =
        survivors.merge(&mut state, false, check, |_, _| {
            has_gap = true;
            "it could not be read".to_owned()
        })?;
    if has_gap {
        return Err(NewClusterError::Gap(losses.join("; ")));
    }
    let Survivors { nodes, damage: mut warnings } = survivors;
    let mut missing = log.membership.voters() | log.membership.outgoing();
    for ((node, _), exclusion) in nodes.iter().zip(exclusions) {
        match exclusion {
            Some(why) => warnings.push(format!("{} {why}, and is not used", path_of(&*node.disk))),
            None => missing.retain(|id| *id != node.meta().node_id),
        }
    }
    warnings.extend(losses.iter().map(|it| format!("damage may have taken {it}")));
    let missing_voters =
        missing.iter().filter_map(|id| log.membership.member(*id).cloned()).collect();
    let old_meta = nodes[newest].0.meta();
    let name = Some(old_meta.name.clone()).filter(|it| *it != old_meta.node_id.to_string());
    write(&open_new()?, name.as_deref(), (log.last_entry, log.term), state)?;
    Ok(RecoveryReport { name, last_entry: log.last_entry, missing_voters, lost_values, warnings })
}

/// A program's commands may rely on all that came before them.
fn check_whole(
    exclusions: &[Option<Exclusion>],
    remains: &Remains<'_>,
    damage: &[String],
) -> Result<()> {
    match remains.first_gap() {
        _ if exclusions.iter().all(Option::is_some) => Err(NewClusterError::Distrusted),
        Some(gap) if damage.is_empty() => Err(NewClusterError::Gap(gap)),
        Some(gap) => Err(NewClusterError::Gap(format!("{gap} ({})", damage.join("; ")))),
        None if remains.summary().last_entry == LogPosition::ORIGIN => Err(NewClusterError::NoData),
        None => Ok(()),
    }
}

fn check_values(state: &impl StateMachine) -> Result<()> {
    let Some(store) = state.value_store() else { return Ok(()) };
    let lacking = state.snapshot().value_ids().into_iter().find(|id| store.read_once(*id).is_err());
    lacking.map_or(Ok(()), |id| {
        let why = format!("it lacks the value {id}; pass each saved value to `ValueStore::add`");
        Err(NewClusterError::State(Malformed(why)))
    })
}

fn write(
    disk: &Arc<dyn Disk>,
    name: Option<&str>,
    (last, term): (LogPosition, Term),
    mut state: impl StateMachine,
) -> Result<()> {
    // Taking the lock changes a directory, and until then another process can fill it.
    check_unused(&**disk)?;
    let _lock = meta::lock(&**disk)?;
    check_unused(&**disk)?;
    state.set_applied_position(last);
    let options = StorageOptions::new(random_bits());
    create_node(disk, name, UNKNOWN_ADDRESS, (last, term_by_clock(term)), &state, &options)?;
    Ok(())
}

fn check_unused(disk: &dyn Disk) -> Result<()> {
    let names = disk.list("").map_err(disk.error_mapper("list", ""))?;
    match names.iter().all(|it| it == meta::LOCK_FILE || it == "lost+found") {
        true => Ok(()),
        false => Err(NewClusterError::UsedTarget(path_of(disk))),
    }
}

fn is_inside(path: &Path, dir: &Path) -> Option<bool> {
    let existing = path::absolute(path).ok()?.ancestors().find_map(|it| it.canonicalize().ok())?;
    Some(existing.starts_with(dir.canonicalize().ok()?))
}

/// Gives the state machine's code the stack that it has in a node.
fn on_large_stack<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let result = thread::scope(|scope| {
        let builder = thread::Builder::new().name("recover".to_owned()).stack_size(STACK_BYTES);
        let thread = builder.spawn_scoped(scope, || catch_panic(work));
        let thread = thread.map_err(|why| Malformed(format!("it got no thread: {why}")))?;
        thread.join().expect("a panic is caught")
    });
    result.map_err(NewClusterError::State)?
}
