//! Serves an etcd `Watch` stream, which carries many watches. This module creates and cancels the
//! watches, and reports their progress. The module `watcher` encodes and sends the events of each
//! watch.

mod watcher;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{BoxStream, SelectAll};
use kv_api::json::top::ClientLoad;
use kv_api::keys::ReadLevel;
use kv_proto::status::{Code, Status};
use kv_proto::watch_request::RequestUnion;
use kv_proto::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::time::{MissedTickBehavior, interval, timeout};

use self::watcher::{SendProgress, Watcher};
use super::call::Call;
use super::context::REQUEST_TIMEOUT;
use super::errors::canceled;
use super::retries;

/// The `watch_id` of a response that does not refer to one existing watch.
const NO_WATCH: i64 = -1;
/// How often a stream checks whether progress reports are due, and whether the stream must end, for
/// example because its login has ended.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

struct WatchStream<'a> {
    call: Call<'a>,
    watchers: BTreeMap<i64, Watcher>,
    /// Yields the id of a watch whenever that watch might have new events.
    wake_ups: SelectAll<BoxStream<'static, i64>>,
    /// The first id to try when a client lets the server choose the id of a new watch.
    next_id: i64,
}

pub async fn watch(call: Call<'_>) -> Result<(), Status> {
    let context = Arc::clone(&call.context);
    if let Some(refusal) = &context.refusal {
        let refusing = timeout(REQUEST_TIMEOUT, refuse_each(call, refusal));
        return refusing.await.unwrap_or_else(|_| Err(Status::clone(refusal)));
    }
    let mut stream =
        WatchStream { call, watchers: BTreeMap::new(), wake_ups: SelectAll::new(), next_id: 0 };
    let mut check_timer = interval(CHECK_INTERVAL);
    check_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut drained = pin!(context.drained());
    loop {
        tokio::select! {
            request = next_request(&mut stream.call) => stream.handle(request?).await?,
            Some(id) = stream.wake_ups.next() => {
                // A watch that has more events to send wakes this loop again at once, so let other
                // calls run first.
                if stream.send_next_events(id, u64::MAX).await? {
                    tokio::task::yield_now().await;
                }
            }
            status = &mut drained => return Err(status),
            _ = check_timer.tick() => stream.send_due_progress_reports().await?,
        }
        if let Some(open) = &mut stream.call.meter.stream {
            open.count_as(stream.watchers.len().max(1) as u64);
        }
        // Yield now and then, because requests and events may keep this loop busy for a long time.
        tokio::task::consume_budget().await;
    }
}

/// Cancels each watch that the client creates. Its response tells nothing about the store.
async fn refuse_each(mut call: Call<'_>, refusal: &Status) -> Result<(), Status> {
    while let Some(request) = call.transport.receive().await? {
        let WatchRequest { request_union } = call.context.encoding.decode(request)?;
        if let Some(RequestUnion::CreateRequest(_)) = request_union {
            let response = WatchResponse {
                header: Some(Default::default()),
                watch_id: NO_WATCH,
                created: true,
                canceled: true,
                cancel_reason: cancel_reason(refusal.clone()),
                ..Default::default()
            };
            call.meter.count(ClientLoad::of_request(true));
            call.send(response).await?;
        }
    }
    Ok(())
}

/// Returns the next request. If the client has finished sending requests, this waits until the
/// client cancels the call, so that the watches keep running until then.
async fn next_request(call: &mut Call<'_>) -> Result<WatchRequest, Status> {
    if let Some(request) = call.receive().await? {
        return Ok(request);
    }
    call.transport.canceled().await;
    Err(canceled())
}

impl WatchStream<'_> {
    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request).await,
            Some(RequestUnion::CancelRequest(request)) => {
                self.cancel(request.watch_id, WatchResponse::default()).await
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.report_progress(NO_WATCH, self.watchers.keys().copied().collect()).await
            }
            None => Ok(()),
        }
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Status> {
        let context = Arc::clone(&self.call.context);
        // A watch that starts "now" needs a linearizable read. A lagging follower could otherwise
        // report a write that was acknowledged before the watch began.
        let level = match request.start_revision == 0 {
            true => ReadLevel::Linearizable,
            false => ReadLevel::Stale { max_stale: None },
        };
        context.barrier(level).await?;
        let revision = context.shared.node.revision();
        let mut response = WatchResponse {
            header: context.response_header_at(revision),
            created: true,
            ..Default::default()
        };
        let opened = match self.choose_id(request.watch_id) {
            Ok(id) => Watcher::open(&context, id, request, revision).await,
            Err(status) => Err(status),
        };
        match opened {
            Ok((watcher, wake_ups)) => {
                response.watch_id = watcher.id;
                self.watchers.insert(watcher.id, watcher);
                self.wake_ups.push(wake_ups);
            }
            // The client opens the stream again. After a cancellation, it would give up.
            Err(status) if status.code == Code::Unavailable || retries::asks_for_login(&status) => {
                return Err(status);
            }
            Err(status) => {
                self.call.meter.count(ClientLoad { refusals: 1, ..ClientLoad::default() });
                (response.watch_id, response.canceled) = (NO_WATCH, true);
                response.cancel_reason = cancel_reason(status);
            }
        }
        self.call.send(response).await
    }

    /// The id for a new watch: `requested_id`, or the next free id if `requested_id` is 0.
    fn choose_id(&mut self, requested_id: i64) -> Result<i64, Status> {
        if requested_id == 0 {
            while self.watchers.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            self.next_id += 1;
            return Ok(self.next_id - 1);
        }
        if requested_id == NO_WATCH || self.watchers.contains_key(&requested_id) {
            return Err(Status::new(
                Code::Unknown,
                "mvcc: duplicate watch ID provided on the WatchStream",
            ));
        }
        Ok(requested_id)
    }

    /// Ends a watch, if it exists. The fields of `cancel_response` are copied into the response, to
    /// tell the client the reason.
    async fn cancel(
        &mut self,
        watch_id: i64,
        cancel_response: WatchResponse,
    ) -> Result<(), Status> {
        if self.watchers.remove(&watch_id).is_none() {
            return Ok(());
        }
        let header = self.call.context.response_header();
        self.call.send(WatchResponse { header, watch_id, canceled: true, ..cancel_response }).await
    }

    /// Sends the next events of a watch, but none after `last_revision`. Returns whether the
    /// store might have more events up to `last_revision`.
    async fn send_next_events(&mut self, id: i64, last_revision: u64) -> Result<bool, Status> {
        self.call.context.check_token_and_availability()?;
        let Some(watcher) = self.watchers.get_mut(&id) else { return Ok(false) };
        match watcher.send_next(&mut self.call, last_revision).await? {
            SendProgress::Open { has_more } => Ok(has_more),
            SendProgress::Ended(cancel_response) => {
                self.cancel(id, cancel_response).await.map(|()| false)
            }
        }
    }

    /// Tells the client that the watches in `covered_ids` have reached the current revision. A
    /// client that reconnects resumes after the reported revision. So this method first sends all
    /// events of these watches up to that revision, and no later ones.
    ///
    /// The report carries `watch_id`: the id of one watch, or `NO_WATCH` if it covers all watches.
    async fn report_progress(
        &mut self,
        watch_id: i64,
        covered_ids: Vec<i64>,
    ) -> Result<(), Status> {
        let revision = self.call.context.shared.node.revision();
        for id in &covered_ids {
            while self.send_next_events(*id, revision).await? {
                tokio::task::yield_now().await;
            }
            tokio::task::consume_budget().await;
        }
        // Send no report if a watch starts at a future revision, or if the single watch to report
        // on has ended.
        let starts_in_future =
            |id| self.watchers.get(id).is_some_and(|it| revision + 1 < it.start_revision);
        let has_ended = watch_id != NO_WATCH && !self.watchers.contains_key(&watch_id);
        if has_ended || covered_ids.iter().any(starts_in_future) {
            return Ok(());
        }
        let header = self.call.context.response_header_at(revision);
        self.call.send(WatchResponse { header, watch_id, ..Default::default() }).await
    }

    async fn send_due_progress_reports(&mut self) -> Result<(), Status> {
        self.call.context.check_token_and_availability()?;
        let Some(raft) = self.call.context.shared.node.raft() else { return Ok(()) };
        let (now, mut due_ids) = (raft.now(), Vec::new());
        for watcher in self.watchers.values_mut() {
            // A watch that has lost its right ends instead of its report.
            if watcher.driver.is_refused() || watcher.driver.subscription.is_progress_due(now) {
                watcher.driver.subscription.on_sent(now);
                due_ids.push(watcher.id);
            }
        }
        for id in due_ids {
            self.report_progress(id, vec![id]).await?;
        }
        Ok(())
    }
}

/// The text that etcd's Go code produces for a gRPC error. Clients check for that exact text.
fn cancel_reason(Status { code, message }: Status) -> String {
    match code {
        Code::Unknown => message.into_owned(),
        _ => format!("rpc error: code = {code:?} desc = {message}"),
    }
}
