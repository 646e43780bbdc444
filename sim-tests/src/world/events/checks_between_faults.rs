//! Checks that a cluster recovers between faults. After a long enough calm period (a period without
//! faults), all nodes must have followed the same leader at some point, and each lagging node must
//! have made progress. Clients keep writing, so a node need not catch up completely.
//! `final_checks.rs` checks for a complete catch-up after the fault phase.

use std::time::Duration;

use raft_core::types::{Index, Time};

use crate::app::App;
use crate::observers::marks::Mark;
use crate::plan::{Cluster, Fault, Machine, MachineSet};
use crate::rules::Rule;
use crate::world::queue::Event;
use crate::world::{Phase, World};

/// How long a cluster may take to recover, as a multiple of the maximum election timeout.
const RECOVERY_TIMEOUTS_MAX: u32 = 10;

/// An ongoing period in which nothing has been wrong with a cluster.
pub(in crate::world) struct CalmPeriod {
    since: Time,
    /// How many faults had been injected when the period began.
    faults: u64,
    /// Whether all members followed one leader at some check during the period.
    had_leader: bool,
    /// The commit index of the cluster when the period began.
    committed: Index,
    /// The applied index of each node when the period began.
    applied: Vec<(Machine, Index)>,
    /// The machines of the members.
    members: MachineSet,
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
            election_timeout_max * RECOVERY_TIMEOUTS_MAX + self.plan.disk.sync_max * 20;
        for cluster in self.plan.clusters() {
            let number = usize::from(cluster.0);
            let before = self.calm[number].take();
            let Some(members) = self.settled_members(cluster) else { continue };
            let before =
                before.filter(|it| it.faults == self.counts.faults && it.members == members);
            if !self.is_calm(members, before.as_ref().map_or(self.now, |calm| calm.since)) {
                continue;
            }
            let mut calm = before.unwrap_or_else(|| self.new_calm_period(cluster, members));
            calm.had_leader |= self.have_common_leader(members);
            if calm.since + time_limit <= self.now {
                self.marks.hit(Mark::CheckedBetweenFaults);
                if let Some(what) = self.remaining_problem(&calm) {
                    let what = format!("{what} {time_limit:?} after the last fault ended");
                    return self.break_rule(Rule::Liveness, what);
                }
                calm = self.new_calm_period(cluster, members);
            }
            self.calm[number] = Some(calm);
        }
        self.schedule(election_timeout_max, Event::CheckBetweenFaults);
    }

    /// The machines of the members, or of the initial members if the cluster has not formed yet.
    /// `None` if the membership is changing or a member has lost its disk.
    fn settled_members(&self, cluster: Cluster) -> Option<MachineSet> {
        let memberships = &self.memberships[usize::from(cluster.0)];
        if memberships.is_empty() {
            return Some(self.plan.initial_members_of(cluster).collect());
        }
        let membership = memberships.only()?;
        let is_settled = !memberships.are_changing()
            && membership.members().all(|(node, _)| !self.is_lost(node));
        let members = membership.members().filter_map(|(node, _)| self.machine_of_node(node));
        is_settled.then(|| members.collect())
    }

    /// Whether no fault is active, and all `members` are undamaged, not paused, and have been
    /// running without a restart from time `since` on.
    fn is_calm(&self, members: MachineSet, since: Time) -> bool {
        let mut faults = self.plan.faults.iter().zip(&self.active_faults);
        let is_waiting =
            |fault: &Fault| matches!(fault, Fault::Triggered { .. } | Fault::DuringMove { .. });
        let has_fault = faults.any(|(fault, on)| on.is_some() && !is_waiting(&fault.what));
        // A disk call that began during a slow-disk fault stays slow after the fault has ended. A
        // normal call ends by the time computed here, so a disk that is busy for longer still has a
        // slow call.
        let normal_calls_end_at =
            self.now + self.plan.disk.sync_max * 2 + Duration::from_millis(10);
        !has_fault
            && members.iter().all(|machine| {
                let host = &self.hosts[machine];
                let is_healthy = !host.damaged
                    && host.paused_until <= self.now
                    && host.disk_busy_until <= normal_calls_end_at;
                is_healthy && host.running().is_some_and(|running| running.started <= since)
            })
    }

    fn new_calm_period(&self, cluster: Cluster, members: MachineSet) -> CalmPeriod {
        let applied = members.iter().map(|it| (it, self.applied_index(it)));
        CalmPeriod {
            since: self.now,
            faults: self.counts.faults,
            had_leader: false,
            committed: Index(self.progress[usize::from(cluster.0)].committed),
            applied: applied.collect(),
            members,
        }
    }

    pub(super) fn applied_index(&self, machine: Machine) -> Index {
        self.hosts[machine].running().map_or(Index::ZERO, |running| running.replica.applied())
    }

    /// Describes the problem that remains at the end of a calm period; `None` if the cluster has
    /// healed.
    fn remaining_problem(&self, calm: &CalmPeriod) -> Option<String> {
        if !calm.had_leader {
            return Some("the nodes still have no common leader".to_owned());
        }
        let machines = || calm.applied.iter().map(|(machine, _)| *machine);
        // A node that is receiving a snapshot is not stuck: the transfer may outlast the period.
        let gets_snapshot = |machine: Machine| {
            let id = self.hosts[machine].id;
            machines().filter_map(|it| self.hosts[it].running()).any(|running| {
                let peers = running.replica.raft().status().peers;
                peers.iter().any(|peer| peer.id == id && peer.state == "snapshot")
            })
        };
        let is_stuck = |(machine, before): &&(Machine, Index)| {
            let now = self.applied_index(*machine);
            now < calm.committed && now == *before && !gets_snapshot(*machine)
        };
        let (stuck, at) = calm.applied.iter().find(is_stuck)?;
        Some(format!("{stuck} is still stuck at applied index {at}"))
    }
}
