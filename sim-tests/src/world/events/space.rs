//! Disks that have a size: other programs fill them, and their nodes report to the leader.
//!
//! After the faults, an operator deletes the large values, and the cluster has to find its way out:
//! it must pass the final checks on the same disks. Other programs keep what they have taken, unless
//! they took it while the node had no reserve, or took the inodes.

use std::time::Duration;

use raft_core::internal::DiskReport;
use raft_core::state_machine::SpacePriority;
use raft_core::storage::disk::Disk;
use raft_core::types::{NodeId, Time};

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::plan::{BULK_CLIENT, ClientOp, Machine, OpKind};
use crate::world::packet::Packet;
use crate::world::{Phase, World};

/// The smallest reserve that a node aims at.
const RESERVE_BYTES: u64 = 1 << 20;

/// Another program that has filled a disk.
#[derive(Clone, Copy, Default)]
pub(in crate::world) struct Filler {
    taken_bytes: u64,
    leaves_at: Time,
    keeps_filling: bool,
    takes_inodes: bool,
    may_outlast_faults: bool,
}

impl<A: App> World<A> {
    pub(super) fn fill_disk(
        &mut self,
        machine: Machine,
        stays: Duration,
        keeps_filling: bool,
        takes_inodes: bool,
    ) {
        let host = &mut self.hosts[machine];
        if host.filler.is_none() {
            let reserve =
                host.disk.contents("wal/reserve.tmp").filter(|_| host.running().is_some());
            let may_outlast_faults = !keeps_filling
                && !takes_inodes
                && reserve.is_some_and(|it| RESERVE_BYTES <= it.len() as u64);
            let leaves_at = self.now + stays;
            host.filler = Some(Filler {
                taken_bytes: 0,
                leaves_at,
                keeps_filling,
                takes_inodes,
                may_outlast_faults,
            });
            self.take_free_space(machine);
        }
    }

    fn take_free_space(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        if let Some(filler) = host.filler.filter(|it| it.takes_inodes) {
            // Not every file system counts its inodes.
            host.disk.take_inodes(filler.keeps_filling, self.plan.seed.is_multiple_of(2));
        } else if let Some((filler, free_bytes)) = host.filler.as_mut().zip(host.disk.free_bytes())
        {
            filler.taken_bytes += free_bytes;
            host.disk.resize(0);
        }
    }

    /// Whether a disk has room for everything that needs no new file.
    pub(super) fn lacks_only_inodes(&self, machine: Machine) -> bool {
        let host = &self.hosts[machine];
        host.filler.is_some_and(|it| it.takes_inodes)
            && !host.faults.is_disk_full
            && host.disk.free_bytes() != Some(0)
    }

    fn add_free_space(&mut self, machine: Machine, bytes: u64) {
        let disk = &self.hosts[machine].disk;
        disk.free_bytes().inspect(|free_bytes| disk.resize(free_bytes + bytes));
    }

    /// Called in each round of upkeep.
    pub(super) fn tend_space(&mut self, machine: Machine) {
        let has_faults = matches!(self.phase, Phase::Faults);
        if let Some(filler) = self.hosts[machine].filler {
            if if has_faults { filler.leaves_at <= self.now } else { !filler.may_outlast_faults } {
                self.hosts[machine].filler = None;
                self.add_free_space(machine, filler.taken_bytes);
            } else if filler.keeps_filling {
                self.take_free_space(machine);
            }
        }
        if self.hosts[machine].filler.is_none() {
            self.hosts[machine].disk.return_inodes();
        }
        if self.hosts[machine].paused_until <= self.now {
            self.report_disk(machine);
        }
        if !has_faults {
            self.enlarge_disk_without_way_out(machine);
            self.delete_large_value(machine);
        }
    }

    fn report_disk(&mut self, machine: Machine) {
        let (now, host) = (self.local_time(machine), &mut self.hosts[machine]);
        if host.lacks_room() {
            host.disk.note_full();
        }
        let (node, is_filled) = (host.id, host.filler.is_some());
        let Some(running) = host.running_mut() else { return };
        let Some(limiter) = &mut running.limiter else { return };
        limiter.observe(now);
        let Some(report) = running.replica.disk_usage().map(|usage| usage.report()) else { return };
        let (leader, is_due) = (running.replica.raft().leader(), limiter.concerns_leader(&report));
        let has_packs = running.value_stats().packs != 0;
        let was_full = std::mem::replace(&mut running.was_disk_full, report.is_full());
        host.has_failed_snapshot_when_full |= report.is_full() && host.faults.has_bad_snapshots;
        let situations = [
            (was_full && !report.is_full() && is_filled, CoverageMark::LeftFilledDisk),
            (report.is_full() && has_packs, CoverageMark::FullDiskWithPacks),
            (report.needs_snapshot, CoverageMark::FollowerLackedRoom),
            (SpacePriority::FreesLittle < report.priority_min, CoverageMark::SmallDeletesRefused),
        ];
        situations.into_iter().filter(|it| it.0).for_each(|it| self.marks.hit(it.1));
        if let Some(to) =
            leader.filter(|it| is_due && *it != node).and_then(|it| self.machine_of_node(it))
        {
            self.send_reliably(machine, to, Packet::DiskReport { to, node, report });
        }
    }

    pub(super) fn on_disk_report(&mut self, to: Machine, node: NodeId, report: DiskReport) {
        if let Some(running) = self.hosts[to].running() {
            running.log_writer.space_gauge().record_report(self.local_time(to), node, report);
        }
    }

    /// No delete can be committed if it needs a node that has no room for the entries before it.
    /// That happens when another node has lost its disk or was removed, and takes larger disks. So
    /// does a damaged snapshot, for which the node has to keep the fallback, and a state machine whose
    /// snapshots have failed until deletes had used up their room.
    fn enlarge_disk_without_way_out(&mut self, machine: Machine) {
        let cluster = self.plan.cluster_of(machine);
        let committed = self.cluster_progress[usize::from(cluster.0)].commit_index;
        let running = |machine: Machine| self.hosts[machine].running();
        let usage = running(machine).and_then(|it| it.replica.disk_usage());
        let has_committed = |node| {
            let replica = self.machine_of_node(node).and_then(running).map(|it| &it.replica);
            !self.is_data_lost(node)
                && replica.is_none_or(|it| committed <= it.raft().log().last().index.0)
        };
        let Some(report) = usage.map(|it| it.report()) else { return };
        let memberships = &self.memberships[usize::from(cluster.0)];
        let is_other = |node| node != self.hosts[machine].id;
        let stands_in_for_lost_voter = || {
            memberships.have_quorum(is_other)
                && !memberships.have_quorum(|node| is_other(node) && !self.is_data_lost(node))
        };
        let is_exhausted = report.needs_snapshot && report.priority_min == SpacePriority::Essential;
        if report.is_full() && self.hosts[machine].is_disk_damaged
            || is_exhausted
                && (self.hosts[machine].has_failed_snapshot_when_full || stands_in_for_lost_voter())
            || report.needs_snapshot && !memberships.have_quorum(has_committed)
        {
            self.add_free_space(machine, RESERVE_BYTES);
        }
    }

    /// A line for each full disk, to explain a failure.
    pub(super) fn describe_full_disks(&self) -> String {
        let describe = |machine: Machine| {
            let usage = self.hosts[machine].running()?.replica.disk_usage()?;
            usage.report().is_full().then(|| format!("\n{machine} is full: {usage:?}"))
        };
        self.plan.machines().filter_map(describe).collect()
    }

    fn delete_large_value(&mut self, machine: Machine) {
        if self.leadership(machine).is_some()
            && self.clients[usize::from(BULK_CLIENT)].is_idle()
            && let Some(limiter) = self.hosts[machine].running().and_then(|it| it.limiter.as_ref())
            && let Some(key) = limiter.key_to_delete()
        {
            let (via, kind, timeout) = (Some(machine), OpKind::Delete, Duration::from_secs(5));
            self.enqueue_op(ClientOp { client: BULK_CLIENT, via, kind, key, size: 8, timeout });
        }
    }
}
