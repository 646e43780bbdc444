//! The tasks that move slots (groups of keys) between the clusters of the key-value service. Each
//! leader exchanges shard maps with the other clusters, and runs the daemon's importer, which
//! fetches the slots that move to the leader's cluster. A simulated operator changes the map.

use std::time::Duration;

use carp::{Change, Epoch, Pace, PlanError, ShardMap};
use kv_service::request::{Answer, Request};
use kv_service::sharding::importer::{BatchSizes, Importer, Input, Step};
use kv_service::sharding::{Report, ShardAnswer, ShardRequest};
use kv_service::store::ownership::SetMap;
use kv_service::store::shared::SharedStore;
use raft_core::types::Time;

use super::app::Kv;
use super::sharding::{cluster_id_of, cluster_of, member, to_cluster_name};
use crate::app::task::{Task, TaskInput, TaskStep};
use crate::plan::{Cluster, MapChange, MoveSettings, Plan};

/// The pause between two rounds in which a leader asks the other clusters for their reports.
const GOSSIP_PAUSE: Duration = Duration::from_millis(300);

/// How many times an operator tries to make a change, and the pause between the attempts.
const ATTEMPTS_MAX: u8 = 30;
const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// The tasks that a leader runs. `store` is the leader's store.
pub(super) fn leader_tasks(store: &SharedStore, plan: &Plan) -> Vec<Box<dyn Task<Kv>>> {
    let MoveSettings { slots_per_move, piece_bytes, .. } = plan.moves;
    let importer = Importer::new(BatchSizes { slots_per_move: slots_per_move.into(), piece_bytes });
    vec![
        Box::new(ImportTask { store: store.clone(), importer }),
        Box::new(GossipTask { store: store.clone(), clusters_to_ask: None, reports: Vec::new() }),
    ]
}

/// The task of an operator who makes this change.
pub(super) fn operator_task(plan: &Plan, change: MapChange) -> Box<dyn Task<Kv>> {
    let intent = match change {
        MapChange::Add(cluster) => Intent::ChangeMembers(Change::Add(member(plan, cluster))),
        MapChange::Drain(cluster) => Intent::ChangeMembers(Change::Drain(to_cluster_name(cluster))),
        MapChange::Remove(cluster) => {
            Intent::ChangeMembers(Change::Remove(to_cluster_name(cluster)))
        }
        MapChange::Weight(cluster, weight) => {
            Intent::ChangeMembers(Change::Weight(to_cluster_name(cluster), weight))
        }
        MapChange::Cancel => Intent::CancelMoves,
        MapChange::Pause => Intent::SetPace { is_paused: true, limit: None },
        MapChange::Resume => Intent::SetPace { is_paused: false, limit: None },
        MapChange::Limit(limit) => Intent::SetPace { is_paused: false, limit: Some(limit) },
    };
    let (cluster_count, stage) = (plan.clusters, Stage::BeforeAttempt);
    Box::new(OperatorTask {
        intent,
        cluster_count,
        coordinator: Cluster(0),
        attempt_count: 0,
        stage,
    })
}

/// Adapts the daemon's [`Importer`] to the simulation.
struct ImportTask {
    store: SharedStore,
    importer: Importer,
}

impl Task<Kv> for ImportTask {
    fn step(&mut self, now: Time, input: TaskInput<Kv>) -> TaskStep<Kv> {
        let input = match input {
            TaskInput::Done => Input::Done,
            TaskInput::Answered(Ok(Answer::Shard(answer))) => Input::Answered(answer),
            TaskInput::Refused(refusal) => Input::of_refusal(refusal),
            TaskInput::Answered(_) | TaskInput::Failed => Input::Failed,
        };
        match self.importer.step(now, &self.store.view(), input) {
            Step::Propose(command) => TaskStep::Propose(command),
            Step::Ask(member, request) => {
                TaskStep::SendRequest(cluster_of(&member.id), Request::from(request).into())
            }
            Step::Wait(pause) => TaskStep::Wait(pause),
        }
    }
}

/// Asks the other clusters for their reports (their shard map and the state of their moves), and
/// proposes a new shard map if the reports require one.
struct GossipTask {
    store: SharedStore,
    /// The clusters that have not been asked in this round yet; `None` between rounds.
    clusters_to_ask: Option<Vec<Cluster>>,
    reports: Vec<Report>,
}

impl Task<Kv> for GossipTask {
    fn step(&mut self, _now: Time, input: TaskInput<Kv>) -> TaskStep<Kv> {
        let Some(ownership) = self.store.ownership() else { return TaskStep::Wait(GOSSIP_PAUSE) };
        self.reports.extend(extract_report(input));
        let Some(to_ask) = &mut self.clusters_to_ask else {
            self.clusters_to_ask =
                Some(ownership.other_clusters().map(|other| cluster_of(&other.id)).collect());
            return TaskStep::Wait(GOSSIP_PAUSE);
        };
        if let Some(cluster) = to_ask.pop() {
            return ask_for_report(cluster, ownership.shard_map().epoch());
        }
        self.clusters_to_ask = None;
        let Some(mut map) = Report::next_map(&ownership, &std::mem::take(&mut self.reports)) else {
            return TaskStep::Wait(Duration::ZERO);
        };
        // No slot moves to a cluster that was added without its id. The drill `stores` has the rules that give it one.
        if !ownership.is_member() {
            map.set_cluster_id(ownership.cluster(), cluster_id_of(&ownership));
        }
        let (cluster, map_json) = (ownership.cluster().clone(), map.to_json().into());
        TaskStep::Propose(SetMap { cluster, map_json }.encode())
    }
}

/// Fetches the shard map from the coordinator (the cluster that all map changes go through),
/// changes the map, and sends it back. The new map has the next epoch (version). If another change
/// has already used that epoch, the coordinator refuses the new map, and the task starts over.
struct OperatorTask {
    intent: Intent,
    cluster_count: u8,
    /// The coordinator, as far as the operator knows.
    coordinator: Cluster,
    attempt_count: u8,
    stage: Stage,
}

/// What an operator wants to do to the map.
enum Intent {
    ChangeMembers(Change),
    CancelMoves,
    SetPace { is_paused: bool, limit: Option<u64> },
}

/// The stage of an operator's attempt to change the map.
enum Stage {
    /// Waits until the next attempt is due.
    BeforeAttempt,
    /// Waits for the coordinator's map.
    FetchingMap,
    /// Waits for the report of the cluster that is being removed, to check that the cluster is
    /// empty. The fields are the new map and the epoch of the old map.
    CheckingRemovedCluster(Box<ShardMap>, Epoch),
    /// Waits for the coordinator's answer to the new map.
    SendingMap,
}

impl Task<Kv> for OperatorTask {
    fn step(&mut self, _now: Time, input: TaskInput<Kv>) -> TaskStep<Kv> {
        let retry_later = TaskStep::Wait(RETRY_PAUSE);
        match std::mem::replace(&mut self.stage, Stage::BeforeAttempt) {
            Stage::BeforeAttempt if self.attempt_count == ATTEMPTS_MAX => TaskStep::End,
            Stage::BeforeAttempt => {
                (self.attempt_count, self.stage) = (self.attempt_count + 1, Stage::FetchingMap);
                ask_for_report(self.coordinator, Epoch(0))
            }
            Stage::FetchingMap => {
                let map = extract_report(input).and_then(|report| report.shard_map());
                let asked_cluster = self.coordinator;
                self.coordinator = match &map {
                    Some(map) => cluster_of(&map.coordinator().id),
                    None => Cluster((asked_cluster.0 + 1) % self.cluster_count),
                };
                map.filter(|_| self.coordinator == asked_cluster)
                    .map_or(retry_later, |map| self.change_map(map))
            }
            // Only an empty cluster may be removed. The cluster may have received slots that the
            // coordinator's map does not list yet, so check the cluster's own report. The cluster
            // must also have the current map (`epoch`), because an older map could still make it
            // import slots.
            Stage::CheckingRemovedCluster(map, epoch) => {
                let is_empty = |it: &Report| {
                    (it.epoch, it.slots_serving, it.keys) == (epoch, 0, 0) && it.import.is_none()
                };
                if extract_report(input).as_ref().is_some_and(is_empty) {
                    self.send_map(&map)
                } else {
                    retry_later
                }
            }
            Stage::SendingMap if matches!(input, TaskInput::Answered(Ok(_))) => TaskStep::End,
            Stage::SendingMap => retry_later,
        }
    }
}

impl OperatorTask {
    fn change_map(&mut self, mut map: ShardMap) -> TaskStep<Kv> {
        let old_epoch = map.epoch();
        match &self.intent {
            Intent::ChangeMembers(change) => match map.plan(change.clone()) {
                Ok(plan) => map.start_plan(&plan).expect("the plan was made for this map"),
                Err(PlanError::StillOwnsSlots { .. }) => return TaskStep::Wait(RETRY_PAUSE),
                Err(_) => return TaskStep::End,
            },
            Intent::CancelMoves => map.cancel_moves(),
            Intent::SetPace { is_paused, limit } => {
                let limit_bytes_per_s = limit.unwrap_or(map.pace().limit_bytes_per_s);
                map.set_pace(Pace { limit_bytes_per_s, paused: *is_paused });
            }
        }
        match &self.intent {
            _ if map.epoch() == old_epoch => TaskStep::End,
            Intent::ChangeMembers(Change::Remove(id)) => {
                self.stage = Stage::CheckingRemovedCluster(map.into(), old_epoch);
                ask_for_report(cluster_of(id), old_epoch)
            }
            _ => self.send_map(&map),
        }
    }

    fn send_map(&mut self, map: &ShardMap) -> TaskStep<Kv> {
        self.stage = Stage::SendingMap;
        let (cluster, map_json) = (to_cluster_name(self.coordinator), map.to_json().into());
        TaskStep::SendRequest(self.coordinator, Request::SetMap { cluster, map_json }.into())
    }
}

fn ask_for_report(cluster: Cluster, known_epoch: Epoch) -> TaskStep<Kv> {
    TaskStep::SendRequest(cluster, Request::from(ShardRequest::Report { known_epoch }).into())
}

fn extract_report(input: TaskInput<Kv>) -> Option<Report> {
    match input {
        TaskInput::Answered(Ok(Answer::Shard(ShardAnswer::Report(report)))) => report.map(|it| *it),
        _ => None,
    }
}
