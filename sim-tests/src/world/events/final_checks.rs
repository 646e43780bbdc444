//! The checks at the end of a simulator run, after the phase in which faults are injected. All
//! faults are reverted, and then each cluster is checked twice:
//!
//! 1. A random quorum has to serve requests again, without the other nodes. This check is skipped
//!    if the voters are changing or the floor is not reached, and given up once a disk is full.
//! 2. The other nodes are started again, damaged disks are replaced by empty ones, and older
//!    programs by the newest. Every change of the membership and the upgrade have to end, every
//!    member has to catch up, and removed nodes must not disrupt the cluster.
//!
//! If there are several clusters, `sharding.rs` then checks that all moves of keys between them
//! finish. `value_checks.rs` comes last.

use std::time::Duration;

use raft_core::cluster::Standing;
use raft_core::membership::{LearnerGoal, Member, Membership};
use raft_core::types::{NodeId, Time};

use crate::app::App;
use crate::checkers::liveness::{ClusterStatus, Liveness, LivenessVerdict, TimeLimits};
use crate::observers::marks::CoverageMark;
use crate::observers::trace::TraceEvent;
use crate::plan::{
    CLUSTERS_MAX, ClientOp, Cluster, CrashLoss, LinkQuality, Links, Machine, MachineSet, OpKind,
    Target,
};
use crate::rules::Rule;
use crate::world::host::Host;
use crate::world::network::LinkEffect;
use crate::world::node_config::identity;
use crate::world::queue::Event;
use crate::world::{Phase, World};

/// How long a connected quorum may take to elect a leader, as a multiple of the maximum election
/// timeout. Split votes may force several attempts.
const ELECTION_TIMEOUTS_MAX: u32 = 10;

/// How long the new leader must then stay in office, as a multiple of the maximum election timeout,
/// whatever the nodes outside the quorum do.
const STABLE_ELECTION_TIMEOUTS_MIN: u32 = 5;

/// The lowest bandwidth that a link can have after the faults, in bytes per second.
const BANDWIDTH_MIN: u64 = 50_000;

/// Extra time for the second check, in which a machine with a replaced disk joins as a new node.
/// Joining takes several steps: the new node finds a member, the leader waits until the machine's
/// old node has been silent for a while, and the new node completes two catch-up rounds.
const SECOND_CHECK_EXTRA_TIME: Duration = Duration::from_secs(120);

/// The number of the link fault with which `maybe_slow_down_network` slows down all links. The
/// network identifies each fault by a number. The faults of a plan have small numbers, so the
/// faults of the final checks use the largest ones.
pub(super) const LINK_QUALITY_FAULT_NUMBER: usize = usize::MAX;

/// The first check may cut links, which also counts as a link fault. In cluster `n`, that fault has
/// the number `FIRST_CUT_FAULT_NUMBER + n`.
const FIRST_CUT_FAULT_NUMBER: usize = usize::MAX - 1 - CLUSTERS_MAX as usize;

/// The state of the first or second check of one cluster.
pub(in crate::world) struct RecoveryCheck {
    cluster: Cluster,
    /// The machines that keep running normally. The others are down, or receive no messages.
    machines: MachineSet,
    /// Whether this is the second check, in which all machines run.
    is_second_check: bool,
    liveness: Liveness,
    /// The commit index when the second check began.
    committed: u64,
    /// Whether a probe is in progress. A probe is a request that tests whether the cluster serves:
    /// first a write, then a read.
    is_probing: bool,
}

impl RecoveryCheck {
    /// The client that sends the probes: one for each cluster.
    fn probe_client(&self) -> u8 {
        self.cluster.0
    }

    /// Whether the node on this machine has to become a member again.
    pub(super) fn must_rejoin(&self, machine: Machine) -> bool {
        self.is_second_check && self.machines.contains(machine)
    }
}

impl<A: App> World<A> {
    pub(in crate::world) fn end_fault_phase(&mut self) {
        for number in 0..self.active_faults.len() {
            self.end_fault(number);
        }
        self.maybe_slow_down_network();
        for host in self.hosts.iter_mut() {
            host.disk.clear_faults();
            if let Some(downtime) =
                host.running_mut().and_then(|it| it.downtime_after_stop.as_mut())
            {
                *downtime = Duration::from_millis(10);
            }
        }
        self.clients.iter_mut().for_each(|client| client.queue.clear());
        self.clear_leader_priorities();
        let (mut quorums, mut recoveries) = (Vec::new(), Vec::new());
        for cluster in self.plan.clusters() {
            let memberships = &self.memberships[usize::from(cluster.0)];
            let is_changing = !memberships.is_empty() && memberships.are_changing();
            if is_changing || !memberships.is_empty() && self.may_wait_for_floor(cluster) {
                // Skip the first check: the current quorum may not be a quorum after the change, and
                // the rise to the floor needs all members.
                if self.plan.recoverable {
                    recoveries.push(self.begin_second_check(cluster));
                }
            } else if let Some(quorum) = self.isolate_random_quorum(cluster) {
                self.emit(TraceEvent::LivenessPhase { quorum });
                quorums.push((cluster, quorum));
            }
        }
        let quorum_machines = quorums.iter().map(|(_, quorum)| *quorum);
        let machine_sets =
            quorum_machines.chain(recoveries.iter().map(|it: &RecoveryCheck| it.machines));
        let machines: Vec<Machine> = machine_sets.flat_map(MachineSet::iter).collect();
        if machines.is_empty() {
            self.phase = Phase::Done;
            return;
        }
        for client in &mut self.clients {
            client.target = *self.rng.pick(&machines);
        }
        let begins_at = self.stalls_end_at();
        recoveries.extend(quorums.into_iter().map(|(cluster, quorum)| {
            let liveness = Liveness::begin(begins_at, self.time_limits(cluster));
            RecoveryCheck {
                cluster,
                machines: quorum,
                is_second_check: false,
                committed: 0,
                liveness,
                is_probing: false,
            }
        }));
        self.phase = Phase::Recovery(recoveries);
        self.schedule(Duration::from_millis(1), Event::CheckLiveness);
    }

    pub(super) fn is_in_first_check(&self, machine: Machine) -> bool {
        let Phase::Recovery(checks) = &self.phase else { return false };
        checks.iter().any(|it| !it.is_second_check && it.machines.contains(machine))
    }

    /// The time by which all current pauses and disk calls have ended.
    fn stalls_end_at(&self) -> Time {
        let stall_ends = self.hosts.iter().map(|host| host.paused_until.max(host.disk_busy_until));
        self.now.max(stall_ends.max().unwrap_or_default())
    }

    /// The time limits for the recovery of the cluster.
    pub(super) fn time_limits(&self, cluster: Cluster) -> TimeLimits {
        let timeout_max = self.plan.settings.election_timeout_min * 2;
        // A process that has just failed is restarted within 2 s. Add 1 s as a margin.
        let restart_time = Duration::from_secs(3);
        // If there never was a leader, the nodes may still have to find each other and form the
        // cluster.
        let had_leader = 0 < self.cluster_progress[usize::from(cluster.0)].election_count;
        let forming_time = if had_leader { Duration::ZERO } else { Duration::from_secs(10) };
        // Each vote waits for a disk, perhaps behind another write.
        let voting_time = self.plan.disk.sync_max * 2 * ELECTION_TIMEOUTS_MAX;
        let elect_within =
            timeout_max * ELECTION_TIMEOUTS_MAX + restart_time + forming_time + voting_time;
        // Old requests may still wait for their timeout, and a follower may need a snapshot and the log.
        let settle_within = elect_within
            + Duration::from_secs(60)
            + self.snapshot_send_time()
            + self.log_send_time(cluster);
        TimeLimits {
            elect_within,
            serve_within: settle_within,
            settle_within,
            stable_for: timeout_max * STABLE_ELECTION_TIMEOUTS_MIN,
        }
    }

    /// How long sending the largest snapshot may take if nothing is lost: a round trip and a sync
    /// for each chunk, plus the transmission time on the slowest link.
    pub(super) fn snapshot_send_time(&self) -> Duration {
        let running = self.hosts.iter().filter_map(|host| host.running());
        let largest_bytes = running
            .map(|it| it.replica.raft().log().snapshot().body_bytes + it.value_stats().live_bytes)
            .max();
        let largest_bytes = largest_bytes.unwrap_or(0);
        let chunk_bytes = self.plan.machines().map(|it| self.plan.settings_of(it).chunk_bytes);
        let chunk_count = largest_bytes / chunk_bytes.min().unwrap_or(1).max(1) + 1;
        let delay = self.plan.settings.election_timeout_min / 8;
        (delay * 2 + self.plan.disk.sync_max) * u32::try_from(chunk_count).unwrap_or(u32::MAX)
            + Duration::from_secs(2 * largest_bytes / BANDWIDTH_MIN)
    }

    /// How long sending the whole log may take if a follower gets only one entry at a time. Zero if
    /// the size limits allow at least 4 KiB in flight.
    fn log_send_time(&self, cluster: Cluster) -> Duration {
        let settings = self.plan.machines().map(|it| self.plan.settings_of(it));
        let in_flight_bytes =
            settings.map(|it| it.append_bytes_max.min(it.inflight_bytes_max)).min();
        if 4096 <= in_flight_bytes.unwrap_or(0) {
            return Duration::ZERO;
        }
        let round_trip = self.plan.settings.election_timeout_min / 4 + self.plan.disk.sync_max;
        let entry_count = self.cluster_progress[usize::from(cluster.0)].commit_index;
        round_trip * u32::try_from(entry_count).unwrap_or(u32::MAX)
    }

    /// In half of the runs, makes all delays long and nearly equal, as between distant data
    /// centres. With equal delays no candidate has an advantage, so split votes are likely. The
    /// other runs keep the short delays of a network without faults.
    fn maybe_slow_down_network(&mut self) {
        if self.rng.coin() {
            let timeout = self.plan.settings.election_timeout_min;
            let delay = self.rng.uniform_duration(timeout / 80, timeout / 8);
            let mut quality = LinkQuality {
                delay_min: delay,
                delay_max: delay + delay / 200,
                ..LinkQuality::GOOD
            };
            if self.rng.coin() {
                quality.bytes_per_second = self.rng.log_uniform(BANDWIDTH_MIN, 100 * BANDWIDTH_MIN);
                quality.queue_bytes_max = 4 * quality.bytes_per_second;
            }
            let all_links = self.network.select_links(Links::All, |_| None);
            self.network.begin_fault(
                LINK_QUALITY_FAULT_NUMBER,
                all_links,
                LinkEffect::Quality(quality),
            );
        }
    }

    /// Chooses a quorum that has to serve again, and stops or isolates the other machines. Returns
    /// `None` if so many disks are damaged that the cluster is not required to recover.
    fn isolate_random_quorum(&mut self, cluster: Cluster) -> Option<MachineSet> {
        let memberships = &self.memberships[usize::from(cluster.0)];
        if memberships.is_empty() {
            // A cluster forms only if every founder (initial member) takes part. A founder with a
            // damaged disk might never start, so recovery is then not required.
            let founders: MachineSet = self.plan.initial_members_of(cluster).collect();
            let are_all_intact = founders.iter().all(|it| !self.hosts[it].is_disk_damaged);
            founders.iter().for_each(|it| self.start_if_down(it));
            return are_all_intact.then_some(founders);
        }
        let mut quorum_nodes = memberships.voters();
        quorum_nodes.retain(|node| !self.is_data_lost(*node));
        if !memberships.have_quorum(|node| quorum_nodes.contains(&node)) {
            assert!(!self.plan.recoverable, "a recoverable plan leaves a quorum undamaged");
            return None;
        }
        // Remove nodes in random order, as long as the remaining nodes are still a quorum.
        let mut untried_nodes = quorum_nodes.clone();
        while !untried_nodes.is_empty() {
            let node =
                untried_nodes.swap_remove(self.rng.below(untried_nodes.len() as u64) as usize);
            if memberships.have_quorum(|other| other != node && quorum_nodes.contains(&other)) {
                quorum_nodes.retain(|other| *other != node);
            }
        }
        let quorum: MachineSet =
            quorum_nodes.into_iter().filter_map(|node| self.machine_of_node(node)).collect();
        quorum.iter().for_each(|it| self.start_if_down(it));
        self.stop_or_isolate_others(cluster, quorum);
        Some(quorum)
    }

    fn start_if_down(&mut self, machine: Machine) {
        if !self.hosts[machine].is_up() {
            self.schedule_start(machine, Duration::from_millis(10));
        }
    }

    /// Begins the second check by restarting all machines of the cluster that are down.
    fn begin_second_check(&mut self, cluster: Cluster) -> RecoveryCheck {
        self.network.end_fault(FIRST_CUT_FAULT_NUMBER + usize::from(cluster.0));
        let machines: MachineSet = self.plan.machines_of(cluster).collect();
        for machine in machines.iter() {
            self.install_newest_program(machine);
            if self.hosts[machine].is_up() {
                continue;
            }
            // Replace a damaged disk only for a member, because a removed node does not have to
            // rejoin.
            if self.hosts[machine].is_disk_damaged && self.has_member_data(machine) {
                self.replace_disk(machine, Duration::from_millis(10));
            } else {
                self.schedule_start(machine, Duration::from_millis(10));
            }
        }
        let limits = self.time_limits(cluster);
        let [serve_within, settle_within] =
            [limits.serve_within, limits.settle_within].map(|it| it + SECOND_CHECK_EXTRA_TIME);
        let liveness = Liveness::begin(
            self.stalls_end_at(),
            TimeLimits { serve_within, settle_within, ..limits },
        );
        let committed = self.cluster_progress[usize::from(cluster.0)].commit_index;
        RecoveryCheck {
            cluster,
            machines,
            committed,
            is_second_check: true,
            liveness,
            is_probing: false,
        }
    }

    /// Keeps the machines outside the quorum from helping it, by stopping them. At random, one of
    /// them runs instead, with its inbound links cut: it can send messages, but receives none.
    fn stop_or_isolate_others(&mut self, cluster: Cluster, quorum: MachineSet) {
        let mut send_only_machine = None;
        for machine in self.plan.machines_of(cluster).filter(|it| !quorum.contains(*it)) {
            if send_only_machine.is_none() && self.rng.coin() {
                send_only_machine = Some(machine);
                self.start_if_down(machine);
            } else {
                self.crash(machine, 0, CrashLoss::Nothing);
                // Cancel any pending start of the process: the simulator ignores an event if the
                // host's `incarnation` has changed since the event was scheduled.
                self.hosts[machine].incarnation += 1;
            }
        }
        if let Some(machine) = send_only_machine {
            let inbound_links = Links::Into(Target::Machine(machine));
            let links = self.network.select_links(inbound_links, |_| Some(machine));
            self.network.begin_fault(
                FIRST_CUT_FAULT_NUMBER + usize::from(cluster.0),
                links,
                LinkEffect::Cut,
            );
        }
    }

    pub(in crate::world) fn check_liveness(&mut self) {
        let Phase::Recovery(mut recoveries) = std::mem::replace(&mut self.phase, Phase::Done)
        else {
            return;
        };
        let now = self.now;
        let (mut due_probes, mut recovered_clusters) = (Vec::new(), Vec::new());
        let mut failure = None;
        let check_interval = self.plan.settings.heartbeat.max(Duration::from_millis(20));
        recoveries.retain_mut(|recovery| {
            let hosts = || recovery.machines.iter().map(|it| &self.hosts[it]);
            // Only some quorums may have room for the data.
            if !recovery.is_second_check && self.plan.recoverable && hosts().any(Host::lacks_room) {
                recovered_clusters.push(recovery.cluster);
                return false;
            }
            if hosts().any(|it| it.must_repair && it.running().is_none()) {
                recovery.liveness.postpone_election(check_interval);
            }
            let status = self.cluster_status(recovery);
            let has_served = recovery.liveness.have_probes_succeeded();
            match recovery.liveness.check(now, status) {
                LivenessVerdict::Waiting => {}
                LivenessVerdict::Live => {
                    self.marks.hit(if recovery.is_second_check {
                        CoverageMark::MembershipSettledAfterFaults
                    } else {
                        CoverageMark::ServedAfterFaults
                    });
                    if !recovery.is_second_check && self.plan.recoverable {
                        recovered_clusters.push(recovery.cluster);
                    }
                    return false;
                }
                LivenessVerdict::NotLive(why) => {
                    let machines: Vec<Machine> = recovery.machines.iter().collect();
                    let membership = self.membership_of_leader(recovery.cluster);
                    let membership = membership.map(Membership::to_string).unwrap_or_default();
                    let disks = self.describe_full_disks();
                    failure.get_or_insert(format!("{why}, on {machines:?}; {membership}{disks}"));
                }
            }
            let client = &self.clients[usize::from(recovery.probe_client())];
            let progress = self.cluster_progress[usize::from(recovery.cluster.0)];
            let can_serve = self.plan.clusters == 1 || progress.has_shard_map;
            if can_serve && !has_served && !recovery.is_probing && client.is_idle() {
                match self.key_to_probe(recovery.cluster) {
                    Some(key) => {
                        recovery.is_probing = true;
                        let kind = recovery.liveness.next_probe();
                        let machines = self.member_machines(recovery);
                        due_probes.push((
                            recovery.cluster,
                            recovery.probe_client(),
                            machines,
                            (kind, key),
                        ));
                    }
                    // The cluster owns no key that could be probed, so count the probe as
                    // successful.
                    None if status.has_leader && status.has_converged => {
                        recovery.liveness.record_probe_success();
                    }
                    None => {}
                }
            }
            true
        });
        if let Some(what) = failure {
            return self.record_violation(Rule::Liveness, what);
        }
        recoveries
            .extend(recovered_clusters.into_iter().map(|cluster| self.begin_second_check(cluster)));
        if recoveries.is_empty() && self.maybe_rot_everywhere() {
            recoveries.push(self.begin_second_check(Cluster(0)));
        }
        if recoveries.is_empty() {
            if 1 < self.plan.clusters && self.plan.recoverable {
                self.begin_finishing_moves();
            } else if self.plan.recoverable {
                self.begin_settling_values();
            }
            return;
        }
        self.phase = Phase::Recovery(recoveries);
        for (cluster, client, machines, request) in due_probes {
            self.send_probe(cluster, client, machines, request);
        }
        self.schedule(check_interval, Event::CheckLiveness);
    }

    /// The number of a key that the cluster serves, if there is one.
    fn key_to_probe(&self, cluster: Cluster) -> Option<u16> {
        match self.plan.clusters {
            1 => Some(0),
            _ => A::any_served_key(self.newest_state(cluster)?),
        }
    }

    /// Sends a request to check whether the cluster serves. A write goes to any node; a read goes
    /// to a node other than the leader, if possible.
    fn send_probe(
        &mut self,
        cluster: Cluster,
        client: u8,
        member_machines: MachineSet,
        (kind, key): (OpKind, u16),
    ) {
        let mut machines: Vec<Machine> = member_machines.iter().collect();
        let leader = self.resolve_target(Target::LeaderOf(cluster));
        if kind == OpKind::Get && 1 < machines.len() {
            machines.retain(|machine| Some(*machine) != leader);
        }
        let via = Some(*self.rng.pick(&machines));
        let timeout = self.plan.settings.election_timeout_min * 10 + self.plan.disk.sync_max * 6;
        self.enqueue_op(ClientOp { client, via, kind, key, size: 8, timeout });
    }

    /// Called whenever an operation of `client` ends. Records the result if it was a probe.
    pub(super) fn record_probe_result(&mut self, client: u8, was_answered: bool) {
        if let Phase::Recovery(recoveries) = &mut self.phase
            && let Some(recovery) = recoveries.iter_mut().find(|it| it.probe_client() == client)
            && std::mem::take(&mut recovery.is_probing)
            && was_answered
        {
            recovery.liveness.record_probe_success();
        }
    }

    fn cluster_status(&self, recovery: &RecoveryCheck) -> ClusterStatus {
        let machines = self.member_machines(recovery);
        let is_settled = !recovery.is_second_check
            || self.is_membership_settled(recovery.cluster) && self.is_upgrade_finished(machines);
        // A damaged node follows no leader until it is repaired or replaced.
        let can_follow =
            |it: &Machine| self.hosts[*it].running().is_some() || !self.hosts[*it].is_disk_damaged;
        ClusterStatus {
            has_leader: self.have_common_leader(machines.iter().filter(can_follow).collect()),
            is_idle: self.clients.iter().all(|client| client.is_idle()),
            has_converged: is_settled
                && self.have_applied_same_log(machines)
                && (!recovery.is_second_check
                    || self.are_files_in_order(machines, recovery.committed)),
            election_count: self.cluster_progress[usize::from(recovery.cluster.0)].election_count,
        }
    }

    /// The machines of `recovery`, except those whose nodes are no longer members.
    fn member_machines(&self, recovery: &RecoveryCheck) -> MachineSet {
        let membership = self.membership_of_leader(recovery.cluster);
        let is_member = |machine: &Machine| {
            membership.is_none_or(|membership| membership.contains(self.hosts[*machine].id))
        };
        recovery.machines.iter().filter(is_member).collect()
    }

    /// Whether every change of the membership has ended, and every member runs at its listed
    /// address and knows its role.
    pub(super) fn is_membership_settled(&self, cluster: Cluster) -> bool {
        let Some(membership) = self.memberships[usize::from(cluster.0)].only_possible_membership()
        else {
            return false;
        };
        let learners = membership.learners().values();
        let promotion_count = learners.filter(|goal| **goal != LearnerGoal::Reader).count();
        // A cluster with one voter waits until it can promote two learners. Promoting only one
        // would give it two voters, and such a cluster stops when either voter fails.
        let awaits_second_learner = membership.voters().len() == 1 && promotion_count == 1;
        let is_settled = |(node, member): (NodeId, &Member)| {
            let Some(machine) = self.machine_of_node(node) else { return false };
            let host = &self.hosts[machine];
            let Some((running, driver)) = host.running().zip(host.driver.as_ref()) else {
                return false;
            };
            let expected = match membership.learners().get(&node) {
                None => Standing::Voter,
                Some(LearnerGoal::Reader) => Standing::ReadReplica,
                Some(_) => Standing::WaitingForThirdNode,
            };
            let status = running.replica.raft().status();
            host.id == node
                && member.address == identity(machine, node, host.has_alias).address
                && driver.standing(self.local_time(machine), Some(&status)) == expected
        };
        !membership.is_joint()
            && (promotion_count == 0 || awaits_second_learner)
            && membership.members().all(is_settled)
    }

    /// Whether all these machines know the same leader, and that leader is one of them.
    pub(super) fn have_common_leader(&self, machines: MachineSet) -> bool {
        let mut followed_leaders = machines.iter().map(|machine| {
            let raft = self.hosts[machine].running()?.replica.raft();
            raft.leader().map(|leader| (raft.term(), leader))
        });
        let Some(Some((term, leader))) = followed_leaders.next() else { return false };
        let is_leader_among_them = machines.iter().any(|machine| {
            let host = &self.hosts[machine];
            host.id == leader && host.running().is_some()
        });
        is_leader_among_them && followed_leaders.all(|it| it == Some((term, leader)))
    }

    /// Whether all these machines hold the same log and have applied all of it.
    pub(super) fn have_applied_same_log(&self, machines: MachineSet) -> bool {
        let mut applied_positions = machines.iter().map(|machine| {
            let running = self.hosts[machine].running()?;
            let log = running.replica.raft().log();
            // A member that still believes that it was removed has not settled.
            let is_done = log.applied() == log.last().index
                && !running.replica.is_restoring()
                && !running.replica.raft().status().is_removed;
            is_done.then(|| log.last())
        });
        let first = applied_positions.next().flatten();
        first.is_some() && applied_positions.all(|it| it == first)
    }
}
