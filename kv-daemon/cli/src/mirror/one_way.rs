//! A mirror without a partner: copies all keys, then every change. The source always wins, and the
//! target stores no position, so it can have a shard map.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::{Duration, Instant};

use bytes::Bytes;
use carp::ShardMap;
use kv_client::internal::{level_of, with_sizes};
use kv_client::transaction::{Operation, OperationResult, RecordField, Relation};
use kv_client::{Client, Error, Event, EventId, Item, ListOptions, Listing, Record};
use kv_service::call::room::{Effect, Size};
use kv_service::store::level::EXPIRY_EVENT_LEVEL;

use super::admission::{Admitted, raise_record, record_of_source};
use super::cluster::{Cluster, Listed, Remote, copy_if, read};
use super::former_values::has_had;
use super::mark::{after, has_mark_name};
use super::merge::Hints;
use super::pair::Pair;
use super::{BATCH_PAUSE, RETRY_PAUSE, Stop, missed_deletes};
use crate::batch::{self, Batch, compare};
use crate::output::count_with_noun;
use crate::session::Session;
use crate::user_keys::{KeyCounts, is_user_key, list_user_keys};

/// The pause between two pages of the sweep for changed expiries.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two updates of the source's record, while changes are copied.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// The new value of each key, or `None` to delete it.
type Values = BTreeMap<Bytes, Option<Bytes>>;

/// What the mirror remembers from one connection to the next.
#[derive(Default)]
pub struct OneWay {
    /// Whether all keys that the target has now are to count as copied (`--delete`).
    pub adopts_keys: bool,
    /// The keys of the target that are deleted when the source no longer has them.
    pub copied_keys: BTreeSet<Bytes>,
    /// Where an earlier mirror has stopped, until the deletes since then are copied.
    pub missed_since: Option<u64>,
    pub target_map: Option<ShardMap>,
    /// Whether the source has been at a level where an expiry changes without an event.
    pub sweeps: bool,
}

impl OneWay {
    /// Runs until the mark of a mirror in the other direction appears. The source had none at
    /// `revision`.
    pub async fn run(
        &mut self,
        session: &Session,
        ends: &Pair<'_, Remote>,
        hints: &mut Hints,
        revision: u64,
    ) -> Result<Infallible, Stop> {
        let Pair { source, prefix, .. } = *ends;
        hints.has_unmarked_copies = true;
        let level = source.retry(async || level_of(&source.client, None).await).await?;
        self.sweeps |= level < EXPIRY_EVENT_LEVEL && !source.includes_expiring;
        if hints.next.is_none() && self.missed_since.is_none() {
            self.missed_since = missed_deletes::recorded_revision(ends).await?;
        }
        raise_record(ends, prefix, revision).await?;
        if std::mem::take(&mut hints.has_gap) || hints.next.is_none() {
            hints.next = None;
            self.copy_all(session, ends).await?;
        }
        // The copy may contain some of the changes already, but applying them twice is harmless.
        let mut next = *hints.next.get_or_insert(after(revision));
        let mut watch = source.watch(prefix, next).await;
        let (mut batch, other_key, mut has_partner) = (Batch::default(), ends.other_key(), false);
        let options = ListOptions { prefix: prefix.clone(), keys_only: true, ..Default::default() };
        let (mut sweep, mut sweep_at) = (source.list(options), Instant::now() + SWEEP_INTERVAL);
        let (mut unrecorded, mut record_at) = (None::<u64>, Instant::now());
        while !has_partner {
            if let Some(copied) = unrecorded.take_if(|_| record_at <= Instant::now()) {
                raise_record(ends, prefix, copied).await?;
                record_at = Instant::now() + RECORD_INTERVAL;
            }
            if self.sweeps && sweep_at <= Instant::now() {
                self.sweep_page(ends, &mut sweep, next).await?;
                sweep_at = Instant::now() + SWEEP_INTERVAL;
            }
            let Ok(event) =
                tokio::time::timeout(SWEEP_INTERVAL, source.next_event(&mut watch)).await
            else {
                continue;
            };
            let mut event = event?;
            loop {
                let Event { id, key, record, .. } = event;
                next = EventId { number: id.number + 1, ..id };
                has_partner = key == other_key;
                match record {
                    Some(record) if !is_user_key(&key, &record) => {}
                    Some(record) => batch.add(key, record.value.len(), Some(record.value)),
                    // The key was a lock or had a time to live, so one of its name in the target is no copy.
                    None if !self.copied_keys.contains(&key)
                        && !batch.changes.contains_key(&key) => {}
                    None => batch.add(key, 0, None),
                }
                if has_partner || batch.is_full() {
                    break;
                }
                match tokio::time::timeout(BATCH_PAUSE, source.next_event(&mut watch)).await {
                    Ok(result) => event = result?,
                    Err(_) => break,
                }
            }
            // Changes from several clusters have no common order.
            if source.client.is_sharded().await {
                break;
            }
            if !batch.changes.is_empty() {
                unrecorded = Some(next.revision);
            }
            self.write(ends, &mut batch).await?;
            hints.next = Some(next);
        }
        Err(Stop::Restart)
    }

    /// Goes round all keys, to find those that have got or lost an expiry without an event. `next` is the
    /// first event that the mirror has not copied.
    async fn sweep_page(
        &mut self,
        ends: &Pair<'_, Remote>,
        sweep: &mut Listing,
        next: EventId,
    ) -> Result<(), Stop> {
        let (source, mut batch) = (ends.source, Batch::default());
        for Listed { item: Item { key, record }, is_left_out, .. } in
            source.next_page(sweep).await?.0
        {
            let is_due = record.mod_revision <= next.revision
                && is_user_key(&key, &record)
                && !has_mark_name(&key);
            match (is_due, is_left_out, self.copied_keys.contains(&key)) {
                (true, true, true) => batch.add(key, 0, None),
                (true, false, false) => {
                    let now = read(source, key.clone()).await?.0;
                    if let Some(now) = now.filter(|it| it.mod_revision == record.mod_revision) {
                        batch.add(key, now.value.len(), Some(now.value));
                    }
                }
                _ => {}
            }
            if batch.is_full() {
                self.write(ends, &mut batch).await?;
            }
        }
        self.write(ends, &mut batch).await
    }

    /// Comes before all copies, so that the next start knows whose they are. A full target gets the
    /// record with the first batch for which room is made, or nothing at all.
    pub async fn record_source(
        &mut self,
        ends: &Pair<'_, Remote>,
        admitted: Admitted,
    ) -> Result<(), Stop> {
        let result = admitted.record(ends).await;
        let Err(Stop::Full) = result else { return result };
        self.adopt_keys(ends).await?;
        let (key, value) = record_of_source(ends);
        let result = self.copy_in_order(ends, Some((key.clone(), value))).await;
        self.copied_keys.remove(&key);
        result?;
        admitted.record(ends).await
    }

    async fn adopt_keys(&mut self, ends: &Pair<'_, Remote>) -> Result<(), Stop> {
        let Pair { target, prefix, .. } = *ends;
        if self.adopts_keys {
            let keys = target.retry(async || list_user_keys(&target.client, prefix).await).await?;
            self.copied_keys =
                keys.into_iter().filter(|(_, has_lease)| !has_lease).map(|it| it.0).collect();
            self.adopts_keys = false;
        }
        Ok(())
    }

    async fn copy_all(&mut self, session: &Session, ends: &Pair<'_, Remote>) -> Result<(), Stop> {
        let Pair { source, prefix, .. } = *ends;
        self.adopt_keys(ends).await?;
        let mut to_delete = self.copied_keys.clone();
        let options = ListOptions { prefix: prefix.clone(), ..Default::default() };
        let mut listing = source.list(options);
        let (mut batch, mut counts, mut has_more) = (Batch::default(), KeyCounts::default(), true);
        let mut doubtful_count = 0;
        while has_more {
            let (items, mut expiring);
            ((items, has_more), expiring) =
                (source.next_page(&mut listing).await?, BTreeMap::new());
            for Listed { item: Item { key, record }, is_left_out, .. } in items {
                let was_copied = is_user_key(&key, &record) && to_delete.remove(&key);
                if counts.admit(&key, &record, is_left_out) {
                    batch.add(key, record.value.len(), Some(record.value));
                } else if was_copied {
                    batch.add(key, 0, None);
                } else if is_user_key(&key, &record) {
                    expiring.insert(key, record.value);
                }
                if batch.is_full() {
                    self.write(ends, &mut batch).await?;
                }
            }
            // An earlier mirror may have copied a key that expires now. Only its value can show that.
            for (key, value) in self.read_target(ends.target, &expiring).await? {
                let is_copy = value == expiring[&key]
                    || source
                        .retry(async || has_had(&source.client, &key, &value, 0).await)
                        .await?;
                match is_copy {
                    true => batch.add(key, 0, None),
                    false => doubtful_count += 1,
                }
            }
            session.show_progress(&format!("{} keys", counts.user_keys));
        }
        if let Some(since) = self.missed_since {
            self.write(ends, &mut batch).await?;
            to_delete.extend(missed_deletes::find(ends, &self.copied_keys, since).await?);
        }
        source.check_id().await?;
        let deleted_count = to_delete.len() as u64;
        for key in to_delete {
            batch.add(key, 0, None);
            if batch.is_full() {
                self.write(ends, &mut batch).await?;
            }
        }
        self.write(ends, &mut batch).await?;
        self.missed_since = None;
        session.show_progress("");
        if deleted_count != 0 {
            let keys = count_with_noun(deleted_count, "key");
            session.print_note(format!("deleted {keys} that the source lacks"));
        }
        if doubtful_count != 0 {
            session.print_note(format!(
                "kept {} in the destination whose name expires in the source, with another value; \
                 --delete deletes such a key, unless it expires too",
                count_with_noun(doubtful_count, "key")
            ));
        }
        let (keys, remarks) = (count_with_noun(counts.user_keys, "key"), counts.remarks());
        session.print_note(format!("copied {keys}{remarks}; following the changes"));
        Ok(())
    }

    /// The values of those of these keys that the target has without a lease.
    async fn read_target(
        &mut self,
        target: &Remote,
        values: &BTreeMap<Bytes, Bytes>,
    ) -> Result<BTreeMap<Bytes, Bytes>, Stop> {
        let (map, mut found) = (&mut self.target_map, BTreeMap::new());
        let mut read = async || {
            let reads = values.keys().map(|key| (key.clone(), Operation::Get(key.clone())));
            let on_read = |key: Bytes, result| {
                if let OperationResult::Got(Some(record @ Record { lease: 0, .. })) = result {
                    found.insert(key, record.value);
                }
            };
            batch::execute(&target.client, map, reads.collect(), on_read).await
        };
        target.retry(&mut read).await?;
        Ok(found)
    }

    /// Waits for as long as neither the batch nor the source as a whole fits.
    async fn write(
        &mut self,
        ends: &Pair<'_, Remote>,
        batch: &mut Batch<Option<Bytes>>,
    ) -> Result<(), Stop> {
        let mut values = batch.take();
        loop {
            let began_at = Instant::now();
            let mut result = self.write_values(ends.target, &mut values).await;
            if let Err(Stop::Full) = result {
                result = self.write_in_order(ends.target, &values).await;
            }
            if let Err(Stop::Full) = result {
                result = self.copy_in_order(ends, None).await.and(Err(Stop::Gap));
            }
            let Err(Stop::Full) = result else { return result };
            // Many keys take long to compare.
            tokio::time::sleep(RETRY_PAUSE.max(began_at.elapsed().min(10 * RETRY_PAUSE))).await;
        }
    }

    async fn write_in_order(&mut self, target: &Remote, values: &Values) -> Result<(), Stop> {
        let changes = values.iter().map(|(key, it)| (key.clone(), it.as_ref().map(Bytes::len)));
        let effects = target.effects_of(&Vec::from_iter(changes)).await.ok_or(Stop::Full)?;
        for batch in target.order(&effects).await? {
            let keys = batch.into_iter().map(|it| &effects[it].key);
            let mut batch = keys.map(|key| (key.clone(), values[key].clone())).collect();
            self.write_values(target, &mut batch).await?;
        }
        Ok(())
    }

    /// Copies what the source has now, which includes the deletes that the mirror has not come to yet.
    /// `first` is a new key that is written with it, and gets room before the others.
    async fn copy_in_order(
        &mut self,
        ends: &Pair<'_, Remote>,
        first: Option<(Bytes, Bytes)>,
    ) -> Result<(), Stop> {
        let Pair { source, target, prefix, .. } = *ends;
        let (new, old) = (list_sizes(source, prefix).await?, list_sizes(target, prefix).await?);
        source.check_id().await?;
        let gone =
            self.copied_keys.iter().filter(|it| !new.contains_key(*it) && !has_mark_name(it));
        let mut effects = Vec::from_iter(first.iter().map(|(key, value)| Effect {
            key: key.clone(),
            old: None,
            new: Some(Size { value_bytes: value.len(), has_ttl: false }),
        }));
        effects.extend(new.keys().chain(gone).map(|key| Effect {
            key: key.clone(),
            old: old.get(key).copied(),
            new: new.get(key).copied(),
        }));
        for batch in target.order(&effects).await? {
            let keys = batch.into_iter().map(|it| &effects[it].key);
            let (puts, others): (Vec<_>, Vec<_>) = keys.partition(|it| new.contains_key(*it));
            let value_of = |key| first.as_ref().filter(|it| it.0 == key).map(|it| it.1.clone());
            let mut values =
                Values::from_iter(others.into_iter().map(|it| (it.clone(), value_of(it))));
            let mut read = async || {
                let reads = puts.iter().map(|&key| (key.clone(), Operation::Get(key.clone())));
                let on_read = |key: Bytes, result| match result {
                    OperationResult::Got(Some(record)) if is_user_key(&key, &record) => {
                        values.insert(key, Some(record.value));
                    }
                    _ => {}
                };
                batch::execute(&source.client, &mut None, reads.collect(), on_read).await
            };
            source.retry(&mut read).await?;
            self.write_values(target, &mut values).await?;
        }
        Ok(())
    }

    /// Removes the values that are done.
    async fn write_values(&mut self, target: &Remote, values: &mut Values) -> Result<(), Stop> {
        let deletes = values.iter().filter(|(_, value)| value.is_none());
        let deleted_keys: Vec<Bytes> = deletes.map(|(key, _)| key.clone()).collect();
        self.copied_keys.extend(values.keys().cloned());
        let (map, mut result) = (&mut self.target_map, Ok(()));
        while !values.is_empty() && result.is_ok() {
            result =
                target.retry(async || write_differences(&target.client, map, values).await).await;
        }
        for key in deleted_keys.iter().filter(|it| !values.contains_key(*it)) {
            self.copied_keys.remove(key);
        }
        result
    }
}

/// Leaves out what is not copied, and whatever has the name of a mark.
async fn list_sizes(cluster: &Remote, prefix: &Bytes) -> Result<BTreeMap<Bytes, Size>, Stop> {
    let options = ListOptions { prefix: prefix.clone(), keys_only: true, ..Default::default() };
    let (mut listing, mut sizes, mut has_more) =
        (with_sizes(cluster.list(options)), BTreeMap::new(), true);
    while has_more {
        let items;
        (items, has_more) = cluster.next_page(&mut listing).await?;
        for Listed { item: Item { key, record }, value_bytes, is_left_out } in items {
            if !is_left_out && is_user_key(&key, &record) && !has_mark_name(&key) {
                sizes.insert(key, Size { value_bytes: value_bytes as usize, has_ttl: false });
            }
        }
    }
    Ok(sizes)
}

/// Writes the values that differ, and removes those that are done. Each write names the revision
/// that it replaces, so that an attempt that arrives late cannot overwrite a newer value.
async fn write_differences(
    client: &Client,
    map: &mut Option<ShardMap>,
    values: &mut Values,
) -> Result<(), Error> {
    let reads = values.keys().map(|key| (key.clone(), Operation::Get(key.clone()))).collect();
    let mut writes = Vec::new();
    let on_read = |key: Bytes, result| {
        let record = if let OperationResult::Got(record) = result { record } else { None };
        let (record, value) = (record.as_ref(), values[&key].clone());
        if record.map(|it| &it.value) == value.as_ref()
            || record.is_some_and(|it| !is_user_key(&key, it))
        {
            values.remove(&key);
            return;
        }
        let revision = record.map_or(0, |it| it.mod_revision);
        let is_unchanged = compare(&key, RecordField::ModRevision, Relation::Equal, revision);
        writes.push((key.clone(), copy_if(vec![is_unchanged], key, value)));
    };
    batch::execute(client, map, reads, on_read).await?;
    let on_written = |key: Bytes, result| {
        if matches!(result, OperationResult::Transaction { succeeded: true, .. }) {
            values.remove(&key);
        }
    };
    batch::execute(client, map, writes, on_written).await
}
