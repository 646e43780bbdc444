//! The attempts of one request: which server is asked next, how long to wait in between, and when
//! to stop. What an answer means is decided in [`crate::classify`].

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use carp::{Epoch, ShardMap, ShardMapError};
use hyper::header::{HeaderValue, IF_NONE_MATCH};

use crate::classify::{Access, NextStep, classify, problem};
use crate::error::Error;
use crate::headers::{EPOCH, IDEMPOTENCY_KEY};
use crate::pool::{Call, ExchangeError, Reply};
use crate::route_cache::{Freshness, Route};
use crate::url::{ServerUrl, push_param};
use crate::{Client, Exchange};

/// How much longer the client waits than the timeout it sends to the server. The server's answer to
/// a request that timed out is useful: it says whether a write was applied.
const ANSWER_GRACE: Duration = Duration::from_millis(500);

/// How long to wait for one server when fetching the shard map.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The first wait before all servers are asked again. It doubles with each round, up to
/// `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

impl Client {
    /// Sends a request, with retries, until it is answered or its timeout has passed. `key` is the
    /// key that the request reads or writes, or `None` if the request is not about a single key.
    pub(super) async fn request(
        &self,
        key: Option<&[u8]>,
        access: Access,
        mut call: Call,
    ) -> Result<Reply, Error> {
        let routes = &self.inner.routes;
        let deadline = Instant::now() + self.settings().timeout;
        self.refresh_map(deadline).await;
        let (mut attempt, mut rounds) = (0, 0);
        // A write with a retry key (`Idempotency-Key`) is safe to resend. `may_be_applied` is set
        // once the outcome of an attempt is unknown.
        let (mut has_retry_key, mut may_be_applied) =
            (call.headers.contains_key(&IDEMPOTENCY_KEY), false);
        loop {
            let route = match key {
                Some(key) => routes.route(key),
                None => Route { servers: routes.all_servers(), epoch: None },
            };
            let server_count = route.servers.list().len();
            let index = route.servers.index(attempt);
            let server = &route.servers.list()[index];
            let time_left = deadline.saturating_duration_since(Instant::now());
            let is_unsafe_to_resend = access == Access::Write && !has_retry_key;
            let timeout = attempt_timeout(is_unsafe_to_resend, time_left, server_count);
            let attempt_call = with_timeout_and_epoch(&call, timeout, route.epoch);
            let until = Instant::now() + timeout + ANSWER_GRACE;
            let result = self.exchange(server, &attempt_call, until).await;
            let next = classify(access, result);
            let is_outcome_unknown = matches!(next, NextStep::Fail(Error::OutcomeUnknown(_)));
            may_be_applied |= is_outcome_unknown;
            let final_error =
                |error| add_server_url(server, error_to_report(error, may_be_applied));
            let (retry_after, error) = match next {
                NextStep::Return(reply) => {
                    route.servers.prefer(index);
                    return Ok(reply);
                }
                NextStep::Fail(error) if is_outcome_unknown && has_retry_key => (None, error),
                NextStep::Fail(error) => return Err(final_error(error)),
                // A redirect is followed only if it is newer than what we know about the key's slot
                // (group of keys), so redirects cannot loop. Resending a write to the new owner is
                // safe: a cluster detects duplicate writes by the answers that it has stored, and
                // those answers move with their slot.
                NextStep::Redirect { moved: Some(moved), .. }
                    if Instant::now() < deadline && routes.on_redirect(&moved) =>
                {
                    attempt = 0;
                    continue;
                }
                // Another request has followed the same redirect in the meantime.
                NextStep::Redirect { .. }
                    if key.is_some_and(|key| {
                        routes.route(key).servers.list() != route.servers.list()
                    }) =>
                {
                    attempt = 0;
                    continue;
                }
                // An outdated redirect: the server does not know yet that its own cluster now owns
                // the slot.
                NextStep::Redirect { error, .. } => (None, error),
                // The cluster has no room to store the answer for retries. Send the write without a
                // retry key.
                NextStep::Retry { error: Error::NotApplied(problem), .. }
                    if problem.kind == "retry-keys-full" && !may_be_applied =>
                {
                    call.headers.remove(&IDEMPOTENCY_KEY);
                    has_retry_key = false;
                    continue;
                }
                NextStep::Retry { after, error } => (after, error),
            };
            attempt += 1;
            let is_busy = matches!(&error, Error::NotApplied(problem) if problem.status == 429);
            let mut wait = Duration::ZERO;
            if is_busy || attempt % server_count == 0 {
                wait = backoff(rounds, random()).max(retry_after.unwrap_or_default());
                rounds += 1;
            }
            if deadline <= Instant::now() + wait {
                return Err(final_error(error));
            }
            tokio::time::sleep(wait).await;
            // No server of the cluster that owns the key could answer: perhaps another cluster owns
            // the key now.
            if route.epoch.is_some() && attempt % server_count == 0 {
                let _ = self.fetch_map(deadline).await;
            }
        }
    }

    /// Sends a request to this server, without retries. For questions about the server itself, such
    /// as its health or its copy of the shard map.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::Timeout`] if there is no answer. Any answer is `Ok`,
    /// whatever its status.
    pub async fn request_from(&self, server: &ServerUrl, call: Call) -> Result<Reply, Error> {
        self.exchange_once(server, &call).await.map_err(|error| match error {
            ExchangeError::NothingSent(why) => add_server_url(server, Error::Unavailable(why)),
            ExchangeError::MaybeSent(why) => add_server_url(server, Error::Timeout(why)),
        })
    }

    /// Sends a write to this server, without retries.
    pub(super) async fn write_to_server(
        &self,
        server: &ServerUrl,
        call: Call,
    ) -> Result<Reply, Error> {
        match classify(Access::Write, self.exchange_once(server, &call).await) {
            NextStep::Return(reply) => Ok(reply),
            NextStep::Fail(error)
            | NextStep::Retry { error, .. }
            | NextStep::Redirect { error, .. } => Err(add_server_url(server, error)),
        }
    }

    async fn exchange_once(&self, server: &ServerUrl, call: &Call) -> Result<Reply, ExchangeError> {
        let timeout = self.settings().timeout;
        let sent = with_timeout_and_epoch(call, timeout, None);
        self.exchange(server, &sent, Instant::now() + timeout + ANSWER_GRACE).await
    }

    /// Fetches the shard map. Returns `None` if the servers have no map, which means that they are
    /// a single cluster.
    ///
    /// # Errors
    /// No server could answer, or the token was refused ([`Error::Denied`]).
    pub async fn shard_map(&self) -> Result<Option<ShardMap>, Error> {
        let deadline = Instant::now() + self.settings().timeout;
        self.fetch_map(deadline).await?;
        Ok(self.inner.routes.shard_map())
    }

    /// Whether there is a shard map, as far as the client knows. Usually sends no request.
    pub async fn is_sharded(&self) -> bool {
        self.refresh_map(Instant::now() + self.settings().timeout).await;
        self.inner.routes.etag().is_some()
    }

    /// Fetches the shard map before the first request. Later, if the copy may be outdated, fetches
    /// a newer one in the background.
    async fn refresh_map(&self, deadline: Instant) {
        if !self.settings().use_shard_map {
            return;
        }
        match self.inner.routes.freshness() {
            Freshness::Fresh => {}
            // If no server answers, the request itself will report why.
            Freshness::Unknown => drop(self.fetch_map(deadline).await),
            Freshness::Stale => {
                if !self.inner.is_fetching_map.swap(true, Ordering::Relaxed) {
                    let client = self.clone();
                    tokio::spawn(async move {
                        let _ = client.fetch_map(deadline).await;
                        client.inner.is_fetching_map.store(false, Ordering::Relaxed);
                    });
                }
            }
        }
    }

    /// Asks the servers in turn for the shard map, until one sends it. If the client has seen no
    /// sign that a map exists, it also stops at the first server that says it has none. Servers
    /// with an outdated map are skipped. If the search fails, returns [`Error::Denied`] if any
    /// server refused the token, and otherwise the error of the last server.
    pub(super) async fn fetch_map(&self, deadline: Instant) -> Result<(), Error> {
        let routes = &self.inner.routes;
        let servers = routes.all_servers();
        let (mut refusal, mut last_error, mut has_found_map) = (None, None, false);
        for attempt in 0..servers.list().len() {
            let server = &servers.list()[servers.index(attempt)];
            let mut call = Call::get("/carp");
            if let Some(etag) = routes.etag().and_then(|etag| HeaderValue::from_str(&etag).ok()) {
                call.headers.insert(IF_NONE_MATCH, etag);
            }
            let until = deadline.min(Instant::now() + FETCH_TIMEOUT);
            let reply = match self.exchange(server, &call, until).await {
                Ok(reply) => reply,
                Err(ExchangeError::NothingSent(why) | ExchangeError::MaybeSent(why)) => {
                    last_error = Some(add_server_url(server, Error::Unavailable(why)));
                    continue;
                }
            };
            match reply.status.as_u16() {
                200 => match ShardMap::from_json(&reply.body).and_then(|map| routes.update(map)) {
                    Ok(()) => return Ok(()),
                    Err(ShardMapError::OlderEpoch { .. }) => has_found_map = true,
                    Err(error) => {
                        log::warn!("{server} sent a shard map that cannot be used: {error}");
                        let error = Error::InvalidAnswer(error.to_string());
                        last_error = Some(add_server_url(server, error));
                    }
                },
                304 if routes.knows_of_newer_map() => has_found_map = true,
                304 => {
                    routes.on_not_modified();
                    return Ok(());
                }
                // This server's cluster has no map, but another cluster might have one. Keep
                // asking.
                404 if routes.knows_of_map() => {}
                404 => {
                    routes.on_no_map();
                    return Ok(());
                }
                401 | 403 => refusal = Some(Error::Denied(problem(&reply))),
                _ => {
                    let problem = problem(&reply);
                    last_error =
                        Some(add_server_url(server, Error::Unavailable(problem.to_string())));
                }
            }
        }
        if has_found_map {
            routes.on_not_modified();
            return Ok(());
        }
        let Some(error) = refusal.or(last_error) else {
            routes.on_no_map();
            return Ok(());
        };
        routes.on_fetch_failed();
        Err(error)
    }

    pub(super) async fn exchange(
        &self,
        server: &ServerUrl,
        call: &Call,
        deadline: Instant,
    ) -> Result<Reply, ExchangeError> {
        let begin = Instant::now();
        let result = self.inner.pool.exchange(server, call, deadline).await;
        if let Some(observer) = &self.settings().observer {
            observer(&Exchange { server, call, result: &result, took: begin.elapsed() });
        }
        if let Ok(reply) = &result
            && let Some(epoch) = reply.number(&EPOCH)
        {
            self.inner.routes.note_server_epoch(Epoch(epoch));
        }
        result
    }
}

/// A copy of the request for one attempt. It carries the time left, and the epoch of the shard map
/// that was used to route it.
fn with_timeout_and_epoch(call: &Call, time_left: Duration, epoch: Option<Epoch>) -> Call {
    let mut call = call.clone();
    // A server refuses `0ms` and more than ten minutes.
    let millis = time_left.as_millis().clamp(1, 600_000);
    push_param(&mut call.target, "timeout", format!("{millis}ms").as_bytes());
    if let Some(epoch) = epoch {
        call.headers.insert(&EPOCH, HeaderValue::from(epoch.0));
    }
    call
}

/// How long to wait for one server. A write without a retry key (`is_unsafe_to_resend`) gets all
/// the time that is left, because sending it to another server could apply it twice. Other requests
/// leave time to ask another server, if there is one.
fn attempt_timeout(is_unsafe_to_resend: bool, time_left: Duration, servers: usize) -> Duration {
    if is_unsafe_to_resend || servers == 1 { time_left } else { time_left / 2 }
}

/// The error to report for a request. If an earlier attempt might have been applied, the error
/// becomes `OutcomeUnknown`. Errors about the write itself (a failed condition, or a value that is
/// too large) are reported unchanged.
fn error_to_report(error: Error, may_be_applied: bool) -> Error {
    match error {
        Error::OutcomeUnknown(_) | Error::ConditionFailed { .. } | Error::TooLarge(_) => error,
        error if may_be_applied => Error::OutcomeUnknown(error.to_string()),
        error => error,
    }
}

/// How long to wait before the servers are asked again: exponential backoff with jitter. The wait
/// doubles each round. It is then shortened by a random 0 to 50 %, so that clients that failed
/// together do not retry together.
pub(super) fn backoff(round: u32, random: u64) -> Duration {
    let full = BACKOFF_MIN.saturating_mul(1 << round.min(16)).min(BACKOFF_MAX);
    // A number in `0.0..1.0`, made of the top 53 bits, which is the precision of an `f64`.
    let fraction = (random >> 11) as f64 / (1u64 << 53) as f64;
    full.mul_f64(0.5 + fraction / 2.0)
}

/// 64 random bits, different in each call.
pub(super) fn random() -> u64 {
    RandomState::new().build_hasher().finish()
}

/// Adds the server's URL to the message of an error.
fn add_server_url(server: &ServerUrl, error: Error) -> Error {
    match error {
        Error::Unavailable(why) => Error::Unavailable(format!("{server}: {why}")),
        Error::OutcomeUnknown(why) => Error::OutcomeUnknown(format!("{server}: {why}")),
        Error::Timeout(why) => Error::Timeout(format!("{server}: {why}")),
        Error::InvalidAnswer(why) => Error::InvalidAnswer(format!("{server}: {why}")),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_grows_and_stays_within_its_bounds() {
        for round in 0..40 {
            let full = BACKOFF_MIN.saturating_mul(1 << round.min(16)).min(BACKOFF_MAX);
            assert_eq!(backoff(round, 0), full / 2);
            assert!(backoff(round, u64::MAX) <= full);
        }
    }

    #[test]
    fn an_attempt_sends_the_time_left_and_the_epoch() {
        let call = with_timeout_and_epoch(
            &Call::get("/kv/a"),
            Duration::from_millis(4980),
            Some(Epoch(7)),
        );
        assert_eq!(call.target, "/kv/a?timeout=4980ms");
        assert_eq!(call.headers[&EPOCH], "7");
        let call =
            with_timeout_and_epoch(&Call::get("/kv?prefix=a"), Duration::from_secs(9999), None);
        assert_eq!(call.target, "/kv?prefix=a&timeout=600000ms");
        assert!(!call.headers.contains_key(&EPOCH));
    }

    #[test]
    fn a_write_waits_for_its_answer_and_a_read_leaves_time_for_another_server() {
        let time_left = Duration::from_secs(4);
        assert_eq!(attempt_timeout(true, time_left, 3), time_left);
        assert_eq!(attempt_timeout(false, time_left, 3), time_left / 2);
        assert_eq!(attempt_timeout(false, time_left, 1), time_left);
    }
}
