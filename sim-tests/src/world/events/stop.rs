//! How a process ends: by an orderly stop, by an error of its own, or by a crash in the middle of a
//! storage call. Calls of `marks.hit` only record that a rare situation occurred, to measure
//! coverage.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::consensus::event::RoleName;
use raft_core::replica::Input;
use raft_core::storage::Storage;
use raft_core::types::AdminRequestId;
use raft_core::types::{NodeId, ProposalId, ReadId, Time};
use raft_core::values::ValueStore;

use crate::app::App;
use crate::disk::Crash;
use crate::observers::marks::CoverageMark;
use crate::observers::trace::{Exit, MachineEvent};
use crate::plan::{CrashLoss, Machine, WrongFileOrigin};
use crate::rules::Rule;
use crate::world::World;
use crate::world::host::Process;
use crate::world::node_config::{node_id_for, storage_options};
use crate::world::packet::Packet;
use crate::world::queue::ProcessEvent;

/// How long a stopping leader waits for the leadership transfer; the same as in the daemon.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a node that stops waits for its last writes; the same as in the daemon.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

impl<A: App> World<A> {
    /// Schedules a start of the machine's process after this delay.
    pub(super) fn schedule_start(&mut self, machine: Machine, delay: Duration) {
        self.schedule_for_process(machine, delay, ProcessEvent::Start);
    }

    /// Handles a fatal error: open requests end with an unknown outcome, then the process exits.
    pub(super) fn fail_process(&mut self, machine: Machine, exit: Exit) {
        let local_time = self.local_time(machine);
        if let Some(running) = self.hosts[machine].running_mut() {
            running.replica.step(local_time, Input::Failed);
            let mut work = running.replica.take_work();
            self.carry_out_work(machine, &mut work);
        }
        self.exit_process(machine, exit);
    }

    /// An operator stops the process and starts it again later. As in the daemon, a leader first
    /// transfers its leadership.
    pub(super) fn stop_and_restart(&mut self, machine: Machine, downtime: Duration) {
        let Some(running) = self.hosts[machine].running_mut() else {
            self.exit_process(machine, Exit::Stopped);
            return self.schedule_start(machine, downtime);
        };
        // If a stop is already in progress, only the time until the restart changes.
        if running.downtime_after_stop.replace(downtime).is_some() {
            return;
        }
        running.replica.announce_stop();
        let raft = running.replica.raft();
        let is_only_voter = raft.log().membership().voters().len() < 2;
        if raft.role_name() != RoleName::Leader || is_only_voter {
            return self.stop_node(machine);
        }
        self.send_admin_request(machine, |id| Input::Transfer { id, to: None });
        self.schedule_for_process(machine, TRANSFER_TIMEOUT, ProcessEvent::StopNode);
    }

    /// Begins or continues an orderly stop. The node takes no new requests. It exits as soon as it
    /// is *drained* (all accepted requests are synced and answered), or after `STOP_TIMEOUT`.
    pub(in crate::world) fn stop_node(&mut self, machine: Machine) {
        let (now, local_time) = (self.now, self.local_time(machine));
        let Some(running) = self.hosts[machine].running_mut() else { return };
        match running.stop_deadline {
            None => {
                running.stop_deadline = Some(now + STOP_TIMEOUT);
                let is_drained_now = running.is_drained(local_time);
                self.schedule_for_process(machine, STOP_TIMEOUT, ProcessEvent::StopNode);
                if is_drained_now {
                    self.stop_replica(machine);
                }
            }
            Some(deadline) if deadline <= now => self.stop_replica(machine),
            Some(_) => {}
        }
    }

    /// Stops the replica, which then answers every open request. The call of `carry_out_work` at
    /// the end delivers those answers, and then makes the process exit.
    pub(super) fn stop_replica(&mut self, machine: Machine) {
        let local_time = self.local_time(machine);
        let Some(running) = self.hosts[machine].running_mut() else { return };
        running.replica.step(local_time, Input::Stop);
        // The replica must also answer requests that come after `Stop`. To test that, send it the
        // queued requests and a few synthetic ones.
        let (id, deadline) = (AdminRequestId(running.next_request_id()), Time::NEVER);
        let late_requests = [
            Input::SnapshotNow { id },
            Input::Transfer { id, to: None },
            Input::Read { id: ReadId(running.next_request_id()), deadline },
            Input::Propose {
                id: ProposalId(running.next_request_id()),
                command: Bytes::new(),
                deadline,
            },
        ];
        for input in std::mem::take(&mut running.inbox.requests).into_iter().chain(late_requests) {
            running.replica.step(local_time, input);
        }
        let mut work = running.replica.take_work();
        self.carry_out_work(machine, &mut work);
    }

    /// The process exits without crashing. Its unsynced writes survive, because the machine keeps
    /// running.
    pub(super) fn exit_process(&mut self, machine: Machine, exit: Exit) {
        let host = &mut self.hosts[machine];
        if !host.is_up() {
            return;
        }
        let wrong_file_origin = host.disk.wrong_file().map(|wrong| wrong.origin);
        // A fault can replace a file with a wrong one, for example with another node's file. That
        // is not lasting damage, because the simulator restores the original file later.
        host.is_disk_damaged |= matches!(exit, Exit::Damage(_)) && wrong_file_origin.is_none();
        // A wrong file has valid checksums. So if a node with such a file exits with `Damage`, the
        // node has found data that contradicts other data. A node exits with `Foreign` if it finds
        // data that belongs to another node or cluster.
        match (&exit, wrong_file_origin) {
            (Exit::Damage(_), None) => self.marks.hit(CoverageMark::DamageFound),
            (Exit::Damage(_), Some(_)) => self.marks.hit(CoverageMark::InconsistentFileRefused),
            (Exit::Storage(_), _) => self.marks.hit(CoverageMark::StorageFailed),
            (Exit::Foreign(_), None) => self.marks.hit(CoverageMark::SwappedDiskRefused),
            (Exit::Foreign(_), Some(WrongFileOrigin::Machine(_))) => {
                self.marks.hit(CoverageMark::OtherNodesFileRefused);
            }
            (Exit::Foreign(_), Some(_)) => self.marks.hit(CoverageMark::OtherClustersFileRefused),
            (Exit::NewerFormat(_), Some(_)) => self.marks.hit(CoverageMark::NewerFileRefused),
            (Exit::NewerFormat(why), None) if !host.has_too_new_dir() => {
                self.record_violation(Rule::I20, format!("{machine} refuses its own level: {why}"));
            }
            _ => {}
        }
        if matches!(exit, Exit::Stopped) {
            self.close_log(machine);
        }
        self.emit_on_machine(machine, MachineEvent::Exited(&exit));
        let running = self.hosts[machine].running();
        let downtime_after_stop = running.and_then(|running| running.downtime_after_stop);
        self.end_process(machine);
        self.hosts[machine].disk.kill_processes();
        if let Some(downtime) = downtime_after_stop {
            return self.schedule_start(machine, downtime);
        }
        if matches!(exit, Exit::Damage(_)) && wrong_file_origin.is_none() {
            return self.maybe_replace_disk(machine);
        }
        // A supervisor restarts the process if a restart may help.
        if matches!(exit, Exit::Storage(_) | Exit::Restore(_)) {
            let rng = &mut self.hosts[machine].rng;
            let delay = rng.uniform_duration(Duration::from_millis(200), Duration::from_secs(2));
            self.schedule_start(machine, delay);
        }
    }

    /// The last step of an orderly stop: the log thread writes all queued entries and closes the
    /// log.
    fn close_log(&mut self, machine: Machine) {
        let local_time = self.local_time(machine);
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let mut writes = running.log_thread.writes_in_progress.take().unwrap_or_default();
        writes.append(&mut running.log_thread.queued_writes);
        // A failure does no harm: the next process can read a log that was not closed.
        let Ok(result) = running.log_writer.run_due_writes(local_time, writes, true) else {
            return;
        };
        running.log_writer.storage().mark_stop(running.replica.stop_mark());
        if let Some((_, writes)) = result.written {
            self.emit_on_machine(machine, MachineEvent::Persisted(&writes));
        }
    }

    /// The process crashes and starts again after `downtime`.
    pub(super) fn crash_and_restart(
        &mut self,
        machine: Machine,
        downtime: Duration,
        after_disk_ops: u8,
        loss: CrashLoss,
    ) {
        let loss = match loss {
            CrashLoss::Garbage if !self.is_damage_allowed(machine) => CrashLoss::RandomSectors,
            loss => loss,
        };
        if loss == CrashLoss::RandomSectors {
            let host = &self.hosts[machine];
            if !host.is_up() {
                // The cache still holds what the last process did not sync.
                host.disk.crash(Crash::Power);
            } else if host.running().is_some_and(|it| it.started_at == self.now) {
                self.marks.hit(CoverageMark::PowerLossAfterRecovery);
            }
        }
        self.crash(machine, after_disk_ops, loss);
        self.hosts[machine].is_disk_damaged |= loss == CrashLoss::Garbage;
        self.schedule_start(machine, downtime);
    }

    /// Crashes the process. If storage calls are in progress, they perform at most `after_disk_ops`
    /// more disk operations before the crash.
    pub(super) fn crash(&mut self, machine: Machine, after_disk_ops: u8, loss: CrashLoss) {
        if !self.hosts[machine].is_up() {
            return;
        }
        self.counts.crashes += 1;
        self.run_storage_calls_partially(machine, after_disk_ops);
        self.record_crash_coverage(machine);
        self.emit_on_machine(machine, MachineEvent::Crashed);
        self.end_process(machine);
        self.hosts[machine].disk.crash(match loss {
            CrashLoss::Nothing => Crash::Process,
            CrashLoss::RandomSectors => Crash::Power,
            CrashLoss::Garbage => Crash::PowerAndDamage,
        });
    }

    /// Runs the storage calls that are in progress, but stops the disk after `disk_ops` operations.
    fn run_storage_calls_partially(&mut self, machine: Machine, disk_ops: u8) {
        let has_first_state = self.forms_with_first_state();
        let settings = &self.plan.settings;
        let host = &mut self.hosts[machine];
        let local_time = host.clock.read(self.now);
        let (seed, runs_log_first) = (host.rng.bits(), host.rng.coin());
        host.disk.stop_after_ops(Some(u64::from(disk_ops)));
        // Errors do not matter: the process is gone before it could handle them.
        if let Some((mark, question)) = host.level_mark().zip(host.levels_to_prepare.front()) {
            let _ = mark.prepare(question.level);
            if host.disk.has_stopped() {
                self.marks.hit(CoverageMark::CrashInPreparingLevel);
            }
        }
        match &mut host.process {
            Process::Down | Process::Waiting(_) => {}
            Process::Repairing(process) => _ = process.step(local_time),
            Process::Opening => {
                if let Ok(dir) = host.open_dir(machine, node_id_for(machine, host.wipe_count))
                    && dir.meta().cluster.is_some()
                {
                    let options = storage_options(settings, seed);
                    if let Ok((storage, _)) =
                        Storage::open(Arc::clone(dir.disk()), dir.meta(), options)
                    {
                        let _ = storage.snapshots().open_values(&ValueStore::default());
                    }
                }
            }
            Process::Forming(process) => {
                if process.decision.is_some() {
                    let _ = process
                        .write_decision::<A>(has_first_state, &storage_options(settings, seed));
                }
            }
            Process::Running(running) => {
                let running = &mut **running;
                let (log_writer, log) = (&mut running.log_writer, &mut running.log_thread);
                let mut run_log_thread = || {
                    if let Some(writes) = log.writes_in_progress.take() {
                        let _ = log_writer.run_due_writes(local_time, writes, false);
                    }
                };
                if runs_log_first {
                    run_log_thread();
                }
                if let Some(job) = running.segment_job.take() {
                    let _ = job.run();
                }
                if let Some(job) = running.removal_job.take() {
                    let _ = running.file_remover.run(job);
                }
                if let Some(job) = &mut running.snapshot_job {
                    if job.packing_steps.is_some() {
                        self.marks.hit(CoverageMark::CrashInPacking);
                    }
                    let _ = job.step(&running.snapshot_store);
                }
                if let Some(job) = running.value_writer.jobs.front_mut() {
                    job.step(&running.snapshot_store);
                    self.marks.hit(CoverageMark::CrashInTendingPacks);
                }
                if !runs_log_first {
                    run_log_thread();
                }
            }
        }
        let was_cut_short = host.disk.has_stopped();
        // Writers remove their unfinished files when they are dropped, but a crash leaves them.
        host.disk.stop_after_ops(Some(0));
        if let Some(running) = host.running_mut() {
            running.value_writer.jobs.clear();
            running.snapshot_job.iter_mut().for_each(|job| job.writer = None);
        }
        host.disk.stop_after_ops(None);
        if was_cut_short {
            self.marks.hit(CoverageMark::CrashInStorageCall);
        }
    }

    /// Records the coverage marks for the state in which the process crashes.
    fn record_crash_coverage(&mut self, machine: Machine) {
        match &self.hosts[machine].process {
            Process::Opening => self.marks.hit(CoverageMark::CrashInRecovery),
            Process::Forming(process) if process.decision.is_some() => {
                self.marks.hit(CoverageMark::CrashInForming);
            }
            Process::Running(running) => {
                let raft = running.replica.raft();
                if running.replica.is_restoring() {
                    self.marks.hit(CoverageMark::CrashInRestore);
                }
                if running.is_fetching() {
                    self.marks.hit(CoverageMark::CrashInFetching);
                }
                if running.snapshot_job.is_some() {
                    self.marks.hit(CoverageMark::CrashInSnapshot);
                }
                let has_unsynced_entries = raft.log().durable() < raft.log().last().index;
                if raft.role_name() == RoleName::Leader && has_unsynced_entries {
                    self.marks.hit(CoverageMark::LeaderCrashedBeforeSync);
                }
                if raft.role_name() == RoleName::Candidate {
                    self.marks.hit(CoverageMark::CandidateCrashed);
                }
            }
            Process::Repairing(_) => self.marks.hit(CoverageMark::CrashInRepair),
            Process::Forming(_) | Process::Waiting(_) | Process::Down => {}
        }
    }

    /// The cleanup after every exit or crash: the process's connections break, the requests that it
    /// was working on are lost, and its peers are notified.
    fn end_process(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        let node_id = host.id;
        if let Some(database) = host.running().and_then(|it| it.replica.state().database()) {
            host.database = Some((node_id, database.clone()));
        }
        host.incarnation += 1;
        host.process = Process::Down;
        (host.driver, host.driver_wake_at) = (None, Time::NEVER);
        host.levels_to_prepare.clear();
        host.paused_until = Time(0);
        host.disk_busy_until = Time(0);
        self.drop_calls(machine);
        for other in self.plan.peers(machine) {
            if self.network.is_link_up(machine, other) && self.network.is_link_up(other, machine) {
                let delay =
                    self.rng.uniform_duration(Duration::from_millis(1), Duration::from_millis(30));
                self.send_packet(
                    delay,
                    Packet::PeerDown { to: other, down_machine: machine, node: node_id },
                );
            }
        }
    }

    /// Tells the node on machine `to` that the process of a peer has ended.
    pub(super) fn on_peer_down(&mut self, to: Machine, down_machine: Machine, node_id: NodeId) {
        if !self.hosts[down_machine].is_up()
            && let Some(running) = self.hosts[to].running_mut()
        {
            running.inbox.requests.push_back(Input::PeerDown(node_id));
            self.wake_raft_thread(to);
        }
    }

    /// An operator sends a request to the node, if one runs on the machine.
    pub(super) fn send_admin_request(
        &mut self,
        machine: Machine,
        make_request: impl FnOnce(AdminRequestId) -> Input,
    ) {
        if let Some(running) = self.hosts[machine].running_mut() {
            let id = AdminRequestId(running.next_request_id());
            running.inbox.requests.push_back(make_request(id));
            self.wake_raft_thread(machine);
        }
    }
}
