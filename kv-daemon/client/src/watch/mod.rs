//! Follows the changes of keys. A watch survives restarts and changes of the leader: it reconnects
//! to any server of the cluster and continues after the last event that it has received.
//!
//! A watch also survives when slots (groups of keys) move to another cluster. A watch of one key,
//! or of keys with the same hash tag `{tag}`, continues at the new owner. A watch of a range has a
//! connection to each cluster, and opens one to each cluster that is added.

mod messages;

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use carp::{Member, MemberId, Moved, ShardMap};
use http_body_util::BodyExt;
use hyper::StatusCode;
use hyper::header::{HeaderName, HeaderValue};
use kv_service::key_range::KeyRange;
use kv_service::request::{Event, EventId};
use kv_service::store::command::routing_key;
use tokio::sync::mpsc;

use self::messages::MessageReader;
use crate::Client;
use crate::classify::problem;
use crate::error::Error;
use crate::headers::{CLUSTER, REVISION};
use crate::json::parse_event;
use crate::pool::{Call, ExchangeError, Reply};
use crate::retry::{backoff, random};
use crate::route_cache::Servers;
use crate::url::{ServerUrl, push_param};

/// A connection is considered broken if nothing arrives on it for this long. A healthy server sends
/// an event or a keep-alive message at least every 15 seconds.
const SILENCE_MAX: Duration = Duration::from_secs(40);

/// A position before all changes of a cluster. If a cluster joins the shard map while a watch runs,
/// the watch resumes after this position there, so that it misses none of that cluster's changes.
const BEFORE_FIRST_REVISION: &str = "0";

static LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// What to watch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// The keys.
    pub range: KeyRange,
    /// Begin with the change at this position, or the first one after it; `None`: begin with the
    /// next change. To miss nothing after a read, pass the revision of the read plus one. Use this
    /// only for keys of a single cluster, because each cluster has its own revisions.
    pub from: Option<EventId>,
    /// Include the record before each change.
    pub with_previous: bool,
}

/// A running watch. Dropping it ends it.
#[derive(Debug)]
pub struct Watcher {
    events: mpsc::Receiver<Result<Event, Error>>,
}

impl Client {
    /// Begins to follow changes. If several clusters share a shard map, and the keys can be in any
    /// of them, the events of all clusters are merged. Events are then ordered only within each
    /// cluster. Even the events of one key can then arrive out of order while the key moves, but
    /// their revisions always reflect the true order.
    pub async fn watch(&self, options: WatchOptions) -> Watcher {
        // Capacity 1: a slow receiver slows down the connection instead of filling a queue.
        let (sender, events) = mpsc::channel(1);
        let routes = &self.inner.routes;
        let new_watch = |servers, scope| ClusterWatch {
            client: self.clone(),
            options: options.clone(),
            servers,
            scope,
            resume_after: options.from.map(|first| id_before(first).to_string()),
            has_received_message: false,
            departure: Departure::default(),
            events: sender.clone(),
        };
        if let Some(key) = routing_key(&options.range) {
            // Called only to fetch the shard map, which `route` needs.
            self.is_sharded().await;
            new_watch(routes.route(key).servers, Scope::Slot { slot_epoch: 0 }).spawn();
            return Watcher { events };
        }
        // Fetch the current members first. A member that is discovered later is treated as newly
        // added, and is watched from its first revision.
        let deadline = Instant::now() + self.settings().timeout;
        let has_checked_shard_map =
            self.settings().use_shard_map && self.fetch_map(deadline).await.is_ok();
        let scope = Scope::Range {
            cluster: None,
            has_checked_shard_map,
            watched: WatchedClusters::default(),
        };
        let first = new_watch(routes.all_servers(), scope);
        match routes.members().as_slice() {
            [] => first.spawn(),
            members => first.watch_members(members, first.resume_after.as_deref()),
        }
        Watcher { events }
    }
}

impl Watcher {
    /// Waits for the next event.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no server was reachable for the duration of the client's timeout;
    /// the watch keeps trying. Any other error ends the watch of one cluster. After the watches of
    /// all clusters have ended, `next` returns `None`. [`Error::Compacted`] means that events may
    /// be missing. That error is also returned if a cluster leaves the shard map and shuts down
    /// before the watch has received all events of that cluster.
    pub async fn next(&mut self) -> Option<Result<Event, Error>> {
        self.events.recv().await
    }
}

/// The part of a watch that one cluster serves.
struct ClusterWatch {
    client: Client,
    options: WatchOptions,
    servers: Arc<Servers>,
    scope: Scope,
    /// The position to resume after (`Last-Event-ID`): the last id received or, before the first
    /// event, the position just before the start of the watch.
    resume_after: Option<String>,
    /// Whether the current connection has delivered a message, even if only a progress report.
    has_received_message: bool,
    departure: Departure,
    events: mpsc::Sender<Result<Event, Error>>,
}

/// Which keys a [`ClusterWatch`] follows.
enum Scope {
    /// The keys of one slot, wherever that slot is.
    Slot {
        /// The slot's epoch (its ownership version) in the last redirect that was followed; 0
        /// before the first redirect.
        slot_epoch: u32,
    },
    /// The keys of a range that one cluster has.
    Range {
        /// The name of the cluster; `None` as long as it has no shard map.
        cluster: Option<MemberId>,
        /// False until a server has said whether there is a shard map.
        has_checked_shard_map: bool,
        watched: WatchedClusters,
    },
}

/// Tracks a cluster that leaves the shard map, to tell whether a range watch has received all
/// events of that cluster.
#[derive(Default)]
struct Departure {
    /// Whether the cluster itself has said that it is no longer a member.
    has_left: bool,
    /// Whether a server has closed the stream normally. A server does that only after sending all
    /// its events. This flag is reset whenever the cluster reports that it is still a member.
    has_sent_all: bool,
}

/// The clusters that a watch of a range follows. Every `ClusterWatch` of the watch shares this set.
#[derive(Clone, Default)]
struct WatchedClusters(Arc<Mutex<HashSet<MemberId>>>);

impl WatchedClusters {
    fn lock(&self) -> MutexGuard<'_, HashSet<MemberId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Why a connection has ended.
#[derive(Debug)]
enum Ended {
    /// Try the next server.
    Retry(String),
    /// The server says that another cluster owns the keys.
    Moved(Moved),
    /// Report the error to the receiver, and stop.
    Fatal(Error),
}

impl ClusterWatch {
    /// Runs the watch in the background, until it fails or the [`Watcher`] is dropped.
    fn spawn(self) {
        let events = self.events.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = events.closed() => {}
                () = self.run() => {}
            }
        });
    }

    async fn run(mut self) {
        let timeout = self.client.settings().timeout;
        let (mut attempt, mut failing_since) = (0, Instant::now());
        loop {
            let index = self.servers.index(attempt);
            let server = self.servers.list()[index].clone();
            let ended = self.receive_from(&server).await;
            if std::mem::take(&mut self.has_received_message) {
                self.servers.prefer(index);
                (attempt, failing_since) = (0, Instant::now());
            }
            let error = match ended {
                Ended::Moved(moved) if self.move_to(&moved) => {
                    attempt = 0;
                    continue;
                }
                // An outdated redirect: the server does not know yet that its own cluster now owns
                // the slot.
                Ended::Moved(moved) => {
                    Error::Unavailable(format!("{server}: outdated redirect to {}", moved.owner))
                }
                Ended::Fatal(error) => {
                    let _ = self.events.send(Err(error)).await;
                    return;
                }
                Ended::Retry(why) => Error::Unavailable(format!("{server}: {why}")),
            };
            attempt += 1;
            // Check whether the cluster has left the shard map only after all servers of the
            // cluster have failed. As long as one server answers, the cluster might still have
            // events that the watch has not received.
            if attempt % self.servers.list().len() == 0
                && 1 < attempt
                && !self.sync_with_map().await
            {
                return;
            }
            if timeout < failing_since.elapsed() {
                failing_since = Instant::now();
                let _ = self.events.send(Err(error)).await;
            }
            let rounds = (attempt / self.servers.list().len()) as u32;
            tokio::time::sleep(backoff(rounds, random())).await;
        }
    }

    /// Receives events from one server until the connection ends.
    async fn receive_from(&mut self, server: &ServerUrl) -> Ended {
        let mut call = Call::get("/watch");
        push_param(&mut call.target, "start", &self.options.range.start);
        push_param(&mut call.target, "end", &self.options.range.end);
        if self.options.with_previous {
            push_param(&mut call.target, "prev", b"true");
        }
        if let Some(id) = self.resume_after.as_ref().and_then(|id| HeaderValue::from_str(id).ok()) {
            call.headers.insert(&LAST_EVENT_ID, id);
        }
        let deadline = Instant::now() + self.client.settings().timeout;
        let (head, mut body) = match self.client.inner.pool.stream(server, &call, deadline).await {
            Ok(response) => response.into_parts(),
            Err(ExchangeError::NothingSent(why) | ExchangeError::MaybeSent(why)) => {
                return Ended::Retry(why);
            }
        };
        if head.status != StatusCode::OK {
            let body = http_body_util::Limited::new(body, 1 << 20).collect().await;
            let body = body.map(|body| body.to_bytes()).unwrap_or_default();
            return classify_refusal(&Reply { status: head.status, headers: head.headers, body });
        }
        if self.resume_after.is_none() {
            let begin = head.headers.get(&REVISION).and_then(|revision| revision.to_str().ok());
            self.resume_after = begin.map(str::to_owned);
        }
        if let Err(why) = self.watch_new_members(server, deadline).await {
            return Ended::Retry(why);
        }
        let mut messages = MessageReader::default();
        loop {
            let message = match tokio::time::timeout(SILENCE_MAX, messages.next(&mut body)).await {
                Ok(Ok(Some(message))) => message,
                Ok(Ok(None)) => {
                    self.departure.has_sent_all = true;
                    return Ended::Retry("the server ended the watch".to_owned());
                }
                Ok(Err(ended)) => return ended,
                Err(_) => return Ended::Retry("the server was silent for too long".to_owned()),
            };
            self.has_received_message = true;
            match &*message.kind {
                "put" | "delete" => {
                    let Some(event) = parse_event(&message.id, &message.kind, &message.data) else {
                        let why = "an event cannot be parsed".to_owned();
                        return Ended::Fatal(Error::InvalidAnswer(why));
                    };
                    let _ = self.events.send(Ok(event)).await;
                }
                "compacted" => {
                    return Ended::Fatal(Error::Compacted);
                }
                _ => {}
            }
            if !message.id.is_empty() {
                self.resume_after = Some(message.id);
            }
            if message.kind == "moved" {
                return parse_redirect(message.data.as_bytes());
            }
        }
    }

    /// Continues at the owner that a redirect names. Returns false if the redirect is outdated.
    fn move_to(&mut self, moved: &Moved) -> bool {
        let Scope::Slot { slot_epoch } = &mut self.scope else { return false };
        let servers = Servers::from_urls(&moved.urls).filter(|_| *slot_epoch < moved.slot_epoch);
        let Some(servers) = servers else { return false };
        (*slot_epoch, self.servers) = (moved.slot_epoch, Arc::new(servers));
        true
    }

    /// Adjusts the watch to the newest shard map. Called when no server of the cluster has
    /// answered. Returns false if this part of the watch should end, because its cluster has left
    /// the map.
    async fn sync_with_map(&mut self) -> bool {
        let settings = self.client.settings();
        if !settings.use_shard_map {
            return true;
        }
        let _ = self.client.fetch_map(Instant::now() + settings.timeout).await;
        let routes = &self.client.inner.routes;
        let members = routes.members();
        match (&self.scope, routing_key(&self.options.range)) {
            _ if members.is_empty() => {}
            (Scope::Range { cluster: Some(cluster), watched, .. }, _) => {
                self.watch_members(&members, Some(BEFORE_FIRST_REVISION));
                let Some(member) = members.iter().find(|member| member.id == *cluster) else {
                    watched.lock().remove(cluster);
                    if !(self.departure.has_left && self.departure.has_sent_all) {
                        let _ = self.events.send(Err(Error::Compacted)).await;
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
            (Scope::Slot { .. }, Some(key))
                if !members.iter().any(|member| self.servers.have_urls(&member.urls)) =>
            {
                self.servers = routes.route(key).servers;
            }
            _ => {}
        }
        true
    }

    /// Fetches the shard map from `server`, and extends a range watch to every cluster (member) in
    /// that map. Calling this after each connect is enough to find every new member, because a
    /// server ends range watches whenever the members change.
    async fn watch_new_members(
        &mut self,
        server: &ServerUrl,
        deadline: Instant,
    ) -> Result<(), String> {
        let Scope::Range { cluster, has_checked_shard_map, watched } = &mut self.scope else {
            return Ok(());
        };
        if !self.client.settings().use_shard_map {
            return Ok(());
        }
        let reply = match self.client.exchange(server, &Call::get("/carp"), deadline).await {
            Ok(reply) if reply.status.is_server_error() => return Err(problem(&reply).to_string()),
            Ok(reply) => reply,
            Err(ExchangeError::NothingSent(why) | ExchangeError::MaybeSent(why)) => {
                return Err(why);
            }
        };
        let resume_after = match std::mem::replace(has_checked_shard_map, true) {
            true => Some(BEFORE_FIRST_REVISION.to_owned()),
            false => self.options.from.map(|first| id_before(first).to_string()),
        };
        let Ok(map) = ShardMap::from_json(&reply.body) else { return Ok(()) };
        if cluster.is_none() {
            *cluster = reply.header(&CLUSTER).and_then(MemberId::new);
            watched.lock().extend(cluster.clone());
            // The servers that the client was given may belong to several clusters.
            let member = cluster.as_ref().and_then(|cluster| map.member(cluster));
            if let Some(servers) = member.and_then(|member| Servers::from_urls(&member.urls)) {
                self.servers = Arc::new(servers);
            }
        }
        self.departure.has_left = cluster.as_ref().is_some_and(|it| map.member(it).is_none());
        self.departure.has_sent_all &= self.departure.has_left;
        // The client keeps its own map if that is newer.
        let routes = &self.client.inner.routes;
        let _ = routes.update(map);
        self.watch_members(&routes.members(), resume_after.as_deref());
        Ok(())
    }

    /// Begins to watch the range in each of these members that is not watched yet.
    fn watch_members(&self, members: &[Member], resume_after: Option<&str>) {
        let Scope::Range { watched, .. } = &self.scope else { return };
        for member in members {
            let Some(servers) = Servers::from_urls(&member.urls) else { continue };
            if watched.lock().insert(member.id.clone()) {
                let watch = ClusterWatch {
                    client: self.client.clone(),
                    options: self.options.clone(),
                    servers: Arc::new(servers),
                    scope: Scope::Range {
                        cluster: Some(member.id.clone()),
                        has_checked_shard_map: true,
                        watched: watched.clone(),
                    },
                    resume_after: resume_after.map(str::to_owned),
                    has_received_message: false,
                    departure: Departure::default(),
                    events: self.events.clone(),
                };
                watch.spawn();
            }
        }
    }
}

/// The position right before this one.
fn id_before(first: EventId) -> EventId {
    match first.number.checked_sub(1) {
        Some(number) => EventId { number, ..first },
        None => EventId { revision: first.revision.saturating_sub(1), number: u32::MAX },
    }
}

/// Parses the JSON of a redirect into the reason why the connection has ended.
fn parse_redirect(redirect: &[u8]) -> Ended {
    match Moved::from_json(redirect) {
        Some(moved) => Ended::Moved(moved),
        None => Ended::Fatal(Error::InvalidAnswer("a redirect cannot be parsed".to_owned())),
    }
}

fn classify_refusal(reply: &Reply) -> Ended {
    let problem = problem(reply);
    match reply.status.as_u16() {
        410 => Ended::Fatal(Error::Compacted),
        401 | 403 => Ended::Fatal(Error::Denied(problem)),
        421 => parse_redirect(&reply.body),
        400..=499 => Ended::Fatal(Error::InvalidRequest(problem)),
        _ => Ended::Retry(problem.to_string()),
    }
}
