//! Whether this cluster should have a shard map that it lacks: the node was started with `--carp`, or other
//! clusters keep asking it as a member of their map.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use carp::ClusterName;

/// The other clusters ask one node each second, and take the nodes in turn.
const REQUEST_LIFETIME: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct AwaitedMap {
    /// Spares requests the lock.
    may_be_awaited: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    name_in_file: Option<ClusterName>,
    /// The name by which this cluster is asked, and the times of the first and the last request.
    asked: Option<(ClusterName, Instant, Instant)>,
}

impl AwaitedMap {
    pub fn new(name_in_file: Option<ClusterName>) -> AwaitedMap {
        let may_be_awaited = AtomicBool::new(name_in_file.is_some());
        AwaitedMap { may_be_awaited, state: Mutex::new(State { name_in_file, asked: None }) }
    }

    /// Records that this cluster has told another one, which calls it `name`, that it has no map.
    pub fn on_asked(&self, name: ClusterName) {
        let (mut state, now) = (self.lock(), Instant::now());
        let since = state.asked.take().map_or(now, |(_, since, _)| since);
        state.asked = Some((name, since, now));
        self.may_be_awaited.store(true, Ordering::Relaxed);
    }

    pub fn on_map_installed(&self) {
        if self.may_be_awaited.swap(false, Ordering::Relaxed) {
            *self.lock() = State::default();
        }
    }

    /// The name of this cluster in the awaited map.
    pub fn name(&self) -> Option<ClusterName> {
        let state = self.may_be_awaited.load(Ordering::Relaxed).then(|| self.lock())?;
        state.name_in_file.clone().or_else(|| Some(state.asked.as_ref()?.0.clone()))
    }

    /// The name by which other clusters have been asking for at least `time`.
    pub fn asked_for(&self, time: Duration) -> Option<ClusterName> {
        let (name, since, _) = self.lock().asked.clone()?;
        (time <= since.elapsed()).then_some(name)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.asked.take_if(|(.., last_at)| REQUEST_LIFETIME < last_at.elapsed());
        state
    }
}
