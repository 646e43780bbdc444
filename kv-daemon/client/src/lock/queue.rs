//! The queue for a lock: the keys that consist of its prefix and the id of their own lease, in the
//! order of their creation. Other keys below the prefix do not count. [`Place`] has the rules.

use bytes::Bytes;
use kv_api::lock::{Place, Turn};

use crate::held_lease::{KEY_DELETED, lost, revoke};
use crate::transaction::{Command, Operation, OperationResult};
use crate::{
    Client, Error, EventId, Expiry, KeyRange, ListOptions, Precondition, PutOptions, Record,
    WatchOptions,
};

/// One contender's entry in the queue.
#[derive(Clone, Debug)]
pub struct QueueEntry {
    client: Client,
    /// The common prefix of all keys in the queue.
    prefix: String,
    lease: u64,
    pub key: String,
    /// The revision at which `key` was created; 0 until then.
    pub create_revision: u64,
}

fn lock_key(prefix: &str, lease: u64) -> String {
    format!("{prefix}{lease:016x}")
}

impl QueueEntry {
    pub fn new(client: Client, prefix: String, lease: u64) -> QueueEntry {
        QueueEntry { key: lock_key(&prefix, lease), client, prefix, lease, create_revision: 0 }
    }

    pub async fn create(&mut self) -> Result<(), Error> {
        let options = PutOptions {
            precondition: Precondition::Absent,
            expiry: Expiry::WithLease { id: self.lease },
        };
        let value = format!("process {}", std::process::id());
        self.create_revision = self.client.put(self.key.as_bytes(), value, options).await?.revision;
        Ok(())
    }

    pub async fn leave(self) -> Result<(), Error> {
        match revoke(&self.client, self.prefix.as_bytes(), self.lease).await {
            // A server refuses if somebody has attached a key that we may not write.
            Err(Error::Denied(_)) if self.create_revision != 0 => {
                self.client.delete(self.key.as_bytes(), Precondition::Always).await.map(drop)
            }
            result => result,
        }
    }

    /// Notices the loss of the lock sooner than the next renewal would.
    pub async fn watch_until_lost(&self) -> Error {
        while self.wait_until_gone(&self.place()).await.is_err() {
            // The error may concern another cluster of the shard map, so ask for the lease itself.
            if let Err(Error::InvalidRequest(why)) =
                self.client.lease(self.prefix.as_bytes(), self.lease).await
            {
                return lost(why);
            }
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
        lost(KEY_DELETED)
    }

    fn place(&self) -> Place {
        Place { key: self.key.clone().into(), create_revision: self.create_revision }
    }

    /// The place just ahead of ours in the queue; `None` if ours is first.
    pub async fn place_ahead(&self) -> Result<Option<Place>, Error> {
        let prefix = Bytes::from(self.prefix.clone());
        let mut listing =
            self.client.list(ListOptions { prefix, keys_only: true, ..Default::default() });
        let (mut queue, mut has_more) = (Vec::new(), true);
        while has_more {
            let page = listing.next_page(1000).await?;
            has_more = page.has_more;
            let items = page.items.into_iter().filter(|it| self.is_in_queue(&it.key, &it.record));
            queue.extend(items.map(|it| Place::of(it.key, &it.record)));
        }
        match self.place().turn(&queue) {
            Turn::First => Ok(None),
            Turn::Behind(ahead) => Ok(Some(ahead)),
            Turn::Lost => Err(lost(KEY_DELETED)),
        }
    }

    /// Waits until `place`, which is ours or ahead of ours, has left the queue.
    pub async fn wait_until_gone(&self, place: &Place) -> Result<(), Error> {
        let key = &place.key;
        loop {
            // The watch needs a start revision, so first read the key to learn the current revision
            // of its cluster. An older revision might not work: if the key has moved here from
            // another cluster, its history has stayed behind.
            let get = Command { then: vec![Operation::Get(key.clone())], ..Default::default() };
            let read = self.client.transaction(&get).await?;
            let [OperationResult::Got(Some(record))] = &read.operations[..] else { return Ok(()) };
            if !self.is_in_queue(key, record) || !place.is_kept_by(record) {
                return Ok(());
            }
            let from = Some(EventId { revision: read.revision + 1, number: 0 });
            let options = WatchOptions { range: KeyRange::of_key(key), from, with_previous: false };
            let mut watcher = self.client.watch(options).await;
            loop {
                match watcher.next().await {
                    Some(Ok(event)) if event.record.is_none() => return Ok(()),
                    // Unlike a read, a watch is not forwarded to a cluster that is out of reach.
                    Some(Err(Error::Unavailable(_))) if self.can_read_cluster().await => {
                        break;
                    }
                    Some(Err(Error::Unavailable(_))) => {}
                    // The key may have lost its lease, or the watch may have missed its deletion.
                    Some(Ok(_) | Err(Error::Compacted)) | None => break,
                    Some(Err(error)) => return Err(error),
                }
            }
        }
    }

    /// In an outage all locks ask this at once, so it reads the lease, which keeps to the budget of connections.
    async fn can_read_cluster(&self) -> bool {
        let lease = self.client.lease(self.prefix.as_bytes(), self.lease).await;
        matches!(lease, Ok(_) | Err(Error::InvalidRequest(_)))
    }

    fn is_in_queue(&self, key: &[u8], record: &Record) -> bool {
        record.lease != 0 && key == lock_key(&self.prefix, record.lease).as_bytes()
    }
}
