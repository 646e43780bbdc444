//! One watch on an etcd `Watch` stream: parses its request, and encodes its events and its end.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, AbortHandle, BoxStream};
use futures_util::{FutureExt, StreamExt};
use kv_api::failure::{Failure, Reason};
use kv_api::keys::{Event, EventId};
use kv_api::transaction::routing_key;
use kv_proto::event::EventType;
use kv_proto::status::{Code, Status};
use kv_proto::watch_create_request::FilterType;
use kv_proto::{KeyValue, WatchCreateRequest, WatchResponse};
use kv_service::store::Compacted;
use kv_service::watch::batching::Batching;
use kv_service::watch::subscription::{WatchEnd, WatchOptions, WatchSource, WatchStep};
use kv_service::watch::{Interruption, Watch};

use crate::connection::allowance::Reservation;
use crate::front::etcd::call::Call;
use crate::front::etcd::context::Context;
use crate::front::etcd::convert;
use crate::front::etcd::errors::{canceled, status_from_failure, status_from_reason};
use crate::node::access::Modes;
use crate::node::watches::WatchDriver;

/// A watch with `progress_notify` gets a progress report (a response with the current revision and
/// no events) after this long without a response. Kubernetes' installer, kubeadm, configures etcd
/// with the same interval.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The approximate memory use of a watch, not counting its keys.
const WATCH_OVERHEAD_BYTES: usize = 1 << 10;

pub struct Watcher {
    pub id: i64,
    /// The first revision that the client asked for.
    pub start_revision: u64,
    pub driver: WatchDriver,
    batching: Batching,
    /// Ends the stream of wake-ups that [`Watcher::open`] returned.
    wake_ups_abort_handle: AbortHandle,
    _memory: Reservation,
}

/// How far a watch has got after `send_next`.
pub enum SendProgress {
    /// The watch goes on. `has_more` says whether the store might have more events to send now.
    Open { has_more: bool },
    /// The watch cannot go on. The response says why.
    Ended(WatchResponse),
}

impl Watcher {
    /// Begins a watch. `store_revision` is the store's current revision. Also returns a stream that
    /// yields `id` whenever the watch may have new events.
    pub async fn open(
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
        context.require_range(&range, Modes::READ).await?;
        context.check_one_cluster(&range)?;
        let node = &context.shared.node;
        node.refuse_merged_revision([request.start_revision as u64]).map_err(status_from_reason)?;
        let raft = context.require_serving()?;
        if let Some(moved) = raft.ownership().and_then(|it| it.redirect(routing_key(&range)?)) {
            context.shared.node.require_original().map_err(status_from_reason)?;
            return Err(status_from_reason(Reason::Moved(Box::new(moved))));
        }
        if context.allowance.is_almost_full() {
            return Err(Status::TOO_MANY_REQUESTS);
        }
        let memory =
            context.reserve(WATCH_OVERHEAD_BYTES + 2 * key.len() + request.range_end.len())?;
        let start_revision = match request.start_revision {
            0 => store_revision + 1,
            start => start as u64,
        };
        let batching = if request.fragment { Batching::Fragments } else { Batching::Revisions };
        let options = WatchOptions {
            batching,
            skips_puts: request.filters().any(|it| it == FilterType::Noput),
            skips_deletes: request.filters().any(|it| it == FilterType::Nodelete),
            wants_previous_record: request.prev_kv,
            progress_interval: request.progress_notify.then_some(PROGRESS_INTERVAL),
            reports_moves: false,
            memory_timeout: context.shared.limits.write_timeout,
        };
        let start = EventId { revision: start_revision, number: 0 };
        let watch = Watch::starting_at(range, start);
        let driver = WatchDriver::open(&context.shared.node, &context.client, watch, options);
        let driver = driver.await.map_err(status_from_reason)?;
        let changes = stream::unfold(Arc::clone(&driver.registration), move |it| async move {
            it.changed().await;
            Some((id, it))
        });
        let (wake_ups, wake_ups_abort_handle) =
            stream::abortable(stream::iter([id]).chain(changes));
        let watcher = Watcher {
            id,
            start_revision,
            driver,
            batching,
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
        if self.driver.registration.source.has_ended() {
            return Err(call.context.drained().now_or_never().unwrap_or(Status::NO_LEADER));
        }
        // The store may have got a second cluster since the watch began.
        if let Err(status) =
            call.context.check_one_cluster(self.driver.subscription.watch().range())
        {
            return Ok(ended(&super::cancel_reason(status)));
        }
        let (context, transport) = (&*call.context, &mut *call.transport);
        let (raft, mut reservation) =
            (context.require_serving()?, context.allowance.empty_reservation());
        let step = self.driver.next_revisions(
            raft,
            last_revision,
            &mut reservation,
            |work| context.run_in_background(work),
            || transport.canceled(),
        );
        let events = match step.await {
            Ok(Some(WatchStep::Send(events))) => events,
            // The stream reports progress on its own timer.
            Ok(Some(step)) => {
                let has_more =
                    step != WatchStep::WaitForChange && self.driver.is_behind(raft, last_revision);
                return Ok(SendProgress::Open { has_more });
            }
            Ok(None) => return Err(canceled()),
            Err(end) => return encode_end(context, end),
        };
        let next_revision = self.driver.subscription.watch().next_id().revision;
        let (header, watch_id) = (call.context.response_header_at(next_revision - 1), self.id);
        let (mut unsent_events, reservation) = (events.into_iter(), Arc::new(reservation));
        while unsent_events.len() != 0 {
            let count = self.batching.message_length(unsent_events.as_slice());
            let events = Vec::from_iter(unsent_events.by_ref().take(count));
            let events = call.context.require_serving()?.reader.load(events).await;
            let events = match events {
                Ok(events) => events.into_iter().map(to_etcd_event).collect(),
                Err(failure @ Failure { reason: Reason::DamagedValue { .. }, .. }) => {
                    return Ok(ended(&status_from_failure(failure).message));
                }
                // After this error, clients resume their watches.
                Err(_) => return Err(Status::TIMED_OUT),
            };
            let fragment = unsent_events.len() != 0;
            let response =
                WatchResponse { header, watch_id, events, fragment, ..Default::default() };
            call.send_reserved(response, Arc::clone(&reservation)).await?;
        }
        let raft = call.context.shared.node.raft().ok_or(Status::NO_LEADER)?;
        self.driver.subscription.on_sent(raft.now());
        let has_more = self.driver.is_behind(raft, last_revision);
        Ok(SendProgress::Open { has_more })
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.wake_ups_abort_handle.abort();
    }
}

/// The response that cancels one watch, or the error that ends the whole stream.
fn encode_end(context: &Context, end: WatchEnd) -> Result<SendProgress, Status> {
    match end {
        WatchEnd::Refused(reason) => match status_from_reason(*reason) {
            status if status == Status::PERMISSION_DENIED => {
                Ok(ended(&super::cancel_reason(status)))
            }
            status => Err(status),
        },
        WatchEnd::Interrupted(Interruption::Compacted(Compacted { oldest_revision })) => {
            let compact_revision = oldest_revision as i64;
            Ok(SendProgress::Ended(WatchResponse { compact_revision, ..Default::default() }))
        }
        WatchEnd::Interrupted(Interruption::Moved) => {
            Ok(ended("the keys have moved to another cluster"))
        }
        WatchEnd::RevisionTooLarge => {
            Ok(ended("one revision exceeds 256 MiB; watch with `fragment`"))
        }
        WatchEnd::Unavailable => context.require_serving().and(Err(Status::NO_LEADER)),
        WatchEnd::NoMemory => Err(Status::TOO_MANY_REQUESTS),
    }
}

fn ended(why: &str) -> SendProgress {
    SendProgress::Ended(WatchResponse { cancel_reason: why.to_owned(), ..Default::default() })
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
