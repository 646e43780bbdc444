//! The simulated raft thread of a node. In each *pass* it feeds all waiting inputs to the replica,
//! then carries out the work that the replica requests. Calls of `marks.hit` only record that a
//! rare situation occurred, to measure coverage.

use std::time::Duration;

use bytes::BytesMut;
use raft_core::bootstrap::PeerSpec;
use raft_core::codec::encode_frame;
use raft_core::consensus::event::RoleName;
use raft_core::message::{Body, Message};
use raft_core::node::InboxLimits;
use raft_core::replica::Input;
use raft_core::transport::stream::StreamKind;
use raft_core::types::{Payload, Time};
use raft_core::write::{SnapshotWrite, Write};

use crate::app::observed::StateEvent;
use crate::app::{App, CallInput};
use crate::checkers::invariants::cluster::TERM_JUMP_MAX;
use crate::observers::marks::Mark;
use crate::observers::trace::{CopyId, Exit, Loss, MachineEvent, TraceEvent};
use crate::plan::Machine;
use crate::rules::Rule;
use crate::world::host::{AppWork, Process, ReadJob, SnapshotJob};
use crate::world::network::Route;
use crate::world::packet::Packet;
use crate::world::queue::ProcessEvent;
use crate::world::{World, byzantine_peer, foreign_peer};

impl<A: App> World<A> {
    /// A frame has arrived: its message waits for the next pass, or is dropped.
    pub(in crate::world) fn on_frame(
        &mut self,
        (copy, sent): (CopyId, Time),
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
                        self.record_arrival_coverage(sent, from, to, &message);
                        self.enqueue_message(copy, from, to, message);
                        return self.request_pass(to);
                    }
                    Ok(Some(_)) => Loss::Foreign,
                    Ok(None) => Loss::Reset,
                    Err(_) => Loss::Malformed,
                }
            }
            Process::Running(_) => Loss::Full,
            Process::Forming(process) => {
                // The sender believes that this node is a member of the sender's cluster. Tell the
                // bootstrap about the sender.
                let member = PeerSpec { name: None, address: from.address() };
                process.bootstrap.record_caller(host.clock.read(self.now), member);
                Loss::Down
            }
            Process::Down | Process::Opening => Loss::Down,
        };
        match why {
            Loss::Malformed => self.marks.hit(Mark::FrameRefused),
            Loss::Foreign => self.marks.hit(Mark::ForeignMessage),
            _ => {}
        }
        self.emit(TraceEvent::Lost { copy: Some(copy), from, to, why });
    }

    /// Records the coverage marks for a message that has just arrived.
    fn record_arrival_coverage(
        &mut self,
        sent: Time,
        from: Machine,
        to: Machine,
        message: &Message,
    ) {
        let Some(running) = self.hosts[to].running() else { return };
        let is_vote = matches!(message.body, Body::VoteReply { granted: true });
        if is_vote && sent < running.started {
            self.marks.hit(Mark::VoteArrivedAfterRestart);
        }
        if message.body.is_from_leader() && !self.hosts[from].is_up() {
            self.marks.hit(Mark::MessageOfDeadLeader);
        }
        if sent + Duration::from_secs(60) < self.now {
            self.marks.hit(Mark::ArrivedAfterAMinute);
        }
        if let Body::Append { entries, .. } = &message.body
            && self.plan.other_limits.is_some()
        {
            let limit = self.plan.settings_of(to).entry_bytes_max;
            if entries
                .iter()
                .any(|it| matches!(&it.payload, Payload::Command(it) if limit < it.len() as u64))
            {
                self.marks.hit(Mark::EntryBeyondOwnLimit);
            }
        }
    }

    fn enqueue_message(&mut self, copy: CopyId, from: Machine, to: Machine, message: Message) {
        let host = &mut self.hosts[to];
        if host.faults.has_foreign_peer || host.faults.has_byzantine_peer {
            return self.enqueue_with_extra_message(copy, from, to, message);
        }
        if let Some(running) = host.running_mut() {
            running.inbox.messages.push_back((copy, from, message));
        }
    }

    /// Puts a message into the inbox. An extra message may follow: an invalid one from a byzantine
    /// peer, or one from a foreign peer (a node of another cluster).
    #[cold]
    fn enqueue_with_extra_message(
        &mut self,
        copy: CopyId,
        from: Machine,
        to: Machine,
        message: Message,
    ) {
        let host = &mut self.hosts[to];
        let Process::Running(running) = &mut host.process else { return };
        let foreign = host
            .faults
            .has_foreign_peer
            .then(|| foreign_peer::foreign_frame(running.cluster, &message, &mut host.rng));
        let invalid = if host.faults.has_byzantine_peer {
            byzantine_peer::invalid_message(&message, running.replica.raft(), &mut host.rng)
        } else {
            None
        };
        running.inbox.messages.push_back((copy, from, message));
        if let Some(invalid) = invalid {
            let mut frame = BytesMut::new();
            encode_frame(running.cluster, &invalid, &mut frame);
            match running.decoder.decode(&mut frame) {
                Ok(Some((_, invalid))) => {
                    if TERM_JUMP_MAX < invalid.term.0 {
                        self.marks.hit(Mark::AbsurdTermArrived);
                    }
                    running.inbox.messages.push_back((copy, from, invalid));
                }
                _ => self.marks.hit(Mark::FrameRefused),
            }
        }
        if let Some(frame) = foreign {
            let sent = self.now;
            self.send_packet(Duration::ZERO, Packet::Frame { copy, from, to, sent, frame });
        }
    }

    /// Runs a pass now, or schedules one for when the raft thread is no longer busy.
    pub(in crate::world) fn request_pass(&mut self, machine: Machine) {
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
        self.schedule_at(machine, at, ProcessEvent::RaftPass);
    }

    /// Runs a pass that was postponed, for example because the thread was busy.
    pub(in crate::world) fn run_scheduled_pass(&mut self, machine: Machine) {
        if let Some(running) = self.hosts[machine].running_mut() {
            running.is_pass_scheduled = false;
            self.request_pass(machine);
        }
    }

    /// Handles the raft timer: runs a pass if the replica's deadline has come, and otherwise sets
    /// the timer again.
    pub(in crate::world) fn on_raft_timer(&mut self, machine: Machine) {
        let now = self.now;
        let host = &mut self.hosts[machine];
        let local = host.clock.read(now);
        let Some(running) = host.running_mut() else { return };
        if now < running.wake_at {
            // This timer event is stale: the timer has been rescheduled since.
            return;
        }
        running.wake_at = Time::NEVER;
        if running.replica.deadline() <= local {
            self.request_pass(machine);
        } else {
            self.schedule_raft_wake(machine);
        }
    }

    /// Runs one pass: the replica processes everything that has arrived, and then the work that it
    /// requests is carried out.
    pub(super) fn run_pass(&mut self, machine: Machine) {
        let now = self.now;
        let host = &mut self.hosts[machine];
        let local = host.clock.read(now);
        let takes = host.rng.uniform_duration(Duration::from_micros(3), Duration::from_micros(60));
        let Some(running) = host.running_mut() else { return };
        running.busy_until = now + takes;
        while let Some(input) = running.inbox.completions.pop_front() {
            running.replica.step(local, input);
        }
        let running = loop {
            let running = self.hosts[machine].running_mut().expect("the node runs during its pass");
            let Some((copy, from, message)) = running.inbox.messages.pop_front() else {
                break running;
            };
            self.emit_on(machine, MachineEvent::Delivered { copy, from, message: &message });
            let running = self.hosts[machine].running_mut().expect("the node runs during its pass");
            running.replica.step(local, Input::Receive(message));
            self.emit_on(machine, MachineEvent::Received);
        };
        // A stopping node leaves new requests in the inbox; `stop_replica` refuses them later.
        while running.stop_deadline.is_none()
            && let Some(input) = running.inbox.requests.pop_front()
        {
            running.replica.step(local, input);
        }
        if running.replica.deadline() <= local {
            running.replica.step(local, Input::Wake);
        }
        let mut work = running.replica.exchange_work(self.spare_work.take().unwrap_or_default());
        self.emit_on(machine, MachineEvent::Stepped);
        self.carry_out(machine, &mut work);
        self.spare_work = Some(work);
    }

    pub(super) fn carry_out(&mut self, machine: Machine, work: &mut AppWork<A>) {
        for note in &work.notes {
            self.emit_on(machine, MachineEvent::Note(note));
        }
        if let Some(write) = work.write.take() {
            self.queue_write(machine, write);
        }
        self.report_applied(machine);
        self.note_role(machine);
        self.note_membership(machine);
        for message in &work.send {
            self.send(machine, message);
        }
        if !work.chunks.is_empty() || work.restore.is_some() || work.snapshot.is_some() {
            self.begin_snapshot_jobs(machine, work);
        }
        if !work.answers.is_empty() {
            self.answer_proposals(machine, work);
        }
        for (id, ready) in &work.reads {
            let running = self.hosts[machine].running_mut();
            if let Some(call) = running.and_then(|running| running.reads.remove(id)) {
                self.step_call(call, CallInput::ReadBarrier(*ready), None);
            }
        }
        for (_, result) in &work.membership_changes {
            self.marks.hit(match result {
                Ok(_) => Mark::MembershipChanged,
                Err(_) => Mark::MembershipNotChanged,
            });
        }
        for (_, ended) in &work.transfers {
            self.on_transfer_end(machine, ended.is_ok());
        }
        if let Some(why) = work.restore_error.take() {
            return self.fail(machine, Exit::Restore(why));
        }
        let Some(running) = self.hosts[machine].running() else { return };
        if running.stop_deadline.is_some() {
            if running.replica.has_ended() {
                return self.exit(machine, Exit::Stopped);
            }
            if running.is_drained(self.local_time(machine)) {
                return self.stop_replica(machine);
            }
        }
        self.resume_waiting_calls(machine);
        self.schedule_raft_wake(machine);
    }

    /// Hands jobs to the threads that read and write snapshots.
    #[cold]
    fn begin_snapshot_jobs(&mut self, machine: Machine, work: &mut AppWork<A>) {
        if let Some(running) = self.hosts[machine].running_mut() {
            let was_idle = running.read_jobs.is_empty();
            running.read_jobs.extend(work.chunks.drain(..).map(ReadJob::Chunk));
            running.read_jobs.extend(work.restore.take().map(ReadJob::Piece));
            if was_idle && !running.read_jobs.is_empty() {
                self.schedule_snapshot_read(machine);
            }
        }
        if let Some(request) = work.snapshot.take() {
            let position = request.position;
            self.emit_on(machine, MachineEvent::SnapshotBegun(position));
            if let Some(running) = self.hosts[machine].running_mut() {
                let job = SnapshotJob::new(position, request.membership, request.source);
                running.snapshot_job = Some(job);
            }
            self.schedule_snapshot_step(machine, false);
        }
    }

    fn answer_proposals(&mut self, machine: Machine, work: &mut AppWork<A>) {
        for (id, outcome) in work.answers.drain(..) {
            let running = self.hosts[machine].running_mut();
            if let Some(call) = running.and_then(|running| running.proposals.remove(&id)) {
                self.step_call(call, CallInput::Proposed(outcome), None);
            }
        }
    }

    fn queue_write(&mut self, machine: Machine, write: Write) {
        self.emit_on(machine, MachineEvent::WriteIssued(&write));
        if write.truncate_from.is_some() {
            self.marks.hit(Mark::LogTruncated);
        }
        if write.snapshots.iter().any(|it| matches!(it, SnapshotWrite::Install(_))) {
            self.marks.hit(Mark::SnapshotInstalled);
        }
        if let Some(running) = self.hosts[machine].running_mut() {
            if write.truncate_from.is_some() && 1 < running.unsynced().count() {
                self.marks.hit(Mark::TruncatedDuringWrites);
            }
            running.log.queued.push(write);
        }
        self.run_log_thread(machine);
    }

    #[cold]
    fn on_transfer_end(&mut self, machine: Machine, succeeded: bool) {
        self.marks.hit(if succeeded { Mark::TransferDone } else { Mark::TransferFailed });
        let host = &self.hosts[machine];
        if host.running().is_some_and(|running| running.restart_after.is_some()) {
            // A leader that is stopping has transferred its leadership, or gives up trying.
            if succeeded {
                self.marks.hit(Mark::TransferredBeforeStop);
            }
            self.schedule_after(machine, Duration::ZERO, ProcessEvent::StopNode);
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
            return self.request_pass(machine);
        }
        let at = clock.world_time(deadline);
        if at < running.wake_at {
            let delay = match delay_max.is_zero() {
                true => Duration::ZERO,
                false => host.rng.uniform_duration(Duration::ZERO, delay_max),
            };
            let Some(running) = host.running_mut() else { return };
            running.wake_at = at + delay;
            self.schedule_at(machine, at + delay, ProcessEvent::RaftWake);
        }
    }

    /// Reports to observers what the state machine has done.
    fn report_applied(&mut self, machine: Machine) {
        while let Some(running) = self.hosts[machine].running()
            && let Some(event) = running.replica.state().take_event()
        {
            match event {
                StateEvent::Applied { at, command, replies_digest, state_digest } => {
                    self.machines_with_new_commands.insert(machine);
                    let command = &command;
                    let applied =
                        MachineEvent::Applied { at, command, replies_digest, state_digest };
                    self.emit_on(machine, applied);
                }
                StateEvent::Restored { state_digest } => {
                    let meta = running.replica.raft().log().snapshot().clone();
                    self.marks.hit(Mark::Restored);
                    self.emit_on(machine, MachineEvent::Restored { meta: &meta, state_digest });
                }
                StateEvent::Invalid { at, what } => {
                    self.break_rule(Rule::Application, format!("{machine} at {at}: {what}"));
                }
            }
        }
    }

    /// Updates the cluster's commit index and election count, and records role changes for
    /// coverage.
    fn note_role(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let role = running.replica.raft().role_name();
        let committed = running.replica.raft().log().committed().0;
        let before = std::mem::replace(&mut running.role, role);
        let progress = &mut self.progress[usize::from(self.plan.cluster_of(machine).0)];
        progress.committed = progress.committed.max(committed);
        if before == role {
            return;
        }
        match (before, role) {
            (_, RoleName::Leader) => {
                progress.elections += 1;
                self.marks.hit(Mark::Elected);
            }
            (RoleName::Leader, _) => self.marks.hit(Mark::SteppedDown),
            (RoleName::PreCandidate, RoleName::Follower) => self.marks.hit(Mark::PreVoteFailed),
            (RoleName::Candidate, RoleName::Follower) => self.marks.hit(Mark::ElectionLost),
            _ => {}
        }
    }

    fn send(&mut self, machine: Machine, message: &Message) {
        let Some(running) = self.hosts[machine].running() else { return };
        let mut frame = self.spare_frames.pop().unwrap_or_default();
        encode_frame(running.cluster, message, &mut frame);
        self.counts.messages += 1;
        self.hash.add_frame(&frame);
        self.emit_on(machine, MachineEvent::Sent(message));
        let Some(to) = self.machine_of_node(message.to) else { return };
        let is_control = StreamKind::of(&message.body) == Some(StreamKind::Control);
        let queued_bytes = if is_control { 0 } else { frame.len() as u64 };
        match self.network.route(self.now, machine, to, queued_bytes) {
            Route::Lost(why) => {
                if why == Loss::Full {
                    self.marks.hit(Mark::LinkFull);
                }
                self.emit(TraceEvent::Lost { copy: None, from: machine, to, why });
            }
            Route::Arrives { after, again, corrupt } => {
                if let Some(again) = again {
                    self.marks.hit(Mark::MessageDuplicated);
                    self.send_copy(machine, to, message, frame.clone(), again);
                }
                if corrupt {
                    let rng = &mut self.hosts[machine].rng;
                    if rng.coin() {
                        let bit = rng.below(frame.len() as u64 * 8) as usize;
                        frame[bit / 8] ^= 1 << (bit % 8);
                    } else {
                        frame.truncate(rng.below(frame.len() as u64) as usize);
                    }
                }
                self.send_copy(machine, to, message, frame, after);
            }
        }
    }

    fn send_copy(
        &mut self,
        from: Machine,
        to: Machine,
        message: &Message,
        frame: BytesMut,
        after: Duration,
    ) {
        self.last_copy.0 += 1;
        let copy = self.last_copy;
        let arrives = self.now + after;
        self.emit(TraceEvent::InFlight { copy, from, to, arrives, message });
        let sent = self.now;
        self.send_packet(after, Packet::Frame { copy, from, to, sent, frame });
    }
}
