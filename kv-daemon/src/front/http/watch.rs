//! `GET /watch`: the changes of some keys as server-sent events, and the long poll
//! `GET /kv/{key}?wait=`, a read that waits for the key to change.
//!
//! The id of each event is the event's position in the store's history of changes. A client that
//! reconnects sends the last id it received as `Last-Event-ID`, to any node, and continues without
//! a gap.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use carp::Moved;
use futures_util::{StreamExt, stream};
use serde_json::json;
use warp::Reply;
use warp::http::{HeaderName, HeaderValue};
use warp::sse;

use super::json_body::json_length;
use super::lists::take_key_or_range;
use super::partial::{OwnedBefore, Partial};
use super::reply::{Problem, Response};
use super::request::{HttpApi, HttpError, RequestContext, bad_param};
use crate::connection::body::{ReservedMemory, SMALL_BODY_BYTES};
use crate::connection::browsers::event_stream;
use crate::lifecycle::Stage;
use crate::node::access::Modes;
use crate::node::watches::WatchDriver;
use crate::node::{KvNode, RunningRaft};
use crate::spawn;
use kv_client::headers::{CUT_OFF, REVISION, position_after_event};
use kv_client::internal::WithTtl;
use kv_client::json::{EventJson, ValueEncoding};
use kv_service::internal::{Batching, Fault, WatchEnd, WatchOptions, WatchStep};
use kv_service::key_range::KeyRange;
use kv_service::params::BadParam;
use kv_service::request::{Event, EventId, Failure, ListQuery, ListShape, Reason};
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

static LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

pub async fn watch(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let range = take_key_or_range(&mut context)?;
    let from_revision = context.params.take_number("from")?;
    let with_previous = context.params.take_flag("prev")?;
    let wants_ttls = context.params.take_flag("ttl")?;
    context.refuse_unknown_params_and_conditions()?;
    context.require_range(range.clone(), Modes::READ).await?;
    let raft = context.require_serving()?;
    if raft.status().is_restoring {
        return Err(Failure::from_reason(Reason::Restoring).into());
    }
    if context.node.lifecycle.has_reached(Stage::Draining) {
        return Err(Failure::from_reason(Reason::ShuttingDown).into());
    }
    let last_event_id =
        context.headers.get(&LAST_EVENT_ID).map(|id| id.to_str().unwrap_or_default());
    let start = match (last_event_id, from_revision) {
        (Some(last_event_id), _) => position_after_event(last_event_id).ok_or_else(|| {
            bad_param(format!("`Last-Event-ID` is not the id of an event: `{last_event_id}`"))
        })?,
        (None, Some(revision)) => EventId { revision, number: 0 },
        (None, None) => EventId { revision: raft.revision() + 1, number: 0 },
    };
    let options = WatchOptions {
        wants_previous_record: with_previous,
        progress_interval: Some(PROGRESS_INTERVAL),
        ..WatchOptions::default()
    };
    let (node, watch) = (&context.api.shared.node, Watch::starting_at(range, start));
    let mut driver = WatchDriver::open(node, &context.client, watch, options).await?;
    // Read the first events before the response begins, while the status can still be chosen. If
    // the start position has been compacted (removed from the history), the client gets status 410.
    let first_step = driver.first_step(raft);
    let watch = driver.subscription.watch();
    let unsent = match first_step.ok_or_else(|| Failure::from_reason(Reason::Restoring))? {
        Ok(WatchStep::Send(events)) => events,
        Err(WatchEnd::Refused(reason)) => return Err((*reason).into()),
        Err(WatchEnd::Interrupted(Interruption::Compacted(Compacted { oldest_revision }))) => {
            return Err(Failure::from_reason(Reason::Compacted { oldest: oldest_revision }).into());
        }
        Err(WatchEnd::Interrupted(Interruption::Moved)) if watch.next_id() == start => {
            return Err(moved_error(context.node, raft, watch.range()));
        }
        // If the read has advanced the watch's position before it found that the keys have moved,
        // the client needs the new position to continue at the other cluster. So open the stream
        // anyway: its `moved` event carries the position.
        _ => Vec::new(),
    };
    // A watch that a damaged value has ended resumes at that event, and now learns why.
    if let Some(first) = unsent.first().filter(|_| raft.has_damaged_values()) {
        context.load(first.clone()).await?;
    }
    // If there is no change to send at the start, send a `progress` event at once, so that the
    // client has a position to resume from.
    let first_progress = unsent.is_empty().then(|| progress_event(node, watch));
    let partial = partial_of(node, watch);
    let events = EventStream {
        api: Arc::clone(context.api),
        driver,
        unsent: unsent.into_iter(),
        unsent_ttls: Default::default(),
        with_previous,
        wants_ttls,
        encoding: context.encoding,
        event_memory: None,
    };
    let events = stream::unfold(Some(events), |events| async move { events?.next().await });
    let events = stream::iter(first_progress).chain(events).map(Ok::<_, Infallible>);
    let mut response = event_stream(sse::reply(events).into_response());
    // The client can resume from this revision if the connection breaks before the first event.
    let resume_revision = start.revision.saturating_sub(1);
    response.headers_mut().insert(&REVISION, HeaderValue::from(resume_revision));
    if context.node.is_cut_off() || context.node.is_stalled() {
        response.headers_mut().insert(&CUT_OFF, 1.into());
    }
    Ok(partial.mark(response))
}

/// Waits until the key has changed after `known_revision`, but no longer than `wait`. The deadline
/// of the request is extended by the time spent waiting.
pub async fn wait_for_change(
    context: &mut RequestContext<'_>,
    key: &[u8],
    known_revision: u64,
    wait: &str,
) -> Result<(), HttpError> {
    let wait = parse_duration(wait).map_err(BadParam)?;
    if WAIT_MAX < wait {
        return Err(bad_param("`wait` must be at most 10m".to_owned()));
    }
    let (range, started_at) = (KeyRange::of_key(key), Instant::now());
    context.require_range(range.clone(), Modes::READ).await?;
    let raft = context.require_serving()?;
    let (record, current_revision) = {
        let view = context.node.local_view_of(&context.client, &range)?;
        if view.ownership().is_some_and(|it| !it.serves(key)) {
            return Err(moved_error(context.node, raft, &range));
        }
        let query = ListQuery {
            range: range.clone(),
            limit: 1,
            shape: ListShape::Keys,
            ..ListQuery::default()
        };
        (view.list(&query).items.pop().map(|(_, record)| record), view.revision())
    };
    let after_revision = match record {
        Some(record) if known_revision < record.mod_revision => return Ok(()),
        // The key has not changed since `known_revision`, so watch from the current revision. This
        // works even if the history at `known_revision` has been compacted.
        Some(_) => known_revision.max(current_revision),
        None => known_revision,
    };
    let start = EventId { revision: after_revision.saturating_add(1), number: 0 };
    let (node, watch) = (&context.api.shared.node, Watch::starting_at(range.clone(), start));
    let mut driver =
        WatchDriver::open(node, &context.client, watch, WatchOptions::default()).await?;
    // A read error (the position has been compacted, or the key has moved) also ends the wait.
    tokio::select! {
        _ = driver.next(raft, started_at + wait) => {}
        refusal = node.revocation(&context.client, &range, Modes::READ) => return Err(refusal.into()),
    }
    context.access()?;
    context.deadline += started_at.elapsed();
    Ok(())
}

/// The redirect to the cluster that owns the keys of a watch, if that is another cluster.
fn redirect_to_owner(raft: &RunningRaft, range: &KeyRange) -> Option<Moved> {
    raft.ownership()?.redirect(routing_key(range)?)
}

/// The error for a watch whose keys this cluster does not serve. Watches are long-lived, so they
/// are not forwarded to the other cluster.
fn moved_error(node: &KvNode, raft: &RunningRaft, range: &KeyRange) -> Box<Problem> {
    let reason =
        redirect_to_owner(raft, range).map_or(Reason::Moving, |it| Reason::Moved(Box::new(it)));
    Failure::from_reason(node.require_original().err().unwrap_or(reason)).into()
}

/// The state of one watch's event stream.
struct EventStream {
    api: Arc<HttpApi>,
    driver: WatchDriver,
    /// Events that were read and not sent yet.
    unsent: std::vec::IntoIter<Event>,
    /// Their times to live, once they are looked up.
    unsent_ttls: std::vec::IntoIter<Option<u64>>,
    with_previous: bool,
    wants_ttls: bool,
    encoding: ValueEncoding,
    /// The memory that is reserved for the most recent event, out of the node's budget for
    /// responses.
    event_memory: Option<ReservedMemory>,
}

impl EventStream {
    /// Returns the next event, together with `self` if more events can follow. Returns `None` if
    /// the stream ends without a final event.
    async fn next(mut self) -> Option<(sse::Event, Option<EventStream>)> {
        // The connection has taken the previous event, so release that event's memory.
        self.event_memory = None;
        self.driver.subscription.on_sent(self.api.shared.node.raft()?.now());
        loop {
            if self.wants_ttls && self.unsent_ttls.len() != self.unsent.len() {
                self.unsent_ttls = self.look_up_ttls().await?.into_iter();
            }
            if let Some(event) = self.unsent.next() {
                // A slow reader may have lost its right since the event was read.
                if self.driver.is_refused() {
                    return None;
                }
                let (id, ttl_ms) = (event.id, self.unsent_ttls.next().flatten());
                match self.load_and_encode(event, ttl_ms).await {
                    Ok(encoded) => return Some((encoded, Some(self))),
                    Err(fault) if fault.is_busy() => {}
                    // The client resumes at this event, perhaps on another node.
                    Err(_) => return None,
                }
                // Hold no values while waiting for memory: read them again afterwards.
                (self.unsent, self.unsent_ttls) = Default::default();
                self.driver.retry_from(id).await;
            }
            let raft = self.api.shared.node.raft()?;
            let step = self.driver.next(raft, Instant::now() + IDLE_CHECK_INTERVAL).await;
            let watch = self.driver.subscription.watch();
            match step {
                Ok(WatchStep::Send(events)) => self.unsent = events.into_iter(),
                Ok(WatchStep::Progress) => {
                    return Some((progress_event(&self.api.shared.node, watch), Some(self)));
                }
                Ok(_) => {}
                Err(WatchEnd::Interrupted(why)) => {
                    return Some((final_event(raft, watch, why)?, None));
                }
                // The client could not resume before a move, if the source has just left the map.
                Err(WatchEnd::Unavailable) if raft.map_epoch().is_some() => {
                    return Some((progress_event(&self.api.shared.node, watch), None));
                }
                Err(_) => return None,
            }
        }
    }

    /// For a key that has changed again, this searches the history, which can be slow.
    async fn look_up_ttls(&self) -> Option<Vec<Option<u64>>> {
        let range = self.driver.subscription.watch().range();
        let view = self.api.shared.node.local_view_of(self.driver.client(), range).ok()?;
        let ttl_of = move |Event { id, key, record, .. }| {
            view.ttl_ms_of(&key, &record?, EventId { number: id.number + 1, ..id })
        };
        let events = self.unsent.clone();
        spawn::blocking(move || events.map(ttl_of).collect()).await.ok()
    }

    /// Converts a change to a server-sent event. `Busy` if there is no memory for it now.
    async fn load_and_encode(
        &mut self,
        event: Event,
        ttl_ms: Option<u64>,
    ) -> Result<sse::Event, Fault> {
        // Loading and measuring are slow, so first see whether it can succeed.
        let (shared, bytes) = (&self.api.shared, Batching::Events.event_bytes(&event) as u64);
        let user = self.driver.client().principal();
        shared.response_budget.reserve(user, bytes).map_err(|_| Reason::Busy)?;
        let event = shared.node.raft().ok_or(Reason::Restoring)?.reader.load(event).await?;
        let kind = if event.record.is_some() { "put" } else { "delete" };
        let fields =
            EventJson { event: &event, with_previous: self.with_previous, encoding: self.encoding };
        let data = WithTtl { fields, ttl_ms };
        // In JSON, a byte takes up to six.
        if SMALL_BODY_BYTES < 6 * bytes {
            let memory = shared.response_budget.reserve(user, json_length(&data) as u64);
            self.event_memory = memory.map_err(|_| Reason::Busy)?;
        }
        let data = serde_json::to_string(&data).expect("all map keys in an event are strings");
        Ok(sse::Event::default().id(event.id.to_string()).event(kind).data(data))
    }
}

/// Builds a `progress` event. It names the revision up to which all changes have been sent, so
/// that the client can resume from there.
fn progress_event(node: &KvNode, watch: &Watch) -> sse::Event {
    let data = json!({ "revision": watch.next_id().revision.saturating_sub(1) });
    let data = json!(partial_of(node, watch).mark_body(data)).to_string();
    sse::Event::default().id(resume_id(watch)).event("progress").data(data)
}

/// A watch of one slot is never partial, because it ends with a redirect if the slot is elsewhere.
fn partial_of(node: &KvNode, watch: &Watch) -> Partial {
    OwnedBefore::now(node).after_request(node, routing_key(watch.range()).is_none())
}

/// The event that tells the client why its watch cannot continue.
fn final_event(raft: &RunningRaft, watch: &Watch, why: Interruption) -> Option<sse::Event> {
    Some(match why {
        Interruption::Moved => {
            let data = redirect_to_owner(raft, watch.range())?.to_json();
            sse::Event::default().id(resume_id(watch)).event("moved").data(data)
        }
        Interruption::Compacted(Compacted { oldest_revision }) => {
            let data = json!({ "oldest_revision": oldest_revision }).to_string();
            sse::Event::default().event("compacted").data(data)
        }
    })
}

/// The `Last-Event-ID` with which a client continues exactly at the watch's current position.
/// `7.2` means "after change number 2 of revision 7"; `7` means "after all of revision 7".
fn resume_id(watch: &Watch) -> String {
    let EventId { revision, number } = watch.next_id();
    match number.checked_sub(1) {
        Some(last_sent) => EventId { revision, number: last_sent }.to_string(),
        None => revision.saturating_sub(1).to_string(),
    }
}
