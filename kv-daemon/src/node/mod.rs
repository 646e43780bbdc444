//! The state of this node, and all code that is trusted with its store.
//!
//! The store, the log and the trusted client are private to this module. So a front gets at keys only through
//! a request or a view (`requests`), or a watch, and changes the cluster only through `admin`. Each of
//! these takes a client, and only `access` makes one. `facts` has what needs no client.

pub mod access;
pub mod admin;
pub mod events;
mod facts;
pub mod gauges;
pub mod observe;
pub mod requests;
mod revision_times;
pub mod standing;
pub mod tasks;
pub mod ticks;
pub mod watches;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use carp::ClusterName;
use kv_api::failure::Reason;
use kv_client::internal::reloadable::Reloadable;
use kv_client::tls::ClientTls;
use kv_service::revision_times::RevisionTimes;
use kv_service::store::Store;
use kv_service::store::files::Layout;
use kv_service::store::level::LEVEL_MAX;
use kv_service::store::shared::SharedStore;
use kv_service::upload::turns::Turns;
use kv_service::watch::registry::Watches;
use raft_core::cluster::{Driver, Settings};
use raft_core::internal::Deadlines;
use raft_core::internal::bootstrap::{Identity, PeerSpec};
use raft_core::node::{Handle, NodeStatus};
use raft_core::types::{ClusterId, Index, NodeId, Time};
use tokio::sync::{mpsc, watch};

use crate::config::memory::Shares;
use crate::connection::pool::{Pool, Pools};
use crate::lifecycle::{Lifecycle, Stage};
use crate::node::access::token_file::Tokens;
use crate::node::gauges::quota::Quota;
use crate::node::requests::uploads::Uploads;
use crate::node::requests::value_reader::ValueReader;
use crate::sharding::ShardingState;
use crate::telemetry::load::Load;
use crate::telemetry::prometheus::Histogram;
use crate::telemetry::role_history::RoleHistory;
use crate::transport::Peers;

pub use self::requests::calls::{FORWARD_GRACE, ForwardedRequests, RequestOrigin};

/// The polling interval of a request that waits for the Raft node to start, or for a leader.
/// Polling is needed because not every change triggers a notification.
const RECHECK_INTERVAL: Duration = Duration::from_millis(25);
/// How long clients wait for a restarted node to catch up.
const START_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long a request may take, unless it says otherwise.
pub(crate) const REQUEST_TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// The state of this node, from the start of the process to its end.
pub struct KvNode {
    /// This node's name and id, and the address at which clients and other nodes reach it.
    pub me: Identity,
    pub election_timeout: Duration,
    pub value_bytes_max: u64,
    pub quota: Quota,
    /// The limits that the users of this node share.
    pub pools: Pools,
    pub load: Arc<Load>,
    scatter_permits: Arc<Pool>,
    /// As of the start. [`KvNode::current_shares`] follows the machine.
    pub shares: Shares,
    /// Whether the process is about to exceed the memory that it may use, whatever the shares say.
    is_out_of_memory: AtomicBool,
    pub started_at: Instant,
    pub lifecycle: Lifecycle,
    /// The time from each proposal until its outcome is known.
    pub commit_durations: Histogram,
    pub elections_won: AtomicU64,
    pub role_history: RoleHistory,
    /// What this node knows of the shard map and of the other clusters.
    pub sharding: ShardingState,
    /// The clients that wait for changes.
    pub watches: Arc<Watches>,
    /// How nodes and clients connect.
    pub tls: NodeTls,
    /// The settings, as `/config` shows them.
    pub settings: serde_json::Value,
    /// Set as soon as the data directory belongs to a cluster, which is before the node serves
    /// requests.
    cluster: OnceLock<ClusterId>,
    raft: OnceLock<RunningRaft>,
    integrity: Mutex<gauges::integrity::Integrity>,
    surroundings: Mutex<gauges::surroundings::Surroundings>,
    /// The tokens of `--auth-file`.
    pub tokens: Option<Reloadable<Tokens>>,
    /// `None` if the settings check clients, or let everybody in.
    pub own_names: Option<access::outsiders::OwnNames>,
    token_gate: AtomicU8,
    pub rights: access::rights::RightsState,
    /// Whether every write gets into the audit log.
    pub audits_writes: bool,
    /// The highest level that the flags allow.
    pub level_max: u32,
    streamed_puts: requests::uploads::StreamedPuts,
    driver: Mutex<Driver>,
    /// What `driver` said after its last step.
    is_fenced: AtomicBool,
    /// The same, for its restraint.
    is_restrained: AtomicBool,
    /// Leads to the task that can restart this node.
    pub join_orders: OnceLock<mpsc::Sender<JoinOrder>>,
    /// Whether this node has just formed its cluster, and waits for the level to rise.
    is_raising_level: AtomicBool,
    is_stopping: AtomicBool,
    /// Whether the data directory has ever held data of release ac9c422.
    comes_from_ac9c422: AtomicBool,
    /// Signals every change of leadership.
    leadership_changes: watch::Sender<()>,
}

/// Asks for a restart as a new member of another cluster.
pub struct JoinOrder {
    pub members: Vec<PeerSpec>,
    pub wants_to_vote: bool,
    /// Whether it comes from `--join`, so that a plain restart would only repeat it.
    pub is_from_flag: bool,
}

/// Whether and how peers and clients use TLS to connect to the nodes of this cluster.
#[derive(Debug, Default)]
pub struct NodeTls {
    /// The certificates for connections between nodes, if those use TLS.
    pub between_nodes: Option<Arc<ClientTls>>,
    /// Whether clients use TLS.
    pub is_used_by_clients: bool,
    /// Whether clients have certificates, which name their users.
    pub names_clients: bool,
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

/// The Raft node once it has started, with its store and its connections to peers.
pub struct RunningRaft {
    pub cluster: ClusterId,
    handle: Handle<SharedStore>,
    /// The store, to which the Raft node applies the log.
    store: SharedStore,
    peers: Peers,
    pub reader: ValueReader,
    /// Held while a change of the members or the reservations is decided. The value says whether a
    /// command for a reservation was proposed, and may still be applied.
    pub roster_lock: tokio::sync::Mutex<bool>,
    uploads: Uploads,
    /// The time at which this node last heard from a leader, on the Raft node's clock; 0 if never.
    /// The time is kept here because Raft forgets it when there is no leader.
    last_leader_contact_ns: AtomicU64,
    /// The end of the log at the start, or 0 once the store has been current.
    catch_up_index: AtomicU64,
    /// See [`kv_service::call::Call::probe`].
    last_failed_relay: AtomicU64,
    /// The recorded commit indexes of the last seconds, oldest first. Empty until this node has
    /// learned the commit index after its start.
    commit_samples: Mutex<VecDeque<(Instant, Index)>>,
    revision_times: Mutex<RevisionTimes>,
}

impl KvNode {
    /// Creates a node that does not belong to a cluster yet.
    pub fn new(
        me: Identity,
        (cluster_settings, election_timeout): (Settings, Duration),
        value_bytes_max: u64,
        shares: Shares,
        sharding: ShardingState,
        tls: NodeTls,
        settings: serde_json::Value,
    ) -> KvNode {
        let pools = Pools::default();
        let driver = Driver::new(me.clone(), cluster_settings, Time(0));
        KvNode {
            scatter_permits: pools.add("lists across clusters", requests::scatter::LISTS),
            pools,
            load: Load::new(settings["encrypted"] == true),
            driver: Mutex::new(driver.with_election_timeout(election_timeout)),
            me,
            election_timeout,
            value_bytes_max,
            quota: Quota::new(&shares),
            shares,
            is_out_of_memory: AtomicBool::new(false),
            started_at: Instant::now(),
            lifecycle: Lifecycle::default(),
            commit_durations: Histogram::default(),
            elections_won: AtomicU64::new(0),
            role_history: RoleHistory::default(),
            sharding,
            watches: Arc::default(),
            tls,
            audits_writes: settings["audit_writes"] == true,
            settings,
            cluster: OnceLock::new(),
            raft: OnceLock::new(),
            integrity: Mutex::default(),
            surroundings: Mutex::default(),
            tokens: None,
            own_names: None,
            level_max: LEVEL_MAX,
            token_gate: AtomicU8::default(),
            rights: access::rights::RightsState::default(),
            streamed_puts: Mutex::default(),
            is_fenced: AtomicBool::new(false),
            is_restrained: AtomicBool::new(false),
            join_orders: OnceLock::new(),
            is_raising_level: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            comes_from_ac9c422: AtomicBool::new(false),
            leadership_changes: watch::channel(()).0,
        }
    }

    /// How long this node waits for other nodes in work of its own.
    pub(crate) fn deadlines(&self) -> Deadlines {
        Deadlines::new(self.election_timeout)
    }

    /// The same, for a client that waits until `deadline`.
    pub(crate) fn deadlines_until(&self, deadline: Instant) -> Deadlines {
        self.deadlines().within(deadline.saturating_duration_since(Instant::now()))
    }

    /// The same, for a client whose deadline is not known.
    pub(crate) fn deadlines_for_client(&self) -> Deadlines {
        self.deadlines().within(REQUEST_TIMEOUT_DEFAULT)
    }

    /// The Raft node; `None` if it has not started yet.
    pub fn raft(&self) -> Option<&RunningRaft> {
        self.raft.get()
    }

    /// Refuses whatever involves other clusters, unless this cluster is the member that the shard map means.
    pub fn require_original(&self) -> Result<(), Reason> {
        self.verdict().check_speaking_with(&self.require_raft()?.store)
    }

    pub fn set_comes_from_ac9c422(&self, is_old: bool) {
        self.comes_from_ac9c422.store(is_old, Ordering::Relaxed);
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
                result.is_err() && self.driver().is_alone() && Instant::now() < deadline;
            if !is_worth_waiting {
                return result;
            }
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    }

    /// Called once, when the Raft node has started. Also starts the tasks that monitor the Raft
    /// node, so this function must be called inside the async runtime.
    pub fn set_raft(self: &Arc<KvNode>, raft: RunningRaft) {
        let events = raft.handle.events();
        self.sharding.remote_clusters.set_store(raft.store.clone());
        let pins = Arc::clone(raft.store.pins());
        let (watches, pinned_bytes_max) = (Arc::clone(&self.watches), self.shares.pinned);
        let store_changed = Arc::new(tokio::sync::Notify::new());
        let notifier = Arc::clone(&store_changed);
        raft.store.set_listener(move |notice| {
            if watches.on_store_notice(notice, pins.compacted_bytes(), pinned_bytes_max) {
                notifier.notify_one();
            }
        });
        let waking = watches::run(
            Arc::clone(&self.watches),
            store_changed,
            raft.handle.clone(),
            raft.store.clone(),
        );
        self.review_rivals(&raft);
        assert!(self.raft.set(raft).is_ok(), "the Raft node is started only once");
        self.spawn_watched(
            "follow elections",
            events::handle_raft_events(Arc::clone(self), events),
        );
        self.spawn_watched(
            "tell whether it is behind",
            gauges::apply_lag::sample_commit_index(Arc::clone(self)),
        );
        self.spawn_watched("note the times of changes", revision_times::run(Arc::clone(self)));
        self.spawn_watched("wake watches", waking);
    }

    /// The cluster that the data directory belongs to.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    /// Holds a request back while this node starts. A proxy would not take a refused write to another node.
    pub async fn wait_for_start(&self) {
        if !self.lifecycle.has_reached(Stage::Serving) {
            let serving = self.lifecycle.reached(Stage::Serving);
            let _ = Box::pin(tokio::time::timeout(START_WAIT_MAX, serving)).await;
        }
    }

    /// From now on, this node is not ready, and does not ask for the leadership.
    pub fn announce_stop(&self) {
        self.lifecycle.advance(Stage::HandingOver);
        self.raft().inspect(|raft| raft.handle.announce_stop());
    }

    /// Refuses new requests from now on. Requests in progress continue until the Raft node stops.
    pub fn refuse_new_requests(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.announce_stop();
        self.watches.close();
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
}

impl RunningRaft {
    pub fn close_connections(&self) {
        self.peers.stop();
    }

    pub fn new(
        cluster: ClusterId,
        handle: Handle<SharedStore>,
        store: SharedStore,
        peers: Peers,
        shares: Shares,
        repair_timeout: Duration,
    ) -> RunningRaft {
        let last_index = handle.status().core.last_entry.index.0;
        RunningRaft {
            // A new member has no log, and needs all that its cluster has.
            catch_up_index: AtomicU64::new(if last_index == 0 { u64::MAX } else { last_index }),
            reader: ValueReader::new(store.values().clone(), shares, repair_timeout),
            uploads: Mutex::new(Turns::new(Layout::STANDARD.chunk_bytes, usize::MAX)),
            cluster,
            handle,
            store,
            peers,
            roster_lock: Default::default(),
            last_leader_contact_ns: AtomicU64::new(0),
            last_failed_relay: AtomicU64::new(0),
            commit_samples: Mutex::default(),
            revision_times: Mutex::default(),
        }
    }

    /// Whether the store has, at some time since the start, had all that the log had then, or all that a leader had
    /// committed.
    fn has_caught_up(&self, status: &NodeStatus) -> bool {
        let index = self.catch_up_index.load(Ordering::Relaxed);
        if index <= status.core.applied.0 {
            return true;
        }
        let was_current = self.lag().current_at.is_some();
        if was_current {
            self.catch_up_index.store(0, Ordering::Relaxed);
        }
        was_current
    }

    /// A read-only copy of the store, unless a snapshot is replacing it.
    fn whole_view(&self) -> Result<Store, Reason> {
        self.store.unless_vacated(SharedStore::view).ok_or(Reason::Restoring)
    }

    /// If this node is a single-node cluster, returns the id of another cluster that has recently
    /// mistaken this node for one of its own members, and sent it messages.
    pub fn other_cluster_expecting_us(&self, status: &NodeStatus) -> Option<ClusterId> {
        let is_alone = status.core.membership.members().len() == 1;
        if is_alone { self.peers.foreign_cluster() } else { None }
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

/// The name of a node, or its id if it is not a member any more.
pub fn name_of(status: &NodeStatus, id: NodeId) -> String {
    let member = status.core.membership.member(id);
    member.map_or_else(|| id.to_string(), |member| member.name.clone())
}
