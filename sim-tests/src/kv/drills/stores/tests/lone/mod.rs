//! A single voter with the real replica and storage, on a disk of its own. No peer can repair it, so whatever
//! it gets wrong shows in its keys.

mod deferred;
mod failures;
mod files;
mod packs;
mod peers;
mod recovery;
mod space;
mod stamps;
mod values;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_api::keys::{ListQuery, Record};
use kv_api::transaction::Command;
use kv_service::reference::Records;
use kv_service::store::command::CommandRules;
use kv_service::store::files::{FileCommand, Layout};
use kv_service::store::level::{LEVEL_MAX, encode_raise};
use kv_service::store::shared::SharedStore;
use raft_core::config::Config;
use raft_core::consensus::event::ProposalRefusal;
use raft_core::internal::{LogWriter, Setup, SnapshotFileReader, SnapshotStore, check_presence};
use raft_core::membership::{Member, Membership};
use raft_core::node::form;
use raft_core::replica::{Input, Replica, SnapshotJob, Work};
use raft_core::state_machine::StateMachine;
use raft_core::storage::disk::Disk;
use raft_core::storage::encrypted::{EncryptedDisk, HEADER_PAGE_BYTES};
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::DataDir;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::storage::{FileRemover, Storage, StorageOptions};
use raft_core::types::{AdminRequestId, NodeId, ProposalId, Time};

use super::client::{key, put};
use super::executor::Checked;
use super::{expect_failure, text};
use crate::disk::mounts::{FOLDERS, Mounts};

pub(super) use self::values::load_with_damage;

const NAME: &str = "lone";
const OPTIONS: StorageOptions =
    StorageOptions { segment_bytes_first: 64 << 10, segment_bytes_max: 64 << 10, seed: 0 };
const WAITING_MAX: usize = 4;

#[derive(Default)]
struct Directory {
    disk: SimulatedDisk,
    mounts: Mounts,
    secret: Option<[u8; 32]>,
}

struct Node<S: StateMachine = SharedStore> {
    replica: Replica<S>,
    log: LogWriter,
    snapshots: SnapshotStore,
    reader: SnapshotFileReader,
    remover: FileRemover,
    removal_error: Option<StorageError>,
    finishes_snapshots: bool,
    dir: DataDir,
    now: Time,
}

fn plain_and_encrypted(test: impl Fn(&Directory, &Keys) -> Checked) -> Checked {
    [("plain", None), ("encrypted", Some([1; 32]))].into_iter().try_for_each(|(kind, secret)| {
        let (dir, keys) = used(secret)?;
        test(&dir, &keys).map_err(|why| format!("{kind}: {why}"))
    })
}

/// A directory with a snapshot, a segment that has become a pack, and a key that is only in the log.
fn used(secret: Option<[u8; 32]>) -> Checked<(Directory, Vec<(Bytes, Record)>)> {
    let original = Directory { secret, ..Directory::default() };
    original.mounts.set_volumes(Vec::new());
    let mut dir = original.lock().map_err(text)?;
    form(&mut dir, &membership(), &OPTIONS).map_err(text)?;
    dir.level_mark().prepare(LEVEL_MAX).map_err(text)?;
    drop(dir);
    let mut node = original.start()?;
    node.commit(encode_raise(LEVEL_MAX))?;
    node.commit(FileCommand::Start(Layout::STANDARD).encode())?;
    node.fill_segment(0)?;
    node.take_snapshot()?;
    ensure!(!original.paths_with(".segment").is_empty(), "no segment has become a pack");
    node.put(100, "only in the log".into())?;
    node.check_files()?;
    let keys = contents(node.replica.state())?;
    drop(node);
    Ok((original.copy(), keys))
}

/// A directory with an empty log and plain packs, without encryption.
fn restored() -> Checked<(Directory, Vec<(Bytes, Record)>)> {
    let (original, keys) = used(None)?;
    Ok((Directory::restored(original.start()?.replica.state(), None)?.copy(), keys))
}

impl Directory {
    /// What a power failure would leave, in plain folders.
    fn copy(&self) -> Directory {
        let mounts = Mounts::default();
        mounts.set_volumes(Vec::new());
        Directory { disk: self.disk.durable_image(), mounts, secret: self.secret }
    }

    fn open(&self) -> Result<Arc<dyn Disk>, StorageError> {
        let disk = self.mounts.wrap(self.disk.start_process());
        let Some(secret) = self.secret else { return Ok(disk) };
        let mut salt_seed = [0; 32];
        salt_seed[..8].copy_from_slice(&self.disk.op_count().to_le_bytes());
        Ok(Arc::new(EncryptedDisk::open_with_seed(disk, &secret, salt_seed)?))
    }

    fn lock(&self) -> Result<DataDir, StorageError> {
        DataDir::open_up_to_level(self.open()?, Some(NAME), 1, LEVEL_MAX)
    }

    /// A node before its first pass.
    fn load<S: StateMachine>(&self, state: S) -> Result<Node<S>, StorageError> {
        self.load_with(state, |_| ())
    }

    fn load_with<S: StateMachine>(
        &self,
        state: S,
        adjust: impl FnOnce(&mut Setup),
    ) -> Result<Node<S>, StorageError> {
        let (dir, now) = (self.lock()?, Time(0));
        let opened = Storage::open(Arc::clone(dir.disk()), dir.meta(), OPTIONS)?;
        let snapshots = opened.0.snapshots().clone();
        let mut setup = Setup {
            config: Config::new(dir.meta().node_id),
            waiting_max: WAITING_MAX,
            defers_state_calls: false,
            log_bytes_max: None,
            watches_space: self.disk.free_bytes().is_some(),
        };
        adjust(&mut setup);
        let (replica, log) = setup.assemble(opened, state, now)?;
        let reader = SnapshotFileReader::new(snapshots.clone());
        Ok(Node {
            replica,
            log,
            snapshots,
            reader,
            remover: FileRemover::default(),
            removal_error: None,
            finishes_snapshots: true,
            dir,
            now,
        })
    }

    fn start(&self) -> Checked<Node> {
        let mut node = self.load(SharedStore::new()).map_err(text)?;
        node.settle().map(|()| node)
    }

    /// After a power failure, the node has exactly these keys at once.
    fn expect(&self, keys: &Keys) -> Checked {
        let found = contents(self.copy().start()?.replica.state())?;
        ensure!(found == keys, "a restarted node has other keys");
        Ok(())
    }

    fn paths_with(&self, part: &str) -> Vec<String> {
        self.disk.paths().into_iter().filter(|it| it.contains(part)).collect()
    }

    /// Deletes the files and folders with this part in their paths, durably.
    fn delete(&self, part: &str) {
        assert!(!self.paths_with(part).is_empty(), "no path has {part:?}");
        for path in self.paths_with(part) {
            let folder = path.split_once('/').map_or("", |it| it.0);
            self.disk.remove(&path).and_then(|()| self.disk.sync_dir(folder)).expect("it exists");
        }
        FOLDERS
            .into_iter()
            .filter(|it| it.contains(part))
            .for_each(|it| self.mounts.delete_folder(it));
    }

    /// Damages each copy of the value that consists of this byte.
    fn rot(&self, byte: u8) -> Checked {
        self.rot_in("values/", byte)
    }

    fn rot_in(&self, folder: &str, byte: u8) -> Checked {
        let disk = self.open().map_err(text)?;
        let header_bytes = self.secret.map_or(0, |_| HEADER_PAGE_BYTES);
        let mut has_hit = false;
        for path in self.paths_with(folder) {
            let file = disk.open(&path).map_err(text)?;
            let mut bytes = vec![0; file.len().map_err(text)? as usize];
            file.read_at(0, &mut bytes).map_err(text)?;
            if let Some(block) = bytes.chunks(64).position(|it| it == [byte; 64]) {
                self.disk.flip_bit(&path, 8 * (header_bytes + 64 * block as u64));
                has_hit = true;
            }
        }
        ensure!(has_hit, "no file in {folder} has the value {byte}");
        Ok(())
    }
}

impl<S: StateMachine> Node<S> {
    fn step(&mut self, input: Input) {
        self.replica.step(self.now, input);
    }

    /// Does the work of all threads once, and returns the answers.
    fn pass(&mut self) -> Result<Work<S::Reply>, StorageError> {
        self.now = self.now + Duration::from_millis(100);
        self.step(Input::Wake);
        let mut work = self.replica.take_work();
        let writes = Vec::from_iter(work.write.take());
        let mut inputs = self.log.run_due_writes(self.now, writes, false)?.inputs;
        if let Some(job) = self.log.segment_job(self.now) {
            self.log.adopt_segment(self.now, job.run());
        }
        if let Some(job) = self.log.take_removal_job() {
            self.removal_error = self.remover.run(job).err();
        }
        inputs.extend(work.restore_piece_request.take().map(|it| self.reader.read_piece(&it)));
        if let Some(SnapshotJob { position, membership, mut source }) = work.snapshot_job.take()
            && self.finishes_snapshots
        {
            let mut writer = self.snapshots.new_writer(position, &membership)?;
            writer.name_values(source.value_ids())?;
            while writer.pack_next_values()? {}
            while let Some(piece) = source.next_piece() {
                writer.write_piece(&piece)?;
            }
            inputs.push(Input::SnapshotWritten(writer.finish()?));
        }
        if let Some(job) = self.replica.take_state_job(false) {
            let state = self.replica.deferred_state().as_mut().expect("no thread has taken it");
            let report = job.run(state, || false);
            self.replica.finish_state_job(self.now, report);
        }
        for mut job in work.value_jobs.drain(..) {
            while job.step(&self.snapshots) {}
        }
        inputs.into_iter().for_each(|it| self.step(it));
        Ok(work)
    }

    /// Returns the answers of the last pass.
    fn run_until(
        &mut self,
        goal: &str,
        is_reached: impl Fn(&Self, &Work<S::Reply>) -> bool,
    ) -> Checked<Work<S::Reply>> {
        for _ in 0..1000 {
            let work = self.pass().map_err(text)?;
            if is_reached(self, &work) {
                return Ok(work);
            }
        }
        Err(format!("a node waits in vain until {goal}: {:?}", self.snapshots.findings().report()))
    }

    fn settle(&mut self) -> Checked {
        self.run_until("it has applied its log", |Node { replica, .. }, _| {
            replica.raft().status().is_ready_leader
                && replica.applied() == replica.raft().log().last().index
        })
        .map(drop)
    }

    /// Lets two seconds pass.
    fn idle(&mut self) -> Checked {
        (0..20).try_for_each(|_| self.pass().map(drop)).map_err(text)
    }

    fn propose(&mut self, id: u64, command: Bytes) {
        self.step(Input::Propose { id: ProposalId(id), command, deadline: Time::NEVER });
    }

    fn commit(&mut self, command: Bytes) -> Checked {
        self.replica.append_command(self.now, ProposalId(0), command, None).map_err(text)?;
        self.settle()
    }

    fn put(&mut self, number: u8, value: Bytes) -> Checked {
        self.append_put(number, value).map_err(text)?;
        self.settle()
    }

    fn append_put(&mut self, number: u8, value: Bytes) -> Result<(), ProposalRefusal> {
        let command =
            Command::encode_request(&put(key(number.into()), value)).expect("it is a put");
        self.replica.append_command(self.now, ProposalId(0), command, None).map(drop)
    }

    /// Writes so much that a segment can become a pack.
    fn fill_segment(&mut self, after: u8) -> Checked {
        (after + 1..=after + 4)
            .try_for_each(|it| self.put(it, vec![it; 19_000 + usize::from(it) * 211 % 900].into()))
    }

    fn take_snapshot(&mut self) -> Checked {
        self.step(Input::SnapshotNow { id: AdminRequestId(0) });
        self.run_until("it has a snapshot", |_, it| matches!(it.snapshot_results[..], [(_, Ok(_))]))
            .map(drop)
    }

    fn check_files(&self) -> Checked {
        check_presence(&self.snapshots, self.dir.level_mark(), true).map_err(text)
    }
}

pub(super) fn membership() -> Membership {
    Membership::of_voters([(NodeId(1), Member { name: NAME.into(), address: "lone:1".into() })])
}

type Keys = [(Bytes, Record)];

fn contents(store: &SharedStore) -> Checked<Vec<(Bytes, Record)>> {
    let mut page = store.list(&ListQuery { limit: 100, ..ListQuery::default() });
    page.load(store.values()).map_err(text).map(|()| page.items)
}
