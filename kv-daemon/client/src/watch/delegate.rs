//! The watches that a node opens at the clusters of its store, for clients that ask only that node.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use carp::{ClusterName, ShardMap, ShardMapError};
use hyper::HeaderMap;
use hyper::header::HeaderValue;

use super::shared::State;
use super::{Wants, WatchOptions, WatchPosition, Watcher};
use crate::tls::ClientTls;
use crate::{Client, Error, ServerUrl, Settings};

/// The node has set only a few files aside for these.
const IDLE_CONNECTIONS_MAX: usize = 16;

/// A smaller event is covered by the limit on connections.
const UNCOUNTED_BYTES_MAX: usize = 64 << 10;

/// How often, and after which pause, a connection asks for memory before it gives back what it has.
const MEMORY_ATTEMPTS: (u32, Duration) = (50, Duration::from_millis(20));

/// The client of a node. Its watches share what it knows of the servers, and its probes.
#[derive(Debug)]
pub struct Delegate(Client);

/// The one for whom a node watches.
pub struct Behalf {
    /// They name it in each request for events.
    pub headers: HeaderMap,
    /// Counts so many bytes for it, until the result is dropped. `None` if there is no room.
    pub reserve: Box<dyn Fn(u64) -> Option<Reservation> + Send + Sync>,
}

/// Memory that a node has set aside.
pub type Reservation = Box<dyn Any + Send + Sync>;

/// The memory for the event that a connection is reading.
#[derive(Default)]
pub(super) struct EventMemory {
    behalf: Option<Arc<Behalf>>,
    reserved: Option<(usize, Reservation)>,
}

impl Delegate {
    /// `own` is the address of the node, and `tls` has its certificate.
    pub fn new(own: ServerUrl, tls: Option<Arc<ClientTls>>) -> Delegate {
        let mut client = Client::new(Settings { tls, ..Settings::new(vec![own]) });
        let inner = Arc::get_mut(&mut client.inner).expect("a new client has no clone");
        inner.pool.keep_idle(IDLE_CONNECTIONS_MAX);
        Delegate(client)
    }

    /// Returns false if the map contradicts the one that this client has. Only a new client can use it.
    pub fn take_map(&self, map: &ShardMap, store_id: Option<&HeaderValue>) -> bool {
        let routes = &self.0.inner.routes;
        routes.note_store_id(store_id);
        matches!(routes.update_map(map.clone()), Ok(()) | Err(ShardMapError::OlderEpoch { .. }))
    }

    /// Like [`watch_with_ttls`](super::watch_with_ttls). Call [`until_answered`] next.
    pub async fn watch(
        &self,
        behalf: Arc<Behalf>,
        options: WatchOptions,
        after: Option<&WatchPosition>,
        ttls: bool,
    ) -> Watcher {
        let wants = Wants { ttls, whole_revisions: true, behalf: Some(behalf) };
        self.0.clone().open_watch(options, after, wants).await
    }
}

/// Waits until a node with a leader serves the watch in each cluster.
///
/// # Errors
/// A cluster has refused the watch, or has not answered within the timeout.
pub async fn until_answered(watcher: &mut Watcher) -> Result<(), Error> {
    let start_error = watcher.start_error.take();
    let (None, Some(connections)) = (&start_error, &watcher.connections) else {
        return Err(start_error.unwrap_or(Error::Compacted));
    };
    let result = |it: &mut State| match it.refusal.take().or_else(|| it.outage.take()) {
        Some(error) => Some(Err(error)),
        None => it.unanswered.is_empty().then_some(Ok(())),
    };
    connections.shared.take(result).await
}

/// A cluster for which [`until_answered`] has waited in vain. `None` for the watch of a slot.
pub fn silent_cluster(watcher: &Watcher) -> Option<ClusterName> {
    let name = |it: &mut State| it.unanswered.iter().find_map(|id| it.merger.name_of(*id)).cloned();
    watcher.connections.as_ref()?.shared.update(name)
}

/// After [`Error::Compacted`]: where the history of that cluster begins, if it has said so.
pub fn start_of_history(watcher: &Watcher) -> Option<u64> {
    watcher.connections.as_ref()?.shared.update(|it| it.oldest_revision)
}

impl EventMemory {
    pub fn new(behalf: Option<Arc<Behalf>>) -> EventMemory {
        EventMemory { behalf, reserved: None }
    }

    /// Returns false if there is no room for so many bytes.
    pub async fn cover(&mut self, bytes: usize) -> bool {
        let covered = self.reserved.as_ref().map_or(UNCOUNTED_BYTES_MAX, |it| it.0);
        let Some(behalf) = self.behalf.as_ref().filter(|_| covered < bytes) else { return true };
        // A buffer grows by doubling.
        let bytes = bytes.next_power_of_two();
        self.reserved = None;
        for _ in 0..MEMORY_ATTEMPTS.0 {
            if let Some(reservation) = (behalf.reserve)(bytes as u64) {
                self.reserved = Some((bytes, reservation));
                return true;
            }
            tokio::time::sleep(MEMORY_ATTEMPTS.1).await;
        }
        false
    }

    /// The key of the event that was read. The memory stays reserved as long as that key lives.
    pub fn tie_to(&mut self, key: Bytes) -> Bytes {
        struct Tied {
            key: Bytes,
            _memory: Reservation,
        }
        impl AsRef<[u8]> for Tied {
            fn as_ref(&self) -> &[u8] {
                &self.key
            }
        }
        match self.reserved.take() {
            Some((_, _memory)) => Bytes::from_owner(Tied { key, _memory }),
            None => key,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_large_event_counts_until_its_key_is_dropped() {
        let holders = Arc::new(());
        let weak = Arc::downgrade(&holders);
        let reserve = Box::new(move |_| Some(Box::new(weak.upgrade()) as Reservation));
        let behalf = Behalf { headers: HeaderMap::new(), reserve };
        let mut memory = EventMemory::new(Some(Arc::new(behalf)));
        assert!(memory.cover(UNCOUNTED_BYTES_MAX).await);
        assert_eq!(Arc::strong_count(&holders), 1);
        assert!(memory.cover(1 << 20).await && memory.cover(1 << 22).await);
        let key = memory.tie_to("key".into());
        assert_eq!((&key[..], Arc::strong_count(&holders)), (&b"key"[..], 2));
        drop(key);
        assert_eq!(Arc::strong_count(&holders), 1);
    }
}
