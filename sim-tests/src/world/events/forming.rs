//! Simulates a process that has no cluster yet. It runs the daemon's real bootstrap code over the
//! simulated network.

use std::time::Duration;

use raft_core::bootstrap::{BootstrapDecision, Hello, Identity, NodeState, PROTOCOL, formation_of};
use raft_core::membership::Membership;
use raft_core::types::Time;

use crate::app::App;
use crate::observers::marks::Mark;
use crate::observers::trace::{Exit, MachineEvent};
use crate::plan::Machine;
use crate::rules::Rule;
use crate::world::World;
use crate::world::host::{CandidateCluster, Process};
use crate::world::node_config::{ALIAS_PREFIX, identity, storage_options};
use crate::world::packet::{HelloPurpose, Packet};
use crate::world::queue::ProcessEvent;

impl<A: App> World<A> {
    /// A node without peers forms a cluster by itself.
    pub(super) fn form_alone(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        let me = identity(machine, host.id, host.has_alias);
        let Process::Forming(process) = &mut host.process else { return };
        process.decided = Some(BootstrapDecision::Form(formation_of(&[me])));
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
        let (local, incarnation) = (host.clock.read(now), host.incarnation);
        let Process::Forming(process) = &mut host.process else { return };
        if process.decided.is_some() {
            return;
        }
        let requests = process.bootstrap.wake(local);
        process.update_candidate_cluster(now);
        let candidate_cluster = process.candidate_cluster;
        let decision = process.bootstrap.decision().clone();
        if !matches!(decision, BootstrapDecision::Wait(_)) {
            process.decided = Some(decision.clone());
            match decision {
                BootstrapDecision::Form(formation) => {
                    self.check_agreement(machine, &formation.membership, candidate_cluster);
                }
                BootstrapDecision::Adopt(_) => self.marks.hit(Mark::FormationAdopted),
                BootstrapDecision::Join(_) => self.marks.hit(Mark::Joined),
                BootstrapDecision::Wait(_) => {}
            }
            return self.begin_formation_write(machine);
        }
        let at = host
            .clock
            .world_time(process.bootstrap.deadline())
            .max(now + Duration::from_micros(10));
        if at < process.wake_at {
            process.wake_at = at;
            self.schedule_at(machine, at, ProcessEvent::BootstrapWake);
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
    /// agreed to form the same cluster. An agreement counts only if it was given after this node's
    /// set of known nodes last changed. An earlier agreement may be outdated, because the other
    /// node may have learned of more nodes since.
    fn check_agreement(
        &mut self,
        machine: Machine,
        membership: &Membership,
        candidate_cluster: CandidateCluster,
    ) {
        let CandidateCluster { id: Some(cluster), since } = candidate_cluster else { return };
        let me = self.hosts[machine].id;
        let without_agreement = membership.members().map(|(node, _)| node).find(|node| {
            let agreed = self.agreed_at.get(&(*node, cluster));
            *node != me && agreed.is_none_or(|agreed| *agreed < since)
        });
        if let Some(node) = without_agreement {
            let what =
                format!("{me} forms {cluster}, but {node} has not agreed to it since {since:?}");
            self.break_rule(Rule::I21, what);
        }
    }

    /// Begins to write the agreed membership. [`World::finish_forming`] follows when it is written.
    fn begin_formation_write(&mut self, machine: Machine) {
        let takes = self.hosts[machine].disk.random_call_duration();
        self.schedule_after(machine, takes, ProcessEvent::Formed);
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
                self.emit_on(machine, MachineEvent::ClusterFormed(cluster));
                self.run_node(machine, process.dir);
            }
            Err(error) => self.exit(machine, Exit::because(&error)),
        }
    }

    /// This machine's answer to a hello request, which asks for a node's identity and state.
    pub(super) fn answer_hello(&mut self, machine: Machine) -> Result<Hello, String> {
        let host = &self.hosts[machine];
        match &host.process {
            Process::Down | Process::Opening => Err("connection refused".to_owned()),
            Process::Forming(process) => {
                let hello = process.bootstrap.hello();
                if let NodeState::Fresh { digest: Some(cluster) } = hello.state {
                    self.agreed_at.insert((hello.identity.node_id, cluster), self.now);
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
                    protocol: PROTOCOL,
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
        let local = host.clock.read(now);
        let Process::Forming(process) = &mut host.process else { return };
        process.bootstrap.handle_answer(local, request_id, answer);
        process.update_candidate_cluster(now);
        self.advance_bootstrap(machine);
    }

    /// The machine that has this address or alias.
    pub(super) fn machine_at(&self, address: &str) -> Option<Machine> {
        let address = address.strip_prefix(ALIAS_PREFIX).unwrap_or(address);
        self.plan.machines().find(|machine| machine.address() == address)
    }
}
