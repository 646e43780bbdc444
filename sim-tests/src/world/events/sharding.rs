//! Sharding: the keys are divided among several clusters. An operator gives each cluster the shard
//! map, and requests are sent to the cluster that owns their key. After the simulation stops
//! injecting faults, all moves of keys between clusters have to finish.

use std::time::Duration;

use crate::app::{AnswerKind, App};
use crate::observers::marks::CoverageMark;
use crate::plan::{Cluster, Machine, MapChange};
use crate::rules::Rule;
use crate::world::call::Caller;
use crate::world::queue::Event;
use crate::world::{Phase, World};

/// How long the operator waits for an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between attempts to send the first shard maps, and between checks of the moves.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// After the faults, the remaining moves must finish within the time for this many steps, such as
/// copying one batch of keys. With the smallest batch sizes, the moves need hundreds of steps. The
/// time allowed for a step is one election timeout plus one disk sync, which is about what a step
/// takes on the slowest links.
const REMAINING_MOVE_STEPS_MAX: u32 = 1000;

impl<A: App> World<A> {
    /// Whether every cluster has received its first shard map. Client operations are skipped until
    /// then, because a cluster without a shard map would also serve the keys of other clusters.
    pub(in crate::world) fn all_clusters_have_shard_map(&self) -> bool {
        self.plan.clusters == 1 || self.cluster_progress.iter().all(|cluster| cluster.has_shard_map)
    }

    /// Sends the shard map to a node of each cluster that has no map yet.
    pub(in crate::world) fn send_first_shard_maps(&mut self) {
        for cluster in self.plan.clusters() {
            if self.cluster_progress[usize::from(cluster.0)].has_shard_map {
                continue;
            }
            let Some(request) = A::first_shard_map_request(&self.plan, cluster) else {
                self.cluster_progress[usize::from(cluster.0)].has_shard_map = true;
                continue;
            };
            let machines = self.plan.machines_of(cluster);
            let running_machines: Vec<Machine> =
                machines.filter(|it| self.hosts[*it].running().is_some()).collect();
            if !running_machines.is_empty() {
                let machine = *self.rng.pick(&running_machines);
                let deadline = self.local_time(machine) + ANSWER_TIMEOUT;
                self.begin_call(machine, request, deadline, 0, Caller::Operator(cluster));
            }
        }
        if !self.all_clusters_have_shard_map() {
            self.schedule(RETRY_INTERVAL, Event::SendFirstShardMaps);
        }
    }

    /// Handles a cluster's answer to the request that gave it the first shard map.
    pub(super) fn on_first_shard_map_answer(&mut self, cluster: Cluster, answer: &A::Answer) {
        if A::classify(answer) == AnswerKind::Answered {
            self.cluster_progress[usize::from(cluster.0)].has_shard_map = true;
        }
    }

    /// The application state of the cluster's running node that has applied the most entries.
    pub(super) fn newest_state(&self, cluster: Cluster) -> Option<&A::State> {
        let nodes = self.plan.machines_of(cluster).filter_map(|it| self.hosts[it].running());
        let readable_nodes = nodes.filter(|node| !node.replica.is_restoring());
        let newest = readable_nodes.max_by_key(|node| node.replica.applied())?;
        Some(newest.replica.state().inner())
    }

    /// Begins the last check, after all clusters have recovered: the remaining moves have to end.
    pub(super) fn begin_finishing_moves(&mut self) {
        let step_time = self.plan.settings.election_timeout_min + self.plan.disk.sync_max;
        self.phase = Phase::FinishingMoves(self.now + step_time * REMAINING_MOVE_STEPS_MAX);
        self.check_moves();
    }

    /// Ends the run as soon as no keys are left to move (rule I18).
    pub(in crate::world) fn check_moves(&mut self) {
        let Phase::FinishingMoves(deadline) = self.phase else { return };
        let is_operator_running = self.tasks.values().any(|task| task.leadership.is_none());
        let states: Option<Vec<&A::State>> =
            self.plan.clusters().map(|cluster| self.newest_state(cluster)).collect();
        let states = states.ok_or_else(|| "a cluster has no running node".to_owned());
        match states.and_then(|states| A::check_moves_ended(&states)) {
            Ok(()) => {
                self.marks.hit(CoverageMark::MovesEnded);
                self.begin_settling_values();
            }
            Err(reason) if deadline <= self.now => {
                self.record_violation(Rule::I18, format!("long after the faults, {reason}"));
            }
            Err(_) => {
                // The plan may have left the moves paused or throttled, so resume them without a
                // speed limit. A limit of 0 means no limit.
                if !is_operator_running {
                    self.start_operator_task(MapChange::Limit(0));
                }
                self.schedule(RETRY_INTERVAL, Event::CheckMovesEnded);
            }
        }
    }

    /// Picks a random machine among those that `urls` name.
    pub(super) fn pick_machine_from_urls(&mut self, urls: &[String]) -> Option<Machine> {
        let addresses = urls.iter().filter_map(|url| url.strip_prefix("http://"));
        let machines: Vec<Machine> = addresses.filter_map(|it| self.machine_at(it)).collect();
        (!machines.is_empty()).then(|| *self.rng.pick(&machines))
    }
}
