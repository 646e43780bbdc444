//! A process without a cluster stores the decision of its driver. This file also checks the rules
//! for forming a cluster.

use std::time::Duration;

use raft_core::cluster::{Input, Standing};
use raft_core::internal::bootstrap::{BootstrapDecision, NodeState};
use raft_core::membership::Membership;
use raft_core::node::OpenError;
use raft_core::types::Time;

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::observers::trace::{Exit, MachineEvent};
use crate::plan::{CrashLoss, Machine};
use crate::rules::Rule;
use crate::world::World;
use crate::world::host::{Process, ProposedCluster, StartFlags, Stray};
use crate::world::node_config::{identity, storage_options};
use crate::world::queue::ProcessEvent;

/// How long an operator needs to notice a fenced node.
const NOTICE_TIME: Duration = Duration::from_secs(1);

impl<A: App> World<A> {
    /// Called after each step of the driver.
    pub(super) fn follow_decision(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        let local_now = host.clock.read(self.now);
        let (Process::Forming(process), Some(driver)) = (&mut host.process, &mut host.driver)
        else {
            return;
        };
        let NodeState::Fresh { proposed_cluster: id } = driver.hello(None).state else { return };
        if id != process.proposed_cluster.id {
            process.proposed_cluster = ProposedCluster { id, since: self.now };
        }
        if driver.has_given_up(local_now) && driver.decision().is_none() {
            return self.restart_with_join(machine);
        }
        let Some(decision) = driver.decision().filter(|_| process.decision.is_none()).cloned()
        else {
            return;
        };
        if let BootstrapDecision::Form(formation) = &decision {
            if host.replaces_damaged_disk {
                let what = format!("{machine} forms a cluster in place of its damaged data");
                return self.record_violation(Rule::I21, what);
            }
            // Outside a drill, clients must not reach this cluster, so only its driver runs.
            if host.start_flags == StartFlags::Alone && !host.is_astray {
                process.stray = Some(Stray::Unnoticed);
                return driver.set_cluster(local_now, formation.cluster, driver.founding());
            }
        }
        process.decision = Some((driver.founding(), decision.clone()));
        let proposed_cluster = process.proposed_cluster;
        match decision {
            BootstrapDecision::Form(formation) => {
                self.check_agreement(machine, &formation.membership, proposed_cluster);
            }
            BootstrapDecision::AlreadyFormed(_) => {
                self.marks.hit(CoverageMark::PeerMembershipAdopted)
            }
            BootstrapDecision::Join(_) => self.marks.hit(CoverageMark::NodeJoined),
            BootstrapDecision::Wait(_) => {}
        }
        self.begin_formation_write(machine);
    }

    /// If this input shows a node that it has formed its cluster by mistake: a time on the node's
    /// clock at which it must be fenced.
    pub(super) fn when_fenced(&mut self, machine: Machine, input: &Input) -> Option<Time> {
        let host = &mut self.hosts[machine];
        let Process::Forming(process) = &mut host.process else { return None };
        let local_now = host.clock.read(self.now);
        match (process.stray?, input) {
            (Stray::Unnoticed, Input::Contact(contact)) if contact.expects_member => {
                process.stray = Some(Stray::Contacted);
                self.schedule_for_process(machine, NOTICE_TIME, ProcessEvent::RestartWithJoin);
                Some(local_now)
            }
            (Stray::Contacted, Input::Answer(_, Ok(hello))) => {
                let address = identity(machine, host.id, host.has_alias).address;
                let is_listed = matches!(hello.state, NodeState::Formed { .. })
                    && hello.known_nodes.iter().any(|it| it.address == address);
                (is_listed && self.plan.recoverable)
                    .then_some(local_now + Duration::from_secs(3600))
            }
            _ => None,
        }
    }

    pub(super) fn check_fenced(&mut self, machine: Machine, at: Time) {
        match self.hosts[machine].driver.as_ref().map(|driver| driver.standing(at, None)) {
            Some(Standing::Fenced(_)) => self.marks.hit(CoverageMark::NodeFenced),
            _ => self.record_violation(Rule::I21, format!("{machine} serves a second cluster")),
        }
    }

    /// An operator follows the advice of a node that was started alone.
    pub(in crate::world) fn restart_with_join(&mut self, machine: Machine) {
        self.crash(machine, 0, CrashLoss::Nothing);
        self.hosts[machine].start_flags = StartFlags::Join { is_voter: true };
        self.schedule_start(machine, Duration::from_millis(10));
    }

    /// Checks rule I21 (see `rules.rs`): a node forms a cluster only after every other member has
    /// agreed to form the same cluster. A member agrees by proposing the same cluster id in its
    /// answer to a hello request.
    ///
    /// An answer counts only if the member gave it after this node began to propose that id. An
    /// older answer may be outdated, because the member may have learned of more nodes meanwhile.
    fn check_agreement(
        &mut self,
        machine: Machine,
        membership: &Membership,
        proposed_cluster: ProposedCluster,
    ) {
        let ProposedCluster { id: Some(cluster), since } = proposed_cluster else { return };
        let me = self.hosts[machine].id;
        let node_without_agreement = membership.members().map(|(node, _)| node).find(|node| {
            let agreed_at = self.agreed_to_form_at.get(&(*node, cluster));
            *node != me && agreed_at.is_none_or(|agreed_at| *agreed_at < since)
        });
        if let Some(node) = node_without_agreement {
            let message =
                format!("{me} forms {cluster}, but {node} has not agreed to it since {since:?}");
            self.record_violation(Rule::I21, message);
        }
    }

    /// Simulates the time that writing the agreed membership takes: schedules
    /// [`World::finish_forming`], which does the actual write.
    fn begin_formation_write(&mut self, machine: Machine) {
        let write_duration = self.hosts[machine].disk.random_call_duration();
        self.schedule_for_process(machine, write_duration, ProcessEvent::ClusterFormed);
    }

    /// Writes the agreed membership. The process then becomes a node.
    pub(in crate::world) fn finish_forming(&mut self, machine: Machine) {
        let has_first_state = self.forms_with_first_state();
        let host = &mut self.hosts[machine];
        let seed = host.rng.bits();
        let Process::Forming(mut process) = std::mem::replace(&mut host.process, Process::Opening)
        else {
            return;
        };
        let options = storage_options(&self.plan.settings, seed);
        match process.write_decision::<A>(has_first_state, &options) {
            Ok(cluster) => {
                self.emit_on_machine(machine, MachineEvent::ClusterFormed(cluster));
                self.run_node_or_wait(machine, process.dir);
            }
            Err(error) => self.exit_after_first_write(machine, error),
        }
    }

    pub(super) fn exit_after_first_write(&mut self, machine: Machine, error: OpenError) {
        match error {
            OpenError::Storage(error) => {
                self.exit_process(machine, Exit::from_storage_error(&error))
            }
            other => self.record_violation(Rule::I14, format!("{machine} cannot start: {other}")),
        }
    }
}
