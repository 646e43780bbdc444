//! One value rots on all members but for a single copy, from which all have to heal. That copy is in a
//! pack whose index is damaged, in one that is unreadable for a while, or only in a log. Or the
//! first page of every pack is unreadable for good, but on one member only for a while if it has values.

use std::collections::BTreeSet;

use raft_core::state_machine::StateMachine;
use raft_core::values::ValueId;

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::plan::Machine;
use crate::world::World;

impl<A: App> World<A> {
    pub(super) fn drill_last_copy(&mut self) -> Option<()> {
        let members = self.members();
        let (keeper, turn) = (*self.rng.pick(&members), self.rng.below(4));
        let older = self.value_ids(keeper);
        self.write(keeper, 2)?;
        self.take_snapshots(&members)?;
        self.settle()?;
        if turn == 3 {
            return self.lose_first_pages(keeper, &members);
        }
        let mut ids = Vec::from_iter(self.value_ids(keeper));
        ids.retain(|id| older.contains(id) != (turn == 0) && 8 <= id.length());
        ids.retain(|id| !members.iter().any(|it| self.hosts[*it].disk.shares_with_log(*id)));
        if ids.is_empty() {
            return Some(());
        }
        let id = *self.rng.pick(&ids);
        let value = self.state_on(keeper).value_store()?.read_once(id).ok()?;
        self.kill(&members);
        let mut flipped = Vec::new();
        for machine in &members {
            let disk = &self.hosts[*machine].disk;
            for (path, offset) in disk.places_of(id) {
                let length = disk.contents(&path)?.len() as u64;
                let offset = if *machine == keeper && turn == 1 { length - 1 } else { offset };
                disk.note_rot_in_pack(&path, offset..offset + 1);
                let bit = 8 * (disk.header_bytes() + offset);
                disk.flip_bit(&path, bit);
                flipped.extend((*machine == keeper).then(|| (disk.contents(&path), path, bit)));
            }
        }
        self.start_all(&members);
        self.settle()?;
        // A read makes a node notice the damage.
        let is_healed = |world: &Self| {
            let lacking = members.iter().filter(|it| {
                let store = world.state_on(**it).value_store().expect("the run has values");
                store.read_once(id).is_err() && world.value_ids(**it).contains(&id)
            });
            lacking.count() == 0
        };
        if !self.run_until(self.a_while(), is_healed)? && turn == 2 {
            self.write(keeper, 8)?;
            self.take_snapshots(&members)?;
        }
        let is_in_log = |it: &Machine| self.surely_has_in_log(*it, &value);
        if turn == 2 || turn == 0 && !members.iter().any(is_in_log) {
            let disk = &self.hosts[keeper].disk;
            flipped.retain(|(contents, path, _)| disk.contents(path) == *contents);
            flipped.iter().for_each(|(_, path, bit)| disk.flip_bit(path, *bit));
        }
        self.marks.hit(CoverageMark::HealedFromLastCopy);
        self.expect("all have healed from the last copy of a value", is_healed)?;
        // The value is in memory now, and has yet to reach a pack.
        self.take_snapshots(&members)
    }

    fn lose_first_pages(&mut self, keeper: Machine, members: &[Machine]) -> Option<()> {
        self.kill(members);
        for machine in members {
            let disk = &self.hosts[*machine].disk;
            for path in disk.pack_paths().into_iter().filter(|it| !it.ends_with(".segment")) {
                disk.note_rot_in_pack(&path, 0..u64::MAX);
                disk.set_unreadable_pages(&path, [0]);
            }
        }
        self.start_all(members);
        self.settle()?;
        let is_healed = |world: &Self| {
            members.iter().all(|it| {
                let store = world.state_on(*it).value_store();
                let lacks = |id: &ValueId| store.is_some_and(|it| it.read_once(*id).is_err());
                world.value_ids(*it).into_iter().filter(lacks).count() == 0
            })
        };
        // There is time to remove a pack that seems to have nothing.
        if !self.run_until(self.a_while(), is_healed)? {
            self.marks.hit(CoverageMark::HealedFromLastCopy);
        }
        // The first page of an encrypted pack has no value, only the salt of all.
        let disk = &self.hosts[keeper].disk;
        if disk.header_bytes() == 0 {
            disk.pack_paths().iter().for_each(|path| disk.set_unreadable_pages(path, []));
        }
        self.expect("all have healed from packs that were unreadable", is_healed)?;
        self.take_snapshots(members)
    }

    pub(super) fn value_ids(&self, machine: Machine) -> BTreeSet<ValueId> {
        BTreeSet::from_iter(self.state_on(machine).snapshot().value_ids())
    }
}
