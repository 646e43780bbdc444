//! On all members, the copy of a value that is meant to stay rots, and nobody reads it. The good copy is
//! one that they are about to give up: in a log that is repaired on a nearly full disk, in an old
//! segment, in a log that a snapshot replaces, in an older pack, or in memory.

use bytes::Bytes;
use raft_core::state_machine::StateMachine;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::values::{ValueId, ValueStore};

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::plan::Machine;
use crate::rules::Rule;
use crate::world::World;

/// Enough for a repaired log, and too little to keep the old one as well.
const SHORT_FREE_BYTES: u64 = 128 << 10;
const AMPLE_FREE_BYTES: u64 = 1 << 40;

/// Larger segments take too many writes to fill.
const SEGMENT_BYTES_MAX: u64 = 128 << 10;

/// Values of this size leave little of their pages unused, so that their segments become packs.
const LARGE_VALUE_BYTES: usize = 8000;

/// Random values of this size occur only once in a file.
const VALUE_BYTES_MIN: usize = 16;

impl<A: App> World<A> {
    pub(super) fn drill_removal(&mut self) -> Option<()> {
        let (Some(settings), members) = (self.plan.values, self.members()) else { return Some(()) };
        if LARGE_VALUE_BYTES <= settings.chunk_bytes
            && self.state_on(members[0]).value_store().is_some_and(ValueStore::may_link)
        {
            self.rot_before_linking(&members, settings.chunk_bytes)?;
        }
        let length = settings.threshold_bytes.max(VALUE_BYTES_MIN);
        let can_fill_segments = self.plan.settings.segment_bytes_max <= SEGMENT_BYTES_MAX;
        if can_fill_segments && 3 <= self.voters().len() && self.rng.coin() {
            self.replace_log(&members, length)?;
        }
        let (value, other) = (self.random_value(length), self.random_value(length));
        let id = ValueId::of(&value);
        let is_ready = self.store(&members, &value)?
            && self.store(&members, &other)?
            && self.snapshot_all(&members)?
            && members.iter().any(|it| self.has_in_log(*it, &value))
            && members.iter().all(|it| {
                let disk = &self.hosts[*it].disk;
                !disk.places_of(id).is_empty() && !disk.shares_with_log(id)
            });
        if !is_ready {
            return Some(());
        }
        match self.rng.below(if can_fill_segments { 6 } else { 2 }) {
            0 => self.repair_on_short_disks(&members, id, &other)?,
            1 => self.write_again(&members, &value)?,
            2 | 3 => self.shadow_packs(&members, &value)?,
            turn => {
                if turn == 4 {
                    self.restart_all(&members)?;
                }
                if members.iter().any(|it| self.has_in_log(*it, &value)) {
                    members.iter().for_each(|it| self.rot_value(*it, id));
                    if self.outlive_log(&members, &value)? {
                        self.marks.hit(CoverageMark::RemovalMetLastCopy);
                    }
                }
            }
        }
        self.expect_value(&members, id)
    }

    fn rot_before_linking(&mut self, members: &[Machine], length: usize) -> Option<()> {
        let value = self.random_value(length);
        let id = ValueId::of(&value);
        let is_unpacked = |world: &Self, it: Machine| world.hosts[it].disk.places_of(id).is_empty();
        if !self.snapshot_all(members)?
            || !self.store(members, &value)?
            || !members.iter().all(|it| is_unpacked(self, *it))
        {
            return Some(());
        }
        members.iter().for_each(|it| _ = self.rot_in_log(*it, &value));
        for _ in 0..=self.plan.settings.segment_bytes_max / length as u64 {
            let filler = self.random_value(length);
            self.store(members, &filler)?;
        }
        if members.iter().all(|it| is_unpacked(self, *it)) {
            self.marks.hit(CoverageMark::LinkingMetRot);
        }
        let has_snapshots = self.snapshot_all(members)?;
        self.require(has_snapshots, Rule::Liveness, || "rot in a log holds up a snapshot".into())?;
        self.restart_all(members)?;
        self.expect_value(members, id)
    }

    fn repair_on_short_disks(
        &mut self,
        members: &[Machine],
        id: ValueId,
        other: &[u8],
    ) -> Option<()> {
        self.kill(members);
        for machine in members {
            self.rot_value(*machine, id);
            if self.rot_in_log(*machine, other) {
                self.hosts[*machine].disk.resize(SHORT_FREE_BYTES);
            }
        }
        self.start_all(members);
        self.expect("all have started", |world| {
            members.iter().all(|it| world.raft_on(*it).is_some())
        })?;
        self.wait(self.a_while())?;
        members.iter().for_each(|it| self.hosts[*it].disk.resize(AMPLE_FREE_BYTES));
        self.marks.hit(CoverageMark::RepairMetLastCopy);
        self.settle()
    }

    /// A member needs a snapshot, and lacks only a value that its own log has. A silent peer delays
    /// its search, for which the snapshot has to wait.
    fn replace_log(&mut self, members: &[Machine], length: usize) -> Option<()> {
        let (value, behind) = (self.random_value(length), *self.rng.pick(members));
        let ahead = Vec::from_iter(members.iter().copied().filter(|it| *it != behind));
        let id = ValueId::of(&value);
        if !self.snapshot_all(members)? || !self.store(members, &value)? {
            return Some(());
        }
        self.kill(&[behind]);
        let mut absent = behind;
        self.expect("the others agree", |world| world.agree(&ahead))?;
        if self.outlive_log(&ahead, &value)? && self.surely_has_in_log(behind, &value) {
            self.kill(&ahead);
            ahead.iter().for_each(|it| self.rot_value(*it, id));
            absent = ahead[0];
            let running = [&ahead[1..], &[behind]].concat();
            self.hosts[behind].disk.set_logged_value(Some(id));
            self.start_all(&running);
            self.expect("a member has caught up", |world| world.agree(&running))?;
            self.hosts[behind].disk.set_logged_value(None);
            self.marks.hit(CoverageMark::RemovalMetLastCopy);
        }
        self.start(absent);
        self.settle()?;
        self.expect_value(members, id)
    }

    /// No member may need a peer or its log for the value.
    fn write_again(&mut self, members: &[Machine], value: &Bytes) -> Option<()> {
        let id = ValueId::of(value);
        members.iter().for_each(|it| self.rot_value(*it, id));
        if !self.store(members, value)? || !self.snapshot_all(members)? {
            return Some(());
        }
        self.marks.hit(CoverageMark::RottenValueWrittenAgain);
        for machine in members {
            self.hosts[*machine].disk.end_excuse(id);
            let violation = self.check_kept_snapshots(*machine, Rule::I9).err();
            self.require(violation.is_none(), Rule::I9, || format!("{violation:?}"))?;
        }
        Some(())
    }

    /// A crash has interrupted a merge, and the value has rotted in the new pack.
    fn shadow_packs(&mut self, members: &[Machine], value: &[u8]) -> Option<()> {
        if !self.outlive_log(members, value)? {
            return Some(());
        }
        self.kill(members);
        for machine in members {
            let disk = &self.hosts[*machine].disk;
            let Some((path, last)) = disk.places_of(ValueId::of(value)).pop() else { continue };
            let number_of = |it: &String| it.split(['/', '.']).nth(1)?.parse::<u32>().ok();
            let number = disk.pack_paths().iter().filter_map(number_of).max()? + 1;
            if path.ends_with(".pack") {
                let (copy, offset) =
                    (format!("values/{number:010}.pack"), last - value.len() as u64 / 2);
                disk.put_file(&copy, &SimulatedDisk::contents(disk, &path)?);
                disk.note_rot_in_pack(&copy, offset..offset + 1);
                disk.flip_bit(&copy, 8 * (disk.header_bytes() + offset));
            }
        }
        self.start_all(members);
        self.marks.hit(CoverageMark::RemovalMetLastCopy);
        self.wait(self.a_while())?;
        self.settle()
    }

    fn random_value(&mut self, length: usize) -> Bytes {
        (0..length).map(|_| self.rng.bits() as u8).collect()
    }

    /// Returns whether the value has a new key, and is meant for a file.
    fn store(&mut self, members: &[Machine], value: &Bytes) -> Option<bool> {
        let Some(request) = A::request_to_store(self.rng.bits(), value.clone()) else {
            return Some(false);
        };
        let has_succeeded = self.succeeds(members[0], request)?;
        self.settle()?;
        self.expect("all have synced", |world| {
            let mut logs = members.iter().filter_map(|it| Some(world.raft_on(*it)?.log()));
            logs.all(|log| log.durable() == log.last().index)
        })?;
        Some(has_succeeded && self.value_ids(members[0]).contains(&ValueId::of(value)))
    }

    /// Returns whether the snapshots cover all that was applied.
    fn snapshot_all(&mut self, members: &[Machine]) -> Option<bool> {
        let committed = self.raft_on(members[0])?.log().committed();
        self.take_snapshots(members)?;
        let is_covered = self.run_until(self.a_while(), |world| {
            let mut logs = members.iter().filter_map(|it| Some(world.raft_on(*it)?.log()));
            logs.all(|log| committed <= log.snapshot().position.index)
        })?;
        self.expect("the members agree", |world| world.agree(members)).map(|()| is_covered)
    }

    /// Writes no further values. Returns whether this one has left all logs.
    fn outlive_log(&mut self, members: &[Machine], value: &[u8]) -> Option<bool> {
        for _ in 0..8 {
            for key in 0..6 {
                self.succeeds(members[0], A::request_to_store(key, Bytes::new())?)?;
            }
            self.snapshot_all(members)?;
            if !members.iter().any(|it| self.has_in_log(*it, value)) {
                return Some(true);
            }
        }
        Some(false)
    }

    /// Returns whether the log has the value.
    fn rot_in_log(&mut self, machine: Machine, value: &[u8]) -> bool {
        let Some((path, start)) = self.place_in_log(machine, value) else { return false };
        let host = &mut self.hosts[machine];
        let offset = host.disk.header_bytes() + start + value.len() as u64 / 2;
        host.disk.note_rot_in_segment(&path, offset..offset + 1);
        host.disk.flip_bit(&path, 8 * offset);
        host.must_repair = true;
        self.invariants.note_damage(machine);
        true
    }

    fn restart_all(&mut self, members: &[Machine]) -> Option<()> {
        self.kill(members);
        self.start_all(members);
        self.settle()
    }

    fn expect_value(&mut self, members: &[Machine], id: ValueId) -> Option<()> {
        self.expect("all have the value whose last copy they were to give up", |world| {
            members.iter().filter(|it| world.lacks_value(**it, id)).count() == 0
        })?;
        self.take_snapshots(members)
    }
}
