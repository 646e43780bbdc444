//! Serves an etcd `Watch` stream, which carries many watches: creates and cancels them, and reports
//! their progress. The module `watcher` reads and sends the events of each watch.

mod watcher;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::{BoxStream, SelectAll};
use tokio::time::{MissedTickBehavior, interval};

use self::watcher::{SendProgress, Watcher};
use super::call::Call;
use super::errors::canceled;
use kv_proto::status::{Code, Status};
use kv_proto::watch_request::RequestUnion;
use kv_proto::{WatchCreateRequest, WatchRequest, WatchResponse};
use kv_service::request::ReadLevel;

/// The `watch_id` of a response that does not refer to one existing watch.
const NO_WATCH: i64 = -1;
/// How often a stream checks whether progress reports are due, and whether the stream must end, for
/// example because the node is stopping.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A watch with `progress_notify` gets a progress report (a response with the current revision and
/// no events) after this long without a response. kubeadm configures etcd with the same interval.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

struct WatchStream<'a> {
    call: Call<'a>,
    watchers: BTreeMap<i64, Watcher>,
    /// Yields the id of a watch whenever that watch might have new events.
    wake_ups: SelectAll<BoxStream<'static, i64>>,
    /// The first id to try when a client lets the server choose the id of a new watch.
    next_id: i64,
}

pub async fn watch(call: Call<'_>) -> Result<(), Status> {
    let mut stream =
        WatchStream { call, watchers: BTreeMap::new(), wake_ups: SelectAll::new(), next_id: 0 };
    let mut check = interval(CHECK_INTERVAL);
    check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            request = next_request(&mut stream.call) => stream.handle(request?).await?,
            Some(id) = stream.wake_ups.next() => {
                // A watch that is behind is ready again at once. Let other calls run first.
                if stream.advance(id, u64::MAX).await? {
                    tokio::task::yield_now().await;
                }
            }
            _ = check.tick() => stream.send_due_progress_reports().await?,
        }
        // Yield now and then, because requests and events may keep this loop busy for a long time.
        tokio::task::consume_budget().await;
    }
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
        let revision = context.view(level).await?.revision();
        let mut response = WatchResponse {
            header: context.header_at(revision),
            created: true,
            ..Default::default()
        };
        match self
            .choose_id(request.watch_id)
            .and_then(|id| Watcher::open(&context, id, request, revision))
        {
            Ok((watcher, wake_ups)) => {
                response.watch_id = watcher.id;
                self.watchers.insert(watcher.id, watcher);
                self.wake_ups.push(wake_ups);
            }
            Err(Status { code, message }) => {
                (response.watch_id, response.canceled) = (NO_WATCH, true);
                // Use the text that etcd's Go code produces for a gRPC error, because clients check
                // for that exact text.
                response.cancel_reason = match code {
                    Code::Unknown => message.into_owned(),
                    _ => format!("rpc error: code = {code:?} desc = {message}"),
                };
            }
        }
        self.call.send(response).await
    }

    /// The id for a new watch: `wanted`, or the next free id if `wanted` is 0.
    fn choose_id(&mut self, wanted: i64) -> Result<i64, Status> {
        if wanted == 0 {
            while self.watchers.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            self.next_id += 1;
            return Ok(self.next_id - 1);
        }
        if wanted == NO_WATCH || self.watchers.contains_key(&wanted) {
            return Err(Status::new(
                Code::Unknown,
                "mvcc: duplicate watch ID provided on the WatchStream",
            ));
        }
        Ok(wanted)
    }

    /// Ends a watch, if it exists. The fields of `why` are copied into the response, to tell the
    /// client the reason.
    async fn cancel(&mut self, watch_id: i64, why: WatchResponse) -> Result<(), Status> {
        if self.watchers.remove(&watch_id).is_none() {
            return Ok(());
        }
        let header = self.call.context.header();
        self.call.send(WatchResponse { header, watch_id, canceled: true, ..why }).await
    }

    /// Sends the next events of a watch, but none after the revision `last`. Returns whether the
    /// store might have more events up to `last`.
    async fn advance(&mut self, id: i64, last: u64) -> Result<bool, Status> {
        self.call.context.check_can_continue()?;
        let Some(watcher) = self.watchers.get_mut(&id) else { return Ok(false) };
        match watcher.send_next(&mut self.call, last).await? {
            SendProgress::Before(next) => {
                Ok(next <= last.min(self.call.context.shared.node.revision()))
            }
            SendProgress::Ended(why) => self.cancel(id, why).await.map(|()| false),
        }
    }

    /// Sends the events of these watches up to the current revision, then reports that revision. A
    /// client that reconnects resumes after the reported revision, so every one of these watches
    /// must have reached exactly that revision.
    async fn report_progress(&mut self, watch_id: i64, ids: Vec<i64>) -> Result<(), Status> {
        let revision = self.call.context.shared.node.revision();
        for id in &ids {
            while self.advance(*id, revision).await? {
                tokio::task::yield_now().await;
            }
            tokio::task::consume_budget().await;
        }
        // Send no report if a watch starts at a future revision, or if the single watch to report
        // on has ended.
        let begins_later =
            |id| self.watchers.get(id).is_some_and(|it| revision + 1 < it.start_revision);
        let has_ended = watch_id != NO_WATCH && !self.watchers.contains_key(&watch_id);
        if has_ended || ids.iter().any(begins_later) {
            return Ok(());
        }
        let header = self.call.context.header_at(revision);
        self.call.send(WatchResponse { header, watch_id, ..Default::default() }).await
    }

    async fn send_due_progress_reports(&mut self) -> Result<(), Status> {
        self.call.context.check_can_continue()?;
        let (now, mut due) = (Instant::now(), Vec::new());
        for watcher in self.watchers.values_mut() {
            if watcher.wants_progress && watcher.last_response_at + PROGRESS_INTERVAL <= now {
                watcher.last_response_at = now;
                due.push(watcher.id);
            }
        }
        for id in due {
            self.report_progress(id, vec![id]).await?;
        }
        Ok(())
    }
}
