//! Checks the rules for values in files by reading them. That is slow, so during the faults it
//! happens only now and then.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_core::internal::{FileOwner, SnapshotStore};
use raft_core::state_machine::StateMachine;
use raft_core::types::LogPosition;
use raft_core::values::{ValueId, ValueStore};
use raft_core::write::{SnapshotWrite, Write};

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::plan::Machine;
use crate::rules::{CheckResult, Rule, ensure};
use crate::world::{Phase, World};

/// On average, one node is checked in this many rounds of upkeep.
const ROUNDS_PER_CHECK: u64 = 24;

/// Every received snapshot is checked when it is marked, and one in this many of a node's own.
const OWN_SNAPSHOTS_PER_CHECK: u64 = 32;

/// More than the read errors that a plan lets wait on one disk.
const READ_ATTEMPTS: usize = 8;

/// What a pack needs beyond the bytes of a value; and no less than it needs for itself.
const OVERHEAD_BYTES: u64 = 44;

/// Programs of lower levels cannot read a segment that has become a pack.
const LINK_LEVEL: u32 = 6;

impl<A: App> World<A> {
    /// Called in each round of upkeep.
    pub(super) fn check_values(&mut self) {
        let result = match self.phase {
            Phase::Faults if self.rng.below(ROUNDS_PER_CHECK) == 0 => {
                let machine = Machine(self.rng.below(self.plan.machine_count().into()) as u8);
                self.hosts[machine].disk.forget_healed_values();
                self.check_views(machine)
                    .and(self.check_links(machine))
                    .and(self.check_kept_snapshots(machine, Rule::I14))
            }
            Phase::Faults => self.plan.machines().try_for_each(|it| self.check_nothing_missing(it)),
            Phase::SettlingValues(deadline) if self.rng.below(5) == 0 => {
                match self.plan.machines().try_for_each(|it| self.check_settled(it)) {
                    Ok(()) => {
                        self.marks.hit(CoverageMark::ValuesSettled);
                        self.phase = Phase::Done;
                        Ok(())
                    }
                    Err(_) if self.now < deadline => Ok(()),
                    violation => violation,
                }
            }
            _ => {
                let nodes = self.hosts.iter_mut().filter_map(|host| host.running_mut());
                nodes.for_each(|node| node.held_view = None);
                Ok(())
            }
        };
        self.violation = self.violation.take().or(result.err());
    }

    pub(super) fn check_marked_snapshots(&mut self, machine: Machine, writes: &[Write]) {
        let is_due = writes.iter().flat_map(|it| &it.snapshots).any(|write| match write {
            SnapshotWrite::Chunk { .. } => false,
            SnapshotWrite::Install(_) => true,
            SnapshotWrite::RecordInLog(_) => self.rng.below(OWN_SNAPSHOTS_PER_CHECK) == 0,
        });
        let is_linking = self.is_linking(machine, writes);
        if is_linking {
            self.marks.hit(CoverageMark::SegmentBecamePack);
        }
        if (is_due || is_linking)
            && let Err(violation) = self.check_kept_snapshots(machine, Rule::I9)
        {
            self.violation.get_or_insert(violation);
        }
    }

    /// The log keeps its own names, and links wait for their level.
    pub(super) fn check_links(&self, machine: Machine) -> CheckResult {
        let host = &self.hosts[machine];
        let Some(running) = host.running() else { return Ok(()) };
        let state = running.replica.state();
        if !state.value_store().is_some_and(ValueStore::may_link) {
            return Ok(());
        }
        ensure(LINK_LEVEL <= state.inner().cluster_level(), Rule::I20, || {
            format!("{machine} may link segments below level {LINK_LEVEL}")
        })?;
        let count = host.disk.paths().iter().filter(|it| it.ends_with(".log")).count();
        let is_whole = running.log_writer.storage().stats().segments <= count;
        ensure(is_whole || host.is_disk_damaged, Rule::I14, || {
            format!("{machine} has removed a segment that its log needs")
        })
    }

    /// Whether the writes mark a snapshot whose newest pack is a segment, or the one before that.
    fn is_linking(&self, machine: Machine, writes: &[Write]) -> bool {
        let mut marks = writes.iter().flat_map(|it| &it.snapshots);
        marks.any(|it| matches!(it, SnapshotWrite::RecordInLog(_)))
            && self.hosts[machine]
                .disk
                .pack_paths()
                .iter()
                .rev()
                .take(2)
                .any(|it| it.ends_with(".segment"))
    }

    /// Begins the last check of a run.
    pub(super) fn begin_settling_values(&mut self) {
        let time =
            Duration::from_secs(180) + self.plan.disk.sync_max * 500 + self.snapshot_send_time();
        self.phase =
            self.plan.values.map_or(Phase::Done, |_| Phase::SettlingValues(self.now + time));
    }

    /// Notices references that the state does not list, and so no other check reads.
    pub(super) fn check_nothing_missing(&self, machine: Machine) -> CheckResult {
        let host = &self.hosts[machine];
        let count = host.running().map_or(0, |it| it.value_stats().damaged);
        ensure(count == 0 || !host.disk.has_reliable_packs(), Rule::I14, || {
            format!("{machine} lacks {count} values to which it has references")
        })
    }

    /// The values of the state can be read, and so can those of the state at the last check.
    fn check_views(&mut self, machine: Machine) -> CheckResult {
        let running = self.hosts[machine].running_mut();
        let Some(running) = running.filter(|it| !it.replica.is_restoring()) else { return Ok(()) };
        let state = running.replica.state();
        let store = state.value_store().expect("the run has values").clone();
        let old_view = running.held_view.replace(state.snapshot());
        let ids = old_view.iter().chain(&running.held_view).flat_map(|it| it.value_ids()).collect();
        if store.stats().repaired != 0 {
            self.marks.hit(CoverageMark::ValueRepaired);
        }
        let lost = self.first_lost_value(machine, &store, ids);
        ensure(lost.is_none(), Rule::I14, || format!("a view of {machine} has lost {lost:?}"))
    }

    /// If the power failed now, every snapshot would have its values, also with a bad bit in each index.
    pub(super) fn check_kept_snapshots(&self, machine: Machine, rule: Rule) -> CheckResult {
        let host = &self.hosts[machine];
        let Some(running) = host.running() else { return Ok(()) };
        let (owner, store) =
            (FileOwner { cluster: running.cluster, node: host.id }, ValueStore::default());
        let image = host.disk.durable_image();
        for path in image.paths().into_iter().filter(|it| host.disk.is_intact_index(it)) {
            let length = image.contents(&path).map_or(0, |it| it.len() as u64);
            let offset = host.disk.header_bytes() + self.now.0 % 100;
            if offset < length {
                image.flip_bit(&path, 8 * offset);
            }
        }
        let opened = host.disk.handle_for_copy(&image).and_then(|disk| {
            let snapshots = SnapshotStore::open(disk, owner)?;
            Ok((snapshots.open_values_read_only(&store)?, snapshots.list()?, snapshots))
        });
        let (_pin, positions, snapshots) = match opened {
            Ok(opened) => opened,
            Err(error) => return ensure(host.is_disk_damaged, rule, || error.to_string()),
        };
        let ids = positions.iter().flat_map(|it| manifest(&snapshots, *it)).collect();
        let lost = self.first_lost_value(machine, &store, ids);
        ensure(lost.is_none(), rule, || {
            format!("{machine} has no durable copy of {lost:?} for its snapshots {positions:?}")
        })
    }

    /// Skips the values that may have rotted: the node has to find those by itself.
    fn first_lost_value(
        &self,
        machine: Machine,
        store: &ValueStore,
        ids: BTreeSet<ValueId>,
    ) -> Option<ValueId> {
        let mut ids = ids.into_iter().filter(|id| !self.hosts[machine].disk.may_have_rotted(*id));
        ids.find(|id| (0..READ_ATTEMPTS).all(|_| store.read_once(*id).is_err()))
    }

    /// A member has no upload left, its packs hold little that is dead, and every value is intact.
    fn check_settled(&self, machine: Machine) -> CheckResult {
        let host = &self.hosts[machine];
        let memberships = &self.memberships[usize::from(self.plan.cluster_of(machine).0)];
        let running = host.running().filter(|_| memberships.has_member(host.id));
        let Some((running, settings)) = running.zip(self.plan.values) else { return Ok(()) };
        let work = running.uploader.as_ref().and_then(|it| it.unfinished_work());
        let work = work.or(running.replica.is_restoring().then_some("is restoring"));
        ensure(work.is_none(), Rule::I19, || format!("{machine} {}", work.unwrap_or("")))?;

        let state = running.replica.state();
        let store = state.value_store().expect("the run has values");
        let ids = BTreeSet::from_iter(state.snapshot().value_ids());
        let is_intact = |id: &ValueId| store.read_once(*id).is_ok_and(|it| ValueId::of(&it) == *id);
        let rotted = ids.iter().filter(|id| host.disk.may_have_rotted(**id));
        let damaged_count = rotted.filter(|id| !is_intact(id)).count() as u64;
        ensure(damaged_count + store.stats().damaged == 0, Rule::I16, || {
            format!("{machine} has not repaired its values: {:?}", store.stats())
        })?;

        let live_bytes: u64 = ids.iter().map(|id| id.length() as u64 + OVERHEAD_BYTES).sum();
        ensure(store.stats().live_bytes <= live_bytes, Rule::I19, || {
            format!("{machine} keeps values alive that its state does not name")
        })?;
        let packs = host.disk.pack_paths().into_iter().filter_map(|it| host.disk.contents(&it));
        let bytes: u64 = packs.map(|it| (it.len() as u64).saturating_sub(OVERHEAD_BYTES)).sum();
        // A few dead values are not worth a snapshot.
        let slack_bytes =
            (live_bytes / 4).max(settings.pack_bytes / 2).max(state.snapshot_bytes().unwrap_or(0));
        ensure(bytes <= 2 * live_bytes + slack_bytes, Rule::I19, || {
            format!("{machine} has {bytes} bytes in packs for {live_bytes}: {:?}", store.stats())
        })
    }
}

/// The values that a snapshot names; none if it is damaged.
fn manifest(snapshots: &SnapshotStore, position: LogPosition) -> Vec<ValueId> {
    let mut ids = Vec::new();
    if let Ok(mut reader) = snapshots.verify(position).and_then(|_| snapshots.reader(position)) {
        while let Ok(Some(more)) = reader.next_value_ids() {
            ids.extend(ValueId::list(&more));
        }
    }
    ids
}
