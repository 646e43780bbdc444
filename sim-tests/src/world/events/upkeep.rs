//! Lets each leader propose maintenance commands that no client requested, such as ending expired
//! leases. Also starts the background tasks of new leaders, such as moving keys between clusters.
//!
//! The server awaits one such proposal after the other, so any time can pass between a decision and
//! its entry, and other nodes may lead meanwhile. Here some proposals are held back while the
//! background work goes on, which changes the state as another leader would.

use std::time::Duration;

use bytes::Bytes;
use raft_core::replica::Input;
use raft_core::types::ProposalId;

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::plan::Machine;
use crate::world::queue::Event;
use crate::world::task::LateProposal;
use crate::world::{Phase, World};

/// How often each leader checks whether any maintenance is due.
const UPKEEP_INTERVAL: Duration = Duration::from_millis(200);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The server waits for each proposal. Here nobody does, so after the faults a leader with this many
/// uncommitted entries adds no more: it might repeat its commands faster than it commits them.
const BACKLOG_ENTRIES: u64 = 32;
const LATE_PROPOSALS_PPM: u32 = 300_000;
const PROPOSAL_DELAY_MAX: Duration = Duration::from_secs(8);

impl<A: App> World<A> {
    pub(in crate::world) fn run_upkeep(&mut self) {
        for machine in self.plan.machines() {
            if self.floor.is_some() {
                self.tend_floor(machine);
            }
            if 1 < self.plan.clusters && self.floor_above(machine).is_none() {
                self.start_leader_tasks(machine);
            }
            self.finish_upgrade_if_due(machine);
            if self.plan.space.is_limited() {
                self.tend_space(machine);
            }
            let floor = self.hosts[machine].dir().and_then(|it| self.floor_of(it));
            let host = &mut self.hosts[machine];
            let local_now = host.clock.read(self.now);
            if self.now < host.paused_until {
                continue;
            }
            let Some(running) = host.running_mut() else { continue };
            let Some(term) = running.replica.raft().term_if_ready_leader() else { continue };
            let log = running.replica.raft().log();
            let has_backlog = log.committed().0 + BACKLOG_ENTRIES < log.last().index.0;
            if running.stop_deadline.is_some()
                || has_backlog && !matches!(self.phase, Phase::Faults)
            {
                continue;
            }
            let (state, applied) = (running.replica.state().inner(), running.replica.applied());
            if floor.is_some_and(|it| it.rests(state)) {
                continue;
            }
            let mut commands =
                A::due_maintenance_commands(state, &self.plan, local_now, term, applied);
            commands
                .extend(running.uploader.iter().flat_map(|it| it.due_commands(local_now, term)));
            if let Some(limiter) = &running.limiter {
                let disks = running.log_writer.space_gauge().reports(local_now);
                limiter.adapt_maintenance(&mut commands, &disks);
            }
            commands.retain(|command| !self.hold_back(machine, command, LATE_PROPOSALS_PPM));
            let running = self.hosts[machine].running_mut().expect("a leader runs");
            let is_due = |it: &mut LateProposal| it.due_at <= self.now || it.term != term;
            for late in running.late_proposals.extract_if(.., is_due) {
                if late.term != term {
                    self.marks.hit(CoverageMark::ProposedInLaterTerm);
                }
                commands.push(late.command);
            }
            if matches!(self.phase, Phase::Faults) {
                let round = self.now.0 / UPKEEP_INTERVAL.as_nanos() as u64;
                let state = running.replica.state().inner();
                commands.extend(A::operator_command(state, &self.plan, round));
            }
            if commands.is_empty() {
                continue;
            }
            for command in commands {
                // Nobody waits for the outcome.
                let (id, deadline) =
                    (ProposalId(running.next_request_id()), local_now + PROPOSAL_TIMEOUT);
                running.inbox.requests.push_back(Input::Propose { id, command, deadline });
            }
            self.check_at_floor(machine, "proposes maintenance");
            // Make the machine's Raft thread process its inbox.
            self.wake_raft_thread(machine);
        }
        if self.plan.values.is_some() {
            self.check_values();
        }
        self.schedule(UPKEEP_INTERVAL, Event::Upkeep);
    }

    /// This is a fault of three seeds in five.
    pub(super) fn has_late_proposals(&self) -> bool {
        matches!(self.phase, Phase::Faults) && 2 <= self.plan.seed % 5
    }

    /// Keeps a leader's command for later, with a chance of `ppm` in a million, and returns whether it
    /// did.
    pub(super) fn hold_back(&mut self, machine: Machine, command: &Bytes, ppm: u32) -> bool {
        if !self.has_late_proposals() || !self.rng.chance_ppm(ppm) {
            return false;
        }
        let term = self.leadership(machine).expect("only a leader proposes").term;
        let due_at =
            self.now + self.rng.log_uniform_duration(UPKEEP_INTERVAL / 2, PROPOSAL_DELAY_MAX);
        let running = self.hosts[machine].running_mut().expect("a leader runs");
        running.late_proposals.push(LateProposal { command: command.clone(), term, due_at });
        true
    }
}
