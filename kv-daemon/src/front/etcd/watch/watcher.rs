//! One watch on an etcd `Watch` stream: reads events from the store's history and sends them.
//!
//! After a reconnect, an etcd client resumes after the revision of its last event. If the client
//! had received only some events of that revision, it would miss the rest. So one response always
//! holds all events of a revision. A client may ask for large responses to be sent in *fragments*,
//! which it reassembles.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, AbortHandle, BoxStream};
use tokio::time::timeout;

use crate::connection::allowance::Reservation;
use crate::front::etcd::call::{Call, MEMORY_RETRY_INTERVAL};
use crate::front::etcd::context::Context;
use crate::front::etcd::convert;
use crate::front::etcd::errors::{canceled, status_from_reason};
use crate::node::watches::WatchRegistration;
use kv_proto::event::EventType;
use kv_proto::status::{Code, Status};
use kv_proto::watch_create_request::FilterType;
use kv_proto::{KeyValue, WatchCreateRequest, WatchResponse};
use kv_service::request::{Event, EventId, Reason};
use kv_service::store::Compacted;
use kv_service::store::command::routing_key;
use kv_service::store::shared::SharedStore;
use kv_service::watch::{Interruption, Watch};

/// The maximum size of a response with several events.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// The size limit for a response or fragment. A single revision or event may exceed it. Most
/// clients refuse messages of more than 4 MiB.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The approximate memory use of a watch, not counting its keys.
const WATCH_OVERHEAD_BYTES: usize = 1 << 10;
/// The approximate memory use of an event, not counting its keys and values.
const EVENT_OVERHEAD_BYTES: usize = 512;

pub struct Watcher {
    pub id: i64,
    /// The first revision that the client asked for.
    pub start_revision: u64,
    pub wants_progress: bool,
    pub last_response_at: Instant,
    event_filter: EventFilter,
    wants_fragments: bool,
    watch: Watch,
    /// The watch's registration with this node. It wakes the watch when a watched key changes.
    registration: Arc<WatchRegistration>,
    /// Set while memory is short: the bytes that the next events need, and the wait's start time.
    memory_wait: Option<(usize, Instant)>,
    /// Ends the stream of wake-ups that [`Watcher::open`] returned.
    wake_ups_abort_handle: AbortHandle,
    _memory: Reservation,
}

/// The kinds of events that the client wants, and whether each event should include the previous
/// record of its key.
#[derive(Clone, Copy)]
struct EventFilter {
    wants_puts: bool,
    wants_deletes: bool,
    wants_previous_record: bool,
}

/// How far a watch has got after `send_next`.
pub enum SendProgress {
    /// All events before this revision were sent.
    SentAllBefore(u64),
    /// The watch cannot go on. The response says why.
    Ended(WatchResponse),
}

impl Watcher {
    /// Begins a watch. `store_revision` is the store's current revision. Also returns a stream that
    /// yields `id` whenever the watch may have new events.
    pub fn open(
        context: &Context,
        id: i64,
        request: WatchCreateRequest,
        store_revision: u64,
    ) -> Result<(Watcher, BoxStream<'static, i64>), Status> {
        if request.start_revision < 0 {
            return Err(Status { code: Code::Unknown, ..Status::COMPACTED });
        }
        // Copy the keys, so that the watch does not keep the request's buffer alive. An empty key
        // means the lowest key.
        let key = Bytes::copy_from_slice(if request.key.is_empty() { &[0] } else { &request.key });
        let range = convert::range(&key, &Bytes::copy_from_slice(&request.range_end))?;
        if !range.ends_after(&range.start) {
            return Err(Status::new(Code::Unknown, "mvcc: watcher range is empty"));
        }
        context.check_range_access(&range)?;
        let ownership = context.require_serving()?.store.ownership();
        if let Some(moved) = ownership.and_then(|it| it.redirect(routing_key(&range)?)) {
            context.shared.node.require_original().map_err(status_from_reason)?;
            return Err(status_from_reason(Reason::Moved(Box::new(moved))));
        }
        if context.allowance.is_almost_full() {
            return Err(context.no_memory_error());
        }
        let memory =
            context.reserve(WATCH_OVERHEAD_BYTES + 2 * key.len() + request.range_end.len())?;
        let registration = Arc::new(WatchRegistration::new(
            Arc::clone(&context.shared.node.watches),
            range.clone(),
        ));
        let changes = stream::unfold(Arc::clone(&registration), move |registration| async move {
            registration.changed().await;
            Some((id, registration))
        });
        let (wake_ups, wake_ups_abort_handle) =
            stream::abortable(stream::iter([id]).chain(changes));
        let start_revision = match request.start_revision {
            0 => store_revision + 1,
            start => start as u64,
        };
        let watcher = Watcher {
            id,
            start_revision,
            wants_progress: request.progress_notify,
            last_response_at: Instant::now(),
            event_filter: EventFilter {
                wants_puts: request.filters().all(|it| it != FilterType::Noput),
                wants_deletes: request.filters().all(|it| it != FilterType::Nodelete),
                wants_previous_record: request.prev_kv,
            },
            wants_fragments: request.fragment,
            watch: Watch::starting_at(range, EventId { revision: start_revision, number: 0 }),
            registration,
            memory_wait: None,
            wake_ups_abort_handle,
            _memory: memory,
        };
        Ok((watcher, wake_ups.boxed()))
    }

    /// Sends the next events, but none after `last_revision`. If more events remain, the stream
    /// returned by `open` yields again.
    pub async fn send_next(
        &mut self,
        call: &mut Call<'_>,
        last_revision: u64,
    ) -> Result<SendProgress, Status> {
        if self.registration.has_ended() {
            return Err(Status::NO_LEADER);
        }
        let mut reservation = call.context.allowance.empty_reservation();
        if let Some((bytes, since)) = self.memory_wait
            && !reservation.resize(bytes)
        {
            if call.context.shared.limits.write_timeout < since.elapsed() {
                return Err(call.context.no_memory_error());
            }
            return match timeout(MEMORY_RETRY_INTERVAL, call.transport.canceled()).await {
                Ok(()) => Err(canceled()),
                Err(_) => Ok(self.rewind(self.watch.next_id().revision)),
            };
        }
        let events = match self
            .read_batch(&call.context, &call.context.require_serving()?.store, last_revision)
            .await
        {
            Ok(events) => events,
            // The snapshot that is being restored may have the changes, so let the client resume.
            Err(_) if call.context.require_serving()?.store.is_vacated() => {
                return Err(Status::NO_LEADER);
            }
            Err(Interruption::Moved) => {
                let cancel_reason = "the keys have moved to another cluster".into();
                return Ok(SendProgress::Ended(WatchResponse {
                    cancel_reason,
                    ..Default::default()
                }));
            }
            Err(Interruption::Compacted(Compacted { oldest_revision })) => {
                let compact_revision = oldest_revision as i64;
                return Ok(SendProgress::Ended(WatchResponse {
                    compact_revision,
                    ..Default::default()
                }));
            }
        };
        let next_revision = self.watch.next_id().revision;
        let Some(first) = events.first() else {
            return Ok(SendProgress::SentAllBefore(next_revision));
        };
        let bytes = events.iter().map(event_bytes).sum();
        if RESPONSE_BYTES_MAX < bytes && 1 < events.len() && !self.wants_fragments {
            let cancel_reason = "one revision exceeds 256 MiB; watch with `fragment`".into();
            return Ok(SendProgress::Ended(WatchResponse { cancel_reason, ..Default::default() }));
        }
        // Reserve all the memory at once. If several watches each held a part and waited for the
        // rest, they could deadlock.
        let needed_bytes =
            if self.wants_fragments { memory_for_fragments(&events).min(bytes) } else { bytes };
        self.memory_wait =
            (!reservation.resize(needed_bytes)).then(|| (needed_bytes, Instant::now()));
        if self.memory_wait.is_some() {
            // Drop the events while waiting for memory, and read them again later.
            return Ok(self.rewind(first.id.revision));
        }
        let (header, watch_id) = (call.context.response_header_at(next_revision - 1), self.id);
        let (mut unsent_events, reservation) = (events.into_iter(), Arc::new(reservation));
        while unsent_events.len() != 0 {
            let count = if self.wants_fragments {
                count_events_that_fit(unsent_events.as_slice().chunks(1))
            } else {
                unsent_events.len()
            };
            let events = Vec::from_iter(unsent_events.by_ref().take(count));
            let events = call.context.require_serving()?.reader.load(events).await;
            let events = match events {
                Ok(events) => events.into_iter().map(to_etcd_event).collect(),
                Err(reason) if reason.is_damaged_value() => {
                    let cancel_reason = status_from_reason(reason).message.into_owned();
                    return Ok(SendProgress::Ended(WatchResponse {
                        cancel_reason,
                        ..Default::default()
                    }));
                }
                // After this error, clients resume their watches.
                Err(_) => return Err(Status::TIMED_OUT),
            };
            let fragment = unsent_events.len() != 0;
            let response =
                WatchResponse { header, watch_id, events, fragment, ..Default::default() };
            call.send_reserved(response, Arc::clone(&reservation)).await?;
        }
        self.last_response_at = Instant::now();
        Ok(SendProgress::SentAllBefore(next_revision))
    }

    /// Reads the events for one response: only complete revisions, and none after `last_revision`.
    async fn read_batch(
        &mut self,
        context: &Context,
        store: &SharedStore,
        last_revision: u64,
    ) -> Result<Vec<Event>, Interruption> {
        let mut events = self.registration.read(&mut self.watch, store)?;
        // One read returns a limited number of events, so it can stop in the middle of a revision.
        // `revision` is the revision of the first event that was not read.
        let (revision, event_filter) = (self.watch.next_id().revision, self.event_filter);
        if events.first().is_some_and(|first| first.id.revision == revision) {
            // The read did not even reach the end of its first revision. A revision can have
            // 100,000 events, so a background thread reads the whole revision again. Drop the
            // events read so far, so that they take no memory while we wait for that thread.
            drop(events);
            self.rewind(revision);
            let (registration, store, mut watch) =
                (Arc::clone(&self.registration), store.clone(), self.watch.clone());
            let read_revision = async move {
                let mut events = Vec::new();
                while watch.next_id().revision == revision {
                    let mut more = registration.read(&mut watch, &store)?;
                    event_filter.apply(&mut more);
                    events.append(&mut more);
                }
                Ok((events, watch))
            };
            (events, self.watch) = context.run_in_background(read_revision).await?;
        } else {
            event_filter.apply(&mut events);
        }
        let last_complete_revision = last_revision.min(self.watch.next_id().revision - 1);
        let revisions = events.chunk_by(|a, b| a.id.revision == b.id.revision);
        let count = count_events_that_fit(
            revisions.take_while(|it| it[0].id.revision <= last_complete_revision),
        );
        if let Some(first_left_out) = events.get(count) {
            self.rewind(first_left_out.id.revision);
        }
        events.truncate(count);
        Ok(events)
    }

    /// Moves the watch back to the start of `revision`, so that its events are read again.
    fn rewind(&mut self, revision: u64) -> SendProgress {
        self.registration.rewind(&mut self.watch, revision);
        SendProgress::SentAllBefore(revision)
    }
}

impl EventFilter {
    fn apply(self, events: &mut Vec<Event>) {
        events.retain(|it| if it.record.is_some() { self.wants_puts } else { self.wants_deletes });
        if !self.wants_previous_record {
            events.iter_mut().for_each(|event| event.previous = None);
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.wake_ups_abort_handle.abort();
    }
}

/// Takes whole groups from the start of `groups` for as long as they fit into one response, and
/// returns the number of events taken. The first group is always taken, whatever its size.
fn count_events_that_fit<'a>(groups: impl Iterator<Item = &'a [Event]>) -> usize {
    let (mut count, mut bytes) = (0, 0);
    for group in groups {
        bytes += group.iter().map(event_bytes).sum::<usize>();
        if BATCH_BYTES_MAX < bytes && count != 0 {
            break;
        }
        count += group.len();
    }
    count
}

/// The memory needed to send `events` in fragments. Two fragments exist at a time: one is encoded
/// while the previous one is still being sent.
fn memory_for_fragments(events: &[Event]) -> usize {
    // Each event has a copy of its key, but shares its values with the store.
    let unsent_event_bytes: usize =
        events.iter().map(|event| EVENT_OVERHEAD_BYTES + event.key.len()).sum();
    unsent_event_bytes + 2 * events.iter().map(event_bytes).fold(BATCH_BYTES_MAX, usize::max)
}

fn event_bytes(event: &Event) -> usize {
    let value_lengths = event.record.iter().chain(&event.previous).map(|it| it.value_length());
    EVENT_OVERHEAD_BYTES + 2 * event.key.len() + value_lengths.sum::<usize>()
}

fn to_etcd_event(Event { id, key, record, previous }: Event) -> kv_proto::Event {
    let prev_kv = previous.map(|record| convert::key_value((key.clone(), record)));
    let (kind, kv) = match record {
        Some(record) => (EventType::Put, convert::key_value((key, record))),
        None => (
            EventType::Delete,
            KeyValue { key, mod_revision: id.revision as i64, ..Default::default() },
        ),
    };
    kv_proto::Event { r#type: kind.into(), kv: Some(kv), prev_kv }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the estimate used to count a fixed size per event and leave out the keys.
    #[test]
    fn the_memory_for_fragments_includes_the_keys() {
        let (id, key) = (EventId::default(), Bytes::from(vec![7; 4096]));
        let events = vec![Event { id, key, record: None, previous: None }; 10_000];
        assert!(10_000 * 4096 < memory_for_fragments(&events));
    }
}
