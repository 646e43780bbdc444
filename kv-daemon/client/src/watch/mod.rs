//! Follows the changes of keys. A watch survives restarts and changes of the leader: it reconnects
//! to any server of the cluster and continues after the last event that it has received.
//!
//! Several clusters can share the keys. The shard map lists these clusters (its members), and says
//! which of them owns each slot (group of keys). A watch also survives the move of a slot to
//! another cluster:
//!
//! - A *slot watch* follows one key, or keys that share a slot because they contain the same hash
//!   tag, such as `{tag}`. After a move, the watch continues at the slot's new owner.
//! - A *range watch* follows any other range. It has a connection to each cluster, and opens one to
//!   each cluster that is added.
//!
//! The [`Merger`] decides which clusters are followed and what is delivered next. This module has its
//! connections.

mod cluster;
pub(crate) mod delegate;
mod messages;
mod questions;
mod shared;
mod stream;

use std::sync::Arc;
use std::time::Instant;

use hyper::HeaderMap;
use kv_api::headers::{CLUSTER, position_after_event};
use kv_api::key_range::KeyRange;
use kv_api::keys::{Event, EventId};
use kv_api::transaction::routing_key;
use kv_api::watch::merger::{BadStart, Change, Merger, PartId, Start};
use kv_api::watch::notice::Members;
use kv_api::watch::position::{WatchPosition, format_id, only_cluster};
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinSet};

use self::cluster::{ClusterWatch, Scope};
use self::delegate::Behalf;
use self::shared::{Shared, State};
use crate::Client;
use crate::error::{Error, Problem};
use crate::failover::PROBE_TIMEOUT;
use crate::resumable::{ResumableTask, ResumableTimeout};
use crate::route_cache::Servers;

/// What to watch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// The keys.
    pub range: KeyRange,
    /// Begin with the change at this position, or the first one after it. With `None`, begin with
    /// the next change. To miss nothing after a read, pass the revision of the read plus one. Each
    /// cluster has its own revisions, so for a range in several, a revision above 1 is refused: use
    /// [`Client::resume_watch`] there.
    pub from: Option<EventId>,
    /// Whether each event includes the record that the key had before the change.
    pub with_previous: bool,
}

/// A running watch, which is also a [`Stream`](futures_util::Stream). It ends when this value is dropped.
#[derive(Debug)]
pub struct Watcher {
    /// `None` if the watch could not begin.
    connections: Option<Connections>,
    /// Reported first: why the watch could not begin, or that its beginning was not fixed in time.
    start_error: Option<Error>,
    /// Where the connections are read; `None` once its end is reported.
    runtime: Option<Handle>,
    /// In another runtime, a silence is followed by a check that this one still runs.
    silence: ResumableTimeout,
    /// Whether the watch had ended before the check, and whether the runtime runs.
    runtime_check: ResumableTask<(bool, bool)>,
    last_ttl: ShownTtl,
    more_follows: bool,
    wakeup: stream::Wakeup,
}

/// They end when this is dropped.
#[derive(Debug)]
struct Connections {
    shared: Arc<Shared>,
    task: AbortHandle,
}

/// What all connections of a watch know.
struct WatchContext {
    client: Client,
    options: WatchOptions,
    wants: Wants,
    shared: Arc<Shared>,
}

/// What the library and its programs can ask of a watch, beyond its [`WatchOptions`].
#[derive(Clone, Default)]
pub(crate) struct Wants {
    pub ttls: bool,
    /// Whether to find the end of each revision also at a single cluster of 0.7.0, which delays its last event.
    pub whole_revisions: bool,
    /// Set if a node watches for its client.
    pub behalf: Option<Arc<Behalf>>,
}

/// What an event says about the time to live of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShownTtl {
    /// The watch has not asked, or its server shows none.
    Unknown,
    /// In milliseconds; `None` for a permanent key, and for a delete.
    Known(Option<u64>),
}

/// Like [`Client::watch`], or [`Client::resume_watch`] with `after`. [`ttl_of_last_event`] then has the times to live.
pub async fn watch_with_ttls(
    client: &Client,
    options: WatchOptions,
    after: Option<&WatchPosition>,
) -> Watcher {
    client.open_watch(options, after, Wants { ttls: true, ..Wants::default() }).await
}

/// For the event that [`Watcher::next`] has returned last.
pub fn ttl_of_last_event(watcher: &Watcher) -> ShownTtl {
    watcher.last_ttl
}

/// Whether the event that [`Watcher::next`] has returned last is followed by another one of its revision.
pub fn more_follows(watcher: &Watcher) -> bool {
    watcher.more_follows
}

/// The `Last-Event-ID` that continues after what [`Watcher::next`] has returned: its position, or that in its only
/// cluster. It also advances while nothing changes. `None` until the beginning is fixed.
pub fn resume_id(watcher: &Watcher) -> Option<String> {
    let shared = &watcher.connections.as_ref()?.shared;
    shared.read(|it| it.position().map(|it| it.to_string()).or(it.only_position().map(format_id)))
}

impl Client {
    /// Begins to follow changes. The watch has every change that is made after this call has returned. If some
    /// cluster has not answered within the timeout, the first result of the watch says so.
    ///
    /// If the range spans several clusters, the watch merges their events. The changes of each key arrive in
    /// order, also if the key moves, and those of one revision arrive together. Changes of different keys in
    /// different clusters can arrive in any order. A cluster that does not answer holds up the others only if
    /// the watch cannot rule out that keys have come from it. Without [`use_shard_map`](crate::Settings::use_shard_map),
    /// a watch of several clusters fails.
    pub async fn watch(&self, options: WatchOptions) -> Watcher {
        self.open_watch(options, None, Wants::default()).await
    }

    /// Continues a watch after its [`Watcher::position`], or begins one after the position of a list.
    /// [`WatchOptions::from`] is ignored.
    pub async fn resume_watch(&self, options: WatchOptions, after: &WatchPosition) -> Watcher {
        self.open_watch(options, Some(after), Wants::default()).await
    }

    pub(crate) async fn open_watch(
        &self,
        options: WatchOptions,
        after: Option<&WatchPosition>,
        wants: Wants,
    ) -> Watcher {
        let start = match (after, options.from) {
            (Some(position), _) => Start::After(position.clone()),
            (None, from) => from.map_or(Start::Now, Start::At),
        };
        let begins_now = matches!(start, Start::Now);
        let result = self.begin_watch(options, start, wants).await;
        let mut start_error = result.as_ref().err().cloned();
        if let Some(it) = result.as_ref().ok().filter(|_| begins_now) {
            let begun = it.shared.until(Merger::has_begun);
            if tokio::time::timeout(self.settings().timeout, begun).await.is_err() {
                let why =
                    "a cluster has not answered, so the watch misses its changes until it does";
                start_error = Some(Error::Unavailable(why.to_owned()));
            }
        }
        Watcher {
            connections: result.ok(),
            start_error,
            runtime: Some(Handle::current()),
            silence: ResumableTimeout::default(),
            runtime_check: ResumableTask::default(),
            last_ttl: ShownTtl::Unknown,
            more_follows: false,
            wakeup: stream::Wakeup::default(),
        }
    }

    async fn begin_watch(
        &self,
        options: WatchOptions,
        start: Start,
        wants: Wants,
    ) -> Result<Connections, Error> {
        // The position may be one of a cluster that is replaced before the watch has connected.
        let reported_count = (!matches!(start, Start::Now)).then(|| self.reported_count());
        reported_count.map_or(Ok(()), |count| self.report_replacement(count))?;
        let (routes, is_resumed) = (&self.inner.routes, matches!(start, Start::After(_)));
        let key = routing_key(&options.range);
        if is_resumed && !self.settings().use_shard_map {
            return Err(needs_shard_map());
        }
        // The map says which clusters exist now. One that is discovered later counts as newly added.
        let fetched = match self.settings().use_shard_map && (key.is_none() || is_resumed) {
            true => self.fetch_map(Instant::now() + self.settings().timeout).await,
            false => Ok(()),
        };
        let members = routes.shard_map().as_ref().map(Members::from);
        if is_resumed && members.is_none() {
            fetched.clone()?;
        }
        let (merger, scope) = match (key, start) {
            (Some(_), Start::After(position)) => {
                let (owner, id) = only_cluster(&position).ok_or_else(|| {
                    invalid("these keys are in one cluster, so their watch begins at a revision of that one")
                })?;
                let members = members.ok_or_else(|| start_error(BadStart::NeedsRevision))?;
                let urls = members.urls.get(owner).ok_or(Error::Compacted)?;
                let servers =
                    Servers::from_urls(urls).map_or_else(|| routes.home_servers(), Arc::new);
                let from = position_after_event(&format_id(id)).unwrap_or(id);
                let scope = Scope::Slot { slot_epoch: 0, owner: Some(owner.clone()) };
                (Merger::new(Start::At(from), Some(None)), Some((scope, servers)))
            }
            (Some(key), start) => {
                // `is_sharded` is called for its side effect: it fetches the shard map for `route`.
                self.is_sharded().await;
                let scope = Scope::Slot { slot_epoch: 0, owner: routes.owner_of(key) };
                (Merger::new(start, Some(None)), Some((scope, routes.route(key).servers)))
            }
            (None, start) => {
                let members = members.filter(|_| self.settings().use_shard_map);
                let is_known = fetched.is_ok() || members.is_some();
                (Merger::new(start, is_known.then_some(members)), None)
            }
        };
        let shared = Arc::new(Shared::new(merger.map_err(start_error)?));
        let (client, shared_with_task) = (self.clone(), Arc::clone(&shared));
        let context = WatchContext { client, options, wants, shared: shared_with_task };
        Ok(Connections {
            shared,
            task: tokio::spawn(Arc::new(context).run(scope, reported_count)).abort_handle(),
        })
    }
}

impl WatchContext {
    /// Keeps a connection for each part. `slot` says where a slot watch begins.
    async fn run(
        self: Arc<Self>,
        mut slot: Option<(Scope, Arc<Servers>)>,
        mut reported_count: Option<u64>,
    ) {
        let mut connections = JoinSet::new();
        loop {
            let take_part = |it: &mut State| {
                let part = it.first_parts.pop().or_else(|| it.merger.take_new_part());
                // The start position says nothing about a cluster that joins later.
                reported_count.take_if(|_| part.is_none());
                part
            };
            let part = self.shared.take(take_part).await;
            while connections.try_join_next().is_some() {}
            let (scope, servers) =
                slot.take().unwrap_or_else(|| (Scope::Range, self.servers_of(part)));
            let watch =
                ClusterWatch::new(Arc::clone(&self), part, (scope, servers), reported_count);
            let context = Arc::clone(&self);
            connections.spawn(async move {
                tokio::select! {
                    error = watch.run() => context.shared.update(|it| it.on_failed(part, error)),
                    () = context.answer_questions(part) => {}
                }
            });
        }
    }

    /// The servers of a part's cluster, or else the given ones.
    fn servers_of(&self, part: PartId) -> Arc<Servers> {
        let listed = self.shared.read(|it| Servers::from_urls(it.urls_of(part)?));
        listed.map_or_else(|| self.client.inner.routes.home_servers(), Arc::new)
    }

    /// Fails if a response comes from another cluster of the store than that of the part.
    fn check_name(&self, part: PartId, headers: &HeaderMap) -> Result<(), String> {
        self.shared.read(|merger| match merger.name_of(part).zip(headers.get(&CLUSTER)) {
            Some((name, found)) if found != name.as_str() => {
                Err(format!("it is no node of cluster {name}"))
            }
            _ => Ok(()),
        })
    }
}

impl Drop for WatchContext {
    fn drop(&mut self) {
        self.shared.update(|it| it.is_closed = true);
    }
}

impl Connections {
    /// `None` at the end of the watch. This method is cancel safe.
    async fn receive(&self) -> Option<Result<Change<ShownTtl>, Error>> {
        let take = |it: &mut State| {
            let delivery = it.outage.take().map(Err).or_else(|| it.merger.deliver());
            (delivery.is_some() || it.has_ended()).then_some(delivery)
        };
        self.shared.take(take).await
    }
}

impl Drop for Connections {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Watcher {
    /// Waits for the next event. This method is cancel safe.
    ///
    /// # Errors
    /// - [`Error::Unavailable`]: no server with a leader was reachable for the duration of the client's
    ///   timeout, or those that answer have no leader. The watch is not current, and keeps trying.
    /// - [`Error::Compacted`]: events may be missing. Either the cluster no longer has them, or the
    ///   cluster left the shard map and shut down before the watch had received all of them.
    /// - [`Error::InvalidRequest`] of the kind `another-cluster`: the cluster was restored,
    ///   recovered or wiped. Read the keys again.
    ///
    /// Every error except `Unavailable` ends the watch of one cluster. After the watches of all
    /// clusters have ended, `next` returns `None`.
    pub async fn next(&mut self) -> Option<Result<Event, Error>> {
        if let Some(error) = self.start_error.take() {
            return Some(Err(error));
        }
        let connections = self.connections.as_ref()?;
        let delivery = loop {
            let is_other =
                |it: &&Handle| Handle::try_current().is_ok_and(|own| own.id() != it.id());
            let Some(runtime) = self.runtime.as_ref().filter(is_other).cloned() else {
                self.runtime_check.abort();
                break connections.receive().await?;
            };
            if !self.runtime_check.is_pending()
                && let Some(Some(delivery)) =
                    self.silence.run(PROBE_TIMEOUT, connections.receive()).await
            {
                break delivery;
            }
            let has_ended = connections.shared.has_ended();
            let check = self.runtime_check.run(|| async move {
                let ping = tokio::time::timeout(PROBE_TIMEOUT, runtime.spawn(async {})).await;
                Ok((has_ended, matches!(ping, Ok(Ok(())))))
            });
            let (has_ended, is_running) = check.await.unwrap_or_default();
            self.runtime.take_if(|_| has_ended);
            if !is_running {
                break Err(Error::Unavailable(
                    "the runtime that has begun the watch does not run".into(),
                ));
            }
        };
        Some(delivery.map(|Change { event, extra, more }| {
            (self.last_ttl, self.more_follows) = (extra, more);
            event
        }))
    }

    /// The position after the events that [`Watcher::next`] has returned, for [`Client::resume_watch`].
    /// `None` unless the range spans several clusters, and the beginning is fixed in each.
    pub fn position(&self) -> Option<WatchPosition> {
        self.connections.as_ref()?.shared.read(Merger::position)
    }
}

fn start_error(why: BadStart) -> Error {
    match why {
        BadStart::NeedsPosition => invalid(
            "the range spans several clusters, and each has its own revisions: begin after the position that \
             a list or a watch of this range has given, such as a=12,b=7, or watch a prefix with a {tag}",
        ),
        BadStart::NeedsRevision => {
            invalid("there is no shard map, so a watch begins at a revision")
        }
        BadStart::ClusterHasLeft => Error::Compacted,
    }
}

fn needs_shard_map() -> Error {
    invalid("the range spans several clusters; to watch them all, set use_shard_map")
}

fn invalid(why: &str) -> Error {
    let (kind, title) = ("invalid".to_owned(), "the watch cannot begin there".to_owned());
    Error::InvalidRequest(Problem { status: 400, kind, title, detail: why.to_owned() })
}
