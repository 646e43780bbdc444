//! Several clusters that share the keys: an operator gives each cluster the shard map, and requests
//! are sent to the cluster that owns their key.

use std::time::Duration;

use crate::app::{AnswerKind, App};
use crate::plan::{Cluster, Machine};
use crate::world::World;
use crate::world::call::Caller;
use crate::world::queue::Event;

/// How long the operator waits for an answer, and how often the operator asks again.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const ASK_EVERY: Duration = Duration::from_millis(500);

impl<A: App> World<A> {
    /// Whether every cluster knows which keys it owns. Client operations are skipped until then,
    /// because a cluster without a shard map would also serve the keys of other clusters.
    pub(in crate::world) fn clusters_know_their_keys(&self) -> bool {
        self.plan.clusters == 1 || self.progress.iter().all(|cluster| cluster.knows_its_keys)
    }

    /// Sends the shard map to a node of each cluster that does not know its keys yet.
    pub(in crate::world) fn assign_keys(&mut self) {
        for cluster in self.plan.clusters() {
            if self.progress[usize::from(cluster.0)].knows_its_keys {
                continue;
            }
            let Some(request) = A::assign_keys(&self.plan, cluster) else {
                self.progress[usize::from(cluster.0)].knows_its_keys = true;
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
        if !self.clusters_know_their_keys() {
            self.schedule(ASK_EVERY, Event::AssignKeys);
        }
    }

    /// Handles the answer of a cluster to the operator.
    pub(super) fn operator_answered(&mut self, cluster: Cluster, answer: &A::Answer) {
        if A::classify(answer) == AnswerKind::Answered {
            self.progress[usize::from(cluster.0)].knows_its_keys = true;
        }
    }

    /// Picks a random machine among those that `urls` name.
    pub(super) fn machine_of_url(&mut self, urls: &[String]) -> Option<Machine> {
        let addresses = urls.iter().filter_map(|url| url.strip_prefix("http://"));
        let machines: Vec<Machine> = addresses.filter_map(|it| self.machine_at(it)).collect();
        (!machines.is_empty()).then(|| *self.rng.pick(&machines))
    }
}
