//! The source or the target of a mirror: who it is, and which of its errors pass.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use kv_api::json::status::ClusterStatus;
use kv_api::transaction::is_permanent;
use kv_client::internal::{
    PageDetails, next_page_with_details, oldest_revision, set_waiting_for_room, with_ttls,
};
use kv_client::transaction::{Command, Compare, Operation, OperationResult, TransactionResult};
use kv_client::{
    Client, Error, Event, EventId, Item, KeyRange, ListOptions, Listing, Protocol, Record,
    Settings, WatchOptions,
};
use kv_service::call::room::{Effect, Size};
use serde_json::Value;

use super::{RETRY_PAUSE, Stop};
use crate::batch::{BATCH_KEYS_MAX, write_if};
use crate::cluster::get_json;
use crate::exit::CliError;
use crate::expiring::{self, Events, ReadAt, ttls_of};
use crate::import::present;
use crate::room::{self, Room};
use crate::suggest;
use crate::user_keys::is_user_key;

/// A key, and the length of its new value unless it is deleted.
pub type NewSize = (Bytes, Option<usize>);

/// All that a pair of mirrors needs from outside.
pub(super) trait Cluster {
    type Watch;

    fn id(&self) -> &str;
    /// Fails if another cluster answers now.
    async fn check_id(&self) -> Result<(), Stop>;
    async fn execute(&self, command: Command) -> Result<TransactionResult, Stop>;
    /// Where the history begins. `key` is any key that the token may read.
    async fn oldest_revision(&self, key: &[u8]) -> Result<u64, Stop>;
    async fn watch(&self, prefix: &[u8], from: EventId) -> Self::Watch;
    /// Loses no event if it is cancelled. A put of a key that [is left out](Cluster::left_out) comes as a delete.
    async fn next_event(&self, watch: &mut Self::Watch) -> Result<Event, Stop>;
    /// Those keys of a page that the mirror takes for missing, because they expire.
    async fn left_out(&self, page: &[(Bytes, Record)]) -> Result<BTreeSet<Bytes>, Stop>;
    async fn sleep(&self, duration: Duration);
    /// For changes that are made in this order: the later ones that have to make room before each. All are named
    /// by their indexes. `None` if the result does not fit.
    async fn early_changes(&self, changes: &[NewSize]) -> Option<BTreeMap<usize, Vec<usize>>>;
}

/// The record of a key, and the revision of the store.
pub async fn read(cluster: &impl Cluster, key: Bytes) -> Result<(Option<Record>, u64), Stop> {
    let command = Command { then: vec![Operation::Get(key)], ..Command::default() };
    let mut result = cluster.execute(command).await?;
    match result.operations.pop() {
        Some(OperationResult::Got(record)) => Ok((record, result.revision)),
        _ => Err(CliError::from(Error::InvalidAnswer("a result is missing".to_owned())).into()),
    }
}

/// Puts a value, or deletes the key if there is none, provided that the conditions hold. No mirror writes a key
/// that expires, so such a key belongs to a client of the target, and is not deleted.
pub fn copy_if(compares: Vec<Compare>, key: Bytes, value: Option<Bytes>) -> Operation {
    if value.is_some() {
        return write_if(compares, key, value);
    }
    let then = vec![write_if(is_permanent(&key).into(), key, None)];
    Operation::Transaction(Box::new(Command { compares, then, otherwise: Vec::new() }))
}

pub struct Listed {
    pub item: Item,
    pub value_bytes: u64,
    /// Whether the mirror takes the key for missing, because it expires.
    pub is_left_out: bool,
}

/// A real cluster.
pub struct Remote {
    pub client: Client,
    pub is_sharded: bool,
    /// Whether keys that expire count like all others.
    pub includes_expiring: bool,
    id: String,
    is_target: bool,
}

impl Remote {
    pub async fn connect(settings: Settings, is_target: bool) -> Result<Remote, CliError> {
        // The writes have conditions, so they need none of the room for idempotency keys.
        let settings = Settings { idempotent_writes: false, protocol: Protocol::Http, ..settings };
        let client = client_for(settings);
        let map = client.shard_map().await;
        let map =
            map.map_err(|it| if is_target { with_target_hint(&client, it) } else { it.into() })?;
        let mut remote = Remote {
            client,
            is_sharded: map.is_some(),
            includes_expiring: false,
            id: String::new(),
            is_target,
        };
        remote.id = remote.fetch_id().await?;
        Ok(remote)
    }

    /// Fails if the servers that were named belong to different stores, as in `kv mirror FROM TO`.
    pub async fn require_one_store(&self) -> Result<(), CliError> {
        let client = self.new_client();
        let store_of = async |server| {
            let status =
                get_json::<ClusterStatus>(&client, server, "/cluster/status").await.ok()?;
            let has_map =
                self.is_sharded && get_json::<Value>(&client, server, "/carp").await.is_ok();
            // The clusters of a sharded store have different ids.
            (!status.cluster.is_empty()).then(|| (!has_map).then(|| status.cluster.clone()))
        };
        let stores = join_all(self.client.settings().servers.iter().map(store_of)).await;
        if BTreeSet::from_iter(stores.into_iter().flatten()).len() <= 1 {
            return Ok(());
        }
        Err(CliError::usage(
            "all addresses after `mirror` are those of the destination, but they belong to different \
             clusters. Name the source with -s: kv -s SOURCE mirror DESTINATION",
        ))
    }

    /// Asks again who answers at the addresses. Returns whether that is another cluster.
    pub async fn reconnect(&mut self) -> Result<bool, Stop> {
        let id = self.fetch_id().await.map_err(|error| self.stop(error))?;
        let is_replaced = id != self.id;
        let client = match is_replaced {
            true => self.new_client(),
            false => self.client.clone(),
        };
        self.is_sharded = client.shard_map().await.map_err(|error| self.stop(error))?.is_some();
        (self.client, self.id) = (client, id);
        Ok(is_replaced)
    }

    /// Whether the cluster is known to have been replaced, or to have got a shard map.
    pub async fn has_changed(&self) -> bool {
        self.fetch_id().await.is_ok_and(|id| id != self.id)
            || (!self.is_sharded && matches!(self.client.shard_map().await, Ok(Some(_))))
    }

    /// Repeats a request for as long as its errors can pass, unless a quota refuses it.
    pub async fn retry<T>(
        &self,
        mut request: impl AsyncFnMut() -> Result<T, Error>,
    ) -> Result<T, Stop> {
        loop {
            match request().await.map_err(|error| self.stop(error)) {
                Err(Stop::Restart) => tokio::time::sleep(RETRY_PAUSE).await,
                result => return result,
            }
        }
    }

    pub fn list(&self, options: ListOptions) -> Listing {
        with_ttls(self.client.list(options))
    }

    /// The next keys of such a list, and whether more follow.
    pub async fn next_page(&self, listing: &mut Listing) -> Result<(Vec<Listed>, bool), Stop> {
        let (page, PageDetails { sizes, ttls }) = self
            .retry(async || next_page_with_details(listing, BATCH_KEYS_MAX as u32).await)
            .await?;
        let ttls = self
            .retry(async || ttls_of(&self.client, &page.items, ttls.clone(), ReadAt::Present).await)
            .await?;
        let items =
            page.items.into_iter().zip(sizes).zip(ttls).map(|((item, value_bytes), ttl_ms)| {
                Listed { item, value_bytes, is_left_out: self.leaves_out(ttl_ms) }
            });
        Ok((items.collect(), page.has_more))
    }

    fn leaves_out(&self, ttl_ms: Option<u64>) -> bool {
        ttl_ms.is_some() && !self.includes_expiring
    }

    /// What an error means for the mirror. Prints it if it can pass.
    pub fn stop(&self, error: Error) -> Stop {
        let servers = &self.client.settings().servers;
        let with_side = |text: &str| match self.is_target {
            true => format!("the other cluster: {}", suggest::complete_for(servers, text)),
            false => format!("the source: {text}"),
        };
        let why = match &error {
            Error::Compacted => return Stop::Gap,
            Error::Unavailable(_) | Error::NotApplied(_) => error.to_string(),
            Error::OutcomeUnknown(why) | Error::Timeout(why) => {
                format!("no answer: {why} (large values may need a longer --timeout)")
            }
            _ => {
                let CliError { code, message, .. } = error.into();
                return CliError::new(code, with_side(&message)).into();
            }
        };
        CliError::other(with_side(&why) + "; trying again").print();
        if room::is_refusal(&error) { Stop::Full } else { Stop::Restart }
    }

    /// Reads the present size of each key.
    pub async fn effects_of(&self, changes: &[NewSize]) -> Option<Vec<Effect>> {
        let found = present::read_keys(&self.client, changes.iter().map(|it| &it.0)).await.ok()?;
        Some(Vec::from_iter(changes.iter().zip(found).map(|((key, length), present)| Effect {
            key: key.clone(),
            old: present.map(|it| it.size()),
            new: length.map(|value_bytes| Size { value_bytes, has_ttl: false }),
        })))
    }

    /// See [`Room::order`]. Also fails if a value is too large, so that nothing is deleted in vain.
    pub async fn order(&self, effects: &[Effect]) -> Result<Vec<Vec<usize>>, Stop> {
        let map = self.client.shard_map().await.map_err(|_| Stop::Full)?;
        let batches = Room::default().order(&self.client, map.as_ref(), effects).await;
        let Ok(Ok(batches)) = batches else { return Err(Stop::Full) };
        room::check_sizes(&self.client, map.as_ref(), effects).await.map_err(|it| self.stop(it))?;
        Ok(batches)
    }

    /// A client that has not met the servers, and so accepts any cluster.
    fn new_client(&self) -> Client {
        client_for(Settings {
            servers: self.client.known_servers(),
            ..self.client.settings().clone()
        })
    }

    /// The known id if any server still has it. All are asked at once, since one may hang.
    async fn fetch_id(&self) -> Result<String, Error> {
        let client = self.new_client();
        let servers = client.settings().servers.iter();
        let mut answers: FuturesUnordered<_> = servers
            .map(|server| get_json::<ClusterStatus>(&client, server, "/cluster/status"))
            .collect();
        let (mut other_id, mut last_error) = (None, "no server names its cluster".to_owned());
        while let Some(answer) = answers.next().await {
            match answer.map(|status| Some(status.cluster.clone()).filter(|id| !id.is_empty())) {
                Ok(Some(id)) if self.id.is_empty() || id == self.id => return Ok(id),
                Ok(id) => other_id = other_id.or(id),
                Err(why) => last_error = why,
            }
        }
        // Servers that are silent have not been replaced.
        let known_id = || Some(self.id.clone()).filter(|id| !id.is_empty());
        other_id.or_else(known_id).ok_or(Error::Unavailable(last_error))
    }
}

impl Cluster for Remote {
    type Watch = Events;

    fn id(&self) -> &str {
        &self.id
    }

    async fn check_id(&self) -> Result<(), Stop> {
        let id = self.fetch_id().await.map_err(|error| self.stop(error))?;
        if id == self.id { Ok(()) } else { Err(Stop::Restart) }
    }

    async fn execute(&self, command: Command) -> Result<TransactionResult, Stop> {
        self.client.transaction(&command).await.map_err(|error| self.stop(error))
    }

    async fn oldest_revision(&self, key: &[u8]) -> Result<u64, Stop> {
        oldest_revision(&self.client, key).await.map_err(|error| self.stop(error))
    }

    async fn watch(&self, prefix: &[u8], from: EventId) -> Events {
        let range = KeyRange::with_prefix(prefix);
        expiring::watch(
            &self.client,
            WatchOptions { range, from: Some(from), with_previous: false },
        )
        .await
    }

    async fn next_event(&self, watch: &mut Events) -> Result<Event, Stop> {
        loop {
            match watch.next().await.ok_or(Stop::Gap)? {
                // The watch keeps trying.
                Err(error @ Error::Unavailable(_)) => drop(self.stop(error)),
                Err(error) => return Err(self.stop(error)),
                Ok((mut event, ttl_ms)) => {
                    event
                        .record
                        .take_if(|it| self.leaves_out(ttl_ms) && is_user_key(&event.key, it));
                    return Ok(event);
                }
            }
        }
    }

    async fn left_out(&self, page: &[(Bytes, Record)]) -> Result<BTreeSet<Bytes>, Stop> {
        let (Some((first, _)), Some((last, _))) = (page.first(), page.last()) else {
            return Ok(BTreeSet::new());
        };
        let (start, end) = (first.clone(), KeyRange::of_key(last).end);
        let mut listing =
            self.list(ListOptions { start, end, keys_only: true, ..Default::default() });
        let (mut keys, mut has_more) = (BTreeSet::new(), true);
        while has_more {
            let items;
            (items, has_more) = self.next_page(&mut listing).await?;
            keys.extend(items.into_iter().filter(|it| it.is_left_out).map(|it| it.item.key));
        }
        Ok(keys)
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    async fn early_changes(&self, changes: &[NewSize]) -> Option<BTreeMap<usize, Vec<usize>>> {
        let effects = self.effects_of(changes).await?;
        let growth = |index: &usize| {
            let Effect { old, new, .. } = effects[*index];
            new.map(|it| it.value_bytes).cmp(&old.map(|it| it.value_bytes))
        };
        let (mut early, mut first_growing) = (BTreeMap::<_, Vec<_>>::new(), None);
        for batch in self.order(&effects).await.ok()?.iter().rev() {
            let growing = batch.iter().copied().filter(|it| growth(it).is_gt());
            first_growing = growing.chain(first_growing).min();
            if let Some(first) = first_growing {
                let freeing = batch.iter().filter(|it| growth(it).is_lt() && first < **it);
                early.entry(first).or_default().extend(freeing);
            }
        }
        Some(early)
    }
}

fn client_for(settings: Settings) -> Client {
    let client = Client::new(settings);
    set_waiting_for_room(&client, false);
    client
}

/// Adds a hint about the `--dest-*` options to the error of the first request to the target. The
/// usual hints of `CliError` would mislead, because they name the options for the source.
fn with_target_hint(client: &Client, error: Error) -> CliError {
    let message = match &error {
        Error::Denied(_) => {
            format!("the other cluster: {error} (set its token with KV_DEST_TOKEN or --dest-token)")
        }
        _ => format!("the other cluster: {error}")
            .replace("--ca", "--dest-ca")
            .replace("--cert", "--dest-cert"),
    };
    let message = suggest::complete_for(&client.settings().servers, &message);
    CliError::new(CliError::from(error).code, message)
}
