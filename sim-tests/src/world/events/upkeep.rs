//! Lets each leader propose maintenance commands that no client requested, such as ending expired
//! leases. Also starts the background tasks of new leaders, such as moving keys between clusters.

use std::time::Duration;

use raft_core::replica::Input;
use raft_core::types::ProposalId;

use crate::app::App;
use crate::world::queue::Event;
use crate::world::{Phase, World};

/// How often each leader checks whether any maintenance is due.
const UPKEEP_INTERVAL: Duration = Duration::from_millis(200);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

impl<A: App> World<A> {
    pub(in crate::world) fn run_upkeep(&mut self) {
        for machine in self.plan.machines() {
            if 1 < self.plan.clusters {
                self.start_leader_tasks(machine);
            }
            self.finish_upgrade_if_due(machine);
            if self.space.is_limited() {
                self.tend_space(machine);
            }
            let host = &mut self.hosts[machine];
            let local_now = host.clock.read(self.now);
            if self.now < host.paused_until {
                continue;
            }
            let Some(running) = host.running_mut() else { continue };
            let Some(term) = running.replica.raft().term_if_ready_leader() else { continue };
            if running.stop_deadline.is_some() {
                continue;
            }
            let (state, applied) = (running.replica.state().inner(), running.replica.applied());
            let mut commands =
                A::due_maintenance_commands(state, &self.plan, local_now, term, applied);
            if let Some(limiter) = &running.limiter {
                let disks = running.log_writer.space_gauge().reports(local_now);
                limiter.adapt_maintenance(&mut commands, &disks);
            }
            if matches!(self.phase, Phase::Faults) {
                let round = self.now.0 / UPKEEP_INTERVAL.as_nanos() as u64;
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
            // Make the machine's Raft thread process its inbox.
            self.wake_raft_thread(machine);
        }
        self.schedule(UPKEEP_INTERVAL, Event::Upkeep);
    }
}
