//! `GET /events` streams this node's Raft activity as server-sent events: role changes, new log
//! entries, and the status of the cluster.
//!
//! A stream polls the node a few times per second instead of being notified. So streams add no work
//! to writes, and their cost does not depend on the write rate. The drawback is that a stream skips
//! entries under load. Use `/watch` to get every change.

mod entries;
mod leader_view;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use raft_core::types::{Index, LogPosition};
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use warp::{Reply, sse};

use self::leader_view::LeaderStatusCache;
use super::reply::Response;
use super::request::{HttpApi, Refused, RequestContext};
use crate::front::access::{Access, Role};
use crate::node::{KvNode, Serving};
use crate::observe::status;
use kv_service::request::{Failure, Reason};

/// How many streams may be open on one node. Each stream has at most one request in the Raft node's
/// queue for administrative requests. With this limit, the streams fill at most half of that queue.
const STREAMS_MAX: usize = 32;
/// If clients need tokens, this many of the streams are reserved for admins, so that other clients
/// cannot lock the admins out.
const STREAMS_FOR_ADMINS: usize = 8;
/// The time between two samples (polls of the node) while nothing changes.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a sample that found a change. It limits the cost of a stream under load.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
/// While nothing changes, only one in this many samples sends the status.
const IDLE_SAMPLES_PER_STATUS: u32 = 4;
/// The maximum number of log entries that one sample sends.
const ENTRIES_MAX: usize = 16;

/// What all streams of a node share.
pub struct EventStreams {
    permits: Arc<Semaphore>,
    leader_view: LeaderStatusCache,
}

impl Default for EventStreams {
    fn default() -> EventStreams {
        let permits = Arc::new(Semaphore::new(STREAMS_MAX));
        EventStreams { permits, leader_view: LeaderStatusCache::default() }
    }
}

pub async fn events(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    context.serving()?;
    let permits = Arc::clone(&context.api.event_streams.permits);
    let is_admin = context.access.as_ref().is_none_or(|it| it.check_role(Role::Admin).is_ok());
    let may_open = is_admin || STREAMS_FOR_ADMINS < permits.available_permits();
    let permit = permits.try_acquire_owned().ok().filter(|_| may_open);
    let sampler = Sampler {
        api: Arc::clone(context.api),
        access: context.access.clone(),
        permit: Arc::new(permit.ok_or(Failure::without_outcome(Reason::Busy))?),
        last_role_change_sent: 0,
        entries_sent: Vec::new(),
        log_indexes: None,
        unchanged_samples: 0,
    };
    let samples = stream::unfold(sampler, |mut sampler| async move {
        let events = sampler.next().await?;
        Some((stream::iter(events), sampler))
    });
    Ok(sse::reply(samples.flatten().map(Ok::<_, Infallible>)).into_response())
}

/// The state of one stream.
struct Sampler {
    api: Arc<HttpApi>,
    access: Option<Arc<Access>>,
    permit: Arc<OwnedSemaphorePermit>,
    /// The sequence number of the last role change that was sent.
    last_role_change_sent: u64,
    /// The positions of the log entries that the previous fetch returned. These entries are not
    /// sent again.
    entries_sent: Vec<LogPosition>,
    /// Four log indexes from the previous sample: last, synced, committed, applied. `None` before
    /// the first sample.
    log_indexes: Option<[Index; 4]>,
    /// How many samples in a row have found no change.
    unchanged_samples: u32,
}

impl Sampler {
    /// Takes the next sample and returns its events; the list may be empty. Returns `None` to end
    /// the stream, if the node is stopping or was removed, or if the token is no longer valid.
    async fn next(&mut self) -> Option<Vec<sse::Event>> {
        if self.log_indexes.is_some() {
            let is_busy = self.unchanged_samples == 0;
            tokio::time::sleep(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
        }
        let api = Arc::clone(&self.api);
        let node = &*api.shared.node;
        api.shared.check_token(self.access.as_deref()).ok()?;
        let serving = node.require_serving().ok().filter(|_| !node.is_stopping())?;

        let core = &serving.handle.status().core;
        let mut events = self.role_changes(node);
        if self.entries_sent.last() != Some(&core.last) {
            events.extend(self.new_entries(serving).await);
        }
        let log_indexes = Some([core.last.index, core.durable, core.committed, core.applied]);
        let has_changed = !events.is_empty() || self.log_indexes != log_indexes;
        self.log_indexes = log_indexes;
        self.unchanged_samples = if has_changed { 0 } else { self.unchanged_samples + 1 };
        // Also send the status in the first sample after a change, because followers apply entries
        // a moment after the leader, which changes the status again.
        if self.unchanged_samples == 1
            || self.unchanged_samples.is_multiple_of(IDLE_SAMPLES_PER_STATUS)
        {
            let mut status = json!(status::cluster(node, serving));
            api.event_streams.leader_view.merge_into(&mut status, node, serving).await;
            events.push(event("status", &status));
        }
        Some(events)
    }

    fn role_changes(&mut self, node: &KvNode) -> Vec<sse::Event> {
        let changes = node.role_history.after(self.last_role_change_sent).into_iter();
        let events = changes.map(|change| {
            self.last_role_change_sent = change.number;
            let data = json!({
                "term": change.term, "role": change.role.as_str(), "leader": change.leader,
                "ago_ms": change.at.elapsed().as_millis() as u64,
            });
            event("role", &data)
        });
        events.collect()
    }

    /// The entries at the end of the log that were not sent yet. Compares positions (index and
    /// term) rather than indexes, because a new leader may have replaced entries.
    async fn new_entries(&mut self, serving: &Serving) -> Option<sse::Event> {
        // The request stays in the Raft node's queue even if the client disconnects. So a separate
        // task holds the stream's permit until the request is answered.
        let (request, permit) = (serving.handle.newest_entries(ENTRIES_MAX), self.permit.clone());
        let (newest, _) = tokio::spawn(async move { (request.await, permit) }).await.ok()?;
        let newest = newest?;
        // An event with an empty list tells the client that a snapshot has replaced the entries
        // sent earlier.
        let was_log_emptied = newest.is_empty() && !self.entries_sent.is_empty();
        let new = newest.iter().filter(|entry| !self.entries_sent.contains(&entry.position));
        let new: Vec<Value> = new.map(|it| entries::describe(it, self.access.as_deref())).collect();
        self.entries_sent = newest.iter().map(|entry| entry.position).collect();
        (was_log_emptied || !new.is_empty()).then(|| event("entries", &new.into()))
    }
}

fn event(name: &str, data: &Value) -> sse::Event {
    sse::Event::default().event(name).data(data.to_string())
}
