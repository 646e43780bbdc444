//! Work that a client does in the background. A client may outlive the runtime that has begun it.

use std::sync::{Mutex, PoisonError};

use tokio::runtime::{self, Handle};
use tokio::task::JoinHandle;

/// At most one task in each runtime.
#[derive(Debug, Default)]
pub(crate) struct Background(Mutex<Vec<(runtime::Id, JoinHandle<()>)>>);

impl Background {
    pub fn spawn_unless_running<F: Future<Output = ()> + Send + 'static>(
        &self,
        work: impl FnOnce() -> F,
    ) {
        let (mut tasks, runtime) =
            (self.0.lock().unwrap_or_else(PoisonError::into_inner), Handle::current());
        tasks.retain(|(_, task)| !task.is_finished());
        if tasks.iter().all(|(id, _)| *id != runtime.id()) {
            tasks.push((runtime.id(), runtime.spawn(work())));
        }
    }
}
