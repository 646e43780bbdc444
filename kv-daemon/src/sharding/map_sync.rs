//! Keeps the shard map of this cluster up to date.
//!
//! Every node of the cluster runs [`run`], which notices when the map in the log has changed. Once
//! a second, the leader also asks the other clusters for their maps and for the slots (hash buckets
//! of keys) that they have released, that is, stopped serving. The leader proposes newer maps and
//! released slots to this cluster's log. The store decides whether a map is accepted. If the store
//! refuses a map, the reason is logged once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use carp::{Epoch, MapRefused, MemberId, ShardMap};
use futures_util::future::join_all;
use raft_core::proposals::Outcome;

use crate::node::{KvNode, RequestOrigin, Serving};
use kv_service::request::Request;
use kv_service::store::command::Reply;
use kv_service::store::ownership::ShardCommand;

/// How often a store that already has a map is checked for a newer one. A longer interval delays
/// the answers to clients that wait for a map.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// How often the other clusters are asked, and how often a store without a map is checked for one.
/// With a longer interval, a new map takes longer to reach all clusters.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node of another cluster may take to answer, and how long a read barrier may take.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a proposal may take. After that the next round tries again.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn run(node: Arc<KvNode>) {
    let mut polled_at = None;
    let mut refusals = Refusals::default();
    let mut is_initial_map_done = false;
    while !node.is_stopping() {
        let Some(serving) = node.serving() else { return };
        let has_map = serving.store.ownership().is_some();
        tokio::time::sleep(if has_map { CHECK_INTERVAL } else { POLL_INTERVAL }).await;
        if let Some(ownership) = serving.store.ownership() {
            node.sharding.set_current_map(&ownership);
        }
        let is_leader = serving.handle.status().leads();
        if !is_leader || polled_at.is_some_and(|at: Instant| at.elapsed() < POLL_INTERVAL) {
            continue;
        }
        polled_at = Some(Instant::now());
        if !is_initial_map_done {
            is_initial_map_done = propose_initial_map(&node, serving, &mut refusals).await;
        }
        poll_other_clusters(&node, serving, &mut refusals).await;
    }
}

/// Proposes the map of `--carp` if it is newer than the current one. Returns `false` if this has to
/// be tried again.
async fn propose_initial_map(node: &KvNode, serving: &Serving, refusals: &mut Refusals) -> bool {
    let (Some(initial_map), Some(me)) = (&node.sharding.initial_map, &node.sharding.name) else {
        return true;
    };
    // The current map is known only when everything committed so far has been applied here.
    if serving.handle.read_barrier(Some(Instant::now() + ANSWER_TIMEOUT)).await.is_err() {
        return false;
    }
    let ownership = serving.store.ownership();
    let source = format!("--carp {}", initial_map.path);
    if let Some(ownership) = ownership.as_ref().filter(|ownership| ownership.cluster() != me) {
        let (ours, theirs) = (ownership.cluster().clone(), me.clone());
        refusals.log(&source, &MapRefused::OtherName { ours, theirs });
        return true;
    }
    match initial_map.map_to_propose(ownership.as_ref().map(|ownership| ownership.shard_map())) {
        Err(fault) => {
            refusals.log(&source, &MapRefused::Invalid(fault));
            true
        }
        Ok(map) => propose_map(node, me, map, &source, refusals).await,
    }
}

/// Asks every other cluster for its map. Proposes the newest map, and proposes taking over the
/// slots that the other clusters have released.
async fn poll_other_clusters(node: &KvNode, serving: &Serving, refusals: &mut Refusals) {
    let Some(ownership) = serving.store.ownership() else { return };
    let epoch = ownership.shard_map().epoch();
    let others = ownership.others();
    let remote = &node.sharding.remote;
    let ask = |other| remote.fetch_report(other, Some(epoch), ANSWER_TIMEOUT);
    let reports = join_all(others.iter().map(ask)).await;

    let mut newest: Option<(&MemberId, ShardMap)> = None;
    let mut progress = BTreeMap::new();
    for (other, report) in others.iter().zip(reports) {
        let report = match report {
            Ok(report) => report,
            Err(reason) => {
                log::debug!("no shard map from cluster {}: {reason}", other.id);
                continue;
            }
        };
        let is_newest =
            |map: &ShardMap| newest.as_ref().is_none_or(|(_, best)| best.epoch() < map.epoch());
        if let Some(map) = report.map.filter(is_newest) {
            newest = Some((&other.id, map));
        }
        progress.insert(other.id.clone(), report.progress);
    }
    if let Some((from, map)) = newest.filter(|(_, map)| epoch < map.epoch()) {
        propose_map(node, ownership.cluster(), map, from.as_str(), refusals).await;
    }
    // Read the ownership again: the newer map may have taken effect.
    let ownership = serving.store.ownership();
    if ownership.is_some_and(|ownership| ownership.can_complete_handoffs(&progress)) {
        let command = ShardCommand::CompleteHandoffs { reports: progress }.encode();
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let proposed = serving.handle.propose(command, Some(deadline)).await;
        if let Outcome::Applied { reply: Reply::HandoffsCompleted { changed: true }, .. } = proposed
        {
            let ownership = serving.store.ownership();
            let slots = ownership.map_or(0, |ownership| ownership.slots_serving());
            log::info!("other clusters have released slots: this cluster now serves {slots}");
        }
    }
}

/// Proposes a map. Returns `false` if the map was not installed, but a later attempt may succeed.
async fn propose_map(
    node: &KvNode,
    me: &MemberId,
    map: ShardMap,
    source: &str,
    refusals: &mut Refusals,
) -> bool {
    let Some(serving) = node.serving() else { return false };
    let state = (map.epoch(), serving.store.revision());
    if refusals.last_state == Some(state) {
        return false;
    }
    // First check the map against a read-only copy of the store. Otherwise a map that is refused
    // would be written to the log every second, and the Raft node would count keys each time.
    let (view, name, candidate) = (serving.store.view(), me.clone(), map.clone());
    let checked = tokio::task::spawn_blocking(move || view.check_map(&name, candidate)).await;
    match checked {
        // This cluster already uses this map.
        Ok(Ok(None)) => return true,
        Ok(Ok(Some(_))) => {}
        Ok(Err(refused)) => {
            refusals.log(source, &refused);
            refusals.last_state = Some(state);
            // Only this refusal is temporary: the map can be accepted once the keys are deleted.
            return !matches!(refused, MapRefused::HoldsKeys { .. });
        }
        Err(_) => return false,
    }
    let epoch = map.epoch();
    let request = Request::SetMap { cluster: me.clone(), text: map.to_json().into() };
    let deadline = Instant::now() + PROPOSAL_TIMEOUT;
    match node.ask(request, deadline, RequestOrigin::default()).await {
        Ok(_) => {
            log::info!("now using the shard map of epoch {epoch}, from {source}");
            true
        }
        Err(failure) => {
            log::warn!(
                "cannot write the shard map of epoch {epoch}, from {source}, to the log: {:?}",
                failure.reason
            );
            false
        }
    }
}

/// Remembers which maps were refused, so that each refusal is logged once.
#[derive(Default)]
struct Refusals {
    /// The source of the last refused map, and the reason.
    last: Option<(String, MapRefused)>,
    /// The epoch of the last refused map, and the revision of the store at that time. While both
    /// stay the same, the map would be refused again.
    last_state: Option<(Epoch, u64)>,
}

impl Refusals {
    /// Logs that a map is refused, unless the last refusal was the same, apart from the number of
    /// keys.
    fn log(&mut self, source: &str, reason: &MapRefused) {
        let is_known = self.last.as_ref().is_some_and(|(last_source, last)| {
            let holds_keys = |reason: &MapRefused| matches!(reason, MapRefused::HoldsKeys { .. });
            last_source == source && (last == reason || holds_keys(last) && holds_keys(reason))
        });
        if !is_known {
            log::warn!("the shard map from {source} is refused, the old one stays: {reason}");
        }
        self.last = Some((source.to_owned(), reason.clone()));
    }
}
