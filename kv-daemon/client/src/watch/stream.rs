//! A [`Watcher`] as a [`Stream`]. Each poll calls [`Watcher::next`] anew, which is cancel safe.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::Stream;

use super::{PROBE_TIMEOUT, Watcher};
use crate::{Error, Event};

/// A cancelled call wakes nobody. This waits for what it has waited for: a change, or a silence.
#[derive(Default)]
pub(super) struct Wakeup(Option<AssertUnwindSafe<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>>);

impl Stream for Watcher {
    type Item = Result<Event, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let watcher = self.get_mut();
        while let Some(connections) = &watcher.connections {
            let wakeup = watcher.wakeup.0.get_or_insert_with(|| {
                let shared = Arc::clone(&connections.shared);
                AssertUnwindSafe(Box::pin(async move {
                    let _ = tokio::time::timeout(PROBE_TIMEOUT, shared.next_change()).await;
                }))
            });
            if wakeup.as_mut().poll(context).is_pending() {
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
