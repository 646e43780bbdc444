//! Proposes large commands in chunks, and sends the parts of a streamed put. `kv_service::upload` has
//! the rules.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use kv_api::failure::Failure;
use kv_service::request::Request;
use kv_service::store::command::Reply;
use kv_service::store::files::Layout;
use kv_service::upload::streamed::pause_before_resending;
use kv_service::upload::turns::{Turns, Upload, UploadStep};
use kv_service::upload::{CHUNKS_PER_ENTRY_MAX, Proposal, StreamedPut};
use raft_core::node::random_bits;
use raft_core::proposals::Outcome;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout_at};

use crate::node::access::client::Client;
use crate::node::{KvNode, RECHECK_INTERVAL, RequestOrigin, RunningRaft};
use crate::spawn;

/// The size of a part of a streamed put.
pub const PART_BYTES: usize = CHUNKS_PER_ENTRY_MAX * Layout::STANDARD.chunk_bytes;

/// After this long, the chunks of a failed upload are left to the leader's upkeep.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

pub(in crate::node) type Uploads = Mutex<Turns<Arc<Notify>>>;

/// For each streamed put that may have parts in the store, the request that drops them.
pub(in crate::node) type StreamedPuts = Mutex<BTreeMap<u64, Request>>;

/// Drops the parts of a streamed put that has failed, or whose client has gone away.
pub struct Cleanup(Arc<KvNode>, u64);

/// Closes an upload, also if its client goes away.
struct OpenUpload<'a>(Upload<Arc<Notify>>, &'a RunningRaft);

impl RunningRaft {
    /// Proposes a command that is large or orders values. After an error it was not applied.
    pub(in crate::node) async fn propose_in_chunks(
        &self,
        command: Bytes,
        orders_values: bool,
        deadline: Instant,
    ) -> Result<Outcome<Reply>, Failure> {
        let store = self.store.clone();
        let prepare =
            move || Proposal::new(&command, &store.view(), random_bits()).map_err(Failure::from);
        let proposal =
            if orders_values { self.reader.for_sorting().run(prepare).await? } else { prepare()? };
        let (turn, handle) = (Arc::new(Notify::new()), &self.handle);
        let OpenUpload(upload, _) = &mut OpenUpload(Upload::new(proposal, Arc::clone(&turn)), self);
        loop {
            let step = upload.step(
                (handle.now(), handle.time_of(deadline)),
                &mut self.turns(),
                &self.store,
            );
            match step {
                UploadStep::Propose(entry) => {
                    let outcome = handle.propose(entry, Some(deadline)).await;
                    let (outcome, next) =
                        upload.on_outcome(handle.now(), &mut self.turns(), outcome);
                    next.inspect(|turn| turn.notify_one());
                    if let Some(outcome) = outcome {
                        return Ok(outcome);
                    }
                }
                UploadStep::Wait => drop(timeout_at(deadline.into(), turn.notified()).await),
                UploadStep::End(outcome) => return Ok(outcome),
            }
        }
    }

    fn turns(&self) -> MutexGuard<'_, Turns<Arc<Notify>>> {
        self.uploads.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for OpenUpload<'_> {
    fn drop(&mut self) {
        let (cleanup, next) = self.0.close(&mut self.1.turns());
        next.inspect(|turn| turn.notify_one());
        if let Some(command) = cleanup {
            drop(self.1.handle.propose(command, Some(Instant::now() + CLEANUP_TIMEOUT)));
        }
    }
}

impl Cleanup {
    /// Called when the put has an answer.
    pub fn dismiss(self) {
        self.0.streamed_puts().remove(&self.1);
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        let (node, id) = (Arc::clone(&self.0), self.1);
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let Some(request) = node.streamed_puts().get(&id).cloned() else { return };
        let (deadline, origin) = (Instant::now() + CLEANUP_TIMEOUT, RequestOrigin::of_node());
        spawn::task_on(&runtime, async move {
            let _ = node.serve_request(request, deadline, origin).await;
            node.streamed_puts().remove(&id);
        });
    }
}

impl KvNode {
    /// A new cluster can split large commands only once it has raised its level. Whole ones would hold
    /// up the commands that do so, and all small writes. Waits for at most half of the time that is left.
    pub async fn wait_for_first_layout(&self, raft: &RunningRaft, deadline: Instant) {
        let until = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        while self.is_raising_level() && raft.store.layout().is_none() && Instant::now() < until {
            sleep(RECHECK_INTERVAL).await;
        }
    }

    pub fn begin_streamed_put(self: &Arc<KvNode>, put: &StreamedPut) -> Cleanup {
        let id = random_bits();
        self.streamed_puts().insert(id, put.abandon());
        Cleanup(Arc::clone(self), id)
    }

    /// Drops the parts of all unfinished puts. A node does so before it stops.
    pub async fn abandon_streamed_puts(&self, deadline: Instant) {
        let requests = std::mem::take(&mut *self.streamed_puts()).into_values();
        let answers = requests.map(|it| self.serve_request(it, deadline, RequestOrigin::of_node()));
        let _ = timeout_at(deadline.into(), join_all(answers)).await;
    }

    fn streamed_puts(&self) -> MutexGuard<'_, BTreeMap<u64, Request>> {
        self.streamed_puts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends one part of a streamed put to the leader.
    pub async fn stage_part(
        &self,
        client: &Client,
        request: Request,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let origin = RequestOrigin::of(client.without_audit());
        while let Err(failure) = self.serve_request(request.clone(), deadline, origin.clone()).await
        {
            let time_left = deadline.saturating_duration_since(Instant::now());
            sleep(pause_before_resending(failure.reason, time_left)?).await;
        }
        Ok(())
    }
}
