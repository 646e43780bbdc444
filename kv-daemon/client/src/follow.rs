//! Follows a prefix: a list at one position, then a watch from there, and both again when that watch cannot go on.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_api::headers::{ANOTHER_CLUSTER, SEVERAL_CLUSTERS};

use crate::history::current_position;
use crate::resumable::ResumableTask;
use crate::retry::{backoff, random_u64};
use crate::revision::{format_position, invalid};
use crate::watch::{Wants, more_follows};
use crate::{
    Client, Error, Event, EventId, Item, KeyRange, LIST_ITEMS_MAX, ListOptions, Record,
    WatchOptions, Watcher,
};

/// To hand out all keys takes time. So for this many of them, a follower first collects revisions for a millisecond.
const KEYS_PER_MILLISECOND: usize = 1000;

/// The keys of a prefix, and then their changes; see [`Client::follow`].
#[derive(Debug)]
pub struct Follower {
    client: Client,
    prefix: Bytes,
    /// Runs while there is no watcher.
    start: ResumableTask<(Vec<Item>, Watcher)>,
    watcher: Option<Watcher>,
    /// Set when the watcher reports an outage, and waits for its end. Until then the watcher is kept, because
    /// other clusters may still send changes.
    outage: Option<ResumableTask<()>>,
    /// The keys after the last event.
    keys: BTreeMap<Bytes, Record>,
    /// Set from the first event of a revision with several, until all keys have been handed out: when to do that.
    reset_at: Option<Instant>,
}

/// What to do with a copy of the keys, so that it stays equal to the store. After each update, the copy has whole
/// revisions only.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update {
    /// Replace all keys by these, which are in order. This comes first, after a revision that changes several keys,
    /// and after a fresh start, such as when the history is gone or the store was restored. Changes may have been
    /// skipped then. After an error, this says that the copy is current again.
    Reset(Vec<Item>),
    /// A key was written.
    Put(Item),
    /// A key was deleted.
    Delete(Bytes),
}

impl Client {
    /// Follows the keys that begin with `prefix`, in all clusters. Nothing is sent before [`Follower::next`].
    pub fn follow(&self, prefix: &[u8]) -> Follower {
        Follower {
            client: self.clone(),
            prefix: Bytes::copy_from_slice(prefix),
            start: ResumableTask::default(),
            watcher: None,
            outage: None,
            keys: BTreeMap::new(),
            reset_at: None,
        }
    }
}

impl Follower {
    /// Waits for the next update. Those of one key never go back in time. This method is cancel safe.
    ///
    /// # Errors
    /// After any error the copy may be outdated until the next [`Update::Reset`], which further calls return once
    /// the store answers, even if no key has changed. [`Error::Unavailable`] and [`Error::Timeout`] come only
    /// after the client's timeout, and usually pass. Others may come at once.
    pub async fn next(&mut self) -> Result<Update, Error> {
        let mut delay = Duration::ZERO;
        while let Some(watcher) = &mut self.watcher {
            let reset_at = self.reset_at.filter(|_| !more_follows(watcher));
            let delivery = match (&mut self.outage, reset_at) {
                (None, None) => watcher.next().await,
                (None, Some(at)) if at <= Instant::now() => return Ok(self.reset()),
                (None, Some(at)) => {
                    match tokio::time::timeout_at(at.into(), watcher.next()).await {
                        Ok(delivery) => delivery,
                        Err(_) => continue,
                    }
                }
                // A reset would say that the outage is over, so it has to wait for that.
                (Some(outage), _) => {
                    let end =
                        outage.run(|| until_readable(self.client.clone(), self.prefix.clone()));
                    tokio::select! {
                        biased;
                        _ = end => break,
                        delivery = watcher.next() => delivery,
                    }
                }
            };
            let event = match delivery {
                Some(Ok(event)) => event,
                Some(Err(error @ Error::Unavailable(_))) => {
                    self.outage.get_or_insert_default();
                    return Err(error);
                }
                Some(Err(error @ (Error::Denied(_) | Error::InvalidAnswer(_)))) => {
                    (self.watcher, self.outage) = (None, None);
                    return Err(error);
                }
                Some(Err(Error::InvalidRequest(it)))
                    if !["invalid", ANOTHER_CLUSTER].contains(&&*it.kind) =>
                {
                    (self.watcher, self.outage) = (None, None);
                    return Err(Error::InvalidRequest(it));
                }
                _ => {
                    delay = backoff(3, random_u64());
                    break;
                }
            };
            let is_last = !more_follows(watcher);
            if let Some(update) = self.apply(event, is_last) {
                return Ok(update);
            }
        }
        (self.watcher, self.outage, self.keys) = Default::default();
        let start = || start_after(delay, self.client.clone(), self.prefix.clone());
        let (items, watcher) = self.start.run(start).await?;
        self.watcher = Some(watcher);
        self.keys = items.into_iter().map(|it| (it.key, it.record)).collect();
        Ok(self.reset())
    }

    /// Returns the update if the event is a whole revision, and none is held back.
    fn apply(&mut self, Event { key, record, .. }: Event, is_last: bool) -> Option<Update> {
        match &record {
            Some(record) => self.keys.insert(key.clone(), record.clone()),
            None => self.keys.remove(&key),
        };
        if !is_last {
            let delay = Duration::from_millis((self.keys.len() / KEYS_PER_MILLISECOND) as u64);
            self.reset_at.get_or_insert_with(|| Instant::now() + delay);
        }
        self.reset_at.is_none().then(|| match record {
            Some(record) => Update::Put(Item { key, record }),
            None => Update::Delete(key),
        })
    }

    fn reset(&mut self) -> Update {
        self.reset_at = None;
        let item =
            |(key, record): (&Bytes, &Record)| Item { key: key.clone(), record: record.clone() };
        Update::Reset(self.keys.iter().map(item).collect())
    }
}

/// Waits until every cluster of the prefix answers a read.
async fn until_readable(client: Client, prefix: Bytes) -> Result<(), Error> {
    while current_position(&client, &KeyRange::with_prefix(&prefix)).await.is_err() {
        tokio::time::sleep(backoff(5, random_u64())).await;
    }
    Ok(())
}

async fn start_after(
    delay: Duration,
    client: Client,
    prefix: Bytes,
) -> Result<(Vec<Item>, Watcher), Error> {
    tokio::time::sleep(delay).await;
    let started_at = Instant::now();
    loop {
        match list_and_watch(&client, &prefix).await {
            // A new cluster, a move or a restore has overtaken the list.
            Err(Error::InvalidRequest(it))
                if ["compacted", "future-revision", ANOTHER_CLUSTER, SEVERAL_CLUSTERS]
                    .contains(&&*it.kind) =>
            {
                if client.settings().timeout < started_at.elapsed() {
                    return Err(Error::Timeout(format!(
                        "the keys move faster than they are listed: {it}"
                    )));
                }
                tokio::time::sleep(backoff(1, random_u64())).await;
            }
            result => return result,
        }
    }
}

async fn list_and_watch(client: &Client, prefix: &Bytes) -> Result<(Vec<Item>, Watcher), Error> {
    let range = KeyRange::with_prefix(prefix);
    let position = current_position(client, &range).await;
    if !client.settings().use_shard_map && client.inner.routes.knows_map_exists() {
        return Err(invalid(
            "to follow the keys of several clusters, set use_shard_map".to_owned(),
        ));
    }
    let position = position?;
    let options = ListOptions { prefix: prefix.clone(), ..ListOptions::default() };
    let (mut listing, mut items, mut has_more) =
        (client.list(options).at(&position), Vec::new(), true);
    while has_more {
        let page = listing.next_page(LIST_ITEMS_MAX).await?;
        items.extend(page.items);
        has_more = page.has_more;
    }
    let from = position.first().map(|it| EventId { revision: it.number + 1, number: 0 });
    let options = WatchOptions { range, from, with_previous: false };
    let after = format_position(&position).parse().ok();
    let wants = Wants { whole_revisions: true, ..Wants::default() };
    let watcher = client.open_watch(options, after.as_ref(), wants).await;
    Ok((items, watcher))
}
