//! Tests the real storage code on the simulated disk. Acknowledged data must survive all crashes
//! and disk errors. Damage must be reported, unless the damaged data is no longer needed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::membership::{Member, Membership};
use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::DataDir;
use raft_core::storage::simulated_disk::Unsynced;
use raft_core::storage::{Storage, StorageOptions};
use raft_core::types::{
    ClusterId, Entry, HardState, Index, LogPosition, NodeId, Payload, Term, WriteId,
};
use raft_core::write::{RecoveredState, SnapshotWrite, Write};
use sim_tests::internal::{Crash, CrashEffects, MachineDisk, WrongFile, forge};
use sim_tests::plan::{BitRot, DiskError, DiskLatency, FileKind, Machine, WrongFileOrigin};
use sim_tests::rng::Rng;

const CLUSTER: ClusterId = ClusterId(77);

/// The storage of a node that does random work, and the data that it has acknowledged.
struct Node {
    disk: MachineDisk,
    rng: Rng,
    /// What the node's process has open; `None` while no process runs.
    process: Option<(DataDir, Storage)>,
    /// All written entries from index 1 on, except those that a restart showed to be lost.
    entries: Vec<Entry>,
    /// How many of `entries` were acknowledged.
    acknowledged_count: usize,
    /// The newest hard state that was acknowledged.
    acknowledged_hard_state: HardState,
    /// The newest hard state that was written, acknowledged or not.
    written_hard_state: HardState,
    snapshot_position: LogPosition,
    write_count: u64,
    start_count: u64,
}

impl Node {
    /// Creates a node. For a third of the seeds, its files are encrypted.
    ///
    /// Each fault must be tested both with and without encryption. The tests derive their faults
    /// from the seed, in cycles of at most 24 seeds (6 kinds of damage times 4 choices of file). So
    /// encryption is switched on for whole blocks of 24 seeds: 24 to 47, 96 to 119, and so on.
    fn new(seed: u64) -> Node {
        Node::on_disk(MachineDisk::new(seed, seed / 24 % 3 == 1), seed)
    }

    fn on_disk(disk: MachineDisk, seed: u64) -> Node {
        let mut node = Node {
            disk,
            rng: Rng::stream(seed, "the node", 0),
            process: None,
            entries: Vec::new(),
            acknowledged_count: 0,
            acknowledged_hard_state: HardState::default(),
            written_hard_state: HardState { term: Term(1), vote: None },
            snapshot_position: LogPosition::ORIGIN,
            write_count: 0,
            start_count: 0,
        };
        let disk = node.disk.new_process_handle().unwrap();
        let mut dir = DataDir::open(disk.clone(), Some("node1"), seed).unwrap();
        let entry = node.next_entry();
        node.entries.push(entry.clone());
        let mut meta = dir.meta().clone();
        meta.cluster = Some(CLUSTER);
        let initial_log = (node.written_hard_state, vec![entry]);
        Storage::create(disk, &meta, &node.options(), initial_log).unwrap();
        dir.set_cluster(CLUSTER).unwrap();
        (node.acknowledged_count, node.acknowledged_hard_state) = (1, node.written_hard_state);
        node.disk.kill_processes();
        node
    }

    fn options(&self) -> StorageOptions {
        StorageOptions {
            segment_bytes_first: 16 << 10,
            segment_bytes_max: 32 << 10,
            seed: self.start_count,
        }
    }

    fn next_entry(&mut self) -> Entry {
        let position =
            LogPosition::new(Index(self.entries.len() as u64 + 1), self.written_hard_state.term);
        let mut command = vec![0; self.rng.below(3000) as usize];
        // Payloads that are mostly zero test the detection of sectors that were never written.
        if self.rng.coin() {
            command.fill_with(|| self.rng.bits() as u8);
        } else if let Some(last) = command.last_mut() {
            *last = 1;
        }
        Entry { position, payload: Payload::Command(Bytes::from(command)) }
    }

    /// Starts a process and checks that it finds all acknowledged data.
    fn start(&mut self) -> Result<(), StorageError> {
        assert!(self.process.is_none(), "a process is already running");
        self.start_count += 1;
        let disk: Arc<dyn Disk> = self.disk.new_process_handle()?;
        let dir = DataDir::open(disk.clone(), None, 1 << 40)?;
        let (storage, recovered) = Storage::open(disk, dir.meta(), self.options())?;
        assert_eq!(dir.meta().cluster, Some(CLUSTER), "the node has forgotten its cluster");
        self.check_recovered(&recovered);
        self.process = Some((dir, storage));
        Ok(())
    }

    fn check_recovered(&mut self, recovered: &RecoveredState) {
        let RecoveredState { hard_state, snapshot, log_start, entries } = recovered;
        assert!(self.acknowledged_hard_state.term <= hard_state.term, "the term went back");
        if hard_state.term == self.acknowledged_hard_state.term
            && self.acknowledged_hard_state.vote.is_some()
        {
            assert_eq!(hard_state.vote, self.acknowledged_hard_state.vote, "the vote was lost");
        }
        let snapshot_index = snapshot.as_ref().map_or(Index::ZERO, |meta| meta.position.index);
        assert!(log_start.index <= snapshot_index, "entries between snapshot and log are missing");
        let last_index =
            entries.last().map_or(log_start.index, Entry::index).0.max(snapshot_index.0) as usize;
        assert!(
            self.acknowledged_count <= last_index,
            "{} entries were acknowledged, but only {last_index} are left",
            self.acknowledged_count
        );
        assert!(last_index <= self.entries.len(), "recovered entries that were never written");
        for entry in entries {
            assert_eq!(*entry, self.entries[entry.index().0 as usize - 1]);
        }
        self.entries.truncate(last_index);
        self.acknowledged_count = last_index;
        (self.acknowledged_hard_state, self.written_hard_state) = (*hard_state, *hard_state);
        // The log record that registers the newest snapshot may have been lost. Then
        // `snapshot_position` goes back, so that the node takes that snapshot again.
        self.snapshot_position =
            snapshot.as_ref().map_or(LogPosition::ORIGIN, |meta| meta.position);
    }

    /// Does one random operation of a running node. An error ends the process.
    fn random_operation(&mut self) -> Result<(), StorageError> {
        match self.rng.below(12) {
            0 => self.storage().append_empty_batch(),
            1 | 2 => {
                let Some(job) = self.storage().segment_job() else { return Ok(()) };
                // A failed job can be ignored: the next call of `segment_job` returns a new one.
                if let Ok(segment) = job.run() {
                    self.storage().adopt_segment(segment);
                }
                Ok(())
            }
            3 => self.take_snapshot(),
            4 => {
                let vote = self.rng.coin().then_some(NodeId(self.rng.below(3)));
                self.written_hard_state =
                    HardState { term: Term(self.written_hard_state.term.0 + 1), vote };
                self.write(Some(self.written_hard_state), Vec::new(), Vec::new())
            }
            _ => {
                let mut entries = Vec::new();
                for _ in 0..=self.rng.below(4) {
                    let entry = self.next_entry();
                    self.entries.push(entry.clone());
                    entries.push(entry);
                }
                self.write(None, entries, Vec::new())
            }
        }
    }

    fn write(
        &mut self,
        hard_state: Option<HardState>,
        entries: Vec<Entry>,
        snapshots: Vec<SnapshotWrite>,
    ) -> Result<(), StorageError> {
        self.write_count += 1;
        let id = WriteId(self.write_count);
        let write = Write { id, snapshots, hard_state, truncate_from: None, entries };
        let write_result = match self.storage().write(std::slice::from_ref(&write)) {
            Err(StorageError::NoSpace { .. }) => {
                // Make room on the disk. The same write must then succeed.
                self.disk.set_full(false);
                self.storage().write(&[write])
            }
            result => result,
        };
        assert_eq!(write_result?.last_id, id);
        self.acknowledged_count = self.entries.len();
        self.acknowledged_hard_state = self.written_hard_state;

        // After a write, the only unsynced changes may be file deletions and changes to `.tmp`
        // files.
        let unsynced_changes = self.disk.unsynced();
        let may_be_lost = |item: &Unsynced| match item {
            Unsynced::DirectoryChange(change) => {
                change.starts_with("remove") || change.ends_with(".tmp")
            }
            Unsynced::Length { path } | Unsynced::Sector { path, .. } => path.ends_with(".tmp"),
        };
        assert!(unsynced_changes.iter().all(may_be_lost), "{unsynced_changes:?}");
        // After 10% of the writes (ppm: parts per million), recover from a copy of the synced data.
        if self.rng.chance_ppm(100_000) {
            let disk_copy = self.disk.handle_for_copy(&self.disk.durable_image())?;
            let meta = self.process.as_ref().expect("a process runs").0.meta().clone();
            let (_, recovered) = Storage::open(disk_copy, &meta, self.options())?;
            self.check_recovered(&recovered);
        }
        Ok(())
    }

    fn take_snapshot(&mut self) -> Result<(), StorageError> {
        let position = self.entries[self.acknowledged_count - 1].position;
        if position.index <= self.snapshot_position.index {
            return Ok(());
        }
        let member = Member { name: "node1".into(), address: "a:1".into() };
        let membership = Membership::of_voters([(NodeId(1), member)]);
        let write_result = (|| {
            let mut writer = self.storage().snapshots().new_writer(position, &membership)?;
            for piece in 1..=self.rng.range(1..20) {
                writer.write_piece(&vec![piece as u8; 700])?;
            }
            writer.finish()
        })();
        let meta = match write_result {
            // A snapshot that fails for lack of room does no harm.
            Err(StorageError::NoSpace { .. }) => {
                self.disk.set_full(false);
                return Ok(());
            }
            result => result?,
        };
        self.snapshot_position = position;
        self.write(None, Vec::new(), vec![SnapshotWrite::RecordInLog(meta)])
    }

    fn storage(&mut self) -> &mut Storage {
        &mut self.process.as_mut().expect("a process runs").1
    }

    fn crash(&mut self, crash: Crash) -> CrashEffects {
        let effects = self.disk.crash(crash);
        self.process = None;
        effects
    }
}

fn arm_random_fault(disk: &MachineDisk, rng: &mut Rng) {
    let operations_before_fault = rng.below(30) as u32;
    match rng.below(6) {
        0 => disk.inject_error(DiskError::Read, operations_before_fault),
        1 => disk.inject_error(DiskError::Write, operations_before_fault),
        2 => disk.inject_error(DiskError::ShortWrite, operations_before_fault),
        3 => disk.inject_error(DiskError::Sync, operations_before_fault),
        4 => disk.set_full(true),
        _ => disk.stop_after_ops(Some(u64::from(operations_before_fault))),
    }
}

#[test]
fn acknowledged_data_survives_crashes_and_disk_errors() {
    let (mut crashes, mut crashes_with_loss, mut damage_reports) = (0, 0, 0);
    for seed in 0..400 {
        let mut node = Node::new(seed);
        let power_crash = if seed % 4 == 0 { Crash::PowerAndDamage } else { Crash::Power };
        let mut is_damaged = false;
        for _ in 0..60 {
            let mut rng = node.rng.clone();
            if rng.chance_ppm(150_000) {
                arm_random_fault(&node.disk, &mut rng);
            }
            node.rng = rng;
            let result =
                if node.process.is_some() { node.random_operation() } else { node.start() };
            match result {
                Err(error) if error.is_damage() => {
                    assert!(
                        is_damaged,
                        "seed {seed}: nothing was damaged, but a start reports: {error}"
                    );
                    damage_reports += 1;
                    break;
                }
                Err(StorageError::NoSpace { .. }) if node.process.is_none() => {
                    node.disk.set_full(false);
                }
                Ok(()) if !node.rng.chance_ppm(100_000) => continue,
                _ => {}
            }
            let crash = *node.rng.pick(&[Crash::Process, power_crash, power_crash]);
            let effects = node.crash(crash);
            is_damaged |= effects.has_damage;
            crashes_with_loss += u64::from(effects.lost_anything());
            crashes += 1;
        }
    }
    assert!(
        2000 < crashes && 500 < crashes_with_loss,
        "{crashes} crashes, {crashes_with_loss} with losses"
    );
    assert!(5 < damage_reports, "{damage_reports} starts reported damage");
}

#[test]
fn damage_is_reported_or_does_no_harm() {
    let rots = BitRot::ALL;
    let kinds = [FileKind::Wal, FileKind::Snapshot, FileKind::Meta];
    // Both tables are indexed by the kind of damage (`BitRot`), and then by the kind of file.
    let mut report_counts = [[0; 3]; 6];
    let mut damage_counts = [[0; 3]; 6];
    for seed in 0..1800 {
        let (rot_index, kind_index) = (seed as usize % 6, [0, 0, 1, 2][seed as usize / 6 % 4]);
        let mut node = Node::new(seed);
        node.start().unwrap();
        let operation_count = node.rng.below(40);
        (0..operation_count).for_each(|_| node.random_operation().unwrap());
        let Some(damaged_file) = node.disk.inject_rot(rots[rot_index], kinds[kind_index]) else {
            continue;
        };
        damage_counts[rot_index][kind_index] += 1;
        // The hardest case is damage in the last batch (the records of one write) of the log:
        // recovery must not mistake that damage for an unfinished write. To reach this case often,
        // 70% of the runs write nothing after the damage.
        let operations_after_damage =
            if node.rng.chance_ppm(700_000) { 0 } else { node.rng.below(20) };
        for _ in 0..operations_after_damage {
            // The running process may already notice the damage, for example when it tries to
            // remove a file that is gone.
            if let Err(error) = node.random_operation() {
                assert!(
                    rots[rot_index] == BitRot::Deleted || error.is_damage(),
                    "{damaged_file:?}: {error}"
                );
                break;
            }
        }
        let crash = *node.rng.pick(&[Crash::Power, Crash::Process]);
        node.crash(crash);
        // If `start` succeeds, it has checked that no acknowledged data is missing.
        if let Err(error) = node.start() {
            assert!(error.is_damage(), "{damaged_file:?}: {error}");
            report_counts[rot_index][kind_index] += 1;
        }
    }
    for (rot_index, rot) in rots.iter().enumerate() {
        for (kind_index, kind) in kinds.iter().enumerate() {
            // Not all damage is reported. It is harmless if the node has since removed the file, or
            // if the file is a snapshot and the node can use an older snapshot instead.
            let (report_count, damage_count) =
                (report_counts[rot_index][kind_index], damage_counts[rot_index][kind_index]);
            let report_count_min = if *kind == FileKind::Snapshot { 0 } else { damage_count / 4 };
            assert!(
                20 < damage_count && report_count_min <= report_count,
                "{rot:?} {kind:?}: {report_count} of {damage_count} reported"
            );
        }
    }
    let gone_index = rots.len() - 1;
    assert_eq!(
        report_counts[gone_index][2], damage_counts[gone_index][2],
        "a lost META file was not noticed"
    );
}

/// On startup, a node either refuses a wrong file (of another node or cluster, of a newer format,
/// or self-contradictory) with the right error, or ignores it. It never changes the file. After the
/// original file is restored, the node starts again.
#[test]
fn wrong_files_are_refused_and_not_changed() {
    let (mut refused_count, mut ignored_count) = (0, 0);
    for seed in 0..500 {
        let mut node = Node::new(seed);
        node.start().unwrap();
        let operation_count = node.rng.below(60);
        (0..operation_count).for_each(|_| node.random_operation().unwrap());
        node.crash(Crash::Process);
        let kind =
            [FileKind::Wal, FileKind::Wal, FileKind::Snapshot, FileKind::Meta][seed as usize % 4];
        let Some(path) = node.disk.replaceable_files(kind).last().cloned() else { continue };
        let original = node.disk.contents(&path).unwrap();
        let origins = [
            WrongFileOrigin::AnotherCluster,
            WrongFileOrigin::NewerProgram,
            WrongFileOrigin::BuggyProgram,
            WrongFileOrigin::BuggyProgram,
        ];
        for origin in origins.into_iter().chain([WrongFileOrigin::Machine(Machine(1))]) {
            let bytes = if let WrongFileOrigin::Machine(_) = origin {
                let other_disk = Node::new(seed + 1).disk;
                other_disk
                    .replaceable_files(kind)
                    .first()
                    .map(|path| other_disk.contents(path).unwrap())
            } else {
                forge(kind, original.clone(), origin, &mut node.rng)
            };
            let Some(bytes) = bytes else { continue };
            assert_ne!(bytes, original, "{path} of {origin:?}");
            let wrong_file = WrongFile { fault_index: 0, kind, origin };
            node.disk.replace_file(&path, bytes, wrong_file);
            assert_eq!(node.disk.wrong_file(), Some(wrong_file));
            match node.start() {
                Ok(()) => {
                    assert!(
                        !wrong_file.must_be_refused(),
                        "seed {seed}: the node accepted {path} of {origin:?}"
                    );
                    ignored_count += 1;
                    node.crash(Crash::Process);
                    assert!(node.disk.restore_file(), "{path} of {origin:?} was changed");
                    // The node has run without the original file. If that file is the newest
                    // snapshot, the node may have fallen back to an older snapshot. The disk is
                    // then no longer as it was, so try no further wrong files with this seed.
                    break;
                }
                Err(error) => {
                    let is_right_error = match origin {
                        // The other node is from the same cluster.
                        WrongFileOrigin::Machine(_) => {
                            matches!(error, StorageError::ForeignNode { .. })
                        }
                        WrongFileOrigin::AnotherCluster => {
                            matches!(error, StorageError::ForeignCluster { .. })
                        }
                        WrongFileOrigin::NewerProgram => {
                            matches!(error, StorageError::NewerFormat { .. })
                        }
                        // An entry with valid checksums that cannot be decoded counts as newer.
                        WrongFileOrigin::BuggyProgram => {
                            error.is_damage()
                                || matches!(error, StorageError::NewerFormat { .. })
                                    && path.starts_with("wal/")
                        }
                    };
                    assert!(is_right_error, "seed {seed}: {path} of {origin:?}: {error}");
                    refused_count += 1;
                }
            }
            node.disk.kill_processes();
            assert!(node.disk.restore_file(), "{path} of {origin:?} was changed");
        }
        node.start().unwrap();
    }
    assert!(
        1_000 < refused_count && 20 < ignored_count,
        "{refused_count} refused, {ignored_count} ignored"
    );
}

#[test]
fn simulated_rot_changes_only_bytes_that_recovery_can_check() {
    let rots = BitRot::ALL;
    let mut damage_counts = [0; 6];
    for seed in 0..600 {
        let rot = rots[seed as usize % 6];
        let mut node = Node::on_disk(MachineDisk::new(seed, false), seed);
        node.start().unwrap();
        (0..15).for_each(|_| node.random_operation().unwrap());
        let paths = node.disk.paths();
        let contents_before: Vec<Vec<u8>> =
            paths.iter().map(|path| node.disk.contents(path).unwrap()).collect();
        let used_length =
            |bytes: &[u8]| bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
        let is_used_segment =
            |at: &usize| 4096 < used_length(&contents_before[*at]) && paths[*at].ends_with(".log");
        let last_used_segment = (0..paths.len()).rev().find(is_used_segment).unwrap();

        let Some(damaged_file) = node.disk.inject_rot(rot, FileKind::Wal) else { continue };
        damage_counts[seed as usize % 6] += 1;
        let file_index = paths.iter().position(|path| *path == damaged_file.path).unwrap();
        assert!(
            damaged_file.path.starts_with("wal/") && damaged_file.path.ends_with(".log"),
            "{damaged_file:?}"
        );
        let Some(contents_after) = node.disk.contents(&damaged_file.path) else {
            assert_eq!(rot, BitRot::Deleted);
            assert!(!node.disk.durable_image().paths().contains(&damaged_file.path));
            continue;
        };
        assert_eq!(
            node.disk.durable_image().contents(&damaged_file.path).unwrap(),
            contents_after,
            "the damage is not durable"
        );
        if rot == BitRot::Truncated {
            assert_eq!(contents_after.len() as u64, damaged_file.offset);
            assert!(
                contents_after.len() < contents_before[file_index].len()
                    && contents_before[file_index].starts_with(&contents_after)
            );
            assert!(
                file_index < last_used_segment
                    || used_length(&contents_before[file_index]) <= contents_after.len(),
                "the cut removes used bytes of the last segment"
            );
            continue;
        }
        let changed_offsets: Vec<usize> = (0..contents_after.len())
            .filter(|byte| contents_after[*byte] != contents_before[file_index][*byte])
            .collect();
        let sector = damaged_file.offset as usize / 512;
        assert!(
            changed_offsets.iter().all(|byte| byte / 512 == sector) && !changed_offsets.is_empty()
        );
        let damaged_sector = &contents_after[sector * 512..][..512];
        let is_zero = damaged_sector.iter().all(|byte| *byte == 0);
        match rot {
            BitRot::Flip => {
                assert_eq!(changed_offsets, [damaged_file.offset as usize]);
                let flipped_bits = contents_after[changed_offsets[0]]
                    ^ contents_before[file_index][changed_offsets[0]];
                assert_eq!(flipped_bits.count_ones(), 1);
            }
            BitRot::Zero | BitRot::Stale => {
                // `BitRot::Stale` brings back the previous bytes of a sector. A segment (log file)
                // starts as zeroes and no record is overwritten, so the previous bytes are zero.
                assert!(is_zero);
                // A batch of log records starts on a page (8 sectors) with the magic `BTCH`. Zeroes
                // in the last batch would look like an unfinished write, so the damaged sector must
                // lie before that batch.
                let starts_batch =
                    |page: &usize| contents_before[file_index][page * 4096..].starts_with(b"BTCH");
                let last_batch_page =
                    (0..contents_after.len() / 4096).rev().find(starts_batch).unwrap_or(1);
                assert!(
                    file_index < last_used_segment || sector < last_batch_page * 8,
                    "{damaged_file:?} could not be noticed"
                );
            }
            _ => {
                // The last sector of a file is padded with zeroes.
                let is_copy = |sector: &[u8]| {
                    let (bytes, rest) = damaged_sector.split_at(sector.len());
                    bytes == sector && rest.iter().all(|byte| *byte == 0)
                };
                let is_copy_of_another_sector =
                    contents_before.iter().any(|file| file.chunks(512).any(is_copy));
                assert!(is_copy_of_another_sector && !is_zero, "{damaged_file:?}");
            }
        }
    }
    assert!(damage_counts.iter().all(|count| 40 < *count), "{damage_counts:?}");
}

#[test]
fn disk_calls_take_longer_on_a_slow_disk() {
    let disk = MachineDisk::new(1, false);
    let (sync_min, sync_max) = (Duration::from_micros(100), Duration::from_millis(100));
    disk.set_latency(DiskLatency { sync_min, sync_max });
    let durations: Vec<Duration> = (0..1000).map(|_| disk.random_call_duration()).collect();
    assert!(durations.iter().all(|time| (sync_min..=sync_max).contains(time)));
    // Each order of magnitude is equally likely, so a third of the calls takes less than 1 ms.
    let short_call_count =
        durations.iter().filter(|time| **time < Duration::from_millis(1)).count();
    assert!((250..420).contains(&short_call_count), "{short_call_count}");
    disk.set_extra_delay(Duration::from_secs(1));
    assert!(Duration::from_secs(1) <= disk.random_call_duration());
    disk.clear_faults();
    assert!(disk.random_call_duration() <= sync_max);
}
