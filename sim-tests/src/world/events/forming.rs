//! Simulates a process that has no cluster yet. The process runs the real bootstrap code, which
//! finds or forms a cluster, over the simulated network.

use std::time::Duration;

use raft_core::bootstrap::{
    BootstrapDecision, Hello, Identity, NodeState, PROTOCOL_VERSION, cluster_formed_by,
};
use raft_core::membership::Membership;
use raft_core::types::Time;

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::observers::trace::{Exit, MachineEvent};
use crate::plan::Machine;
use crate::rules::Rule;
use crate::world::World;
use crate::world::host::{Process, ProposedCluster};
use crate::world::node_config::{ALIAS_PREFIX, identity, storage_options};
use crate::world::packet::{HelloPurpose, Packet};
use crate::world::queue::ProcessEvent;

impl<A: App> World<A> {
    /// Makes a node that has no peers form a cluster by itself.
    pub(super) fn form_alone(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        let me = identity(machine, host.id, host.has_alias);
        let Process::Forming(process) = &mut host.process else { return };
        process.decision = Some(BootstrapDecision::Form(cluster_formed_by(&[me])));
        self.begin_formation_write(machine);
    }

    pub(in crate::world) fn on_bootstrap_timer(&mut self, machine: Machine) {
        let now = self.now;
        if let Process::Forming(process) = &mut self.hosts[machine].process
            && process.wake_at <= now
        {
            process.wake_at = Time::NEVER;
            self.advance_bootstrap(machine);
        }
    }

    /// Advances the bootstrap. If it has decided to form a cluster, to adopt one that a peer
    /// formed, or to join one, this method carries out the decision. Otherwise it sends hello
    /// requests, which ask other nodes for their identity and state.
    pub(super) fn advance_bootstrap(&mut self, machine: Machine) {
        let now = self.now;
        let host = &mut self.hosts[machine];
        let (local_now, incarnation) = (host.clock.read(now), host.incarnation);
        let Process::Forming(process) = &mut host.process else { return };
        if process.decision.is_some() {
            return;
        }
        let requests = process.bootstrap.wake(local_now);
        process.update_proposed_cluster(now);
        let proposed_cluster = process.proposed_cluster;
        let decision = process.bootstrap.decision().clone();
        if !matches!(decision, BootstrapDecision::Wait(_)) {
            process.decision = Some(decision.clone());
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
            return self.begin_formation_write(machine);
        }
        let wake_at = host
            .clock
            .world_time(process.bootstrap.deadline())
            .max(now + Duration::from_micros(10));
        if wake_at < process.wake_at {
            process.wake_at = wake_at;
            self.schedule_for_process_at(machine, wake_at, ProcessEvent::BootstrapTimer);
        }
        for request in requests {
            let Some(to) = self.machine_at(&request.address) else { continue };
            let purpose = HelloPurpose::Bootstrap { request_id: request.id };
            let packet = Packet::HelloRequest { from: machine, to, incarnation, purpose };
            self.send_reliably(machine, to, packet);
        }
        self.ask_for_admission(machine);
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
        let host = &mut self.hosts[machine];
        let seed = host.rng.bits();
        let Process::Forming(mut process) = std::mem::replace(&mut host.process, Process::Opening)
        else {
            return;
        };
        match process.write_decision(&storage_options(&self.plan.settings, seed)) {
            Ok(cluster) => {
                self.emit_on_machine(machine, MachineEvent::ClusterFormed(cluster));
                self.run_node(machine, process.dir);
            }
            Err(error) => self.exit_process(machine, Exit::from_storage_error(&error)),
        }
    }

    /// This machine's answer to a hello request, which asks for a node's identity and state.
    pub(super) fn answer_hello(&mut self, machine: Machine) -> Result<Hello, String> {
        let host = &self.hosts[machine];
        match &host.process {
            Process::Down | Process::Opening => Err("connection refused".to_owned()),
            Process::Forming(process) => {
                let hello = process.bootstrap.hello();
                if let NodeState::Fresh { proposed_cluster: Some(cluster) } = hello.state {
                    self.agreed_to_form_at.insert((hello.identity.node_id, cluster), self.now);
                }
                Ok(hello)
            }
            Process::Running(running) => {
                // Report only the committed membership. A node joins as soon as it sees itself in
                // this list, and an uncommitted membership could still be truncated from the log.
                let members = running.replica.raft().log().committed_membership().members();
                let identities = members.map(|(node_id, member)| Identity {
                    node_id,
                    name: member.name.clone(),
                    address: member.address.clone(),
                });
                Ok(Hello {
                    identity: identity(machine, host.id, host.has_alias),
                    state: NodeState::Formed { cluster: running.cluster },
                    known_nodes: identities.collect(),
                    peers: Vec::new(),
                    protocol: PROTOCOL_VERSION,
                    version: "simulated".to_owned(),
                })
            }
        }
    }

    pub(super) fn on_hello_reply(
        &mut self,
        machine: Machine,
        request_id: u64,
        answer: Result<Hello, String>,
    ) {
        let now = self.now;
        let host = &mut self.hosts[machine];
        let local_now = host.clock.read(now);
        let Process::Forming(process) = &mut host.process else { return };
        process.bootstrap.handle_answer(local_now, request_id, answer);
        process.update_proposed_cluster(now);
        self.advance_bootstrap(machine);
    }

    /// The machine that has this address, either as its normal address or as its alias (a second
    /// host name).
    pub(super) fn machine_at(&self, address: &str) -> Option<Machine> {
        let address = address.strip_prefix(ALIAS_PREFIX).unwrap_or(address);
        self.plan.machines().find(|machine| machine.address() == address)
    }
}
