//! Whether this cluster should have a shard map that it lacks: the node was started with `--carp`, or other
//! clusters ask it as a member of their map.
//!
//! A store has an id only once all its members have had the map. So if such a store asks, this cluster has lost its
//! data, and stays in doubt when the store falls silent.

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
    /// The name by which a store with an id has asked it.
    member_name: Option<ClusterName>,
    /// Whether its keys show that it is a store of its own, whoever asks.
    is_unrelated: bool,
    /// The name by which this cluster is asked, and the times of the first and the last request.
    asked: Option<(ClusterName, Instant, Instant)>,
}

impl AwaitedMap {
    pub fn new(name_in_file: Option<ClusterName>) -> AwaitedMap {
        let may_be_awaited = AtomicBool::new(name_in_file.is_some());
        AwaitedMap { may_be_awaited, state: Mutex::new(State { name_in_file, ..State::default() }) }
    }

    /// Records that this cluster has told another one, which calls it `name`, that it has no map.
    pub fn on_asked(&self, name: ClusterName) {
        let (mut state, now) = (self.lock(), Instant::now());
        let since = state.asked.take().map_or(now, |(_, since, _)| since);
        state.asked = Some((name, since, now));
        self.may_be_awaited.store(true, Ordering::Relaxed);
    }

    /// The same for a store with an id, whose map has this cluster.
    pub fn on_asked_as_member(&self, name: ClusterName) {
        let mut state = self.lock();
        if !state.is_unrelated {
            state.member_name.get_or_insert(name);
            self.may_be_awaited.store(true, Ordering::Relaxed);
        }
    }

    pub fn set_unrelated(&self) {
        self.lock().is_unrelated = true;
    }

    pub fn member_name(&self) -> Option<ClusterName> {
        self.may_be_awaited.load(Ordering::Relaxed).then(|| self.lock().member_name.clone())?
    }

    pub fn on_map_installed(&self) {
        if self.may_be_awaited.swap(false, Ordering::Relaxed) {
            *self.lock() = State::default();
        }
    }

    /// The name of this cluster in the awaited map.
    pub fn name(&self) -> Option<ClusterName> {
        let state = self.may_be_awaited.load(Ordering::Relaxed).then(|| self.lock())?;
        let asked = state.asked.as_ref().map(|it| &it.0);
        state.name_in_file.as_ref().or(state.member_name.as_ref()).or(asked).cloned()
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
