//! The attempts of one request: which server is asked next, how long to wait in between, and when
//! to stop. What an answer means is decided in [`crate::classify`].

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use carp::{Epoch, ShardMap, ShardMapError};
use futures_util::{FutureExt, TryFutureExt};
use hyper::body::Incoming;
use hyper::header::{HeaderValue, IF_NONE_MATCH};
use kv_api::headers::{EPOCH, IDEMPOTENCY_KEY, STORE_ID};
use kv_api::url::{ServerUrl, push_param};

use crate::budget::Admission;
use crate::classify::{NextStep, RequestKind, classify, problem_from_response};
use crate::detour::Detour;
use crate::error::Error;
use crate::health::Round;
use crate::pool::{ExchangeError, HttpRequest, HttpResponse};
use crate::route_cache::{MapFetch, Route};
use crate::upload::Upload;
use crate::{Client, Exchange, tls_errors};

/// Extra time for the server's answer to arrive. Each request carries a timeout, after which the
/// server gives up and answers with an error. That error can tell the client that a write was not
/// applied, so it is worth waiting for. With a timeout of 2 s, the client waits 2.5 s.
const ANSWER_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// How long to wait for one server when fetching the shard map (which cluster owns which keys).
const MAP_FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The first wait before all servers are asked again. It doubles with each round, up to
/// `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(25);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// What a request is about, which decides where it goes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Target<'a> {
    pub key: Option<&'a [u8]>,
    /// For a request about leases: the id, or 0. Without a key, such a request stays with the cluster
    /// of the given servers, because another cluster may have a lease with the same id.
    pub lease: Option<u64>,
    /// How many servers to pass over, because copies of the request are waiting for them.
    pub skip_count: usize,
    /// Also applies when the request fetches the shard map.
    pub admission: Admission,
    /// For slow work: how long a server that has taken the request may need, beyond the client's timeout.
    pub attempt_timeout: Option<Duration>,
}

/// How the bodies of a request and its response travel.
pub(super) enum Transfer<'a> {
    /// Both are in memory.
    Buffered(Admission),
    Upload(Box<Upload<'a>>),
    /// A long response body is left here, with the server that sends it.
    Download(&'a mut Option<(ServerUrl, Incoming)>),
}

/// Whether a client and its clones repeat a write that a quota refuses. A caller that can make room need not wait.
pub fn set_waiting_for_room(client: &Client, waits: bool) {
    client.inner.waits_for_room.store(waits, Ordering::Relaxed);
}

impl Client {
    /// Sends a request, with retries, until it is answered or its timeout has passed. `key` is the
    /// key that the request reads or writes, or `None` if the request is not about a single key.
    pub(super) async fn request(
        &self,
        key: Option<&[u8]>,
        request_kind: RequestKind,
        request: HttpRequest,
    ) -> Result<HttpResponse, Error> {
        self.request_for(Target { key, ..Target::default() }, request_kind, request).await
    }

    /// Like [`Client::request`], for any target.
    pub(super) async fn request_for(
        &self,
        target: Target<'_>,
        request_kind: RequestKind,
        request: HttpRequest,
    ) -> Result<HttpResponse, Error> {
        self.request_with(target, request_kind, request, Transfer::Buffered(target.admission)).await
    }

    /// Like [`Client::request_for`], for bodies that may be streamed.
    pub(super) async fn request_with(
        &self,
        target: Target<'_>,
        request_kind: RequestKind,
        mut request: HttpRequest,
        mut transfer: Transfer<'_>,
    ) -> Result<HttpResponse, Error> {
        let Target { key, lease, skip_count, .. } = target;
        // A known lease depends only on its own cluster.
        let reported_count = self.reported_count();
        let check_cluster = || {
            let cluster =
                lease.map(|id| self.cluster_ids().cluster_of_lease(id, key.unwrap_or_default()));
            match cluster.unwrap_or(Ok(None)) {
                Ok(Some(cluster)) => Ok(Some(cluster)),
                other => self.report_replacement(reported_count).and(other),
            }
        };
        let routes = &self.inner.routes;
        let mut deadline = Instant::now() + self.settings().timeout;
        self.refresh_map(deadline, target).await;
        let (mut round, mut backoff_count) = (Round::skipping(skip_count), 0);
        // A write with an idempotency key is safe to resend. `may_be_applied` is set
        // once the outcome of an attempt is unknown.
        let (mut has_idempotency_key, mut may_be_applied) =
            (request.headers.contains_key(&IDEMPOTENCY_KEY), false);
        // A server that is down must not hide why the others do not serve, or that they refuse the handshake.
        let (mut telling_error, mut detour) = (None, Detour::default());
        // The last attempt may be too short for its server to tell which other cluster is down.
        let mut unreachable_error = None;
        loop {
            let route = match key {
                Some(key) => detour.route(routes, key),
                None if lease.is_some() => Route { servers: routes.home_servers(), epoch: None },
                None => Route { servers: routes.all_servers(), epoch: None },
            };
            let servers = route.servers.list();
            let server = &self.next_server(&mut round, servers);
            // Read this before the check, so that no replacement can slip in between.
            let expected_cluster = self.expected_cluster(server);
            let lease_cluster =
                check_cluster().map_err(|it| error_to_report(it, may_be_applied))?;
            // With a key, a lease follows its slot to other clusters.
            let cluster = lease_cluster.filter(|_| key.is_none()).or(expected_cluster);
            let time_left = deadline.saturating_duration_since(Instant::now());
            let is_unsafe_to_resend = request_kind == RequestKind::Write && !has_idempotency_key;
            let timeout = attempt_timeout(is_unsafe_to_resend, time_left, servers.len());
            let timeout = target.attempt_timeout.unwrap_or(timeout);
            let mut attempt_request = with_timeout_and_epoch(&request, timeout, route.epoch);
            self.address_to_cluster(&mut attempt_request.headers, server, cluster);
            let can_fail_over = !is_unsafe_to_resend && 1 < servers.len();
            // The grace period must not use up the time of servers that were not asked yet.
            let grace = match can_fail_over && backoff_count == 0 && !round.is_complete(servers) {
                true => ANSWER_GRACE_PERIOD.min(timeout / 4),
                false => ANSWER_GRACE_PERIOD,
            };
            let attempt_deadline = Instant::now() + timeout + grace;
            let result = self
                .send_with(server, &attempt_request, attempt_deadline, can_fail_over, &mut transfer)
                .await;
            // The time of an upload must not use up the time for its retries.
            if let Transfer::Upload(upload) = &mut transfer
                && upload.finish_attempt().map_err(|it| error_to_report(it, may_be_applied))?
            {
                deadline = Instant::now() + self.settings().timeout;
            }
            detour.on_result(&result);
            let is_unreachable = result.as_ref().is_ok_and(|it| {
                it.status == 503 && problem_from_response(it).kind == "unreachable"
            });
            let is_answered = result.is_ok();
            let next_step = classify(request_kind, result);
            let is_outcome_unknown = matches!(next_step, NextStep::Fail(Error::OutcomeUnknown(_)));
            may_be_applied |= is_outcome_unknown;
            if is_outcome_unknown || matches!(next_step, NextStep::Retry { .. }) {
                self.on_refused(server);
            }
            let to_final_error =
                |error| add_server_url(server, error_to_report(error, may_be_applied));
            let (retry_after, error) = match next_step {
                NextStep::Return(reply) => {
                    self.on_served(server);
                    detour.on_served();
                    return Ok(reply);
                }
                NextStep::Fail(error) if is_outcome_unknown && has_idempotency_key => (None, error),
                NextStep::Fail(error) => return Err(to_final_error(error)),
                // The key's slot (group of keys) has moved to another cluster. The client follows
                // the redirect only if it names a later owner than the client knows, so redirects
                // cannot loop.
                //
                // The new owner will not apply a write a second time. A cluster recognizes a
                // repeated write by the answer that it has stored under the write's idempotency
                // key, and stored answers move with their slot.
                NextStep::Redirect { moved: Some(moved), .. }
                    if Instant::now() < deadline && routes.on_redirect(&moved) =>
                {
                    round = Round::default();
                    continue;
                }
                // Another request has already updated the key's route. Use the new route.
                NextStep::Redirect { .. }
                    if key.is_some_and(|key| {
                        routes.route(key).servers.list() != route.servers.list()
                    }) =>
                {
                    round = Round::default();
                    continue;
                }
                // The redirect gives no new route. For example, a slot has just moved from cluster
                // A to B, and a lagging server of B still redirects to A. Try the next server.
                NextStep::Redirect { error, .. } => (None, error),
                // To detect duplicates, the cluster stores the answer to each write that has an
                // idempotency key. The cluster has no room for more answers, so send the write
                // without an idempotency key.
                NextStep::Retry { error: Error::NotApplied(problem), .. }
                    if problem.kind == "idempotency-keys-full" && !may_be_applied =>
                {
                    request.headers.remove(&IDEMPOTENCY_KEY);
                    has_idempotency_key = false;
                    round = Round::default();
                    continue;
                }
                NextStep::Retry { error: Error::NotApplied(problem), .. }
                    if problem.kind == "quota"
                        && !self.inner.waits_for_room.load(Ordering::Relaxed) =>
                {
                    return Err(to_final_error(Error::NotApplied(problem)));
                }
                NextStep::Retry { delay, error } => (delay, error),
            };
            if matches!(&error, Error::Unavailable(why) if is_answered || tls_errors::is_failure_message(why))
            {
                telling_error = Some(add_server_url(server, error.clone()));
            }
            if is_unreachable {
                unreachable_error.get_or_insert_with(|| add_server_url(server, error.clone()));
            }
            let (is_round_over, error_of_owner) =
                (round.is_complete(servers), detour.error_of_owner());
            if is_round_over {
                self.on_round_failed(servers);
                check_cluster().map_err(to_final_error)?;
                if detour.on_round_failed(routes, &route, add_server_url(server, error.clone())) {
                    round = Round::default();
                }
            }
            let is_busy = matches!(&error, Error::NotApplied(problem) if problem.status == 429);
            let mut wait = Duration::ZERO;
            if is_busy || is_round_over {
                wait = backoff(backoff_count, random_u64()).max(retry_after.unwrap_or_default());
                backoff_count += 1;
            }
            if deadline <= Instant::now() + wait {
                let error_of_owner =
                    error_of_owner.or(unreachable_error).filter(|_| !may_be_applied);
                return Err(error_of_owner
                    .unwrap_or_else(|| most_telling(to_final_error(error), telling_error)));
            }
            tokio::time::sleep(wait).await;
            // No server of the cluster that owns the key could answer: perhaps another cluster owns
            // the key now.
            if route.epoch.is_some() && is_round_over {
                self.fetch_map_after_failure(deadline).await;
            }
        }
    }

    /// Sends a request to this server, without retries. For questions about the server itself, such
    /// as its health or its copy of the shard map.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::Timeout`] if there is no answer. Any answer is `Ok`,
    /// whatever its status.
    pub async fn request_to_server(
        &self,
        server: &ServerUrl,
        mut request: HttpRequest,
    ) -> Result<HttpResponse, Error> {
        // The URL may come from the shard map, and lead to another store by now.
        let routes = &self.inner.routes;
        if routes.has_store_id() && !self.settings().servers.contains(server) {
            request
                .headers
                .extend(routes.map_name().map(|it| (kv_api::headers::SHARD_MAP.clone(), it)));
        }
        self.exchange_with_timeout(server, &request).await.map_err(|error| match error {
            ExchangeError::NothingSent(why) => add_server_url(server, Error::Unavailable(why)),
            ExchangeError::MaybeSent(why) => add_server_url(server, Error::Timeout(why)),
        })
    }

    /// Sends a write to this server, without retries.
    pub(super) async fn write_to_server(
        &self,
        server: &ServerUrl,
        request: HttpRequest,
    ) -> Result<HttpResponse, Error> {
        match classify(RequestKind::Write, self.exchange_with_timeout(server, &request).await) {
            NextStep::Return(reply) => Ok(reply),
            NextStep::Fail(error)
            | NextStep::Retry { error, .. }
            | NextStep::Redirect { error, .. } => Err(add_server_url(server, error)),
        }
    }

    async fn exchange_with_timeout(
        &self,
        server: &ServerUrl,
        request: &HttpRequest,
    ) -> Result<HttpResponse, ExchangeError> {
        let timeout = self.settings().timeout;
        let attempt_request = with_timeout_and_epoch(request, timeout, None);
        self.send(server, &attempt_request, Instant::now() + timeout + ANSWER_GRACE_PERIOD, false)
            .await
    }

    /// Fetches the shard map. Returns `None` if the servers have no map, which means that they are
    /// a single cluster.
    ///
    /// # Errors
    /// No server could answer, the token was refused ([`Error::Denied`]), or the map cannot be read
    /// ([`Error::InvalidAnswer`]).
    pub async fn shard_map(&self) -> Result<Option<ShardMap>, Error> {
        let timeout = self.settings().timeout;
        // No other request is waiting for this one, so the servers share the whole timeout.
        let share = timeout / self.inner.routes.all_servers().list().len() as u32;
        let result = self
            .fetch_map_within(
                Instant::now() + timeout,
                share.max(MAP_FETCH_TIMEOUT),
                Target::default(),
            )
            .await;
        self.report_replacement(self.reported_count()).and(result)?;
        Ok(self.inner.routes.shard_map())
    }

    /// Whether there is a shard map, as far as the client knows. Usually sends no request.
    pub async fn is_sharded(&self) -> bool {
        self.refresh_map(Instant::now() + self.settings().timeout, Target::default()).await;
        self.inner.routes.etag().is_some()
    }

    /// Whether a request for a range of keys has to reach several clusters.
    ///
    /// # Errors
    /// The servers have a map that this client cannot read. They are then of another release, and
    /// might answer for one cluster without saying so.
    pub(super) async fn spans_clusters(&self) -> Result<bool, Error> {
        let is_sharded = self.is_sharded().await;
        self.inner.routes.require_readable_map().map(|()| is_sharded)
    }

    /// The shard map, if there is one. Usually sends no request. A server that is slow or starting must
    /// not pass for one without a map, so this waits for an answer, like any other read.
    pub(super) async fn known_map(&self) -> Result<Option<ShardMap>, Error> {
        let routes = &self.inner.routes;
        if !self.spans_clusters().await?
            && self.settings().use_shard_map
            && routes.when_to_fetch_map() == MapFetch::BeforeRequest
        {
            let answer = self.request(None, RequestKind::Read, HttpRequest::get("/carp"));
            // A copy, for example, refuses its map and serves its keys.
            if let Err(error @ (Error::Unavailable(_) | Error::Timeout(_))) =
                answer.and_then(|_| self.shard_map()).await
            {
                return Err(error);
            }
        }
        routes.require_readable_map().map(|()| routes.shard_map())
    }

    /// Fetches the shard map before the first request. Later, if the copy may be outdated, fetches
    /// a newer one in the background.
    pub(super) async fn refresh_map(&self, deadline: Instant, target: Target<'_>) {
        if !self.settings().use_shard_map {
            return;
        }
        match self.inner.routes.when_to_fetch_map() {
            MapFetch::NotNow => {}
            // If no server answers, the request itself will report why.
            MapFetch::BeforeRequest => {
                drop(self.fetch_map_within(deadline, MAP_FETCH_TIMEOUT, target).await)
            }
            MapFetch::InBackground => {
                self.inner.map_fetch.spawn_unless_running(|| {
                    let client = self.clone();
                    async move { drop(client.fetch_map(deadline).await) }
                });
            }
        }
    }

    /// Asks the servers in turn for the shard map, until one sends the map or confirms the client's
    /// copy. Servers with an outdated map are skipped. If a server has no map, the client concludes
    /// that there is none, unless an earlier answer has carried a map or a map's epoch (version).
    ///
    /// A failed search returns the error of the last server, unless a server sent a map that
    /// cannot be used ([`Error::InvalidAnswer`]) or refused the token ([`Error::Denied`]).
    pub(super) async fn fetch_map(&self, deadline: Instant) -> Result<(), Error> {
        self.fetch_map_within(deadline, MAP_FETCH_TIMEOUT, Target::default()).await
    }

    /// When a cluster fails, all its requests and watches call this at once.
    pub(super) async fn fetch_map_after_failure(&self, deadline: Instant) {
        let target = Target { admission: Admission::Budgeted, ..Target::default() };
        let _ = self.fetch_map_within(deadline, MAP_FETCH_TIMEOUT, target).await;
    }

    async fn fetch_map_within(
        &self,
        deadline: Instant,
        server_timeout: Duration,
        target: Target<'_>,
    ) -> Result<(), Error> {
        let routes = &self.inner.routes;
        let servers = routes.all_servers();
        let (mut denied_error, mut last_error, mut has_seen_outdated_map) = (None, None, false);
        let mut map_error = None;
        let (mut round, servers) = (Round::skipping(target.skip_count), servers.list());
        let transfer = &mut Transfer::Buffered(target.admission);
        for unasked_count in (1..=servers.len()).rev() {
            let server = &self.next_server(&mut round, servers);
            let mut request = HttpRequest::get("/carp");
            if let Some(etag) = routes.etag().and_then(|etag| HeaderValue::from_str(&etag).ok()) {
                request.headers.insert(IF_NONE_MATCH, etag);
            }
            self.address_to_cluster(&mut request.headers, server, None);
            let time_left = deadline.saturating_duration_since(Instant::now());
            let timeout = server_timeout.min(attempt_timeout(false, time_left, unasked_count));
            let reply = match self
                .send_with(server, &request, Instant::now() + timeout, 1 < unasked_count, transfer)
                .await
            {
                Ok(reply) => reply,
                Err(ExchangeError::NothingSent(why) | ExchangeError::MaybeSent(why)) => {
                    last_error = Some(add_server_url(server, Error::Unavailable(why)));
                    continue;
                }
            };
            match reply.status.as_u16() {
                200 => {
                    match ShardMap::from_json(&reply.body).and_then(|map| routes.update_map(map)) {
                        Ok(()) => {
                            routes.note_store_id(reply.headers.get(&STORE_ID));
                            return Ok(());
                        }
                        Err(ShardMapError::OlderEpoch { .. }) => has_seen_outdated_map = true,
                        Err(error) => {
                            log::warn!("{server} sent a shard map that cannot be used: {error}");
                            let error = unreadable_map_error(server, &error);
                            routes.on_unreadable_map(&error);
                            map_error = Some(error);
                        }
                    }
                }
                304 if routes.has_seen_newer_epoch() => has_seen_outdated_map = true,
                304 => {
                    // Only the epochs were compared, which says nothing about a server from the map.
                    let is_given = self.settings().servers.contains(server);
                    routes.note_store_id(reply.headers.get(&STORE_ID).filter(|_| is_given));
                    routes.on_not_modified();
                    return Ok(());
                }
                // This server's cluster has no map, but another cluster might have one. Keep
                // asking.
                404 if routes.knows_map_exists() || map_error.is_some() => {}
                404 => {
                    routes.on_no_map();
                    return Ok(());
                }
                401 | 403 => denied_error = Some(Error::Denied(problem_from_response(&reply))),
                _ => {
                    let problem = problem_from_response(&reply);
                    last_error =
                        Some(add_server_url(server, Error::Unavailable(problem.to_string())));
                }
            }
        }
        if has_seen_outdated_map {
            routes.on_not_modified();
            return Ok(());
        }
        let Some(error) = map_error.or(denied_error).or(last_error) else {
            routes.on_no_map();
            return Ok(());
        };
        routes.on_fetch_failed();
        self.on_round_failed(servers);
        Err(error)
    }

    /// One exchange. With `can_fail_over`, it ends before the deadline if the server hangs.
    pub(super) async fn send(
        &self,
        server: &ServerUrl,
        request: &HttpRequest,
        deadline: Instant,
        can_fail_over: bool,
    ) -> Result<HttpResponse, ExchangeError> {
        let transfer = &mut Transfer::Buffered(Admission::Immediate);
        self.send_with(server, request, deadline, can_fail_over, transfer).await
    }

    async fn send_with(
        &self,
        server: &ServerUrl,
        request: &HttpRequest,
        deadline: Instant,
        can_fail_over: bool,
        transfer: &mut Transfer<'_>,
    ) -> Result<HttpResponse, ExchangeError> {
        let (started_at, attempt) = (Instant::now(), self.begin_attempt(server));
        // An upload may crowd out the probes, so it sends them only when it has stalled.
        let can_fail_over = can_fail_over && !matches!(transfer, Transfer::Upload(_));
        let exchange = std::pin::pin!(async {
            let (unread, admission) = match transfer {
                Transfer::Buffered(admission) => (None, *admission),
                Transfer::Download(unread) => (Some(&mut **unread), Admission::Immediate),
                Transfer::Upload(upload) => {
                    return upload.exchange(self, server, request, deadline).boxed().await;
                }
            };
            self.inner.pool.exchange_or_stream(server, request, deadline, unread, admission).await
        });
        let result = match can_fail_over {
            true => self.unless_silent(server, exchange).await,
            false => Some(exchange.await),
        };
        let result =
            result.unwrap_or_else(|| Err(ExchangeError::MaybeSent("the server hangs".to_owned())));
        if let Some(observer) = &self.settings().observer {
            observer(&Exchange { server, request, result: &result, elapsed: started_at.elapsed() });
        }
        if let Ok(reply) = &result {
            attempt.on_answer(&reply.headers);
        }
        result
    }
}

/// A copy of the request for one attempt. The copy carries the time left, and the epoch (version)
/// of the shard map that was used to choose the server.
fn with_timeout_and_epoch(
    request: &HttpRequest,
    time_left: Duration,
    epoch: Option<Epoch>,
) -> HttpRequest {
    let mut request = request.clone();
    // A server refuses `0ms` and more than ten minutes.
    let millis = time_left.as_millis().clamp(1, 600_000);
    push_param(&mut request.path_and_query, "timeout", format!("{millis}ms").as_bytes());
    if let Some(epoch) = epoch {
        request.headers.insert(&EPOCH, HeaderValue::from(epoch.0));
    }
    request
}

/// How long to wait for one server. A write without an idempotency key (`is_unsafe_to_resend`) gets
/// all the time that is left, because sending it to another server could apply it twice. Other
/// requests leave time to ask another server, if there is one.
fn attempt_timeout(
    is_unsafe_to_resend: bool,
    time_left: Duration,
    server_count: usize,
) -> Duration {
    if is_unsafe_to_resend || server_count == 1 { time_left } else { time_left / 2 }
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

/// `told` is the last answer of any server that could not serve. It never hides that the outcome is unknown.
fn most_telling(mut last: Error, told: Option<Error>) -> Error {
    match (&mut last, told) {
        (Error::Unavailable(why), Some(Error::Unavailable(told))) => *why = told,
        (Error::OutcomeUnknown(why) | Error::Timeout(why), Some(Error::Unavailable(told)))
            if !why.contains(&told) =>
        {
            *why = format!("{why}; {told}");
        }
        _ => {}
    }
    last
}

/// How long to wait before the servers are asked again: exponential backoff with jitter. The wait
/// doubles each round. It is then shortened by a random 0 to 50 %, so that clients that failed
/// together do not retry together.
pub(super) fn backoff(round: u32, random_bits: u64) -> Duration {
    let wait_max = BACKOFF_MIN.saturating_mul(1 << round.min(16)).min(BACKOFF_MAX);
    // A number in `0.0..1.0`, made of the top 53 bits, which is the precision of an `f64`.
    let fraction = (random_bits >> 11) as f64 / (1u64 << 53) as f64;
    wait_max.mul_f64(0.5 + fraction / 2.0)
}

/// 64 random bits, different in each call.
pub(super) fn random_u64() -> u64 {
    RandomState::new().build_hasher().finish()
}

pub(super) fn unreadable_map_error(server: &ServerUrl, error: &ShardMapError) -> Error {
    Error::InvalidAnswer(format!(
        "{server}: its shard map cannot be used: {error}; if the server is of another release, \
         use a client of that release"
    ))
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
            let wait_max = BACKOFF_MIN.saturating_mul(1 << round.min(16)).min(BACKOFF_MAX);
            assert_eq!(backoff(round, 0), wait_max / 2);
            assert!(backoff(round, u64::MAX) <= wait_max);
        }
    }

    #[test]
    fn an_attempt_sends_the_time_left_and_the_epoch() {
        let request = with_timeout_and_epoch(
            &HttpRequest::get("/kv/a"),
            Duration::from_millis(4980),
            Some(Epoch(7)),
        );
        assert_eq!(request.path_and_query, "/kv/a?timeout=4980ms");
        assert_eq!(request.headers[&EPOCH], "7");
        let call = with_timeout_and_epoch(
            &HttpRequest::get("/kv?prefix=a"),
            Duration::from_secs(9999),
            None,
        );
        assert_eq!(call.path_and_query, "/kv?prefix=a&timeout=600000ms");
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
