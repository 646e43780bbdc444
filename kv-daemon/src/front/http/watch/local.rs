//! The events of a watch that this node reads from its own history.

use std::time::{Duration, Instant};

use carp::Moved;
use kv_api::failure::{Failure, Reason};
use kv_api::json::EventJson;
use kv_api::json::ttl::WithTtl;
use kv_api::key_range::KeyRange;
use kv_api::keys::{Event, EventId};
use kv_api::transaction::routing_key;
use kv_api::watch::position::{format_id, id_before};
use kv_service::store::Compacted;
use kv_service::watch::batching::Batching;
use kv_service::watch::subscription::{WatchEnd, WatchOptions, WatchStep};
use kv_service::watch::{Interruption, Watch};
use warp::sse;

use super::{
    Opened, PROGRESS_INTERVAL, Source, Step, WatchRequest, change_event, compacted_event,
    progress_event,
};
use crate::connection::body::{ReservedMemory, SMALL_BODY_BYTES};
use crate::front::http::json_body::{form_of, json_length};
use crate::front::http::request::HttpError;
use crate::front::large_values::LargeValues;
use crate::lifecycle::Stage;
use crate::node::watches::{Start, Wanted, WatchDriver, position_before};
use crate::node::{KvNode, RunningRaft};
use crate::spawn;

/// How often an idle watch wakes up to check the client's token and to see if a `progress` event is
/// due.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub struct LocalEvents {
    request: WatchRequest,
    driver: WatchDriver,
    /// Whether the watch has to be handed over once there are other clusters.
    needs_all_clusters: bool,
    /// Events that were read and not sent yet.
    unsent: std::vec::IntoIter<Event>,
    /// Their times to live, once they are looked up.
    unsent_ttls: std::vec::IntoIter<Option<u64>>,
    /// The memory that is reserved for the most recent event, out of the node's budget for
    /// responses.
    event_memory: Option<ReservedMemory>,
}

impl LocalEvents {
    pub async fn open(
        request: &WatchRequest,
        raft: &RunningRaft,
        start: EventId,
    ) -> Result<Opened, HttpError> {
        let Wanted { node, client, range, .. } = &*request.wanted;
        let options = WatchOptions {
            wants_previous_record: request.wanted.with_previous,
            progress_interval: Some(PROGRESS_INTERVAL),
            reports_moves: request.wants_notices,
            ..WatchOptions::default()
        };
        let watch = Watch::starting_at(range.clone(), start);
        let mut driver = WatchDriver::open(node, client, watch, options).await?;
        // Read the first events before the response begins, while the status can still be chosen. If
        // the start position has been compacted (removed from the history), the client gets status 410.
        let unsent = match driver.first_step(raft).ok_or(Reason::Restoring)? {
            Ok(WatchStep::Send(events)) => events,
            Err(WatchEnd::Refused(reason)) => return Err((*reason).into()),
            Err(WatchEnd::Interrupted(Interruption::Compacted(Compacted { oldest_revision }))) => {
                return Err(Reason::Compacted { oldest: oldest_revision }.into());
            }
            Err(WatchEnd::Interrupted(Interruption::Moved))
                if driver.subscription.watch().next_id() == start && !request.is_followed() =>
            {
                return Err(moved_reason(node, raft, range).into());
            }
            // If the read has advanced the watch's position before it found that the keys have moved,
            // the client needs the new position to continue at the other cluster. So open the stream
            // anyway: its `moved` event carries the position.
            _ => Vec::new(),
        };
        // A watch that a damaged value has ended resumes at that event, and now learns why.
        if let Some(first) = unsent.first().filter(|_| raft.has_damaged_values()) {
            Box::pin(LargeValues::take(node, first.clone(), form_of(request.encoding))).await?;
        }
        let progress = unsent.is_empty().then(|| progress_of(driver.subscription.watch()));
        let events = LocalEvents {
            needs_all_clusters: request.is_followed() && routing_key(range).is_none(),
            request: request.clone(),
            driver,
            unsent: unsent.into_iter(),
            unsent_ttls: Default::default(),
            event_memory: None,
        };
        let revision = start.revision.saturating_sub(1);
        Ok(Opened { source: Source::Local(Box::new(events)), progress, revision })
    }

    pub async fn next(&mut self) -> Step {
        self.try_next().await.unwrap_or(Step::End(None))
    }

    /// `None` if the stream ends without a final event.
    async fn try_next(&mut self) -> Option<Step> {
        // The connection has taken the previous event, so release that event's memory.
        self.event_memory = None;
        self.driver.subscription.on_sent(self.request.wanted.node.raft()?.now());
        loop {
            if self.request.wanted.with_ttls && self.unsent_ttls.len() != self.unsent.len() {
                self.unsent_ttls = self.look_up_ttls().await?.into_iter();
            }
            if let Some(event) = self.unsent.next() {
                // A slow reader may have lost its right since the event was read.
                if self.driver.is_refused() {
                    return None;
                }
                let (id, ttl_ms) = (event.id, self.unsent_ttls.next().flatten());
                match self.load_and_encode(event, ttl_ms).await {
                    Ok(encoded) => return Some(Step::Send(encoded)),
                    Err(failure) if failure.is_busy() => {}
                    // The client resumes at this event, perhaps on another node.
                    Err(_) => return None,
                }
                // Hold no values while waiting for memory: read them again afterwards.
                (self.unsent, self.unsent_ttls) = Default::default();
                self.driver.retry_from(id).await;
            }
            let node = &self.request.wanted.node;
            let raft = node.raft()?;
            if self.needs_all_clusters && raft.ownership().is_some_and(|it| it.has_other_clusters())
            {
                return Some(self.hand_over(raft));
            }
            let step = self.driver.next(raft, Instant::now() + IDLE_CHECK_INTERVAL).await;
            let watch = self.driver.subscription.watch();
            match step {
                Ok(WatchStep::Send(events)) => self.unsent = events.into_iter(),
                Ok(WatchStep::Progress) => return Some(Step::Send(progress_of(watch))),
                Ok(_) => {}
                Err(WatchEnd::Interrupted(Interruption::Compacted(it))) => {
                    return Some(Step::End(Some(compacted_event(it.oldest_revision))));
                }
                Err(WatchEnd::Interrupted(Interruption::Moved)) if self.request.is_followed() => {
                    return Some(self.hand_over(raft));
                }
                Err(WatchEnd::Interrupted(Interruption::Moved)) => {
                    let data = redirect_to_owner(raft, watch.range())?.to_json();
                    let event =
                        sse::Event::default().id(resume_id(watch)).event("moved").data(data);
                    return Some(Step::End(Some(event)));
                }
                // A change of the members ends all watches. The client could not resume before a move, if the
                // source has just left the map.
                Err(WatchEnd::Unavailable) if raft.map_epoch().is_some() => {
                    let goes_on = self.request.is_followed() && has_changes(node);
                    return Some(match self.hand_over(raft) {
                        Step::HandOver(progress, _) if !goes_on => Step::End(Some(progress)),
                        step => step,
                    });
                }
                Err(_) => return None,
            }
        }
    }

    /// Where other clusters have joined, the position names this one, so that the client can resume there.
    fn hand_over(&self, raft: &RunningRaft) -> Step {
        let watch = self.driver.subscription.watch();
        let (first, revision) = (watch.next_id(), watch.next_id().revision.saturating_sub(1));
        let (id, start) = match raft.ownership().filter(|_| self.needs_all_clusters) {
            Some(ownership) => {
                let position = position_before(ownership.cluster(), first);
                let is_alone = !ownership.has_other_clusters();
                (
                    if is_alone { resume_id(watch) } else { position.to_string() },
                    Start::After(position),
                )
            }
            None => (resume_id(watch), Start::At(first)),
        };
        Step::HandOver(progress_event(id, revision), self.request.reopen(start))
    }

    /// For a key that has changed again, this searches the history, which can be slow.
    async fn look_up_ttls(&self) -> Option<Vec<Option<u64>>> {
        let Wanted { node, client, range, .. } = &*self.request.wanted;
        let view = node.local_view_of(client, range).ok()?;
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
    ) -> Result<sse::Event, Failure> {
        let Wanted { node, client, memory, with_previous, .. } = &*self.request.wanted;
        // Loading and measuring are slow, so first see whether it can succeed.
        let (user, bytes) = (client.principal(), Batching::Events.event_bytes(&event) as u64);
        memory.reserve(user, bytes).map_err(|_| Reason::Busy)?;
        let event = node.raft().ok_or(Reason::Restoring)?.reader.load(event).await?;
        let (with_previous, encoding) = (*with_previous, self.request.encoding);
        let more = self.driver.subscription.more_follows(event.id, self.unsent.as_slice());
        let fields = EventJson { event: &event, with_previous, more, encoding };
        let data = WithTtl { fields, ttl_ms };
        // In JSON, a byte takes up to six.
        if SMALL_BODY_BYTES < 6 * bytes {
            let reserved = memory.reserve(user, json_length(&data) as u64);
            self.event_memory = reserved.map_err(|_| Reason::Busy)?;
        }
        Ok(change_event(&event, event.id.to_string(), &data))
    }
}

/// Whether a watch that this node has ended would get changes if it was opened again.
pub fn has_changes(node: &KvNode) -> bool {
    !(node.is_stopping()
        || node.lifecycle.has_reached(Stage::Draining)
        || node.is_cut_off()
        || node.is_stalled())
}

/// Why this cluster does not serve the keys of a client that routes by itself.
pub fn moved_reason(node: &KvNode, raft: &RunningRaft, range: &KeyRange) -> Reason {
    let reason =
        redirect_to_owner(raft, range).map_or(Reason::Moving, |it| Reason::Moved(Box::new(it)));
    node.require_original().err().unwrap_or(reason)
}

/// The redirect to the cluster that owns the keys of a watch, if that is another cluster.
fn redirect_to_owner(raft: &RunningRaft, range: &KeyRange) -> Option<Moved> {
    raft.ownership()?.redirect(routing_key(range)?)
}

fn progress_of(watch: &Watch) -> sse::Event {
    progress_event(resume_id(watch), watch.next_id().revision.saturating_sub(1))
}

/// The `Last-Event-ID` with which a client continues exactly at the watch's current position.
/// `7.2` means "after change number 2 of revision 7"; `7` means "after all of revision 7".
fn resume_id(watch: &Watch) -> String {
    format_id(id_before(watch.next_id()))
}
