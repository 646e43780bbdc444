//! Damages all disks of a cluster at once. Each entry keeps one good copy, one machine keeps its
//! snapshots, and all keep their last batch. So every node has to repair itself.

use std::collections::BTreeMap;
use std::ops::Range;

use raft_core::internal::format::{
    PAGE, RecordKind, SECTOR, SegmentChecksum, SegmentHeader, read_batch_header, read_records,
};
use raft_core::storage::disk::Disk;

use crate::app::App;
use crate::disk::{BitRot, FileKind, MachineDisk};
use crate::observers::marks::CoverageMark;
use crate::observers::trace::TraceEvent;
use crate::plan::{CrashLoss, Machine};
use crate::world::World;
use crate::world::host::StartFlags;

pub(super) struct Batch {
    pub path: String,
    pub bytes: Range<u64>,
    /// Index and term of its entries.
    pub entries: Vec<(u64, u64)>,
}

impl<A: App> World<A> {
    /// Returns whether the cluster was stopped.
    pub(super) fn maybe_rot_everywhere(&mut self) -> bool {
        let is_member =
            |it: &Machine| self.has_member_data(*it) && self.hosts[*it].running().is_some();
        let machines = Vec::from_iter(self.plan.machines().filter(is_member));
        let has_room_for_repair = |it: &Machine| {
            let disk = &self.hosts[*it].disk;
            disk.free_bytes().is_none_or(|free| disk.file_count_and_bytes().1 < free)
        };
        let is_possible = self.plan.recoverable
            && self.plan.clusters == 1
            && machines.iter().all(has_room_for_repair)
            && 1 < machines.len()
            && machines.iter().all(|it| !self.hosts[*it].is_disk_damaged);
        let Some(fault_index) = self.rot_everywhere.take().filter(|_| is_possible) else {
            return false;
        };
        let fault = self.plan.faults[fault_index].what;
        self.marks.hit(CoverageMark::RotEverywhere);
        let snapshot_of = |it: &Machine| {
            self.hosts[*it].running().map(|it| it.replica.raft().log().snapshot().position)
        };
        let keeper = machines.iter().copied().max_by_key(snapshot_of);
        let (mut copy_counts, mut candidates) = (BTreeMap::new(), Vec::new());
        for machine in machines {
            self.emit(TraceEvent::Fault { fault_index, fault: &fault, target: Some(machine) });
            self.crash(machine, 0, CrashLoss::RandomSectors);
            let host = &mut self.hosts[machine];
            host.must_repair = true;
            // The damage may leave a node no address of a member.
            host.start_flags = StartFlags::Join { is_voter: true };
            for _ in 0..if Some(machine) == keeper { 0 } else { self.rng.below(4) } {
                host.disk.inject_rot(
                    *self.rng.pick(&[BitRot::Flip, BitRot::Truncated, BitRot::Deleted]),
                    FileKind::Snapshot,
                );
            }
            let mut batches = batches_with_data(&host.disk);
            batches
                .iter()
                .flat_map(|it| &it.entries)
                .for_each(|it| *copy_counts.entry(*it).or_insert(0) += 1);
            batches.pop();
            // The newest entries matter most, because no snapshot covers them.
            for _ in 0..batches.len().min(12) {
                let age = self.rng.log_uniform(1, batches.len() as u64 + 1) as usize;
                candidates.push((
                    self.rng.bits(),
                    machine,
                    batches.remove(batches.len().saturating_sub(age)),
                ));
            }
        }
        candidates.sort_by_key(|(order, ..)| *order);
        for (_, machine, Batch { path, bytes, entries }) in candidates {
            if entries.iter().any(|it| copy_counts[it] < 2) {
                continue;
            }
            entries
                .iter()
                .for_each(|it| _ = copy_counts.entry(*it).and_modify(|count| *count -= 1));
            let disk = &self.hosts[machine].disk;
            let offset = disk.header_bytes() + self.rng.range(bytes);
            let unit = match self.rng.below(3) {
                0 => {
                    disk.flip_bit(&path, 8 * offset + self.rng.below(8));
                    1
                }
                1 => {
                    disk.overwrite(&path, offset - offset % SECTOR as u64, &[0; SECTOR]);
                    SECTOR as u64
                }
                _ => {
                    disk.set_unreadable_pages(&path, [offset / PAGE as u64]);
                    PAGE as u64
                }
            };
            let start = offset - offset % unit;
            disk.note_rot_in_segment(&path, start..start + unit);
        }
        true
    }
}

pub(super) fn batches_with_data(disk: &MachineDisk) -> Vec<Batch> {
    let mut batches = Vec::new();
    for path in disk.paths().into_iter().filter(|it| it.ends_with(".log")) {
        let file = disk.contents(&path).expect("the file is listed");
        let checksum = SegmentChecksum::new(
            SegmentHeader::decode(&file[..PAGE]).expect("the log is intact").salt,
        );
        let mut offset = PAGE as u64;
        while offset < file.len() as u64
            && let Ok(Some(header)) = read_batch_header(&checksum, &file, offset)
            && let Ok(records) = read_records(&checksum, &file, offset, &header)
        {
            if records.iter().any(|it| it.kind != RecordKind::Close) {
                let entries = records
                    .iter()
                    .filter(|it| it.kind == RecordKind::Entry)
                    .map(|it| (it.index, it.term));
                batches.push(Batch {
                    path: path.clone(),
                    bytes: offset..offset + header.length,
                    entries: entries.collect(),
                });
            }
            offset += header.padded_length();
        }
    }
    batches
}
