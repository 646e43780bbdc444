//! The connection of a watch to one cluster: it reconnects, resumes, and follows the shard map.

use std::sync::Arc;
use std::time::{Duration, Instant};

use carp::{ClusterName, Member, Moved, ShardMap};
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::header::{HeaderName, HeaderValue};
use kv_service::request::EventId;
use kv_service::store::command::routing_key;
use tokio::sync::mpsc;

use super::messages::MessageReader;
use super::position::{WatchedClusters, parse_id};
use super::{BEFORE_FIRST_REVISION, Delivery, ShownTtl, WatchOptions, check_start, id_before};
use crate::Client;
use crate::classify::problem_from_response;
use crate::error::Error;
use crate::failover::PROBE_TIMEOUT;
use crate::headers::{ANOTHER_CLUSTER, CLUSTER, CUT_OFF, EPOCH, REVISION, SERVED_BY};
use crate::health::Round;
use crate::json::parse_event;
use crate::json::ttl::parse_ttl;
use crate::pool::{ExchangeError, HttpRequest, HttpResponse};
use crate::retry::{backoff, random_u64, unreadable_map_error};
use crate::route_cache::Servers;
use crate::url::{ServerUrl, push_param};

/// A connection is considered broken if nothing arrives on it for this long. A healthy server sends
/// an event or a keep-alive message at least every 15 seconds. Probes find a server that hangs as
/// a whole much sooner.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(25);

/// A node without a leader ends a watch sooner than this.
const CUT_OFF_WATCH_MAX: Duration = Duration::from_secs(10);

static LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// The part of a watch that one cluster serves.
pub(super) struct ClusterWatch {
    pub client: Client,
    pub options: WatchOptions,
    /// Cleared when a server refuses to show times to live.
    pub wants_ttls: bool,
    pub servers: Arc<Servers>,
    pub scope: Scope,
    /// The Raft cluster whose history the watch reads, once it has answered.
    pub cluster_id: Option<u64>,
    /// Until the first answer to a watch with a start position: see [`Client::reported_count`].
    pub reported_count: Option<u64>,
    /// The position after which the next connection continues (the `Last-Event-ID` header). This is
    /// the id of the last message received. Until a message arrives, it is the position just before
    /// the start of the watch.
    pub resume_after: Option<String>,
    /// Whether the current connection has delivered a message, even if only a progress report.
    pub has_received_message: bool,
    /// When the current connection was opened, if its node had no leader then.
    pub cut_off_at: Option<Instant>,
    /// Held until the beginning is fixed. [`Client::watch`] waits for all clones.
    pub starting: Option<mpsc::Sender<()>>,
    pub departure: Departure,
    pub event_sender: mpsc::Sender<Delivery>,
}

/// Which keys a [`ClusterWatch`] follows.
pub(super) enum Scope {
    /// The keys of one slot, in whichever cluster owns the slot.
    Slot {
        /// The slot's epoch (a number that grows when the slot gets a new owner) in the last
        /// redirect that the watch followed; 0 before the first redirect. A redirect is outdated
        /// unless it has a higher epoch.
        slot_epoch: u32,
        /// The name of the cluster that is watched; `None` if there was no shard map.
        owner: Option<ClusterName>,
    },
    /// The part of a range that one cluster owns.
    Range {
        /// The name of the cluster; `None` until the watch has received a shard map.
        cluster: Option<ClusterName>,
        /// False until a server has said whether there is a shard map.
        has_checked_shard_map: bool,
        watched_clusters: WatchedClusters,
    },
}

/// Tracks a cluster that leaves the shard map, to tell whether a range watch has received all
/// events of that cluster.
#[derive(Default)]
pub(super) struct Departure {
    /// Whether the cluster itself has said that it is no longer a member.
    has_left: bool,
    /// Set when a server closes the stream normally, which a server does only after sending all its
    /// events. Cleared when the cluster reports that it is still a member, because the keys of a
    /// member can still change.
    has_sent_all_events: bool,
}

/// Why a connection has ended.
#[derive(Debug)]
pub(super) enum EndReason {
    /// Try the next server.
    Retry(String),
    /// The server says that another cluster owns the keys.
    Moved(Moved),
    /// Report the error to the receiver, and stop.
    Fatal(Error),
}

impl EndReason {
    pub fn silent() -> EndReason {
        EndReason::Retry("the server was silent for too long".to_owned())
    }
}

impl ClusterWatch {
    /// Runs the watch in the background, until it fails or the [`Watcher`] is dropped.
    pub fn spawn(self) {
        let event_sender = self.event_sender.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = event_sender.closed() => {}
                () = self.run() => {}
            }
        });
    }

    async fn run(mut self) {
        let timeout = self.client.settings().timeout;
        let (mut attempt, mut failing_since) = (0, Instant::now());
        let mut round = Round::default();
        loop {
            if let Scope::Slot { owner: None, .. } | Scope::Range { cluster: None, .. } = self.scope
            {
                self.servers = self.client.inner.routes.home_servers();
            }
            let server_url = self.client.next_server(&mut round, self.servers.list());
            // A watch begins without a disk or a leader. Wait longer only after all servers have failed.
            let round_number = (1 + attempt / self.servers.list().len()) as u32;
            let deadline = Instant::now() + timeout.min(PROBE_TIMEOUT * round_number);
            let end_reason = self.receive_from(&server_url, deadline).await;
            let is_cut_off =
                self.cut_off_at.take().is_some_and(|at| at.elapsed() < CUT_OFF_WATCH_MAX);
            if std::mem::take(&mut self.has_received_message) && !is_cut_off {
                (attempt, failing_since) = (0, Instant::now());
            }
            let error = match end_reason {
                EndReason::Moved(moved) if self.follow_redirect(&moved) => {
                    attempt = 0;
                    continue;
                }
                // An outdated redirect: the server does not know yet that its own cluster now owns
                // the slot.
                EndReason::Moved(moved) => Error::Unavailable(format!(
                    "{server_url}: outdated redirect to {}",
                    moved.owner
                )),
                EndReason::Fatal(Error::InvalidRequest(it))
                    if self.wants_ttls && it.detail.contains("`ttl`") =>
                {
                    self.wants_ttls = false;
                    continue;
                }
                EndReason::Fatal(error) => {
                    self.starting = None;
                    let _ = self.event_sender.send(Err(error)).await;
                    return;
                }
                EndReason::Retry(_) if is_cut_off => Error::Unavailable(format!(
                    "{server_url}: it has no leader, so the watch is not current"
                )),
                EndReason::Retry(why) => Error::Unavailable(format!("{server_url}: {why}")),
            };
            attempt += 1;
            // After all servers of the cluster have failed, check whether the cluster has left the
            // shard map. Do not check earlier: a server that still answers might have events that
            // the watch has not received.
            let servers = self.servers.list();
            if round.is_complete(servers) && servers.len().max(2) <= attempt {
                self.client.on_round_failed(servers);
                let home = self.client.inner.routes.home_servers();
                let has_tried_home = servers == home.list();
                if !self.adjust_to_shard_map().await {
                    return;
                }
                // The URLs in the map may lead nowhere from here. A given server of another cluster refuses.
                let has_one_cluster = self.client.inner.routes.members().len() == 1;
                if !has_tried_home && (has_one_cluster || matches!(self.scope, Scope::Slot { .. }))
                {
                    self.servers = home;
                }
            }
            if timeout < failing_since.elapsed()
                || is_cut_off && self.servers.list().len() < attempt
            {
                failing_since = Instant::now();
                // To wait for a slow receiver would stop the attempts, and outdate the error.
                let _ = self.event_sender.try_send(Err(error));
            }
            let rounds = (attempt / self.servers.list().len()) as u32;
            tokio::time::sleep(backoff(rounds, random_u64())).await;
        }
    }

    /// Fails if the position of the watch belongs to a cluster that was replaced.
    fn check_cluster(&self) -> Result<(), Error> {
        self.reported_count.map_or(Ok(()), |count| self.client.report_replacement(count))?;
        self.cluster_id.map_or(Ok(()), |id| self.client.cluster_ids().require_not_replaced(id))
    }

    /// Receives events from one server until the connection ends. They must begin by `deadline`.
    async fn receive_from(&mut self, server_url: &ServerUrl, deadline: Instant) -> EndReason {
        let mut request = HttpRequest::get("/watch");
        push_param(&mut request.path_and_query, "start", &self.options.range.start);
        push_param(&mut request.path_and_query, "end", &self.options.range.end);
        if self.options.with_previous {
            push_param(&mut request.path_and_query, "prev", b"true");
        }
        if self.wants_ttls {
            push_param(&mut request.path_and_query, "ttl", b"true");
        }
        if let Some(id) = self.resume_after.as_ref().and_then(|id| HeaderValue::from_str(id).ok()) {
            request.headers.insert(&LAST_EVENT_ID, id);
        }
        self.client.address_to_cluster(&mut request.headers, server_url, self.cluster_id);
        if let Err(error) = self.check_cluster() {
            return EndReason::Fatal(error);
        }
        let attempt = self.client.begin_attempt(server_url);
        let (head, mut body) =
            match self.client.inner.pool.open_response_stream(server_url, &request, deadline).await
            {
                Ok(response) => response.into_parts(),
                Err(ExchangeError::NothingSent(why) | ExchangeError::MaybeSent(why)) => {
                    return EndReason::Retry(why);
                }
            };
        let cluster_id = attempt.on_answer(&head.headers);
        if let Some(old) = self.cluster_id.filter(|_| head.status == StatusCode::CONFLICT)
            && let Err(error) = self.client.cluster_ids().require_no_successor(old, server_url)
        {
            return EndReason::Fatal(error);
        }
        if head.status != StatusCode::OK {
            let body = http_body_util::Limited::new(body, 1 << 20).collect();
            let Ok(Ok(body)) = tokio::time::timeout_at(deadline.into(), body).await else {
                return EndReason::Retry(format!("status {} without a complete body", head.status));
            };
            let body = body.to_bytes();
            return classify_refusal(&HttpResponse {
                status: head.status,
                headers: head.headers,
                body,
            });
        }
        (self.cluster_id, self.reported_count) = (self.cluster_id.or(cluster_id), None);
        if self.resume_after.is_none() {
            let start_revision =
                head.headers.get(&REVISION).and_then(|revision| revision.to_str().ok());
            self.resume_after = start_revision.map(str::to_owned);
        }
        self.cut_off_at = head.headers.contains_key(&CUT_OFF).then(Instant::now);
        if let Some((clusters, cluster)) = self.range_and_cluster() {
            clusters.begin(cluster, self.resume_after.as_deref().and_then(parse_id));
            self.starting = None;
        }
        self.record_progress().await;
        let has_map = head.headers.contains_key(&EPOCH);
        if let Err(end_reason) = self.watch_new_members(server_url, has_map, deadline).await {
            return end_reason;
        }
        self.starting = None;
        let mut messages = MessageReader::default();
        let can_be_probed = head.headers.contains_key(&SERVED_BY);
        loop {
            let message = match can_be_probed {
                true => self.client.unless_silent(server_url, messages.next(&mut body)).await,
                false => Some(messages.next(&mut body).await),
            };
            let message = match message {
                Some(Ok(Some(message))) => message,
                Some(Ok(None)) => {
                    self.departure.has_sent_all_events = true;
                    return EndReason::Retry("the server ended the watch".to_owned());
                }
                Some(Err(end_reason)) => return end_reason,
                None => return EndReason::silent(),
            };
            self.has_received_message = true;
            match &*message.kind {
                "put" | "delete" => {
                    let Some(event) = parse_event(&message.id, &message.kind, &message.data) else {
                        let why = "an event cannot be parsed".to_owned();
                        return EndReason::Fatal(Error::InvalidAnswer(why));
                    };
                    let cluster = self.range_and_cluster().map(|(_, it)| it.clone());
                    let ttl = match self.wants_ttls {
                        true => ShownTtl::Known(parse_ttl(&message.data)),
                        false => ShownTtl::Unknown,
                    };
                    let _ = self.event_sender.send(Ok((event, ttl, cluster))).await;
                }
                "compacted" => {
                    return EndReason::Fatal(Error::Compacted);
                }
                _ => {}
            }
            if !message.id.is_empty() {
                self.resume_after = Some(message.id);
            }
            if !matches!(&*message.kind, "put" | "delete") {
                self.record_progress().await;
            }
            if message.kind == "moved" {
                return parse_redirect(message.data.as_bytes());
            }
        }
    }

    fn range_and_cluster(&self) -> Option<(&WatchedClusters, &ClusterName)> {
        let Scope::Range { cluster, watched_clusters, .. } = &self.scope else { return None };
        Some((watched_clusters, cluster.as_ref()?))
    }

    /// Moves the position to `resume_after`, once the receiver has taken the events before it.
    async fn record_progress(&self) {
        let Some((clusters, cluster)) = self.range_and_cluster() else { return };
        let id = self.resume_after.as_deref().and_then(parse_id);
        let _free_channel = self.event_sender.reserve().await;
        clusters.advance(cluster, id);
    }

    /// Continues at the owner that a redirect names. Returns false if the redirect is outdated.
    fn follow_redirect(&mut self, moved: &Moved) -> bool {
        let Scope::Slot { slot_epoch, owner } = &mut self.scope else { return false };
        let servers = Servers::from_urls(&moved.urls).filter(|_| *slot_epoch < moved.slot_epoch);
        let Some(servers) = servers else { return false };
        (*slot_epoch, self.servers) = (moved.slot_epoch, Arc::new(servers));
        (*owner, self.cluster_id) = (Some(moved.owner.clone()), None);
        true
    }

    /// Adjusts the watch to the newest shard map. Called when no server of the cluster has
    /// answered. Returns false if this part of the watch should end, because its cluster has left
    /// the map.
    async fn adjust_to_shard_map(&mut self) -> bool {
        let settings = self.client.settings();
        if !settings.use_shard_map {
            return true;
        }
        self.client.fetch_map_after_failure(Instant::now() + settings.timeout).await;
        let routes = &self.client.inner.routes;
        let members = routes.members();
        match (&self.scope, routing_key(&self.options.range)) {
            _ if members.is_empty() || self.check_cluster().is_err() => {}
            (Scope::Range { cluster: Some(cluster), watched_clusters, .. }, _) => {
                self.watch_members(&members, |_| Some(BEFORE_FIRST_REVISION.to_owned()));
                let Some(member) = members.iter().find(|member| member.id == *cluster) else {
                    self.record_progress().await;
                    watched_clusters.remove(cluster);
                    if !(self.departure.has_left && self.departure.has_sent_all_events) {
                        let _ = self.event_sender.send(Err(Error::Compacted)).await;
                    }
                    return false;
                };
                if let Some(servers) = Servers::from_urls(&member.urls) {
                    self.servers = Arc::new(servers);
                }
            }
            // Switch to the slot's new owner only if the old cluster has left the map. Otherwise
            // keep waiting for the old cluster, because only that cluster has the changes from
            // before the move.
            (Scope::Slot { slot_epoch, owner }, Some(key)) => {
                let name_of = |id| self.client.cluster_ids().name_of(id).and_then(ClusterName::new);
                let name = owner.clone().or_else(|| self.cluster_id.and_then(name_of));
                let is_watched = |member: &&Member| match &name {
                    Some(name) => member.id == *name,
                    None => self.servers.matches_urls(&member.urls),
                };
                let member = members.iter().find(is_watched);
                let owner = member.map(|it| it.id.clone()).or_else(|| routes.owner_of(key));
                let servers = member.and_then(|it| Servers::from_urls(&it.urls));
                self.servers = servers.map_or_else(|| routes.route(key).servers, Arc::new);
                self.cluster_id = member.and(self.cluster_id);
                self.scope = Scope::Slot { slot_epoch: *slot_epoch, owner };
            }
            _ => {}
        }
        true
    }

    /// Fetches the shard map from `server_url`, and extends a range watch to every cluster in that
    /// map.
    ///
    /// The watch calls this method each time it connects, and needs no polling in between. When a
    /// cluster joins or leaves the map, the servers close the connections of all range watches, so
    /// the watch reconnects and sees the new map.
    ///
    /// `has_map` says whether the server is known to have a map. Without reading that map, the
    /// watch would miss the events of the other clusters, so it does not go on.
    async fn watch_new_members(
        &mut self,
        server_url: &ServerUrl,
        has_map: bool,
        deadline: Instant,
    ) -> Result<(), EndReason> {
        let Scope::Range { cluster, has_checked_shard_map, watched_clusters } = &mut self.scope
        else {
            return Ok(());
        };
        if !self.client.settings().use_shard_map {
            return Ok(());
        }
        let reply =
            match self.client.send(server_url, &HttpRequest::get("/carp"), deadline, false).await {
                Ok(reply) if reply.status.is_server_error() => {
                    return Err(classify_refusal(&reply));
                }
                Ok(reply) if has_map && reply.status != StatusCode::OK => {
                    return Err(match reply.status.as_u16() {
                        401 | 403 => classify_refusal(&reply),
                        _ => EndReason::Retry(problem_from_response(&reply).to_string()),
                    });
                }
                Ok(reply) => reply,
                Err(ExchangeError::NothingSent(why) | ExchangeError::MaybeSent(why)) => {
                    return Err(EndReason::Retry(why));
                }
            };
        // The clusters in the first map that the watch fetches are watched from the requested
        // position. A cluster that appears in a later map was added while the watch ran, so that
        // cluster is watched from its first revision.
        let from = match std::mem::replace(has_checked_shard_map, true) {
            true => Some(EventId { revision: 1, number: 0 }),
            false => self.options.from,
        };
        if reply.status != StatusCode::OK {
            return Ok(());
        }
        let map = ShardMap::from_json(&reply.body)
            .map_err(|error| EndReason::Fatal(unreadable_map_error(server_url, &error)))?;
        check_start(from, map.members()).map_err(EndReason::Fatal)?;
        if cluster.is_none() {
            *cluster = reply.header(&CLUSTER).and_then(ClusterName::new);
            // An event from before the map may still be on its way, and it names no cluster.
            let _free_channel = self.event_sender.reserve().await;
            cluster
                .as_ref()
                .inspect(|it| _ = watched_clusters.add(it, self.resume_after.as_deref()));
            // From now on, use only this cluster's servers. The servers that the client was given
            // may belong to several clusters.
            let member = cluster.as_ref().and_then(|cluster| map.member(cluster));
            if let Some(servers) = member.and_then(|member| Servers::from_urls(&member.urls)) {
                self.servers = Arc::new(servers);
            }
        }
        self.departure.has_left = cluster.as_ref().is_some_and(|it| map.member(it).is_none());
        self.departure.has_sent_all_events &= self.departure.has_left;
        // `update_map` ignores `map` if the client already has a newer one.
        let routes = &self.client.inner.routes;
        let _ = routes.update_map(map);
        self.watch_members(&routes.members(), |_| from.map(|first| id_before(first).to_string()));
        Ok(())
    }

    /// Begins to watch the range in each of these members that is not watched yet.
    pub fn watch_members(
        &self,
        members: &[Member],
        resume_after: impl Fn(&ClusterName) -> Option<String>,
    ) {
        let Scope::Range { watched_clusters, .. } = &self.scope else { return };
        for member in members {
            let Some(servers) = Servers::from_urls(&member.urls) else { continue };
            let resume_after = resume_after(&member.id);
            if watched_clusters.add(&member.id, resume_after.as_deref()) {
                let watch = ClusterWatch {
                    client: self.client.clone(),
                    options: self.options.clone(),
                    wants_ttls: self.wants_ttls,
                    servers: Arc::new(servers),
                    scope: Scope::Range {
                        cluster: Some(member.id.clone()),
                        has_checked_shard_map: true,
                        watched_clusters: watched_clusters.clone(),
                    },
                    cluster_id: None,
                    reported_count: self.reported_count,
                    resume_after,
                    has_received_message: false,
                    departure: Departure::default(),
                    starting: self.starting.clone(),
                    cut_off_at: None,
                    event_sender: self.event_sender.clone(),
                };
                watch.spawn();
            }
        }
    }
}

/// Parses the JSON of a redirect into the reason why the connection has ended.
fn parse_redirect(json: &[u8]) -> EndReason {
    match Moved::from_json(json) {
        Some(moved) => EndReason::Moved(moved),
        None => EndReason::Fatal(Error::InvalidAnswer("a redirect cannot be parsed".to_owned())),
    }
}

fn classify_refusal(reply: &HttpResponse) -> EndReason {
    let problem = problem_from_response(reply);
    match reply.status.as_u16() {
        410 => EndReason::Fatal(Error::Compacted),
        401 | 403 => EndReason::Fatal(Error::Denied(problem)),
        421 => parse_redirect(&reply.body),
        408 | 429 => EndReason::Retry(problem.to_string()),
        409 if problem.kind == ANOTHER_CLUSTER => EndReason::Retry(problem.to_string()),
        400..=499 => EndReason::Fatal(Error::InvalidRequest(problem)),
        _ => EndReason::Retry(problem.to_string()),
    }
}
