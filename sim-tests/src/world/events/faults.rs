//! Injects each fault of the plan at its time, and reverts it when its duration is over. A fault is
//! identified by its index in `World::faults`.

use std::time::Duration;

use raft_core::consensus::event::RoleName;
use raft_core::replica::Input;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::META_FILE;
use raft_core::types::{NodeId, Time};

use crate::app::App;
use crate::checkers::invariants::durability;
use crate::disk::{Crash, WrongFile};
use crate::observers::marks::CoverageMark;
use crate::observers::trace::{Exit, MachineEvent, TraceEvent};
use crate::plan::{BitRot, CrashLoss, Fault, FileKind, Machine, Target, Timed, WrongFileOrigin};
use crate::rules::Rule;
use crate::world::World;
use crate::world::host::{FaultEffects, Process};
use crate::world::network::LinkEffect;
use crate::world::queue::{Event, ProcessEvent};
use crate::wrong_files;

/// After a pause, a process spends this long reading its sockets before its Raft node runs again.
const BACKLOG_READ_TIME: Duration = Duration::from_micros(50);

/// How long a process is down while its disk, one of its files or its list of peers is replaced.
pub(super) const MAINTENANCE_DOWNTIME: Duration = Duration::from_millis(100);

/// Whether a fault begins or is reverted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Switch {
    On,
    Off,
}

impl<A: App> World<A> {
    /// The machine that `target` (for example, the leader) refers to at this moment.
    pub(super) fn resolve_target(&self, target: Target) -> Option<Machine> {
        match target {
            Target::Machine(machine) => self.plan.machines().find(|it| *it == machine),
            Target::Leader => self.leader_among(self.plan.machines()),
            Target::LeaderOf(cluster) => self.leader_among(self.plan.machines_of(cluster)),
            Target::Follower(number) => {
                let leader = self.leader_among(self.plan.machines());
                let follower_count = self.plan.machine_count() - u8::from(leader.is_some());
                let mut others = self.plan.machines().filter(|it| Some(*it) != leader);
                others.nth(number.checked_rem(follower_count)?.into())
            }
        }
    }

    /// The leader of the highest term among these machines.
    pub(super) fn leader_among(&self, machines: impl Iterator<Item = Machine>) -> Option<Machine> {
        let leaders = machines.filter(|it| !self.hosts[*it].is_astray).filter_map(|machine| {
            let raft = self.hosts[machine].running()?.replica.raft();
            (raft.role_name() == RoleName::Leader).then(|| (raft.term(), machine))
        });
        leaders.max().map(|(_, machine)| machine)
    }

    pub(in crate::world) fn inject_fault(&mut self, fault_index: usize) {
        let fault = self.plan.faults[fault_index].what;
        let target = fault.target();
        let target_machine = target.and_then(|target| self.resolve_target(target));
        // The simulator checks that a cluster has recovered once `counts.faults` has stayed the
        // same for a while (see `checks_between_faults.rs`). A change of the shard map must not
        // postpone that check, so the change is not counted.
        self.counts.faults += u64::from(!matches!(fault, Fault::ShardMap { .. }));
        self.emit(TraceEvent::Fault { fault_index, fault: &fault, target: target_machine });
        if target.is_some() && target_machine.is_none() {
            return;
        }
        // A fault without a target ignores `machine`, so any value will do.
        let machine = target_machine.unwrap_or(Machine(0));
        if self.switch_fault(fault_index, machine, Switch::On)
            && let Some(lasts) = fault.lasts()
        {
            self.active_faults[fault_index] = Some(machine);
            self.recompute_fault_effects();
            self.schedule(lasts, Event::EndFault(fault_index as u32));
        }
    }

    /// Reverts a fault when its duration is over.
    pub(in crate::world) fn end_fault(&mut self, fault_index: usize) {
        if let Some(machine) = self.active_faults[fault_index].take() {
            self.switch_fault(fault_index, machine, Switch::Off);
            self.recompute_fault_effects();
            let fault = self.plan.faults[fault_index].what;
            self.emit(TraceEvent::FaultOver { fault_index, fault: &fault });
        }
    }

    /// Recomputes each machine's `FaultEffects` from scratch, from all active faults. This handles
    /// overlapping faults: if one of two full-disk faults ends, for example, the disk stays full.
    fn recompute_fault_effects(&mut self) {
        for host in self.hosts.iter_mut() {
            if host.faults.is_log_full() {
                host.log_last_full_at = Some(self.now);
            }
            host.faults = FaultEffects::default();
        }
        for (fault, active_on) in self.plan.faults.iter().zip(&self.active_faults) {
            let Some(machine) = *active_on else { continue };
            let effects = &mut self.hosts[machine].faults;
            match fault.what {
                Fault::SlowState { call_time, .. } => {
                    effects.call_time = effects.call_time.max(call_time)
                }
                Fault::BadSnapshots { .. } => effects.has_bad_snapshots = true,
                Fault::FullDisk { exempt_file_kind, .. } => {
                    // If two full-disk faults overlap, a kind of file has room only if both faults
                    // leave room for that kind.
                    let faults_agree =
                        !effects.is_disk_full || effects.exempt_file_kind == exempt_file_kind;
                    effects.exempt_file_kind = exempt_file_kind.filter(|_| faults_agree);
                    effects.is_disk_full = true;
                }
                Fault::SlowDisk { extra_delay, .. } => {
                    effects.disk_delay = effects.disk_delay.max(extra_delay)
                }
                Fault::LateTimers { extra_delay, .. } => {
                    effects.timer_delay_max = effects.timer_delay_max.max(extra_delay);
                }
                Fault::LostAnswers { .. } => effects.drops_answers = true,
                Fault::ForeignPeer { .. } => effects.has_foreign_peer = true,
                Fault::ByzantinePeer { .. } => effects.has_byzantine_peer = true,
                Fault::WrongPeerList { error, .. } => effects.peer_list_error = Some(error),
                _ => {}
            }
        }
        for host in self.hosts.iter() {
            host.disk.set_full(host.faults.is_disk_full);
            host.disk.exempt_from_space_limit(host.faults.exempt_file_kind);
            host.disk.set_extra_delay(host.faults.disk_delay);
        }
    }

    /// Begins or reverts a fault. Returns false if the fault cannot begin now.
    fn switch_fault(&mut self, fault_index: usize, machine: Machine, switch: Switch) -> bool {
        let is_beginning = switch == Switch::On;
        let host = &mut self.hosts[machine];
        match self.plan.faults[fault_index].what {
            Fault::Links { links, quality, .. } if is_beginning => {
                let links = self.network.select_links(links, |target| self.resolve_target(target));
                self.network.begin_fault(fault_index, links, LinkEffect::Quality(quality));
            }
            Fault::Cut { links, flap_interval, .. } if is_beginning => {
                let links = self.network.select_links(links, |target| self.resolve_target(target));
                self.network.begin_fault(fault_index, links, LinkEffect::Cut);
                if !flap_interval.is_zero() {
                    self.schedule(flap_interval, Event::ToggleFlappingCut(fault_index as u32));
                }
            }
            Fault::Links { .. } | Fault::Cut { .. } => self.network.end_fault(fault_index),
            Fault::Reset { .. } => self.drop_frames_in_flight(machine),
            Fault::Crash { down, after_disk_ops, loss, .. } => {
                self.crash_and_restart(machine, down, after_disk_ops, loss);
            }
            Fault::Stop { .. } | Fault::Pause { .. } if is_beginning && !host.is_up() => {
                return false;
            }
            Fault::Stop { down, .. } => self.stop_and_restart(machine, down),
            Fault::Pause { lasts, .. } if is_beginning => self.pause(machine, lasts),
            // Nothing to revert: `ProcessEvent::Resume` ends the pause.
            Fault::Pause { .. } => {}
            Fault::Wipe { down, .. } => self.wipe(machine, down),
            Fault::Swap { one, other, .. } => {
                // On a disk that was just wiped, the other machine would repeat its own node id.
                let has_meta = |it| self.hosts[it].disk.contents(META_FILE).is_some();
                return has_meta(one) && has_meta(other) && self.swap_disks(one, other);
            }
            Fault::SecondProcess { .. } => self.start_second_process(machine),
            Fault::DiskError { error, after, .. } => host.disk.inject_error(error, after),
            Fault::Rot { rot, file, .. } => self.inject_rot(machine, rot, file),
            Fault::Drift { ppm, .. } => host.clock.set_drift(self.now, ppm),
            Fault::Transfer { to, .. } => {
                // Send the request twice to the target, and once to the next machine, which is
                // probably not the leader. All three requests must be answered.
                let to = to.map(|to| self.hosts[to].id);
                let next = Machine((machine.0 + 1) % self.plan.machine_count());
                for machine in [machine, machine, next] {
                    self.send_admin_request(machine, |id| Input::Transfer { id, to });
                }
            }
            Fault::Snapshot { .. } => {
                // The node refuses the second request while it carries out the first.
                self.send_admin_request(machine, |id| Input::SnapshotNow { id });
                self.send_admin_request(machine, |id| Input::SnapshotNow { id });
            }
            Fault::ShardMap { change } => self.start_operator_task(change),
            Fault::Triggered { .. } | Fault::DuringMove { .. } | Fault::FillDisk { .. } => {
                self.switch_trigger(fault_index, switch)
            }
            Fault::WrongFile { file, origin, .. } if is_beginning => {
                return self
                    .plant_wrong_file(machine, WrongFile { fault_index, kind: file, origin });
            }
            Fault::WrongFile { .. } => self.restore_file(fault_index),
            // Restart the process when the fault begins and when it ends, because a process reads
            // its list of peers only at startup.
            Fault::WrongPeerList { .. } => {
                self.crash(machine, 0, CrashLoss::Nothing);
                self.schedule_start(machine, MAINTENANCE_DOWNTIME);
            }
            Fault::Program { program, down, .. } => self.install_program(machine, program, down),
            Fault::RotEverywhere {} => self.rot_everywhere = Some(fault_index),
            Fault::RollBack { .. } if is_beginning => self.copy_disk(machine),
            Fault::RollBack { .. } => self.drills.insert(0, (fault_index, machine)),
            Fault::Drill { .. } => self.drills.push((fault_index, machine)),
            Fault::RotPack { .. } => self.rot_pack(machine),
            Fault::FinishUpgrade { .. } => self.survey_members(machine, 0),
            Fault::DuringChange { .. } => {
                self.network.end_fault(fault_index);
                self.switch_trigger(fault_index, switch)
            }
            // These faults are handled entirely by `recompute_fault_effects`.
            Fault::FullDisk { .. }
            | Fault::SlowDisk { .. }
            | Fault::SlowState { .. }
            | Fault::BadSnapshots { .. }
            | Fault::LateTimers { .. }
            | Fault::LostAnswers { .. }
            | Fault::ForeignPeer { .. }
            | Fault::ByzantinePeer { .. } => {}
            Fault::Membership { change, .. } => {
                return self.inject_membership_change(machine, change);
            }
        }
        true
    }

    fn switch_trigger(&mut self, fault_index: usize, switch: Switch) {
        match switch {
            Switch::On => self.waiting_triggers.push(fault_index),
            Switch::Off => self.waiting_triggers.retain(|waiting| *waiting != fault_index),
        }
    }

    /// Toggles a flapping `Fault::Cut`: restores its links if they are cut, or else cuts them.
    /// Schedules the next toggle after the interval `flap_interval`.
    pub(in crate::world) fn toggle_cut(&mut self, fault_index: usize) {
        let Timed { at, what } = self.plan.faults[fault_index];
        if let Fault::Cut { lasts, flap_interval, .. } = what
            && self.active_faults[fault_index].is_some()
        {
            self.network.toggle_cut(fault_index);
            if self.now + flap_interval < Time(0) + at + lasts {
                self.schedule(flap_interval, Event::ToggleFlappingCut(fault_index as u32));
            }
        }
    }

    pub(super) fn pause(&mut self, machine: Machine, lasts: Duration) {
        let until = self.now + lasts;
        let host = &mut self.hosts[machine];
        let was_paused = self.now < host.paused_until;
        host.paused_until = host.paused_until.max(until);
        if let Some(running) = host.running_mut() {
            // Keep the node busy a little longer, so that it processes everything that arrived
            // during the pause in one batch.
            running.busy_until = running.busy_until.max(until + BACKLOG_READ_TIME);
        }
        self.emit_on_machine(machine, MachineEvent::Paused);
        if !was_paused {
            // Only the first of several overlapping pauses schedules a `Resume` event. If the
            // process is still paused when the event is due, the event is postponed.
            self.schedule_for_process_at(machine, until, ProcessEvent::Resume);
        }
    }

    fn wipe(&mut self, machine: Machine, down: Duration) {
        // A swapped disk is not wiped: the wipe would give a new node id to this machine, but the
        // disk belongs to another machine.
        if self.has_swapped_disk(machine) || !self.is_damage_allowed(machine) {
            return;
        }
        // The last undamaged disk of a cluster is not wiped either: with all data gone, the nodes
        // would form a new, empty cluster, and that would not be a bug.
        let cluster = self.plan.cluster_of(machine);
        let mut others = self.plan.machines_of(cluster).filter(|it| *it != machine);
        if others.all(|it| self.hosts[it].is_disk_damaged || !self.has_member_data(it)) {
            return;
        }
        self.replace_disk(machine, down);
        self.marks.hit(CoverageMark::RestartedAfterWipe);
    }

    /// Whether this machine has another machine's disk, because of an active `Fault::Swap`.
    pub(super) fn has_swapped_disk(&self, machine: Machine) -> bool {
        self.plan.faults.iter().zip(&self.active_faults).any(|(fault, active)| match fault.what {
            Fault::Swap { one, other, .. } => active.is_some() && [one, other].contains(&machine),
            _ => false,
        })
    }

    /// Swaps the disks of two machines, or swaps them back. Does nothing and returns false in two
    /// cases:
    /// - One of the machines is part of another active swap. Overlapping swaps could end in an
    ///   order that leaves disks in the wrong machines.
    /// - One of the disks was never used. The machine that got the empty disk would in effect be
    ///   wiped.
    fn swap_disks(&mut self, one: Machine, other: Machine) -> bool {
        let is_unused = |machine| self.hosts[machine].id == NodeId(0);
        if [one, other].into_iter().any(|it| self.has_swapped_disk(it) || is_unused(it)) {
            return false;
        }
        for machine in [one, other] {
            self.crash(machine, 0, CrashLoss::Nothing);
            // `World::crash` does nothing if the process is already down, so also tell the disk
            // directly that its process has crashed.
            self.hosts[machine].disk.crash(Crash::Process);
        }
        let (first, second) = (&self.hosts[one], &self.hosts[other]);
        let (disks, damaged) = (
            (first.disk.clone(), second.disk.clone()),
            (first.is_disk_damaged, second.is_disk_damaged),
        );
        (self.hosts[other].disk, self.hosts[one].disk) = disks;
        (self.hosts[other].is_disk_damaged, self.hosts[one].is_disk_damaged) = damaged;
        for machine in [one, other] {
            self.schedule_start(machine, MAINTENANCE_DOWNTIME);
        }
        true
    }

    pub(super) fn inject_rot(&mut self, machine: Machine, rot: BitRot, file: FileKind) {
        if !self.is_damage_allowed(machine) {
            return;
        }
        let host = &mut self.hosts[machine];
        host.is_disk_damaged |= host.disk.inject_rot(rot, file).is_some();
    }

    /// Replaces a file of the machine by a wrong file of the same kind, and restarts the process. A
    /// wrong file has valid checksums, but is forged or copied from another machine. Returns
    /// whether a file was replaced.
    fn plant_wrong_file(&mut self, machine: Machine, wrong_file: WrongFile) -> bool {
        if self.hosts[machine].disk.wrong_file().is_some() {
            return false;
        }
        self.crash(machine, 0, CrashLoss::Nothing);
        let files = self.hosts[machine].disk.replaceable_files(wrong_file.kind);
        let replacement = (!files.is_empty()).then(|| {
            let path = self.hosts[machine].rng.pick(&files).clone();
            let bytes = match wrong_file.origin {
                WrongFileOrigin::Machine(other) if other == machine => None,
                WrongFileOrigin::Machine(other) => {
                    self.read_file_from(other, wrong_file.kind, &path)
                }
                origin => {
                    let host = &mut self.hosts[machine];
                    let bytes = host.disk.contents(&path).expect("the file is there");
                    wrong_files::forge(wrong_file.kind, bytes, origin, &mut host.rng)
                }
            };
            (path, bytes)
        });
        self.schedule_start(machine, MAINTENANCE_DOWNTIME);
        let Some((path, Some(bytes))) = replacement else { return false };
        self.hosts[machine].disk.replace_file(&path, bytes, wrong_file);
        true
    }

    /// Reads a file of kind `kind` from the disk of `machine`, preferring the file at `path`.
    /// Returns `None` if that disk already holds a planted wrong file, because the copy could then
    /// be wrong in two ways.
    fn read_file_from(&self, machine: Machine, kind: FileKind, path: &str) -> Option<Vec<u8>> {
        let disk = &self.hosts[machine].disk;
        if disk.wrong_file().is_some() {
            return None;
        }
        let files = disk.replaceable_files(kind);
        disk.contents(files.iter().find(|it| *it == path).or(files.first())?)
    }

    /// Restores the original file, as an operator who noticed the mistake would, and restarts the
    /// process.
    fn restore_file(&mut self, fault_index: usize) {
        let has_wrong_file = |machine: &Machine| {
            self.hosts[*machine]
                .disk
                .wrong_file()
                .is_some_and(|wrong| wrong.fault_index == fault_index)
        };
        let Some(machine) = self.plan.machines().find(has_wrong_file) else { return };
        self.crash(machine, 0, CrashLoss::Nothing);
        let disk = &self.hosts[machine].disk;
        let wrong = disk.wrong_file().expect("the machine was chosen for its wrong file");
        let result = durability::check_wrong_file_unchanged(machine, wrong, disk.restore_file());
        self.violation = self.violation.take().or(result.err());
        self.schedule_start(machine, MAINTENANCE_DOWNTIME);
    }

    /// Lets a second process try to open the data directory. The attempt must fail, because the
    /// running process holds the directory's lock.
    fn start_second_process(&mut self, machine: Machine) {
        let host = &self.hosts[machine];
        if !host.is_up() || matches!(host.process, Process::Opening) {
            return;
        }
        match host.open_dir(machine, 0) {
            Err(error @ StorageError::Locked { .. }) => {
                self.marks.hit(CoverageMark::SecondProcessRefused);
                self.emit_on_machine(
                    machine,
                    MachineEvent::Exited(&Exit::from_storage_error(&error)),
                );
            }
            // An injected disk error stopped the second process, so there is nothing to check.
            Err(_) => {}
            Ok(_) => {
                let what = format!("two processes have locked the data directory of {machine}");
                self.record_violation(Rule::Lock, what);
            }
        }
    }
}

#[cfg(all(test, feature = "kv"))]
mod tests {
    use super::*;
    use crate::kv::Kv;
    use crate::plan::Plan;
    use crate::run;

    fn plan(text: &str) -> Plan {
        text.parse().expect("a plan")
    }

    #[test]
    fn the_end_of_a_fault_does_not_end_another() {
        for fault in [
            r#""fault":"full-disk""#,
            r#""fault":"slow-disk","by":"1s""#,
            r#""fault":"late-timers","by":"1s""#,
            r#""fault":"lost-answers""#,
            r#""fault":"foreign-peer""#,
            r#""fault":"byzantine-peer""#,
            r#""fault":"wrong-peer-list","error":"alias""#,
        ] {
            let line = format!(r#"{{"at":"1s","target":"m1","lasts":"2s",{fault}}}"#);
            let mut world = World::<Kv>::new(plan(&format!("{line}\n{line}")));
            let m1 = Machine(0);
            world.inject_fault(0);
            let effects_during_fault = world.hosts[m1].faults;
            assert_ne!(effects_during_fault, FaultEffects::default(), "{fault}");
            world.inject_fault(1);
            world.end_fault(0);
            assert_eq!(world.hosts[m1].faults, effects_during_fault, "{fault}");
            world.end_fault(1);
            assert_eq!(world.hosts[m1].faults, FaultEffects::default(), "{fault}");
        }
    }

    #[test]
    fn a_process_continues_after_the_last_of_its_pauses() {
        let plan = plan(
            r#"{"voters":1,"fault_phase":"10s"}
            {"at":"1s","fault":"pause","target":"m1","lasts":"3s"}
            {"at":"2s","fault":"pause","target":"m1","lasts":"5s"}"#,
        );
        let (_, page) = run::run_with_html_page::<Kv>(plan, "pauses");
        assert_eq!(page.matches("m1 is paused").count(), 2);
        assert_eq!(page.matches("m1 continues").count(), 1);
    }

    #[test]
    fn frames_lost_in_a_connection_reset_are_not_decoded() {
        let slow_links = r#"{"at":"0s","fault":"links","links":"all","quality":{"delay_min":"50ms","delay_max":"50ms"},"lasts":"9s"}"#;
        let reset = |second| format!(r#"{{"at":"{second}s","fault":"reset","target":"leader"}}"#);
        let resets: Vec<String> = (2..9).map(reset).collect();
        let plan =
            plan(&format!("{{\"fault_phase\":\"9s\"}}\n{slow_links}\n{}", resets.join("\n")));
        let (summary, page) = run::run_with_html_page::<Kv>(plan, "resets");
        assert!(page.contains("the connection broke"));
        assert!(!summary.marks.contains(CoverageMark::FrameRefused));
    }
}
