//! Serves a request: `kv_service::call` chooses each step, and this file carries it out.

use std::future::ready;
use std::num::NonZeroU64;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use carp::Ownership;
use futures_util::FutureExt;
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::keys::ReadLevel;
use kv_service::call::admission::Admission;
use kv_service::call::kind::needs_upload;
use kv_service::call::read::failure_of_loading;
use kv_service::call::readiness::Readiness;
use kv_service::call::relay::needs_current_store;
use kv_service::call::rights::{probe_to_forward, request_to_forward, user_of, with_user};
use kv_service::call::{
    Call, ForwardResult, HOPS_MAX, Input, Limits, LocalView, Phase, Step, is_cut_off,
};
use kv_service::reference::{Records, Reference};
use kv_service::request::{Answer, Request};
use kv_service::rights::Envelope;
use kv_service::store::files::Layout;
use kv_service::store::files::copies::replace_copies;
use kv_service::watch::registry::gets_changes;
use raft_core::node::NodeStatus;
use raft_core::types::{NodeId, Time};
use tokio::runtime::Handle;

use crate::connection::batched_wake::with_batched_wake;
use crate::connection::body::SMALL_BODY_BYTES;
use crate::node::access::client::Client;
use crate::node::{KvNode, RECHECK_INTERVAL, RunningRaft};
use crate::sharding::read_details::ReadDetails;
use crate::sharding::written_in::WrittenIn;
use crate::spawn;
use crate::transport::{LocalNode, Service};

/// How long past the deadline this node waits for the answer to a forwarded request. The other node
/// might answer as late as the deadline, and that answer can still tell whether a write was
/// applied.
pub const FORWARD_GRACE: Duration = Duration::from_millis(200);
/// How long an old leader has to show that it still runs, after a new one is elected. For a write, it gets at least
/// `--election-timeout`. With a smaller value, more writes end with an unknown outcome when leadership is
/// transferred. With a larger value, clients wait longer for a leader that hangs.
const REPLACED_LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// How long an answer of the leader waits until this node has its values.
const APPLY_WAIT_MAX: Duration = Duration::from_millis(250);

/// Where a request comes from.
#[derive(Clone, Debug)]
pub struct RequestOrigin {
    pub client: Client,
    /// How many times other nodes have forwarded the request.
    pub hops: u8,
    /// The epoch (version number) of the client's own shard map, if it keeps one.
    pub map_epoch: Option<NonZeroU64>,
    /// Whether the caller reads this node's store next, so that no other member may answer.
    pub is_barrier: bool,
    /// Whether the caller loads values itself, so that the answer may have references.
    pub takes_references: bool,
    pub written_in: Option<WrittenIn>,
}

impl RequestOrigin {
    /// A client without a shard map, which has asked this node.
    pub fn of(client: Client) -> RequestOrigin {
        RequestOrigin {
            client,
            hops: 0,
            map_epoch: None,
            is_barrier: false,
            takes_references: false,
            written_in: None,
        }
    }

    pub(in crate::node) fn of_node() -> RequestOrigin {
        RequestOrigin::of(Client::trusted())
    }
}

impl KvNode {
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

    /// Like [`serve_request`](KvNode::serve_request). Calls `on_details` if another node answers.
    /// This is no `async fn`, whose future would keep room for the request beside the call that has it.
    pub fn serve_with_details(
        &self,
        request: Request,
        deadline: Instant,
        origin: RequestOrigin,
        mut on_details: impl FnMut(ReadDetails),
    ) -> impl Future<Output = Result<Answer, Failure>> {
        let Some(raft) = self.raft() else {
            return self.serve_when_started(request, deadline, origin).left_future();
        };
        let limits = Limits { value_bytes_max: self.value_bytes_max };
        let audit = origin.client.audit(&request, self.audits_writes, self.load.hides_keys);
        let call = Call::new(request, raft.handle.time_of(deadline), origin.hops, limits)
            .with_client_epoch(origin.map_epoch.map(NonZeroU64::get))
            .with_relay(!origin.is_barrier);
        let mut call = with_user(call, origin.client.principal().clone());
        let RequestOrigin { takes_references, written_in, .. } = origin;
        let answering = async move {
            let mut input = Input::Begin;
            // Read the clock only once per step, because reading it takes longer than a typical step.
            let mut now = raft.handle.now();
            let result = loop {
                let (step, leader) = {
                    let (ownership, status) = (raft.store.ownership(), raft.handle.status());
                    let mut view = self.local_view(raft, &status, ownership.as_deref());
                    if needs_current_store(call.request()) {
                        view.last_leader_contact = raft.lag().current_at;
                    }
                    let admission = self.admission(raft, self.readiness_at(&status));
                    (admission.step(&mut call, now, &view, input), view.leader)
                };
                input = match step {
                    Step::Answer(result) => {
                        if let Err(Failure { reason: Reason::Moved(_), .. }) = &result {
                            self.sharding.redirected_requests.fetch_add(1, Ordering::Relaxed);
                        }
                        if let Err(Failure { reason: Reason::MapRefused { .. }, .. }) = &result {
                            let epoch = raft.store.map_epoch().unwrap_or(0);
                            self.sharding.epoch_at_refusal.store(epoch, Ordering::Relaxed);
                        }
                        if let (Some(written_in), Ok(answer)) = (&written_in, &result) {
                            written_in.note_local(
                                answer,
                                &raft.store,
                                leader == Some(self.me.node_id),
                            );
                        }

                        break result;
                    }
                    Step::Read if call.reads_files() => {
                        match Box::pin(read_files(raft, &call, now)).await {
                            Some(result) => break result,
                            None => Input::WrongCluster,
                        }
                    }
                    Step::Read => match call.read(now, &raft.store) {
                        Some(result) => break result,
                        None => Input::WrongCluster,
                    },
                    Step::Propose(command)
                        if needs_upload(&command, Some(&call), Layout::STANDARD) =>
                    {
                        Box::pin(self.wait_for_first_layout(raft, deadline)).await;
                        let outcome =
                            Box::pin(raft.propose_in_chunks(command, call.reads_files(), deadline))
                                .await;
                        Input::Proposed(
                            outcome.map_err(|it| not_applied_failure(call.request(), it))?,
                        )
                    }
                    Step::Propose(command) => Input::Proposed(
                        with_batched_wake(raft.handle.propose(command, Some(deadline))).await,
                    ),
                    Step::ReadBarrier => Input::ReadBarrier(
                        with_batched_wake(raft.handle.read_barrier(Some(deadline))).await,
                    ),
                    Step::Forward { to, hops } => {
                        let forwarding = self.forward(raft, to, &call, deadline, hops);
                        // The futures of rare steps are boxed, here and below, to keep the future of
                        // each request small.
                        let result = Box::pin(forwarding).await;
                        if let ForwardResult::Answered(Ok(Answer::Got { .. })) = result {
                            on_details(ReadDetails::default());
                        }
                        Input::Forwarded(result)
                    }
                    Step::ForwardToCluster { cluster, urls, hops } => {
                        self.sharding.forwarded_requests.fetch_add(1, Ordering::Relaxed);
                        let forwarding = async {
                            let request = (user_of(&call), call.request());
                            let (remote, give_up_at) =
                                (&self.sharding.remote_clusters, deadline + FORWARD_GRACE);
                            remote
                                .forward(&cluster, &urls, request, deadline, give_up_at, hops)
                                .await
                        };
                        let answer = Box::pin(forwarding).await;
                        if let ForwardResult::Answered(Ok(_)) = answer.result {
                            on_details(answer.details);
                            written_in.as_ref().inspect(|it| it.note_remote(answer.written_in));
                        }
                        Input::Forwarded(answer.result)
                    }
                    Step::WaitToRetry { until } => {
                        Box::pin(self.wait_to_retry(raft, &mut call, leader, until)).await
                    }
                };
                let step_started_at = std::mem::replace(&mut now, raft.handle.now());
                if matches!(input, Input::Proposed(_)) {
                    self.commit_durations.observe(now.since(step_started_at));
                }
            };
            self.count_if_delayed_by_move(&call);
            let loading = {
                // What is borrowed outside of this block would take room in the future.
                let result: Result<Answer, Failure> = result;
                if let Some(line) = audit {
                    line.finish(result.as_ref());
                }
                let mut answer = result?;
                match takes_references {
                    true if has_copies(raft, &mut answer) => {
                        without_copies(raft, call.request().clone(), answer).boxed()
                    }
                    false if answer.load_cached(raft.store.values()) != 0 => {
                        raft.reader.load(answer).boxed()
                    }
                    _ => return Ok(answer),
                }
            };
            loading.await.map_err(|failure| failure_of_loading(call.request(), failure))
        };
        answering.right_future()
    }

    /// Carries out [`Step::WaitToRetry`], with the call's probe if it has one.
    async fn wait_to_retry(
        &self,
        raft: &RunningRaft,
        call: &mut Call,
        leader: Option<NodeId>,
        until: Time,
    ) -> Input {
        let time_left = until.since(raft.handle.now());
        let wait = self.wait_for_leader_change(raft, leader, time_left);
        let last_failed = NodeId(raft.last_failed_relay.load(Ordering::Relaxed));
        let probe = call.probe(self.me.node_id, &raft.handle.status().core.membership, last_failed);
        if let Some((to, probe)) = probe {
            let answer_by = Instant::now() + time_left;
            let probe = probe_to_forward(call, &probe, &raft.store);
            let result = raft.peers.forward(to, probe, answer_by, wait, HOPS_MAX).await;
            if !matches!(result, ForwardResult::Answered(Ok(_))) {
                raft.last_failed_relay.store(to.0, Ordering::Relaxed);
            }
            return Input::Forwarded(result);
        }
        wait.await;
        Input::Waited
    }

    /// See [`is_cut_off`].
    pub fn is_cut_off(&self) -> bool {
        self.raft().is_some_and(|raft| {
            is_cut_off(raft.handle.now(), &self.local_view(raft, &raft.handle.status(), None))
        })
    }

    /// Whether this node knows a leader, but does not get its entries.
    pub fn is_stalled(&self) -> bool {
        self.raft().is_some_and(|raft| {
            let leader = raft.status().leader();
            leader.is_some() && !gets_changes(raft.now(), leader, raft.lag())
        })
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
                || self.is_removed(&status)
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
        call: &Call,
        deadline: Instant,
        hops: u8,
    ) -> ForwardResult {
        let give_up = async {
            tokio::select! {
                () = tokio::time::sleep_until((deadline + FORWARD_GRACE).into()) => {}
                () = self.wait_for_leader_replacement(raft, leader, call.request()) => {}
            }
        };
        raft.peers
            .forward(leader, request_to_forward(call, &raft.store), deadline, give_up, hops)
            .await
    }

    /// Waits until a node other than `leader` is elected, and then for as long as `leader` may still answer.
    async fn wait_for_leader_replacement(
        &self,
        raft: &RunningRaft,
        leader: NodeId,
        request: &Request,
    ) {
        let mut changes = self.leadership_changes.subscribe();
        while raft.handle.status().leader().is_none_or(|current| current == leader) {
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
        let timeout = tokio::time::sleep(REPLACED_LEADER_TIMEOUT);
        // It learns the outcome of a write only with the first commit of its successor.
        if request.is_write() && Box::pin(is_answering(raft, leader, self.deadlines().brief)).await
        {
            tokio::time::sleep(self.deadlines().work).await;
        }
        timeout.await;
        // A leader that has left because it is slow answers late, but it does.
        while request.is_write() && raft.handle.is_slow_peer(leader) {
            tokio::time::sleep(REPLACED_LEADER_TIMEOUT).await;
        }
    }

    pub(in crate::node) fn admission<'a>(
        &'a self,
        raft: &'a RunningRaft,
        readiness: Readiness,
    ) -> Admission<'a> {
        Admission {
            store: &raft.store,
            cluster_id: raft.cluster.0,
            quota: &self.quota.meter,
            answer_bytes_max: self.shares.answers,
            is_out_of_memory: self.is_out_of_memory.load(Ordering::Relaxed),
            comes_from_ac9c422: self.comes_from_ac9c422.load(Ordering::Relaxed),
            readiness,
        }
    }

    /// Collects the state of this node that `Call::step` needs to choose the next step.
    #[inline]
    fn local_view<'a>(
        &self,
        raft: &RunningRaft,
        status: &NodeStatus,
        ownership: Option<&'a Ownership>,
    ) -> LocalView<'a> {
        // The phase follows the Raft node, so that accepted requests go on after new ones are refused.
        let phase = if status.is_stop_requested || status.failure.is_some() {
            Phase::Stopping
        } else if status.is_restoring {
            Phase::Restoring
        } else if raft.has_caught_up(status) {
            Phase::Serving
        } else {
            Phase::CatchingUp
        };
        let last_leader_contact = raft.last_leader_contact(status);
        let leader_term = status.core.is_ready_leader.then_some(status.core.term);
        let (me, leader) = (self.me.node_id, status.leader());
        LocalView { me, leader, leader_term, last_leader_contact, phase, ownership }
    }
}

/// Serves the requests that other nodes forward to this one.
pub struct ForwardedRequests {
    pub node: Arc<KvNode>,
    /// The runtime for reads that may be slow. It serves no connections.
    pub background: Handle,
}

impl Service for ForwardedRequests {
    fn call(
        &self,
        envelope: Envelope,
        time_left: Duration,
        hops: u8,
    ) -> Pin<Box<dyn Future<Output = Result<Answer, Failure>> + Send>> {
        let (node, (user, request)) = (Arc::clone(&self.node), envelope.open());
        if node.is_stopping() {
            return Box::pin(ready(Err(not_applied_failure(&request, Reason::ShuttingDown))));
        }
        let may_be_slow = matches!(
            request,
            Request::Get { revision: Some(_), .. } | Request::List { revision: Some(_), .. }
        ) || matches!(&request, Request::Transaction { command, .. } if command.only_reads());
        let background = may_be_slow.then(|| self.background.clone());
        let work = node.lifecycle.begin_work();
        let answering = async move {
            let _work = work;
            let origin = RequestOrigin { hops, ..RequestOrigin::of(Client::new(user, None)) };
            node.serve_request(request, Instant::now() + time_left, origin).await
        }
        .boxed();
        match background {
            Some(runtime) => Box::pin(async move { spawn::run_on(&runtime, answering).await }),
            None => answering,
        }
    }
}

/// Sends a read whose time is over, which a node refuses at once.
async fn is_answering(raft: &RunningRaft, node: NodeId, timeout: Duration) -> bool {
    let read = Request::Get {
        key: "\0".into(),
        revision: None,
        level: ReadLevel::Stale { max_stale: None },
    };
    let give_up = tokio::time::sleep(timeout);
    matches!(
        raft.peers.forward(node, read.into(), Instant::now(), give_up, HOPS_MAX).await,
        ForwardResult::Answered(_)
    )
}

/// Carries out a [`Step::Read`] that may wait for the disk.
async fn read_files(raft: &RunningRaft, call: &Call, now: Time) -> Option<Result<Answer, Failure>> {
    let (call, store) = (call.clone(), raft.store.clone());
    let read = move || call.read(now, &store).transpose();
    raft.reader.for_sorting().run(read).await.transpose()
}

/// Whether the answer to a transaction has large values that this node may have in its files.
fn has_copies(raft: &RunningRaft, answer: &mut Answer) -> bool {
    let Answer::Transaction(result) = answer else { return false };
    let mut has_large_value = false;
    result.for_each_record(&mut |record| {
        has_large_value |= !record.is_reference() && SMALL_BODY_BYTES < record.value.len() as u64;
    });
    has_large_value && raft.store.layout().is_some()
}

async fn without_copies(
    raft: &RunningRaft,
    request: Request,
    answer: Answer,
) -> Result<Answer, Failure> {
    // The values were written before this transaction, but may not be applied here yet.
    let revision = if let Answer::Transaction(it) = &answer { it.revision } else { 0 };
    let deadline = Instant::now() + APPLY_WAIT_MAX;
    while raft.store.revision() + 1 < revision && Instant::now() < deadline {
        tokio::time::sleep(RECHECK_INTERVAL / 5).await;
    }
    let view = raft.store.view();
    let replacing = raft.reader.run_with(answer, move |answer| {
        replace_copies(&view, &request, answer, SMALL_BODY_BYTES as usize);
        Ok(())
    });
    Ok(replacing.await?.0)
}

/// The failure for a request that had no effect. Only the failure of a write has an outcome.
fn not_applied_failure(request: &Request, failure: impl Into<Failure>) -> Failure {
    failure.into().with_outcome(request.is_write().then_some(Outcome::NotApplied))
}
