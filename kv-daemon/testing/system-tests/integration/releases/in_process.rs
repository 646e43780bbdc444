//! Directories of ac9c422, opened with the library: those of its own users, and those of the store
//! on a disk that crashes.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kv_api::transaction::Command;
use kv_service::request::{Condition, Request};
use kv_service::store::Store;
use kv_service::store::command::CommandRules;
use kv_service::store::shared::SharedStore;
use raft_core::membership::LearnerGoal;
use raft_core::node::{Node, NodeOptions, OpenedNode, StoppedNode, create_recovered_node};
use raft_core::proposals::Outcome;
use raft_core::state_machine::{Malformed, RestoreStep, SnapshotSource, StateMachine};
use raft_core::storage::StorageOptions;
use raft_core::storage::disk::Disk;
use raft_core::storage::meta::DataDir;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::transport::NoTransport;
use raft_core::types::{Index, LogPosition, Payload};

use crate::support::files::read_all;
use crate::support::random::Random;
use crate::support::releases::{fixture_names, unpack};
use crate::support::wait_for;

/// The state machine that wrote the archives in `library`.
#[derive(Default)]
struct Words(Vec<Bytes>);

impl StateMachine for Words {
    type Reply = usize;

    fn apply(&mut self, _at: LogPosition, word: &Bytes) -> usize {
        self.0.push(word.clone());
        self.0.len()
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        Box::new(self.0.clone().into_iter())
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        match step {
            RestoreStep::Begin => self.0.clear(),
            RestoreStep::Piece(word) => self.0.push(word),
            RestoreStep::End => {}
        }
        Ok(())
    }
}

const WORDS: [&str; 4] = ["one", "two", "three", "four"];

fn copy_to_simulated_disk(dir: &Path) -> SimulatedDisk {
    let disk = SimulatedDisk::default();
    for (path, contents) in read_all(dir) {
        disk.put_file(path.strip_prefix(dir).unwrap_or(&path).to_str().unwrap(), &contents);
    }
    disk
}

/// Starts the only voter of a cluster, and waits until it has applied its log. `None` if the disk
/// fails.
fn start<S: StateMachine>(disk: &SimulatedDisk, state: S) -> Option<Node<S>> {
    let dir = DataDir::open(disk.start_process(), None, 0).ok()?;
    let storage = StorageOptions {
        segment_bytes_first: 64 << 10,
        segment_bytes_max: 64 << 10,
        ..StorageOptions::new(1)
    };
    let opened = OpenedNode::read(NodeOptions { storage, ..NodeOptions::default() }, dir).ok()?;
    let node = Node::start(opened, state, NoTransport).ok()?;
    let is_ready = wait_for("the node is ready or has failed", || match node.status().failure {
        Some(_) => Some(false),
        None => node.read(|_| ()).wait().is_ok().then_some(true),
    });
    is_ready.then_some(node)
}

#[test]
fn a_library_node_with_a_long_name_opens_and_can_be_recovered() {
    let sandbox = unpack("ac9c422/library/long-name");
    let node = Node::open(sandbox.path("node"), Words::default()).unwrap();
    assert_eq!(node.read(|words| words.0.clone()).wait().unwrap(), WORDS);
    node.stop().unwrap();

    let disk = copy_to_simulated_disk(&sandbox.path("node"));
    let (stopped, mut words) = (StoppedNode::open(disk.start_process()).unwrap(), Words::default());
    let log = stopped.restore(&mut words).unwrap();
    let new_disk: Arc<dyn Disk> = Arc::new(SimulatedDisk::default());
    let meta = create_recovered_node(&new_disk, &stopped, &log, &words, &StorageOptions::new(1));
    assert_eq!(meta.unwrap().name, "n".repeat(255));
}

#[test]
fn a_learner_of_the_library_stays_a_reader() {
    let sandbox = unpack("ac9c422/library/learner");
    let disk = copy_to_simulated_disk(&sandbox.path("learner"));
    let (learner, mut words) = (StoppedNode::open(disk.start_process()).unwrap(), Words::default());
    let membership = learner.restore(&mut words).unwrap().membership;
    assert_eq!(words.0, WORDS);
    assert_eq!(membership.learners(), &[(learner.meta().node_id, LearnerGoal::Reader)].into());

    let disk = copy_to_simulated_disk(&sandbox.path("voter"));
    for count in WORDS.len()..WORDS.len() + 3 {
        let node = start(&disk, Words::default()).expect("the voter starts");
        assert_eq!(node.status().core.membership, membership);
        assert_eq!(node.submit_bytes("more").wait().unwrap(), count + 1);
        node.snapshot_now().wait().unwrap();
        node.stop().unwrap();
    }
}

/// Some directories have a snapshot of ac9c422 and still the whole log.
#[test]
fn replaying_the_log_and_restoring_the_snapshot_give_the_same_store() {
    let special = "ac9c422/special/arriving-in-snapshot".to_owned();
    let mut compared_count = 0;
    for name in fixture_names("ac9c422").into_iter().chain([special]) {
        let sandbox = unpack(&name);
        for dir in sandbox.root().read_dir().unwrap() {
            let disk = copy_to_simulated_disk(&dir.unwrap().path());
            let node = StoppedNode::open(disk.start_process()).unwrap();
            let log = node.read_log().unwrap();
            if log.snapshot.is_none() || log.log_start.index != Index::ZERO {
                continue;
            }
            let (mut restored, mut replayed) = (SharedStore::new(), SharedStore::new());
            node.restore(&mut restored).unwrap();
            for entry in &log.entries {
                if let Payload::Command(command) = &entry.payload {
                    replayed.apply(entry.position, command);
                }
            }
            assert_eq!(replayed.view().digest(), restored.view().digest(), "{name}");
            assert!(replayed.view() == restored.view(), "{name}");
            compared_count += 1;
        }
    }
    assert!(2 <= compared_count, "only {compared_count} directories have both");
}

/// Starts a node as the daemon does, and returns its store once the shard map is in force.
fn start_store(disk: &SimulatedDisk) -> Option<(Node<SharedStore>, SharedStore)> {
    let store = SharedStore::new();
    let node = start(disk, store.clone())?;
    if let Some(command) = store.view().legacy_map_command() {
        // A snapshot may be due at any entry, also before the map is confirmed.
        node.snapshot_now().wait().ok()?;
        let Outcome::Applied { .. } = node.propose(command, None).wait() else { return None };
    }
    Some((node, store))
}

#[test]
fn a_crash_at_any_step_of_the_first_start_and_snapshot_loses_nothing() {
    let directories = [
        ("log-only-kill", "n1"),
        ("snapshots-kill", "n1"),
        ("map-only-clean", "a1"),
        ("map-changed-kill", "b1"),
    ];
    let mut random = Random::new(1);
    for (name, dir) in directories {
        let old_disk = copy_to_simulated_disk(&unpack(&format!("ac9c422/{name}")).path(dir));
        let reopen = |disk: &SimulatedDisk| start_store(disk).expect("the node starts").1.view();
        let before_write: Store = reopen(&old_disk.durable_image());
        assert!(0 < before_write.key_count() || before_write.ownership().is_some());
        let mut keys = (0..).map(|number| Bytes::from(format!("new{number}")));
        let key = keys.find(|key| before_write.get(key).is_ok()).unwrap();
        let put = Request::Put { key, value: "v".into(), condition: Condition::default() };
        let put = Command::encode_request(&put).unwrap();
        let mut after_write = before_write.clone();
        after_write.apply(&put);

        for step in 0.. {
            let disk = old_disk.durable_image();
            disk.stop_after_ops(Some(step));
            let is_acknowledged = start_store(&disk).is_some_and(|(node, _)| {
                let outcome = node.propose(put.clone(), None).wait();
                let _ = node.snapshot_now().wait();
                matches!(outcome, Outcome::Applied { .. })
            });
            let some_changes = disk.crash_image(|_| random.below(2) == 0);
            for image in [disk.durable_image(), some_changes, disk.image_with_all_changes()] {
                let store = reopen(&image);
                let is_whole = store == after_write || !is_acknowledged && store == before_write;
                assert!(is_whole, "{name}, stopped after {:?}", disk.recent_ops().last());
            }
            if !disk.has_stopped() {
                assert!(is_acknowledged && 10 < step, "{name} ended after {step} steps");
                break;
            }
        }
    }
}
