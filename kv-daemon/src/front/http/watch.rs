//! `GET /watch`: the changes of some keys as server-sent events, and the long poll of
//! `GET /kv/{key}?wait=`.
//!
//! The id of each event is the event's position in the store's history of changes. A client that
//! reconnects sends the last id it received as `Last-Event-ID`, to any node, and continues without
//! a gap.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use carp::Moved;
use futures_util::stream;
use serde_json::json;
use warp::Reply;
use warp::http::{HeaderName, HeaderValue};
use warp::sse;

use super::lists::key_range;
use super::reply::{Problem, Response};
use super::request::{HttpApi, Refused, RequestContext, bad_param};
use crate::connection::body::ReservedMemory;
use crate::front::access::Access;
use crate::node::Serving;
use crate::watches::OpenWatch;
use kv_client::headers::{REVISION, position_after_event};
use kv_client::json::{EventJson, ValueEncoding};
use kv_service::key_range::KeyRange;
use kv_service::params::BadParam;
use kv_service::request::{Event, EventId, Failure, Reason, Record};
use kv_service::store::Compacted;
use kv_service::store::command::routing_key;
use kv_service::units::parse_duration;
use kv_service::watch::{Interruption, Watch};

/// How often an idle watch sends a `progress` event with the revision that the watch has reached.
/// Sending also shows whether the connection still works.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

/// How often an idle watch wakes up to check the client's token and to see if a `progress` event is
/// due.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The longest `?wait=`.
const WAIT_MAX: Duration = Duration::from_secs(600);

/// How long to wait before trying again to reserve memory for an event.
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(20);

static LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

pub async fn watch(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    let key = context.params.take("key").map(|key| KeyRange::of_key(&key));
    let range = key_range(&mut context)?;
    let from = context.params.take_number("from")?;
    let with_previous = context.params.take_flag("prev")?;
    context.refuse_more_params_or_conditions()?;
    let range = match key {
        Some(key) if key.start.is_empty() => return Err(bad_param("`key` is empty".to_owned())),
        Some(key) if range == KeyRange::default() => key,
        Some(_) => return Err(bad_param("give `key` or a range, not both".to_owned())),
        None => range,
    };
    context.check_range_access(&range)?;
    let serving = context.serving()?;
    if serving.handle.status().restoring {
        return Err(Failure::without_outcome(Reason::Restoring).into());
    }
    let last_seen = context.headers.get(&LAST_EVENT_ID).map(|id| id.to_str().unwrap_or_default());
    let next = match (last_seen, from) {
        (Some(last_seen), _) => position_after_event(last_seen).ok_or_else(|| {
            bad_param(format!("`Last-Event-ID` is not the id of an event: `{last_seen}`"))
        })?,
        (None, Some(revision)) => EventId { revision, number: 0 },
        (None, None) => EventId { revision: serving.store.revision() + 1, number: 0 },
    };
    let open = OpenWatch::new(Arc::clone(&context.api.shared.node), range.clone());
    // The first events are read here, so that a position that is too old is answered with 410.
    let mut watch = Watch::from(range, next);
    let unsent = match open.read(&mut watch, &serving.store) {
        Ok(events) => events.into(),
        Err(Interruption::Compacted(Compacted { oldest })) => {
            return Err(Failure::without_outcome(Reason::Compacted { oldest }).into());
        }
        Err(Interruption::Moved) if watch.next() == next => {
            return Err(moved_problem(serving, watch.range()));
        }
        // The stream tells the client the position at which to continue in the other cluster.
        Err(Interruption::Moved) => VecDeque::new(),
    };
    let events = Events {
        api: Arc::clone(context.api),
        access: context.access.clone(),
        open,
        watch,
        unsent,
        with_previous,
        encoding: context.encoding,
        has_begun: false,
        memory: None,
    };
    let events = stream::unfold(Some(events), |events| async move {
        let (event, events) = events?.next().await?;
        Some((Ok::<_, Infallible>(event), events))
    });
    let mut response = sse::reply(events).into_response();
    // The client can resume from this revision if the connection breaks before the first event.
    let resume_revision = next.revision.saturating_sub(1);
    response.headers_mut().insert(&REVISION, HeaderValue::from(resume_revision));
    Ok(response)
}

/// Waits until the key has changed after the revision `index`, but no longer than `wait`. The
/// deadline of the request is extended by the time spent waiting.
pub async fn wait_for_change(
    context: &mut RequestContext<'_>,
    key: &[u8],
    index: u64,
    wait: &str,
) -> Result<(), Refused> {
    let wait = parse_duration(wait).map_err(BadParam)?;
    if WAIT_MAX < wait {
        return Err(bad_param("`wait` must be at most 10m".to_owned()));
    }
    let (range, started_at) = (KeyRange::of_key(key), Instant::now());
    let serving = context.serving()?;
    if serving.store.get(key).is_err() {
        return Err(moved_problem(serving, &range));
    }
    let open = OpenWatch::new(Arc::clone(&context.api.shared.node), range.clone());
    let (record, revision_now) = serving.store.get(key).unwrap_or_default();
    let after = match record {
        Some(record) if index < record.mod_revision => return Ok(()),
        // The key has not changed since `index`, so skip to the current revision. This works even
        // if the history at `index` has been compacted.
        Some(_) => index.max(revision_now),
        None => index,
    };
    let mut watch = Watch::from(range, EventId { revision: after.saturating_add(1), number: 0 });
    // A read error (the position has been compacted, or the key has moved) also ends the wait.
    while open.read(&mut watch, &serving.store).is_ok_and(|events| events.is_empty())
        && !open.has_ended()
    {
        if watch.next().revision <= serving.store.revision() {
            tokio::task::yield_now().await;
        } else if tokio::time::timeout_at((started_at + wait).into(), open.changed()).await.is_err()
        {
            break;
        }
    }
    context.api.shared.check_token(context.access.as_deref())?;
    context.deadline += started_at.elapsed();
    Ok(())
}

/// The redirect to the cluster that owns the keys of a watch, if that is another cluster.
fn redirect(serving: &Serving, range: &KeyRange) -> Option<Moved> {
    serving.store.ownership()?.redirect(routing_key(range)?)
}

/// The error for a watch whose keys this cluster does not serve. Watches are long-lived, so they
/// are not forwarded to the other cluster.
fn moved_problem(serving: &Serving, range: &KeyRange) -> Box<Problem> {
    let reason = redirect(serving, range).map_or(Reason::Moving, |it| Reason::Moved(Box::new(it)));
    Failure::without_outcome(reason).into()
}

/// The state of one watch's event stream.
struct Events {
    api: Arc<HttpApi>,
    access: Option<Arc<Access>>,
    /// The registration with this node, which wakes the stream when one of its keys changes.
    open: OpenWatch,
    /// The range of keys, and the position in the store's history.
    watch: Watch,
    /// Events that were read and not sent yet.
    unsent: VecDeque<Event>,
    with_previous: bool,
    encoding: ValueEncoding,
    /// Whether `next` has been called yet.
    has_begun: bool,
    /// The memory reserved in the response budget for the most recent event.
    memory: Option<ReservedMemory>,
}

impl Events {
    /// Returns the next event, together with `self` unless that event is the last.
    async fn next(mut self) -> Option<(sse::Event, Option<Events>)> {
        // The connection has taken the previous event, so release that event's memory.
        self.memory = None;
        // Send a first message at once, so that the client has a position to resume from.
        if !std::mem::replace(&mut self.has_begun, true) && self.unsent.is_empty() {
            return Some((self.progress(), Some(self)));
        }
        let progress_at = Instant::now() + PROGRESS_INTERVAL;
        loop {
            if self.api.shared.check_token(self.access.as_deref()).is_err() {
                return None;
            }
            if let Some(event) = self.unsent.pop_front() {
                return Some((self.render(&event).await, Some(self)));
            }
            let serving = self.open.node().serving()?;
            let store = &serving.store;
            match self.open.read(&mut self.watch, store) {
                Ok(events) if !events.is_empty() => self.unsent = events.into(),
                // Report progress even if changes to other keys keep waking this watch.
                Ok(_) if progress_at <= Instant::now() => {
                    return Some((self.progress(), Some(self)));
                }
                // The watch has not reached the end of the history yet.
                Ok(_) if self.watch.next().revision <= store.revision() => {
                    tokio::task::yield_now().await;
                }
                Ok(_) if self.open.has_ended() => return None,
                Ok(_) => {
                    let _ = tokio::time::timeout(IDLE_CHECK_INTERVAL, self.open.changed()).await;
                }
                Err(Interruption::Moved) => {
                    let data = redirect(serving, self.watch.range())?.to_json();
                    let event = sse::Event::default().id(self.position()).event("moved");
                    return Some((event.data(data), None));
                }
                Err(Interruption::Compacted(Compacted { oldest })) => {
                    let data = json!({ "oldest_revision": oldest }).to_string();
                    return Some((sse::Event::default().event("compacted").data(data), None));
                }
            }
        }
    }

    /// Converts a change to a server-sent event. First waits until memory can be reserved for the
    /// event.
    async fn render(&mut self, event: &Event) -> sse::Event {
        let length = |record: &Option<Record>| record.as_ref().map_or(0, |it| it.value.len());
        let bytes = length(&event.record) + length(&event.previous);
        self.memory = loop {
            match self.api.shared.response_budget.reserve(bytes as u64) {
                Ok(memory) => break memory,
                Err(_) => tokio::time::sleep(MEMORY_RETRY_INTERVAL).await,
            }
        };
        let kind = if event.record.is_some() { "put" } else { "delete" };
        let data = EventJson { event, with_previous: self.with_previous, encoding: self.encoding };
        let data = serde_json::to_string(&data).expect("our types have string keys");
        sse::Event::default().id(event.id.to_string()).event(kind).data(data)
    }

    /// Tells the client the revision up to which the client has received all events. The client can
    /// resume from that revision.
    fn progress(&self) -> sse::Event {
        let data = json!({ "revision": self.watch.next().revision.saturating_sub(1) }).to_string();
        sse::Event::default().id(self.position()).event("progress").data(data)
    }

    /// The current position as an event id: a watch resumed with this id misses nothing.
    fn position(&self) -> String {
        let EventId { revision, number } = self.watch.next();
        match number.checked_sub(1) {
            Some(last) => EventId { revision, number: last }.to_string(),
            None => revision.saturating_sub(1).to_string(),
        }
    }
}
