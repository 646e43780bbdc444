//! Values in files, with a small map as the state machine: packing, collection, crashes, damage,
//! catching up and recovery.

#[cfg(feature = "encryption")]
mod damaged_packs;
#[cfg(feature = "encryption")]
mod linked_segments;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_core::codec::{FRAME_BYTES_MAX, FrameDecoder, encode_frame};
use raft_core::config::Config;
use raft_core::internal::{LogWriter, Setup, SnapshotFileReader};
use raft_core::membership::Membership;
use raft_core::message::Message;
use raft_core::node::{
    StoppedNode, create_recovered_node, form, form_with_state, packs_for_new_cluster,
};
use raft_core::prelude::*;
use raft_core::replica::{Input, Replica};
use raft_core::state_machine::SpacePriority;
use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::DataDir;
use raft_core::storage::simulated_disk::{Crash, OpKind, SimulatedDisk};
use raft_core::storage::{FileRemover, Storage, StorageOptions};
use raft_core::types::{AdminRequestId, ClusterId, Index, ProposalId, Term, Time};
use raft_core::values::{ValueId, ValueMessage, ValueStats, ValueStore};

use crate::node_support::{TIMEOUT, member, options};
use crate::wal_support::stored::open_node_disk;

const VALUE_BYTES: u64 = 500;

/// A command is a key of one byte, and its new value; an empty value deletes the key.
#[derive(Clone)]
struct Map {
    values: ValueStore,
    references: BTreeMap<u8, Bytes>,
}

impl Map {
    fn new() -> Map {
        let values = ValueStore::default();
        values.set_pack_bytes(4 * VALUE_BYTES);
        values.set_cache_bytes(0);
        Map { values, references: BTreeMap::new() }
    }

    fn get(&self, key: u8) -> Option<Bytes> {
        self.values.read(ValueId::list(&self.references[&key]).next().unwrap()).ok()
    }

    /// The keys that cannot be read. All others must have the right value.
    fn unreadable(&self) -> Vec<u8> {
        let is_unreadable =
            |key: &u8| self.get(*key).inspect(|it| assert_eq!(*it, value(*key))).is_none();
        self.references.keys().copied().filter(is_unreadable).collect()
    }

    #[track_caller]
    fn assert_has(&self, keys: impl IntoIterator<Item = u8>) {
        assert_eq!(Vec::from_iter(self.references.keys().copied()), Vec::from_iter(keys));
        assert_eq!(self.unreadable(), [0u8; 0]);
    }
}

impl StateMachine for Map {
    type Reply = ();

    fn apply(&mut self, _at: LogPosition, command: &Bytes) {
        match command.len() {
            1 => self.references.remove(&command[0]),
            _ => self.references.insert(command[0], self.values.add([command.slice(1..)])),
        };
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        Box::new(self.clone())
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        match step {
            RestoreStep::Begin => self.references.clear(),
            RestoreStep::Piece(it) => _ = self.references.insert(it[0], self.values.hold(&it[1..])),
            RestoreStep::End => {}
        }
        Ok(())
    }

    fn space_priority(&self, command: &Bytes) -> SpacePriority {
        if command.len() == 1 { SpacePriority::FreesSpace } else { SpacePriority::Ordinary }
    }

    fn value_store(&self) -> Option<&ValueStore> {
        Some(&self.values)
    }
}

impl SnapshotSource for Map {
    fn next_piece(&mut self) -> Option<Bytes> {
        self.references.pop_first().map(|(key, ids)| [&[key], &ids[..]].concat().into())
    }

    fn value_ids(&self) -> Vec<ValueId> {
        self.references.values().flat_map(|ids| ValueId::list(ids)).collect()
    }
}

fn value(key: u8) -> Vec<u8> {
    format!("v{key:03}").repeat(VALUE_BYTES as usize / 4).into()
}

fn put(key: u8) -> Vec<u8> {
    [vec![key], value(key)].concat()
}

fn storage_options() -> StorageOptions {
    StorageOptions { seed: 1, ..options().storage }
}

fn files(disk: &SimulatedDisk, suffix: &str) -> Vec<String> {
    disk.paths().into_iter().filter(|path| path.ends_with(suffix)).collect()
}

/// The pack that has the value of `key`, and the offset.
fn find(disk: &SimulatedDisk, key: u8) -> Option<(String, u64)> {
    let value = value(key);
    files(disk, ".pack").into_iter().find_map(|path| {
        let offset = disk.contents(&path)?.windows(value.len()).position(|it| it == value)?;
        Some((path, offset as u64))
    })
}

/// Flips a bit in the value of `key`, and returns its pack.
fn damage(disk: &SimulatedDisk, key: u8) -> String {
    let (path, offset) = find(disk, key).unwrap();
    disk.flip_bit(&path, 8 * offset + 77);
    path
}

/// The state in a directory, with everything in its log applied.
fn stored(disk: &SimulatedDisk) -> Map {
    let mut map = Map::new();
    let image = open_node_disk(&disk.image_with_all_changes()).unwrap();
    StoppedNode::open(image).unwrap().restore(&mut map).unwrap();
    map
}

/// A node without threads.
struct Process {
    replica: Replica<Map>,
    log: LogWriter,
    reader: SnapshotFileReader,
}

impl Process {
    fn pass(&mut self, now: Time) -> Result<Vec<Message>, StorageError> {
        let Process { replica, log, reader } = self;
        replica.step(now, Input::Wake);
        let (work, snapshots) = (replica.take_work(), log.storage().snapshots().clone());
        if let Some(job) = log.segment_job(now) {
            log.adopt_segment(now, job.run());
        }
        let mut inputs = log.run_due_writes(now, Vec::from_iter(work.write), false)?.inputs;
        inputs.extend(work.follower_chunk_requests.into_iter().map(|it| reader.read_chunk(it)));
        inputs.extend(work.restore_piece_request.map(|it| reader.read_piece(&it)));
        if let Some(mut job) = work.snapshot_job {
            let mut writer = snapshots.new_writer(job.position, &job.membership)?;
            writer.name_values(job.source.value_ids())?;
            while let Some(piece) = job.source.next_piece() {
                writer.write_piece(&piece)?;
            }
            inputs.push(Input::SnapshotWritten(writer.finish()?));
        }
        log.take_removal_job().map_or(Ok(()), |job| FileRemover::default().run(job))?;
        log.reserve_job().into_iter().for_each(|job| job.run());
        work.value_jobs.into_iter().for_each(|mut job| while job.step(&snapshots) {});
        inputs.into_iter().for_each(|input| replica.step(now, input));
        Ok(work.send)
    }
}

/// Nodes in simulated time, numbered from 0.
struct Cluster {
    disks: Vec<SimulatedDisk>,
    running: BTreeMap<usize, Process>,
    now: Time,
    last_id: u64,
}

impl Cluster {
    fn new(size: u64) -> Cluster {
        Cluster::on((0..size).map(SimulatedDisk::new).collect())
    }

    fn on(disks: Vec<SimulatedDisk>) -> Cluster {
        let mut cluster = Cluster { disks, running: BTreeMap::new(), now: Time(0), last_id: 0 };
        (0..cluster.disks.len()).for_each(|node| cluster.start(node));
        cluster.leader();
        cluster.run(20);
        cluster
    }

    fn start(&mut self, node: usize) {
        self.running.remove(&node);
        let (id, me) = member(node as u64 + 1);
        let disk = open_node_disk(&self.disks[node]).unwrap();
        let mut dir = DataDir::open(disk.clone(), Some(&me.name), id.0).unwrap();
        if dir.meta().cluster.is_none() {
            let membership = Membership::of_voters((1..=self.disks.len() as u64).map(member));
            form(&mut dir, &membership, &storage_options()).unwrap();
        }
        let (storage, recovered) = Storage::open(disk, dir.meta(), storage_options()).unwrap();
        let (id, seed, map) = (dir.meta().node_id, id.0 + self.now.0, Map::new());
        let config = Config { id, seed, chunk_bytes: 600, ..options().config };
        let reader = SnapshotFileReader::new(storage.snapshots().clone());
        let setup = Setup {
            config,
            waiting_max: 1000,
            defers_state_calls: false,
            log_bytes_max: None,
            watches_space: true,
        };
        let (replica, log) = setup.assemble((storage, recovered), map, self.now).unwrap();
        self.running.insert(node, Process { replica, log, reader });
    }

    fn run(&mut self, millis: u64) {
        for _ in 0..millis / 5 {
            self.now = self.now + Duration::from_millis(5);
            let mut wire = bytes::BytesMut::new();
            for (node, process) in &mut self.running {
                match process.pass(self.now) {
                    _ if self.disks[*node].has_stopped() => {
                        process.replica.step(self.now, Input::Failed)
                    }
                    sent => sent
                        .unwrap()
                        .iter()
                        .for_each(|it| encode_frame(ClusterId(1), it, &mut wire)),
                }
            }
            while let Some((_, message)) =
                FrameDecoder::new(FRAME_BYTES_MAX).decode(&mut wire).unwrap()
            {
                self.input(message.to.0 as usize - 1, Input::Receive(message));
            }
        }
    }

    #[track_caller]
    fn until(&mut self, condition: impl Fn(&Cluster) -> bool) {
        let deadline = self.now + Duration::from_secs(60);
        while !condition(self) {
            assert!(
                self.now < deadline,
                "{:?}",
                Vec::from_iter(self.running.keys().map(|it| self.stats(*it)))
            );
            self.run(5);
        }
    }

    fn input(&mut self, node: usize, input: Input) {
        if let Some(process) = self.running.get_mut(&node) {
            process.replica.step(self.now, input);
        }
    }

    fn leader(&mut self) -> usize {
        let find = |cluster: &Cluster| {
            let leads =
                |it: &Replica<Map>| it.raft().status().is_ready_leader && !it.is_restoring();
            cluster.running.iter().find(|(_, it)| leads(&it.replica)).map(|(node, _)| *node)
        };
        self.until(|it| find(it).is_some());
        find(self).unwrap()
    }

    fn apply(&mut self, commands: impl IntoIterator<Item = Vec<u8>>) {
        let leader = self.leader();
        for command in commands {
            self.last_id += 1;
            let (id, command) = (ProposalId(self.last_id), command.into());
            self.input(leader, Input::Propose { id, command, deadline: Time::NEVER });
        }
        self.run(60);
    }

    fn delete(&mut self, keys: impl IntoIterator<Item = u8>) {
        self.apply(keys.into_iter().map(|key| vec![key]));
    }

    fn snapshot(&mut self) {
        (0..self.disks.len())
            .for_each(|it| self.input(it, Input::SnapshotNow { id: AdminRequestId(1) }));
        self.run(20);
    }

    fn pack(&mut self, keys: Range<u8>) {
        self.apply(keys.map(put));
        self.snapshot();
    }

    /// Stops a follower. Returns the leader, the other follower, and that one.
    fn stop_follower(&mut self) -> [usize; 3] {
        let leader = self.leader();
        self.running.remove(&((leader + 2) % 3));
        [leader, (leader + 1) % 3, (leader + 2) % 3]
    }

    #[track_caller]
    fn catch_up(&mut self, node: usize) {
        let leader = self.leader();
        let applied = self.running[&leader].replica.applied();
        self.until(|it| {
            applied <= it.running[&node].replica.applied() || it.disks[node].has_stopped()
        });
    }

    fn map(&self, node: usize) -> &Map {
        self.running[&node].replica.state()
    }

    fn stats(&self, node: usize) -> ValueStats {
        self.map(node).values.stats()
    }
}

#[test]
fn a_snapshot_packs_only_new_live_values_and_a_start_reads_none() {
    let mut cluster = Cluster::new(1);
    cluster.apply((0..12).map(put));
    cluster.delete(8..12);
    cluster.snapshot();
    cluster.pack(4..8);
    assert_eq!((cluster.stats(0).packs, cluster.stats(0).unpacked_bytes), (2, 0));
    let cluster = Cluster::on(vec![cluster.disks[0].durable_image()]);
    assert_eq!(cluster.stats(0).reads, 0);

    let values = &cluster.map(0).values;
    values.set_cache_bytes(2000);
    values.read_once(ValueId::of(&value(7))).unwrap();
    assert_eq!(values.stats().cached_bytes, 0);
    cluster.map(0).assert_has(0..8);
    assert!(values.stats().cached_bytes <= 2000 && values.cached(ValueId::of(&value(7))).is_some());
}

#[test]
fn an_idle_node_frees_what_no_view_holds() {
    let mut cluster = Cluster::new(1);
    cluster.pack(0..60);
    let view = cluster.map(0).clone();
    cluster.delete(10..60);
    cluster.pack(0..1);
    cluster.pack(0..1);
    cluster.run(10_000);
    view.assert_has(0..60);
    drop(view);
    cluster.until(|it| it.stats(0).file_bytes < 23 * VALUE_BYTES);
    cluster.delete(0..10);
    cluster.until(|it| files(&it.disks[0], ".pack").is_empty());
    cluster.pack(0..10);
    stored(&cluster.disks[0]).assert_has(0..10);
}

#[test]
fn small_packs_are_merged() {
    let mut cluster = Cluster::new(1);
    cluster.map(0).values.set_pack_bytes(1 << 20);
    (0..40).for_each(|key| cluster.pack(key..key + 1));
    cluster.until(|it| it.stats(0).packs < 16);
    stored(&cluster.disks[0]).assert_has(0..40);
}

#[test]
fn the_fallback_keeps_its_values_also_after_a_restart() {
    let mut cluster = Cluster::new(1);
    cluster.pack(0..4);
    let fallback = files(&cluster.disks[0], ".snap");
    cluster.delete(0..3);
    cluster.pack(4..20);
    cluster.start(0);
    cluster.run(20_000);
    let disk = cluster.disks[0].durable_image();
    assert!((0..4).all(|key| find(&disk, key).is_some()));
    let newest = files(&disk, ".snap").into_iter().find(|it| !fallback.contains(it)).unwrap();
    disk.flip_bit(&newest, 8 * (4096 + 20));
    Cluster::on(vec![disk]).map(0).assert_has(3..20);
}

#[test]
fn a_crash_at_any_step_of_packing_and_merging_loses_nothing() {
    for operations in 0.. {
        let disk = SimulatedDisk::new(operations);
        let mut cluster = Cluster::on(vec![disk.clone()]);
        cluster.pack(0..24);
        cluster.delete(0..20);
        cluster.apply((24..29).map(put));
        disk.stop_after_ops(Some(operations));
        let is_collected = |it: &Cluster| it.stats(0).file_bytes < 14 * VALUE_BYTES;
        cluster.until(|it| disk.has_stopped() || is_collected(it));
        if !disk.has_stopped() {
            return assert!(30 < operations && 0 < cluster.stats(0).reads, "nothing was merged");
        }
        drop(cluster);
        disk.crash_images().iter().for_each(|(_, image)| stored(image).assert_has(20..29));
        // The next process must not rely on what only seems durable.
        disk.crash(Crash::Process);
        disk.clear_faults();
        Cluster::on(vec![disk.clone()]).until(is_collected);
        disk.crash_images().iter().for_each(|(_, image)| stored(image).assert_has(20..29));
    }
}

#[test]
fn a_crash_at_any_step_of_receiving_leaves_no_snapshot_without_its_values() {
    for operations in 0.. {
        let mut cluster = Cluster::new(3);
        cluster.apply((0..2).map(put));
        let [.., behind] = cluster.stop_follower();
        cluster.pack(2..9);
        cluster.start(behind);
        let disk = cluster.disks[behind].clone();
        disk.stop_after_ops(Some(operations));
        cluster.catch_up(behind);
        if !disk.has_stopped() {
            stored(&disk.durable_image()).assert_has(0..9);
            return assert!(20 < operations);
        }
        assert!(disk.crash_images().iter().all(|(_, it)| stored(it).unreadable().is_empty()));
        disk.crash(Crash::Power);
        disk.clear_faults();
        let kept_count = (0..9).filter(|key| find(&disk, *key).is_some()).count() as u64;
        cluster.start(behind);
        cluster.catch_up(behind);
        cluster.map(behind).assert_has(0..9);
        assert!(cluster.stats(behind).fetched_bytes <= (9 - kept_count) * VALUE_BYTES);
    }
}

#[test]
fn only_missing_values_travel_and_from_another_peer_if_need_be() {
    let mut cluster = Cluster::new(3);
    cluster.pack(0..50);
    cluster.apply((50..55).map(put));
    let leader = cluster.leader();
    let behind = (leader + 1) % 3;
    let paused = cluster.running.remove(&behind).unwrap();
    cluster.pack(55..58);
    damage(&cluster.disks[leader], 56);
    cluster.running.insert(behind, paused);
    cluster.catch_up(behind);
    assert_eq!(cluster.stats(behind).fetched_bytes, 3 * VALUE_BYTES);
    stored(&cluster.disks[behind].durable_image()).assert_has(0..58);
}

#[test]
fn fetched_values_survive_new_snapshots_and_a_new_leader() {
    let mut cluster = Cluster::new(3);
    let [leader, _, behind] = cluster.stop_follower();
    cluster.pack(0..240);
    cluster.start(behind);
    cluster.until(|it| 0 < it.stats(behind).fetched_bytes);
    (240..243).for_each(|key| cluster.pack(key..key + 1));
    assert_eq!(files(&cluster.disks[leader], ".snap").len(), 3, "the one being sent stays");
    let stats = cluster.stats(behind);
    assert!(0 < stats.wanted_bytes && stats.unpacked_bytes < 16 * VALUE_BYTES, "{stats:?}");
    cluster.running.remove(&leader);
    cluster.catch_up(behind);
    cluster.map(behind).assert_has(0..243);
    assert_eq!(cluster.stats(behind).fetched_bytes, 243 * VALUE_BYTES);
}

#[test]
fn a_flipped_bit_costs_at_most_the_value_that_has_it() {
    let mut cluster = Cluster::new(1);
    cluster.pack(0..4);
    let disk = &cluster.disks[0];
    let path = &files(disk, ".pack")[0];
    let offsets = [0, 1, 2, 3].map(|key| find(disk, key).unwrap().1);
    let length = disk.contents(path).unwrap().len() as u64;
    for at in (0..length).filter(|at| at % 7 == 0 || length - 8 <= *at) {
        disk.flip_bit(path, 8 * at + at % 8);
        let hit = offsets.iter().position(|it| (*it..it + VALUE_BYTES).contains(&at));
        assert_eq!(stored(disk).unreadable(), Vec::from_iter(hit.map(|key| key as u8)), "at {at}");
        disk.flip_bit(path, 8 * at + at % 8);
    }
    // Neither the index nor the length of the first record.
    disk.truncate(path, length - 20);
    disk.flip_bit(path, 8 * 32);
    assert_eq!(stored(disk).unreadable().len(), 1);
}

#[test]
fn damage_is_repaired_at_once_although_a_peer_is_down() {
    let mut cluster = Cluster::new(3);
    cluster.pack(0..12);
    let [leader, follower, stopped] = cluster.stop_follower();
    for node in [leader, follower] {
        let bad_pack = damage(&cluster.disks[node], 5);
        assert_eq!(cluster.map(node).unreadable(), [5]);
        assert_eq!(cluster.stats(node).damaged, 1);
        cluster.run(30);
        cluster.map(node).assert_has(0..12);
        cluster.until(|it| !it.disks[node].paths().contains(&bad_pack));
        stored(&cluster.disks[node].durable_image()).assert_has(0..12);
        assert_eq!((cluster.stats(node).damaged, cluster.stats(node).repaired), (0, 1));
    }

    let disk = cluster.disks[stopped].clone();
    let packs = files(&disk, ".pack");
    disk.remove(&packs[0]).unwrap();
    disk.truncate(&packs[1], 3 * VALUE_BYTES);
    cluster.start(stopped);
    cluster.until(|_| !disk.paths().contains(&packs[1]));
    assert_eq!(cluster.stats(stopped).fetched_bytes, 6 * VALUE_BYTES);
    stored(&disk).assert_has(0..12);
}

#[test]
fn a_lost_value_holds_up_no_follower_and_ends_when_it_is_deleted_or_written_again() {
    for (command, keys) in [(vec![8], 0..8), (put(8), 0..9)] {
        let mut cluster = Cluster::new(3);
        let [leader, follower, behind] = cluster.stop_follower();
        cluster.pack(0..9);
        _ = [leader, follower].map(|node| damage(&cluster.disks[node], 8));
        cluster.start(behind);
        cluster.run(20_000);
        assert_eq!(cluster.map(leader).unreadable(), [8]);
        assert!(cluster.stats(leader).reads < 100, "retries back off");
        assert_eq!(cluster.map(behind).unreadable(), [8]);
        cluster.apply([command]);
        cluster.catch_up(behind);
        (0..3).for_each(|node| cluster.map(node).assert_has(keys.clone()));
    }
}

#[test]
fn a_follower_catches_up_while_the_last_copy_is_on_a_member_that_is_down() {
    let mut cluster = Cluster::new(3);
    let [leader, keeper, behind] = cluster.stop_follower();
    cluster.pack(0..9);
    damage(&cluster.disks[leader], 8);
    cluster.running.remove(&keeper);
    cluster.start(behind);
    cluster.catch_up(behind);
    cluster.pack(9..12);
    cluster.start(behind);
    cluster.catch_up(behind);
    assert_eq!(
        (cluster.map(behind).references.len(), cluster.map(behind).unreadable()),
        (12, vec![8])
    );
    cluster.start(keeper);
    cluster.until(|it| it.stats(leader).damaged + it.stats(behind).damaged == 0);
    [leader, behind].into_iter().for_each(|node| cluster.map(node).assert_has(0..12));
}

#[test]
fn a_read_error_that_passes_loses_nothing_on_a_single_node() {
    let mut cluster = Cluster::new(1);
    cluster.pack(0..4);
    cluster.disks[0].fail_nth(OpKind::Read, 1);
    assert_eq!(cluster.map(0).unreadable().len(), 1);
    cluster.run(1000);
    assert_eq!(cluster.stats(0).damaged, 0);
    stored(&cluster.disks[0]).assert_has(0..4);
}

#[test]
fn a_value_that_is_written_again_does_not_rely_on_its_unread_copy() {
    let mut cluster = Cluster::new(1);
    cluster.pack(0..2);
    damage(&cluster.disks[0], 0);
    cluster.pack(0..2);
    cluster.start(0);
    cluster.run(1000);
    cluster.map(0).assert_has(0..2);
}

#[test]
fn the_pack_of_another_node_is_refused() {
    let mut cluster = Cluster::new(3);
    cluster.pack(0..4);
    let (path, disk) = (&files(&cluster.disks[0], ".pack")[0], cluster.disks[1].durable_image());
    disk.put_file(path, &cluster.disks[0].contents(path).unwrap());
    let error = StoppedNode::open(Arc::new(disk)).unwrap().restore(&mut Map::new()).unwrap_err();
    assert!(error.to_string().contains("must not be mixed"), "{error}");
}

#[test]
fn values_can_fill_most_of_a_disk_and_deletes_free_it() {
    let disk = SimulatedDisk::new(1);
    disk.resize(4 << 20);
    let mut cluster = Cluster::on(vec![disk]);
    cluster.map(0).values.set_pack_bytes(1 << 20);
    let fill = |cluster: &mut Cluster, keys: Range<u8>| {
        keys.for_each(|key| cluster.apply([vec![key; 20_000]]));
        cluster.map(0).references.len()
    };
    let count = fill(&mut cluster, 0..210);
    assert!((140..200).contains(&count), "{count}");
    cluster.delete((0..120).step_by(4));
    cluster.run(5000);
    // Until it is packed, a value needs room twice, so a write may be refused for a moment.
    let new_count = fill(&mut cluster, 210..255);
    assert!(count - 8 <= new_count, "{count}, then {new_count}");
    assert!(cluster.map(0).references.keys().all(|key| cluster.map(0).get(*key).is_some()));
}

#[test]
fn recovery_carries_all_readable_values_along() {
    let mut cluster = Cluster::new(3);
    cluster.pack(0..9);
    cluster.apply((9..12).map(put));
    let (old_disk, new_disk) = (cluster.disks[0].durable_image(), SimulatedDisk::new(9));
    damage(&old_disk, 3);
    let (old, mut map) = (StoppedNode::open(Arc::new(old_disk.clone())).unwrap(), Map::new());
    let digest = old_disk.digest();
    let log = old.restore(&mut map).unwrap();
    create_recovered_node(&new_disk.start_process(), &old, &log, &map, &storage_options()).unwrap();
    assert_eq!((old_disk.digest(), map.values.stats().damaged), (digest, 1));
    let cluster = Cluster::on(vec![new_disk.durable_image()]);
    assert_eq!((cluster.map(0).references.len(), cluster.map(0).unreadable()), (12, vec![3]));
}

#[test]
fn recovery_reports_the_values_that_no_directory_has() {
    let disk = SimulatedDisk::new(1);
    form_from_spilled_values(disk.start_process());
    let (good, bad) = (disk.durable_image(), disk.durable_image());
    damage(&bad, 3);
    let old = [bad.start_process(), good.start_process()];
    for (old, lost) in [(&old[..1], vec![3]), (&old[..], vec![])] {
        let (new, mut map) = (SimulatedDisk::new(9).start_process(), Map::new());
        let report = Node::recover_on(old, new.clone(), Map::new()).unwrap();
        StoppedNode::open(new).unwrap().restore(&mut map).unwrap();
        assert_eq!((report.lost_values.len(), map.unreadable()), (lost.len(), lost));
    }
}

#[test]
fn a_saved_state_is_restored_only_with_all_its_values() {
    let (dir, mut saved) = (tempfile::tempdir().unwrap(), Map::new());
    (0..3).for_each(|key| saved.apply(LogPosition::ORIGIN, &put(key).into()));
    let restore = |value_count: usize| {
        let (mut snapshot, mut map) = (saved.snapshot(), Map::new());
        let ids = snapshot.value_ids();
        map.restore(RestoreStep::Begin).unwrap();
        while let Some(piece) = snapshot.try_next_piece().unwrap() {
            map.restore(RestoreStep::Piece(piece)).unwrap();
        }
        map.restore(RestoreStep::End).unwrap();
        map.values.add(ids[..value_count].iter().map(|id| saved.values.read_once(*id).unwrap()));
        Node::restore(dir.path(), None, map)
    };
    let error = restore(2).unwrap_err();
    assert!(error.to_string().contains("lacks the value"), "{error}");
    restore(3).unwrap();
    let (disk, mut map) = (raft_core::storage::disk::FileDisk::read_only(dir.path()), Map::new());
    StoppedNode::open(Arc::new(disk)).unwrap().restore(&mut map).unwrap();
    map.assert_has(0..3);
}

#[test]
fn a_backup_has_the_values() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name);
    let node = Node::open(path("old"), Map::new()).unwrap();
    (0..3).for_each(|key| node.submit_bytes(put(key)).wait().unwrap());
    node.back_up(path("backup")).unwrap();
    Node::restore_backup(path("backup"), path("new"), None, Map::new()).unwrap();
    let node = Node::open(path("new"), Map::new()).unwrap();
    node.read(Map::clone).wait().unwrap().assert_has(0..3);
}

/// Forms a cluster from a state that never is in memory as a whole, and reads it back.
fn form_from_spilled_values(disk: Arc<dyn Disk>) {
    let mut dir = DataDir::open(disk.clone(), Some("node1"), 1).unwrap();
    let (membership, mut map) = (Membership::of_voters([member(1)]), Map::new());
    let (last, options) = (LogPosition::new(Index(9), Term(1)), storage_options());
    let packs = packs_for_new_cluster(&dir, &membership, &map.values, &options).unwrap();
    for key in 0..30 {
        map.apply(last, &put(key).into());
        packs.spill().unwrap();
        assert!(map.values.stats().unpacked_bytes < 4 * VALUE_BYTES);
    }
    form_with_state(&mut dir, &membership, last, &map, &options).unwrap();
    drop(dir);
    let mut map = Map::new();
    StoppedNode::open(disk).unwrap().restore(&mut map).unwrap();
    map.assert_has(0..30);
    assert_eq!(map.values.stats().packs, 8);
}

#[test]
fn a_new_cluster_can_begin_with_more_values_than_memory() {
    form_from_spilled_values(SimulatedDisk::new(1).start_process());
}

#[cfg(feature = "encryption")]
#[test]
fn packs_are_encrypted() {
    let disk = SimulatedDisk::new(1);
    let encrypted =
        raft_core::storage::encrypted::EncryptedDisk::open(disk.start_process(), &[7; 32]);
    form_from_spilled_values(Arc::new(encrypted.unwrap()));
    assert_eq!(find(&disk, 1), None);
}

#[test]
fn a_malformed_message_is_refused() {
    let id = ValueId::of(&[0; 600_000]);
    for message in [ValueMessage::Request(vec![id]), ValueMessage::Answer(vec!["value".into()])] {
        let data = message.encode().side().unwrap().0.clone();
        assert_eq!(ValueMessage::decode(&data), Ok(message));
        assert!((2..data.len()).all(|end| ValueMessage::decode(&data.slice(..end)).is_err()));
    }
    let mut cluster = Cluster::new(1);
    let body = ValueMessage::Request(vec![id, id]).encode();
    let too_much = Message { from: NodeId(2), to: NodeId(1), term: Term(99), id: 1, body };
    cluster.input(0, Input::Receive(too_much));
    let replica = &mut cluster.running.get_mut(&0).unwrap().replica;
    assert!(replica.take_work().value_jobs.is_empty() && replica.raft().status().is_ready_leader);
}

#[test]
fn nodes_catch_up_and_repair_over_tcp() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let transports = [(); 2].map(|()| TcpTransport::bind("127.0.0.1:0").unwrap());
    let open = |node: usize, mut member_options: MemberOptions| {
        (member_options.node, member_options.form_after) = (options(), Some(Duration::ZERO));
        Node::open_member(dirs[node].path(), member_options, Map::new(), transports[node].clone())
            .unwrap()
    };
    let first = open(0, MemberOptions::form([transports[0].address()]));
    (0..20).for_each(|key| first.submit_bytes(put(key)).wait().unwrap());
    first.snapshot_now().wait().unwrap();
    let first_map = first.read(Map::clone).wait().unwrap();
    let second = open(1, MemberOptions::join([transports[0].address()]));
    let wait_for = |condition: &dyn Fn() -> bool| {
        let deadline = Instant::now() + TIMEOUT;
        while !condition() {
            assert!(Instant::now() < deadline, "{:?}", second.status());
            std::thread::sleep(Duration::from_millis(5));
        }
    };
    wait_for(&|| second.read(Map::clone).wait().inspect(|map| map.assert_has(0..20)).is_ok());

    let pack = dirs[0].path().join("values/0000000001.pack");
    std::fs::write(&pack, "lost").unwrap();
    wait_for(&|| first_map.unreadable().is_empty() && !pack.exists());
    assert_eq!(first_map.values.stats().fetched_bytes, 4 * VALUE_BYTES);
}
