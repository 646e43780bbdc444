//! Carries out the steps of a [`Subscription`]: reads the clock, waits, and hands slow work to
//! another thread. The fronts encode the steps that remain.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use kv_api::failure::Reason;
use kv_api::json::rights::Modes;
use kv_api::keys::EventId;
use kv_service::watch::Watch;
use kv_service::watch::subscription::{Subscription, WatchEnd, WatchOptions, WatchStep};
use tokio::time::{sleep, timeout, timeout_at};

use super::WatchRegistration;
use crate::connection::allowance::Reservation;
use crate::node::access::client::Client;
use crate::node::{KvNode, RunningRaft};
use crate::spawn;

/// How long to wait before trying again to reserve memory for an event.
pub const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// One open watch. Dropping it ends the watch.
pub struct WatchDriver {
    pub subscription: Subscription,
    /// The watch's registration with this node. It wakes the watch when a watched key changes.
    pub registration: Arc<WatchRegistration>,
    node: Arc<KvNode>,
    client: Client,
}

impl WatchDriver {
    /// Opens a watch for a client. Each of its steps checks that client again.
    pub async fn open(
        node: &Arc<KvNode>,
        client: &Client,
        watch: Watch,
        options: WatchOptions,
    ) -> Result<WatchDriver, Reason> {
        node.require_range(client, watch.range(), Modes::READ).await?;
        let (viewer, store) = node.viewer(client)?;
        viewer.check(store, watch.range(), Modes::READ)?;
        let registration =
            Arc::new(WatchRegistration::new(Arc::clone(&node.watches), watch.range().clone()));
        let (source, now) = (Arc::clone(&registration.source), node.require_raft()?.now());
        let subscription = Subscription::new(viewer, source, watch, options, now);
        Ok(WatchDriver {
            subscription,
            registration,
            node: Arc::clone(node),
            client: client.clone(),
        })
    }

    /// Takes one step of a watch of single events, which reserves no memory for its batches.
    pub fn step(&mut self, raft: &RunningRaft) -> Result<WatchStep, WatchEnd> {
        self.check_token()?;
        self.subscription.step(raft.handle.now(), &raft.store, u64::MAX, |_| true)
    }

    /// Like `step`; `None` while a snapshot is replacing the store.
    pub fn first_step(&mut self, raft: &RunningRaft) -> Option<Result<WatchStep, WatchEnd>> {
        raft.store.unless_vacated(|_| self.step(raft))
    }

    /// Whether the store might have more events up to `last_revision`.
    pub fn is_behind(&self, raft: &RunningRaft, last_revision: u64) -> bool {
        self.subscription.is_behind(&raft.store, last_revision)
    }

    /// Whether the next step would refuse the client.
    pub fn is_refused(&self) -> bool {
        self.node.check_range(&self.client, self.subscription.watch().range(), Modes::READ).is_err()
    }

    fn check_token(&self) -> Result<(), WatchEnd> {
        self.node.check_token(&self.client).map_err(|it| WatchEnd::Refused(Box::new(it.into())))
    }

    /// Takes steps until there is something to send, or the watch is idle at `deadline`.
    pub async fn next(
        &mut self,
        raft: &RunningRaft,
        deadline: Instant,
    ) -> Result<WatchStep, WatchEnd> {
        loop {
            match self.step(raft)? {
                WatchStep::Yield => tokio::task::yield_now().await,
                WatchStep::Skip => {
                    let skipped = spawn::blocking(self.skip(raft)).await;
                    self.subscription = skipped.map_err(|_| WatchEnd::Unavailable)?;
                }
                WatchStep::WaitForChange
                    if timeout_at(deadline.into(), self.registration.changed()).await.is_ok() => {}
                step => return Ok(step),
            }
        }
    }

    /// The work of [`WatchStep::Skip`], for another thread.
    fn skip(&self, raft: &RunningRaft) -> impl FnOnce() -> Subscription + Send + use<> {
        let (mut copy, store) = (self.subscription.clone(), raft.store.clone());
        move || {
            copy.skip_other_keys(&store);
            copy
        }
    }

    /// Pauses, because there was no memory for the event `id`. The next step reads it again.
    pub async fn retry_from(&mut self, id: EventId) {
        self.subscription.rewind(id);
        sleep(MEMORY_RETRY_INTERVAL).await;
    }

    /// Takes one step of a watch of whole revisions. Such a watch shares its task with others, so
    /// this never waits for a change. Returns `None` if the client has `canceled` during a pause.
    pub async fn next_revisions<B, C>(
        &mut self,
        raft: &RunningRaft,
        last_revision: u64,
        reservation: &mut Reservation,
        run_in_background: impl FnOnce(BoxFuture<'static, Result<Subscription, WatchEnd>>) -> B,
        canceled: impl FnOnce() -> C,
    ) -> Result<Option<WatchStep>, WatchEnd>
    where
        B: Future<Output = Result<Subscription, WatchEnd>>,
        C: Future,
    {
        self.check_token()?;
        let mut step = |it: &mut Subscription| {
            it.step(raft.handle.now(), &raft.store, last_revision, |it| reservation.resize(it))
        };
        match step(&mut self.subscription)? {
            WatchStep::ReadRevision => {
                let (mut copy, store) = (self.subscription.clone(), raft.store.clone());
                let read = async move { copy.read_revision(&store).map(|()| copy) };
                self.subscription = run_in_background(Box::pin(read)).await?;
                step(&mut self.subscription).map(Some)
            }
            WatchStep::Skip => {
                let skip = self.skip(raft);
                self.subscription = run_in_background(Box::pin(async { Ok(skip()) })).await?;
                Ok(Some(WatchStep::Yield))
            }
            WatchStep::WaitForMemory => {
                let is_canceled = timeout(MEMORY_RETRY_INTERVAL, canceled()).await.is_ok();
                Ok((!is_canceled).then_some(WatchStep::Yield))
            }
            step => Ok(Some(step)),
        }
    }
}
