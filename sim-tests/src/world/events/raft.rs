//! The simulated raft thread of a node. In each *pass* it feeds all waiting inputs to the *replica*
//! (the Raft core with its state machine), then carries out the work that the replica requests.
//!
//! The simulated network can duplicate a message, so each copy in flight has its own `DeliveryId`.
//! Calls of `marks.hit` only record that a rare situation occurred, to measure coverage.

use std::time::Duration;

use bytes::BytesMut;
use raft_core::cluster::{self, ChangeInput, Contact};
use raft_core::codec::{FRAME_BYTES_MAX, FrameDecoder, encode_frame};
use raft_core::consensus::event::RoleName;
use raft_core::internal::trust;
use raft_core::message::{Body, Message, Side};
use raft_core::node::InboxLimits;
use raft_core::replica::Input;
use raft_core::state_machine::StateMachine;
use raft_core::transport::stream::StreamKind;
use raft_core::types::{ClusterId, Payload, Time};
use raft_core::write::{SnapshotWrite, Write};

use super::faults::MAINTENANCE_DOWNTIME;
use crate::app::observed::StateEvent;
use crate::app::{App, CallInput};
use crate::checkers::invariants::cluster::TERM_JUMP_MAX;
use crate::observers::marks::CoverageMark;
use crate::observers::trace::{DeliveryId, Exit, LossReason, MachineEvent, TraceEvent};
use crate::plan::{CrashLoss, Machine};
use crate::rules::Rule;
use crate::world::host::{AppWork, Process, ReadJob, SnapshotJob};
use crate::world::network::Delivery;
use crate::world::packet::Packet;
use crate::world::queue::ProcessEvent;
use crate::world::{World, byzantine_peer, foreign_peer};

impl<A: App> World<A> {
    /// Handles a frame (an encoded message) that has arrived. Puts the message into the inbox for
    /// the next pass, or drops it.
    pub(in crate::world) fn on_frame(
        &mut self,
        (copy_id, sent_at): (DeliveryId, Time),
        from: Machine,
        to: Machine,
        frame: &mut BytesMut,
    ) {
        // As in the daemon, a message that arrives at a full inbox is dropped.
        let messages_max = InboxLimits::default().messages_max;
        let host = &mut self.hosts[to];
        let why = match &mut host.process {
            Process::Running(running) if running.inbox.messages.len() < messages_max => {
                match running.decoder.decode(frame) {
                    Ok(Some((cluster, message)))
                        if cluster == running.cluster && message.to == host.id =>
                    {
                        self.record_arrival_coverage(sent_at, from, to, &message);
                        self.enqueue_message(copy_id, from, to, message);
                        return self.wake_raft_thread(to);
                    }
                    Ok(Some((cluster, _))) => {
                        if host.is_astray && cluster != running.cluster {
                            self.note_contact(cluster, from, to);
                        }
                        LossReason::Foreign
                    }
                    Ok(None) => LossReason::ConnectionReset,
                    Err(_) => LossReason::Malformed,
                }
            }
            Process::Running(_) => LossReason::QueueFull,
            // The receiver has no cluster, but the sender treats it as a member.
            Process::Forming(_) | Process::Repairing(_) => {
                self.answer_as_witness(to, frame.clone());
                if let Ok(Some((cluster, _))) = FrameDecoder::new(FRAME_BYTES_MAX).decode(frame) {
                    self.note_contact(cluster, from, to);
                }
                LossReason::NodeDown
            }
            Process::Down | Process::Opening | Process::Waiting(_) => LossReason::NodeDown,
        };
        match why {
            LossReason::Malformed => self.marks.hit(CoverageMark::FrameRefused),
            LossReason::Foreign => self.marks.hit(CoverageMark::ForeignMessage),
            _ => {}
        }
        self.emit(TraceEvent::Lost { copy: Some(copy_id), from, to, why });
    }

    fn note_contact(&mut self, cluster: ClusterId, from: Machine, to: Machine) {
        if !self.calls_name_the_caller() {
            let address = Some(from.address());
            let contact = Contact { cluster, address, id: None, expects_member: true };
            self.step_driver(to, cluster::Input::Contact(contact));
        }
    }

    /// Records the coverage marks for a message that has just arrived.
    fn record_arrival_coverage(
        &mut self,
        sent_at: Time,
        from: Machine,
        to: Machine,
        message: &Message,
    ) {
        let Some(running) = self.hosts[to].running() else { return };
        let is_granted_vote = matches!(message.body, Body::VoteReply { granted: true });
        if is_granted_vote && sent_at < running.started_at {
            self.marks.hit(CoverageMark::VoteArrivedAfterRestart);
        }
        if message.body.is_from_leader() && !self.hosts[from].is_up() {
            self.marks.hit(CoverageMark::MessageOfDeadLeader);
        }
        if sent_at + Duration::from_secs(60) < self.now {
            self.marks.hit(CoverageMark::ArrivedAfterAMinute);
        }
        if let Body::Append { entries, .. } = &message.body
            && self.plan.alternate_limits.is_some()
        {
            let entry_bytes_max = self.plan.settings_of(to).entry_bytes_max;
            if entries
                .iter()
                .any(|it| matches!(&it.payload, Payload::Command(it) if entry_bytes_max < it.len() as u64))
            {
                self.marks.hit(CoverageMark::EntryBeyondOwnLimit);
            }
        }
    }

    fn enqueue_message(
        &mut self,
        copy_id: DeliveryId,
        from: Machine,
        to: Machine,
        message: Message,
    ) {
        if message.body.is_from_leader() && self.hosts[from].is_astray && !self.hosts[to].is_astray
        {
            self.record_violation(Rule::I14, format!("{from} leads {to} with wrong data"));
        }
        let host = &mut self.hosts[to];
        if host.faults.has_foreign_peer || host.faults.has_byzantine_peer {
            return self.enqueue_with_extra_message(copy_id, from, to, message);
        }
        if let Some(running) = host.running_mut() {
            running.inbox.messages.push_back((copy_id, from, message));
        }
    }

    /// Puts a message into the inbox. An extra message may follow: an invalid one from a byzantine
    /// peer, or one from a foreign peer (a node of another cluster).
    #[cold]
    fn enqueue_with_extra_message(
        &mut self,
        copy_id: DeliveryId,
        from: Machine,
        to: Machine,
        message: Message,
    ) {
        let host = &mut self.hosts[to];
        let Process::Running(running) = &mut host.process else { return };
        let foreign_frame = host
            .faults
            .has_foreign_peer
            .then(|| foreign_peer::foreign_frame(running.cluster, &message, &mut host.rng));
        let invalid = if host.faults.has_byzantine_peer && message.body.side().is_none() {
            byzantine_peer::invalid_message(&message, running.replica.raft(), &mut host.rng)
        } else {
            None
        };
        running.inbox.messages.push_back((copy_id, from, message));
        if let Some(invalid) = invalid {
            let mut frame = BytesMut::new();
            encode_frame(running.cluster, &invalid, &mut frame);
            match running.decoder.decode(&mut frame) {
                Ok(Some((_, invalid))) => {
                    if TERM_JUMP_MAX < invalid.term.0 {
                        self.marks.hit(CoverageMark::AbsurdTermArrived);
                    }
                    running.inbox.messages.push_back((copy_id, from, invalid));
                }
                _ => self.marks.hit(CoverageMark::FrameRefused),
            }
        }
        if let Some(frame) = foreign_frame {
            let sent_at = self.now;
            self.send_packet(Duration::ZERO, Packet::Frame { copy_id, from, to, sent_at, frame });
        }
    }

    /// Runs a pass as soon as the raft thread is free: either now, or in a scheduled event.
    pub(in crate::world) fn wake_raft_thread(&mut self, machine: Machine) {
        let now = self.now;
        let Some(running) = self.hosts[machine].running_mut() else { return };
        if running.is_pass_scheduled {
            return;
        }
        if running.busy_until <= now {
            return self.run_pass(machine);
        }
        running.is_pass_scheduled = true;
        let at = running.busy_until;
        self.schedule_for_process_at(machine, at, ProcessEvent::RaftPass);
    }

    /// Runs a pass that was postponed, for example because the thread was busy.
    pub(in crate::world) fn run_scheduled_pass(&mut self, machine: Machine) {
        if let Some(running) = self.hosts[machine].running_mut() {
            running.is_pass_scheduled = false;
            self.wake_raft_thread(machine);
        }
    }

    /// Handles the raft timer: runs a pass if the replica's deadline has come, and otherwise sets
    /// the timer again.
    pub(in crate::world) fn on_raft_timer(&mut self, machine: Machine) {
        let now = self.now;
        let host = &mut self.hosts[machine];
        let local_now = host.clock.read(now);
        let Some(running) = host.running_mut() else { return };
        if now < running.wake_at {
            // This timer event is stale: the timer has been rescheduled since.
            return;
        }
        running.wake_at = Time::NEVER;
        if running.replica.deadline() <= local_now {
            self.wake_raft_thread(machine);
        } else {
            self.schedule_raft_wake(machine);
        }
    }

    /// Runs one pass: the replica processes everything that has arrived, and then the work that it
    /// requests is carried out.
    pub(super) fn run_pass(&mut self, machine: Machine) {
        self.finish_state_job(machine);
        let now = self.now;
        let host = &mut self.hosts[machine];
        let local_now = host.clock.read(now);
        let pass_duration =
            host.rng.uniform_duration(Duration::from_micros(3), Duration::from_micros(60));
        let Some(running) = host.running_mut() else { return };
        running.busy_until = now + pass_duration;
        while let Some(input) = running.inbox.io_results.pop_front() {
            running.replica.step(local_now, input);
        }
        let running = loop {
            let running = self.hosts[machine].running_mut().expect("the node runs during its pass");
            let Some((copy_id, from, message)) = running.inbox.messages.pop_front() else {
                break running;
            };
            running.quarantine.iter_mut().for_each(|it| it.record_received(&message));
            let is_dropped = running.replica.is_in_quarantine();
            if !is_dropped {
                self.emit_on_machine(
                    machine,
                    MachineEvent::Delivered { copy: copy_id, from, message: &message },
                );
            }
            let running = self.hosts[machine].running_mut().expect("the node runs during its pass");
            let is_raft = message.body.side().is_none() && !is_dropped;
            running.replica.step(local_now, Input::Receive(message));
            if is_raft {
                self.emit_on_machine(machine, MachineEvent::MessageProcessed);
            }
        };
        // A stopping node leaves new requests in the inbox; `stop_replica` refuses them later.
        while running.stop_deadline.is_none()
            && let Some(input) = running.inbox.requests.pop_front()
        {
            running.replica.step(local_now, input);
        }
        let is_serving = running.stop_deadline.is_none();
        if is_serving && !running.inbox.survey_results.is_empty() {
            self.step_survey_results(machine);
        }
        if is_serving && A::IS_EMBEDDED {
            self.step_embedded_requests(machine);
        }
        let running = self.hosts[machine].running_mut().expect("the node runs during its pass");
        if running.replica.deadline() <= local_now {
            running.replica.step(local_now, Input::Wake);
        }
        let mut work =
            running.replica.exchange_work(self.spare_work_buffer.take().unwrap_or_default());
        self.emit_on_machine(machine, MachineEvent::StepEnded);
        self.carry_out_work(machine, &mut work);
        self.spare_work_buffer = Some(work);
    }

    pub(super) fn carry_out_work(&mut self, machine: Machine, work: &mut AppWork<A>) {
        for note in &work.decision_notes {
            self.emit_on_machine(machine, MachineEvent::Note(note));
        }
        if let Some(write) = work.write.take() {
            self.queue_write(machine, write);
        }
        let is_astray = self.hosts[machine].is_astray;
        if !is_astray {
            self.record_membership(machine);
        }
        if !self.check_level(machine) {
            return;
        }
        self.report_applied(machine);
        match is_astray {
            true => work.send.iter().for_each(|it| self.invariants.note_term(it.term)),
            false => self.record_role_and_commit(machine),
        }
        for message in &work.send {
            self.send(machine, message);
        }
        if !work.follower_chunk_requests.is_empty()
            || work.restore_piece_request.is_some()
            || work.snapshot_job.is_some()
        {
            self.begin_snapshot_jobs(machine, work);
        }
        if A::IS_EMBEDDED {
            self.finish_embedded_pass(machine, work);
        }
        self.begin_jobs(machine, work);
        self.tend_trust(machine, &work.send);
        if !work.proposal_outcomes.is_empty() {
            self.answer_proposals(machine, work);
        }
        for (id, result) in &work.read_results {
            let Some(running) = self.hosts[machine].running_mut() else { break };
            if let Some(call) = running.reads.remove(id) {
                self.step_call(call, CallInput::ReadBarrier(*result), None);
            } else if let Some((_, level)) = running.rise.barrier.take_if(|it| it.0 == *id) {
                self.end_rise_barrier(machine, level, result.is_ok());
            } else if let Some(change) = running.changes_at_barrier.remove(id) {
                self.resume_change(
                    Duration::ZERO,
                    machine,
                    change,
                    ChangeInput::ReadBarrier(result.is_ok()),
                );
            }
        }
        for (_, result) in &work.membership_results {
            self.marks.hit(match result {
                Ok(_) => CoverageMark::MembershipChanged,
                Err(_) => CoverageMark::MembershipChangeFailed,
            });
        }
        for (_, result) in &work.transfer_results {
            self.on_leadership_transfer_end(machine, result.is_ok());
        }
        if let Some(why) = work.restore_error.take() {
            return self.fail_process(machine, Exit::Restore(why));
        }
        let Some(running) = self.hosts[machine].running() else { return };
        if running.replica.has_ended() && running.replica.state().failure().is_some() {
            return self.crash_and_restart(machine, MAINTENANCE_DOWNTIME, 0, CrashLoss::Nothing);
        }
        if running.stop_deadline.is_some() {
            if running.replica.has_ended() {
                return self.exit_process(machine, Exit::Stopped);
            }
            if running.is_drained(self.local_time(machine)) {
                return self.stop_replica(machine);
            }
        }
        self.resume_waiting_calls(machine);
        self.schedule_raft_wake(machine);
    }

    fn begin_jobs(&mut self, machine: Machine, work: &mut AppWork<A>) {
        let has_queries = self.has_queries(machine);
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let state = running.replica.take_state_job(has_queries);
        work.value_jobs.drain(..).for_each(|job| self.begin_value_job(machine, job));
        state.into_iter().for_each(|job| self.begin_state_job(machine, job));
        if work.may_publish_snapshot {
            self.schedule_snapshot_step(machine, true);
        }
        if let Some((table, dir)) = work.acknowledged.take().zip(self.hosts[machine].dir()) {
            trust::store_acknowledged(&**dir.disk(), &table);
        }
    }

    /// Hands jobs to the threads that read and write snapshots.
    #[cold]
    fn begin_snapshot_jobs(&mut self, machine: Machine, work: &mut AppWork<A>) {
        if let Some(running) = self.hosts[machine].running_mut() {
            let was_idle = running.read_jobs.is_empty();
            running.read_jobs.extend(work.follower_chunk_requests.drain(..).map(ReadJob::Chunk));
            running.read_jobs.extend(work.restore_piece_request.take().map(ReadJob::RestorePiece));
            if was_idle && !running.read_jobs.is_empty() {
                self.schedule_snapshot_read(machine);
            }
        }
        if let Some(request) = work.snapshot_job.take() {
            let position = request.position;
            self.emit_on_machine(machine, MachineEvent::SnapshotBegun(position));
            let (source, is_spoiled) = self.maybe_spoil(machine, request.source);
            if let Some(running) = self.hosts[machine].running_mut() {
                let job = SnapshotJob::new(position, request.membership, source);
                running.snapshot_job = Some(SnapshotJob { is_spoiled, ..job });
            }
            self.schedule_snapshot_step(machine, false);
        }
    }

    fn answer_proposals(&mut self, machine: Machine, work: &mut AppWork<A>) {
        for (id, outcome) in work.proposal_outcomes.drain(..) {
            self.on_entry_outcome(machine, id, outcome);
        }
    }

    fn queue_write(&mut self, machine: Machine, write: Write) {
        self.emit_on_machine(machine, MachineEvent::WriteIssued(&write));
        if write.truncate_from.is_some() {
            self.marks.hit(CoverageMark::LogTruncated);
            if self.floor_above(machine).is_some() {
                self.marks.hit(CoverageMark::OldTailReplaced);
            }
        }
        if write.snapshots.iter().any(|it| matches!(it, SnapshotWrite::Install(_))) {
            self.marks.hit(CoverageMark::SnapshotInstalled);
        }
        if let Some(running) = self.hosts[machine].running_mut() {
            if write.truncate_from.is_some() && 1 < running.unsynced_writes().count() {
                self.marks.hit(CoverageMark::TruncatedDuringWrites);
            }
            running.log_thread.queued_writes.push(write);
        }
        self.run_log_thread(machine);
    }

    #[cold]
    fn on_leadership_transfer_end(&mut self, machine: Machine, succeeded: bool) {
        self.marks.hit(if succeeded {
            CoverageMark::TransferDone
        } else {
            CoverageMark::TransferFailed
        });
        let host = &self.hosts[machine];
        if host.running().is_some_and(|running| running.downtime_after_stop.is_some()) {
            // An operator is stopping this node, which first tried to hand over its leadership.
            // Whether or not that succeeded, the node can stop now.
            if succeeded {
                self.marks.hit(CoverageMark::TransferredBeforeStop);
            }
            self.schedule_for_process(machine, Duration::ZERO, ProcessEvent::StopNode);
        }
    }

    /// If the leader has changed, resumes the calls (requests in progress) that were waiting for a
    /// new leader.
    fn resume_waiting_calls(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let leader = running.replica.raft().leader();
        if leader == running.leader {
            return;
        }
        running.leader = leader;
        if leader.is_some() && running.is_fetching() {
            self.marks.hit(CoverageMark::LeaderChangedInFetching);
        }
        let waiting = std::mem::take(&mut running.waiting_for_leader);
        let (to_resume, still_waiting): (Vec<_>, Vec<_>) =
            waiting.into_iter().partition(|it| it.1 != leader);
        running.waiting_for_leader = still_waiting;
        for (call, _) in to_resume {
            self.step_call(call, CallInput::Waited, None);
        }
    }

    fn schedule_raft_wake(&mut self, machine: Machine) {
        let now = self.now;
        let host = &mut self.hosts[machine];
        let (clock, delay_max) = (host.clock, host.faults.timer_delay_max);
        let Some(running) = host.running_mut() else { return };
        let deadline = running.replica.deadline();
        if deadline <= clock.read(now) {
            return self.wake_raft_thread(machine);
        }
        let due_at = clock.world_time(deadline);
        if due_at < running.wake_at {
            let delay = match delay_max.is_zero() {
                true => Duration::ZERO,
                false => host.rng.uniform_duration(Duration::ZERO, delay_max),
            };
            let Some(running) = host.running_mut() else { return };
            running.wake_at = due_at + delay;
            self.schedule_for_process_at(machine, due_at + delay, ProcessEvent::RaftTimer);
        }
    }

    /// Emits a trace event for each command that the state machine has applied and each snapshot
    /// that it has restored since the last call.
    pub(super) fn report_applied(&mut self, machine: Machine) {
        while let Some(running) = self.hosts[machine].running()
            && let Some(event) = running.replica.state().take_event()
        {
            match event {
                StateEvent::Applied { at, command, replies_digest, state_digest } => {
                    self.machines_with_new_commands.insert(machine);
                    if A::IS_EMBEDDED {
                        self.check_applied_submission(machine, at);
                    }
                    let command = &command;
                    let applied =
                        MachineEvent::Applied { at, command, replies_digest, state_digest };
                    self.emit_on_machine(machine, applied);
                }
                StateEvent::Restored { state_digest } => {
                    let meta = running.replica.raft().log().snapshot().clone();
                    self.marks.hit(CoverageMark::StateRestored);
                    self.violation =
                        self.violation.take().or(self.check_nothing_missing(machine).err());
                    self.emit_on_machine(
                        machine,
                        MachineEvent::Restored { meta: &meta, state_digest },
                    );
                }
                StateEvent::Invalid { at, reason } => {
                    self.record_violation(
                        Rule::Application,
                        format!("{machine} at {at}: {reason}"),
                    );
                }
            }
        }
    }

    /// Updates the cluster's commit index and election count, and records role changes for
    /// coverage.
    fn record_role_and_commit(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let role = running.replica.raft().role_name();
        let committed = running.replica.raft().log().committed().0;
        let previous_role = std::mem::replace(&mut running.role, role);
        let progress = &mut self.cluster_progress[usize::from(self.plan.cluster_of(machine).0)];
        progress.commit_index = progress.commit_index.max(committed);
        if previous_role == role {
            return;
        }
        let stands = |role| matches!(role, RoleName::Candidate | RoleName::Leader);
        if running.rise.has_heard_older && stands(role) && !stands(previous_role) {
            let what = format!("{machine} stands for election although an older release answers");
            return self.record_violation(Rule::I25, what);
        }
        match (previous_role, role) {
            (_, RoleName::Leader) => {
                progress.election_count += 1;
                self.marks.hit(CoverageMark::LeaderElected);
                let raft = running.replica.raft();
                if !raft.log().membership().voters().contains(&raft.status().id) {
                    self.marks.hit(CoverageMark::DepartingVoterElected);
                }
            }
            (RoleName::Leader, _) => self.marks.hit(CoverageMark::SteppedDown),
            (RoleName::PreCandidate, RoleName::Follower) => {
                self.marks.hit(CoverageMark::PreVoteFailed)
            }
            (RoleName::Candidate, RoleName::Follower) => self.marks.hit(CoverageMark::ElectionLost),
            _ => {}
        }
    }

    fn send(&mut self, machine: Machine, message: &Message) {
        let Some(running) = self.hosts[machine].running() else { return };
        let mut frame = self.spare_frame_buffers.pop().unwrap_or_default();
        encode_frame(running.cluster, message, &mut frame);
        let leads = running.replica.raft().leader() == Some(message.from);
        self.counts.messages += 1;
        self.hash.add_frame(&frame);
        self.emit_on_machine(machine, MachineEvent::Sent(message));
        let Some(to) = self.machine_of_node(message.to) else { return };
        if let Some(Side(request)) = message.body.side().filter(|_| leads) {
            self.hosts[to].disk.excuse_losses_of(&self.hosts[machine].disk, request);
        }
        if matches!(message.body, Body::TimeoutNow { .. }) {
            self.successors.insert(to);
        }
        let is_control = StreamKind::of(&message.body) == Some(StreamKind::Control);
        let queued_bytes = if is_control { 0 } else { frame.len() as u64 };
        // An answer travels on the connection of its request.
        if !is_control && !message.body.is_reply() && self.network.blocks(machine, to, frame.len())
        {
            let why = LossReason::RandomDrop;
            return self.emit(TraceEvent::Lost { copy: None, from: machine, to, why });
        }
        match self.network.route(self.now, machine, to, queued_bytes) {
            Delivery::Lost(why) => {
                if why == LossReason::QueueFull {
                    self.marks.hit(CoverageMark::LinkFull);
                }
                self.emit(TraceEvent::Lost { copy: None, from: machine, to, why });
            }
            Delivery::Arrives { delay, duplicate_delay, is_corrupt } => {
                if let Some(duplicate_delay) = duplicate_delay {
                    self.marks.hit(CoverageMark::MessageDuplicated);
                    self.send_copy(machine, to, message, frame.clone(), duplicate_delay);
                }
                if is_corrupt {
                    let rng = &mut self.hosts[machine].rng;
                    if rng.coin() {
                        let bit = rng.below(frame.len() as u64 * 8) as usize;
                        frame[bit / 8] ^= 1 << (bit % 8);
                    } else {
                        frame.truncate(rng.below(frame.len() as u64) as usize);
                    }
                }
                self.send_copy(machine, to, message, frame, delay);
            }
        }
    }

    fn send_copy(
        &mut self,
        from: Machine,
        to: Machine,
        message: &Message,
        frame: BytesMut,
        delay: Duration,
    ) {
        self.last_delivery_id.0 += 1;
        let copy_id = self.last_delivery_id;
        let arrives_at = self.now + delay;
        self.emit(TraceEvent::InFlight { copy: copy_id, from, to, arrives_at, message });
        let sent_at = self.now;
        self.send_packet(delay, Packet::Frame { copy_id, from, to, sent_at, frame });
    }
}
