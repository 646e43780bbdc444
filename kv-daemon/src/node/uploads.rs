//! Proposes large commands in chunks, and sends the parts of a streamed put. `kv_service::upload` has
//! the rules.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_service::internal::{Fault, Turns, Upload, UploadStep, pause_before_resending};
use kv_service::request::{Failure, Request};
use kv_service::store::command::Reply;
use kv_service::upload::Proposal;
use raft_core::node::random_bits;
use raft_core::proposals::Outcome;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout_at};

use super::{KvNode, RequestOrigin, RunningRaft};

/// After this long, the chunks of a failed upload are left to the leader's upkeep.
pub const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type Uploads = Mutex<Turns<Arc<Notify>>>;

/// Closes an upload, also if its client goes away.
struct OpenUpload<'a>(Upload<Arc<Notify>>, &'a RunningRaft);

impl RunningRaft {
    /// Proposes a command that is large or orders values. After an error it was not applied.
    pub async fn propose_in_chunks(
        &self,
        command: Bytes,
        orders_values: bool,
        deadline: Instant,
    ) -> Result<Outcome<Reply>, Fault> {
        let store = self.store.clone();
        let prepare = move || {
            Proposal::new(&command, &store.view(), random_bits()).map_err(Fault::of_reading)
        };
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

impl KvNode {
    /// Sends one part of a streamed put to the leader.
    pub async fn stage_part(&self, request: Request, deadline: Instant) -> Result<(), Failure> {
        let origin = RequestOrigin::default();
        while let Err(fault) = self.serve_request(request.clone(), deadline, origin).await {
            let time_left = deadline.saturating_duration_since(Instant::now());
            sleep(pause_before_resending(Failure::from(fault).reason, time_left)?).await;
        }
        Ok(())
    }
}
