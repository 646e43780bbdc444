//! Sharding: the keys are divided among several clusters. An operator gives each cluster the shard
//! map, and requests are sent to the cluster that owns their key. After the faults, all moves of
//! keys have to end.

use std::time::Duration;

use crate::app::{AnswerKind, App};
use crate::observers::marks::Mark;
use crate::plan::{Cluster, Machine, MapChange};
use crate::rules::Rule;
use crate::world::call::Caller;
use crate::world::queue::Event;
use crate::world::{Phase, World};

/// How long the operator waits for an answer, and how often the operator asks again.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The time limit for the moves that remain after the faults, as a number of protocol steps. Each
/// step is allowed one election timeout plus one sync, which is about what a step takes on the
/// slowest links. With the smallest batch sizes, the moves need hundreds of steps.
const REMAINING_MOVE_STEPS_MAX: u32 = 1000;

impl<A: App> World<A> {
    /// Whether every cluster has received its first shard map. Client operations are skipped until
    /// then, because a cluster without a shard map would also serve the keys of other clusters.
    pub(in crate::world) fn all_clusters_have_shard_map(&self) -> bool {
        self.plan.clusters == 1 || self.progress.iter().all(|cluster| cluster.has_shard_map)
    }

    /// Sends the shard map to a node of each cluster that has no map yet.
    pub(in crate::world) fn assign_keys(&mut self) {
        for cluster in self.plan.clusters() {
            if self.progress[usize::from(cluster.0)].has_shard_map {
                continue;
            }
            let Some(request) = A::assign_keys(&self.plan, cluster) else {
                self.progress[usize::from(cluster.0)].has_shard_map = true;
                continue;
            };
            let nodes = self.plan.machines_of(cluster);
            let nodes: Vec<Machine> =
                nodes.filter(|it| self.hosts[*it].running().is_some()).collect();
            if !nodes.is_empty() {
                let machine = *self.rng.pick(&nodes);
                let deadline = self.local_time(machine) + ANSWER_TIMEOUT;
                self.begin_call(machine, request, deadline, 0, Caller::Operator(cluster));
            }
        }
        if !self.all_clusters_have_shard_map() {
            self.schedule(RETRY_INTERVAL, Event::AssignKeys);
        }
    }

    /// Handles the answer of a cluster to the operator.
    pub(super) fn on_operator_answer(&mut self, cluster: Cluster, answer: &A::Answer) {
        if A::classify(answer) == AnswerKind::Answered {
            self.progress[usize::from(cluster.0)].has_shard_map = true;
        }
    }

    /// The newest state that a running node of the cluster has.
    pub(super) fn newest_state(&self, cluster: Cluster) -> Option<&A::State> {
        let nodes = self.plan.machines_of(cluster).filter_map(|it| self.hosts[it].running());
        let readable = nodes.filter(|node| !node.replica.is_restoring());
        let newest = readable.max_by_key(|node| node.replica.applied())?;
        Some(newest.replica.state().inner())
    }

    /// Begins the last check, after all clusters have recovered: the remaining moves have to end.
    pub(super) fn await_remaining_moves(&mut self) {
        let step_time = self.plan.settings.election_timeout_min + self.plan.disk.sync_max;
        self.phase = Phase::FinishingMoves(self.now + step_time * REMAINING_MOVE_STEPS_MAX);
        self.check_moves();
    }

    /// Ends the run as soon as no keys are left to move (rule I18).
    pub(in crate::world) fn check_moves(&mut self) {
        let Phase::FinishingMoves(deadline) = self.phase else { return };
        let has_operator = self.tasks.values().any(|task| task.leader.is_none());
        let states: Option<Vec<&A::State>> =
            self.plan.clusters().map(|cluster| self.newest_state(cluster)).collect();
        let states = states.ok_or_else(|| "a cluster has no running node".to_owned());
        match states.and_then(|states| A::check_moves_ended(&states)) {
            Ok(()) => {
                self.marks.hit(Mark::MovesEnded);
                self.phase = Phase::Done;
            }
            Err(what) if deadline <= self.now => {
                self.break_rule(Rule::I18, format!("long after the faults, {what}"));
            }
            Err(_) => {
                // The plan may have left the moves paused or throttled, so resume them without a
                // speed limit.
                if !has_operator {
                    self.start_operator_task(MapChange::Limit(0));
                }
                self.schedule(RETRY_INTERVAL, Event::CheckMoves);
            }
        }
    }

    /// Picks a random machine among those that `urls` name.
    pub(super) fn machine_of_url(&mut self, urls: &[String]) -> Option<Machine> {
        let addresses = urls.iter().filter_map(|url| url.strip_prefix("http://"));
        let machines: Vec<Machine> = addresses.filter_map(|it| self.machine_at(it)).collect();
        (!machines.is_empty()).then(|| *self.rng.pick(&machines))
    }
}
