//! Tells which keys of a list or a watch expire, so that no copy makes them permanent.
//!
//! A time to live is in milliseconds: `None` for a permanent key, and [`ENDED`] if it is over. Servers show
//! it with each key. Those of 0.7.0 do not, and are asked about the keys afterwards.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, LocalBoxStream, StreamExt};
use kv_api::transaction::is_permanent;
use kv_client::internal::{ShownTtl, ttl_of_last_event, watch_with_ttls};
use kv_client::transaction::{Command, Operation, OperationResult, RecordField, Relation};
use kv_client::{Client, Error, Event, Item, Protocol, Revision, Settings, WatchOptions, Watcher};

use crate::batch::{self, Batch};
use crate::import::present::{self, Present};
use crate::upgrade::require_floor;

/// The time to live of a key that has expired since it was read, or has lost its expiry by a write.
pub const ENDED: Option<u64> = Some(0);

/// Events are asked about together, until none has come for this long.
const EVENT_PAUSE: Duration = Duration::from_millis(1);

/// When a page was read. It decides what to make of a key that has changed before a server is asked about it.
#[derive(Clone, Copy)]
pub enum ReadAt {
    /// Just now, so a key that is gone can be left out.
    Present,
    /// At the start of the command. A key that is gone belongs to that moment.
    Start,
    /// At a revision that the user has named. A later time to live says nothing about the key at that time.
    Past,
}

impl ReadAt {
    /// For a list of one moment, with the position of `--at`.
    pub fn of(position: &[Revision]) -> ReadAt {
        if position.is_empty() { ReadAt::Start } else { ReadAt::Past }
    }
}

/// The time to live of each item. `shown` is what came with the page.
pub async fn ttls_of(
    client: &Client,
    items: &[Item],
    shown: Option<Vec<Option<u64>>>,
    read_at: ReadAt,
) -> Result<Vec<Option<u64>>, Error> {
    if let Some(ttls) = shown {
        return Ok(ttls);
    }
    let keys = BTreeSet::from_iter(items.iter().map(|it| it.key.clone()));
    let found = ask(client, keys).await?;
    let ttl_of = |Item { key, record }: &Item| match (found.get(key), record.lease, read_at) {
        (Some(Some(now)), 0, ReadAt::Past) if now.revision != record.mod_revision => None,
        (Some(Some(now)), ..) => Some(now.ttl_ms),
        (_, 1.., _) | (None, _, ReadAt::Present) => ENDED,
        _ => None,
    };
    Ok(items.iter().map(ttl_of).collect())
}

/// The events of a watch, each with its time to live. It is cancel safe, and goes on after an error as the watch does.
pub type Events = LocalBoxStream<'static, Result<(Event, Option<u64>), Error>>;

pub async fn watch(client: &Client, options: WatchOptions) -> Events {
    let watcher = watch_with_ttls(client, options, None).await;
    let state = Watch { client: client.clone(), watcher, events: VecDeque::new(), end: None };
    stream::unfold(state, async |mut it| Some((it.next().await?, it))).fuse().boxed_local()
}

struct Watch {
    client: Client,
    watcher: Watcher,
    /// Received, and not passed on yet.
    events: VecDeque<(Event, ShownTtl)>,
    /// The error that came after them.
    end: Option<Error>,
}

impl Watch {
    async fn next(&mut self) -> Option<Result<(Event, Option<u64>), Error>> {
        loop {
            match self.events.front() {
                Some(&(_, ShownTtl::Known(ttl_ms))) => {
                    return self.events.pop_front().map(|(event, _)| Ok((event, ttl_ms)));
                }
                Some(_) => {
                    if let Err(error) = self.ask_about_events().await {
                        return Some(Err(error));
                    }
                }
                None if self.end.is_some() => return self.end.take().map(Err),
                None => self.receive().await?,
            }
        }
    }

    /// Receives one event, or a batch of those that have to be asked about. `None` at the end of the watch.
    async fn receive(&mut self) -> Option<()> {
        let (mut result, mut batch) = (self.watcher.next().await?, Batch::default());
        loop {
            let ttl = ttl_of_last_event(&self.watcher);
            let Ok(event) = result.map_err(|error| self.end = Some(error)) else { return Some(()) };
            batch.add(event.key.clone(), event.record.as_ref().map_or(0, |it| it.value.len()), ());
            self.events.push_back((event, ttl));
            if ttl != ShownTtl::Unknown || batch.is_full() {
                return Some(());
            }
            match tokio::time::timeout(EVENT_PAUSE, self.watcher.next()).await {
                Ok(Some(next)) => result = next,
                Ok(None) | Err(_) => return Some(()),
            }
        }
    }

    /// A key that is gone counts as expired, which does no harm, because the event of its delete follows.
    async fn ask_about_events(&mut self) -> Result<(), Error> {
        let puts = self.events.iter().filter(|(event, _)| event.record.is_some());
        let found = ask(&self.client, puts.map(|(event, _)| event.key.clone()).collect()).await?;
        for (event, ttl) in &mut self.events {
            *ttl = ShownTtl::Known(
                event
                    .record
                    .as_ref()
                    .and(found.get(&event.key).map_or(ENDED, |it| it.map(|it| it.ttl_ms))),
            );
        }
        Ok(())
    }
}

#[derive(Clone, Copy)]
struct Expiring {
    revision: u64,
    ttl_ms: u64,
}

/// Those of the keys that exist now, and whether they expire.
async fn ask(
    client: &Client,
    mut keys: BTreeSet<Bytes>,
) -> Result<BTreeMap<Bytes, Option<Expiring>>, Error> {
    let mut found = BTreeMap::new();
    if keys.is_empty() {
        return Ok(found);
    }
    let client = &match client.settings() {
        Settings { protocol: Protocol::Http, .. } => client.clone(),
        settings => Client::new(Settings { protocol: Protocol::Http, ..settings.clone() }),
    };
    let mut map = client.shard_map().await?;
    require_floor(client, map.as_ref()).await?;
    // One transaction finds many permanent keys, while only the read of a single key shows a time to live.
    let questions = keys.iter().map(|key| {
        let mut compares = Vec::from(is_permanent(key));
        compares.push(batch::compare(key, RecordField::Version, Relation::Greater, 0));
        (key.clone(), Operation::Transaction(Box::new(Command { compares, ..Command::default() })))
    });
    let questions = questions.collect();
    let on_result = |key, result| {
        if let OperationResult::Transaction { succeeded: true, .. } = result {
            keys.remove(&key);
            found.insert(key, None);
        }
    };
    batch::execute(client, &mut map, questions, on_result).await?;
    let read = present::read_keys(client, keys.iter()).await?;
    let expiring = |it: Present| Some(Expiring { revision: it.revision, ttl_ms: it.ttl_ms? });
    found.extend(keys.into_iter().zip(read).filter_map(|(key, it)| Some((key, expiring(it?)))));
    Ok(found)
}
