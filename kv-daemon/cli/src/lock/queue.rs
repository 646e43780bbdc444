//! The queue for a lock: the keys that consist of its prefix and the id of their own lease, in the
//! order of their creation. Other keys below the prefix do not count. [`Place`] has the rules.

use bytes::Bytes;
use kv_client::transaction::{Command, Operation, OperationResult};
use kv_client::{
    Client, Error, EventId, Expiry, KeyRange, ListOptions, Precondition, PutOptions, Record,
    WatchOptions,
};
use kv_service::internal::lock::{Place, Turn};

use crate::exit::{CliError, OUTCOME_UNKNOWN};
use crate::lock_key::is_lock;

/// This process's entry in the queue.
pub struct QueueEntry<'a> {
    client: &'a Client,
    /// The common prefix of all keys in the queue.
    prefix: &'a str,
    pub key: String,
    /// The revision at which `key` was created.
    pub create_revision: u64,
}

pub fn lock_key(prefix: &str, lease: u64) -> String {
    format!("{prefix}{lease:016x}")
}

impl<'a> QueueEntry<'a> {
    pub async fn create(client: &'a Client, prefix: &'a str, lease: u64) -> Result<Self, Error> {
        let (key, value) = (lock_key(prefix, lease), format!("process {}", std::process::id()));
        let (precondition, expiry) = (Precondition::Absent, Expiry::WithLease { id: lease });
        let put = client.put(key.as_bytes(), value, PutOptions { precondition, expiry }).await?;
        Ok(QueueEntry { client, prefix, key, create_revision: put.revision })
    }

    pub fn place(&self) -> Place {
        Place { key: self.key.clone().into(), create_revision: self.create_revision }
    }

    /// The place just ahead of ours in the queue; `None` if ours is first.
    pub async fn place_ahead(&self) -> Result<Option<Place>, CliError> {
        let prefix = Bytes::from(self.prefix.to_owned());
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
            Turn::Lost => {
                Err(CliError::new(OUTCOME_UNKNOWN, "the lease ended while waiting for the lock"))
            }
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
                    Some(Err(Error::Unavailable(_)))
                        if self.client.transaction(&get).await.is_ok() =>
                    {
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

    fn is_in_queue(&self, key: &[u8], record: &Record) -> bool {
        is_lock(key, record) && key == lock_key(self.prefix, record.lease).as_bytes()
    }
}
