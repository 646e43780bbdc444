//! The tasks that move slots between the clusters of the key-value service: each leader exchanges
//! shard maps with the other clusters and runs the daemon's importer, and an operator changes the
//! map.

use std::time::Duration;

use carp::{Change, Epoch, Pace, PlanError, ShardMap};
use kv_service::request::{Answer, Request};
use kv_service::sharding::importer::{Importer, Input, Sizes, Step};
use kv_service::sharding::{Report, ShardAnswer, ShardRequest};
use kv_service::store::moves::ImportProblem;
use kv_service::store::ownership::SetMap;
use kv_service::store::shared::SharedStore;
use raft_core::consensus::event::ProposalRefusal;
use raft_core::types::Time;

use super::app::Kv;
use super::sharding::{cluster_of, member, member_id};
use crate::app::task::{Task, TaskInput, TaskStep};
use crate::plan::{Cluster, MapChange, MoveSettings, Plan};

/// The pause between two rounds in which a leader asks the other clusters for their reports.
const GOSSIP_PAUSE: Duration = Duration::from_millis(300);

/// How many times an operator tries a change, and the pause between the attempts.
const ATTEMPTS_MAX: u8 = 30;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(300);

/// The tasks that a leader runs. `store` is the leader's store.
pub(super) fn of_leader(store: &SharedStore, plan: &Plan) -> Vec<Box<dyn Task<Kv>>> {
    let MoveSettings { slots_per_move, piece_bytes, .. } = plan.moves;
    let importer = Importer::new(Sizes { slots_per_move: slots_per_move.into(), piece_bytes });
    vec![
        Box::new(Importing { store: store.clone(), importer }),
        Box::new(Gossip { store: store.clone(), to_ask: None, reports: Vec::new() }),
    ]
}

/// The task of an operator who makes this change.
pub(super) fn of_operator(plan: &Plan, change: MapChange) -> Box<dyn Task<Kv>> {
    let intent = match change {
        MapChange::Add(cluster) => Intent::Plan(Change::Add(member(plan, cluster))),
        MapChange::Drain(cluster) => Intent::Plan(Change::Drain(member_id(cluster))),
        MapChange::Remove(cluster) => Intent::Plan(Change::Remove(member_id(cluster))),
        MapChange::Weight(cluster, weight) => {
            Intent::Plan(Change::Weight(member_id(cluster), weight))
        }
        MapChange::Cancel => Intent::Cancel,
        MapChange::Pause => Intent::Pace { paused: true, limit: None },
        MapChange::Resume => Intent::Pace { paused: false, limit: None },
        MapChange::Limit(limit) => Intent::Pace { paused: false, limit: Some(limit) },
    };
    let (clusters, stage) = (plan.clusters, Stage::Waiting);
    Box::new(Operator { intent, clusters, coordinator: Cluster(0), attempts: 0, stage })
}

/// Adapts the daemon's [`Importer`] to the simulation.
struct Importing {
    store: SharedStore,
    importer: Importer,
}

impl Task<Kv> for Importing {
    fn step(&mut self, now: Time, input: TaskInput<Kv>) -> TaskStep<Kv> {
        let input = match input {
            TaskInput::Done => Input::Done,
            TaskInput::Answered(Ok(Answer::Shard(answer))) => Input::Answered(answer),
            TaskInput::Refused(ProposalRefusal::TooLarge { .. }) => {
                Input::Refused(ImportProblem::TooLarge)
            }
            TaskInput::Refused(ProposalRefusal::NoSpace) => Input::Refused(ImportProblem::NoRoom),
            TaskInput::Answered(_) | TaskInput::Refused(_) | TaskInput::Failed => Input::Failed,
        };
        match self.importer.step(now, &self.store.view(), input) {
            Step::Propose(command) => TaskStep::Propose(command),
            Step::Ask(member, request) => TaskStep::Ask(cluster_of(&member.id), request.into()),
            Step::Wait(pause) => TaskStep::Wait(pause),
        }
    }
}

/// Asks the other clusters for their reports (their shard map and the state of their moves), and
/// proposes a new shard map if the reports require one.
struct Gossip {
    store: SharedStore,
    /// The members that this round has not asked yet; `None` after the round.
    to_ask: Option<Vec<Cluster>>,
    reports: Vec<Report>,
}

impl Task<Kv> for Gossip {
    fn step(&mut self, _now: Time, input: TaskInput<Kv>) -> TaskStep<Kv> {
        let Some(ownership) = self.store.ownership() else { return TaskStep::Wait(GOSSIP_PAUSE) };
        self.reports.extend(extract_report(input));
        let Some(to_ask) = &mut self.to_ask else {
            self.to_ask = Some(ownership.others().map(|other| cluster_of(&other.id)).collect());
            return TaskStep::Wait(GOSSIP_PAUSE);
        };
        if let Some(cluster) = to_ask.pop() {
            return ask_for_report(cluster, ownership.shard_map().epoch());
        }
        self.to_ask = None;
        let Some(map) = Report::next_map(&ownership, &std::mem::take(&mut self.reports)) else {
            return TaskStep::Wait(Duration::ZERO);
        };
        let (cluster, text) = (ownership.cluster().clone(), map.to_json().into());
        TaskStep::Propose(SetMap { cluster, text }.encode())
    }
}

/// Fetches the shard map from the coordinator (the cluster that orders all map changes), changes
/// the map, and sends it back. The new map has the next epoch (version), so the coordinator refuses
/// it if another change came first.
struct Operator {
    intent: Intent,
    clusters: u8,
    /// The coordinator, as far as the operator knows.
    coordinator: Cluster,
    attempts: u8,
    stage: Stage,
}

/// What an operator wants to do to the map.
enum Intent {
    Plan(Change),
    Cancel,
    Pace { paused: bool, limit: Option<u64> },
}

/// What an operator waits for.
enum Stage {
    /// The next attempt.
    Waiting,
    /// The map of the coordinator.
    Fetching,
    /// The report of the cluster that is being removed. The fields are the new map and the epoch of
    /// the map that it replaces.
    Removing(ShardMap, Epoch),
    /// The coordinator's answer to the new map.
    Setting,
}

impl Task<Kv> for Operator {
    fn step(&mut self, _now: Time, input: TaskInput<Kv>) -> TaskStep<Kv> {
        let retry_later = TaskStep::Wait(ATTEMPT_PAUSE);
        match std::mem::replace(&mut self.stage, Stage::Waiting) {
            Stage::Waiting if self.attempts == ATTEMPTS_MAX => TaskStep::End,
            Stage::Waiting => {
                (self.attempts, self.stage) = (self.attempts + 1, Stage::Fetching);
                ask_for_report(self.coordinator, Epoch(0))
            }
            Stage::Fetching => {
                let map = extract_report(input).and_then(|report| report.shard_map());
                let asked = self.coordinator;
                self.coordinator = match &map {
                    Some(map) => cluster_of(&map.coordinator().id),
                    None => Cluster((asked.0 + 1) % self.clusters),
                };
                map.filter(|_| self.coordinator == asked)
                    .map_or(retry_later, |map| self.change_map(map))
            }
            // The map alone does not show that a cluster is empty: the cluster may have received
            // slots that the map does not show yet. So check the cluster's report too. Once the
            // cluster has the map of `epoch`, it begins no more imports.
            Stage::Removing(map, epoch) => {
                let is_empty = |it: &Report| {
                    (it.epoch, it.slots_serving, it.keys) == (epoch, 0, 0) && it.import.is_none()
                };
                if extract_report(input).as_ref().is_some_and(is_empty) {
                    self.send_map(&map)
                } else {
                    retry_later
                }
            }
            Stage::Setting if matches!(input, TaskInput::Answered(Ok(_))) => TaskStep::End,
            Stage::Setting => retry_later,
        }
    }
}

impl Operator {
    fn change_map(&mut self, mut map: ShardMap) -> TaskStep<Kv> {
        let epoch = map.epoch();
        match &self.intent {
            Intent::Plan(change) => match map.plan(change.clone()) {
                Ok(plan) => map.start_plan(&plan).expect("the plan was made for this map"),
                Err(PlanError::StillOwnsSlots { .. }) => return TaskStep::Wait(ATTEMPT_PAUSE),
                Err(_) => return TaskStep::End,
            },
            Intent::Cancel => map.cancel_moves(),
            Intent::Pace { paused, limit } => {
                let limit_bytes_per_s = limit.unwrap_or(map.pace().limit_bytes_per_s);
                map.set_pace(Pace { limit_bytes_per_s, paused: *paused });
            }
        }
        match &self.intent {
            _ if map.epoch() == epoch => TaskStep::End,
            Intent::Plan(Change::Remove(id)) => {
                self.stage = Stage::Removing(map, epoch);
                ask_for_report(cluster_of(id), epoch)
            }
            _ => self.send_map(&map),
        }
    }

    fn send_map(&mut self, map: &ShardMap) -> TaskStep<Kv> {
        self.stage = Stage::Setting;
        let (cluster, text) = (member_id(self.coordinator), map.to_json().into());
        TaskStep::Ask(self.coordinator, Request::SetMap { cluster, text })
    }
}

fn ask_for_report(cluster: Cluster, known: Epoch) -> TaskStep<Kv> {
    TaskStep::Ask(cluster, ShardRequest::Report { known }.into())
}

fn extract_report(input: TaskInput<Kv>) -> Option<Report> {
    match input {
        TaskInput::Answered(Ok(Answer::Shard(ShardAnswer::Report(report)))) => report.map(|it| *it),
        _ => None,
    }
}
