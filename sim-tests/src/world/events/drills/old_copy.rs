//! A member starts on an old copy of its disk. The *witnesses* are the members that ran while it
//! acknowledged later entries. The copy has to be distrusted once it can reach one of them, whatever it has
//! done meanwhile, and whoever has restarted. Nothing of it may get into a repair or a recovery.

use raft_core::internal::trust::{ACKED_FILE, DISTRUSTED_FILE};

use crate::app::{App, whole_state_digest};
use crate::observers::marks::CoverageMark;
use crate::plan::{Machine, MembershipAction};
use crate::rules::Rule;
use crate::world::World;
use crate::world::events::rot_everywhere::batches_with_data;
use crate::world::host::{OldCopy, Process};

/// Who takes part in the story.
struct Cast {
    copy: Machine,
    /// All other members.
    others: Vec<Machine>,
    witnesses: Vec<Machine>,
    /// A member that has been down since the copy was made.
    unaware: Option<Machine>,
    /// Whether the copy is its own only voter.
    is_lone: bool,
}

impl<A: App> World<A> {
    pub(in crate::world) fn copy_disk(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        let is_intact = !host.is_disk_damaged && host.disk.wrong_file().is_none();
        // A copy from below the floor would wait for its peers, and so never run alone.
        let floor = self.floor.map_or(0, |it| it.level());
        let is_prepared = host.level_mark().is_some_and(|it| floor <= it.report().prepared());
        host.old_copy = (is_intact && is_prepared && host.running().is_some())
            .then(|| OldCopy { image: host.disk.durable_image(), wipe_count: host.wipe_count });
    }

    /// The cluster shrinks to one voter, whose disk is copied, and grows again.
    pub(super) fn drill_lone_copy(&mut self) -> Option<()> {
        let machine = *self.rng.pick(&self.voters());
        let others = Vec::from_iter(self.plan.peers(machine));
        if others.len() < 2 {
            return Some(());
        }
        for other in others.iter().rev() {
            for _ in 0..10 {
                if self.has_member_data(*other) {
                    self.inject_membership_change(*other, MembershipAction::Remove);
                    self.run_until(self.a_while(), |world| !world.has_member_data(*other))?;
                    self.settle()?;
                }
            }
        }
        self.expect("one member is left", |world| world.members() == [machine])?;
        self.stop_strangers();
        let learner_count = self.rng.below(2) as usize;
        for (number, other) in others.into_iter().take(2).enumerate() {
            if number == learner_count {
                self.copy_disk(machine);
                // Then the copy will lead the same term as the original.
                if self.rng.coin() {
                    self.restart(machine)?;
                }
            }
            self.join_anew(other);
            self.expect("a node has joined", |world| world.has_member_data(other))?;
            self.settle()?;
        }
        self.drill_old_copy(machine, None)
    }

    /// A voter stops when the copy is made, so with its vote the copy might win an election.
    pub(super) fn drill_recent_copy(&mut self) -> Option<()> {
        let mut voters = self.voters();
        if voters.len() < 3 {
            return Some(());
        }
        let machine = voters.swap_remove(self.rng.below(voters.len() as u64) as usize);
        self.wait(self.a_while())?;
        self.copy_disk(machine);
        let unaware = self.rng.coin().then(|| *self.rng.pick(&voters));
        self.kill(unaware.as_slice());
        self.drill_old_copy(machine, unaware)
    }

    pub(super) fn drill_old_copy(&mut self, copy: Machine, unaware: Option<Machine>) -> Option<()> {
        let may_lose_disk = self.has_member_data(copy) && self.is_damage_allowed(copy);
        let host = &mut self.hosts[copy];
        let old =
            host.old_copy.take().filter(|it| may_lose_disk && it.wipe_count == host.wipe_count);
        let Some(old) = old else { return Some(()) };
        let others = Vec::from_iter(self.members().into_iter().filter(|it| *it != copy));
        let witnesses = Vec::from_iter(others.iter().copied().filter(|it| Some(*it) != unaware));
        let running = [&witnesses[..], &[copy]].concat();
        for count in [self.rng.range(3..12), 0] {
            self.expect("the witnesses agree", |world| world.agree(&running))?;
            self.write(copy, count)?;
        }
        self.wait(self.a_while())?;
        let (had_led, true_end) = (self.leadership(copy).is_some(), self.applied_index(copy));

        self.kill(&[copy]);
        self.cut_off([copy].into_iter().collect());
        self.invariants.note_damage(copy);
        let host = &mut self.hosts[copy];
        (host.is_astray, host.is_disk_damaged) = (true, true);
        host.disk.wipe();
        // A copy from before level 5 has no table.
        let keeps_table = others.len() < 2 || !self.plan.seed.is_multiple_of(4);
        for path in old.image.paths().into_iter().filter(|it| keeps_table || it != ACKED_FILE) {
            host.disk.put_file(&path, &old.image.contents(&path).expect("the file is listed"));
        }
        self.restart(copy)?;
        let log = self.raft_on(copy)?.log();
        let (membership, id) = (log.membership(), self.hosts[copy].id);
        let is_lone = !membership.is_joint() && membership.voters().iter().eq([&id]);
        let has_table =
            keeps_table && old.image.contents(ACKED_FILE).is_some() && !membership.is_empty();
        let cast = Cast { copy, others, witnesses, unaware, is_lone };
        if !is_lone && true_end <= log.last().index {
            // Its uncommitted entries hide what it lacks, and Raft replaces them.
        } else if has_table || is_lone {
            self.run_alone(&cast)?;
            self.meet_witness(&cast)?;
            self.use_distrusted_dir(&cast)?;
        } else if !is_lone && !had_led {
            // Without a table, only the leader's next heartbeat reveals it.
            self.reconnect();
            self.expect_distrust(copy, CoverageMark::RollbackNoticedByHeartbeat)?;
        }
        self.join_anew(copy);
        self.reconnect();
        self.start_all(&cast.others);
        Some(())
    }

    fn run_alone(&mut self, cast: &Cast) -> Option<()> {
        for _ in 0..self.rng.below(6) {
            match self.rng.below(4) {
                0 => self.restart(cast.copy)?,
                1 => self.take_snapshots(&[cast.copy])?,
                _ if cast.is_lone => {
                    self.marks.hit(CoverageMark::OldCopyTookWrites);
                    self.write(cast.copy, 10)?
                }
                _ => self.wait(self.a_while())?,
            }
        }
        Some(())
    }

    fn meet_witness(&mut self, cast: &Cast) -> Option<()> {
        let (copy, witness) = (cast.copy, *self.rng.pick(&cast.witnesses));
        let turn = self.rng.below(5);
        if turn < 3 && cast.unaware.is_none() {
            self.stop_and_recover(cast)?;
        } else if turn < 3 {
            self.kill(&cast.others);
        }
        self.reconnect();
        let log = self.raft_on(copy)?.log();
        let asks_witness = !cast.is_lone && log.membership().contains(self.hosts[witness].id);
        let voters_since = log.membership_position();
        match turn {
            0 if cast.unaware.is_none() && 3 <= self.voters().len() => self.lose_table(witness)?,
            0 | 1 => {
                self.start_all(cast.unaware.as_slice());
                self.restart(witness)?;
                // After a snapshot, a lone copy cannot tell this witness from a removed one.
                if !cast.is_lone || voters_since <= self.raft_on(witness)?.log().last() {
                    self.expect_distrust(copy, CoverageMark::RollbackNoticedByTable)?;
                }
                self.wait(self.a_while())?;
            }
            2 => {
                let flipped = self.damage_recent_entry(witness);
                self.start_all(&[cast.unaware.as_slice(), &[witness]].concat());
                if asks_witness {
                    self.expect_distrust(copy, CoverageMark::DamagedWitnessAnswered)?;
                }
                self.wait(self.a_while())?;
                // The witness may have had the last copy of that entry.
                if cast.unaware.is_some() && self.raft_on(witness).is_none() {
                    self.kill(&[witness]);
                    flipped.inspect(|(path, bit)| self.hosts[witness].disk.flip_bit(path, *bit));
                }
            }
            _ => {}
        }
        self.start_all(&cast.others);
        self.expect("the others agree", |world| world.agree(&cast.others))?;
        if cast.is_lone {
            // A copy in a later term causes one more election.
            let limit = self.time_limits(super::CLUSTER).elect_within;
            self.run_until(limit, |world| world.raft_on(copy).is_none())?;
        }
        self.expect_distrust(copy, CoverageMark::RollbackNoticedByTable)
    }

    /// A witness whose table is damaged must not make a quorum with the copy, even after a restart.
    fn lose_table(&mut self, witness: Machine) -> Option<()> {
        let host = &mut self.hosts[witness];
        host.disk.flip_bit(ACKED_FILE, 8 * host.disk.header_bytes() + self.rng.below(64));
        host.must_repair = true;
        self.marks.hit(CoverageMark::WitnessLostTable);
        for _ in 0..2 {
            self.restart(witness)?;
            self.wait(self.a_while())?;
            let waits = self.hosts[witness].running()?.replica.is_in_quarantine();
            self.require(waits, Rule::I14, || format!("{witness} takes part without its table"))?;
        }
        Some(())
    }

    fn expect_distrust(&mut self, copy: Machine, mark: CoverageMark) -> Option<()> {
        let is_marked = |world: &Self| world.hosts[copy].disk.contents(DISTRUSTED_FILE).is_some();
        if !is_marked(self) || mark == CoverageMark::RollbackNoticedByTable {
            self.marks.hit(mark);
        }
        let is_noticed = self.run_until(self.a_while(), is_marked)?;
        self.require(is_noticed, Rule::I14, || format!("{copy} is an old copy, and goes unnoticed"))
    }

    /// The distrusted directory is named in a recovery, and is the first that a damaged node reaches.
    fn use_distrusted_dir(&mut self, cast: &Cast) -> Option<()> {
        self.stop_and_recover(cast)?;
        let damaged = *self.rng.pick(&cast.others);
        if 1 < cast.others.len() {
            self.damage_recent_entry(damaged);
        }
        self.start_all(&[cast.copy, damaged]);
        self.wait(self.a_while())?;
        let runs = matches!(self.hosts[cast.copy].process, Process::Running(_));
        self.require(!runs, Rule::I14, || format!("{} runs although it is distrusted", cast.copy))
    }

    fn stop_and_recover(&mut self, cast: &Cast) -> Option<()> {
        self.expect("the others agree, and have synced", |world| {
            let mut logs = cast.others.iter().filter_map(|it| Some(world.raft_on(*it)?.log()));
            world.agree(&cast.others) && logs.all(|log| log.durable() == log.last().index)
        })?;
        let digest = whole_state_digest(self.state_on(cast.others[0]));
        self.kill(&cast.others);
        self.check_recovery(&cast.others, cast.copy, digest)
    }

    /// Flips a bit before the last batch of a stopped node, and returns which.
    fn damage_recent_entry(&mut self, machine: Machine) -> Option<(String, u64)> {
        let host = &mut self.hosts[machine];
        let batches = batches_with_data(&host.disk).into_iter().rev().skip(1);
        let batch = batches.filter(|it| !it.entries.is_empty()).nth(self.rng.below(6) as usize)?;
        let bit = 8 * (host.disk.header_bytes() + self.rng.range(batch.bytes)) + self.rng.below(8);
        host.disk.note_rot_in_segment(&batch.path, bit / 8..bit / 8 + 1);
        host.disk.flip_bit(&batch.path, bit);
        host.must_repair = true;
        self.invariants.note_damage(machine);
        Some((batch.path, bit))
    }
}
