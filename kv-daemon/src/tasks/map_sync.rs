//! Keeps this cluster's copy of the shard map up to date. The map assigns slots (groups of keys) to
//! clusters, which it calls members.
//!
//! Every node of the cluster runs [`run`], which notices when the map in its store has changed. The
//! leader also asks the other clusters for status reports. If one of those clusters has a newer
//! map, the leader proposes that map to its own Raft log. The store decides whether a map is
//! accepted. If the store refuses a map, the reason is logged once.
//!
//! One cluster, the *coordinator*, decides the order of all map changes. When slots have finished
//! moving, the coordinator's leader proposes a map that records the move; see `Report::next_map`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use carp::{ClusterName, Epoch, MapRefused, Member, Ownership, ShardMap, ShardMapError};

use crate::admin::map_change::{ANNOUNCE_TIMEOUT, send_map};
use crate::node::clusters;
use crate::node::ticks::next_tick;
use crate::node::{KvNode, RequestOrigin, RunningRaft};
use crate::spawn;
use kv_service::request::{Failure, Reason, Request};
use kv_service::sharding::Report;

/// How often a store that already has a map is checked for a newer one. A longer interval delays
/// the answers to clients that wait for a map.
const MAP_CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// How often a store without a map is checked for one. The interval is longer, because most
/// clusters never get a map.
const NO_MAP_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How often the leader asks all other clusters for reports. With a longer interval, a cluster that
/// has missed a map takes longer to get that map.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The poll interval while slots move. The coordinator then polls the destination clusters, and the
/// other clusters poll the coordinator. With a longer interval, more requests are redirected or
/// forwarded, and moves begin later.
const MOVING_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for a read barrier or a proposal. After a timeout, the next poll tries again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

const TASK: &str = "take over the newest shard map";

pub async fn run(node: Arc<KvNode>) {
    let Some(raft) = node.raft() else { return };
    let (mut polled_at, mut polled_all_at) = (None, None);
    let restart_timer_if_due = |started_at: &mut Option<Instant>, interval| {
        let is_due = started_at.is_none_or(|last| interval <= last.elapsed());
        *started_at = if is_due { Some(Instant::now()) } else { *started_at };
        is_due
    };
    let mut proposer = MapProposer { node: &node, raft, last_refusal: None, refused_epoch: None };
    let (mut is_initial_map_done, mut announced) = (false, BTreeMap::new());
    while !node.is_stopping() {
        let has_map = raft.store.map_epoch().is_some();
        next_tick(if has_map { MAP_CHECK_INTERVAL } else { NO_MAP_CHECK_INTERVAL }).await;
        if let Some(ownership) = raft.store.ownership() {
            node.sharding.set_current_map(&ownership);
        }
        if node.require_original().is_err() || !raft.handle.status().is_leader() {
            node.note_attempt(TASK, None);
            continue;
        }
        if !restart_timer_if_due(&mut polled_at, MOVING_POLL_INTERVAL) {
            continue;
        }
        let should_poll_all = restart_timer_if_due(&mut polled_all_at, POLL_INTERVAL);
        if should_poll_all && !is_initial_map_done {
            is_initial_map_done = proposer.propose_initial_map().await;
        }
        let Some(ownership) = raft.store.ownership() else { continue };
        let clusters_to_poll = if should_poll_all {
            ownership.other_clusters().collect()
        } else {
            clusters_to_poll_often(&ownership)
        };
        let reports =
            clusters::fetch_reports(&node, clusters_to_poll, ownership.shard_map().epoch()).await;
        let reports: Vec<Report> = reports.into_iter().flatten().collect();
        // Read this cluster's map and slots again, because they might have changed while the
        // clusters were asked.
        let ownership = raft.store.ownership().unwrap_or(ownership);
        if should_poll_all {
            announce_map(&node, ownership.shard_map(), &reports, &mut announced).await;
        }
        let Some(map) = Report::next_map(&ownership, &reports) else {
            node.note_attempt(TASK, None);
            continue;
        };
        // If the new map adds a member with our name, check that this member really is our cluster.
        // Otherwise we would take over keys that are meant for another cluster.
        if let Some(own_member) = map.member(ownership.cluster()).filter(|_| !ownership.is_member())
            && let Err(why) = clusters::check_own_urls(&node, own_member).await
        {
            node.note_attempt(
                TASK,
                Some(format!("it ignores that of epoch {}: {why}", map.epoch())),
            );
            continue;
        }
        proposer.propose(ownership.cluster(), map, "the other clusters").await;
    }
}

/// Sends the map to the clusters that have an older one, whose URLs may all be outdated. `announced`
/// has the last epoch that each cluster has answered to.
async fn announce_map(
    node: &KvNode,
    map: &ShardMap,
    reports: &[Report],
    announced: &mut BTreeMap<ClusterName, Epoch>,
) {
    announced.retain(|_, epoch| *epoch == map.epoch());
    let behind = reports.iter().filter(|report| report.epoch < map.epoch());
    for member in Vec::from_iter(behind.filter_map(|report| map.member(&report.cluster))) {
        if !announced.contains_key(&member.id)
            && let Ok(()) | Err(Failure { reason: Reason::MapRefused { .. }, .. }) =
                send_map(node, member, map, Instant::now() + ANNOUNCE_TIMEOUT).await
        {
            announced.insert(member.id.clone(), map.epoch());
        }
    }
}

/// The clusters to poll at the short interval while slots move: on the coordinator, the
/// destinations of the moves; on any other cluster, the coordinator.
fn clusters_to_poll_often(ownership: &Ownership) -> Vec<&Member> {
    let (map, moves) = (ownership.shard_map(), ownership.shard_map().moves());
    let should_poll = |other: &&Member| match map.coordinator().id == *ownership.cluster() {
        true => moves.iter().any(|it| it.to == other.id),
        false => !moves.is_empty() && other.id == map.coordinator().id,
    };
    ownership.other_clusters().filter(should_poll).collect()
}

/// Proposes maps to the log of this cluster.
struct MapProposer<'a> {
    node: &'a KvNode,
    raft: &'a RunningRaft,
    /// Why the last map was refused, and the revision of the store at that time.
    last_refusal: Option<(MapRefused, u64)>,
    /// The last map that passed the check here, but was refused when it was proposed.
    refused_epoch: Option<Epoch>,
}

impl MapProposer<'_> {
    /// Proposes the initial map, which is the map in the file given with `--carp`, in two cases:
    ///
    /// - This cluster has no map.
    /// - This cluster is the coordinator, and its map is older than the initial map.
    ///
    /// Returns `false` if the caller has to try again later.
    async fn propose_initial_map(&mut self) -> bool {
        let (sharding, store) = (&self.node.sharding, &self.raft.store);
        let Some((initial_map, cluster_name)) =
            sharding.initial_map.as_ref().zip(sharding.cluster_name.as_ref())
        else {
            return true;
        };
        // The local map may be outdated until everything committed so far has been applied here.
        if self.raft.handle.read_barrier(Some(Instant::now() + REQUEST_TIMEOUT)).await.is_err() {
            return false;
        }
        // If the map was refused because it assigns keys in our store to other clusters, do not try
        // again until the store changes.
        if let Some((MapRefused::HoldsForeignKeys { .. }, revision)) = &self.last_refusal
            && *revision == store.revision()
        {
            return false;
        }
        let (ownership, source) = (store.ownership(), format!("--carp {}", initial_map.path));
        if let Some(ownership) = &ownership {
            if ownership.cluster() != cluster_name {
                let (ours, theirs) = (ownership.cluster().clone(), cluster_name.clone());
                return self.record_refusal(&source, MapRefused::WrongClusterName { ours, theirs });
            }
            if ownership.shard_map().coordinator().id != *cluster_name {
                return true;
            }
        }
        match initial_map.map_to_propose(ownership.as_ref().map(|it| it.shard_map())) {
            // The map has changed since the file was written (every move changes the map), so
            // ignore the file.
            Err(ShardMapError::OlderEpoch { .. }) => true,
            Err(error) => self.record_refusal(&source, MapRefused::Invalid(error)),
            Ok(map) => {
                // A map of a later epoch may be a plan that gives this cluster slots whose keys are
                // still elsewhere. So a map that is in use goes first, once it lists this cluster.
                if ownership.is_none()
                    && Epoch(1) < map.epoch()
                    && let Some(map_in_use) = self.fetch_map_in_use(cluster_name, &map).await
                {
                    if map_in_use.member(cluster_name).is_some() {
                        self.propose(cluster_name, map_in_use, "the other clusters").await;
                    }
                    return false;
                }
                self.propose(cluster_name, map, &source).await
            }
        }
    }

    /// The newest version of `map` that one of its other members uses.
    async fn fetch_map_in_use(
        &self,
        cluster_name: &ClusterName,
        map: &ShardMap,
    ) -> Option<ShardMap> {
        let others = map.members().iter().filter(|member| member.id != *cluster_name);
        let reports = clusters::fetch_reports(self.node, others, Epoch(0)).await;
        let maps = reports.iter().flatten().filter_map(Report::shard_map);
        maps.filter(|it| it.name() == map.name()).max_by_key(ShardMap::epoch)
    }

    /// Proposes a map. `source` says where the map came from, for log messages. Returns `false` if
    /// the map was not installed but a later attempt might succeed.
    async fn propose(&mut self, cluster_name: &ClusterName, map: ShardMap, source: &str) -> bool {
        // First check the map against a read-only copy of the store. Otherwise a map that is
        // refused would be written to the log every second.
        let (view, name, candidate) = (self.raft.store.view(), cluster_name.clone(), map.clone());
        match spawn::blocking(move || view.check_map(&name, candidate)).await {
            Ok(Ok(Some(_))) => {}
            // This cluster has this map already, or has just got a newer one.
            Ok(Ok(None) | Err(MapRefused::Invalid(ShardMapError::OlderEpoch { .. }))) => {
                return true;
            }
            Ok(Err(reason)) => return self.record_refusal(source, reason),
            Err(_) => return false,
        }
        let (epoch, slots_left) = (map.epoch(), map.slots_to_move());
        let request =
            Request::SetMap { cluster: cluster_name.clone(), map_json: map.to_json().into() };
        let result = self
            .node
            .serve_request(request, Instant::now() + REQUEST_TIMEOUT, RequestOrigin::default())
            .await
            .map_err(Failure::from);
        match &result {
            Ok(_) => log::info!(
                "now using the shard map of epoch {epoch}, from {source}; {slots_left} slots have to move"
            ),
            Err(Failure { reason: Reason::MapRefused { why }, .. }) => {
                if self.refused_epoch.replace(epoch) != Some(epoch) {
                    log::error!("{why}");
                }
            }
            Err(failure) => {
                let why = format!("epoch {epoch}, from {source}: {:?}", failure.reason);
                self.node.note_attempt(TASK, Some(why));
            }
        }
        result.is_ok()
    }

    /// Logs that a map is refused, unless the previous refusal had the same reason (ignoring key
    /// counts). Returns whether the refusal is final. `HoldsForeignKeys` (the map assigns keys in
    /// our store to other clusters) is not final, because those keys may be deleted later.
    fn record_refusal(&mut self, source: &str, reason: MapRefused) -> bool {
        let is_due_to_keys =
            |reason: &MapRefused| matches!(reason, MapRefused::HoldsForeignKeys { .. });
        let is_same_reason =
            |last: &MapRefused| *last == reason || is_due_to_keys(last) && is_due_to_keys(&reason);
        if !self.last_refusal.as_ref().is_some_and(|(last, _)| is_same_reason(last)) {
            log::warn!("the shard map from {source} is refused, the old one stays: {reason}");
        }
        let is_final = !is_due_to_keys(&reason);
        self.last_refusal = Some((reason, self.raft.store.revision()));
        is_final
    }
}
