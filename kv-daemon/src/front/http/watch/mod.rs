//! `GET /watch`: the changes of some keys as server-sent events.
//!
//! The id of each event is the event's position in the store's history of changes. A client that
//! reconnects sends the last id it received as `Last-Event-ID`, to any node, and continues without
//! a gap.
//!
//! A watch reads this node's history while that has all its keys. Once other clusters own some, it goes on
//! in the same response as a [`FollowedWatch`].

mod followed;
mod local;
mod long_poll;
mod notices;
mod plan;

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use http_body_util::BodyExt;
use kv_api::failure::Reason;
use kv_api::headers::{CLUSTER_ID, CUT_OFF, EPOCH, OWN_PART, REVISION};
use kv_api::json::ValueEncoding;
use kv_api::key_range::KeyRange;
use kv_api::keys::{Event, EventId, ReadLevel};
use kv_api::transaction::routing_key;
use kv_service::sharding::scatter::several_clusters;
use serde_json::json;
use tokio::time::timeout;
use warp::http::{HeaderName, HeaderValue, StatusCode};
use warp::{Reply, sse};

use self::followed::FollowedEvents;
use self::local::LocalEvents;
use self::notices::with_notices;
use self::plan::{Plan, Routing, parse_position, plan, revisions_in};
use super::lists::take_key_or_range;
use super::reply::Response;
use super::request::{HttpError, RequestContext, bad_param};
use super::routes::ResponseFuture;
use crate::connection::browsers::event_stream;
use crate::front::shared::Shared;
use crate::lifecycle::Stage;
use crate::node::access::Modes;
use crate::node::watches::{FollowedWatch, Start, Wanted};
use crate::node::{KvNode, REQUEST_TIMEOUT_DEFAULT, RunningRaft};

pub use self::long_poll::wait_for_change;

/// How often an idle watch sends a `progress` event with the revision that the watch has reached.
/// Sending also shows whether the connection still works.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);
/// How late that event may come from another cluster.
const PROGRESS_DELAY_MAX: Duration = Duration::from_secs(10);

pub static LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// What a client has asked for, apart from the start.
#[derive(Clone)]
struct WatchRequest {
    shared: Arc<Shared>,
    wanted: Arc<Wanted>,
    encoding: ValueEncoding,
    routing: Routing,
    /// Whether the client merges the clusters by itself.
    wants_notices: bool,
}

enum Source {
    Local(Box<LocalEvents>),
    Followed(Box<FollowedEvents>),
    /// The shard map has changed. The mutex is there because warp needs a stream that is `Sync`.
    Reopening(Mutex<BoxFuture<'static, Result<Opened, HttpError>>>),
}

/// What a source does next.
enum Step {
    Send(sse::Event),
    /// Send this, and go on with another source.
    HandOver(sse::Event, Source),
    /// The stream ends, perhaps with this event.
    End(Option<sse::Event>),
}

/// A watch that has begun.
struct Opened {
    source: Source,
    /// Sent at once if there is no change yet, so that the client has a position to resume from.
    progress: Option<sse::Event>,
    /// The watch has all changes after this one.
    revision: u64,
}

pub async fn watch(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let range = take_key_or_range(&mut context)?;
    context.require_range(range.clone(), Modes::READ).await?;
    let start = take_start(&mut context)?;
    context.node.refuse_merged_revision(revisions_in(&start))?;
    let (with_previous, with_ttls) =
        (context.params.take_flag("prev")?, context.params.take_flag("ttl")?);
    context.refuse_unknown_params_and_conditions()?;
    let request = WatchRequest {
        shared: Arc::clone(&context.api.shared),
        wanted: Arc::new(Wanted { with_previous, with_ttls, ..wanted(&context, range) }),
        encoding: context.encoding,
        routing: routing_of(&context),
        wants_notices: context.headers.contains_key(&OWN_PART),
    };
    let Opened { source, progress, revision } = request.open(start, context.deadline).await?;
    let is_local = matches!(source, Source::Local(_));
    let events = stream::unfold(Some(source), |source| async move { source?.next().await });
    let (node, events) = (&request.wanted.node, stream::iter(progress).chain(events));
    let mut response = event_stream(match request.wants_notices {
        true => sse::reply(with_notices(node, events).map(Ok::<_, Infallible>)).into_response(),
        false => sse::reply(events.map(Ok::<_, Infallible>)).into_response(),
    });
    // The client can resume from this revision if the connection breaks before the first event.
    response.headers_mut().insert(&REVISION, HeaderValue::from(revision));
    if is_local && (node.is_cut_off() || node.is_stalled()) {
        response.headers_mut().insert(&CUT_OFF, 1.into());
    }
    Ok(response)
}

/// With `cluster=NAME`: passes on the stream of that cluster, for as long as this node would serve its own.
pub fn of_other_cluster<'a>(
    mut context: RequestContext<'a>,
    relayed: ResponseFuture<'a>,
) -> ResponseFuture<'a> {
    Box::pin(async move {
        let range = take_key_or_range(&mut context)?;
        context.require_range(range.clone(), Modes::READ).await?;
        let Wanted { node, client, range, .. } = wanted(&context, range);
        let place = node.take_places(&client, 1)?;
        let (head, body) = relayed.await?.into_parts();
        if head.status != StatusCode::OK {
            return Ok(Response::from_parts(head, body));
        }
        let end = async move {
            node.end_of_watch(&client, &range).await;
            drop(place);
        };
        // A node that hangs sends no `progress`.
        let chunks = stream::unfold(body.into_data_stream(), |mut chunks| async move {
            Some((
                timeout(PROGRESS_INTERVAL + PROGRESS_DELAY_MAX, chunks.next()).await.ok()??,
                chunks,
            ))
        });
        let body = warp::reply::stream(chunks.take_until(end));
        Ok(event_stream(Response::from_parts(head, body.into_response().into_body())))
    })
}

fn take_start(context: &mut RequestContext<'_>) -> Result<Start, HttpError> {
    let (from, position) =
        (context.params.take_number("from")?, context.params.take_text("position")?);
    let parse = |name, text: &str| {
        let why =
            || format!("`{name}` is not the id of an event or the position of a list: `{text}`");
        parse_position(text).ok_or_else(|| bad_param(why()))
    };
    match (context.headers.get(&LAST_EVENT_ID), from, position) {
        (_, Some(_), Some(_)) => Err(bad_param("give `from` or `position`, not both".to_owned())),
        (Some(id), ..) => parse("Last-Event-ID", id.to_str().unwrap_or_default()),
        (None, Some(revision), _) => Ok(Start::At(EventId { revision, number: 0 })),
        (None, _, Some(position)) => parse("position", &position),
        (None, None, None) => Ok(Start::Now),
    }
}

fn wanted(context: &RequestContext<'_>, range: KeyRange) -> Wanted {
    let shared = &context.api.shared;
    Wanted {
        node: Arc::clone(&shared.node),
        client: context.client.clone(),
        range,
        with_previous: false,
        with_ttls: false,
        memory: shared.response_budget.clone(),
    }
}

fn routing_of(context: &RequestContext<'_>) -> Routing {
    if context.is_about_cluster() {
        Routing::OwnPart
    } else if context.headers.contains_key(&CLUSTER_ID) {
        Routing::MeansOneCluster
    } else if context.headers.contains_key(&EPOCH) {
        Routing::FollowsRedirects
    } else {
        Routing::None
    }
}

impl WatchRequest {
    async fn open(&self, start: Start, deadline: Instant) -> Result<Opened, HttpError> {
        let Wanted { node, range, .. } = &*self.wanted;
        let raft = node.require_serving()?;
        if raft.status().is_restoring {
            return Err(Reason::Restoring.into());
        }
        if node.lifecycle.has_reached(Stage::Draining) {
            return Err(Reason::ShuttingDown.into());
        }
        // The position may come from a node that has got the map sooner.
        if matches!(start, Start::After(_))
            && raft.ownership().is_none_or(|it| !it.has_other_clusters())
        {
            node.barrier(ReadLevel::Linearizable, deadline).await?;
        }
        let ownership = raft.ownership();
        let start = match plan(start, range, self.routing, ownership.as_deref())
            .map_err(bad_param)?
        {
            Plan::Followed(start) => start,
            Plan::Local(first) => {
                let first = first.unwrap_or(EventId { revision: raft.revision() + 1, number: 0 });
                let key = routing_key(range);
                if let Some(key) = key {
                    refuse_future_revision((node, raft), key, first.revision, deadline).await?;
                }
                let may_be_elsewhere = self.is_followed()
                    && key.is_some()
                    && ownership.is_some_and(|it| it.has_other_clusters());
                match LocalEvents::open(self, raft, first).await {
                    // A former owner may have the changes from before the slot came here.
                    Err(problem) if may_be_elsewhere && problem.status == StatusCode::GONE => {}
                    result => return result,
                }
                Start::At(first)
            }
        };
        let watch = Box::pin(FollowedWatch::open(&self.wanted, &start, deadline)).await?;
        Ok(FollowedEvents::begin(self.clone(), watch))
    }

    /// The connections of a followed watch stay on the thread that opens it.
    fn reopen(&self, start: Start) -> Source {
        let request = self.clone();
        Source::Reopening(Mutex::new(self.shared.run_in_background(async move {
            request.open(start, Instant::now() + REQUEST_TIMEOUT_DEFAULT).await
        })))
    }

    fn is_followed(&self) -> bool {
        self.routing.is_followed(&self.wanted.range)
    }
}

/// One cluster lets a watch wait for a later revision. Among several, that is the revision of a key in another cluster,
/// and the watch would skip all changes until this one has reached it.
async fn refuse_future_revision(
    (node, raft): (&KvNode, &RunningRaft),
    key: &[u8],
    first: u64,
    deadline: Instant,
) -> Result<(), HttpError> {
    let is_ahead = || {
        raft.revision() + 1 < first
            && raft.ownership().is_some_and(|it| it.has_other_clusters() && it.serves(key))
    };
    if is_ahead() {
        node.barrier(ReadLevel::Linearizable, deadline).await?;
    }
    if !is_ahead() {
        return Ok(());
    }
    Err(several_clusters(&format!(
        "and the one with these keys is only at revision {}: pass the revision of a read of this key or tag",
        raft.revision()
    ))
    .into())
}

impl Source {
    /// Returns the next event, and the source of further ones unless it is the last.
    async fn next(mut self) -> Option<(sse::Event, Option<Source>)> {
        loop {
            let step = match &mut self {
                Source::Local(events) => events.next().await,
                Source::Followed(events) => Box::pin(events.next()).await,
                Source::Reopening(opening) => {
                    let opened = poll_fn(|context| {
                        opening
                            .get_mut()
                            .unwrap_or_else(PoisonError::into_inner)
                            .poll_unpin(context)
                    });
                    // After a failure the client resumes, and then learns why.
                    self = opened.await.ok()?.source;
                    continue;
                }
            };
            return match step {
                Step::Send(event) => Some((event, Some(self))),
                Step::HandOver(event, next) => Some((event, Some(next))),
                Step::End(event) => Some((event?, None)),
            };
        }
    }
}

fn change_event(event: &Event, id: String, data: &impl serde::Serialize) -> sse::Event {
    let kind = if event.record.is_some() { "put" } else { "delete" };
    let data = serde_json::to_string(data).expect("all map keys in an event are strings");
    sse::Event::default().id(id).event(kind).data(data)
}

/// It names the revision up to which all changes have been sent, and the client can resume from its id.
fn progress_event(id: String, revision: u64) -> sse::Event {
    sse::Event::default().id(id).event("progress").data(json!({ "revision": revision }).to_string())
}

fn compacted_event(oldest_revision: u64) -> sse::Event {
    let data = json!({ "oldest_revision": oldest_revision }).to_string();
    sse::Event::default().event("compacted").data(data)
}
