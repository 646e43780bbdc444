//! A [`Watcher`] as a [`Stream`]. Each poll calls [`Watcher::next`] anew, which is cancel safe.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::Stream;
use tokio::runtime::{self, Handle};
use tokio::time::timeout;

use super::{PROBE_TIMEOUT, Watcher};
use crate::{Error, Event};

type Waiting = AssertUnwindSafe<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>;

/// A cancelled call wakes nobody. This waits for what it has waited for: a change, or in a runtime also a silence.
#[derive(Default)]
pub(super) struct Wakeup(Option<(Option<runtime::Id>, Waiting)>);

impl Stream for Watcher {
    type Item = Result<Event, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let (watcher, runtime) = (self.get_mut(), Handle::try_current().ok().map(|it| it.id()));
        // The timer of another runtime may never fire.
        watcher.wakeup.0.take_if(|(of, _)| *of != runtime);
        while let Some(connections) = &watcher.connections {
            let (_, waiting) = watcher.wakeup.0.get_or_insert_with(|| {
                let shared = Arc::clone(&connections.shared);
                let wait = async move {
                    match runtime {
                        Some(_) => _ = timeout(PROBE_TIMEOUT, shared.next_change()).await,
                        None => shared.next_change().await,
                    }
                };
                (runtime, AssertUnwindSafe(Box::pin(wait)))
            });
            if waiting.as_mut().poll(context).is_pending() {
                break;
            }
            watcher.wakeup.0 = None;
        }
        pin!(Watcher::next(watcher)).poll(context)
    }
}

impl fmt::Debug for Wakeup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Wakeup")
    }
}
