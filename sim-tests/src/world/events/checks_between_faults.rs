//! Checks that a cluster recovers between faults. After a long enough calm period (a period without
//! faults), all nodes must have followed the same leader at some point, and each lagging node must
//! have made progress. Clients keep writing, so a node need not catch up completely.
//! While some members are down or the voters change, a quorum must at least elect a leader.
//!
//! These checks run during the *fault phase*, the part of a run in which faults are injected. After
//! that phase, `final_checks.rs` checks that the nodes catch up completely.

use std::time::Duration;

use raft_core::types::{Index, Time};

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::plan::{Cluster, Machine, MachineSet};
use crate::rules::Rule;
use crate::world::queue::Event;
use crate::world::{Phase, World};

/// How long a cluster may take to recover, as a multiple of the maximum election timeout.
const RECOVERY_ELECTION_TIMEOUTS: u32 = 10;

/// An ongoing period in which nothing has been wrong with a cluster.
pub(in crate::world) struct CalmPeriod {
    since: Time,
    /// How many faults had been injected when the period began.
    fault_count_at_start: u64,
    /// Whether at least one check during the period found that all members follow the same leader.
    had_leader: bool,
    /// The commit index of the cluster when the period began.
    committed_at_start: Index,
    /// The applied index of each node when the period began.
    applied_at_start: Vec<(Machine, Index)>,
    /// The machines of the members.
    members: MachineSet,
}

/// An ongoing period in which a quorum has run undisturbed, and no check has found a leader.
pub(in crate::world) struct LeaderlessPeriod {
    since: Time,
    fault_count_at_start: u64,
    /// The machines that run.
    machines: MachineSet,
}

impl<A: App> World<A> {
    /// Runs periodically during the fault phase. Tracks the calm period of each cluster, and checks
    /// the cluster once that period is long enough.
    pub(in crate::world) fn check_between_faults(&mut self) {
        if !matches!(self.phase, Phase::Faults) {
            return;
        }
        let election_timeout_max = self.plan.settings.election_timeout_min * 2;
        let time_limit =
            election_timeout_max * RECOVERY_ELECTION_TIMEOUTS + self.plan.disk.sync_max * 20;
        for cluster in self.plan.clusters() {
            let cluster_index = usize::from(cluster.0);
            if self.has_mixed_floors(cluster) {
                self.leaderless_periods[cluster_index] = None;
                self.calm_periods[cluster_index] = None;
                continue;
            }
            self.check_election(cluster, time_limit);
            let previous_period = self.calm_periods[cluster_index].take();
            let Some(members) = self.settled_members(cluster) else { continue };
            let ongoing_period = previous_period.filter(|it| {
                it.fault_count_at_start == self.counts.faults && it.members == members
            });
            if !self.is_calm(members, ongoing_period.as_ref().map_or(self.now, |calm| calm.since)) {
                continue;
            }
            let mut period =
                ongoing_period.unwrap_or_else(|| self.new_calm_period(cluster, members));
            period.had_leader |= self.have_common_leader(members);
            if period.since + time_limit <= self.now {
                self.marks.hit(CoverageMark::LivenessCheckedBetweenFaults);
                if let Some(problem) = self.remaining_problem(&period) {
                    let message = format!("{problem} {time_limit:?} after the last fault ended");
                    return self.record_violation(Rule::Liveness, message);
                }
                period = self.new_calm_period(cluster, members);
            }
            self.calm_periods[cluster_index] = Some(period);
        }
        self.schedule(election_timeout_max, Event::CheckBetweenFaults);
    }

    /// Nodes that are a quorum in every possible membership elect a leader without the others.
    fn check_election(&mut self, cluster: Cluster, time_limit: Duration) {
        let cluster_index = usize::from(cluster.0);
        let previous_period = self.leaderless_periods[cluster_index].take();
        let all = self.plan.machines_of(cluster);
        let machines: MachineSet = all.filter(|it| self.hosts[*it].running().is_some()).collect();
        let memberships = &self.memberships[cluster_index];
        if !self.plan.recoverable
            || self.leader_among(machines.iter()).is_some()
            || memberships.is_empty()
            || !memberships.have_quorum(|node| machines.iter().any(|it| self.hosts[it].id == node))
        {
            return;
        }
        let fault_count_at_start = self.counts.faults;
        let period = previous_period
            .filter(|it| it.fault_count_at_start == fault_count_at_start && it.machines == machines)
            .unwrap_or(LeaderlessPeriod { since: self.now, fault_count_at_start, machines });
        if !self.is_calm(machines, period.since) {
            return;
        }
        if period.since + time_limit <= self.now {
            let message = format!("a quorum of {cluster} has elected no leader in {time_limit:?}");
            self.record_violation(Rule::Liveness, message);
        }
        self.leaderless_periods[cluster_index] = Some(period);
    }

    /// The machines of the members, or of the initial members if the cluster has not formed yet.
    /// `None` if the membership is changing or a member has lost its disk.
    fn settled_members(&self, cluster: Cluster) -> Option<MachineSet> {
        let memberships = &self.memberships[usize::from(cluster.0)];
        if memberships.is_empty() {
            return Some(self.plan.initial_members_of(cluster).collect());
        }
        let membership = memberships.only_possible_membership()?;
        let is_settled = !memberships.are_changing()
            && membership.members().all(|(node, _)| !self.is_data_lost(node));
        let members = membership.members().filter_map(|(node, _)| self.machine_of_node(node));
        is_settled.then(|| members.collect())
    }

    /// Whether no fault is active, and all `members` are undamaged, not paused, and have been
    /// running without a restart from time `since` on.
    fn is_calm(&self, members: MachineSet, since: Time) -> bool {
        let mut faults = self.plan.faults.iter().zip(&self.active_faults);
        let has_fault =
            faults.any(|(fault, active_on)| active_on.is_some() && !fault.what.waits_for_trigger());
        // A slow-disk fault can have an effect after its end, because a disk call that began during
        // the fault stays slow. Calls of normal speed finish by `normal_calls_end_at`. If a disk is
        // busy for longer, it is still working on a slow call, and the cluster is not calm yet.
        let normal_calls_end_at =
            self.now + self.plan.disk.sync_max * 2 + Duration::from_millis(10);
        !has_fault
            && !self.network.has_faults()
            && members.iter().all(|machine| {
                let host = &self.hosts[machine];
                let usage = host.running().and_then(|it| it.replica.disk_usage());
                let is_healthy = !host.is_disk_damaged
                    && host.filler.is_none()
                    && usage.is_none_or(|it| !it.report().is_full())
                    && host.paused_until <= self.now
                    && host.disk_busy_until <= normal_calls_end_at;
                is_healthy && host.running().is_some_and(|running| running.started_at <= since)
            })
    }

    fn new_calm_period(&self, cluster: Cluster, members: MachineSet) -> CalmPeriod {
        let applied = members.iter().map(|it| (it, self.applied_index(it)));
        CalmPeriod {
            since: self.now,
            fault_count_at_start: self.counts.faults,
            had_leader: false,
            committed_at_start: Index(self.cluster_progress[usize::from(cluster.0)].commit_index),
            applied_at_start: applied.collect(),
            members,
        }
    }

    pub(super) fn applied_index(&self, machine: Machine) -> Index {
        self.hosts[machine].running().map_or(Index::ZERO, |running| running.replica.applied())
    }

    /// Describes the problem that remains at the end of a calm period; `None` if the cluster has
    /// recovered.
    fn remaining_problem(&self, period: &CalmPeriod) -> Option<String> {
        if !period.had_leader {
            return Some("the nodes still have no common leader".to_owned());
        }
        let machines = || period.applied_at_start.iter().map(|(machine, _)| *machine);
        // A node that is receiving a snapshot is not stuck: the transfer may outlast the period.
        let is_receiving_snapshot = |machine: Machine| {
            let id = self.hosts[machine].id;
            machines().filter_map(|it| self.hosts[it].running()).any(|running| {
                let peers = running.replica.raft().status().peers;
                peers.iter().any(|peer| peer.id == id && peer.replication_state == "snapshot")
            })
        };
        let is_stuck = |(machine, applied_before): &&(Machine, Index)| {
            let applied_now = self.applied_index(*machine);
            applied_now < period.committed_at_start
                && applied_now == *applied_before
                && !is_receiving_snapshot(*machine)
        };
        let (stuck_machine, applied_index) = period.applied_at_start.iter().find(is_stuck)?;
        Some(format!("{stuck_machine} is still stuck at applied index {applied_index}"))
    }
}
