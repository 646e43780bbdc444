//! Membership changes, requested either by an operator or by an empty node that wants to join.
//!
//! The rules are those of `raft_core` ([`admit`], [`MembershipChange`]). As in the daemon, the
//! joining node asks any member, which forwards the request to the leader. Before adding the node,
//! the leader asks that node for its identity.

use std::time::Duration;

use raft_core::bootstrap::{Hello, Identity, admit};
use raft_core::consensus::event::{MembershipChange, RoleName};
use raft_core::membership::{LearnerGoal, Member, Membership};
use raft_core::replica::Input;
use raft_core::types::{LogPosition, NodeId};

use super::faults::CHANGE_DOWNTIME;
use crate::app::App;
use crate::observers::marks::Mark;
use crate::plan::{Change, Cluster, CrashLoss, Machine};
use crate::world::host::{Process, StartFlags};
use crate::world::node_config::{identity, node_id_for};
use crate::world::packet::{HelloPurpose, Packet};
use crate::world::queue::ProcessEvent;
use crate::world::{Phase, World};

/// How often a node asks to be added; the same as in the daemon.
const ADMISSION_INTERVAL: Duration = Duration::from_millis(500);

/// How long an operator may need to replace a damaged disk.
const DISK_REPLACEMENT_MAX: Duration = Duration::from_secs(10);

/// How long a leader waits for the commit of a change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

impl<A: App> World<A> {
    /// An operator changes the membership. Returns false if there is nothing to change.
    pub(super) fn inject_membership_change(&mut self, machine: Machine, change: Change) -> bool {
        let id = NodeId(node_id_for(machine, self.hosts[machine].wipe_count));
        let memberships = &self.memberships[usize::from(self.plan.cluster_of(machine).0)];
        match change {
            Change::Join | Change::JoinAsReader => {
                // Do not wipe a swapped disk: it must be intact when it is swapped back.
                if memberships.is_empty() || memberships.has_member(id) || self.is_swapped(machine)
                {
                    return false;
                }
                if change == Change::Join
                    && self.hosts[machine].running().is_some()
                    && !self.hosts[machine].damaged
                    && self.rng.coin()
                {
                    // Add a removed node again without wiping its disk.
                    let Identity { name, address, .. } =
                        identity(machine, id, self.hosts[machine].has_alias);
                    let (member, goal) = (Member { name, address }, LearnerGoal::Voter);
                    self.marks.hit(Mark::AddedWithOldData);
                    self.request_change(machine, MembershipChange::Add { id, member, goal });
                    return true;
                }
                self.replace_disk(machine, CHANGE_DOWNTIME);
                self.hosts[machine].flags = StartFlags::Join { votes: change == Change::Join };
            }
            Change::Promote if self.is_lost(id) => return false,
            Change::Promote => self.request_change(machine, MembershipChange::Promote(id)),
            Change::Remove => {
                // If an earlier node of this machine lost its disk but is still a voter, remove
                // that node instead of the current one.
                let lost = memberships
                    .voters()
                    .into_iter()
                    .find(|node| *node != id && self.machine_of_node(*node) == Some(machine));
                if let Some(lost) = lost {
                    self.request_change(machine, MembershipChange::Remove(lost));
                    return true;
                }
                // The operator must check that enough nodes with intact disks remain. The cluster
                // cannot check this itself, because it only knows which nodes respond.
                let keeps_quorum = memberships.can_survive(|node| self.is_lost(node), Some(id));
                // Never remove a learner that was added to replace a voter with a lost disk.
                // Without its replacement, that voter would stay in the membership forever.
                if memberships.is_replacement(id) || self.plan.recoverable && !keeps_quorum {
                    return false;
                }
                self.request_change(machine, MembershipChange::Remove(id));
            }
            Change::Readdress => {
                let host = &mut self.hosts[machine];
                if host.flags == StartFlags::NotStarted {
                    return false;
                }
                host.has_alias = !host.has_alias;
                let identity = identity(machine, id, host.has_alias);
                self.crash(machine, 0, CrashLoss::Nothing);
                self.schedule_start(machine, CHANGE_DOWNTIME);
                let member = Member { name: identity.name, address: identity.address };
                self.request_change(machine, MembershipChange::Update { id, member });
            }
        }
        true
    }

    /// Sends the change to the leader and to a random node, which may wrongly believe that it is
    /// the leader.
    fn request_change(&mut self, machine: Machine, change: MembershipChange) {
        let machines: Vec<Machine> = self.plan.machines_of(self.plan.cluster_of(machine)).collect();
        let leader = self.leader_among(machines.iter().copied());
        let other = *self.rng.pick(&machines);
        for receiver in leader.into_iter().chain([other]) {
            self.change_membership(receiver, change.clone());
        }
    }

    fn change_membership(&mut self, machine: Machine, change: MembershipChange) {
        let deadline = self.local_time(machine) + CHANGE_TIMEOUT;
        self.send_admin_request(machine, |id| Input::ChangeMembership { id, change, deadline });
    }

    /// If this process has no cluster yet but has found a member of one, sends that member a
    /// request to join.
    pub(super) fn ask_for_admission(&mut self, machine: Machine) {
        let now = self.now;
        let host = &mut self.hosts[machine];
        let (local, incarnation) = (host.clock.read(now), host.incarnation);
        let Process::Forming(process) = &mut host.process else { return };
        if now < process.admission_requested_at + ADMISSION_INTERVAL
            && process.admission_requested_at.0 != 0
        {
            return;
        }
        let Some(address) = process.bootstrap.member_to_ask().map(str::to_owned) else { return };
        process.admission_requested_at = now;
        let votes = host.flags != StartFlags::Join { votes: false };
        let packet =
            |to| Packet::AdmissionRequest { from: machine, to, incarnation, votes, hops: 0 };
        let was_sent =
            self.machine_at(&address).is_some_and(|to| self.send_reliably(machine, to, packet(to)));
        if !was_sent && let Process::Forming(process) = &mut self.hosts[machine].process {
            process.bootstrap.record_refusal(local, "the connection broke".to_owned());
        }
    }

    /// Handles a request, received by `machine`, to add the node on machine `from`. `votes` says
    /// whether that node wants to become a voter.
    pub(super) fn on_admission_request(
        &mut self,
        machine: Machine,
        from: Machine,
        incarnation: u32,
        votes: bool,
        hops: u8,
    ) {
        let raft = self.hosts[machine].running().map(|running| running.replica.raft());
        let leader = raft.and_then(|raft| raft.leader());
        let is_leader = raft.is_some_and(|raft| raft.role_name() == RoleName::Leader);
        if is_leader {
            let purpose = HelloPurpose::Admission { votes };
            let incarnation = self.hosts[machine].incarnation;
            let packet = Packet::HelloRequest { from: machine, to: from, incarnation, purpose };
            self.send_reliably(machine, from, packet);
        } else if let Some(to) =
            leader.and_then(|it| self.machine_of_node(it)).filter(|_| hops == 0)
        {
            let packet = Packet::AdmissionRequest { from, to, incarnation, votes, hops: 1 };
            self.send_reliably(machine, to, packet);
        } else {
            self.send_reliably(machine, from, Packet::NotAdmitted { to: from, incarnation });
        }
    }

    /// The leader on `machine` has received the identity of the joining node. It adds the node if
    /// `admit` allows that.
    pub(super) fn admit_node(&mut self, machine: Machine, hello: &Hello, votes: bool) {
        let local = self.local_time(machine);
        let Some(running) = self.hosts[machine].running() else { return };
        let status = running.replica.raft().status();
        let silent_for = |id| status.silent_for(id, local);
        let admitted = admit(hello, running.cluster, &status.membership, votes, silent_for);
        let Ok((member, goal)) = admitted else {
            return self.marks.hit(Mark::AdmissionRefused);
        };
        if matches!(goal, LearnerGoal::Replacement(_)) {
            self.marks.hit(Mark::ReplacementAdmitted);
        }
        let id = hello.identity.node_id;
        self.change_membership(machine, MembershipChange::Add { id, member, goal });
    }

    pub(super) fn on_not_admitted(&mut self, machine: Machine, incarnation: u32) {
        let local = self.local_time(machine);
        let host = &mut self.hosts[machine];
        if host.incarnation == incarnation
            && let Process::Forming(process) = &mut host.process
        {
            process.bootstrap.record_refusal(local, "the member knows no leader".to_owned());
        }
    }

    /// Records the newest membership in this node's log in `self.memberships`. The simulator uses
    /// those records to decide which disks it can damage without destroying the quorum.
    pub(super) fn note_membership(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let log = running.replica.raft().log();
        let committed = LogPosition::new(
            log.committed(),
            log.term_at(log.committed()).expect("the log knows the term at the commit index"),
        );
        let newest = (log.membership_position(), committed.term);
        let is_committed = newest.0.index <= committed.index;
        if running.last_seen_membership == (newest, is_committed) {
            return;
        }
        running.last_seen_membership = (newest, is_committed);
        let memberships = &mut self.memberships[usize::from(self.plan.cluster_of(machine).0)];
        memberships.note(newest.0, log.membership(), committed);
    }

    /// Whether the data of this node is gone, or might be found damaged at the node's next start.
    pub(super) fn is_lost(&self, node: NodeId) -> bool {
        self.machine_of_node(node).is_none_or(|machine| {
            let host = &self.hosts[machine];
            host.damaged || node.0 != node_id_for(machine, host.wipe_count)
        })
    }

    /// Whether the disk of this machine holds the data of a member.
    pub(super) fn has_member_data(&self, machine: Machine) -> bool {
        let memberships = &self.memberships[usize::from(self.plan.cluster_of(machine).0)];
        memberships.has_member(NodeId(node_id_for(machine, self.hosts[machine].wipe_count)))
    }

    /// Whether a fault is allowed to damage this machine's disk: either the cluster keeps a quorum
    /// without this node, or the plan does not require the cluster to recover.
    pub(super) fn is_damage_allowed(&self, machine: Machine) -> bool {
        let is_lost = |node| self.machine_of_node(node) == Some(machine) || self.is_lost(node);
        let memberships = &self.memberships[usize::from(self.plan.cluster_of(machine).0)];
        !self.plan.recoverable || memberships.can_survive(is_lost, None)
    }

    /// A process has found its disk damaged, and has exited. Decides whether an operator replaces
    /// the disk, and if so, schedules the replacement.
    pub(super) fn maybe_replace_disk(&mut self, machine: Machine) {
        let should_replace = match &self.phase {
            Phase::Faults => self.hosts[machine].rng.coin(),
            Phase::Recovery(recoveries) => recoveries.iter().any(|it| it.must_rejoin(machine)),
            Phase::FinishingMoves(_) | Phase::Done => false,
        };
        if self.plan.recoverable && should_replace {
            let after =
                self.hosts[machine].rng.uniform_duration(Duration::ZERO, DISK_REPLACEMENT_MAX);
            self.schedule_after(machine, after, ProcessEvent::ReplaceDisk);
        }
    }

    /// The process crashes, and is started again on an empty disk.
    pub(in crate::world) fn replace_disk(&mut self, machine: Machine, down: Duration) {
        let cluster = self.plan.cluster_of(machine);
        self.crash(machine, 0, CrashLoss::Nothing);
        let memberships = &self.memberships[usize::from(cluster.0)];
        let host = &mut self.hosts[machine];
        let was_member = memberships.has_member(NodeId(node_id_for(machine, host.wipe_count)));
        host.disk.wipe();
        host.wipe_count += 1;
        host.damaged = false;
        // Founders (the initial members) are started with `--peers`, and other nodes with `--join`.
        // A founder that was removed also uses `--join`, because with `--peers` it might form a new
        // cluster with other removed founders.
        let starts_as_founder = self.plan.initial_members_of(cluster).any(|it| it == machine)
            && 1 < self.plan.initial_members_of(cluster).count()
            && (memberships.is_empty() || was_member);
        if !starts_as_founder && !matches!(host.flags, StartFlags::Join { .. }) {
            host.flags = StartFlags::Join { votes: true };
        }
        self.schedule_start(machine, down);
    }

    /// The current membership, according to the leader.
    pub(super) fn membership_of_leader(&self, cluster: Cluster) -> Option<&Membership> {
        let leader = self.leader_among(self.plan.machines_of(cluster))?;
        let running = self.hosts[leader].running()?;
        Some(running.replica.raft().log().membership())
    }
}
