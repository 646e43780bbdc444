//! The connection of a watch to one cluster: it reconnects, resumes, and follows the shard map.

use std::sync::Arc;
use std::time::{Duration, Instant};

use carp::{ClusterName, Member, Moved, ShardMap};
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::body::Incoming;
use hyper::header::{HeaderName, HeaderValue};
use kv_api::headers::{ANOTHER_CLUSTER, CLUSTER, CUT_OFF, EPOCH, OWN_PART, REVISION, SERVED_BY};
use kv_api::json::parse_event;
use kv_api::json::ttl::is_ttl_refusal;
use kv_api::json::ttl::parse_ttl;
use kv_api::transaction::routing_key;
use kv_api::url::{ServerUrl, push_param};
use kv_api::watch::merger::{BadStart, Merger, PartId};
use kv_api::watch::notice::{Members, ShardNotice};
use kv_api::watch::position::{format_id, parse_id};

use super::delegate::EventMemory;
use super::messages::{Message, MessageReader};
use super::{ShownTtl, WatchContext, needs_shard_map, start_error};
use crate::Client;
use crate::classify::problem_from_response;
use crate::error::Error;
use crate::failover::PROBE_TIMEOUT;
use crate::health::Round;
use crate::pool::{ExchangeError, HttpRequest, HttpResponse};
use crate::retry::{backoff, random_u64, unreadable_map_error};
use crate::route_cache::Servers;

/// A connection is considered broken if nothing arrives on it for this long. A healthy server sends
/// an event or a keep-alive message at least every 15 seconds. Probes find a server that hangs as
/// a whole much sooner.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(25);

/// A node without a leader ends a watch sooner than this.
const CUT_OFF_WATCH_MAX: Duration = Duration::from_secs(10);

/// If events wait to hear how far a node of 0.7.0 has got, a new connection is opened after this long.
const PROGRESS_DELAY: Duration = Duration::from_millis(50);

static LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// The part of a watch that one cluster serves.
pub(super) struct ClusterWatch {
    context: Arc<WatchContext>,
    client: Client,
    part: PartId,
    /// Cleared when a server refuses to show times to live.
    wants_ttls: bool,
    servers: Arc<Servers>,
    scope: Scope,
    /// The Raft cluster whose history the watch reads, once it has answered.
    cluster_id: Option<u64>,
    /// Until the first answer to a watch with a start position: see [`Client::reported_count`].
    reported_count: Option<u64>,
    /// Whether the current connection has delivered a message, even if only a progress report.
    has_received_message: bool,
    /// When the current connection was opened, if its node had no leader then.
    cut_off_at: Option<Instant>,
    /// The epoch in the response of the previous connection, if that was ended only to hear of progress.
    reopened_at_epoch: Option<Option<HeaderValue>>,
    /// The members of the shard map, as this cluster has named them last.
    member_names: Vec<ClusterName>,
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
    Range,
}

/// Why a connection has ended.
#[derive(Debug)]
pub(super) enum EndReason {
    /// Try the next server.
    Retry(String),
    /// Connect again at once, because a new stream begins with its progress.
    Reopen,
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
    pub fn new(
        context: Arc<WatchContext>,
        part: PartId,
        (scope, servers): (Scope, Arc<Servers>),
        reported_count: Option<u64>,
    ) -> Self {
        let members = context.client.inner.routes.members();
        let mut member_names = Vec::from_iter(members.into_iter().map(|it| it.id));
        member_names.sort();
        ClusterWatch {
            client: context.client.clone(),
            part,
            wants_ttls: context.wants.ttls,
            servers,
            scope,
            cluster_id: None,
            reported_count,
            has_received_message: false,
            cut_off_at: None,
            reopened_at_epoch: None,
            member_names,
            context,
        }
    }

    /// Returns why the cluster cannot be followed any further.
    pub async fn run(mut self) -> Error {
        let timeout = self.client.settings().timeout;
        let (mut attempt, mut failing_since) = (0, Instant::now());
        let mut round = Round::default();
        loop {
            let has_name = match &self.scope {
                Scope::Slot { owner, .. } => owner.is_some(),
                Scope::Range => self.context.shared.read(|it| it.name_of(self.part).is_some()),
            };
            if !has_name {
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
                EndReason::Reopen => {
                    round = Round::default();
                    continue;
                }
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
                    if self.wants_ttls
                        && is_ttl_refusal(&it.detail)
                        && self.context.wants.behalf.is_none() =>
                {
                    self.wants_ttls = false;
                    continue;
                }
                EndReason::Fatal(error) => return error,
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
                    return Error::Compacted;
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
                // A slow receiver would get the error when it is outdated.
                self.context.shared.update(|it| {
                    it.outage =
                        it.outage.take().or((!it.merger.has_events_of(self.part)).then_some(error));
                });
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
        push_param(&mut request.path_and_query, "start", &self.context.options.range.start);
        push_param(&mut request.path_and_query, "end", &self.context.options.range.end);
        if self.context.options.with_previous {
            push_param(&mut request.path_and_query, "prev", b"true");
        }
        if self.wants_ttls {
            push_param(&mut request.path_and_query, "ttl", b"true");
        }
        let last_id = self.context.shared.read(|it| it.last_id(self.part));
        if let Some(id) = last_id.and_then(|id| HeaderValue::try_from(format_id(id)).ok()) {
            request.headers.insert(&LAST_EVENT_ID, id);
        }
        request.headers.insert(&OWN_PART, 1.into());
        let behalf = self.context.wants.behalf.clone();
        request.headers.extend(behalf.as_ref().map(|it| it.headers.clone()).unwrap_or_default());
        let reopened_at_epoch = self.reopened_at_epoch.take();
        self.client.address_to_cluster(&mut request.headers, server_url, self.cluster_id);
        if let Err(error) = self.check_cluster() {
            return EndReason::Fatal(error);
        }
        let attempt = self.client.begin_attempt(server_url);
        let (head, body) =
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
        if let Err(why) = self.context.check_name(self.part, &head.headers) {
            return EndReason::Retry(why);
        }
        if head.status != StatusCode::OK {
            let body = http_body_util::Limited::new(body, 1 << 20).collect();
            let Ok(Ok(body)) = tokio::time::timeout_at(deadline.into(), body).await else {
                return EndReason::Retry(format!("status {} without a complete body", head.status));
            };
            let body = body.to_bytes();
            self.note_start_of_history(&body);
            return classify_refusal(&HttpResponse {
                status: head.status,
                headers: head.headers,
                body,
            });
        }
        (self.cluster_id, self.reported_count) = (self.cluster_id.or(cluster_id), None);
        let start = head.headers.get(&REVISION).and_then(|it| parse_id(it.to_str().ok()?));
        if let Some(start) = start.filter(|_| last_id.is_none()) {
            self.context.shared.update(|it| it.merger.on_progress(self.part, start));
        }
        self.cut_off_at = head.headers.contains_key(&CUT_OFF).then(Instant::now);
        if self.cut_off_at.is_none() {
            self.context.shared.update(|it| it.unanswered.retain(|it| *it != self.part));
        }
        let epoch = head.headers.get(&EPOCH).cloned();
        let mut stream = Stream {
            server_url,
            body,
            messages: MessageReader::default(),
            memory: EventMemory::new(behalf),
            can_be_probed: head.headers.contains_key(&SERVED_BY),
        };
        let mut message = stream.next(&self.client).await;
        // A node of 0.7.0 does not begin with a notice. It ends its watches when the members change.
        let is_old = !matches!(&message, Ok(Some(it)) if it.kind == "shards");
        if is_old
            && message.is_ok()
            && reopened_at_epoch.as_ref() != Some(&epoch)
            && let Err(end_reason) = self.read_map_of_old_node(server_url, epoch.is_some()).await
        {
            return end_reason;
        }
        let (context, part) = (Arc::clone(&self.context), self.part);
        loop {
            let last_id = context.shared.read(|it| it.last_id(part));
            let is_progress = match message {
                Ok(Some(message)) => match self.take_message(&mut stream, &message, is_old).await {
                    Ok(()) => message.kind == "progress",
                    Err(end_reason) => return end_reason,
                },
                Ok(None) => {
                    context.shared.update(|it| it.merger.on_closed(part));
                    return EndReason::Retry("the server ended the watch".to_owned());
                }
                Err(end_reason) => return end_reason,
            };
            context.shared.until(|it| it.has_room(part)).await;
            let needs_progress = async {
                // A first report covers a limited number of changes, so ask on while they advance.
                if !is_progress || last_id == context.shared.read(|it| it.last_id(part)) {
                    tokio::time::sleep(PROGRESS_DELAY).await;
                }
                context.shared.until(|it| it.needs_progress(part)).await;
            };
            message = tokio::select! {
                biased;
                message = stream.next(&self.client) => message,
                () = needs_progress, if is_old => {
                    self.reopened_at_epoch = Some(epoch);
                    return EndReason::Reopen;
                }
            };
        }
    }

    /// Passes a message to the merger.
    async fn take_message(
        &mut self,
        stream: &mut Stream<'_>,
        message: &Message,
        is_old: bool,
    ) -> Result<(), EndReason> {
        let unreadable =
            || EndReason::Fatal(Error::InvalidAnswer("an event cannot be parsed".to_owned()));
        let (Message { id, kind, data }, shared) = (message, &self.context.shared);
        self.has_received_message = true;
        match &**kind {
            "put" | "delete" => {
                let (mut event, more) = parse_event(id, kind, data).ok_or_else(unreadable)?;
                event.key = stream.memory.tie_to(event.key);
                let ttl = match self.wants_ttls {
                    true => ShownTtl::Known(parse_ttl(data)),
                    false => ShownTtl::Unknown,
                };
                let is_unknown = is_old
                    && (self.context.wants.whole_revisions
                        || self.client.inner.routes.knows_map_exists());
                let more = (!is_unknown).then_some(more);
                shared.update(|it| it.merger.on_event(self.part, event, ttl, more));
            }
            "shards" => {
                let notice = serde_json::from_str(data).map_err(|_| unreadable())?;
                self.take_notice(stream.server_url, notice).await?;
            }
            "compacted" => {
                self.note_start_of_history(data.as_bytes());
                return Err(EndReason::Fatal(Error::Compacted));
            }
            _ => {
                if let Some(id) = parse_id(id) {
                    shared.update(|it| it.merger.on_progress(self.part, id));
                }
                if kind == "moved" {
                    return Err(parse_redirect(data.as_bytes()));
                }
            }
        }
        Ok(())
    }

    fn note_start_of_history(&self, json: &[u8]) {
        let json = serde_json::from_slice::<serde_json::Value>(json).unwrap_or_default();
        if let Some(revision) = json["oldest_revision"].as_u64() {
            self.context.shared.update(|it| it.oldest_revision = Some(revision));
        }
    }

    async fn take_notice(
        &mut self,
        server_url: &ServerUrl,
        notice: ShardNotice,
    ) -> Result<(), EndReason> {
        if !self.follows_members(notice.map.as_ref())? {
            return Ok(());
        }
        let names = notice.map.iter().flat_map(|(_, members)| members.urls.keys());
        let names = Vec::from_iter(names.cloned());
        self.tell_of_map(|merger, part| merger.on_notice(part, notice))?;
        // The client has to know the new members before the old ones are stopped.
        if names != std::mem::replace(&mut self.member_names, names.clone()) {
            let _ = self.fetch_map_from(server_url, true).await;
        }
        Ok(())
    }

    /// `has_map` says whether the server is known to have a map. Without reading that map, the watch would miss
    /// the events of the other clusters, so it does not go on.
    async fn read_map_of_old_node(
        &mut self,
        server_url: &ServerUrl,
        has_map: bool,
    ) -> Result<(), EndReason> {
        if matches!(self.scope, Scope::Slot { .. })
            || !(has_map || self.client.settings().use_shard_map)
        {
            return Ok(());
        }
        let map = self.fetch_map_from(server_url, has_map).await?;
        if self.follows_members(map.as_ref())? {
            self.tell_of_map(|merger, part| merger.on_map(part, map))?;
        }
        Ok(())
    }

    /// Whether the merger is told of maps. Fails if it is not, and the watch would then miss changes.
    fn follows_members(&self, map: Option<&(ClusterName, Members)>) -> Result<bool, EndReason> {
        match self.scope {
            Scope::Slot { .. } => Ok(false),
            Scope::Range if self.client.settings().use_shard_map => Ok(true),
            Scope::Range if map.is_none_or(|(own, it)| it.urls.keys().eq([own])) => Ok(false),
            Scope::Range => Err(EndReason::Fatal(needs_shard_map())),
        }
    }

    fn tell_of_map(
        &mut self,
        tell: impl FnOnce(&mut Merger<ShownTtl, Error>, PartId) -> Result<(), BadStart>,
    ) -> Result<(), EndReason> {
        let (shared, part) = (&self.context.shared, self.part);
        let had_name = shared.read(|it| it.name_of(part).is_some());
        shared
            .update(|it| tell(&mut it.merger, part))
            .map_err(|it| EndReason::Fatal(start_error(it)))?;
        // From now on, use only this cluster's servers. The given ones may belong to several clusters.
        if !had_name {
            self.servers = self.context.servers_of(part);
        }
        Ok(())
    }

    /// The name of the server's cluster and the members of its map, which the client then uses too.
    async fn fetch_map_from(
        &self,
        server_url: &ServerUrl,
        has_map: bool,
    ) -> Result<Option<(ClusterName, Members)>, EndReason> {
        let deadline = Instant::now() + self.client.settings().timeout;
        let reply =
            match self.client.send(server_url, &HttpRequest::get("/carp"), deadline, true).await {
                Ok(reply) => reply,
                Err(ExchangeError::NothingSent(why) | ExchangeError::MaybeSent(why)) => {
                    return Err(EndReason::Retry(why));
                }
            };
        match reply.status.as_u16() {
            200 => {}
            ..500 if !has_map => return Ok(None),
            401 | 403 => return Err(classify_refusal(&reply)),
            _ => return Err(EndReason::Retry(problem_from_response(&reply).to_string())),
        }
        let map = ShardMap::from_json(&reply.body)
            .map_err(|error| EndReason::Fatal(unreadable_map_error(server_url, &error)))?;
        let name = reply.header(&CLUSTER).and_then(ClusterName::new);
        let name =
            name.ok_or_else(|| EndReason::Retry("it does not name its cluster".to_owned()))?;
        let members = Members::from(&map);
        if self.client.settings().use_shard_map {
            // This does nothing if the client has a newer map.
            let _ = self.client.inner.routes.update_map(map);
        }
        Ok(Some((name, members)))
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
        match (&self.scope, routing_key(&self.context.options.range)) {
            _ if members.is_empty() || self.check_cluster().is_err() => {}
            (Scope::Range, _) => {
                let shared = &self.context.shared;
                if let Some(map) = routes.shard_map() {
                    shared.update(|it| it.merger.on_members(Members::from(&map)));
                }
                if shared.read(|it| it.has_left(self.part)) {
                    return false;
                }
                self.servers = self.context.servers_of(self.part);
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
}

/// The body of one response.
struct Stream<'a> {
    server_url: &'a ServerUrl,
    body: Incoming,
    messages: MessageReader,
    memory: EventMemory,
    can_be_probed: bool,
}

impl Stream<'_> {
    /// `None` at its end.
    async fn next(&mut self, client: &Client) -> Result<Option<Message>, EndReason> {
        let message = self.messages.next(&mut self.body, &mut self.memory);
        match self.can_be_probed {
            true => client
                .unless_silent(self.server_url, message)
                .await
                .ok_or_else(EndReason::silent)?,
            false => message.await,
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
