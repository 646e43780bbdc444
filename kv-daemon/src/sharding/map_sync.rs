//! Keeps the shard map of this cluster up to date.
//!
//! Every node of the cluster runs [`run`], which notices when the map in the log has changed. The
//! leader also asks the other clusters for status reports. If one of those clusters has a newer
//! map, the leader proposes that map. The coordinator is the cluster that orders all map changes.
//! Its leader also proposes maps that record completed moves of slots (groups of keys)
//! (`Report::next_map`). The store decides whether a map is accepted. If the store refuses a map,
//! the reason is logged once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use carp::{MapRefused, Member, MemberId, Ownership, ShardMap, ShardMapError};

use super::clusters;
use crate::node::{KvNode, RequestOrigin, Serving};
use kv_service::request::Request;
use kv_service::sharding::Report;

/// How often a store that already has a map is checked for a newer one. A longer interval delays
/// the answers to clients that wait for a map.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// How often a store without a map is checked for one. Most clusters never get one.
const NO_MAP_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often the leader asks all other clusters for reports. With a longer interval, a cluster that
/// has missed a map takes longer to get that map.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The poll interval while slots move. The coordinator then polls the destination clusters, and the
/// other clusters poll the coordinator. With a longer interval, more requests are redirected or
/// forwarded.
const MOVING_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for a read barrier or a proposal. After a timeout, the next poll tries again.
const TIMEOUT: Duration = Duration::from_secs(5);

pub async fn run(node: Arc<KvNode>) {
    let Some(serving) = node.serving() else { return };
    let (mut polled_at, mut polled_all_at) = (None, None);
    let is_due = |last: &mut Option<Instant>, interval| {
        let is_due = last.is_none_or(|last| interval <= last.elapsed());
        *last = if is_due { Some(Instant::now()) } else { *last };
        is_due
    };
    let mut proposer = Proposer { node: &node, serving, last_refusal: None };
    let mut is_initial_map_done = false;
    while !node.is_stopping() {
        let has_map = serving.store.map_epoch().is_some();
        tokio::time::sleep(if has_map { CHECK_INTERVAL } else { NO_MAP_CHECK_INTERVAL }).await;
        if let Some(ownership) = serving.store.ownership() {
            node.sharding.set_current_map(&ownership);
        }
        if !serving.handle.status().is_leader() || !is_due(&mut polled_at, MOVING_POLL_INTERVAL) {
            continue;
        }
        let should_poll_all = is_due(&mut polled_all_at, POLL_INTERVAL);
        if should_poll_all && !is_initial_map_done {
            is_initial_map_done = proposer.propose_initial_map().await;
        }
        let Some(ownership) = serving.store.ownership() else { continue };
        let others = if should_poll_all {
            ownership.others().collect()
        } else {
            clusters_to_poll_often(&ownership)
        };
        let reports = clusters::reports(&node, others, ownership.shard_map().epoch()).await;
        let reports: Vec<Report> = reports.into_iter().flatten().collect();
        // Read this cluster's map and slots again, because they might have changed while the
        // clusters were asked.
        let ownership = serving.store.ownership().unwrap_or(ownership);
        let Some(map) = Report::next_map(&ownership, &reports) else { continue };
        // If the new map adds a member with our name, check that this member really is our cluster.
        if let Some(me) = map.member(ownership.cluster()).filter(|_| !ownership.is_member())
            && let Err(why) = clusters::check_own_urls(&node, me).await
        {
            log::warn!("this cluster ignores the shard map of epoch {}: {why}", map.epoch());
            continue;
        }
        proposer.propose(ownership.cluster(), map, "the other clusters").await;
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
    ownership.others().filter(should_poll).collect()
}

/// Proposes maps to the log of this cluster.
struct Proposer<'a> {
    node: &'a KvNode,
    serving: &'a Serving,
    /// Why the last map was refused, and the revision of the store at that time.
    last_refusal: Option<(MapRefused, u64)>,
}

impl Proposer<'_> {
    /// Proposes the map of `--carp` if this cluster has none, or is the coordinator and has an
    /// older one. Returns `false` if the caller has to try again later.
    async fn propose_initial_map(&mut self) -> bool {
        let (sharding, store) = (&self.node.sharding, &self.serving.store);
        let Some((initial_map, me)) =
            sharding.initial_map.as_ref().zip(sharding.cluster_name.as_ref())
        else {
            return true;
        };
        // The local map may be outdated until everything committed so far has been applied here.
        if self.serving.handle.read_barrier(Some(Instant::now() + TIMEOUT)).await.is_err() {
            return false;
        }
        // If the map was refused because of the stored keys, do not try again until the store
        // changes.
        if let Some((MapRefused::HoldsForeignKeys { .. }, revision)) = &self.last_refusal
            && *revision == store.revision()
        {
            return false;
        }
        let (ownership, source) = (store.ownership(), format!("--carp {}", initial_map.path));
        if let Some(ownership) = &ownership {
            if ownership.cluster() != me {
                let (ours, theirs) = (ownership.cluster().clone(), me.clone());
                return self.record_refusal(&source, MapRefused::WrongClusterName { ours, theirs });
            }
            if ownership.shard_map().coordinator().id != *me {
                return true;
            }
        }
        match initial_map.map_to_propose(ownership.as_ref().map(|it| it.shard_map())) {
            // The map has changed since the file was written (every move changes the map), so
            // ignore the file.
            Err(ShardMapError::OlderEpoch { .. }) => true,
            Err(fault) => self.record_refusal(&source, MapRefused::Invalid(fault)),
            Ok(map) => self.propose(me, map, &source).await,
        }
    }

    /// Proposes a map. Returns `false` if the map was not installed but a later attempt might
    /// succeed.
    async fn propose(&mut self, me: &MemberId, map: ShardMap, source: &str) -> bool {
        // First check the map against a read-only copy of the store. Otherwise a map that is
        // refused would be written to the log every second.
        let (view, name, candidate) = (self.serving.store.view(), me.clone(), map.clone());
        match tokio::task::spawn_blocking(move || view.check_map(&name, candidate)).await {
            Ok(Ok(Some(_))) => {}
            // This cluster has this map already, or has just got a newer one.
            Ok(Ok(None) | Err(MapRefused::Invalid(ShardMapError::OlderEpoch { .. }))) => {
                return true;
            }
            Ok(Err(refused)) => return self.record_refusal(source, refused),
            Err(_) => return false,
        }
        let (epoch, left) = (map.epoch(), map.slots_left());
        let request = Request::SetMap { cluster: me.clone(), text: map.to_json().into() };
        let result = self
            .node
            .serve_request(request, Instant::now() + TIMEOUT, RequestOrigin::default())
            .await;
        match &result {
            Ok(_) => log::info!(
                "now using the shard map of epoch {epoch}, from {source}; {left} slots have to move"
            ),
            Err(failure) => log::warn!(
                "cannot write the shard map of epoch {epoch}, from {source}, to the log: {:?}",
                failure.reason
            ),
        }
        result.is_ok()
    }

    /// Logs that a map is refused, unless the previous refusal had the same reason (ignoring key
    /// counts). Returns whether the refusal is final. A refusal because of stored keys is not
    /// final, because those keys may be deleted later.
    fn record_refusal(&mut self, source: &str, reason: MapRefused) -> bool {
        let holds_keys =
            |reason: &MapRefused| matches!(reason, MapRefused::HoldsForeignKeys { .. });
        let is_same =
            |last: &MapRefused| *last == reason || holds_keys(last) && holds_keys(&reason);
        if !self.last_refusal.as_ref().is_some_and(|(last, _)| is_same(last)) {
            log::warn!("the shard map from {source} is refused, the old one stays: {reason}");
        }
        let is_final = !holds_keys(&reason);
        self.last_refusal = Some((reason, self.serving.store.revision()));
        is_final
    }
}
