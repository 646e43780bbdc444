//! The simulated storage threads of a node: they write the log, create log segments, remove old
//! files, and write and read snapshots. Each storage call has a simulated duration, and the real
//! storage code runs at the end of that duration. The result of a storage call goes into the node's
//! inbox, and `wake_raft_thread` makes the node's Raft thread process that inbox.
//!
//! Calls of `marks.hit` only record that a rare situation occurred, to measure coverage.

use std::hash::Hasher;
use std::time::Duration;

use raft_core::replica::Input;
use raft_core::storage::disk::Disk;
use raft_core::types::Time;

use crate::app::App;
use crate::observers::marks::CoverageMark;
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
    pub(super) fn schedule_disk_call(
        &mut self,
        machine: Machine,
        duration: Duration,
        event: ProcessEvent,
    ) {
        let ends_at = self.now + duration;
        let host = &mut self.hosts[machine];
        host.disk_busy_until = host.disk_busy_until.max(ends_at);
        self.schedule_for_process(machine, duration, event);
    }

    /// Gives the log thread its next work, unless the thread is busy with a write. First starts any
    /// background jobs that create a segment or remove files. Then starts a write if one is queued
    /// or due, or if a segment job has just ended. Otherwise sets a timer for the log writer's next
    /// deadline.
    pub(super) fn run_log_thread(&mut self, machine: Machine) {
        let now = self.now;
        let host = &mut self.hosts[machine];
        let (local_time, clock) = (host.clock.read(now), host.clock);
        let Some(running) = host.running_mut() else { return };
        if running.log_thread.writes_in_progress.is_some() {
            return;
        }
        if running.segment_job.is_none()
            && let Some(job) = running.log_writer.segment_job(local_time)
        {
            running.segment_job = Some(job);
            let duration = host.disk.random_call_duration() * 2;
            self.schedule_disk_call(machine, duration, ProcessEvent::SegmentCreated);
        }
        self.begin_removal(machine);
        let host = &mut self.hosts[machine];
        let Some(running) = host.running_mut() else { return };
        let is_due_now = running.log_writer.is_due(local_time);
        let segment_job_ended = std::mem::take(&mut running.log_thread.has_segment_job_ended);
        if segment_job_ended || is_due_now || !running.log_thread.queued_writes.is_empty() {
            let writes = std::mem::take(&mut running.log_thread.queued_writes);
            let has_vote =
                writes.iter().any(|it| it.hard_state.is_some_and(|it| it.vote.is_some()));
            running.log_thread.writes_in_progress = Some(writes);
            let duration = host.disk.random_call_duration();
            if has_vote && self.plan.settings.election_timeout_min < duration {
                self.marks.hit(CoverageMark::SlowVote);
            }
            return self.schedule_disk_call(machine, duration, ProcessEvent::LogSynced);
        }
        let wake_at = clock.world_time(running.log_writer.deadline()).max(now);
        if wake_at < Time::NEVER
            && running.log_thread.wake_at.is_none_or(|scheduled| wake_at < scheduled)
        {
            running.log_thread.wake_at = Some(wake_at);
            self.schedule_for_process_at(machine, wake_at, ProcessEvent::LogTimer);
        }
    }

    pub(in crate::world) fn on_log_timer(&mut self, machine: Machine) {
        let now = self.now;
        if let Some(running) = self.hosts[machine].running_mut()
            && running.log_thread.wake_at.is_some_and(|at| at <= now)
        {
            running.log_thread.wake_at = None;
            self.run_log_thread(machine);
        }
    }

    /// Runs the log thread's current storage call, whose simulated duration has now elapsed.
    pub(in crate::world) fn finish_log_write(&mut self, machine: Machine) {
        let now = self.now;
        let host = &mut self.hosts[machine];
        let local_time = host.clock.read(now);
        let Some(running) = host.running_mut() else { return };
        let writes =
            running.log_thread.writes_in_progress.take().expect("a log write is in progress");
        let entries = writes.iter().flat_map(|it| &it.entries);
        running.log_thread.unwritten_bytes += entries.map(|it| it.size()).sum::<u64>();
        // A batch that is larger than a segment gets a segment of its own size. With copy on write, filling that
        // takes as much again.
        let copy_count = 1 + u64::from(self.plan.space.copies_on_write);
        let needed_bytes = 2 * self.plan.settings.segment_bytes_max
            + copy_count * running.log_thread.unwritten_bytes;
        if host.lacks_room() || host.disk.free_bytes().is_some_and(|free| free < needed_bytes) {
            host.log_last_full_at = Some(now);
        }
        // After a full disk, the log writer may wait before it tries again. So expect a write to
        // succeed only if the log has had room for longer than the longest such wait.
        let log_has_room = !host.faults.is_log_full()
            && host.log_last_full_at.is_none_or(|at| at + LOG_RETRY_DELAY_MAX < now);
        let is_disk_full = host.faults.is_disk_full;
        if host.disk.has_refused_overwrite() {
            self.marks.hit(CoverageMark::OverwriteRefused);
        }
        let Some(running) = host.running_mut() else { return };
        let has_writes = !writes.is_empty();
        let result = match running.log_writer.run_due_writes(local_time, writes, false) {
            Ok(result) => result,
            Err(error) => return self.fail_process(machine, Exit::from_storage_error(&error)),
        };
        if is_disk_full && log_has_room && result.written.is_some() {
            self.marks.hit(CoverageMark::LogSyncedWithoutSnapshotSpace);
        }
        if log_has_room && has_writes && result.written.is_none() {
            let free = host.disk.free_bytes();
            let message = format!(
                "{machine} waits for disk space although its log has room: {free:?} bytes are free"
            );
            return self.record_violation(Rule::I22, message);
        }
        for input in &result.inputs {
            match input {
                Input::DiskHasRoom(false) => self.marks.hit(CoverageMark::DiskFull),
                Input::DiskHasRoom(true) => self.marks.hit(CoverageMark::DiskFreeAgain),
                Input::InstallFailed(_) => self.marks.hit(CoverageMark::SnapshotInstallFailed),
                _ => {}
            }
        }
        let has_inputs = !result.inputs.is_empty();
        running.inbox.io_results.extend(result.inputs);
        if let Some((_, mut writes)) = result.written {
            running.log_thread.unwritten_bytes = 0;
            if 1 < writes.len() {
                self.marks.hit(CoverageMark::GroupCommit);
            }
            self.emit_on_machine(machine, MachineEvent::Persisted(&writes));
            if self.plan.values.is_some() {
                self.check_marked_snapshots(machine, &writes);
            }
            // Reuse the allocation of `writes` for the queue.
            let log_thread =
                &mut self.hosts[machine].running_mut().expect("the node still runs").log_thread;
            writes.clear();
            writes.append(&mut log_thread.queued_writes);
            log_thread.queued_writes = writes;
        }
        self.run_log_thread(machine);
        if has_inputs {
            self.wake_raft_thread(machine);
        }
    }

    pub(in crate::world) fn finish_segment_job(&mut self, machine: Machine) {
        let now = self.now;
        let host = &mut self.hosts[machine];
        let local_time = host.clock.read(now);
        let Some(running) = host.running_mut() else { return };
        let job = running.segment_job.take().expect("a segment job is in progress");
        running.log_writer.adopt_segment(local_time, job.run());
        running.log_thread.has_segment_job_ended = true;
        self.run_log_thread(machine);
    }

    /// Begins to remove files that are no longer needed and to resize the reserve, one job at a time.
    fn begin_removal(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        let Some(running) = host.running_mut() else { return };
        if running.removal_job.is_some() || running.reserve_job.is_some() {
            return;
        }
        running.removal_job = running.log_writer.take_removal_job();
        running.reserve_job = running.log_writer.reserve_job();
        if running.removal_job.is_some() || running.reserve_job.is_some() {
            let duration = host.disk.random_call_duration();
            self.schedule_disk_call(machine, duration, ProcessEvent::FilesRemoved);
        }
    }

    pub(in crate::world) fn finish_removal(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        if let Some(job) = running.removal_job.take() {
            // Ignore errors: the next job retries the files that could not be removed.
            let _ = running.file_remover.run(job);
        }
        if let Some(job) = running.reserve_job.take() {
            job.run();
        }
        self.begin_removal(machine);
    }

    /// Schedules the next step of writing a snapshot. If `needs_sync` is set, the step also takes
    /// the time of a disk sync.
    pub(super) fn schedule_snapshot_step(&mut self, machine: Machine, needs_sync: bool) {
        let host = &mut self.hosts[machine];
        let sync_duration =
            if needs_sync { host.disk.random_call_duration() } else { Duration::ZERO };
        let duration = sync_duration
            + host.faults.disk_delay
            + host.rng.uniform_duration(Duration::from_micros(20), Duration::from_micros(400));
        self.schedule_disk_call(machine, duration, ProcessEvent::SnapshotStep);
    }

    pub(in crate::world) fn run_snapshot_step(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let Some(mut job) = running.snapshot_job.take() else { return };
        let position = job.position;
        match job.step(&running.snapshot_store) {
            Ok(None) if job.has_written_all_pieces => {
                running.snapshot_job = Some(job);
                running.replica.confirm_snapshot();
                self.wake_raft_thread(machine);
            }
            Ok(Some(_)) if job.is_spoiled => {
                self.record_violation(Rule::I14, format!("{machine} publishes a bad snapshot"));
            }
            Ok(None) => {
                let needs_sync = job.packing_steps.is_some_and(|it| it % 2 == 1);
                running.snapshot_job = Some(job);
                self.schedule_snapshot_step(machine, needs_sync);
            }
            Ok(Some(meta)) => {
                running.inbox.io_results.push_back(Input::SnapshotWritten(meta.clone()));
                self.marks.hit(CoverageMark::SnapshotTaken);
                let whole_state_digest = job.hasher.finish();
                self.emit_on_machine(
                    machine,
                    MachineEvent::SnapshotWritten { meta: &meta, whole_state_digest },
                );
                self.wake_raft_thread(machine);
            }
            Err(error) => {
                running.inbox.io_results.push_back(Input::SnapshotFailed(error.to_string()));
                self.marks.hit(CoverageMark::SnapshotFailed);
                self.emit_on_machine(machine, MachineEvent::SnapshotFailed(position));
                self.wake_raft_thread(machine);
            }
        }
    }

    pub(super) fn schedule_snapshot_read(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        let duration = host.faults.disk_delay
            + host.rng.uniform_duration(Duration::from_micros(20), Duration::from_micros(400));
        self.schedule_for_process(machine, duration, ProcessEvent::SnapshotRead);
    }

    pub(in crate::world) fn finish_snapshot_read(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let Some(job) = running.read_jobs.pop_front() else { return };
        let input = match job {
            ReadJob::Chunk(request) => running.snapshot_file_reader.read_chunk(request),
            ReadJob::RestorePiece(request) => running.snapshot_file_reader.read_piece(&request),
        };
        running.inbox.io_results.push_back(input);
        if !running.read_jobs.is_empty() {
            self.schedule_snapshot_read(machine);
        }
        self.wake_raft_thread(machine);
    }
}
