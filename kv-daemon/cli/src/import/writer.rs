//! Writes and deletes the keys of an import in batches, and counts them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use carp::ShardMap;
use kv_api::transaction::is_permanent;
use kv_client::internal::set_waiting_for_room;
use kv_client::transaction::{Command, Compare, Operation, OperationResult, RecordField, Relation};
use kv_client::{Client, Error, Expiry, KeyRange, Protocol, ReadLevel, Settings};
use kv_service::call::room::{Effect, Size};

use super::lookup::Lookup;
use super::present::{self, Changes, Present, Put, Spared};
use super::preview::{Change, Preview};
use crate::args::{ExpiryArgs, ImportArgs};
use crate::batch::{self, Batch, compare, put_operations, write_if};
use crate::delete::{WritableKeys, require_right_to_write};
use crate::exit::CliError;
use crate::output::{NAMED_KEYS_MAX, count_with_names, count_with_noun, escaped};
use crate::room::{self, Room};
use crate::session::Session;
use crate::upgrade::require_floor;

/// The maximum number of attempts for a write whose outcome is unknown.
const ATTEMPTS_MAX: u32 = 10;
/// A key that has changed between its read and its write in this many rounds stops the import.
const ROUNDS_MAX: u32 = 100;

/// What a write assumes about its key. It fails if that is wrong.
type Guess = (RecordField, Relation, u64);
const IS_MISSING: Guess = (RecordField::ModRevision, Relation::Equal, 0);
const EXISTS: Guess = (RecordField::ModRevision, Relation::Greater, 0);
const HAS_LEASE: Guess = (RecordField::Lease, Relation::NotEqual, 0);
const HAS_NO_LEASE: Guess = (RecordField::Lease, Relation::Equal, 0);

/// The changes of a batch that a quota has refused.
pub struct Refused {
    pub changes: Changes,
    pub error: CliError,
}

pub struct Writer<'a> {
    session: &'a Session,
    client: Client,
    map: Option<ShardMap>,
    /// In a dry run, this gets the batches.
    pub preview: Option<Preview>,
    room: Room,
    lookup: Lookup,
    /// Read by the first batch of a dry run.
    writable: Option<WritableKeys>,
    /// Whether the batches count on earlier deletes, which a dry run has not made.
    is_ordered: bool,
    /// Whether the levels of the clusters have been checked.
    has_guard: bool,
    expiry: &'a ExpiryArgs,
    spared: Spared,
    batch: Batch<Option<Put>>,
    pub written: u64,
    pub deleted: u64,
    spared_count: u64,
    first_spared: Vec<String>,
    unchanged_count: u64,
}

impl<'a> Writer<'a> {
    pub async fn new(
        session: &'a Session,
        args: &'a ImportArgs,
        spared: Spared,
    ) -> Result<Writer<'a>, Error> {
        // The saved answers of a large import would take all room for idempotency keys, and writing a
        // value twice is harmless.
        let settings = session.client.settings().clone();
        let client = Client::new(Settings {
            idempotent_writes: false,
            protocol: Protocol::Http,
            ..settings
        });
        let map = client.shard_map().await?;
        let (preview, expiry, batch) =
            (args.dry_run.then(Preview::default), &args.expiry, Batch::default());
        Ok(Writer {
            session,
            client,
            map,
            preview,
            expiry,
            spared,
            batch,
            room: Room::default(),
            lookup: Lookup::default(),
            writable: None,
            is_ordered: false,
            has_guard: false,
            written: 0,
            deleted: 0,
            spared_count: 0,
            first_spared: Vec::new(),
            unchanged_count: 0,
        })
    }

    pub async fn add(&mut self, key: Bytes, put: Put) -> Result<Option<Refused>, CliError> {
        self.batch.add(key, put.value.len(), Some(put));
        if self.batch.is_full() { self.flush().await } else { Ok(None) }
    }

    pub async fn flush(&mut self) -> Result<Option<Refused>, CliError> {
        let changes = self.batch.take();
        let result = if self.preview.is_some() {
            // The import itself may not need to read, so this error says nothing about it.
            let changes = self.without_spared(changes, self.session.read_level).await;
            let changes =
                changes.map_err(|it| append(it.into(), "a dry run has to read the keys"))?;
            self.rehearse(changes).await
        } else {
            self.write(changes).await
        };
        result.map_err(|error| self.with_count(error))
    }

    /// Writes one batch. A quota ends the import.
    pub async fn write_batch(&mut self, changes: Changes) -> Result<(), CliError> {
        self.batch.changes = changes;
        let refused = self.flush().await?;
        refused.map_or(Ok(()), |it| Err(self.with_count(it.error)))
    }

    /// Batches of indexes in which these changes fit. Each has a key, and the length of its value and its expiry unless it deletes.
    pub async fn order(
        &mut self,
        changes: &[(Bytes, Option<(usize, Expiry)>)],
    ) -> Result<Vec<Vec<usize>>, CliError> {
        let keys = || changes.iter().map(|it| &it.0);
        require_right_to_write(self.session, "write", keys().map(|it| KeyRange::of_key(it)))
            .await?;
        if let (Expiry::WithLease { id }, Some(key)) = (self.expiry.expiry(), keys().next()) {
            self.client.lease(key, id).await?;
        }
        let found = present::read_keys(&self.client, keys()).await?;
        let effects = changes.iter().zip(found).map(|((key, new), present)| match present {
            Some(it) if self.spared.includes(&it, new.is_none()) => {
                Effect { key: key.clone(), old: None, new: None }
            }
            _ => self.effect(key, *new, present.as_ref()),
        });
        let effects = Vec::from_iter(effects);
        let batches = self.room.order(&self.client, self.map.as_ref(), &effects).await?;
        let batches = batches.map_err(|quota| {
            CliError::other(format!(
                "the result would not fit into {quota}: import less, or have that raised"
            ))
        })?;
        // A dry run must not raise the alarm of a full cluster.
        if self.preview.is_none() {
            room::check_sizes(&self.client, self.map.as_ref(), &effects).await?;
        }
        self.is_ordered = true;
        self.set_waiting_for_room(true);
        Ok(batches)
    }

    pub fn set_waiting_for_room(&self, waits: bool) {
        set_waiting_for_room(&self.client, waits);
    }

    pub fn report_spared(&self) {
        if self.unchanged_count != 0 {
            self.session.print_note(format!(
                "left {} unchanged",
                count_with_noun(self.unchanged_count, "key")
            ));
        }
        let verb = if self.preview.is_some() { "would spare" } else { "spared" };
        match (self.spared, self.spared_count) {
            (_, 0) => {}
            (Spared::All, count) => {
                self.session
                    .print_note(format!("{verb} {}", count_with_noun(count, "existing key")));
            }
            (spared, count) => {
                let or = if spared == Spared::Expiring { " or a time to live" } else { "" };
                let keys = count_with_names(count, self.first_spared.iter().cloned());
                self.session.print_warning(format!("{verb} {keys} with a lease{or}"));
            }
        }
    }

    pub fn with_count(&self, error: CliError) -> CliError {
        let outcome = match self.preview {
            Some(_) => "the import would stop here".to_owned(),
            None if self.written == 1 => "1 key was written before the error".to_owned(),
            None => format!("{} keys were written before the error", self.written),
        };
        match self.deleted {
            0 => append(error, &outcome),
            count => append(error, &format!("{outcome}, and {count} deleted")),
        }
    }

    async fn write(&mut self, mut unwritten: Changes) -> Result<Option<Refused>, CliError> {
        let (mut guesses, mut attempt, mut round) = (BTreeMap::new(), 1, 0);
        if self.spared != Spared::None {
            let existing = self.take_matching(&mut unwritten, EXISTS).await?;
            unwritten.append(&mut self.guess_again(existing, &mut guesses).await?);
        }
        while let Some(key) = unwritten.keys().next() {
            if round == ROUNDS_MAX {
                return Err(CliError::other(format!(
                    "`{}` keeps changing: stop what writes it, and import again",
                    escaped(key)
                )));
            }
            let (writes, mut failed) = (self.operations(&unwritten, &guesses), Changes::new());
            let guarded = BTreeSet::from_iter(
                unwritten
                    .iter()
                    .filter(|(key, put)| {
                        !guesses.contains_key(*key) && self.spares_lease(put.as_ref())
                    })
                    .map(|(key, _)| key.clone()),
            );
            let has_no_lease =
                |key: &Bytes| guarded.contains(key).then(|| condition(key, HAS_NO_LEASE));
            let count = |key: Bytes, result| match (result, unwritten.remove(&key).flatten()) {
                (OperationResult::Transaction { succeeded: false, .. }, value) => {
                    _ = failed.insert(key, value)
                }
                (_, Some(_)) => self.written += 1,
                (_, None) => self.deleted += 1,
            };
            match batch::execute_if(&self.client, &mut self.map, writes, has_no_lease, count).await
            {
                Ok(true) => round += 1,
                Ok(false) => {
                    self.find_leases(&mut unwritten, &mut guesses).await?;
                    round += 1;
                }
                Err(error @ Error::Denied(_)) if !guarded.is_empty() => {
                    return Err(self.explain_denial(error, &guarded).await);
                }
                Err(Error::OutcomeUnknown(_)) if attempt < ATTEMPTS_MAX => attempt += 1,
                Err(error) if room::is_refusal(&error) => {
                    unwritten.append(&mut failed);
                    return Ok(Some(Refused { changes: unwritten, error: error.into() }));
                }
                Err(error) => return Err(error.into()),
            }
            unwritten.append(&mut self.guess_again(failed, &mut guesses).await?);
        }
        let count = self.written + self.deleted + self.spared_count + self.unchanged_count;
        self.session.show_progress(&format!("{count} keys"));
        Ok(None)
    }

    /// Below level 11, only a client that may read a key can ask whether it has a lease.
    async fn explain_denial(&self, error: Error, keys: &BTreeSet<Bytes>) -> CliError {
        let ranges = keys.iter().map(|it| KeyRange::of_key(it));
        match require_right_to_write(self.session, "write", ranges).await {
            Err(refusal) => refusal,
            Ok(()) => append(
                error.into(),
                "an import asks whether a key has a lease, which below level 11 needs the right to \
                 read it: have that granted, or run `kv upgrade finish`",
            ),
        }
    }

    /// Whether this change needs a condition of its own to leave a key on its lease.
    fn spares_lease(&self, put: Option<&Put>) -> bool {
        let has_options = self.expiry.keep_ttl || self.expiry.expiry() != Expiry::Never;
        self.spared == Spared::None && (put.is_none() || !has_options)
    }

    /// A key that is on a lease gets its value, and stays on the lease. It is not deleted.
    async fn find_leases(
        &mut self,
        changes: &mut Changes,
        guesses: &mut BTreeMap<Bytes, Guess>,
    ) -> Result<(), Error> {
        for (key, put) in self.take_matching(changes, HAS_LEASE).await? {
            if put.is_none() {
                self.count_spared(&key);
                continue;
            }
            if self.spares_lease(put.as_ref()) {
                guesses.insert(key.clone(), HAS_LEASE);
            }
            changes.insert(key, put);
        }
        Ok(())
    }

    fn count_spared(&mut self, key: &[u8]) {
        self.spared_count += 1;
        self.first_spared.push(escaped(key));
        self.first_spared.truncate(NAMED_KEYS_MAX);
    }

    /// Asks without the values, since a quota also counts a write whose condition fails.
    async fn take_matching(
        &mut self,
        changes: &mut Changes,
        guess: Guess,
    ) -> Result<Changes, Error> {
        let questions = Vec::from_iter(changes.keys().map(|key| {
            let compares = vec![condition(key, guess)];
            (
                key.clone(),
                Operation::Transaction(Box::new(Command { compares, ..Command::default() })),
            )
        }));
        let mut existing = Changes::new();
        let take = |key: Bytes, result| {
            if let OperationResult::Transaction { succeeded: true, .. } = result {
                existing.extend(changes.remove_entry(&key));
            }
        };
        batch::execute(&self.client, &mut self.map, questions, take).await?;
        Ok(existing)
    }

    /// Takes changes whose guess was wrong, and returns those that still have to be written.
    async fn guess_again(
        &mut self,
        failed: Changes,
        guesses: &mut BTreeMap<Bytes, Guess>,
    ) -> Result<Changes, CliError> {
        let mut unwritten = Changes::new();
        match self.spared {
            Spared::All => self.spared_count += failed.len() as u64,
            // The key has lost its lease, or `--keep-ttl` needs another write for a new key than for an existing one.
            Spared::None => {
                for (key, value) in failed {
                    if guesses.remove(&key).is_none() {
                        guesses.insert(key.clone(), IS_MISSING);
                    }
                    unwritten.insert(key, value);
                }
            }
            Spared::Expiring => {
                let changes = self.without_spared(failed, ReadLevel::Linearizable).await?;
                self.require_guard(&changes).await?;
                for (key, value, present) in changes {
                    if present.as_ref().is_some_and(|it| self.leaves_unchanged(value.as_ref(), it))
                    {
                        self.unchanged_count += 1;
                    } else {
                        guesses.insert(
                            key.clone(),
                            (
                                RecordField::ModRevision,
                                Relation::Equal,
                                present.map_or(0, |it| it.revision),
                            ),
                        );
                        unwritten.insert(key, value);
                    }
                }
            }
        }
        Ok(unwritten)
    }

    /// For a permanent key.
    fn leaves_unchanged(&self, put: Option<&Put>, present: &Present) -> bool {
        present.has_new_value
            && (self.expiry.keep_ttl || put.is_some_and(|it| it.expiry == Expiry::Never))
    }

    /// A key is replaced only if the store can guard the write against a new time to live.
    async fn require_guard(&mut self, changes: &[Change]) -> Result<(), CliError> {
        let is_replaced = |(_, put, present): &Change| {
            present.as_ref().is_some_and(|it| !self.leaves_unchanged(put.as_ref(), it))
        };
        if self.spared == Spared::Expiring && !self.has_guard && changes.iter().any(is_replaced) {
            require_floor(&self.client, self.map.as_ref()).await?;
            self.has_guard = true;
        }
        Ok(())
    }

    /// Shows a batch only if nothing speaks against it.
    async fn rehearse(&mut self, changes: Vec<Change>) -> Result<Option<Refused>, CliError> {
        let session = self.session;
        self.require_guard(&changes).await?;
        let writable = match &self.writable {
            Some(writable) => writable,
            None => self.writable.insert(WritableKeys::read(session).await),
        };
        writable.require("write", changes.iter().map(|it| KeyRange::of_key(&it.0)))?;
        let puts =
            changes.iter().filter(|it| it.1.is_some()).map(|it| (it.0.clone(), it.1.clone()));
        let puts = self.operations(&puts.collect(), &BTreeMap::new());
        let is_nested = puts.iter().any(|it| matches!(it.1, Operation::Transaction(_)));
        let effects = Vec::from_iter(changes.iter().map(|(key, value, present)| {
            self.effect(key, value.as_ref().map(|it| (it.value.len(), it.expiry)), present.as_ref())
        }));
        // This comes first, because a cluster that refuses a write for its quota raises an alarm.
        let taken = self.room.take(&self.client, self.map.as_ref(), &effects, is_nested).await?;
        if let Err(quota) = taken {
            let error = CliError::other(format!("the next keys do not fit into {quota}"));
            let changes = changes.into_iter().map(|it| (it.0, it.1)).collect();
            return Ok(Some(Refused { changes, error }));
        }
        if !self.is_ordered {
            batch::rehearse(&session.client, &mut self.map, puts).await?;
        }
        let preview = self.preview.as_mut().expect("this is a dry run");
        preview.show(session, self.expiry, changes).map(|()| None)
    }

    fn effect(
        &self,
        key: &Bytes,
        new: Option<(usize, Expiry)>,
        present: Option<&Present>,
    ) -> Effect {
        let old = present.map(Present::size);
        let has_ttl = |expiry| match present {
            Some(it) if it.keeps_expiry(self.expiry) => it.size().has_ttl,
            _ => matches!(expiry, Expiry::After { .. }),
        };
        Effect {
            key: key.clone(),
            old,
            new: new.map(|(value_bytes, expiry)| Size { value_bytes, has_ttl: has_ttl(expiry) }),
        }
    }

    async fn without_spared(
        &mut self,
        changes: Changes,
        level: ReadLevel,
    ) -> Result<Vec<Change>, Error> {
        let found = self.lookup.read(&self.client, self.map.as_ref(), &changes, level).await?;
        let mut kept = Vec::new();
        for ((key, value), present) in changes.into_iter().zip(found) {
            if present.as_ref().is_some_and(|it| self.spared.includes(it, value.is_none())) {
                self.count_spared(&key);
            } else {
                kept.push((key, value, present));
            }
        }
        Ok(kept)
    }

    fn operations(
        &self,
        changes: &Changes,
        guesses: &BTreeMap<Bytes, Guess>,
    ) -> Vec<(Bytes, Operation)> {
        Vec::from_iter(changes.iter().map(|(key, value)| {
            let first_guess = match self.spared {
                Spared::None => (self.expiry.keep_ttl && value.is_some()).then_some(EXISTS),
                Spared::Expiring | Spared::All => Some(IS_MISSING),
            };
            (
                key.clone(),
                self.operation(key, value.clone(), guesses.get(key).copied().or(first_guess)),
            )
        }))
    }

    fn operation(&self, key: &Bytes, put: Option<Put>, guess: Option<Guess>) -> Operation {
        let keeps = self.expiry.keep_ttl || guess == Some(HAS_LEASE);
        let is_new = guess == Some(IS_MISSING);
        let mut compares = Vec::from_iter(guess.map(|it| condition(key, it)));
        if self.spared == Spared::Expiring && !is_new {
            compares.extend(is_permanent(key));
        }
        match put {
            Some(Put { value, expiry }) if keeps || expiry != Expiry::Never => {
                let then = put_operations(key, value, (is_new || !keeps).then_some(expiry));
                Operation::Transaction(Box::new(Command { compares, then, otherwise: Vec::new() }))
            }
            put => write_if(compares, key.clone(), put.map(|it| it.value)),
        }
    }
}

fn condition(key: &Bytes, (field, relation, number): Guess) -> Compare {
    compare(key, field, relation, number)
}

pub fn append(CliError { code, message, .. }: CliError, remark: &str) -> CliError {
    CliError::new(code, format!("{}; {remark}", message.trim_end_matches('.')))
}
