//! The merger of one watch, which its connections fill and its [`Watcher`](super::Watcher) empties.

use std::fmt;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};

use kv_api::watch::merger::{Merger, PartId};
use tokio::sync::Notify;

use super::ShownTtl;
use crate::Error;

pub(super) struct Shared {
    state: Mutex<State>,
    changed: Notify,
}

pub(super) struct State {
    pub merger: Merger<ShownTtl, Error>,
    /// An error that does not end the watch. It is delivered before any event.
    pub outage: Option<Error>,
    /// Set when the connections are gone, as they are with their runtime.
    pub is_closed: bool,
    /// The parts with which the watch has begun, until they get their connections.
    pub first_parts: Vec<PartId>,
    /// Those of them that no node with a leader has served yet.
    pub unanswered: Vec<PartId>,
    /// Why one of those has failed.
    pub refusal: Option<Error>,
    /// Where the history begins in a cluster that has lost changes of this watch.
    pub oldest_revision: Option<u64>,
}

impl State {
    pub fn on_failed(&mut self, part: PartId, error: Error) {
        if self.unanswered.contains(&part) {
            self.refusal = Some(error.clone());
        }
        self.merger.on_failed(part, error);
    }

    pub fn has_ended(&self) -> bool {
        self.is_closed || self.merger.is_over()
    }
}

impl Shared {
    pub fn new(mut merger: Merger<ShownTtl, Error>) -> Shared {
        let first_parts = Vec::from_iter(std::iter::from_fn(|| merger.take_new_part()));
        let state = Mutex::new(State {
            merger,
            outage: None,
            is_closed: false,
            unanswered: first_parts.clone(),
            first_parts,
            refusal: None,
            oldest_revision: None,
        });
        Shared { state, changed: Notify::new() }
    }

    pub fn read<T>(&self, read: impl FnOnce(&Merger<ShownTtl, Error>) -> T) -> T {
        read(&self.lock().merger)
    }

    pub fn has_ended(&self) -> bool {
        self.lock().has_ended()
    }

    pub fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.lock());
        self.changed.notify_waiters();
        result
    }

    /// Waits until the condition holds.
    pub async fn until(&self, holds: impl Fn(&Merger<ShownTtl, Error>) -> bool) {
        self.wait(|it| holds(&it.merger).then_some(())).await;
    }

    /// Waits until `take` returns something. This method is cancel safe.
    pub async fn take<T>(&self, take: impl FnMut(&mut State) -> Option<T>) -> T {
        let taken = self.wait(take).await;
        self.changed.notify_waiters();
        taken
    }

    /// Waits for the next change after its first poll.
    pub async fn next_change(&self) {
        self.changed.notified().await;
    }

    async fn wait<T>(&self, mut check: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            let changed = pin!(self.changed.notified());
            if let Some(result) = check(&mut self.lock()) {
                return result;
            }
            changed.await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("position", &self.read(Merger::position)).finish()
    }
}
