//! How much memory and disk the store takes, and which writes need more.
//!
//! The store itself does not check the quota: nodes with different quotas would end up with
//! different data. Instead, the leader refuses writes before it proposes them. The leader never
//! refuses a delete, or a value that is not larger than the one it replaces.
//!
//! One quota covers all keys and values. With a second one for the disk, values in files count
//! against that instead.
//!
//! A large write holds its room from its admission to its outcome. A streamed one is judged by its
//! last request, which names the key. Its parts count against no quota (`staging`).

mod claims;
pub mod holds;
pub mod report;
mod reserve;
mod staging;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use easy_ext::ext;
use kv_api::keys::Expiry;
use kv_api::transaction::{Command, KeyOrRange, Operation};

use crate::request::{LeaseAction, Request};
use crate::rights::Principal;
use crate::store::Store;
use crate::store::command::CommandRules;
use crate::store::files::{FileCommand, Filed, Layout};
use crate::store::prefix_usage::{Held, LEASE_OVERHEAD_BYTES};
use crate::store::shared::SharedStore;

/// The memory that a chunk in a file takes: its id, and its place.
const CHUNK_OVERHEAD_BYTES: u64 = 200;

/// What a quota counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Measure {
    All,
    Memory,
    Files,
}

/// The quota, and how much of it is used. Every write checks the quota, so the check has to be cheap.
/// The usage is therefore only an estimate, which the node corrects regularly.
#[derive(Debug)]
pub struct Meter {
    /// The quota.
    pub bytes_max: u64,
    /// Takes the place of `bytes_max`, unless it is 0.
    new_bytes_max: AtomicU64,
    used_bytes: AtomicU64,
    /// The size of the last refused write, until there is room for it.
    refused_bytes: AtomicU64,
    /// The sum of all [`Reservation`]s.
    reserved_bytes: Arc<AtomicU64>,
    /// The most that the writes under way add outside of the quotas for prefixes.
    pub(crate) uncovered: Arc<Held>,
    abandoned: holds::Abandoned,
    measure: Measure,
    disk: Option<Box<Meter>>,
    reserve: reserve::Reserve,
    senders: staging::Senders,
}

/// Keeps room for a write until it is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    reserved_bytes: Arc<AtomicU64>,
    bytes: u64,
    of_disk_quota: Option<Arc<Reservation>>,
}

/// Why a write is not admitted.
pub(crate) enum Shortage {
    /// The store has no room for it.
    Full,
    /// Writes that are under way have the room.
    Taken,
}

impl Meter {
    /// A meter for an empty store.
    pub fn new(bytes_max: u64) -> Meter {
        let (new_bytes_max, used_bytes, refused_bytes, reserved_bytes, disk) = Default::default();
        Meter {
            bytes_max,
            new_bytes_max,
            used_bytes,
            refused_bytes,
            reserved_bytes,
            uncovered: Arc::default(),
            abandoned: holds::Abandoned::default(),
            measure: Measure::All,
            disk,
            reserve: reserve::Reserve::default(),
            senders: staging::Senders::default(),
        }
    }

    /// The quota in force.
    pub fn limit(&self) -> u64 {
        Some(self.new_bytes_max.load(Ordering::Relaxed))
            .filter(|it| *it != 0)
            .unwrap_or(self.bytes_max)
    }

    /// Changes the quota, for a default that follows the machine.
    pub fn set_limit(&self, bytes: u64) {
        self.new_bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// Counts values in files against a quota of their own.
    #[must_use]
    pub fn with_disk_quota(self, bytes_max: u64) -> Meter {
        let disk = Some(Box::new(Meter { measure: Measure::Files, ..Meter::new(bytes_max) }));
        Meter { measure: Measure::Memory, disk, ..self }
    }

    /// The meter of the disk quota.
    pub fn disk(&self) -> Option<&Meter> {
        self.disk.as_deref()
    }

    /// The real usage, without unfinished uploads.
    pub fn measure(&self, store: &SharedStore) -> u64 {
        store.with_store(|store| self.measure.of_store(store))
    }

    /// The estimate.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Replaces the estimate with the real usage.
    pub fn set_used_bytes(&self, bytes: u64) {
        self.used_bytes.store(bytes, Ordering::Relaxed);
        if bytes < self.limit() {
            self.reserve.reset();
        }
        let order = Ordering::Relaxed;
        let refused_bytes = self.refused_bytes.load(order);
        if bytes.saturating_add(refused_bytes) < self.limit() {
            // A write that was refused meanwhile is left to the next call.
            let _ = self.refused_bytes.compare_exchange(refused_bytes, 0, order, order);
        }
    }

    /// Whether a quota has no room for the last write that it refused, or less than 1 % left.
    pub fn is_full(&self, store: &SharedStore) -> bool {
        let needed_bytes = self.refused_bytes.load(Ordering::Relaxed).max(self.limit() / 100);
        self.limit() <= self.measure(store) + needed_bytes
            || self.disk().is_some_and(|disk| disk.is_full(store))
    }

    /// Forgets the last refused write.
    pub fn forget_refusal(&self) {
        self.refused_bytes.store(0, Ordering::Relaxed);
        self.disk().into_iter().for_each(Meter::forget_refusal);
    }

    /// Whether a write of this size would bring the estimate up to the quota or above it.
    pub fn would_be_reached_by(&self, bytes: u64) -> bool {
        self.limit() <= self.used_bytes().saturating_add(bytes)
    }

    /// Adds a write to the estimate. Returns `false` and adds nothing if the store has reached its
    /// quota and the write needs more memory.
    pub fn try_reserve(&self, request: &Request, store: &SharedStore) -> bool {
        self.reserve(request, &Principal::Anonymous, store).is_ok()
    }

    /// Admits a write. The caller keeps the result until the write has an outcome.
    pub(crate) fn reserve(
        &self,
        request: &Request,
        who: &Principal,
        store: &SharedStore,
    ) -> Result<Option<Arc<Reservation>>, Shortage> {
        let of_disk = self.disk().map_or(Ok(None), |disk| disk.reserve(request, who, store))?;
        let mut bytes = written_bytes_max(request);
        match file_command_of(request) {
            Some(&FileCommand::Stage { upload, .. }) => {
                let has_turn = self.has_turn(upload, bytes, who, store);
                return if has_turn { Ok(of_disk) } else { Err(Shortage::Taken) };
            }
            Some(FileCommand::Finish(it)) => {
                bytes += store.with_store(|store| store.staged_bytes_of(it.upload));
            }
            _ => {}
        }
        // For a small write far from the quota, the estimate is enough.
        if bytes <= self.limit() / 1024
            && !self.would_be_reached_by(bytes + self.reserved_bytes.load(Ordering::Relaxed))
        {
            self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
            return Ok(of_disk);
        }
        let Some(added_bytes) = added_bytes_if_growing(request, store, self.measure) else {
            return Ok(of_disk);
        };
        let (bytes, reserved_bytes) = (bytes.min(added_bytes), Arc::clone(&self.reserved_bytes));
        // Before the store is measured, so that a write that ends meanwhile is in one of the two.
        let taken_bytes = reserved_bytes.fetch_add(bytes, Ordering::SeqCst);
        let mut reservation = Reservation { reserved_bytes, bytes, of_disk_quota: of_disk };
        let used_bytes = self.measure(store);
        self.set_used_bytes(used_bytes);
        if self.limit() <= used_bytes + bytes {
            self.refused_bytes.store(bytes, Ordering::Relaxed);
            let mut of_reserve = self.draw_on_reserve(added_bytes, who, &store.view())?;
            of_reserve.of_disk_quota = reservation.of_disk_quota.take();
            return Ok(Some(Arc::new(of_reserve)));
        }
        if self.limit() <= used_bytes + bytes + taken_bytes {
            return Err(Shortage::Taken);
        }
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        Ok(Some(Arc::new(reservation)))
    }

    /// A meter with the same limits, whose use changes nothing in this one.
    pub(crate) fn for_rehearsal(&self) -> Meter {
        let disk = self.disk().map(|it| Box::new(it.for_rehearsal()));
        Meter {
            measure: self.measure,
            disk,
            reserve: self.reserve.copy(),
            ..Meter::new(self.limit())
        }
    }

    /// Whether `reserve` would admit a request that puts values of these lengths, each by a nested transaction.
    pub(crate) fn would_admit(
        &self,
        puts: &[(&[u8], usize)],
        request_bytes: u64,
        who: &Principal,
        store: &Store,
    ) -> bool {
        let (mut added_bytes, mut uncovered_bytes) = (0, 0);
        for &(key, length) in puts {
            let put = Operation::Put { key: Bytes::copy_from_slice(key), value: Bytes::new() };
            let bytes = store.growth(&[put], length, self.measure).unwrap_or(0);
            added_bytes += bytes;
            uncovered_bytes += if store.has_quota_for(key) { 0 } else { bytes };
        }
        let fits = added_bytes == 0
            || self.measure.of_store(store) + request_bytes.min(added_bytes) < self.limit()
            || self.draw_on_reserve(added_bytes, who, store).is_ok();
        let fits = fits && self.draw_on_unclaimed(uncovered_bytes, 0, who, store).is_ok();
        fits && self.disk().is_none_or(|it| it.would_admit(puts, request_bytes, who, store))
    }

    /// Whether a piece of the slots that move to this cluster stays within the quota.
    pub fn has_room_for_piece(&self, piece: &[u8], store: &SharedStore) -> bool {
        self.has_room_for_value(piece.len(), store)
    }

    /// Whether one more value of this length stays within the quota.
    pub fn has_room_for_value(&self, length: usize, store: &SharedStore) -> bool {
        self.measure(store) + self.measure.of_value(length, store.layout()) <= self.limit()
            && self.disk().is_none_or(|disk| disk.has_room_for_value(length, store))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reserved_bytes.fetch_sub(self.bytes, Ordering::SeqCst);
    }
}

impl Measure {
    fn of_store(self, store: &Store) -> u64 {
        self.of_keys(store.used_bytes() - store.staged_bytes(), store.filed)
    }

    /// `bytes` includes the overhead, and what is in files.
    fn of_keys(self, bytes: u64, filed: Filed) -> u64 {
        match self {
            Measure::All => bytes,
            Measure::Memory => bytes - filed.bytes + CHUNK_OVERHEAD_BYTES * filed.chunk_count,
            Measure::Files => filed.bytes,
        }
    }

    fn of_value(self, length: usize, layout: Option<Layout>) -> u64 {
        match (self, layout.filter(|layout| layout.is_filed(length))) {
            (Measure::Memory, Some(it)) => {
                CHUNK_OVERHEAD_BYTES * length.div_ceil(it.chunk_bytes) as u64
            }
            (Measure::Files, None) => 0,
            _ => length as u64,
        }
    }

    fn of_key(self, key: &[u8], key_overhead: u64) -> u64 {
        if self == Measure::Files { 0 } else { key_overhead + key.len() as u64 }
    }
}

impl Store {
    /// About how much room all keys, values and leases take, in bytes. The history of changes and
    /// the saved answers to retried writes are not counted, because they have limits of their own.
    pub fn used_bytes(&self) -> u64 {
        self.bytes()
            + self.staged_bytes()
            + self.key_overhead() * self.key_count()
            + self.charge_of_leases()
    }

    /// Like `used_bytes`, without the contents of values in files.
    pub fn memory_bytes(&self) -> u64 {
        self.used_bytes() - self.file_bytes() + CHUNK_OVERHEAD_BYTES * self.filed.chunk_count
    }

    /// The size of the history and its index, without the contents of values in files.
    pub(crate) fn history_memory_bytes(&self) -> u64 {
        let filed = self.history.old_filed;
        self.history.bytes() + self.history.index_bytes() - filed.bytes
            + CHUNK_OVERHEAD_BYTES * filed.chunk_count
    }

    /// Whether a request repeats a write that was applied. The store then only repeats its answer.
    pub(crate) fn has_answered(&self, request: &Request) -> bool {
        request.idempotency_key().is_some_and(|key| self.saved_answers.contains(key))
    }

    /// The transaction of a request that may add keys, and the length of a value that was sent ahead.
    pub(crate) fn command_of<'r>(&self, request: &'r Request) -> Option<(Cow<'r, Command>, usize)> {
        let command = match request {
            Request::Put { .. } => Command::from_request(request).map(Cow::Owned),
            _ => request.transaction().filter(|_| request.is_write()),
        };
        let staged_bytes = || match file_command_of(request) {
            Some(FileCommand::Finish(it)) => self.staged_bytes_of(it.upload) as usize,
            _ => 0,
        };
        command.map(|it| (it, staged_bytes()))
    }

    /// The bytes that these operations add, if that is more than they free. Bytes freed by range
    /// deletes are not counted. `staged` is the length of a value that was sent ahead.
    fn growth(&self, operations: &[Operation], staged: usize, measure: Measure) -> Option<u64> {
        let (mut added_bytes, mut freed_bytes, mut nested_bytes) = (0, 0, 0);
        let bytes_of = |key: &[u8], length| {
            measure.of_key(key, self.key_overhead()) + measure.of_value(length, self.layout())
        };
        // Count the freed bytes of a key only once, even if several operations touch the key.
        let mut freed_keys = BTreeSet::new();
        let mut bytes_freed_by = |key: &Bytes| {
            let stored = self.map.get(&key[..]).filter(|_| freed_keys.insert(key.clone()));
            stored.map_or(0, |stored| bytes_of(key, stored.value_length()))
        };
        for operation in operations {
            match operation {
                Operation::Put { key, value }
                | Operation::PutKeepingExpiry { key, value: Some(value) } => {
                    added_bytes += bytes_of(key, value.len() + staged);
                    freed_bytes += bytes_freed_by(key);
                }
                Operation::Delete(KeyOrRange::One(key)) => freed_bytes += bytes_freed_by(key),
                Operation::Transaction(inner) => {
                    nested_bytes +=
                        self.growth_of_either_branch(inner, staged, measure).unwrap_or(0);
                }
                _ => {}
            }
        }
        (freed_bytes < added_bytes || nested_bytes != 0).then_some(added_bytes + nested_bytes)
    }

    fn growth_of_either_branch(
        &self,
        command: &Command,
        staged: usize,
        measure: Measure,
    ) -> Option<u64> {
        let growth = |operations| self.growth(operations, staged, measure);
        growth(&command.then).max(growth(&command.otherwise))
    }
}

#[ext(CommandAdditions)]
pub(crate) impl Command {
    /// Calls `visit` with each key that any branch may grow, and the length of its new value. `None`
    /// stands for a time to live.
    fn visit_additions<'a>(&'a self, visit: &mut impl FnMut(&'a [u8], Option<usize>)) {
        for operation in self.then.iter().chain(&self.otherwise) {
            match operation {
                Operation::Put { key, value }
                | Operation::PutKeepingExpiry { key, value: Some(value) } => {
                    visit(key, Some(value.len()));
                }
                Operation::Expire { key, expiry: Expiry::After { .. } } => visit(key, None),
                Operation::Transaction(inner) => inner.visit_additions(visit),
                _ => {}
            }
        }
    }
}

/// What a key counts by each [`Measure`].
pub(crate) fn charges(key: &[u8], value_length: usize, key_overhead: u64) -> [u64; 3] {
    [Measure::All, Measure::Memory, Measure::Files]
        .map(|it| it.of_key(key, key_overhead) + it.of_value(value_length, Some(Layout::STANDARD)))
}

/// An upper bound for the size of the values that a request writes.
pub fn written_bytes_max(request: &Request) -> u64 {
    match request {
        Request::Put { value, .. } => value.len() as u64,
        Request::Transaction { command, .. } => command.bytes().len() as u64,
        Request::Upload { part, .. } => part.bytes().len() as u64,
        _ => 0,
    }
}

/// Whether a write might make the store use more memory. Such a write is refused once the store has
/// reached its quota.
pub fn needs_more_memory(request: &Request, store: &SharedStore) -> bool {
    added_bytes_if_growing(request, store, Measure::All).is_some()
}

fn file_command_of(request: &Request) -> Option<&FileCommand> {
    if let Request::Upload { part, .. } = request { Some(part) } else { None }
}

fn added_bytes_if_growing(request: &Request, store: &SharedStore, measure: Measure) -> Option<u64> {
    if request.idempotency_key().is_some() && store.with_store(|it| it.has_answered(request)) {
        return None;
    }
    let put_operation =
        |key: &Bytes, value: &Bytes| Operation::Put { key: key.clone(), value: value.clone() };
    match request {
        Request::Put { key, value, .. } => {
            store.with_store(|store| store.growth(&[put_operation(key, value)], 0, measure))
        }
        Request::Upload { part, .. } if let FileCommand::Stage { .. } = **part => {
            Some(measure.of_value(part.bytes().len(), store.layout()))
        }
        Request::Transaction { .. } | Request::Upload { .. } => store.with_store(|store| {
            let (command, staged) = store.command_of(request)?;
            store.growth_of_either_branch(&command, staged, measure)
        }),
        Request::Lease { action: LeaseAction::Grant { .. }, .. } => {
            (measure != Measure::Files).then_some(LEASE_OVERHEAD_BYTES)
        }
        Request::Get { .. }
        | Request::List { .. }
        | Request::Delete { .. }
        | Request::Rights(_)
        | Request::Lease { .. }
        | Request::SetMap { .. }
        | Request::Shard(_)
        | Request::Compact { .. } => None,
    }
}
