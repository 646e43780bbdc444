//! How a node serves one request, without IO.
//!
//! A [`Call`] says what to do next ([`Step`]). Its *driver* (the server with sockets and timers, or
//! the simulator) carries out the step and reports the result ([`Input`]). This module has all the
//! rules that decide what a client may be told:
//!
//! - A write is sent again only if the earlier attempt was certainly not applied. If the attempt
//!   might have been applied, the call ends with the outcome `unknown`.
//! - The call reports the outcome `not_applied` in only two cases: it has not proposed or forwarded
//!   the write, or the receiver of the write (Raft or another node) has reported `not_applied`.
//! - A read changes nothing, so it is safe to retry until its deadline, and a failed read reports
//!   no outcome. Any node can serve a linearizable read: the node waits until its store has every
//!   acknowledged write (a read barrier), and then reads that store. The exceptions are requests
//!   that renew or show a lease: they are forwarded to the leader, because only the leader knows
//!   how much time a lease has left.
//! - A request for a key that another cluster owns is forwarded to that cluster. A client that
//!   keeps its own shard map (the table of which cluster owns which keys) is told the owner
//!   instead. The shard map of this node may be outdated, so the store checks ownership again when
//!   it executes the request. While the key's slot (group of keys) is being handed over to another
//!   cluster (a *move*), the request waits.
//! - A request waits for a leader for at most [`LEADER_WAIT_MAX`], and never past its deadline. It
//!   is forwarded at most [`HOPS_MAX`] times.
//! - A write waits for the end of a backup's pause, and is refused if its node has no room for it
//!   (`admission`), or its prefix has none (`prefix_quota`).
//! - A write whose entries have no effect is proposed only a few times (`contention`).
//! - A request about a lease that has moved follows it, and its id stays in use (`moved_leases`).
//! - A stale read waits a moment for the writes that its node has acknowledged (`own_writes`).
//! - A node that is cut off from its leader serves through a member that is not (`relay`).
//! - A request is served only if its node knows enough (`readiness`), and its user may send it (`rights`).
//!
//! ```text
//!   Begin
//!     |
//!     v
//!   attempt <-------------- WaitToRetry <-------- no leader, or refused and certainly not applied
//!     |
//!     |-- key of another cluster -------> ForwardToCluster ---> Answer
//!     |-- write, this node leads -------> Propose ------------> Answer
//!     |-- write, another node leads ----> Forward ------------> Answer
//!     |-- linearizable read ------------> ReadBarrier --------> Read
//!     |-- stale read -----------------------------------------> Read
//!     '-- no leader is known -----------> WaitToRetry
//! ```

pub mod admission;
mod answer;
pub(crate) mod contention;
pub mod entrance;
mod interface;
pub mod kind;
mod moved_leases;
pub(crate) mod own_writes;
mod prefix_quota;
pub mod read;
pub mod readiness;
mod rehearsal;
pub mod relay;
pub mod rights;
pub mod room;
pub mod view;

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use carp::ClusterName;
use kv_api::failure::{Denial, Failure, Outcome, Reason, Unready};
use kv_api::keys::{ReadLevel, TransactionResult};
use raft_core::consensus::event::{ProposalRefusal, ReadRefusal};
use raft_core::proposals::{self, UnknownOutcomeCause};
use raft_core::types::{Index, NodeId, Term, Time};

use self::answer::is_answer_to;
use self::contention::{Claim, UNPREPARED_MAX};
use self::moved_leases::{Validity, key_of_departed_lease};
use crate::destination::{Arrival, Destination, destination};
use crate::quota::Reservation;
use crate::quota::holds::HeldRoom;
use crate::reference::{Records, Reference};
use crate::request::{Answer, Request};
use crate::rights::Principal;
use crate::shard_messages::ShardRequest;
use crate::store::answers::{is_void, retry_after_move};
use crate::store::command::Reply;
use crate::store::ownership::WrongCluster;

pub use self::answer::answer_of;
pub use self::interface::{ForwardResult, Input, Limits, LocalView, Phase, Step};
pub use self::relay::is_cut_off;

/// The maximum number of times that a request is forwarded between nodes. While the leader changes,
/// two nodes may each take the other for the leader, and send a request back and forth. This limit
/// ends such a loop. With a smaller limit, more requests would fail during a change of leader.
pub const HOPS_MAX: u8 = 3;

/// How long a request waits for a leader before it fails. With a shorter wait, clients get errors
/// during an election. With a longer one, requests pile up while there is no majority.
pub const LEADER_WAIT_MAX: Duration = Duration::from_secs(2);

/// The pause before a retry when the known leader refused the request or could not be reached. The
/// retry comes earlier if another leader becomes known.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The pause before a retry while the key is being handed over to another cluster, which takes a
/// few commits. After [`MOVE_PAUSES_MAX`] such pauses, [`RETRY_PAUSE`] is used instead.
const MOVE_RETRY_PAUSE: Duration = Duration::from_millis(2);
const MOVE_PAUSES_MAX: u8 = 50;

/// The state of one request while a node serves it.
#[derive(Clone, Debug)]
pub struct Call {
    request: Request,
    user: Principal,
    /// Whether a write has passed a read barrier.
    has_caught_up: bool,
    deadline: Time,
    hops: u8,
    /// How often the call has waited for a move, up to [`MOVE_PAUSES_MAX`].
    move_pause_count: u8,
    limits: Limits,
    /// The epoch (version number) of the client's own shard map, if the client keeps one.
    client_epoch: Option<NonZeroU64>,
    /// The other cluster that the request was last forwarded to; `None` if it went to the leader of
    /// this cluster. Boxed, to keep the future of each request small.
    target_cluster: Option<Box<ClusterName>>,
    stage: Stage,
    /// This node's term as leader when the read barrier began; 0 if this node did not lead.
    barrier_term: Term,
    /// The time at which the call gives up waiting for a leader, a move or another cluster. Never,
    /// until the first wait.
    wait_deadline: Time,
    /// Whether it has waited for the pause of a backup, which renews `wait_deadline` once.
    has_met_pause: bool,
    /// The reason for the current or most recent wait. It is reported if the deadline passes.
    wait_reason: Reason,
    may_use_relay: bool,
    orders_values: bool,
    /// How many of its entries were not prepared for the state that they met.
    unprepared_count: u8,
    claim: Option<Arc<Claim>>,
    /// The member that was last probed.
    relay: NodeId,
    /// The room in the quota for the proposal that is under way.
    reservation: Option<Arc<Reservation>>,
    /// The same in the quotas for prefixes.
    prefix_room: HeldRoom,
    /// Boxed like `target_cluster`.
    preparation: Option<Box<Preparation>>,
}

/// What a call does before it serves its request.
#[derive(Clone, Debug)]
enum Preparation {
    /// A stale read waits for this revision, until that time.
    AwaitingWrite(u64, Time),
    /// The call looks up the id of a lease, and this grant waits.
    LookingUpId(Box<Call>, Validity),
    IdIsFree(Validity),
}

/// What a call is about to do. Each of the first three has a list of checks in `admission`.
enum Intent {
    Read,
    Propose,
    Forward(Step),
    Other(Step),
}

/// The step whose result is expected next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    New,
    Proposing,
    AtBarrier,
    Reading,
    Forwarding,
    Waiting,
    /// Waiting, with a probe under way.
    Probing,
    Finished,
}

impl Call {
    /// Starts a call. `hops` is how many times other nodes have forwarded the request; 0 if it
    /// comes from a client.
    pub fn new(request: Request, deadline: Time, hops: u8, limits: Limits) -> Call {
        Call {
            user: Principal::implied_by(&request),
            request,
            has_caught_up: false,
            deadline,
            hops,
            move_pause_count: 0,
            limits,
            client_epoch: None,
            target_cluster: None,
            stage: Stage::New,
            barrier_term: Term(0),
            wait_deadline: Time::NEVER,
            has_met_pause: false,
            wait_reason: Reason::NoLeader,
            may_use_relay: false,
            orders_values: false,
            unprepared_count: 0,
            claim: None,
            relay: NodeId(0),
            reservation: None,
            prefix_room: HeldRoom::default(),
            preparation: None,
        }
    }

    /// Sets the epoch of the client's own shard map. If a client with a shard map asks for a key of
    /// another cluster, the call redirects the client to the owner instead of forwarding.
    pub fn with_client_epoch(self, client_epoch: Option<u64>) -> Call {
        // Epochs begin at 1, so 0 and 1 redirect alike.
        let client_epoch = client_epoch.map(|it| NonZeroU64::new(it).unwrap_or(NonZeroU64::MIN));
        Call { client_epoch, ..self }
    }

    /// The request.
    pub fn request(&self) -> &Request {
        &self.request
    }

    /// Whether the request has had to wait because its key was moving to another cluster.
    pub fn has_waited_for_move(&self) -> bool {
        0 < self.move_pause_count
    }

    /// Whether [`Call::read`] may wait for the disk; for a write, whether its command needs a
    /// [`Proposal`](crate::upload::Proposal) whatever its size.
    pub fn reads_files(&self) -> bool {
        self.orders_values
            || matches!(&self.request, Request::Shard(it) if matches!(**it, ShardRequest::Piece { .. }))
    }

    /// The time by which the client wants an answer.
    pub fn deadline(&self) -> Time {
        self.deadline
    }

    /// Takes the result of the last step and returns the next step. `view` is the current state of
    /// the node.
    ///
    /// # Panics
    /// If `input` is not a result of the last step, or if the call has already returned its answer.
    pub fn step(&mut self, now: Time, view: &LocalView<'_>, input: Input) -> Step {
        let intent = self.advance(now, view, input);
        self.step_for(intent)
    }

    fn step_for(&self, intent: Intent) -> Step {
        match intent {
            Intent::Read => Step::Read,
            Intent::Propose => Step::Propose(self.encode_command()),
            Intent::Forward(step) | Intent::Other(step) => step,
        }
    }

    fn advance(&mut self, now: Time, view: &LocalView<'_>, input: Input) -> Intent {
        match (self.stage, input) {
            (Stage::New, Input::Begin) => match self.validate() {
                Ok(()) => self.attempt(now, view),
                Err(reason) => self.fail(reason, Outcome::NotApplied),
            },
            (Stage::Proposing, Input::Proposed(outcome)) => {
                self.on_proposal_outcome(now, view, outcome)
            }
            (Stage::Proposing, Input::QuotaReached) => {
                self.fail(Reason::Quota, Outcome::NotApplied)
            }
            (Stage::AtBarrier, Input::ReadBarrier(result)) => {
                self.on_barrier_result(now, view, result)
            }
            (Stage::Reading, Input::WrongCluster) => self.attempt(now, view),
            (Stage::Forwarding, Input::Forwarded(result)) => {
                self.on_forward_result(now, view, result)
            }
            (Stage::Probing, Input::Forwarded(result)) => self.on_probe_result(now, view, &result),
            (Stage::Waiting | Stage::Probing, Input::Waited | Input::DeadlinePassed) => {
                self.on_wait_over(now, view)
            }
            // The write that was sent may still be applied.
            (Stage::Proposing | Stage::Forwarding, Input::DeadlinePassed) => {
                self.fail(Reason::Deadline, Outcome::Unknown)
            }
            (Stage::New | Stage::AtBarrier | Stage::Reading, Input::DeadlinePassed) => {
                self.fail(Reason::Deadline, Outcome::NotApplied)
            }
            (stage, input) => panic!("{input:?} is not a result of the current step, {stage:?}"),
        }
    }

    /// Chooses the first step of a new call or of a retry. The caller must ensure that every
    /// earlier attempt has ended without being applied.
    fn attempt(&mut self, now: Time, view: &LocalView<'_>) -> Intent {
        if self.deadline <= now {
            return self.fail(Reason::Deadline, Outcome::NotApplied);
        }
        if view.phase == Phase::Stopping {
            return self.fail(Reason::ShuttingDown, Outcome::NotApplied);
        }
        let arrival = Arrival {
            client_epoch: self.client_epoch.map(NonZeroU64::get),
            is_forwarded: 0 < self.hops,
            is_move_wait_over: self.move_pause_count == MOVE_PAUSES_MAX,
        };
        match view.ownership.map(|ownership| destination(ownership, &self.request, arrival)) {
            None | Some(Destination::ThisCluster) => {}
            Some(Destination::Redirect(moved)) => {
                return self.fail(Reason::Moved(moved), Outcome::NotApplied);
            }
            Some(Destination::Forward { cluster, urls }) => {
                let target = Some(cluster.clone());
                return self.forward(target, |hops| Step::ForwardToCluster { cluster, urls, hops });
            }
            Some(Destination::Moving) => return self.wait_for_move(now),
            Some(Destination::Refuse(reason)) => return self.fail(reason, Outcome::NotApplied),
        }
        if let ReadLevel::Stale { max_stale } = self.request.read_level()
            && !self.must_catch_up(view, max_stale)
        {
            return self.read_stale(now, view, max_stale);
        }
        let Some(leader) = view.leader else {
            return self.wait_for_leader(now, view);
        };
        if self.request.is_leader_only_read() && leader == view.me && view.leader_term.is_none() {
            // This node was just elected, and has not yet committed an entry in its term.
            return self.wait_for_leader(now, view);
        }
        if !self.request.is_write() && (leader == view.me || !self.request.is_leader_only_read()) {
            self.barrier_term = view.leader_term.unwrap_or_default();
            return self.pass_barrier();
        }
        if leader != view.me {
            return self.forward(None, |hops| Step::Forward { to: leader, hops });
        }
        self.stage = Stage::Proposing;
        Intent::Propose
    }

    fn pass_barrier(&mut self) -> Intent {
        self.stage = Stage::AtBarrier;
        Intent::Other(Step::ReadBarrier)
    }

    /// Whether a stale read has to be served like a linearizable one, because the store may lack what this node has
    /// shown before. A limit on the age fails by itself, and other clusters ask again.
    fn must_catch_up(&self, view: &LocalView<'_>, max_stale: Option<Duration>) -> bool {
        view.phase == Phase::CatchingUp
            && max_stale.is_none()
            && !matches!(self.request, Request::Shard(_))
    }

    fn read_stale(
        &mut self,
        now: Time,
        view: &LocalView<'_>,
        max_stale: Option<Duration>,
    ) -> Intent {
        if view.phase == Phase::Restoring {
            return self.fail(Reason::Restoring, Outcome::NotApplied);
        }
        let time_since_contact = view.last_leader_contact.map(|contact| now.since(contact));
        let is_fresh = max_stale.is_none_or(|max| time_since_contact.is_some_and(|it| it <= max));
        if !is_fresh {
            return self
                .fail(Reason::TooStale { last_contact: time_since_contact }, Outcome::NotApplied);
        }
        self.stage = Stage::Reading;
        Intent::Read
    }

    /// Forwards the request to another cluster, or to the leader of this one if `cluster` is
    /// `None`. `make_step` builds the step to return, given the new hop count.
    fn forward(
        &mut self,
        cluster: Option<ClusterName>,
        make_step: impl FnOnce(u8) -> Step,
    ) -> Intent {
        if HOPS_MAX <= self.hops {
            return self.fail(Reason::TooManyHops, Outcome::NotApplied);
        }
        self.target_cluster = cluster.map(Box::new);
        self.stage = Stage::Forwarding;
        Intent::Forward(make_step(self.hops + 1))
    }

    fn on_proposal_outcome(
        &mut self,
        now: Time,
        view: &LocalView<'_>,
        outcome: proposals::Outcome<Reply>,
    ) -> Intent {
        match outcome {
            proposals::Outcome::Applied { reply, .. } => match reply {
                // The chunks are gone, or in the wrong cluster, and only the client can send them
                // again.
                Reply::Unprepared | Reply::WrongCluster(WrongCluster::Elsewhere)
                    if self.request.is_part_of_upload() =>
                {
                    self.fail(Reason::Busy, Outcome::NotApplied)
                }
                Reply::Unprepared => {
                    self.unprepared_count += 1;
                    // A claim that has run out is made anew.
                    self.claim.take_if(|claim| claim.until <= now);
                    match self.unprepared_count < UNPREPARED_MAX {
                        true => self.attempt(now, view),
                        false => self.fail(Reason::Busy, Outcome::NotApplied),
                    }
                }
                // The key's slot may have moved after the command was proposed. `view` shows the new
                // owner.
                Reply::WrongCluster(WrongCluster::Elsewhere) => self.attempt(now, view),
                Reply::WrongCluster(WrongCluster::Frozen) => self.wait_for_move(now),
                // Rights were turned on after the command was proposed, so it needs a guard now.
                Reply::Denied(Denial::NoToken) if self.user != Principal::Anonymous => {
                    self.attempt(now, view)
                }
                reply => self.on_applied(reply),
            },
            proposals::Outcome::Refused(refusal) => self.on_proposal_refused(now, view, refusal),
            proposals::Outcome::NotApplied if self.deadline <= now => {
                self.fail(Reason::LeaderLost, Outcome::NotApplied)
            }
            proposals::Outcome::NotApplied => {
                // The command got into a leader's log, so any earlier wait for a leader has
                // succeeded. The next wait gets the full time limit again.
                self.wait_deadline = Time::NEVER;
                self.attempt(now, view)
            }
            proposals::Outcome::Unknown(cause) => {
                let reason = match cause {
                    UnknownOutcomeCause::Deadline => Reason::Deadline,
                    UnknownOutcomeCause::CoveredBySnapshot => Reason::LeaderLost,
                    UnknownOutcomeCause::Stopped | UnknownOutcomeCause::Failed => {
                        Reason::ShuttingDown
                    }
                };
                self.fail(reason, Outcome::Unknown)
            }
        }
    }

    /// Handles a command that Raft refused to add to the log.
    fn on_proposal_refused(
        &mut self,
        now: Time,
        view: &LocalView<'_>,
        refusal: ProposalRefusal,
    ) -> Intent {
        let reason = match refusal {
            ProposalRefusal::NotLeader { leader: Some(leader) } if leader != view.me => {
                return self.forward(None, |hops| Step::Forward { to: leader, hops });
            }
            ProposalRefusal::NotLeader { .. } | ProposalRefusal::Transferring { .. } => {
                return self.wait_for_leader(now, view);
            }
            ProposalRefusal::TooLarge { bytes_max, .. } => Reason::TooLarge { bytes_max },
            ProposalRefusal::Busy => Reason::Busy,
            ProposalRefusal::NoSpace => Reason::NoSpace,
            ProposalRefusal::Deadline => Reason::Deadline,
            ProposalRefusal::Stopped => Reason::ShuttingDown,
        };
        self.fail(reason, Outcome::NotApplied)
    }

    fn on_barrier_result(
        &mut self,
        now: Time,
        view: &LocalView<'_>,
        result: Result<Index, ReadRefusal>,
    ) -> Intent {
        let reason = match result {
            // Only the leader may serve this request. This node has lost or gained the leadership
            // since the barrier began, so another leader may have confirmed it. Start over.
            Ok(_)
                if self.request.is_leader_only_read()
                    && view.leader_term.unwrap_or_default() != self.barrier_term =>
            {
                return self.attempt(now, view);
            }
            Ok(_) if self.request.is_write() => {
                self.has_caught_up = true;
                return self.attempt(now, view);
            }
            Ok(_) => {
                self.stage = Stage::Reading;
                return Intent::Read;
            }
            Err(ReadRefusal::NotLeader { .. }) => {
                return self.wait_for_leader(now, view);
            }
            Err(ReadRefusal::Busy) => Reason::Busy,
            Err(ReadRefusal::Deadline) => Reason::Deadline,
            Err(ReadRefusal::Stopped) => Reason::ShuttingDown,
        };
        self.fail(reason, Outcome::NotApplied)
    }

    fn on_forward_result(
        &mut self,
        now: Time,
        view: &LocalView<'_>,
        result: ForwardResult,
    ) -> Intent {
        match result {
            ForwardResult::Unanswered if self.request.is_write() => {
                let is_past_deadline = self.deadline <= now;
                let reason = if is_past_deadline { Reason::Deadline } else { Reason::LeaderLost };
                self.fail(reason, Outcome::Unknown)
            }
            // Nothing was sent, or the request is a read, so it is safe to send the request again.
            ForwardResult::NothingSent | ForwardResult::Unanswered => {
                match self.target_cluster.as_deref().cloned() {
                    Some(cluster) => {
                        self.wait_for_other_cluster(now, Reason::Unreachable { cluster })
                    }
                    None => self.wait_for_leader(now, view),
                }
            }
            ForwardResult::Answered(Ok(mut answer)) if is_answer_to(&self.request, &answer) => {
                // Until the store has an id, a request may travel without its user.
                if let (Principal::Declared(access), Answer::Lease(lease)) =
                    (&self.user, &mut answer)
                {
                    access.hide_keys(lease);
                }
                self.finish(Ok(answer))
            }
            // The other node may have applied the write, but its answer does not belong to this
            // request.
            ForwardResult::Answered(Ok(_)) => self.fail(
                Reason::invalid("the answer of the other node does not match the request"),
                Outcome::Unknown,
            ),
            ForwardResult::Answered(Err(failure)) => {
                // If the other node did not report the outcome of a write, the outcome is unknown.
                let default_outcome = match self.request.is_write() {
                    true => Outcome::Unknown,
                    false => Outcome::NotApplied,
                };
                let outcome = failure.outcome.unwrap_or(default_outcome);
                // Only the node that got the request from the client retries. If every forwarding
                // node retried, the attempts would multiply.
                let may_retry = outcome == Outcome::NotApplied && self.hops == 0;
                if may_retry && another_node_may_accept(&failure.reason) {
                    return match self.target_cluster {
                        Some(_) => self.wait_for_other_cluster(now, failure.reason),
                        None => self.wait_for_leader(now, view),
                    };
                }
                // This node had not applied enough to know that a request can carry its user.
                let lacked_user = self.user != Principal::Anonymous
                    && failure.reason == Reason::Denied(Denial::NoToken);
                if may_retry && lacked_user {
                    return self.wait(now, RETRY_PAUSE, failure.reason);
                }
                self.fail(failure.reason, outcome)
            }
        }
    }

    /// Waits for a leader and then retries. No earlier attempt is still in flight.
    fn wait_for_leader(&mut self, now: Time, view: &LocalView<'_>) -> Intent {
        if view.leader.is_none() && self.can_use_relay() {
            return self.wait_for_leader_or_relay(now, view);
        }
        // If `view` still shows a leader, that node has just refused the request or was
        // unreachable. Retry after a short pause.
        let pause = if view.leader.is_some() { RETRY_PAUSE } else { LEADER_WAIT_MAX };
        self.wait(now, pause, Reason::NoLeader)
    }

    /// Pauses so that the handover of the key's slot can finish, and then retries.
    fn wait_for_move(&mut self, now: Time) -> Intent {
        if self.move_pause_count == MOVE_PAUSES_MAX {
            return self.wait_for_other_cluster(now, Reason::Moving);
        }
        self.move_pause_count += 1;
        self.wait(now, MOVE_RETRY_PAUSE, Reason::Moving)
    }

    /// Retries after a short pause, because another cluster is unreachable or slow.
    fn wait_for_other_cluster(&mut self, now: Time, reason: Reason) -> Intent {
        self.wait(now, RETRY_PAUSE, reason)
    }

    /// Waits for `pause` and then retries. If [`LEADER_WAIT_MAX`] has passed since the call first
    /// waited, the call fails with `reason` instead.
    fn wait(&mut self, now: Time, pause: Duration, reason: Reason) -> Intent {
        let wait_deadline = self.deadline.min(now + LEADER_WAIT_MAX).min(self.wait_deadline);
        self.wait_deadline = wait_deadline;
        if wait_deadline <= now {
            return self.fail(reason, Outcome::NotApplied);
        }
        self.wait_until(wait_deadline.min(now + pause), reason)
    }

    fn wait_until(&mut self, until: Time, reason: Reason) -> Intent {
        (self.stage, self.wait_reason) = (Stage::Waiting, reason);
        Intent::Other(Step::WaitToRetry { until })
    }

    fn on_wait_over(&mut self, now: Time, view: &LocalView<'_>) -> Intent {
        if self.deadline <= now {
            return self.fail(self.wait_reason.clone(), Outcome::NotApplied);
        }
        self.attempt(now, view)
    }

    fn on_applied(&mut self, mut reply: Reply) -> Intent {
        if is_void(&reply) {
            return self.finish(Err(retry_after_move()));
        }
        // The client of a streamed put learns only the revision at which its condition has failed.
        if let Reply::Transaction(result @ TransactionResult { succeeded: false, .. }) = &mut reply
            && self.request.is_part_of_upload()
        {
            result.for_each_record(&mut |record| drop(record.take_reference()));
        }
        match answer_of(&self.request, reply) {
            Ok(answer) => self.finish(Ok(answer)),
            Err(reason) => self.fail(reason, Outcome::NotApplied),
        }
    }

    /// Ends the call with a failure. `outcome` is reported only for writes.
    fn fail(&mut self, reason: Reason, outcome: Outcome) -> Intent {
        let outcome = self.request.is_write().then_some(outcome);
        self.finish(Err(Failure { reason, outcome }))
    }

    fn finish(&mut self, result: Result<Answer, Failure>) -> Intent {
        (self.stage, self.claim) = (Stage::Finished, None);
        Intent::Other(Step::Answer(result))
    }
}

/// Whether the refusal is due to the state of the refusing node, so that another node may accept
/// the request.
fn another_node_may_accept(reason: &Reason) -> bool {
    matches!(
        reason,
        Reason::TooManyHops
            | Reason::ShuttingDown
            | Reason::Forming
            | Reason::Restoring
            | Reason::Unready(Unready::Floor)
            | Reason::ExpectedByOtherCluster { .. }
            | Reason::Removed { .. }
    )
}
