//! The path of a program that embeds the library: `submit`, `read` and `read_stale`, and a state
//! that keeps itself on disk. This file stands for the node's threads and its transport.

use std::mem;
use std::time::Duration;

use bytes::Bytes;
use raft_core::consensus::event::{ProposalRefusal, ReadRefusal};
use raft_core::internal::{Batch, BatchResult, ReadKind, Retry, SubmissionId, Update};
use raft_core::proposals::{Outcome, UnknownOutcomeCause};
use raft_core::types::{Index, LogPosition, ProposalId, ReadId, Term, Time};

use crate::app::database::Database;
use crate::app::{App, CallInput};
use crate::checkers::submissions::Fate;
use crate::observers::marks::CoverageMark;
use crate::plan::{Machine, OpKind};
use crate::rng::Rng;
use crate::rules::{CheckResult, Rule, ensure};
use crate::world::call::{CallId, Caller};
use crate::world::embedded::SentBatch;
use crate::world::host::AppWork;
use crate::world::packet::Packet;
use crate::world::queue::ProcessEvent;
use crate::world::{Phase, World};

/// How long a node waits for the answer to a batch; as in the library.
const BATCH_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// A command goes on after its client has given up. Some go on for so long that they meet snapshots.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);

/// For how many election timeouts the thread that sends batches may hang. Its node can lose the lead
/// and win it again meanwhile.
const STALL_TIMEOUTS_MAX: u32 = 20;

impl<A: App> World<A> {
    pub(super) fn submit(&mut self, machine: Machine, id: CallId, command: Bytes, deadline: Time) {
        let is_patient =
            self.now + LONG_TIMEOUT < Time(0) + self.plan.fault_phase && self.rng.coin();
        let deadline = if is_patient { self.local_time(machine) + LONG_TIMEOUT } else { deadline };
        let retry = match A::has_id(&command) {
            true => Retry::Always,
            false => self.draw_term(machine).map_or(Retry::IfNotApplied, Retry::InTerm),
        };
        let op = if let Caller::Client(_, op) = self.calls[&id].caller { Some(op) } else { None };
        self.submission_checker.on_submitted(SubmissionId(id.0), retry, op);
        let running = self.hosts[machine].running_mut().expect("it submits");
        running.embedded.submissions.add(SubmissionId(id.0), command, retry, deadline);
        self.report_submissions(machine);
    }

    /// The term of the `Leadership` through which a command is submitted, if any. A program may hold
    /// on to one whose term has ended.
    fn draw_term(&mut self, machine: Machine) -> Option<Term> {
        let binds = A::BINDS_TO_TERMS
            && matches!(self.phase, Phase::Faults)
            && Rng::stream(self.plan.seed, "terms", 0).coin();
        let running = self.hosts[machine].running().filter(|_| binds)?;
        let led_terms = &running.embedded.led_terms;
        match self.rng.below(16) {
            0 if !led_terms.is_empty() => Some(*self.rng.pick(led_terms)),
            1..12 => running.replica.led_term(),
            _ => None,
        }
    }

    pub(in crate::world) fn on_submit_timer(&mut self, machine: Machine) {
        let local_now = self.local_time(machine);
        let Some(running) = self.hosts[machine].running_mut() else { return };
        running.embedded.wake_at = Time::NEVER;
        let leader = running.replica.raft().leader();
        if let Some(batch) = running.embedded.submissions.next_batch(local_now, leader) {
            self.last_call_id.0 += 1;
            running.embedded.batch = Some(self.last_call_id);
            self.send_batch(machine, self.last_call_id, batch);
        }
        self.report_submissions(machine);
    }

    fn send_batch(&mut self, from: Machine, number: CallId, batch: Batch) {
        let to = self.machine_of_node(batch.leader);
        let mut sent = SentBatch { from, number, batch };
        if to == Some(from) {
            return match self.draw_stall(&sent.batch) {
                Some(stall) => {
                    self.send_packet(stall, Packet::Batch { to: from, batch: Box::new(sent) })
                }
                None => self.on_batch(from, sent),
            };
        }
        // The request to another node has no room for terms.
        sent.batch.commands.iter_mut().for_each(|(.., term)| *term = None);
        let is_sent = to.is_some_and(|to| {
            self.send_reliably(from, to, Packet::Batch { to, batch: Box::new(sent) })
        });
        let (delay, result) = match !is_sent && self.rng.coin() {
            true => (self.thread_delay(from), BatchResult::NotSent),
            false => {
                let timeout = BATCH_TIMEOUT_MIN.max(2 * self.plan.settings.election_timeout_min);
                (timeout, BatchResult::Unanswered("timeout".to_owned()))
            }
        };
        self.send_packet(delay, Packet::BatchResult { to: from, number, result });
    }

    fn draw_stall(&mut self, batch: &Batch) -> Option<Duration> {
        let stall_max = self.plan.settings.election_timeout_min * STALL_TIMEOUTS_MAX;
        let stalls = batch.commands.iter().any(|(.., term)| term.is_some())
            && self.now + stall_max < Time(0) + self.plan.fault_phase
            && self.rng.below(16) == 0;
        stalls.then(|| self.rng.uniform_duration(Duration::ZERO, stall_max))
    }

    pub(super) fn on_batch(&mut self, machine: Machine, sent: SentBatch) {
        let host = &mut self.hosts[machine];
        let is_meant = host.id == sent.batch.leader;
        let Some(running) = host.running_mut().filter(|_| is_meant) else {
            return self.answer_batch(machine, &sent, BatchResult::NotSent);
        };
        if running.stop_deadline.is_some() {
            let refusals = vec![Err(ProposalRefusal::Stopped); sent.batch.commands.len()];
            return self.answer_batch(machine, &sent, BatchResult::Answered(refusals));
        }
        running.embedded.new_batches.push_back(sent);
        self.wake_raft_thread(machine);
    }

    fn answer_batch(&mut self, machine: Machine, sent: &SentBatch, result: BatchResult) {
        let packet = Packet::BatchResult { to: sent.from, number: sent.number, result };
        if machine == sent.from {
            let delay = self.thread_delay(machine);
            self.send_packet(delay, packet);
        } else {
            self.send_reliably(machine, sent.from, packet);
        }
    }

    pub(super) fn on_batch_result(
        &mut self,
        machine: Machine,
        number: CallId,
        result: BatchResult,
    ) {
        let local_now = self.local_time(machine);
        if let Some(running) = self.hosts[machine].running_mut()
            && running.embedded.batch.take_if(|it| *it == number).is_some()
        {
            running.embedded.submissions.finish_batch(local_now, result);
            self.report_submissions(machine);
        }
    }

    pub(super) fn begin_read(&mut self, machine: Machine, call: CallId) {
        let (caller, deadline) = (self.calls[&call].caller, self.calls[&call].deadline);
        let is_stale = matches!(caller, Caller::Client(client, op) if {
            let open = self.clients[usize::from(client)].open_op.as_ref();
            open.is_some_and(|it| it.id == op && it.planned_op.kind == OpKind::GetStale)
        });
        let running = self.hosts[machine].running_mut().expect("it reads");
        let id = ReadId(running.next_request_id());
        running.reads.insert(id, call);
        let kind = if is_stale { ReadKind::Stale } else { ReadKind::Linearizable };
        running.embedded.new_reads.push_back((id, kind, deadline));
        if running.replica.raft().leader().is_none() {
            self.marks.hit(match is_stale {
                true => CoverageMark::StaleReadWithoutLeader,
                false => CoverageMark::ReadWaitedForLeader,
            });
        }
        self.wake_raft_thread(machine);
    }

    /// The part of a pass in which the replica gets batches and reads.
    pub(super) fn step_embedded_requests(&mut self, machine: Machine) {
        let local_now = self.local_time(machine);
        while let Some(running) = self.hosts[machine].running_mut()
            && let Some(sent) = running.embedded.new_batches.pop_front()
        {
            let positions =
                Vec::from_iter(sent.batch.commands.iter().map(|(id, command, term)| {
                    if term.zip(running.replica.led_term()).is_some_and(|(term, led)| term < led) {
                        self.marks.hit(CoverageMark::CommandMetLaterTerm);
                    }
                    let proposal = ProposalId(running.next_request_id());
                    let result =
                        running.replica.append_command(local_now, proposal, command.clone(), *term);
                    result.inspect(|at| {
                        self.submission_checker.on_appended(*id, running.cluster, *at)
                    })
                }));
            self.answer_batch(machine, &sent, BatchResult::Answered(positions));
        }
        let Some(running) = self.hosts[machine].running_mut() else { return };
        for (id, kind, deadline) in running.embedded.new_reads.drain(..) {
            running.replica.read(local_now, id, kind, deadline);
        }
    }

    /// Takes from the work of a pass the outcomes of commands, and the reads that may see the state.
    pub(super) fn finish_embedded_pass(&mut self, machine: Machine, work: &mut AppWork<A>) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let (embedded, replica) = (&mut running.embedded, &mut running.replica);
        let outcomes = work.proposal_outcomes.drain(..).map(|(_, outcome)| outcome);
        embedded.submissions.record_pass(replica, outcomes);
        let new_term = replica.led_term().filter(|term| embedded.led_terms.last() != Some(term));
        embedded.led_terms.extend(new_term);
        if replica.has_ended() {
            embedded.submissions.end(UnknownOutcomeCause::Stopped);
        }
        for (id, result) in work.read_results.iter() {
            match result {
                Ok(_) => embedded.queries.extend(running.reads.remove(id)),
                Err(ReadRefusal::NotLeader { .. }) if running.reads.contains_key(id) => {
                    let details =
                        format!("{machine} refuses a read instead of waiting for a leader");
                    return self.record_violation(Rule::Liveness, details);
                }
                Err(_) => {}
            }
        }
        self.report_submissions(machine);
    }

    /// Whether a read waits to see the state. While that is restored, one often does that belongs to
    /// no client, as if it had been queued just before.
    pub(super) fn has_queries(&mut self, machine: Machine) -> bool {
        let running = self.hosts[machine].running().filter(|_| A::IS_EMBEDDED);
        running.is_some_and(|it| {
            !it.embedded.queries.is_empty() || it.replica.is_restoring() && self.rng.coin()
        })
    }

    pub(super) fn run_queries(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        if running.replica.state().is_restoring() {
            let details = format!("{machine} lets a read see a state that is half restored");
            return self.record_violation(Rule::I12, details);
        }
        let applied = running.replica.applied();
        for call in mem::take(&mut running.embedded.queries) {
            self.step_call(call, CallInput::ReadBarrier(Ok(applied)), None);
        }
    }

    pub(super) fn check_applied_submission(&mut self, machine: Machine, at: LogPosition) {
        let Some(running) = self.hosts[machine].running() else { return };
        let effect = running.replica.state().taken_effect();
        let led_term = running.embedded.led_terms.last().copied().unwrap_or_default();
        let is_in_time = ensure(led_term <= at.term, Rule::Linearizable, || {
            format!("{machine} applies {at} after it has got the leadership of term {led_term}")
        });
        let result = self.submission_checker.on_applied(running.cluster, at, effect);
        self.record_submission_check(result.and(is_in_time));
    }

    /// Passes results on to the calls, and wakes the thread that sends batches when that is due.
    fn report_submissions(&mut self, machine: Machine) {
        let (delay, host) = (self.thread_delay(machine), &mut self.hosts[machine]);
        let clock = host.clock;
        let Some(running) = host.running_mut() else { return };
        let embedded = &mut running.embedded;
        let (updates, deadline) =
            (embedded.submissions.take_updates(), embedded.submissions.deadline());
        if deadline != Time::NEVER {
            let due_at = clock.world_time(deadline).max(self.now);
            if due_at < embedded.wake_at {
                embedded.wake_at = due_at;
                self.schedule_for_process_at(machine, due_at + delay, ProcessEvent::SubmitTimer);
            }
        }
        for (id, update) in updates {
            let Some(call) = self.calls.get_mut(&CallId(id.0)) else { continue };
            let was_appended = call.log_index.index != Index::ZERO;
            let (fate, outcome) = match update {
                Update::Sent => continue,
                Update::Appended(at) => {
                    call.log_index.index = at.index;
                    continue;
                }
                Update::Queued => {
                    call.log_index.index = Index::ZERO;
                    self.marks.hit(match was_appended {
                        true => CoverageMark::SubmissionReplaced,
                        false => CoverageMark::SubmissionRetried,
                    });
                    continue;
                }
                Update::Applied(at, reply) => {
                    if !was_appended {
                        self.marks.hit(CoverageMark::AppliedBeforeAnswer);
                    }
                    let reply_digest = A::digest_reply(&reply);
                    (Some(Fate::Applied { at, reply_digest }), Outcome::Applied { at, reply })
                }
                Update::NotApplied(why) => (Some(Fate::Refused), Outcome::Refused(why)),
                Update::Unknown(_) => {
                    if was_appended {
                        self.marks.hit(CoverageMark::AppendedSubmissionUnknown);
                    }
                    (None, Outcome::Unknown(UnknownOutcomeCause::Failed))
                }
            };
            let result = fate.map_or(Ok(()), |it| self.submission_checker.on_answered(id, it));
            self.record_submission_check(result);
            self.step_call(CallId(id.0), CallInput::Proposed(outcome), None);
        }
    }

    /// In drills, machines run on wrong data.
    fn record_submission_check(&mut self, result: CheckResult) {
        if !matches!(self.phase, Phase::Done) {
            self.violation = self.violation.take().or(result.err());
        }
    }

    /// How long a thread takes to wake up.
    fn thread_delay(&mut self, machine: Machine) -> Duration {
        let rng = &mut self.hosts[machine].rng;
        rng.log_uniform_duration(Duration::from_micros(5), Duration::from_millis(2))
    }

    /// Whether the cluster stores a first state. In the other embedded runs, states keep themselves on disk.
    pub(super) fn has_first_state(&self) -> bool {
        A::IS_EMBEDDED && Rng::stream(self.plan.seed, "database", 0).coin()
    }

    /// Whether one founder stores it. Otherwise the logs begin as those of 0.7.0.
    pub(super) fn forms_with_first_state(&self) -> bool {
        self.has_first_state() && Rng::stream(self.plan.seed, "first state", 0).below(3) != 0
    }

    /// The database of a process that starts; `None` if states begin empty in this run. An operator
    /// who meddles with a directory deletes the database that belongs to it.
    pub(super) fn database_at_start(&self, machine: Machine) -> Option<Database> {
        if !A::IS_EMBEDDED || self.has_first_state() {
            return None;
        }
        let host = &self.hosts[machine];
        let is_intact = !(host.is_disk_damaged || host.must_repair || host.is_astray)
            && host.disk.wrong_file().is_none()
            && !matches!(self.phase, Phase::Done);
        let kept = host.database.clone().filter(|(node, _)| is_intact && *node == host.id);
        Some(kept.map(|(_, database)| database).unwrap_or_default())
    }
}
