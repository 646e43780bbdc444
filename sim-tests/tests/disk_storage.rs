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
use raft_core::write::{Recovered, SnapshotWrite, Write};
use sim_tests::disk::{Crash, CrashEffects, MachineDisk, WrongFile};
use sim_tests::plan::{DiskError, DiskLatency, FileKind, Machine, Origin, Rot};
use sim_tests::rng::Rng;
use sim_tests::wrong_files::forge;

const CLUSTER: ClusterId = ClusterId(77);

/// The storage of a node that does random work, and the data that it has acknowledged.
struct Node {
    disk: MachineDisk,
    rng: Rng,
    /// The process, while one runs.
    running: Option<(DataDir, Storage)>,
    /// All written entries from index 1 on, except those that a restart showed to be lost.
    entries: Vec<Entry>,
    /// How many of `entries` were acknowledged.
    acknowledged: usize,
    /// The newest hard state that was acknowledged.
    hard_state: HardState,
    /// The newest hard state that was written, acknowledged or not.
    written_hard_state: HardState,
    snapshot: LogPosition,
    writes: u64,
    starts: u64,
}

impl Node {
    /// Creates a node. For a third of the seeds, its files are encrypted. The tests make their own
    /// choices by `seed % 24`, so this choice uses `seed / 24` to be independent of them.
    fn new(seed: u64) -> Node {
        Node::on_disk(MachineDisk::new(seed, seed / 24 % 3 == 1), seed)
    }

    fn on_disk(disk: MachineDisk, seed: u64) -> Node {
        let mut node = Node {
            disk,
            rng: Rng::stream(seed, "the node", 0),
            running: None,
            entries: Vec::new(),
            acknowledged: 0,
            hard_state: HardState::default(),
            written_hard_state: HardState { term: Term(1), vote: None },
            snapshot: LogPosition::ORIGIN,
            writes: 0,
            starts: 0,
        };
        let disk = node.disk.handle().unwrap();
        let mut dir = DataDir::open(disk.clone(), Some("node1"), seed).unwrap();
        let entry = node.next_entry();
        node.entries.push(entry.clone());
        let mut meta = dir.meta().clone();
        meta.cluster = Some(CLUSTER);
        let first = (node.written_hard_state, vec![entry]);
        Storage::create(disk, &meta, &node.options(), first).unwrap();
        dir.form(CLUSTER).unwrap();
        (node.acknowledged, node.hard_state) = (1, node.written_hard_state);
        node.disk.end_processes();
        node
    }

    fn options(&self) -> StorageOptions {
        StorageOptions {
            segment_bytes_first: 16 << 10,
            segment_bytes_max: 32 << 10,
            seed: self.starts,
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
        assert!(self.running.is_none(), "one process at a time");
        self.starts += 1;
        let disk: Arc<dyn Disk> = self.disk.handle()?;
        let dir = DataDir::open(disk.clone(), None, 1 << 40)?;
        let (storage, recovered) = Storage::open(disk, dir.meta(), self.options())?;
        assert_eq!(dir.meta().cluster, Some(CLUSTER), "a formed node stays formed");
        self.check_recovered(&recovered);
        self.running = Some((dir, storage));
        Ok(())
    }

    fn check_recovered(&mut self, recovered: &Recovered) {
        let Recovered { hard_state, snapshot, log_start, entries } = recovered;
        assert!(self.hard_state.term <= hard_state.term, "the term went back");
        if hard_state.term == self.hard_state.term && self.hard_state.vote.is_some() {
            assert_eq!(hard_state.vote, self.hard_state.vote, "the vote was lost");
        }
        let covered = snapshot.as_ref().map_or(Index::ZERO, |meta| meta.position.index);
        assert!(log_start.index <= covered, "entries between snapshot and log are missing");
        let last = entries.last().map_or(log_start.index, Entry::index).0.max(covered.0) as usize;
        assert!(
            self.acknowledged <= last,
            "{} entries were acknowledged, but only {last} are left",
            self.acknowledged
        );
        assert!(last <= self.entries.len(), "recovered entries that were never written");
        for entry in entries {
            assert_eq!(*entry, self.entries[entry.index().0 as usize - 1]);
        }
        self.entries.truncate(last);
        self.acknowledged = last;
        (self.hard_state, self.written_hard_state) = (*hard_state, *hard_state);
        // If the log record that registers the newest snapshot (its mark) was lost, the node takes
        // that snapshot again.
        self.snapshot = snapshot.as_ref().map_or(LogPosition::ORIGIN, |meta| meta.position);
    }

    /// Does one random operation of a running node. An error ends the process.
    fn random_operation(&mut self) -> Result<(), StorageError> {
        match self.rng.below(12) {
            0 => self.storage().seal_last_batch(),
            1 | 2 => {
                let Some(job) = self.storage().segment_job() else { return Ok(()) };
                // If the job fails, `segment_job` returns a new one.
                if let Ok(made) = job.run() {
                    self.storage().adopt(made);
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
        self.writes += 1;
        let id = WriteId(self.writes);
        let write = Write { id, snapshots, hard_state, truncate_from: None, entries };
        let written = match self.storage().write(std::slice::from_ref(&write)) {
            Err(StorageError::NoSpace { .. }) => {
                // Make room on the disk. The same write must then succeed.
                self.disk.set_full(false);
                self.storage().write(&[write])
            }
            result => result,
        };
        assert_eq!(written?.last, id);
        self.acknowledged = self.entries.len();
        self.hard_state = self.written_hard_state;

        // After a write, the only unsynced changes may be file deletions and changes to `.tmp`
        // files.
        let at_risk = self.disk.unsynced();
        let may_be_lost = |item: &Unsynced| match item {
            Unsynced::DirectoryChange(change) => {
                change.starts_with("remove") || change.ends_with(".tmp")
            }
            Unsynced::Length { path } | Unsynced::Sector { path, .. } => path.ends_with(".tmp"),
        };
        assert!(at_risk.iter().all(may_be_lost), "{at_risk:?}");
        if self.rng.chance_ppm(100_000) {
            let image = self.disk.handle_of(&self.disk.durable_image())?;
            let meta = self.running.as_ref().expect("a process runs").0.meta().clone();
            let (_, recovered) = Storage::open(image, &meta, self.options())?;
            self.check_recovered(&recovered);
        }
        Ok(())
    }

    fn take_snapshot(&mut self) -> Result<(), StorageError> {
        let position = self.entries[self.acknowledged - 1].position;
        if position.index <= self.snapshot.index {
            return Ok(());
        }
        let member = Member { name: "node1".into(), address: "a:1".into() };
        let membership = Membership::of_voters([(NodeId(1), member)]);
        let taken = (|| {
            let mut writer = self.storage().snapshots().writer(position, &membership)?;
            for piece in 1..=self.rng.range(1..20) {
                writer.write_piece(&vec![piece as u8; 700])?;
            }
            writer.finish()
        })();
        let meta = match taken {
            // A snapshot that fails for lack of room does no harm.
            Err(StorageError::NoSpace { .. }) => {
                self.disk.set_full(false);
                return Ok(());
            }
            taken => taken?,
        };
        self.snapshot = position;
        self.write(None, Vec::new(), vec![SnapshotWrite::RecordInLog(meta)])
    }

    fn storage(&mut self) -> &mut Storage {
        &mut self.running.as_mut().expect("a process runs").1
    }

    fn crash(&mut self, crash: Crash) -> CrashEffects {
        let effects = self.disk.crash(crash);
        self.running = None;
        effects
    }
}

fn arm_random_fault(disk: &MachineDisk, rng: &mut Rng) {
    let after = rng.below(30) as u32;
    match rng.below(6) {
        0 => disk.inject(DiskError::Read, after),
        1 => disk.inject(DiskError::Write, after),
        2 => disk.inject(DiskError::ShortWrite, after),
        3 => disk.inject(DiskError::Sync, after),
        4 => disk.set_full(true),
        _ => disk.stop_after_ops(Some(u64::from(after))),
    }
}

#[test]
fn acknowledged_data_survives_crashes_and_disk_errors() {
    let (mut crashes, mut losses, mut damages) = (0, 0, 0);
    for seed in 0..400 {
        let mut node = Node::new(seed);
        let power_crash = if seed % 4 == 0 { Crash::PowerAndDamage } else { Crash::Power };
        let mut damaged = false;
        for _ in 0..60 {
            let mut rng = node.rng.clone();
            if rng.chance_ppm(150_000) {
                arm_random_fault(&node.disk, &mut rng);
            }
            node.rng = rng;
            let result =
                if node.running.is_some() { node.random_operation() } else { node.start() };
            match result {
                Err(error) if error.is_damage() => {
                    assert!(
                        damaged,
                        "seed {seed}: nothing was damaged, but a start reports: {error}"
                    );
                    damages += 1;
                    break;
                }
                Err(StorageError::NoSpace { .. }) if node.running.is_none() => {
                    node.disk.set_full(false);
                }
                Ok(()) if !node.rng.chance_ppm(100_000) => continue,
                _ => {}
            }
            let crash = *node.rng.pick(&[Crash::Process, power_crash, power_crash]);
            let effects = node.crash(crash);
            damaged |= effects.damage;
            losses += u64::from(effects.lost_anything());
            crashes += 1;
        }
    }
    assert!(2000 < crashes && 500 < losses, "{crashes} crashes, {losses} with losses");
    assert!(5 < damages, "{damages} starts reported damage");
}

#[test]
fn damage_is_reported_or_does_no_harm() {
    let rots = [Rot::Flip, Rot::Zero, Rot::Stale, Rot::Misdirected, Rot::Cut, Rot::Gone];
    let kinds = [FileKind::Wal, FileKind::Snapshot, FileKind::Meta];
    let mut reported = [[0; 3]; 6];
    let mut damaged_files = [[0; 3]; 6];
    for seed in 0..1800 {
        let (rot_index, kind_index) = (seed as usize % 6, [0, 0, 1, 2][seed as usize / 6 % 4]);
        let mut node = Node::new(seed);
        node.start().unwrap();
        let operations = node.rng.below(40);
        (0..operations).for_each(|_| node.random_operation().unwrap());
        let Some(damaged_file) = node.disk.rot(rots[rot_index], kinds[kind_index]) else {
            continue;
        };
        damaged_files[rot_index][kind_index] += 1;
        // The running process notices the damage only if it tries to remove a file that is gone.
        // In 70% of the runs, nothing more is written, so that a damaged last batch remains the
        // last one. Recovery must not mistake it for a batch that was never written.
        let after = if node.rng.chance_ppm(700_000) { 0 } else { node.rng.below(20) };
        for _ in 0..after {
            if let Err(error) = node.random_operation() {
                assert!(
                    rots[rot_index] == Rot::Gone || error.is_damage(),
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
            reported[rot_index][kind_index] += 1;
        }
    }
    for (rot_index, rot) in rots.iter().enumerate() {
        for (kind_index, kind) in kinds.iter().enumerate() {
            // Not all damage is reported: it is harmless in a file that was removed since, or in a
            // snapshot if an older snapshot exists.
            let (reported, damaged_files) =
                (reported[rot_index][kind_index], damaged_files[rot_index][kind_index]);
            let reported_min = if *kind == FileKind::Snapshot { 0 } else { damaged_files / 4 };
            assert!(
                20 < damaged_files && reported_min <= reported,
                "{rot:?} {kind:?}: {reported} of {damaged_files} reported"
            );
        }
    }
    let gone = rots.len() - 1;
    assert_eq!(reported[gone][2], damaged_files[gone][2], "a lost META is always noticed");
}

/// On startup, a node either refuses a wrong file (of another node or cluster, of a newer format,
/// or self-contradictory) with the right error, or ignores it. It never changes the file. After the
/// original file is restored, the node starts again.
#[test]
fn wrong_files_are_refused_and_not_changed() {
    let (mut refused, mut ignored) = (0, 0);
    for seed in 0..500 {
        let mut node = Node::new(seed);
        node.start().unwrap();
        let operations = node.rng.below(60);
        (0..operations).for_each(|_| node.random_operation().unwrap());
        node.crash(Crash::Process);
        let kind =
            [FileKind::Wal, FileKind::Wal, FileKind::Snapshot, FileKind::Meta][seed as usize % 4];
        let Some(path) = node.disk.replaceable_files(kind).last().cloned() else { continue };
        let original = node.disk.contents(&path).unwrap();
        let origins = [Origin::Cluster, Origin::Newer, Origin::BuggyProgram, Origin::BuggyProgram];
        for origin in origins.into_iter().chain([Origin::Machine(Machine(1))]) {
            let bytes = if let Origin::Machine(_) = origin {
                let other = Node::new(seed + 1).disk;
                other.replaceable_files(kind).first().map(|path| other.contents(path).unwrap())
            } else {
                forge(kind, original.clone(), origin, &mut node.rng)
            };
            let Some(bytes) = bytes else { continue };
            assert_ne!(bytes, original, "{path} of {origin:?}");
            let wrong = WrongFile { fault: 0, kind, origin };
            node.disk.replace_file(&path, bytes, wrong);
            assert_eq!(node.disk.wrong_file(), Some(wrong));
            match node.start() {
                Ok(()) => {
                    assert!(
                        !wrong.must_be_refused(),
                        "seed {seed}: the node accepted {path} of {origin:?}"
                    );
                    ignored += 1;
                    node.crash(Crash::Process);
                    assert!(node.disk.restore_file(), "{path} of {origin:?} was changed");
                    // The original snapshot, which is now back in place, might be newer than the
                    // one from which this start recovered, so the test of this file ends here.
                    break;
                }
                Err(error) => {
                    let is_right_error = match origin {
                        // The other node is from the same cluster.
                        Origin::Machine(_) => matches!(error, StorageError::ForeignNode { .. }),
                        Origin::Cluster => matches!(error, StorageError::ForeignCluster { .. }),
                        Origin::Newer => matches!(error, StorageError::NewerFormat { .. }),
                        Origin::BuggyProgram => error.is_damage(),
                    };
                    assert!(is_right_error, "seed {seed}: {path} of {origin:?}: {error}");
                    refused += 1;
                }
            }
            node.disk.end_processes();
            assert!(node.disk.restore_file(), "{path} of {origin:?} was changed");
        }
        node.start().unwrap();
    }
    assert!(1_000 < refused && 20 < ignored, "{refused} refused, {ignored} ignored");
}

#[test]
fn simulated_rot_changes_only_bytes_that_recovery_can_check() {
    let rots = [Rot::Flip, Rot::Zero, Rot::Stale, Rot::Misdirected, Rot::Cut, Rot::Gone];
    let mut damaged_files = [0; 6];
    for seed in 0..600 {
        let rot = rots[seed as usize % 6];
        let mut node = Node::on_disk(MachineDisk::new(seed, false), seed);
        node.start().unwrap();
        (0..15).for_each(|_| node.random_operation().unwrap());
        let paths = node.disk.paths();
        let before: Vec<Vec<u8>> =
            paths.iter().map(|path| node.disk.contents(path).unwrap()).collect();
        let used = |bytes: &[u8]| bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
        let in_use = |at: &usize| 4096 < used(&before[*at]) && paths[*at].ends_with(".log");
        let last_used = (0..paths.len()).rev().find(in_use).unwrap();

        let Some(damaged_file) = node.disk.rot(rot, FileKind::Wal) else { continue };
        damaged_files[seed as usize % 6] += 1;
        let at = paths.iter().position(|path| *path == damaged_file.path).unwrap();
        assert!(
            damaged_file.path.starts_with("wal/") && damaged_file.path.ends_with(".log"),
            "{damaged_file:?}"
        );
        let Some(after) = node.disk.contents(&damaged_file.path) else {
            assert_eq!(rot, Rot::Gone);
            assert!(!node.disk.durable_image().paths().contains(&damaged_file.path));
            continue;
        };
        assert_eq!(
            node.disk.durable_image().contents(&damaged_file.path).unwrap(),
            after,
            "the damage is durable"
        );
        if rot == Rot::Cut {
            assert_eq!(after.len() as u64, damaged_file.offset);
            assert!(after.len() < before[at].len() && before[at].starts_with(&after));
            assert!(
                at < last_used || used(&before[at]) <= after.len(),
                "the cut removes used bytes of the last segment"
            );
            continue;
        }
        let changed: Vec<usize> =
            (0..after.len()).filter(|byte| after[*byte] != before[at][*byte]).collect();
        let sector = damaged_file.offset as usize / 512;
        assert!(changed.iter().all(|byte| byte / 512 == sector) && !changed.is_empty());
        let now = &after[sector * 512..][..512];
        let is_zero = now.iter().all(|byte| *byte == 0);
        match rot {
            Rot::Flip => {
                assert_eq!(changed, [damaged_file.offset as usize]);
                let flipped = after[changed[0]] ^ before[at][changed[0]];
                assert_eq!(flipped.count_ones(), 1);
            }
            Rot::Zero | Rot::Stale => {
                // Nothing in a segment is written twice, so the stale bytes are zero too.
                assert!(is_zero);
                let batch = |page: &usize| before[at][page * 4096..].starts_with(b"BTCH");
                let last_batch = (0..after.len() / 4096).rev().find(batch).unwrap_or(1);
                assert!(
                    at < last_used || sector < last_batch * 8,
                    "{damaged_file:?} could not be noticed"
                );
            }
            _ => {
                // The last sector of a file is padded with zeroes.
                let is_copy = |sector: &[u8]| {
                    let (bytes, rest) = now.split_at(sector.len());
                    bytes == sector && rest.iter().all(|byte| *byte == 0)
                };
                let is_of_another_sector = before.iter().any(|file| file.chunks(512).any(is_copy));
                assert!(is_of_another_sector && !is_zero, "{damaged_file:?}");
            }
        }
    }
    assert!(damaged_files.iter().all(|count| 40 < *count), "{damaged_files:?}");
}

#[test]
fn disk_calls_take_longer_on_a_slow_disk() {
    let disk = MachineDisk::new(1, false);
    let (sync_min, sync_max) = (Duration::from_micros(100), Duration::from_millis(100));
    disk.set_latency(DiskLatency { sync_min, sync_max });
    let times: Vec<Duration> = (0..1000).map(|_| disk.random_call_duration()).collect();
    assert!(times.iter().all(|time| (sync_min..=sync_max).contains(time)));
    // Each order of magnitude is equally likely, so a third of the calls takes less than 1 ms.
    let short = times.iter().filter(|time| **time < Duration::from_millis(1)).count();
    assert!((250..420).contains(&short), "{short}");
    disk.set_extra_delay(Duration::from_secs(1));
    assert!(Duration::from_secs(1) <= disk.random_call_duration());
    disk.heal();
    assert!(disk.random_call_duration() <= sync_max);
}
