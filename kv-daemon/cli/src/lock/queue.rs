//! The queue for a lock: the keys that consist of its prefix and the id of their own lease, in the
//! order of their creation. Other keys below the prefix do not count.

use bytes::Bytes;
use kv_client::transaction::{Command, Operation, OperationResult};
use kv_client::{
    Client, Error, EventId, Expiry, KeyRange, ListOptions, Precondition, PutOptions, Record,
    WatchOptions,
};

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

    /// The key just ahead of ours in the queue; `None` if ours is first.
    pub async fn key_ahead(&self) -> Result<Option<Bytes>, CliError> {
        let prefix = Bytes::from(self.prefix.to_owned());
        let mut listing =
            self.client.list(ListOptions { prefix, keys_only: true, ..Default::default() });
        let (mut nearest_ahead, mut is_own_key_listed, mut has_more) = (None, false, true);
        while has_more {
            let page = listing.next_page(1000).await?;
            has_more = page.has_more;
            for item in page.items.into_iter().filter(|it| self.is_in_queue(&it.key, &it.record)) {
                is_own_key_listed |= item.key == self.key;
                if item.record.create_revision < self.create_revision {
                    nearest_ahead =
                        nearest_ahead.max(Some((item.record.create_revision, item.key)));
                }
            }
        }
        match is_own_key_listed {
            true => Ok(nearest_ahead.map(|(_, key)| key)),
            false => {
                Err(CliError::new(OUTCOME_UNKNOWN, "the lease ended while waiting for the lock"))
            }
        }
    }

    /// Waits until `key`, which is ours or ahead of ours, has left its place in the queue.
    pub async fn wait_until_gone(&self, key: Bytes) -> Result<(), Error> {
        loop {
            // The watch needs a start revision, so first read the key to learn the current revision
            // of its cluster. An older revision might not work: if the key has moved here from
            // another cluster, its history has stayed behind.
            let read = Command { then: vec![Operation::Get(key.clone())], ..Default::default() };
            let read = self.client.transaction(&read).await?;
            let [OperationResult::Got(Some(record))] = &read.operations[..] else { return Ok(()) };
            if !self.is_in_queue(&key, record) || self.create_revision < record.create_revision {
                return Ok(());
            }
            let from = Some(EventId { revision: read.revision + 1, number: 0 });
            let options =
                WatchOptions { range: KeyRange::of_key(&key), from, with_previous: false };
            let mut watcher = self.client.watch(options).await;
            loop {
                match watcher.next().await {
                    Some(Ok(event)) if event.record.is_none() => return Ok(()),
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
