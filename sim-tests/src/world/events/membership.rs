//! Membership changes, requested either by an operator or by an empty node that wants to join.
//!
//! The rules are those of `raft_core` ([`admit`], [`MembershipChange`]). As in the daemon, the
//! joining node asks any member, which forwards the request to the leader. Before adding the node,
//! the leader asks that node for its identity.
//!
//! An `incarnation` identifies one run of the process on a machine, so that a restarted process can
//! ignore answers to requests from before the restart. Calls of `marks.hit` only record test
//! coverage.

use std::time::Duration;

use raft_core::bootstrap::{Hello, Identity, admit};
use raft_core::consensus::event::{MembershipChange, RoleName};
use raft_core::membership::{LearnerGoal, Member, Membership};
use raft_core::replica::Input;
use raft_core::types::{LogPosition, NodeId};

use super::faults::MAINTENANCE_DOWNTIME;
use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::plan::{Cluster, CrashLoss, Machine, MembershipAction};
use crate::world::host::{Process, StartFlags};
use crate::world::node_config::{identity, node_id_for};
use crate::world::packet::{HelloPurpose, Packet};
use crate::world::queue::ProcessEvent;
use crate::world::survey::SurveyPurpose;
use crate::world::{Phase, World};

/// How often a joining node asks to be added to the cluster. The daemon uses the same interval.
const ADMISSION_REQUEST_INTERVAL: Duration = Duration::from_millis(500);

/// How long an operator may need to replace a damaged disk.
const DISK_REPLACEMENT_DELAY_MAX: Duration = Duration::from_secs(10);

/// How long a leader waits for a membership change to be committed.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

impl<A: App> World<A> {
    /// An operator changes the membership. Returns false if there is nothing to change.
    pub(super) fn inject_membership_change(
        &mut self,
        machine: Machine,
        change: MembershipAction,
    ) -> bool {
        let id = NodeId(node_id_for(machine, self.hosts[machine].wipe_count));
        let memberships = &self.memberships[usize::from(self.plan.cluster_of(machine).0)];
        match change {
            MembershipAction::Join | MembershipAction::JoinAsReadReplica => {
                // Joining usually wipes the disk. So skip a machine whose disk a fault has swapped
                // with that of another machine: the disk must be intact when it is swapped back.
                if memberships.is_empty()
                    || memberships.has_member(id)
                    || self.has_swapped_disk(machine)
                {
                    return false;
                }
                if change == MembershipAction::Join
                    && self.hosts[machine].running().is_some()
                    && !self.hosts[machine].is_disk_damaged
                    && self.rng.coin()
                {
                    // Add a removed node again without wiping its disk.
                    let Identity { name, address, .. } =
                        identity(machine, id, self.hosts[machine].has_alias);
                    let (member, goal) = (Member { name, address }, LearnerGoal::Voter);
                    self.marks.hit(CoverageMark::AddedWithOldData);
                    self.request_change(machine, MembershipChange::Add { id, member, goal });
                    return true;
                }
                self.replace_disk(machine, MAINTENANCE_DOWNTIME);
                self.hosts[machine].start_flags =
                    StartFlags::Join { is_voter: change == MembershipAction::Join };
            }
            MembershipAction::Promote if self.is_data_lost(id) => return false,
            MembershipAction::Promote => {
                self.request_change(machine, MembershipChange::Promote(id))
            }
            MembershipAction::Remove => {
                // A machine gets a new node id when its disk is wiped. If an old id of this machine
                // is still a voter, remove the old id instead of the current one.
                let lost_voter = memberships
                    .voters()
                    .into_iter()
                    .find(|node| *node != id && self.machine_of_node(*node) == Some(machine));
                if let Some(lost_voter) = lost_voter {
                    self.request_change(machine, MembershipChange::Remove(lost_voter));
                    return true;
                }
                // The operator must check that enough nodes with intact disks remain. The cluster
                // cannot check this itself, because it only knows which nodes respond.
                let keeps_quorum =
                    memberships.can_survive(|node| self.is_data_lost(node), Some(id));
                // Never remove a learner that was added to replace a voter with a lost disk.
                // Without its replacement, that voter would stay in the membership forever.
                if memberships.is_replacement(id) || self.plan.recoverable && !keeps_quorum {
                    return false;
                }
                self.request_change(machine, MembershipChange::Remove(id));
            }
            MembershipAction::Readdress => {
                let host = &mut self.hosts[machine];
                if host.start_flags == StartFlags::UnusedSpare {
                    return false;
                }
                host.has_alias = !host.has_alias;
                let identity = identity(machine, id, host.has_alias);
                self.crash(machine, 0, CrashLoss::Nothing);
                self.schedule_start(machine, MAINTENANCE_DOWNTIME);
                let member = Member { name: identity.name, address: identity.address };
                self.request_change(machine, MembershipChange::Update { id, member });
            }
        }
        true
    }

    /// Sends the change to the leader of `machine`'s cluster, and also to a random node of that
    /// cluster, in order to reach nodes that wrongly believe that they are the leader.
    fn request_change(&mut self, machine: Machine, change: MembershipChange) {
        let machines: Vec<Machine> = self.plan.machines_of(self.plan.cluster_of(machine)).collect();
        let leader = self.leader_among(machines.iter().copied());
        let random_machine = *self.rng.pick(&machines);
        for receiver in leader.into_iter().chain([random_machine]) {
            self.send_membership_change(receiver, change.clone());
        }
    }

    fn send_membership_change(&mut self, machine: Machine, change: MembershipChange) {
        let level = self.hosts[machine].level_mark().map_or(0, |mark| mark.report().prepared());
        if let MembershipChange::Add { id, .. } = change
            && 0 < level
        {
            return self.begin_survey(machine, SurveyPurpose::Admission(id, change), &[id], level);
        }
        let deadline = self.local_time(machine) + CHANGE_TIMEOUT;
        self.send_admin_request(machine, |id| Input::ChangeMembership { id, change, deadline });
    }

    /// If this process has no cluster yet but has found a member of one, sends that member a
    /// request to join.
    pub(super) fn ask_for_admission(&mut self, machine: Machine) {
        let now = self.now;
        let host = &mut self.hosts[machine];
        let (local_time, incarnation) = (host.clock.read(now), host.incarnation);
        let Process::Forming(process) = &mut host.process else { return };
        if now < process.admission_requested_at + ADMISSION_REQUEST_INTERVAL
            && process.admission_requested_at.0 != 0
        {
            return;
        }
        let Some(address) = process.bootstrap.member_to_ask().map(str::to_owned) else { return };
        process.admission_requested_at = now;
        let wants_to_vote = host.start_flags != StartFlags::Join { is_voter: false };
        let request_to = |to| Packet::AdmissionRequest {
            from: machine,
            to,
            incarnation,
            wants_to_vote,
            hops: 0,
        };
        let was_sent = self
            .machine_at(&address)
            .is_some_and(|to| self.send_reliably(machine, to, request_to(to)));
        if !was_sent && let Process::Forming(process) = &mut self.hosts[machine].process {
            process.bootstrap.record_refusal(local_time, "the connection broke".to_owned());
        }
    }

    /// Handles a join request that `machine` has received from the node on machine `from`.
    /// `wants_to_vote` says whether that node wants to become a voter.
    pub(super) fn on_admission_request(
        &mut self,
        machine: Machine,
        from: Machine,
        incarnation: u32,
        wants_to_vote: bool,
        hops: u8,
    ) {
        let raft = self.hosts[machine].running().map(|running| running.replica.raft());
        let leader = raft.and_then(|raft| raft.leader());
        let is_leader = raft.is_some_and(|raft| raft.role_name() == RoleName::Leader);
        if is_leader {
            let purpose = HelloPurpose::Admission { wants_to_vote };
            let incarnation = self.hosts[machine].incarnation;
            let packet = Packet::HelloRequest { from: machine, to: from, incarnation, purpose };
            self.send_reliably(machine, from, packet);
        } else if let Some(to) =
            leader.and_then(|it| self.machine_of_node(it)).filter(|_| hops == 0)
        {
            let packet = Packet::AdmissionRequest { from, to, incarnation, wants_to_vote, hops: 1 };
            self.send_reliably(machine, to, packet);
        } else {
            self.send_reliably(machine, from, Packet::NotAdmitted { to: from, incarnation });
        }
    }

    /// The leader on `machine` has received the identity of the joining node. It adds the node if
    /// `admit` allows that.
    pub(super) fn admit_node(&mut self, machine: Machine, hello: &Hello, wants_to_vote: bool) {
        let local_time = self.local_time(machine);
        let Some(running) = self.hosts[machine].running() else { return };
        let status = running.replica.raft().status();
        let silent_for = |id| status.silent_for(id, local_time);
        let admission =
            admit(hello, running.cluster, &status.membership, wants_to_vote, silent_for);
        let Ok((member, goal)) = admission else {
            return self.marks.hit(CoverageMark::AdmissionRefused);
        };
        if matches!(goal, LearnerGoal::Replacement(_)) {
            self.marks.hit(CoverageMark::ReplacementAdmitted);
        }
        let id = hello.identity.node_id;
        self.send_membership_change(machine, MembershipChange::Add { id, member, goal });
    }

    pub(super) fn on_not_admitted(&mut self, machine: Machine, incarnation: u32) {
        let local_time = self.local_time(machine);
        let host = &mut self.hosts[machine];
        if host.incarnation == incarnation
            && let Process::Forming(process) = &mut host.process
        {
            process.bootstrap.record_refusal(local_time, "the member knows no leader".to_owned());
        }
    }

    /// Records the newest membership in this node's log in `self.memberships`. The simulator uses
    /// those records to decide which disks it can damage without destroying the quorum.
    pub(super) fn record_membership(&mut self, machine: Machine) {
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let log = running.replica.raft().log();
        let committed = LogPosition::new(
            log.committed(),
            log.term_at(log.committed()).expect("the log knows the term at the commit index"),
        );
        let position_and_commit_term = (log.membership_position(), committed.term);
        let is_committed = position_and_commit_term.0.index <= committed.index;
        if running.last_seen_membership == (position_and_commit_term, is_committed) {
            return;
        }
        running.last_seen_membership = (position_and_commit_term, is_committed);
        let memberships = &mut self.memberships[usize::from(self.plan.cluster_of(machine).0)];
        memberships.record(position_and_commit_term.0, log.membership(), committed);
    }

    /// Whether the data of this node is gone, or might be found damaged at the node's next start.
    pub(super) fn is_data_lost(&self, node: NodeId) -> bool {
        self.machine_of_node(node).is_none_or(|machine| {
            let host = &self.hosts[machine];
            host.is_disk_damaged || node.0 != node_id_for(machine, host.wipe_count)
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
        let would_be_lost =
            |node| self.machine_of_node(node) == Some(machine) || self.is_data_lost(node);
        let memberships = &self.memberships[usize::from(self.plan.cluster_of(machine).0)];
        !self.plan.recoverable || memberships.can_survive(would_be_lost, None)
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
            let delay = self.hosts[machine]
                .rng
                .uniform_duration(Duration::ZERO, DISK_REPLACEMENT_DELAY_MAX);
            self.schedule_for_process(machine, delay, ProcessEvent::ReplaceDisk);
        }
    }

    /// Crashes the process, wipes its disk, and starts it again after `downtime`.
    pub(in crate::world) fn replace_disk(&mut self, machine: Machine, downtime: Duration) {
        let cluster = self.plan.cluster_of(machine);
        self.crash(machine, 0, CrashLoss::Nothing);
        let memberships = &self.memberships[usize::from(cluster.0)];
        let host = &mut self.hosts[machine];
        let was_member = memberships.has_member(NodeId(node_id_for(machine, host.wipe_count)));
        host.disk.wipe();
        host.wipe_count += 1;
        host.is_disk_damaged = false;
        // Choose the flag for the restart. A founder (an initial member) uses `--peers`, which can
        // form a cluster. Other nodes use `--join`, which cannot. A removed founder must also use
        // `--join`, or it might form a second cluster with other removed founders. The same goes
        // for the only founder of a cluster, which would form a second cluster by itself.
        let starts_as_founder = self.plan.initial_members_of(cluster).any(|it| it == machine)
            && 1 < self.plan.initial_members_of(cluster).count()
            && (memberships.is_empty() || was_member);
        if !starts_as_founder && !matches!(host.start_flags, StartFlags::Join { .. }) {
            host.start_flags = StartFlags::Join { is_voter: true };
        }
        self.schedule_start(machine, downtime);
    }

    /// The current membership, according to the leader.
    pub(super) fn membership_of_leader(&self, cluster: Cluster) -> Option<&Membership> {
        let leader = self.leader_among(self.plan.machines_of(cluster))?;
        let running = self.hosts[leader].running()?;
        Some(running.replica.raft().log().membership())
    }
}
