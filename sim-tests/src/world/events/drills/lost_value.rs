//! A member needs a snapshot, and one of its values has rotted on all peers that run. The last copy is on
//! a member that is down, or in the log that the snapshot replaces. The value may belong to a key, to the
//! history, or only to a saved answer.

use std::cell::OnceCell;

use raft_core::state_machine::StateMachine;
use raft_core::values::ValueId;

use crate::app::{AnswerKind, App};
use crate::disk::{BitRot, FileKind};
use crate::observers::marks::CoverageMark;
use crate::plan::Machine;
use crate::world::World;

/// How many snapshots are taken at most, until a value has left the logs.
const SNAPSHOTS_MAX: usize = 6;

impl<A: App> World<A> {
    pub(super) fn drill_lost_value(&mut self) -> Option<()> {
        let members = self.members();
        if self.plan.values.is_none() || self.voters().len() < 3 {
            return Some(());
        }
        let without = |gone: &[Machine]| {
            Vec::from_iter(members.iter().copied().filter(|it| !gone.contains(it)))
        };
        let (behind, turn) = (*self.rng.pick(&members), self.rng.below(3));
        let ahead = without(&[behind]);
        let keeper = if turn == 0 { behind } else { *self.rng.pick(&ahead) };
        self.write(ahead[0], 3)?;
        self.settle()?;
        let older = self.value_ids(behind);
        self.kill(&[behind]);
        let damaged = without(&[behind, keeper]);

        let (mut found, may_hide) = (None, keeper != behind && self.rng.coin());
        for _ in 0..SNAPSHOTS_MAX {
            self.expect("the others agree", |world| world.agree(&ahead))?;
            self.write(ahead[0], 2)?;
            self.take_snapshots(&ahead)?;
            self.expect("the others agree", |world| world.agree(&ahead))?;
            found = self.value_ids(ahead[0]).into_iter().find(|id| {
                let store = self.state_on(ahead[0]).value_store().expect("the run has values");
                let Ok(value) = store.read_once(*id) else { return false };
                let is_packed = |it: &Machine| !self.hosts[*it].disk.places_of(*id).is_empty();
                8 <= value.len()
                    && older.contains(id) == (keeper == behind)
                    && (keeper != behind
                        || self.surely_has_in_log(behind, &value) && !is_packed(&behind))
                    && !(may_hide && A::requests_to_hide(self.state_on(ahead[0]), *id).is_empty())
                    && ahead.iter().all(is_packed)
                    && !damaged.iter().any(|it| self.hosts[*it].disk.shares_with_log(*id))
                    && !damaged.iter().any(|it| self.has_in_log(*it, &value))
            });
            if found.is_some() {
                break;
            }
        }
        let Some(id) = found else {
            self.start(behind);
            return Some(());
        };

        let is_hidden = may_hide && self.hide_value(&ahead, id)?;
        self.kill(&ahead);
        damaged.iter().for_each(|it| self.rot_value(*it, id));
        if turn == 1 {
            let host = &mut self.hosts[behind];
            host.must_repair = true;
            (0..3).for_each(|_| _ = host.disk.inject_rot(BitRot::Flip, FileKind::Snapshot));
        }
        let running = if keeper == behind { members.clone() } else { without(&[keeper]) };
        self.start_all(&running);
        self.expect("all have caught up without a value", |world| world.agree(&running))?;
        if keeper != behind {
            self.write(behind, 2)?;
            self.take_snapshots(&running)?;
            if self.lacks_value(behind, id) {
                self.marks.hit(match is_hidden {
                    true => CoverageMark::CaughtUpWithoutDeletedValue,
                    false => CoverageMark::CaughtUpWithoutValue,
                });
            }
            self.start(keeper);
        }
        self.settle()?;
        self.expect("all have healed from the last copy of a value", |world| {
            !members.iter().any(|it| world.lacks_value(*it, id))
        })?;
        self.take_snapshots(&members)
    }

    /// Returns whether all requests to hide it have succeeded.
    fn hide_value(&mut self, machines: &[Machine], id: ValueId) -> Option<bool> {
        let requests = A::requests_to_hide(self.state_on(machines[0]), id);
        let mut is_hidden = true;
        for request in requests {
            is_hidden &= self.succeeds(machines[0], request)?;
        }
        self.take_snapshots(machines).map(|()| is_hidden)
    }

    pub(super) fn succeeds(&mut self, via: Machine, request: A::Request) -> Option<bool> {
        let (response, answer) = (self.ask_for_response(via, request), OnceCell::new());
        self.expect("a request ends", |_| {
            response.take().is_some_and(|it| answer.set(it).is_ok())
        })?;
        let answer = answer.into_inner().flatten();
        Some(answer.is_some_and(|it| A::classify(&it) == AnswerKind::Answered))
    }

    pub(super) fn rot_value(&self, machine: Machine, id: ValueId) {
        let disk = &self.hosts[machine].disk;
        for (path, last) in disk.places_of(id) {
            let offset = last - id.length() as u64 / 2;
            disk.note_rot_in_pack(&path, offset..offset + 1);
            disk.flip_bit(&path, 8 * (disk.header_bytes() + offset));
        }
    }

    /// The read makes the node notice damage.
    pub(super) fn lacks_value(&self, machine: Machine, id: ValueId) -> bool {
        let store = self.state_on(machine).value_store().expect("the run has values");
        store.read_once(id).is_err() && self.value_ids(machine).contains(&id)
    }

    pub(super) fn has_in_log(&self, machine: Machine, value: &[u8]) -> bool {
        self.place_in_log(machine, value).is_some()
    }

    /// A chunk that repeats one byte is also found in the padding of the log, or of another value.
    pub(super) fn surely_has_in_log(&self, machine: Machine, value: &[u8]) -> bool {
        value.iter().any(|it| *it != value[0]) && self.has_in_log(machine, value)
    }

    pub(super) fn place_in_log(&self, machine: Machine, value: &[u8]) -> Option<(String, u64)> {
        let disk = &self.hosts[machine].disk;
        disk.paths().into_iter().filter(|it| it.ends_with(".log")).find_map(|path| {
            let offset = disk.contents(&path)?.windows(value.len()).position(|it| it == value)?;
            Some((path, offset as u64))
        })
    }
}
