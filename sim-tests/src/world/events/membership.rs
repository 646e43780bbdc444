//! What operators do to the members of a cluster, and which disks faults may damage.

use std::time::Duration;

use raft_core::cluster::ChangeRequest;
use raft_core::consensus::event::MembershipChange;
use raft_core::level::LevelReport;
use raft_core::membership::Membership;
use raft_core::types::{LogPosition, NodeId};

use super::faults::MAINTENANCE_DOWNTIME;
use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::plan::{Cluster, CrashLoss, Machine, MembershipAction};
use crate::world::host::StartFlags;
use crate::world::node_config::{identity, node_id_for};
use crate::world::queue::ProcessEvent;
use crate::world::{Phase, World};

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
                    let me = identity(machine, id, self.hosts[machine].has_alias);
                    let (address, expected) = (me.address, Some(me.name));
                    self.marks.hit(CoverageMark::AddedWithOldData);
                    self.request_change(
                        machine,
                        ChangeRequest::Add { address, expected, wants_to_vote: true },
                    );
                    return true;
                }
                self.replace_disk(machine, MAINTENANCE_DOWNTIME);
                self.hosts[machine].start_flags =
                    StartFlags::Join { is_voter: change == MembershipAction::Join };
            }
            MembershipAction::Promote if self.is_data_lost(id) => return false,
            MembershipAction::Promote => self.request_change(machine, ChangeRequest::Promote(id)),
            MembershipAction::Remove => {
                // A machine gets a new node id when its disk is wiped. If an old id of this machine
                // is still a voter, remove the old id instead of the current one.
                let lost_voter = memberships
                    .voters()
                    .into_iter()
                    .find(|node| *node != id && self.machine_of_node(*node) == Some(machine));
                let id = lost_voter.unwrap_or(id);
                if !self.may_remove(machine, id) {
                    return false;
                }
                self.request_change(machine, ChangeRequest::Remove(Some(id)));
            }
            MembershipAction::Readdress => {
                let host = &mut self.hosts[machine];
                if host.start_flags == StartFlags::UnusedSpare {
                    return false;
                }
                host.has_alias = !host.has_alias;
                self.crash(machine, 0, CrashLoss::Nothing);
                self.schedule_start(machine, MAINTENANCE_DOWNTIME);
            }
        }
        true
    }

    pub(super) fn may_remove(&self, machine: Machine, id: NodeId) -> bool {
        let memberships = &self.memberships[usize::from(self.plan.cluster_of(machine).0)];
        let is_wiped_voter = memberships.voters().contains(&id)
            && (self.machine_of_node(id))
                .is_some_and(|it| id.0 != node_id_for(it, self.hosts[it].wipe_count));
        // The operator must check that enough nodes with intact disks remain. The cluster cannot
        // check this itself, because it only knows which nodes respond.
        let keeps_quorum = memberships.can_survive(|node| self.is_data_lost(node), Some(id));
        // Never remove a learner that was added to replace a voter with a lost disk. Without its
        // replacement, that voter would stay in the membership forever.
        is_wiped_voter
            || !memberships.is_replacement(id) && (keeps_quorum || !self.plan.recoverable)
    }

    /// Sends the request to the leader of `machine`'s cluster, and also to a random node of that
    /// cluster, in order to reach nodes that wrongly believe that they are the leader.
    fn request_change(&mut self, machine: Machine, request: ChangeRequest) {
        let machines: Vec<Machine> = self.plan.machines_of(self.plan.cluster_of(machine)).collect();
        let leader = self.leader_among(machines.iter().copied());
        let random_machine = *self.rng.pick(&machines);
        for receiver in leader.into_iter().chain([random_machine]) {
            match request {
                // `Handle::change_membership` skips the leader's checks, and must be safe too.
                ChangeRequest::Remove(Some(id)) if self.rng.below(4) != 0 => self.propose_change(
                    receiver,
                    MembershipChange::Remove(id),
                    LevelReport::default(),
                ),
                _ => self.begin_change(receiver, request.clone(), None, false),
            }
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
            Phase::FinishingMoves(_) | Phase::SettlingValues(_) | Phase::Done => false,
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
        // The daemon replaces a damaged directory by itself, but an operator may swap the disk.
        host.replaces_damaged_disk =
            std::mem::take(&mut host.is_disk_damaged) && was_member && host.rng.coin();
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
        // Like the first node of a cluster that has grown from one.
        if was_member
            && 0 < self.cluster_progress[usize::from(cluster.0)].commit_index
            && host.rng.below(4) == 0
        {
            host.start_flags = StartFlags::Alone;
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
