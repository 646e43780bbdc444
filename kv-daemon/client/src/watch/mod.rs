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

mod cluster;
mod messages;
pub(crate) mod position;

use std::time::Instant;

use carp::{ClusterName, Member};
use kv_service::key_range::KeyRange;
use kv_service::request::{Event, EventId};
use kv_service::store::command::routing_key;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use self::cluster::{ClusterWatch, Departure, Scope};
pub use self::position::WatchPosition;
use self::position::WatchedClusters;
use crate::Client;
use crate::error::{Error, Problem};
use crate::failover::PROBE_TIMEOUT;
use crate::resumable::{ResumableTask, ResumableTimeout};

/// A position before all changes of a cluster. If a cluster joins the shard map while a watch runs,
/// the watch reads that cluster from this position on, so that it misses none of its changes.
const BEFORE_FIRST_REVISION: &str = "0";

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

/// A running watch. The watch ends when this value is dropped.
#[derive(Debug)]
pub struct Watcher {
    events: mpsc::Receiver<Delivery>,
    clusters: WatchedClusters,
    /// Reported first, if the beginning could not be fixed in time.
    start_error: Option<Error>,
    /// Where the connections are read; `None` once its end is reported.
    runtime: Option<Handle>,
    /// In another runtime, a silence is followed by a check that this one still runs.
    silence: ResumableTimeout,
    /// Whether the watch had ended before the check, and whether the runtime runs.
    runtime_check: ResumableTask<(bool, bool)>,
    last_ttl: ShownTtl,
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
    client.open_watch(options, after, true).await
}

/// For the event that [`Watcher::next`] has returned last.
pub fn ttl_of_last_event(watcher: &Watcher) -> ShownTtl {
    watcher.last_ttl
}

/// An event, with its cluster if the watch follows a range in a shard map.
type Delivery = Result<(Event, ShownTtl, Option<ClusterName>), Error>;

impl Client {
    /// Begins to follow changes. The watch has every change that is made after this call has returned. If some
    /// cluster has not answered within the timeout, the first result of the watch says so.
    ///
    /// If the range spans several clusters, the watch merges the events of these clusters. The
    /// events of one cluster arrive in order, but events of different clusters can arrive in any
    /// order. So if a key moves to another cluster, a newer change of the key can arrive before an
    /// older one. The newer change always has the higher revision.
    pub async fn watch(&self, options: WatchOptions) -> Watcher {
        self.open_watch(options, None, false).await
    }

    /// Continues a watch of a range in several clusters after its [`Watcher::position`].
    /// [`WatchOptions::from`] is ignored.
    pub async fn resume_watch(&self, options: WatchOptions, after: &WatchPosition) -> Watcher {
        self.open_watch(options, Some(after), false).await
    }

    async fn open_watch(
        &self,
        mut options: WatchOptions,
        after: Option<&WatchPosition>,
        wants_ttls: bool,
    ) -> Watcher {
        options.from.take_if(|_| after.is_some());
        let (starting, mut started) = mpsc::channel(1);
        let starting = (options.from.is_none() && after.is_none()).then_some(starting);
        let mut watcher = self.begin_watch(options, after, starting, wants_ttls).await;
        if tokio::time::timeout(self.settings().timeout, started.recv()).await.is_err() {
            let why = "a cluster has not answered, so the watch misses its changes until it does";
            watcher.start_error = Some(Error::Unavailable(why.to_owned()));
        }
        watcher
    }

    async fn begin_watch(
        &self,
        options: WatchOptions,
        after: Option<&WatchPosition>,
        starting: Option<mpsc::Sender<()>>,
        wants_ttls: bool,
    ) -> Watcher {
        // Capacity 1: a slow receiver slows down the connection instead of filling a queue.
        let (sender, events) = mpsc::channel(1);
        let (routes, clusters) = (&self.inner.routes, WatchedClusters::default());
        let watcher = Watcher {
            events,
            clusters: clusters.clone(),
            start_error: None,
            runtime: Some(Handle::current()),
            silence: ResumableTimeout::default(),
            runtime_check: ResumableTask::default(),
            last_ttl: ShownTtl::Unknown,
        };
        let fail = |watcher, error| {
            let _ = sender.try_send(Err(error));
            watcher
        };
        // The position may be one of a cluster that is replaced before the watch has connected.
        let reported_count =
            (options.from.is_some() || after.is_some()).then(|| self.reported_count());
        if let Some(Err(error)) = reported_count.map(|count| self.report_replacement(count)) {
            return fail(watcher, error);
        }
        let new_watch = |servers, scope| ClusterWatch {
            client: self.clone(),
            options: options.clone(),
            wants_ttls,
            servers,
            scope,
            cluster_id: None,
            reported_count,
            resume_after: options.from.map(|first| id_before(first).to_string()),
            has_received_message: false,
            departure: Departure::default(),
            starting: starting.clone(),
            cut_off_at: None,
            event_sender: sender.clone(),
        };
        if let Some(key) = routing_key(&options.range) {
            if after.is_some() {
                return fail(
                    watcher,
                    invalid("these keys are in one cluster, so their watch begins at a revision"),
                );
            }
            // `is_sharded` is called for its side effect: it fetches the shard map for `route`.
            self.is_sharded().await;
            let scope = Scope::Slot { slot_epoch: 0, owner: routes.owner_of(key) };
            new_watch(routes.route(key).servers, scope).spawn();
            return watcher;
        }
        // Fetch the shard map first, to learn which clusters exist now. A cluster that is
        // discovered later counts as newly added, and is watched from its first revision.
        let deadline = Instant::now() + self.settings().timeout;
        let fetched = match self.settings().use_shard_map {
            true => Some(self.fetch_map(deadline).await),
            false => None,
        };
        let has_checked_shard_map = fetched == Some(Ok(()));
        let scope =
            Scope::Range { cluster: None, has_checked_shard_map, watched_clusters: clusters };
        let (first, members) = (new_watch(routes.all_servers(), scope), routes.members());
        let is_member = |name: &ClusterName| members.iter().any(|it| it.id == *name);
        match (after, fetched) {
            (None, _) if members.is_empty() => first.spawn(),
            (None, _) => match check_start(options.from, &members) {
                Ok(()) => first.watch_members(&members, |_| first.resume_after.clone()),
                Err(error) => return fail(watcher, error),
            },
            (Some(_), Some(Err(error))) if members.is_empty() => return fail(watcher, error),
            (Some(_), _) if members.is_empty() => {
                return fail(
                    watcher,
                    invalid("there is no shard map, so a watch begins at a revision"),
                );
            }
            // The last changes in a cluster that has left the map cannot be read any more.
            (Some(WatchPosition(ids)), _) if !ids.keys().all(is_member) => {
                return fail(watcher, Error::Compacted);
            }
            (Some(WatchPosition(ids)), _) => first.watch_members(&members, |name| {
                Some(ids.get(name).map_or(BEFORE_FIRST_REVISION.to_owned(), EventId::to_string))
            }),
        }
        watcher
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
        let delivery = loop {
            let is_other =
                |it: &&Handle| Handle::try_current().is_ok_and(|own| own.id() != it.id());
            let Some(runtime) = self.runtime.as_ref().filter(is_other).cloned() else {
                self.runtime_check.abort();
                break self.events.recv().await?;
            };
            if !self.runtime_check.is_pending()
                && let Some(Some(delivery)) =
                    self.silence.run(PROBE_TIMEOUT, self.events.recv()).await
            {
                break delivery;
            }
            let has_ended = self.events.is_closed() && self.events.is_empty();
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
        Some(delivery.map(|(event, ttl, cluster)| {
            self.last_ttl = ttl;
            cluster.inspect(|it| self.clusters.advance(it, Some(event.id)));
            event
        }))
    }

    /// The position after the events that [`Watcher::next`] has returned, for [`Client::resume_watch`].
    /// `None` unless the range spans several clusters. A cluster that has never answered is left out, and
    /// is resumed from its first revision.
    pub fn position(&self) -> Option<WatchPosition> {
        self.clusters.position()
    }
}

/// Refuses a revision as the start in several clusters. One whose revision is lower would deliver nothing.
fn check_start(from: Option<EventId>, members: &[Member]) -> Result<(), Error> {
    if members.len() < 2 || from.is_none_or(|it| it.revision <= 1) {
        return Ok(());
    }
    Err(invalid(
        "the range spans several clusters, and each has its own revisions: resume from the position that \
         a watch of this range has given, such as a=12.0,b=7, or watch a prefix with a {tag}",
    ))
}

fn invalid(why: &str) -> Error {
    let (kind, title) = ("invalid".to_owned(), "the watch cannot begin there".to_owned());
    Error::InvalidRequest(Problem { status: 400, kind, title, detail: why.to_owned() })
}

/// The position right before the given one.
fn id_before(id: EventId) -> EventId {
    match id.number.checked_sub(1) {
        Some(number) => EventId { number, ..id },
        None => EventId { revision: id.revision.saturating_sub(1), number: u32::MAX },
    }
}
