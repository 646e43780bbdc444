//! `GET /events` streams this node's Raft activity as server-sent events: role changes, new log
//! entries, and the status of the cluster.
//!
//! A stream polls the node a few times per second instead of being notified. So streams do not slow
//! down writes, and their cost does not depend on the write rate. The drawback is that a stream
//! skips entries under load. Use `/watch` to get every change.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use kv_api::failure::{Failure, Reason};
use kv_service::shared_limit::SharedLimit;
use raft_core::types::{Index, LogPosition};
use serde_json::{Value, json};
use warp::{Reply, sse};

use super::reply::Response;
use super::request::{HttpApi, HttpError, RequestContext};
use crate::connection::browsers::event_stream;
use crate::connection::pool::{Pool, Pools, Share};
use crate::lifecycle::Stage;
use crate::node::KvNode;
use crate::node::access::client::Client;
use crate::node::observe::leader_status::LeaderStatusCache;
use crate::node::observe::{log_entries, status};
use crate::spawn;

/// How many streams may be open on one node. Each stream has at most one request in the Raft node's
/// queue for administrative requests. With this limit, the streams fill at most 2/3 of that queue.
const STREAMS: SharedLimit = SharedLimit { common: 32, reserve: 8 };
/// The time between two samples (polls of the node) while nothing changes.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a sample that found a change. It limits the cost of a stream under load.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
/// While nothing changes, only one in this many samples sends the status.
const IDLE_SAMPLES_PER_STATUS: u32 = 4;
/// The maximum number of log entries that one sample sends.
const ENTRIES_PER_SAMPLE_MAX: usize = 16;

/// What all streams of a node share.
pub struct EventStreams {
    /// Limits the number of streams: each open stream holds one permit.
    permits: Arc<Pool>,
    leader_status: LeaderStatusCache,
}

impl EventStreams {
    pub fn new(pools: &Pools) -> EventStreams {
        let permits = pools.add("streams of /events", STREAMS);
        EventStreams { permits, leader_status: LeaderStatusCache::default() }
    }
}

pub async fn stream_events(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    context.require_serving()?;
    let permit = context.api.event_streams.permits.take(context.client.principal(), 1);
    let sampler = Sampler {
        api: Arc::clone(context.api),
        client: context.client.clone(),
        permit: Arc::new(permit.ok_or(Failure::from(Reason::Busy))?),
        last_sent_role_change_number: 0,
        sent_positions: Vec::new(),
        log_indexes: None,
        unchanged_sample_count: 0,
    };
    let samples = stream::unfold(sampler, |mut sampler| async move {
        let events = sampler.next_sample().await?;
        Some((stream::iter(events), sampler))
    });
    Ok(event_stream(sse::reply(samples.flatten().map(Ok::<_, Infallible>)).into_response()))
}

/// The state of one stream.
struct Sampler {
    api: Arc<HttpApi>,
    client: Client,
    permit: Arc<Share>,
    /// The sequence number of the last role change that was sent.
    last_sent_role_change_number: u64,
    /// The positions of the newest log entries, as of the last time that the stream read them.
    /// These entries are not sent again.
    sent_positions: Vec<LogPosition>,
    /// Four log indexes from the previous sample: last, synced, committed, applied. `None` before
    /// the first sample.
    log_indexes: Option<[Index; 4]>,
    /// How many samples in a row have found no change.
    unchanged_sample_count: u32,
}

impl Sampler {
    /// Takes the next sample and returns its events; the list may be empty. Returns `None` to end
    /// the stream, if the node is stopping or was removed, or if the token is no longer valid.
    async fn next_sample(&mut self) -> Option<Vec<sse::Event>> {
        if self.log_indexes.is_some() {
            let is_busy = self.unchanged_sample_count == 0;
            tokio::time::sleep(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
        }
        let api = Arc::clone(&self.api);
        let node = &*api.shared.node;
        node.access_of(&self.client).ok()?;
        let raft =
            node.require_serving().ok().filter(|_| !node.lifecycle.has_reached(Stage::Draining))?;

        let core = &raft.status().core;
        let mut events = self.new_role_events(node);
        if self.sent_positions.last() != Some(&core.last_entry) {
            events.extend(self.new_entries_event().await);
        }
        let log_indexes = Some([core.last_entry.index, core.durable, core.committed, core.applied]);
        let has_changed = !events.is_empty() || self.log_indexes != log_indexes;
        self.log_indexes = log_indexes;
        self.unchanged_sample_count = if has_changed { 0 } else { self.unchanged_sample_count + 1 };
        // Send the status in each sample with a change (count 0), and periodically while idle. Also
        // send it in the first sample after a change (count 1), to show the progress of followers:
        // they apply entries a moment after the leader.
        if self.unchanged_sample_count == 1
            || self.unchanged_sample_count.is_multiple_of(IDLE_SAMPLES_PER_STATUS)
        {
            let mut status = status::cluster_status(node, raft);
            api.event_streams.leader_status.merge_into(&mut status, node, raft).await;
            events.push(sse_event("status", &json!(status)));
        }
        Some(events)
    }

    fn new_role_events(&mut self, node: &KvNode) -> Vec<sse::Event> {
        let changes =
            node.role_history.changes_after(self.last_sent_role_change_number).into_iter();
        let events = changes.map(|change| {
            self.last_sent_role_change_number = change.number;
            let data = json!({
                "term": change.term, "role": change.role.as_str(), "leader": change.leader,
                "ago_ms": change.at.elapsed().as_millis() as u64,
            });
            sse_event("role", &data)
        });
        events.collect()
    }

    /// An event with the newest log entries that were not sent yet. Compares positions (index and
    /// term) rather than indexes, because a new leader may have replaced entries.
    async fn new_entries_event(&mut self) -> Option<sse::Event> {
        // If the client disconnects, our request for the entries still stays in the Raft node's
        // queue. A client that reconnects again and again could fill that queue. So a separate task
        // holds the stream's permit until the request is answered, and the stream keeps counting
        // against `STREAMS_MAX` until then.
        let (node, client) = (Arc::clone(&self.api.shared.node), self.client.clone());
        let (sent, permit) = (self.sent_positions.clone(), self.permit.clone());
        let reading = spawn::task(async move {
            let _permit = permit;
            log_entries::newest(&node, &client, ENTRIES_PER_SAMPLE_MAX, &sent).await
        });
        let (positions, descriptions) = reading.await.ok()??;
        // An event with an empty list tells the client that a snapshot has replaced the entries
        // sent earlier.
        let was_log_emptied = positions.is_empty() && !self.sent_positions.is_empty();
        self.sent_positions = positions;
        (was_log_emptied || !descriptions.is_empty())
            .then(|| sse_event("entries", &descriptions.into()))
    }
}

fn sse_event(name: &str, data: &Value) -> sse::Event {
    sse::Event::default().event(name).data(data.to_string())
}
