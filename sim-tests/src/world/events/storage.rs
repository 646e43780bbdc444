//! The simulated storage threads of a node: they write the log, create log segments, remove old
//! files, and write and read snapshots. Each storage call has a simulated duration, and the real
//! storage code runs at the end of that duration. Calls of `marks.hit` only record that a rare
//! situation occurred, to measure coverage.

use std::hash::Hasher;
use std::time::Duration;

use raft_core::replica::Input;
use raft_core::types::Time;

use crate::app::App;
use crate::observers::marks::Mark;
use crate::observers::trace::{Exit, MachineEvent};
use crate::plan::Machine;
use crate::rules::Rule;
use crate::world::World;
use crate::world::host::ReadJob;
use crate::world::queue::ProcessEvent;

/// After finding the disk full, the log writer retries within this time.
const LOG_RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

impl<A: App> World<A> {
    /// Schedules the end of a disk call. The call does not end earlier if the disk becomes faster
    /// in the meantime.
    fn schedule_disk_call(&mut self, machine: Machine, takes: Duration, event: ProcessEvent) {
        let until = self.now + takes;
        let host = &mut self.hosts[machine];
        host.disk_busy_until = host.disk_busy_until.max(until);
        self.schedule_after(machine, takes, event);
    }

    /// Starts the next job of the log thread, if the thread is idle.
    pub(super) fn run_log_thread(&mut self, machine: Machine) {
        let now = self.now;
        let host = &mut self.hosts[machine];
        let (local, clock) = (host.clock.read(now), host.clock);
        let Some(running) = host.running_mut() else { return };
        if running.log.writing.is_some() {
            return;
        }
        if running.segment_job.is_none()
            && let Some(job) = running.log_writer.segment_job(local)
        {
            running.segment_job = Some(job);
            let takes = host.disk.random_call_duration() * 2;
            self.schedule_disk_call(machine, takes, ProcessEvent::SegmentDone);
        }
        self.begin_removal(machine);
        let host = &mut self.hosts[machine];
        let Some(running) = host.running_mut() else { return };
        let is_due_now = running.log_writer.is_due(local);
        let segment_job_ended = std::mem::take(&mut running.log.segment_job_ended);
        if segment_job_ended || is_due_now || !running.log.queued.is_empty() {
            let writes = std::mem::take(&mut running.log.queued);
            let has_vote =
                writes.iter().any(|it| it.hard_state.is_some_and(|it| it.vote.is_some()));
            running.log.writing = Some(writes);
            let takes = host.disk.random_call_duration();
            if has_vote && self.plan.settings.election_timeout_min < takes {
                self.marks.hit(Mark::SlowVote);
            }
            return self.schedule_disk_call(machine, takes, ProcessEvent::LogDone);
        }
        let at = clock.world_time(running.log_writer.deadline()).max(now);
        if at < Time::NEVER && running.log.wake_at.is_none_or(|scheduled| at < scheduled) {
            running.log.wake_at = Some(at);
            self.schedule_at(machine, at, ProcessEvent::LogWake);
        }
    }

    pub(in crate::world) fn on_log_timer(&mut self, machine: Machine) {
        let now = self.now;
        if let Some(running) = self.hosts[machine].running_mut()
            && running.log.wake_at.is_some_and(|at| at <= now)
        {
            running.log.wake_at = None;
            self.run_log_thread(machine);
        }
    }

    /// Runs the log thread's current storage call, whose simulated duration has now elapsed.
    pub(in crate::world) fn finish_log_write(&mut self, machine: Machine) {
        let now = self.now;
        let host = &mut self.hosts[machine];
        let local = host.clock.read(now);
        let log_has_room = !host.faults.is_log_full()
            && host.log_last_full_at.is_none_or(|at| at + LOG_RETRY_DELAY_MAX < now);
        let is_disk_full = host.faults.is_disk_full;
        let Some(running) = host.running_mut() else { return };
        let writes = running.log.writing.take().expect("a log write is in progress");
        let has_writes = !writes.is_empty();
        let result = match running.log_writer.work(local, writes, false) {
            Ok(result) => result,
            Err(error) => return self.fail(machine, Exit::because(&error)),
        };
        if is_disk_full && log_has_room && result.written.is_some() {
            self.marks.hit(Mark::LogSyncedWithoutSnapshots);
        }
        if log_has_room && has_writes && result.written.is_none() {
            let what = format!("{machine} waits for disk space although its log has room");
            return self.break_rule(Rule::I22, what);
        }
        for input in &result.inputs {
            match input {
                Input::DiskHasRoom(false) => self.marks.hit(Mark::DiskFull),
                Input::DiskHasRoom(true) => self.marks.hit(Mark::DiskFreeAgain),
                Input::InstallFailed(_) => self.marks.hit(Mark::InstallFailed),
                _ => {}
            }
        }
        let has_inputs = !result.inputs.is_empty();
        running.inbox.completions.extend(result.inputs);
        if let Some((_, mut writes)) = result.written {
            if 1 < writes.len() {
                self.marks.hit(Mark::GroupCommit);
            }
            self.emit_on(machine, MachineEvent::Persisted(&writes));
            // Use the memory of the list again.
            let log = &mut self.hosts[machine].running_mut().expect("the node still runs").log;
            writes.clear();
            writes.append(&mut log.queued);
            log.queued = writes;
        }
        self.run_log_thread(machine);
        if has_inputs {
            self.request_pass(machine);
        }
    }

    pub(in crate::world) fn finish_segment_job(&mut self, machine: Machine) {
        let now = self.now;
        let host = &mut self.hosts[machine];
        let local = host.clock.read(now);
        let Some(running) = host.running_mut() else { return };
        let job = running.segment_job.take().expect("a segment job is in progress");
        running.log_writer.adopt(local, job.run());
        running.log.segment_job_ended = true;
        self.run_log_thread(machine);
    }

    /// Begins to remove files that are no longer needed, one job at a time.
    fn begin_removal(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        let Some(running) = host.running_mut() else { return };
        if running.removal_job.is_none()
            && let Some(job) = running.log_writer.removal()
        {
            running.removal_job = Some(job);
            let takes = host.disk.random_call_duration();
            self.schedule_disk_call(machine, takes, ProcessEvent::RemovalDone);
        }
    }

    pub(in crate::world) fn finish_removal(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let job = running.removal_job.take().expect("a removal job is in progress");
        // Ignore errors: the next job retries the files that could not be removed.
        let _ = running.remover.run(job);
        self.begin_removal(machine);
    }

    /// Schedules the next step of writing a snapshot. If `needs_sync` is set, the step also takes
    /// the time of a disk sync.
    pub(super) fn schedule_snapshot_step(&mut self, machine: Machine, needs_sync: bool) {
        let host = &mut self.hosts[machine];
        let sync = if needs_sync { host.disk.random_call_duration() } else { Duration::ZERO };
        let takes = sync
            + host.faults.disk_delay
            + host.rng.uniform_duration(Duration::from_micros(20), Duration::from_micros(400));
        self.schedule_disk_call(machine, takes, ProcessEvent::SnapshotStep);
    }

    pub(in crate::world) fn run_snapshot_step(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let Some(mut job) = running.snapshot_job.take() else { return };
        let position = job.position;
        match job.step(&running.snapshots) {
            Ok(None) => {
                let is_complete = job.is_complete;
                running.snapshot_job = Some(job);
                self.schedule_snapshot_step(machine, is_complete);
            }
            Ok(Some(meta)) => {
                running.inbox.completions.push_back(Input::SnapshotWritten(meta.clone()));
                self.marks.hit(Mark::SnapshotTaken);
                let whole_digest = job.hasher.finish();
                self.emit_on(machine, MachineEvent::SnapshotWritten { meta: &meta, whole_digest });
                self.request_pass(machine);
            }
            Err(error) => {
                running.inbox.completions.push_back(Input::SnapshotFailed(error.to_string()));
                self.marks.hit(Mark::SnapshotFailed);
                self.emit_on(machine, MachineEvent::SnapshotFailed(position));
                self.request_pass(machine);
            }
        }
    }

    pub(super) fn schedule_snapshot_read(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        let takes = host.faults.disk_delay
            + host.rng.uniform_duration(Duration::from_micros(20), Duration::from_micros(400));
        self.schedule_after(machine, takes, ProcessEvent::SnapshotRead);
    }

    pub(in crate::world) fn finish_snapshot_read(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let Some(job) = running.read_jobs.pop_front() else { return };
        let input = match job {
            ReadJob::Chunk(request) => running.pieces.read_chunk(request),
            ReadJob::Piece(request) => running.pieces.read_piece(&request),
        };
        running.inbox.completions.push_back(input);
        if !running.read_jobs.is_empty() {
            self.schedule_snapshot_read(machine);
        }
        self.request_pass(machine);
    }
}
