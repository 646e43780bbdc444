//! The state of this node that the rest of the server shares: its identity, whether it belongs to a
//! cluster, and how it serves a request. The rules for serving a request are in `kv_service::call`;
//! that module chooses each step, and this file carries it out.

pub mod clusters;
pub mod legacy;
pub mod quota;
mod room;
pub mod scatter;
pub mod watches;

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use carp::{ClusterName, Ownership, ShardMap};
use raft_core::consensus::event::{RoleName, Status};
use raft_core::node::{Handle, NodeEvent, NodeStatus};
use raft_core::types::{ClusterId, Index, NodeId, Term, Time};
use tokio::sync::watch;

use crate::cluster::discovery::SharedBootstrap;
use crate::cluster::transport::Peers;
use crate::config::memory::Shares;
use crate::connection::batched_wake::with_batched_wake;
use crate::node::quota::Quota;
use crate::node::watches::Watches;
use crate::sharding::ShardingState;
use crate::sharding::read_details::ReadDetails;
use crate::telemetry::log_lines::node_names;
use crate::telemetry::prometheus::Histogram;
use crate::telemetry::role_history::RoleHistory;
use kv_client::tls::ClientTls;
use kv_service::call::{
    Call, ForwardResult, Input, LEADER_WAIT_MAX, Limits, LocalView, Phase, Step,
};
use kv_service::request::{Answer, Failure, LeaseAction, Outcome, Reason, Request};
use kv_service::store::Store;
use kv_service::store::shared::SharedStore;
use raft_core::bootstrap::{
    BootstrapDecision, Hello, Identity, NodeState, PROTOCOL_VERSION, PeerSpec, identities_of,
};

/// How often the commit index is recorded, to check whether this node applies commits within
/// [`APPLY_DELAY_MAX`].
const COMMIT_SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// How many samples of the commit index are kept. Five samples span [`APPLY_DELAY_MAX`], and three
/// more are a margin for a timer that fires late.
const COMMIT_SAMPLES_MAX: usize = 8;
/// A node that has not applied a commit after this time is reported as not ready.
const APPLY_DELAY_MAX: Duration = Duration::from_secs(1);
/// The polling interval of a request that waits for the Raft node to start, or for a leader.
/// Polling is needed because not every change triggers a notification.
const RECHECK_INTERVAL: Duration = Duration::from_millis(25);
/// How long past the deadline this node waits for the answer to a forwarded request. The other node
/// might answer as late as the deadline, and that answer can still tell whether a write was
/// applied.
pub const FORWARD_GRACE: Duration = Duration::from_millis(200);
/// How long to keep waiting for the old leader's answers to forwarded requests after a new leader
/// is elected. An old leader that is still running soon learns the outcome of these requests, and
/// can report that outcome. With a smaller value, more writes end with an unknown outcome when
/// leadership is transferred. With a larger value, clients wait longer for a leader that has
/// crashed.
const REPLACED_LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// The state of this node, from the start of the process to its end.
pub struct KvNode {
    /// This node's name and id, and the address at which clients and other nodes reach it.
    pub me: Identity,
    pub value_bytes_max: u64,
    pub quota: Quota,
    pub shares: Shares,
    /// Whether the process is about to exceed the memory that it may use, whatever the shares say.
    is_out_of_memory: AtomicBool,
    pub started_at: Instant,
    /// The time from each proposal until its outcome is known.
    pub commit_durations: Histogram,
    pub elections_won: AtomicU64,
    pub role_history: RoleHistory,
    /// What this node knows of the shard map and of the other clusters.
    pub sharding: ShardingState,
    /// The clients that wait for changes.
    pub watches: Watches,
    /// How nodes and clients connect.
    pub tls: NodeTls,
    /// The settings, as `/config` shows them.
    pub settings: serde_json::Value,
    /// Set as soon as the data directory belongs to a cluster, which is before the node serves
    /// requests.
    cluster: OnceLock<ClusterId>,
    raft: OnceLock<RunningRaft>,
    bootstrap: OnceLock<SharedBootstrap>,
    /// Whether this process has formed a single-node cluster, or is about to. If so, a request that
    /// arrives before the Raft node has started waits for the start instead of failing.
    forms_single_node_cluster: AtomicBool,
    /// Whether this node has just formed its cluster, and waits for the level to rise.
    is_raising_level: AtomicBool,
    is_stopping: AtomicBool,
    /// See [`KvNode::holds_requests`].
    holds_requests: AtomicBool,
    /// Whether the data directory has ever held data of release ac9c422.
    comes_from_ac9c422: AtomicBool,
    /// Signals every change of leadership.
    leadership_changes: watch::Sender<()>,
}

/// Whether and how peers and clients use TLS to connect to the nodes of this cluster.
#[derive(Debug, Default)]
pub struct NodeTls {
    /// The certificates for connections between nodes, if those use TLS.
    pub between_nodes: Option<Arc<ClientTls>>,
    /// Whether clients use TLS.
    pub is_used_by_clients: bool,
}

impl NodeTls {
    /// The URL of a node for clients.
    pub fn url(&self, address: &str) -> String {
        format!("{}://{address}", if self.is_used_by_clients { "https" } else { "http" })
    }

    /// The URL of the leader.
    pub fn leader_url(&self, status: &NodeStatus) -> Option<String> {
        let leader = status.core.membership.member(status.leader()?)?;
        Some(self.url(&leader.address))
    }
}

/// Where a request comes from. The default is a client without a shard map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestOrigin {
    /// How many times other nodes have forwarded the request.
    pub hops: u8,
    /// The epoch (version number) of the client's own shard map, if it keeps one.
    pub map_epoch: Option<NonZeroU64>,
}

/// The Raft node once it has started, with its store and its connections to peers.
pub struct RunningRaft {
    pub cluster: ClusterId,
    pub handle: Handle<SharedStore>,
    /// The store, to which the Raft node applies the log.
    pub store: SharedStore,
    pub peers: Peers,
    /// The time at which this node last heard from a leader, on the Raft node's clock; 0 if never.
    /// The time is kept here because Raft forgets it when there is no leader.
    last_leader_contact_ns: AtomicU64,
    /// The recorded commit indexes of the last seconds, oldest first. Empty until this node has
    /// learned the commit index after its start.
    commit_samples: Mutex<VecDeque<(Instant, Index)>>,
    /// Whether a peer has answered that this node is not a member. Normally Raft detects that a
    /// node was removed. But Raft cannot do so on a node that has just joined and has no membership
    /// in its log yet. The flag is used only on such a node.
    is_unlisted_by_peer: AtomicBool,
}

impl KvNode {
    /// Creates a node that does not belong to a cluster yet.
    pub fn new(
        me: Identity,
        value_bytes_max: u64,
        shares: Shares,
        sharding: ShardingState,
        tls: NodeTls,
        settings: serde_json::Value,
    ) -> KvNode {
        KvNode {
            me,
            value_bytes_max,
            quota: Quota::new(shares.store),
            shares,
            is_out_of_memory: AtomicBool::new(false),
            started_at: Instant::now(),
            commit_durations: Histogram::default(),
            elections_won: AtomicU64::new(0),
            role_history: RoleHistory::default(),
            sharding,
            watches: Watches::default(),
            tls,
            settings,
            cluster: OnceLock::new(),
            raft: OnceLock::new(),
            bootstrap: OnceLock::new(),
            forms_single_node_cluster: AtomicBool::new(false),
            is_raising_level: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            holds_requests: AtomicBool::new(false),
            comes_from_ac9c422: AtomicBool::new(false),
            leadership_changes: watch::channel(()).0,
        }
    }

    /// The Raft node; `None` if it has not started yet.
    pub fn raft(&self) -> Option<&RunningRaft> {
        self.raft.get()
    }

    /// Like [`raft`](KvNode::raft). The error says why the Raft node has not started
    /// yet, or why its data must not be used.
    pub fn require_serving(&self) -> Result<&RunningRaft, Reason> {
        let raft = self.require_raft()?;
        self.refusal_reason(raft, &raft.handle.status()).map_or(Ok(raft), Err)
    }

    /// See [`ClusterIdentity::require_original`](crate::sharding::identity::ClusterIdentity).
    pub fn require_original(&self) -> Result<(), Reason> {
        self.sharding.identity.require_original(&self.require_raft()?.store)
    }

    /// Whether requests are refused until a shard map of release ac9c422 is in force.
    pub fn holds_requests(&self) -> bool {
        self.holds_requests.load(Ordering::Acquire)
    }

    pub fn set_holds_requests(&self, holds_requests: bool) {
        self.holds_requests.store(holds_requests, Ordering::Release);
    }

    pub fn set_comes_from_ac9c422(&self, is_old: bool) {
        self.comes_from_ac9c422.store(is_old, Ordering::Relaxed);
    }

    /// See [`legacy::map_refusal`].
    pub fn legacy_map_refusal(&self, map_json: &[u8]) -> Option<String> {
        let raft = self.raft().filter(|_| self.comes_from_ac9c422.load(Ordering::Relaxed))?;
        legacy::map_refusal(&raft.store, &ShardMap::from_json(map_json).ok()?)
    }

    /// Why this node's data must not be used; `None` if it can be used. The possible reasons are:
    ///
    /// - The node [holds requests back](KvNode::holds_requests).
    /// - The node was removed from its cluster.
    /// - The node lost its disk and formed a new cluster, but its former cluster still lists it.
    fn refusal_reason(&self, raft: &RunningRaft, status: &NodeStatus) -> Option<Reason> {
        if self.holds_requests() {
            return Some(Reason::Restoring);
        }
        // Detect a lost disk. Messages from another cluster show that the other cluster has a
        // member at this address. There are two cases:
        // - This process began with an empty data directory and formed its own cluster. Then this
        //   node is probably that member and has lost its disk, so it refuses requests.
        // - The data directory already belonged to a cluster. Then this node may just have taken
        //   over that member's address, so it keeps serving.
        if self.forms_single_node_cluster.load(Ordering::Relaxed)
            && let Some(cluster) = raft.other_cluster_expecting_us(status)
        {
            return Some(Reason::ExpectedByOtherCluster { cluster: cluster.to_string() });
        }
        raft.removed_reason(status, self.me.node_id, &self.tls)
    }

    /// Like `require_serving`, but without checking whether it is safe to use this node's data.
    fn require_raft(&self) -> Result<&RunningRaft, Reason> {
        let reason = if self.cluster().is_some() { Reason::Restoring } else { Reason::Forming };
        self.raft().ok_or(reason)
    }

    /// Returns the Raft node if it has started. If this node is forming a single-node cluster,
    /// waits for the start until `deadline`; otherwise does not wait.
    pub async fn wait_for_raft(&self, deadline: Instant) -> Result<&RunningRaft, Reason> {
        loop {
            let result = self.require_raft();
            let is_worth_waiting =
                self.forms_single_node_cluster.load(Ordering::Relaxed) && Instant::now() < deadline;
            if result.is_ok() || !is_worth_waiting {
                return result;
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    /// Records that this node will form a single-node cluster, because it is new and its flags name
    /// no other node. Called before the node accepts requests.
    pub fn set_forms_single_node_cluster(&self) {
        self.forms_single_node_cluster.store(true, Ordering::Relaxed);
    }

    /// Called once, when the Raft node has started. Also starts the tasks that monitor the Raft
    /// node, so this function must be called inside the async runtime.
    pub fn set_raft(self: &Arc<KvNode>, raft: RunningRaft) {
        let events = raft.handle.events();
        let pins = Arc::clone(raft.store.pins());
        let weak_node = Arc::downgrade(self);
        raft.store.set_listener(move |notice| {
            if let Some(node) = weak_node.upgrade() {
                node.watches.on_store_notice(notice, pins.compacted_bytes(), node.shares.pinned);
            }
        });
        assert!(self.raft.set(raft).is_ok(), "the Raft node is started only once");
        tokio::spawn(handle_raft_events(Arc::clone(self), events));
        tokio::spawn(sample_commit_index(Arc::clone(self)));
        tokio::spawn(watches::run(Arc::clone(self)));
    }

    /// Called when the node starts to form a cluster with its peers, or to join one.
    pub fn set_bootstrap(&self, bootstrap: SharedBootstrap) {
        self.forms_single_node_cluster.store(false, Ordering::Relaxed);
        let _ = self.bootstrap.set(bootstrap);
    }

    /// Called once the data directory is known to belong to a cluster. The node then reports this
    /// cluster to clients and peers, even before the Raft node has started.
    pub fn set_cluster(&self, cluster: ClusterId) {
        let _ = self.cluster.set(cluster);
    }

    /// The cluster that the data directory belongs to.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    /// Why the node does not serve requests yet, and for how long that reason has applied.
    pub fn startup_state(&self) -> (String, Duration) {
        if self.cluster().is_some() {
            return ("reading the log".to_owned(), self.started_at.elapsed());
        }
        let Some(bootstrap) = self.bootstrap.get() else {
            return ("creating the log".to_owned(), self.started_at.elapsed());
        };
        let bootstrap = bootstrap.lock().unwrap_or_else(PoisonError::into_inner);
        match bootstrap.decision() {
            BootstrapDecision::Wait(why) => {
                // The clock of `bootstrap` starts up to `--form-after` later than `started_at`, so
                // the duration may be too long by that much. A status message can tolerate that.
                let unchanged_since = Duration::from_nanos(bootstrap.unchanged_since().0);
                (why.clone(), self.started_at.elapsed().saturating_sub(unchanged_since))
            }
            BootstrapDecision::Form(_)
            | BootstrapDecision::AlreadyFormed(_)
            | BootstrapDecision::Join(_) => ("creating the log".to_owned(), Duration::ZERO),
        }
    }

    /// The answer to other nodes that ask who this node is. `configured_peers` comes from
    /// `--peers`.
    pub fn hello(&self, configured_peers: &[PeerSpec]) -> Hello {
        let me = self.me.clone();
        let Some(cluster) = self.cluster() else {
            if let Some(bootstrap) = self.bootstrap.get() {
                return bootstrap.lock().unwrap_or_else(PoisonError::into_inner).hello();
            }
            let fresh = NodeState::Fresh { proposed_cluster: None };
            return self.build_hello(me.clone(), fresh, vec![me], configured_peers);
        };
        let status = self.raft().map(|raft| raft.handle.status());
        // Report only the committed membership. A new node that finds itself in the list joins the
        // cluster permanently, and an uncommitted membership could still be rolled back.
        let known_nodes =
            status.map(|it| identities_of(&it.core.committed_membership)).unwrap_or_default();
        self.build_hello(me, NodeState::Formed { cluster }, known_nodes, configured_peers)
    }

    fn build_hello(
        &self,
        me: Identity,
        state: NodeState,
        known_nodes: Vec<Identity>,
        configured_peers: &[PeerSpec],
    ) -> Hello {
        Hello {
            identity: me,
            state,
            known_nodes,
            peers: configured_peers.iter().map(PeerSpec::to_string).collect(),
            protocol: PROTOCOL_VERSION,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// Refuses new requests from now on. Requests in progress continue until the Raft node stops.
    pub fn refuse_new_requests(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.watches.end_all();
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    pub fn set_raising_level(&self, is_raising: bool) {
        self.is_raising_level.store(is_raising, Ordering::Relaxed);
    }

    pub fn is_raising_level(&self) -> bool {
        self.is_raising_level.load(Ordering::Relaxed)
    }

    /// The revision of this node's store; 0 before the Raft node has started.
    pub fn revision(&self) -> u64 {
        self.raft().map_or(0, |raft| raft.store.revision())
    }

    /// The name of this cluster in the shard map: from the log, or else from `--cluster-name`.
    pub fn cluster_name(&self) -> Option<ClusterName> {
        let ownership = self.raft().and_then(|raft| raft.store.ownership());
        ownership.map(|it| it.cluster().clone()).or_else(|| self.sharding.cluster_name.clone())
    }

    /// Serves a request of a client or of another node, and answers by `deadline`, or up to
    /// [`FORWARD_GRACE`] later if this node forwards the request.
    pub fn serve_request(
        &self,
        request: Request,
        deadline: Instant,
        origin: RequestOrigin,
    ) -> impl Future<Output = Result<Answer, Failure>> {
        self.serve_with_details(request, deadline, origin, drop)
    }

    /// Like [`serve_request`](KvNode::serve_request). Calls `on_details` if another cluster answers.
    pub async fn serve_with_details(
        &self,
        request: Request,
        deadline: Instant,
        origin: RequestOrigin,
        mut on_details: impl FnMut(ReadDetails),
    ) -> Result<Answer, Failure> {
        let Some(raft) = self.raft() else {
            return self.serve_when_started(request, deadline, origin).await;
        };
        if let Some(reason) = self.refusal_reason(raft, &raft.handle.status()) {
            return Err(not_applied_failure(&request, reason));
        }
        let limits = Limits { value_bytes_max: self.value_bytes_max };
        let mut call = Call::new(request, raft.handle.time_of(deadline), origin.hops, limits)
            .with_client_epoch(origin.map_epoch.map(NonZeroU64::get));
        let mut input = Input::Begin;
        // Read the clock only once per step, because reading it takes longer than a typical step.
        let mut now = raft.handle.now();
        loop {
            let (step, leader) = {
                let ownership = raft.store.ownership();
                let view = self.local_view(raft, &raft.handle.status(), ownership.as_deref());
                (call.step(now, &view, input), view.leader)
            };
            input = match step {
                Step::Answer(result) => {
                    if let Err(Failure { reason: Reason::Moved(_), .. }) = &result {
                        self.require_original()
                            .map_err(|it| not_applied_failure(call.request(), it))?;
                        self.sharding.redirected_requests.fetch_add(1, Ordering::Relaxed);
                    }
                    self.count_if_delayed_by_move(&call);
                    return result;
                }
                Step::Read => match call.read(now, &raft.store) {
                    Some(result) => {
                        self.count_if_delayed_by_move(&call);
                        return result;
                    }
                    None => Input::WrongCluster,
                },
                Step::Propose(_) if !self.has_room_for_answer(raft, call.request()) => {
                    return Err(not_applied_failure(
                        call.request(),
                        Reason::TooManyIdempotencyKeys,
                    ));
                }
                Step::Propose(_) if !self.try_reserve_quota(raft, call.request()) => {
                    Input::QuotaReached
                }
                Step::Propose(command) => {
                    if let Request::SetMap { map_json, .. } = call.request()
                        && let Some(why) = self.legacy_map_refusal(map_json)
                    {
                        return Err(not_applied_failure(
                            call.request(),
                            Reason::MapRefused { why },
                        ));
                    }
                    if let Request::SetMap { map_json, .. } = call.request() {
                        self.sharding.identity.warn_of_empty_slots(&raft.store, map_json);
                    }
                    // A new cluster moves its lease ids when it rises.
                    if let Request::Lease { action: LeaseAction::Grant { .. }, .. } = call.request()
                    {
                        Box::pin(wait_while(|| self.is_raising_level(), deadline)).await;
                    }
                    Input::Proposed(
                        with_batched_wake(raft.handle.propose(command, Some(deadline))).await,
                    )
                }
                Step::ReadBarrier => Input::ReadBarrier(
                    with_batched_wake(raft.handle.read_barrier(Some(deadline))).await,
                ),
                Step::Forward { to, hops } => {
                    let forwarding = self.forward(raft, to, call.request(), deadline, hops);
                    // The futures of rare steps are boxed, here and below, to keep the future of
                    // each request small.
                    Input::Forwarded(Box::pin(forwarding).await)
                }
                Step::ForwardToCluster { cluster, urls, hops } => {
                    self.require_original()
                        .map_err(|it| not_applied_failure(call.request(), it))?;
                    self.sharding.forwarded_requests.fetch_add(1, Ordering::Relaxed);
                    let (request, give_up_at) = (call.request(), deadline + FORWARD_GRACE);
                    let remote = &self.sharding.remote_clusters;
                    let forwarding =
                        remote.forward(&cluster, &urls, request, deadline, give_up_at, hops);
                    let answer = Box::pin(forwarding).await;
                    if let ForwardResult::Answered(Ok(_)) = answer.result {
                        on_details(answer.details);
                    }
                    Input::Forwarded(answer.result)
                }
                Step::WaitToRetry { until } => {
                    // A removed node will never learn of a leader, so fail now. No proposal or
                    // forwarded request is pending, so the request was not applied.
                    if let Some(reason) = self.refusal_reason(raft, &raft.handle.status()) {
                        return Err(not_applied_failure(call.request(), reason));
                    }
                    let time_left = until.since(raft.handle.now());
                    Box::pin(self.wait_for_leader_change(raft, leader, time_left)).await;
                    // Each attempt during the pause of a backup would only lengthen the log.
                    if call.has_waited_for_move() && call.request().is_write() {
                        let limit = deadline.min(Instant::now() + LEADER_WAIT_MAX);
                        Box::pin(wait_while(|| raft.store.paused_at().is_some(), limit)).await;
                    }
                    Input::Waited
                }
            };
            let step_started_at = std::mem::replace(&mut now, raft.handle.now());
            if matches!(input, Input::Proposed(_)) {
                self.commit_durations.observe(now.since(step_started_at));
            }
        }
    }

    /// Counts the call in `kv_carp_held_total` if it had to wait while its keys moved between
    /// clusters.
    #[inline]
    fn count_if_delayed_by_move(&self, call: &Call) {
        if call.has_waited_for_move() {
            self.sharding.requests_delayed_by_moves.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Like [`serve_request`](KvNode::serve_request), while the Raft node has not started yet.
    fn serve_when_started(
        &self,
        request: Request,
        deadline: Instant,
        origin: RequestOrigin,
    ) -> Pin<Box<dyn Future<Output = Result<Answer, Failure>> + Send + '_>> {
        Box::pin(async move {
            match self.wait_for_raft(deadline).await {
                Ok(_) => self.serve_request(request, deadline, origin).await,
                Err(reason) => Err(not_applied_failure(&request, reason)),
            }
        })
    }

    /// Whether this node keeps up with applying the log. The node samples the commit index
    /// regularly, and must have applied the index that it sampled [`APPLY_DELAY_MAX`] ago. Just
    /// after a start no sample is that old, so the first commit index that the node learned is
    /// used.
    pub fn is_applying_in_time(&self, status: &NodeStatus) -> bool {
        let Some(raft) = self.raft() else { return false };
        let samples = raft.commit_samples.lock().unwrap_or_else(PoisonError::into_inner);
        let old_sample = samples.iter().rev().find(|(at, _)| APPLY_DELAY_MAX <= at.elapsed());
        let sampled_commit_index = old_sample.or(samples.front()).map(|(_, committed)| *committed);
        let is_in_time = match sampled_commit_index.or_else(|| known_commit_index(&status.core)) {
            Some(committed) => committed <= status.core.applied,
            // Without a leader, this node cannot learn the commit index, so this check passes.
            // `/readyz` has a separate check for a missing leader, which an operator can skip.
            None => status.leader().is_none(),
        };
        is_in_time && !status.is_restoring
    }

    /// Waits until the leader differs from `known_leader`, or until `timeout` has passed. Returns
    /// early if this node has stopped or was removed from the cluster.
    pub async fn wait_for_leader_change(
        &self,
        raft: &RunningRaft,
        known_leader: Option<NodeId>,
        timeout: Duration,
    ) {
        // Subscribe before checking, so no change is missed.
        let mut changes = self.leadership_changes.subscribe();
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            let status = raft.handle.status();
            if status.leader() != known_leader
                || status.is_stop_requested
                || raft.is_removed(&status)
            {
                return;
            }
            let next_check = deadline.min(tokio::time::Instant::now() + RECHECK_INTERVAL);
            let wait_result = tokio::time::timeout_at(next_check, changes.changed()).await;
            if deadline <= tokio::time::Instant::now() || matches!(wait_result, Ok(Err(_))) {
                return;
            }
        }
    }

    /// Forwards a request to the leader. Stops waiting when the answer is overdue, or when
    /// another node leads.
    async fn forward(
        &self,
        raft: &RunningRaft,
        leader: NodeId,
        request: &Request,
        deadline: Instant,
        hops: u8,
    ) -> ForwardResult {
        let give_up = async {
            tokio::select! {
                () = tokio::time::sleep_until((deadline + FORWARD_GRACE).into()) => {}
                () = self.wait_for_leader_replacement(raft, leader) => {}
            }
        };
        raft.peers.forward(leader, request, deadline, give_up, hops).await
    }

    /// Waits until a node other than `leader` is elected, and then for [`REPLACED_LEADER_TIMEOUT`].
    async fn wait_for_leader_replacement(&self, raft: &RunningRaft, leader: NodeId) {
        let mut changes = self.leadership_changes.subscribe();
        while raft.handle.status().leader().is_none_or(|current| current == leader) {
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
        tokio::time::sleep(REPLACED_LEADER_TIMEOUT).await;
    }

    /// Collects the state of this node that `Call::step` needs to choose the next step.
    fn local_view<'a>(
        &self,
        raft: &RunningRaft,
        status: &NodeStatus,
        ownership: Option<&'a Ownership>,
    ) -> LocalView<'a> {
        // The phase follows the Raft node, not `self.is_stopping`, which is set earlier. In
        // between, a leader that shuts down transfers its leadership, and must still forward the
        // requests that it has already accepted to the next leader.
        let phase = if status.is_stop_requested || status.failure.is_some() {
            Phase::Stopping
        } else if status.is_restoring {
            Phase::Restoring
        } else {
            Phase::Serving
        };
        let last_leader_contact = raft.last_leader_contact(status);
        let leader_term = status.core.is_ready_leader.then_some(status.core.term);
        let (me, leader) = (self.me.node_id, status.leader());
        LocalView { me, leader, leader_term, last_leader_contact, phase, ownership }
    }
}

impl RunningRaft {
    pub fn new(
        cluster: ClusterId,
        handle: Handle<SharedStore>,
        store: SharedStore,
        peers: Peers,
    ) -> RunningRaft {
        RunningRaft {
            cluster,
            handle,
            store,
            peers,
            last_leader_contact_ns: AtomicU64::new(0),
            commit_samples: Mutex::default(),
            is_unlisted_by_peer: AtomicBool::new(false),
        }
    }

    /// A read-only copy of the store, unless a snapshot is replacing it.
    pub fn whole_view(&self) -> Result<Store, Reason> {
        self.store.unless_vacated(SharedStore::view).ok_or(Reason::Restoring)
    }

    /// Records a peer's answer to whether this node is a member of the cluster.
    pub fn set_listed_as_member(&self, is_listed: bool) {
        self.is_unlisted_by_peer.store(!is_listed, Ordering::Relaxed);
    }

    /// Whether the node was removed from its cluster.
    pub fn is_removed(&self, status: &NodeStatus) -> bool {
        let has_no_membership = status.core.membership.is_empty();
        status.core.is_removed
            || has_no_membership && self.is_unlisted_by_peer.load(Ordering::Relaxed)
    }

    /// If this node is a single-node cluster, returns the id of another cluster that has recently
    /// mistaken this node for one of its own members, and sent it messages.
    pub fn other_cluster_expecting_us(&self, status: &NodeStatus) -> Option<ClusterId> {
        let is_alone = status.core.membership.members().len() == 1;
        if is_alone { self.peers.foreign_cluster() } else { None }
    }

    /// Returns `Reason::Removed` if this node was removed from its cluster.
    fn removed_reason(&self, status: &NodeStatus, me: NodeId, tls: &NodeTls) -> Option<Reason> {
        if !self.is_removed(status) {
            return None;
        }
        let members = status.core.membership.members().filter(|(id, _)| *id != me);
        let others = members.map(|(_, member)| tls.url(&member.address)).collect();
        Some(Reason::Removed { others })
    }

    /// Updates `last_leader_contact_ns` from `status`. Returns the time when this node last heard
    /// from a leader, even if it has no leader now. On the leader, this is the time when the leader
    /// last heard from a quorum.
    pub fn last_leader_contact(&self, status: &NodeStatus) -> Option<Time> {
        if let Some(contact_at) = status.core.last_contact {
            self.last_leader_contact_ns.fetch_max(contact_at.0, Ordering::Relaxed);
        }
        let last_contact = self.last_leader_contact_ns.load(Ordering::Relaxed);
        (0 < last_contact).then_some(Time(last_contact))
    }
}

/// Waits for the end of a state that lasts for a few commits.
async fn wait_while(condition: impl Fn() -> bool, deadline: Instant) {
    while condition() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// The failure for a request that had no effect. Only the failure of a write has an outcome.
fn not_applied_failure(request: &Request, reason: Reason) -> Failure {
    Failure { reason, outcome: request.is_write().then_some(Outcome::NotApplied) }
}

/// The name of a node, or its id if it is not a member any more.
pub fn name_of(status: &NodeStatus, id: NodeId) -> String {
    let member = status.core.membership.member(id);
    member.map_or_else(|| id.to_string(), |member| member.name.clone())
}

/// Logs the events of the Raft node, and notifies requests that wait for a leader.
async fn handle_raft_events(
    node: Arc<KvNode>,
    mut events: raft_core::node::EventReceiver<NodeEvent>,
) {
    let Some(handle) = node.raft().map(|raft| &raft.handle) else { return };
    let record_role = |term: Term, role, leader: Option<NodeId>| {
        node.role_history.record(term.0, role, leader.map(|id| name_of(&handle.status(), id)));
    };
    // In a single-node cluster, the node elected itself before we subscribed to its events.
    let Status { term, role, leader, .. } = handle.status().core;
    record_role(term, role, leader);
    let mut last_won_term = None;
    while let Some(event) = events.next().await {
        match event {
            NodeEvent::LeadershipChanged { term, role, leader, ready } => {
                node.leadership_changes.send_replace(());
                if role == RoleName::Leader && last_won_term != Some(term) {
                    last_won_term = Some(term);
                    node.elections_won.fetch_add(1, Ordering::Relaxed);
                }
                record_role(term, role, leader);
                log_leadership(term.0, role, leader, ready);
            }
            NodeEvent::MembershipChanged(membership) => {
                node_names::register(membership.members().map(|(id, member)| (id, &*member.name)));
                let addresses = membership.members().map(|(_, member)| &member.address);
                node.sharding.identity.record_addresses(addresses);
                log::info!("members: {membership}");
            }
            NodeEvent::Restoring(at) => log::info!("restoring the snapshot at {at}"),
            NodeEvent::Restored(at) => log::info!("restored the snapshot at {at}"),
            NodeEvent::SnapshotTaken(at) => log::info!("took a snapshot at {at}"),
            NodeEvent::SnapshotFailed(why) => {
                log::warn!("taking a snapshot failed, trying again later: {why}");
            }
            NodeEvent::DiskHasRoom(true) => {
                log::info!("the disk has free space again: accepting writes")
            }
            NodeEvent::DiskHasRoom(false) => {
                log::error!(
                    "the disk is full: refusing writes, still serving reads; delete keys, or free some space"
                );
            }
            NodeEvent::SlowSync(took) => log::warn!("slow disk: syncing the log took {took:?}"),
            NodeEvent::Failed(_) | NodeEvent::Stopped => break,
        }
    }
    // The Raft node has stopped. Wake the requests that wait for a leader, so that they fail at
    // once.
    node.leadership_changes.send_replace(());
}

/// Logs the result of an election. The Raft library logs the details.
fn log_leadership(term: u64, role: RoleName, leader: Option<NodeId>, is_ready: bool) {
    match (role, leader) {
        (RoleName::Leader, _) if is_ready => log::info!("this node is the leader in term {term}"),
        (RoleName::Follower, Some(leader)) => {
            log::info!("{leader} is the leader in term {term}");
        }
        (RoleName::Follower, None) => log::info!("no known leader in term {term}"),
        (RoleName::Leader | RoleName::PreCandidate | RoleName::Candidate, _) => {}
    }
}

/// Records the commit index regularly, so that [`KvNode::is_applying_in_time`] can check whether
/// the committed entries were applied in time.
async fn sample_commit_index(node: Arc<KvNode>) {
    let mut tick = tokio::time::interval(COMMIT_SAMPLE_INTERVAL);
    while !node.is_stopping() {
        tick.tick().await;
        let Some(raft) = node.raft() else { return };
        let status = raft.handle.status();
        raft.last_leader_contact(&status);
        let mut samples = raft.commit_samples.lock().unwrap_or_else(PoisonError::into_inner);
        let committed = match (samples.back(), known_commit_index(&status.core)) {
            // An election makes this node forget how far the last leader had committed, so do not
            // go below the previous sample.
            (Some((_, previous_sample)), _) => status.core.leader_commit.max(*previous_sample),
            (None, Some(first)) => first,
            (None, None) => continue,
        };
        samples.push_back((Instant::now(), committed));
        while COMMIT_SAMPLES_MAX < samples.len() {
            samples.pop_front();
        }
    }
}

/// The commit index of the cluster, or `None` if it is unknown. This node knows the index when it
/// has a leader and has itself committed an entry of the current term (Raft thesis, section 6.4).
fn known_commit_index(status: &Status) -> Option<Index> {
    let is_known = status.leader.is_some() && status.committed_term == status.term;
    is_known.then_some(status.leader_commit)
}
