//! The end of the fault phase. All faults are reverted, and then each cluster is checked twice:
//!
//! 1. A random quorum has to serve requests again, without the other nodes. This check is skipped
//!    if the voters are changing.
//! 2. The other nodes are started again, and damaged disks are replaced by empty ones. Every change
//!    of the membership has to end, every member has to catch up, and removed nodes must not
//!    disrupt the cluster.
//!
//! If there are several clusters, `sharding.rs` then checks that all moves of keys between them
//! finish.

use std::time::Duration;

use raft_core::membership::{LearnerGoal, Membership};
use raft_core::types::{NodeId, Time};

use crate::app::App;
use crate::checkers::liveness::{Bounds, ClusterStatus, Liveness, Progress};
use crate::observers::marks::Mark;
use crate::observers::trace::TraceEvent;
use crate::plan::{
    CLUSTERS_MAX, ClientOp, Cluster, CrashLoss, LinkQuality, Links, Machine, MachineSet, OpKind,
    Target,
};
use crate::rules::Rule;
use crate::world::network::LinkEffect;
use crate::world::queue::Event;
use crate::world::{Phase, World};

/// How long a connected quorum may take to elect a leader, as a multiple of the maximum election
/// timeout. Split votes may force several attempts.
const ELECTION_TIMEOUTS_MAX: u32 = 10;

/// How long the new leader must then stay in office, as a multiple of the maximum election timeout,
/// whatever the nodes outside the quorum do.
const STABLE_TIMEOUTS_MIN: u32 = 5;

/// The lowest bandwidth that a link can have after the faults, in bytes per second.
const BANDWIDTH_MIN: u64 = 50_000;

/// Extra time for the second check, because adding a node takes several steps: the new node finds a
/// member, the leader waits until the replaced node has been silent for a while, and the new node
/// completes two catch-up rounds.
const SECOND_CHECK_EXTRA_TIME: Duration = Duration::from_secs(120);

/// During these checks, all links get a fixed delay and bandwidth. The network treats that as a
/// link fault, which needs a number. No fault of a plan has this one.
const QUALITY_FAULT_NUMBER: usize = usize::MAX;

/// The first of the fault numbers that identify the links cut during the first check. Cluster `n`
/// uses `FIRST_CUT_FAULT_NUMBER + n`.
const FIRST_CUT_FAULT_NUMBER: usize = usize::MAX - 1 - CLUSTERS_MAX as usize;

/// The state of the first or second check of one cluster.
pub(in crate::world) struct Recovery {
    cluster: Cluster,
    /// The machines that keep running normally. The others are down, or receive no messages.
    machines: MachineSet,
    /// Whether this is the second check, in which all machines run.
    is_second_check: bool,
    liveness: Liveness,
    /// Whether a probe is in progress. A probe is a request that tests whether the cluster serves:
    /// first a write, then a read.
    is_probing: bool,
}

impl Recovery {
    /// The client that sends the probes: one for each cluster.
    fn client(&self) -> u8 {
        self.cluster.0
    }

    /// Whether the node on this machine has to become a member again.
    pub(super) fn must_rejoin(&self, machine: Machine) -> bool {
        self.is_second_check && self.machines.contains(machine)
    }
}

impl<A: App> World<A> {
    pub(in crate::world) fn end_faults(&mut self) {
        for number in 0..self.active_faults.len() {
            self.end_fault(number);
        }
        self.repair_network();
        for host in self.hosts.iter_mut() {
            host.disk.heal();
            if let Some(down) = host.running_mut().and_then(|it| it.restart_after.as_mut()) {
                *down = Duration::from_millis(10);
            }
        }
        self.clients.iter_mut().for_each(|client| client.queue.clear());
        let (mut quorums, mut recoveries) = (Vec::new(), Vec::new());
        for cluster in self.plan.clusters() {
            let memberships = &self.memberships[usize::from(cluster.0)];
            let is_changing = !memberships.is_empty() && memberships.are_changing();
            if is_changing && self.plan.recoverable {
                // Skip the first check: the current quorum may not be a quorum after the change.
                recoveries.push(self.begin_second_check(cluster));
            } else if let Some(quorum) = self.choose_quorum(cluster) {
                self.emit(TraceEvent::LivenessPhase { quorum });
                quorums.push((cluster, quorum));
            }
        }
        let chosen = quorums.iter().map(|(_, quorum)| *quorum);
        let chosen = chosen.chain(recoveries.iter().map(|it: &Recovery| it.machines));
        let machines: Vec<Machine> = chosen.flat_map(MachineSet::iter).collect();
        if machines.is_empty() {
            self.phase = Phase::Done;
            return;
        }
        for client in &mut self.clients {
            client.target = *self.rng.pick(&machines);
        }
        let begin = self.stalls_end_at();
        recoveries.extend(quorums.into_iter().map(|(cluster, quorum)| {
            let liveness = Liveness::begin(begin, self.bounds(cluster));
            Recovery {
                cluster,
                machines: quorum,
                is_second_check: false,
                liveness,
                is_probing: false,
            }
        }));
        self.phase = Phase::Recovery(recoveries);
        self.schedule(Duration::from_millis(1), Event::CheckLiveness);
    }

    /// The time by which all current pauses and disk calls have ended.
    fn stalls_end_at(&self) -> Time {
        let busy = self.hosts.iter().map(|host| host.paused_until.max(host.disk_busy_until));
        self.now.max(busy.max().unwrap_or_default())
    }

    /// The time limits for the recovery of the cluster.
    fn bounds(&self, cluster: Cluster) -> Bounds {
        let timeout_max = self.plan.settings.election_timeout_min * 2;
        // A process that has just failed is restarted after up to two seconds.
        let restart = Duration::from_secs(3);
        // Nodes without a cluster first have to find each other.
        let had_leader = 0 < self.progress[usize::from(cluster.0)].elections;
        let forming_time = if had_leader { Duration::ZERO } else { Duration::from_secs(10) };
        // Each vote waits for a disk, perhaps behind another write.
        let voting_time = self.plan.disk.sync_max * 2 * ELECTION_TIMEOUTS_MAX;
        let elect_within =
            timeout_max * ELECTION_TIMEOUTS_MAX + restart + forming_time + voting_time;
        // Old requests may still wait for their timeout, and a follower may need a whole snapshot.
        let settle_within = elect_within + Duration::from_secs(60) + self.snapshot_send_time();
        Bounds {
            elect_within,
            serve_within: settle_within,
            settle_within,
            stable_for: timeout_max * STABLE_TIMEOUTS_MIN,
        }
    }

    /// How long sending the largest snapshot may take if nothing is lost: a round trip and a sync
    /// for each chunk, plus the transmission time on the slowest link.
    fn snapshot_send_time(&self) -> Duration {
        let running = self.hosts.iter().filter_map(|host| host.running());
        let largest = running.map(|it| it.replica.raft().log().snapshot().body_bytes).max();
        let largest = largest.unwrap_or(0);
        let chunk_bytes = self.plan.machines().map(|it| self.plan.settings_of(it).chunk_bytes);
        let chunk_count = largest / chunk_bytes.min().unwrap_or(1).max(1) + 1;
        let delay = self.plan.settings.election_timeout_min / 8;
        (delay * 2 + self.plan.disk.sync_max) * u32::try_from(chunk_count).unwrap_or(u32::MAX)
            + Duration::from_secs(2 * largest / BANDWIDTH_MIN)
    }

    /// How long sending the whole log may take if a follower gets only one entry at a time. Zero if
    /// the size limits allow at least 4 KiB in flight.
    fn log_send_time(&self, cluster: Cluster) -> Duration {
        let settings = self.plan.machines().map(|it| self.plan.settings_of(it));
        let in_flight = settings.map(|it| it.append_bytes_max.min(it.inflight_bytes_max)).min();
        if 4096 <= in_flight.unwrap_or(0) {
            return Duration::ZERO;
        }
        let round_trip = self.plan.settings.election_timeout_min / 4 + self.plan.disk.sync_max;
        let entries = self.progress[usize::from(cluster.0)].committed;
        round_trip * u32::try_from(entries).unwrap_or(u32::MAX)
    }

    /// Makes the network reliable. In half of the runs its delays are short. In the others they are
    /// long and nearly equal, as between distant data centres. With equal delays no candidate has
    /// an advantage, so split votes are likely.
    fn repair_network(&mut self) {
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
            let all = self.network.select(Links::All, |_| None);
            self.network.begin(QUALITY_FAULT_NUMBER, all, LinkEffect::Quality(quality));
        }
    }

    /// Chooses a quorum that has to serve again, and stops or isolates the other machines. Returns
    /// `None` if so many disks are damaged that the cluster is not required to recover.
    fn choose_quorum(&mut self, cluster: Cluster) -> Option<MachineSet> {
        let memberships = &self.memberships[usize::from(cluster.0)];
        if memberships.is_empty() {
            // A cluster forms only if every founder (initial member) takes part. A founder with a
            // damaged disk might never start, so recovery is then not required.
            let founders: MachineSet = self.plan.initial_members_of(cluster).collect();
            let are_all_intact = founders.iter().all(|it| !self.hosts[it].damaged);
            founders.iter().for_each(|it| self.start_if_down(it));
            return are_all_intact.then_some(founders);
        }
        let mut chosen = memberships.voters();
        chosen.retain(|node| !self.is_lost(*node));
        if !memberships.have_quorum(|node| chosen.contains(&node)) {
            assert!(!self.plan.recoverable, "a recoverable plan leaves a quorum undamaged");
            return None;
        }
        // Remove nodes in random order, as long as the remaining nodes are still a quorum.
        let mut untried = chosen.clone();
        while !untried.is_empty() {
            let node = untried.swap_remove(self.rng.below(untried.len() as u64) as usize);
            if memberships.have_quorum(|other| other != node && chosen.contains(&other)) {
                chosen.retain(|other| *other != node);
            }
        }
        let quorum: MachineSet =
            chosen.into_iter().filter_map(|node| self.machine_of_node(node)).collect();
        quorum.iter().for_each(|it| self.start_if_down(it));
        self.stop_others(cluster, quorum);
        Some(quorum)
    }

    fn start_if_down(&mut self, machine: Machine) {
        if !self.hosts[machine].is_up() {
            self.schedule_start(machine, Duration::from_millis(10));
        }
    }

    /// Begins the second check by restarting all machines of the cluster that are down.
    fn begin_second_check(&mut self, cluster: Cluster) -> Recovery {
        self.network.end(FIRST_CUT_FAULT_NUMBER + usize::from(cluster.0));
        let machines: MachineSet = self.plan.machines_of(cluster).collect();
        for machine in machines.iter() {
            if self.hosts[machine].is_up() {
                continue;
            }
            // Replace a damaged disk only for a member, because a removed node does not have to
            // rejoin.
            if self.hosts[machine].damaged && self.has_member_data(machine) {
                self.replace_disk(machine, Duration::from_millis(10));
            } else {
                self.schedule_start(machine, Duration::from_millis(10));
            }
        }
        let bounds = self.bounds(cluster);
        let extra_time = SECOND_CHECK_EXTRA_TIME + self.log_send_time(cluster);
        let [serve_within, settle_within] =
            [bounds.serve_within, bounds.settle_within].map(|it| it + extra_time);
        let liveness =
            Liveness::begin(self.stalls_end_at(), Bounds { serve_within, settle_within, ..bounds });
        Recovery { cluster, machines, is_second_check: true, liveness, is_probing: false }
    }

    /// Stops all machines outside the quorum, except perhaps one, which can send messages but not
    /// receive any.
    fn stop_others(&mut self, cluster: Cluster, quorum: MachineSet) {
        let mut send_only_machine = None;
        for machine in self.plan.machines_of(cluster).filter(|it| !quorum.contains(*it)) {
            if send_only_machine.is_none() && self.rng.coin() {
                send_only_machine = Some(machine);
                self.start_if_down(machine);
            } else {
                self.crash(machine, 0, CrashLoss::Nothing);
                // An event is ignored if `incarnation` has changed since it was scheduled. So this
                // cancels any pending start of the process.
                self.hosts[machine].incarnation += 1;
            }
        }
        if let Some(machine) = send_only_machine {
            let into = Links::Into(Target::Machine(machine));
            let links = self.network.select(into, |_| Some(machine));
            self.network.begin(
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
        recoveries.retain_mut(|recovery| {
            let status = self.status(recovery);
            let has_served = recovery.liveness.has_served();
            match recovery.liveness.check(now, status) {
                Progress::Waiting => {}
                Progress::Live => {
                    self.marks.hit(if recovery.is_second_check {
                        Mark::Healed
                    } else {
                        Mark::LiveAgain
                    });
                    if !recovery.is_second_check && self.plan.recoverable {
                        recovered_clusters.push(recovery.cluster);
                    }
                    return false;
                }
                Progress::NotLive(why) => {
                    let machines: Vec<Machine> = recovery.machines.iter().collect();
                    let membership = self.membership_of_leader(recovery.cluster);
                    let membership = membership.map(Membership::to_string).unwrap_or_default();
                    failure.get_or_insert(format!("{why}, on {machines:?}; {membership}"));
                }
            }
            let client = &self.clients[usize::from(recovery.client())];
            let cluster = self.progress[usize::from(recovery.cluster.0)];
            let can_serve = self.plan.clusters == 1 || cluster.has_shard_map;
            if can_serve && !has_served && !recovery.is_probing && client.is_idle() {
                match self.key_to_probe(recovery.cluster) {
                    Some(key) => {
                        recovery.is_probing = true;
                        let kind = recovery.liveness.next_probe();
                        let machines = self.serving_machines(recovery);
                        due_probes.push((
                            recovery.cluster,
                            recovery.client(),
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
            return self.break_rule(Rule::Liveness, what);
        }
        recoveries
            .extend(recovered_clusters.into_iter().map(|cluster| self.begin_second_check(cluster)));
        if recoveries.is_empty() {
            if 1 < self.plan.clusters && self.plan.recoverable {
                self.await_remaining_moves();
            }
            return;
        }
        self.phase = Phase::Recovery(recoveries);
        for (cluster, client, quorum, request) in due_probes {
            self.probe(cluster, client, quorum, request);
        }
        let check_interval = self.plan.settings.heartbeat.max(Duration::from_millis(20));
        self.schedule(check_interval, Event::CheckLiveness);
    }

    /// The number of a key that the cluster serves, if there is one.
    fn key_to_probe(&self, cluster: Cluster) -> Option<u16> {
        match self.plan.clusters {
            1 => Some(0),
            _ => A::served_key(self.newest_state(cluster)?),
        }
    }

    /// Sends a request to check whether the cluster serves. A write goes to any node; a read goes
    /// to a node other than the leader, if possible.
    fn probe(
        &mut self,
        cluster: Cluster,
        client: u8,
        quorum: MachineSet,
        (kind, key): (OpKind, u16),
    ) {
        let mut machines: Vec<Machine> = quorum.iter().collect();
        let leader = self.resolve_target(Target::LeaderOf(cluster));
        if kind == OpKind::Get && 1 < machines.len() {
            machines.retain(|machine| Some(*machine) != leader);
        }
        let via = Some(*self.rng.pick(&machines));
        let timeout = self.plan.settings.election_timeout_min * 10 + self.plan.disk.sync_max * 6;
        self.enqueue_op(ClientOp { client, via, kind, key, size: 8, timeout });
    }

    /// Notes the end of an operation, which may be a probe.
    pub(super) fn record_probe_result(&mut self, client: u8, answered: bool) {
        if let Phase::Recovery(recoveries) = &mut self.phase
            && let Some(recovery) = recoveries.iter_mut().find(|it| it.client() == client)
            && std::mem::take(&mut recovery.is_probing)
            && answered
        {
            recovery.liveness.record_probe_success();
        }
    }

    fn status(&self, recovery: &Recovery) -> ClusterStatus {
        let machines = self.serving_machines(recovery);
        let is_membership_healed =
            !recovery.is_second_check || self.is_membership_healed(recovery.cluster);
        ClusterStatus {
            has_leader: self.have_common_leader(machines),
            is_idle: self.clients.iter().all(|client| client.is_idle()),
            has_converged: is_membership_healed && self.has_settled(machines),
            elections: self.progress[usize::from(recovery.cluster.0)].elections,
        }
    }

    /// The machines of `recovery`, except those whose nodes are no longer members.
    fn serving_machines(&self, recovery: &Recovery) -> MachineSet {
        let membership = self.membership_of_leader(recovery.cluster);
        let is_serving = |machine: &Machine| {
            membership.is_none_or(|membership| membership.contains(self.hosts[*machine].id))
        };
        recovery.machines.iter().filter(is_serving).collect()
    }

    /// Whether every change of the membership has ended, and every member runs.
    fn is_membership_healed(&self, cluster: Cluster) -> bool {
        let Some(membership) = self.memberships[usize::from(cluster.0)].only() else {
            return false;
        };
        let learners = membership.learners().values();
        let promotion_count = learners.filter(|goal| **goal != LearnerGoal::Reader).count();
        // A cluster with one voter waits until it can promote two learners, because a cluster of
        // two voters stops when either fails.
        let awaits_second_learner = membership.voters().len() == 1 && promotion_count == 1;
        let is_running = |node: NodeId| {
            let machine = self.machine_of_node(node);
            machine
                .is_some_and(|it| self.hosts[it].id == node && self.hosts[it].running().is_some())
        };
        !membership.is_joint()
            && (promotion_count == 0 || awaits_second_learner)
            && membership.members().all(|(node, _)| is_running(node))
    }

    /// Whether all machines of the quorum follow a leader that is one of them.
    pub(super) fn have_common_leader(&self, quorum: MachineSet) -> bool {
        let mut followed = quorum.iter().map(|machine| {
            let raft = self.hosts[machine].running()?.replica.raft();
            raft.leader().map(|leader| (raft.term(), leader))
        });
        let Some(Some((term, leader))) = followed.next() else { return false };
        let is_leader_in_quorum = quorum.iter().any(|machine| {
            let host = &self.hosts[machine];
            host.id == leader && host.running().is_some()
        });
        is_leader_in_quorum && followed.all(|it| it == Some((term, leader)))
    }

    /// Whether all machines of the quorum hold the same log and have applied all of it.
    fn has_settled(&self, quorum: MachineSet) -> bool {
        let mut applied = quorum.iter().map(|machine| {
            let running = self.hosts[machine].running()?;
            let log = running.replica.raft().log();
            // A member that still believes that it was removed has not settled.
            let is_done = log.applied() == log.last().index
                && !running.replica.is_restoring()
                && !running.replica.raft().status().removed;
            is_done.then(|| log.last())
        });
        let first = applied.next().flatten();
        first.is_some() && applied.all(|it| it == first)
    }
}
