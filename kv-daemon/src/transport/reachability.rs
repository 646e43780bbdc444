//! Whether a peer can be reached, and when to try again.
//!
//! The connections to a peer share one [`Reachability`]. After a success on one of them, the others
//! retry at once. One line is logged when the peer becomes unreachable and one when it is reachable
//! again, no matter how many attempts fail in between.

use std::sync::Mutex;
use std::time::Duration;

use kv_client::internal::connect::Cause;
use log::{info, warn};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::shared::lock;

/// The delay between attempts after the first failure. It doubles with each further failure, up to
/// `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_millis(400);
/// How many "not ready" answers in a row are tolerated before a warning is logged. Such answers are
/// normal for a short time while the peer joins the cluster.
const UNLOGGED_NOT_READY_ANSWERS_MAX: u32 = 5;
/// How long to wait before the next attempt after the peer has refused this node's messages.
///
/// This wait must be shorter than `--form-after`, because the peer may lose its disk and restart
/// empty. An empty peer forms a new cluster unless a node of the existing cluster contacts it
/// within `--form-after`.
const REFUSED_BACKOFF: Duration = Duration::from_millis(750);

/// What is known about the connections to one peer.
pub(super) struct Reachability {
    state: Mutex<State>,
    /// Notified when tasks that wait to retry may do so at once.
    retry_now: Notify,
}

struct State {
    /// How log lines name the peer: its id, or `node2 (localhost:8002)` once that is known.
    peer_name: String,
    last_attempt: LastAttempt,
    /// How many attempts in a row have failed; at most 16.
    consecutive_failures: u32,
    /// Whether the current outage has been logged.
    is_outage_logged: bool,
    /// The time at which the latest attempt began.
    attempt_started_at: Instant,
    retry_at: Option<Instant>,
    /// The reason that the peer gave for refusing this node's messages.
    refusal_reason: Option<String>,
    /// Whether that refusal comes from a proxy in front of the peer.
    is_refused_by_proxy: bool,
    /// Whether any attempt has succeeded.
    has_connected: bool,
    /// Set whenever this node hears from the peer. Cleared when a probe finds the peer dead.
    /// A probe is a test connection that checks whether the peer's process still runs.
    is_presumed_alive: bool,
    is_probing: bool,
    /// The state of the random number generator for the retry jitter.
    rng_state: u64,
}

#[derive(PartialEq, Eq)]
enum LastAttempt {
    None,
    Succeeded,
    /// Holds the reason.
    Failed(Cause, String),
}

impl Reachability {
    /// Creates the state for a peer before the first connection attempt.
    pub(super) fn new(peer_name: String, seed: u64) -> Reachability {
        let state = State {
            peer_name,
            last_attempt: LastAttempt::None,
            consecutive_failures: 0,
            is_outage_logged: false,
            attempt_started_at: Instant::now(),
            retry_at: None,
            refusal_reason: None,
            is_refused_by_proxy: false,
            has_connected: false,
            is_presumed_alive: false,
            is_probing: false,
            rng_state: seed | 1,
        };
        Reachability { state: Mutex::new(state), retry_now: Notify::new() }
    }

    pub(super) fn set_peer_name(&self, peer_name: String) {
        lock(&self.state).peer_name = peer_name;
    }

    pub(super) fn peer_name(&self) -> String {
        lock(&self.state).peer_name.clone()
    }

    /// Waits until the next attempt may begin.
    pub(super) async fn wait_to_retry(&self) {
        loop {
            let retry_now = self.retry_now.notified();
            let now = Instant::now();
            let retry_at = {
                let mut state = lock(&self.state);
                let Some(at) = state.retry_at.filter(|at| now < *at) else {
                    state.attempt_started_at = now;
                    return;
                };
                at
            };
            tokio::select! {
                () = sleep_until(retry_at) => {}
                () = retry_now => {}
            }
        }
    }

    /// Records that the peer has accepted a connection or answered a request.
    pub(super) fn record_success(&self) {
        let mut state = lock(&self.state);
        state.is_presumed_alive = true;
        if state.last_attempt == LastAttempt::Succeeded
            && state.refusal_reason.is_none()
            && state.consecutive_failures == 0
        {
            return;
        }
        match (std::mem::take(&mut state.is_outage_logged), state.has_connected) {
            (true, _) => info!("peer {} can be reached again", state.peer_name),
            (false, false) => info!("connected to peer {}", state.peer_name),
            (false, true) => {}
        }
        state.has_connected = true;
        state.last_attempt = LastAttempt::Succeeded;
        state.consecutive_failures = 0;
        state.retry_at = None;
        state.refusal_reason = None;
        state.is_refused_by_proxy = false;
        drop(state);
        self.retry_now.notify_waiters();
    }

    /// Records that the peer has sent a request to this node. The next attempt to reach the peer
    /// then need not wait.
    pub(super) fn record_incoming_request(&self) {
        let mut state = lock(&self.state);
        state.is_presumed_alive = true;
        if state.refusal_reason.is_none() && state.retry_at.take().is_some() {
            state.consecutive_failures = 0;
            drop(state);
            self.retry_now.notify_waiters();
        }
    }

    /// Records that an attempt failed, or that an answer was not valid.
    pub(super) fn record_failure(&self, cause: Cause, error: &str) {
        self.schedule_retry_after_failure(cause, error, 0);
    }

    /// Records that the peer is running but does not accept messages, because it is still joining
    /// or is stopping.
    pub(super) fn record_not_ready(&self, why: &str) {
        self.schedule_retry_after_failure(Cause::Other, why, UNLOGGED_NOT_READY_ANSWERS_MAX);
    }

    /// Records a failure and schedules the retry. The first `unlogged_failures_max` failures in a
    /// row are not logged.
    fn schedule_retry_after_failure(&self, cause: Cause, error: &str, unlogged_failures_max: u32) {
        let mut state = lock(&self.state);
        // An outage often begins with an open connection that falls silent, which hides this cause.
        let has_new_cause = cause == Cause::Lookup
            && matches!(state.last_attempt, LastAttempt::Failed(last, _) if last != cause);
        if has_new_cause
            || !state.is_outage_logged && unlogged_failures_max <= state.consecutive_failures
        {
            warn!("cannot reach peer {}, retrying: {error}", state.peer_name);
            state.is_outage_logged = true;
        }
        state.last_attempt = LastAttempt::Failed(cause, error.to_owned());
        let wait = (BACKOFF_MIN * 2u32.saturating_pow(state.consecutive_failures)).min(BACKOFF_MAX);
        state.consecutive_failures = state.consecutive_failures.saturating_add(1).min(16);
        let wait = wait.mul_f64(state.next_jitter());
        // The wait counts from the start of the attempt. While the network drops all packets, an
        // attempt takes longer than the wait. The next attempt then follows at once, so that the
        // peer is found soon after the network works again.
        state.retry_at = Some(state.attempt_started_at + wait);
    }

    /// Schedules a retry without counting a failure. Used when the peer's address is not known yet.
    pub(super) fn retry_soon(&self) {
        lock(&self.state).retry_at = Some(Instant::now() + BACKOFF_MIN);
    }

    /// Records that the peer refuses this node's messages, with the peer's explanation.
    pub(super) fn record_refusal(&self, refusal: String, is_by_proxy: bool) {
        let mut state = lock(&self.state);
        if state.refusal_reason.as_ref() != Some(&refusal) {
            warn!("peer {} refuses this node: {refusal}", state.peer_name);
        }
        state.refusal_reason = Some(refusal);
        state.is_refused_by_proxy = is_by_proxy;
        state.retry_at = Some(Instant::now() + REFUSED_BACKOFF);
    }

    /// Call this when a connection broke. Returns whether the caller must now probe the peer. A
    /// probe is needed only if the peer seemed alive (see `is_presumed_alive`) and no other probe
    /// is running.
    pub(super) fn try_begin_probe(&self) -> bool {
        let mut state = lock(&self.state);
        let is_needed = state.is_presumed_alive && !state.is_probing;
        state.is_probing |= is_needed;
        is_needed
    }

    /// Records the result of the probe that [`Reachability::try_begin_probe`] asked for.
    /// `is_peer_dead` means that the peer's process has ended.
    pub(super) fn end_probe(&self, is_peer_dead: bool) {
        let mut state = lock(&self.state);
        state.is_probing = false;
        state.is_presumed_alive &= !is_peer_dead;
    }

    /// Whether the latest attempt succeeded; `None` before any attempt.
    pub(super) fn is_up(&self) -> Option<bool> {
        match lock(&self.state).last_attempt {
            LastAttempt::None => None,
            LastAttempt::Succeeded => Some(true),
            LastAttempt::Failed(..) => Some(false),
        }
    }

    /// Why the latest attempt failed; `None` if it did not.
    pub(super) fn failure(&self) -> Option<(Cause, String)> {
        match &lock(&self.state).last_attempt {
            LastAttempt::Failed(cause, why) => Some((*cause, why.clone())),
            LastAttempt::None | LastAttempt::Succeeded => None,
        }
    }

    pub(super) fn refusal_reason(&self) -> Option<String> {
        lock(&self.state).refusal_reason.clone()
    }

    pub(super) fn is_refused_by_proxy(&self) -> bool {
        lock(&self.state).is_refused_by_proxy
    }
}

impl State {
    /// A factor between 0.75 and 1.25, so that nodes do not retry in step with each other.
    fn next_jitter(&mut self) -> f64 {
        // This is xorshift64. Its state must not be 0, which is why `new` makes the seed odd.
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 7;
        self.rng_state ^= self.rng_state << 17;
        0.75 + (self.rng_state % 1000) as f64 / 2000.0
    }
}
