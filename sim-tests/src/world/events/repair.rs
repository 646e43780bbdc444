//! Carries out repairs over the simulated network, and runs the scrubbers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::internal::repair::{Answer, Query, Repair, Source, Step};
use raft_core::internal::{SnapshotStore, check_presence, trust};
use raft_core::state_machine::StateMachine;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::{DataDir, Meta};
use raft_core::storage::{Scrubber, Storage};

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::observers::trace::Exit;
use crate::plan::{CrashLoss, Machine, MachineSet};
use crate::rules::Rule;
use crate::world::host::{Process, RepairingProcess};
use crate::world::node_config::storage_options;
use crate::world::queue::ProcessEvent;
use crate::world::{Phase, World};

const SCRUB_INTERVAL: Duration = Duration::from_secs(4);

impl<A: App> World<A> {
    /// The storage has failed to open. An operator takes care of a wrong file.
    pub(super) fn repair_or_exit(&mut self, machine: Machine, dir: DataDir, damage: StorageError) {
        let (now, host) = (self.local_time(machine), &mut self.hosts[machine]);
        let is_repairable = damage.is_damage() && host.disk.wrong_file().is_none();
        // The checkers judge an exit for which there is no reason.
        if !is_repairable || !host.is_disk_damaged && !host.must_repair {
            return self.exit_process(machine, Exit::from_storage_error(&damage));
        }
        let options = storage_options(&self.plan.settings, host.rng.bits());
        let settings = host.driver.as_ref().expect("the directory is open").address_and_settings();
        match Repair::begin(&dir, &damage, options, settings, now) {
            Ok(repair) => {
                let process =
                    RepairingProcess { dir, repair, damage, answer: None, has_asked: false };
                host.process = Process::Repairing(Box::new(process));
                self.schedule_for_process(
                    machine,
                    Duration::from_millis(1),
                    ProcessEvent::RepairStep,
                );
            }
            Err(error) => self.exit_process(machine, Exit::from_storage_error(&error)),
        }
    }

    pub(in crate::world) fn step_repair(&mut self, machine: Machine) {
        let (now, host) = (self.local_time(machine), &mut self.hosts[machine]);
        if matches!(self.phase, Phase::Faults) && host.rng.below(6) == 0 {
            let (ops, loss) = (
                host.rng.below(32) as u8,
                *host.rng.pick(&[CrashLoss::Nothing, CrashLoss::RandomSectors]),
            );
            return self.crash_and_restart(machine, Duration::from_millis(10), ops, loss);
        }
        let Process::Repairing(mut process) =
            std::mem::replace(&mut host.process, Process::Opening)
        else {
            unreachable!("only its own step ends a repair")
        };
        let pause = match process.step(now) {
            Ok(Step::Ask(address, query, timeout)) => {
                let (delay, answer) = self
                    .ask_for_copies(machine, &address, &query)
                    .unwrap_or((timeout, Err("timeout".to_owned())));
                (process.answer, process.has_asked) = (Some(answer), true);
                delay
            }
            Ok(Step::Wait(until)) => until.since(now) + Duration::from_millis(1),
            Ok(Step::Repaired(_)) => {
                self.marks.hit(if process.has_asked {
                    CoverageMark::RepairedFromPeers
                } else {
                    CoverageMark::RepairedAlone
                });
                return self.run_node_or_wait(machine, process.dir);
            }
            Ok(Step::Replace(why)) if host.must_repair && !host.is_astray => {
                return self.record_violation(
                    Rule::Liveness,
                    format!("{machine} gives up its repair: {why}"),
                );
            }
            // An operator makes room by moving the files away.
            Ok(Step::Replace(_)) | Err(StorageError::NoSpace { .. }) => {
                return self.exit_process(machine, Exit::from_storage_error(&process.damage));
            }
            Err(error) => return self.exit_process(machine, Exit::from_storage_error(&error)),
        };
        self.hosts[machine].process = Process::Repairing(process);
        self.schedule_for_process(machine, pause, ProcessEvent::RepairStep);
    }

    fn ask_for_copies(
        &mut self,
        from: Machine,
        address: &str,
        query: &[u8],
    ) -> Option<(Duration, Result<Bytes, String>)> {
        let to = self.machine_at(address).filter(|it| self.hosts[*it].paused_until <= self.now)?;
        let delay = self.delay_between(from, to)? + self.delay_between(to, from)?;
        let peer = &self.hosts[to];
        // A forged file has valid checksums, so nobody could tell.
        let Some(dir) = peer.dir().filter(|_| peer.disk.wrong_file().is_none()) else {
            return Some((delay, Err("connection refused".to_owned())));
        };
        if let Process::Repairing(_) = peer.process {
            self.marks.hit(CoverageMark::DamagedNodeAnswered);
        }
        match Query::decode(query) {
            Ok((_, Query::Chunk(..))) => self.marks.hit(CoverageMark::RepairFetchedSnapshot),
            Ok((_, Query::Values(request))) => {
                self.hosts[from].disk.excuse_losses_of(&peer.disk, &request);
                self.marks.hit(CoverageMark::RepairFetchedValues);
            }
            _ => {}
        }
        let (source, replica) =
            (Source::new(Arc::clone(dir.disk())), peer.running().map(|it| &it.replica));
        replica.and_then(|it| it.state().value_store()).inspect(|it| source.read_values_from(it));
        let answer = source.answer(query, replica.map(|it| it.raft().status()).as_ref());
        if peer.disk.contents(trust::DISTRUSTED_FILE).is_some()
            && !matches!(Query::decode(query), Ok((_, Query::Values(_))))
            && answer.as_ref().is_ok_and(|it| *it != Answer::default().encode())
        {
            self.record_violation(
                Rule::I14,
                format!("{from} gets copies from the distrusted {to}"),
            );
        }
        Some((delay, answer))
    }

    /// Only a third of the runs scrub, so that in the others a start finds the damage.
    pub(super) fn new_scrubber(
        &mut self,
        machine: Machine,
        snapshots: &SnapshotStore,
        dir: &DataDir,
    ) -> Option<Scrubber> {
        (self.plan.seed % 3 == 1 && self.hosts[machine].disk.wrong_file().is_none()).then(|| {
            self.schedule_for_process(machine, SCRUB_INTERVAL, ProcessEvent::ScrubStep);
            Scrubber::new(snapshots.clone(), dir.level_mark().clone(), SCRUB_INTERVAL)
        })
    }

    /// What a node does every second: it looks for deleted files, and stops unless the others are its own.
    pub(super) fn check_files(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running() else { return };
        if let Err(error) = check_presence(&running.snapshot_store, running.dir.level_mark(), false)
        {
            self.fail_process(machine, Exit::from_storage_error(&error));
        }
    }

    pub(in crate::world) fn step_scrubber(&mut self, machine: Machine) {
        self.check_files(machine);
        let host = &mut self.hosts[machine];
        let is_faultless = !host.is_disk_damaged
            && !host.must_repair
            && !host.disk.has_lost_file()
            && !host.disk.has_rot_in_log()
            && host.disk.has_reliable_packs();
        let Some(running) = host.running_mut() else { return };
        let pause = running.scrubber.as_mut().expect("the step was scheduled").step();
        match running.snapshot_store.findings().report().latest {
            Some(what) if is_faultless => {
                self.record_violation(Rule::I20, format!("{machine} has no damage, but: {what}"))
            }
            Some(_) => self.marks.hit(CoverageMark::ScrubberFoundDamage),
            None => {}
        }
        self.schedule_for_process(machine, pause, ProcessEvent::ScrubStep);
    }

    /// Whether scrubbing has healed all damage, and each member has stored that all have acknowledged
    /// `committed`. Both need room on the disks.
    pub(super) fn are_files_in_order(&self, machines: MachineSet, committed: u64) -> bool {
        machines.iter().any(|it| self.hosts[it].lacks_room())
            || machines.iter().all(|machine| {
                let host = &self.hosts[machine];
                let Some(running) = host.running() else {
                    return true;
                };
                let disk = running.dir.disk();
                let table = trust::load_acknowledged(&**disk).ok().flatten().unwrap_or_default();
                let is_intact = || {
                    let meta = Meta::load_up_to_level(&**disk, u32::MAX)
                        .map(|it| it.unwrap_or(running.dir.meta().clone()));
                    let newest = running.replica.raft().log().snapshot().position;
                    meta.and_then(|meta| Storage::read(Arc::clone(disk), &meta))
                        .is_ok_and(|(_, it)| it.snapshot.unwrap_or_default().position == newest)
                };
                let voters = running.replica.raft().log().membership().voters();
                machines
                    .iter()
                    .filter(|it| !voters.iter().eq([&self.hosts[*it].id]))
                    .all(|it| it == machine || committed <= table.of(self.hosts[it].id).0.0)
                    && (!host.is_disk_damaged
                        || running.scrubber.is_none()
                        || !running.snapshot_store.findings().has_any() && is_intact())
            })
    }
}
