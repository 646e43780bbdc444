//! The store as the state machine of a Raft node, shared with the threads that read it.
//!
//! One lock protects the store, and is held only briefly: to apply a short command, or to read one
//! key or a few past changes. To read many keys, or to apply a command that takes longer, clone the
//! store under the lock and use the clone (a "view").

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{
    Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
};

use bytes::Bytes;
use carp::Ownership;
use kv_api::keys::{EventId, ListQuery, ListResult, Record, TransactionResult};
use raft_core::internal::DiskUsage;
use raft_core::state_machine::{
    Malformed, RestoreStep, SnapshotSource, SpacePriority, StateMachine,
};
use raft_core::types::{Index, LogPosition};
use raft_core::values::ValueStore;

use crate::call::contention::Claims;
use crate::call::own_writes::OwnWrites;
use crate::rights::Principal;
use crate::store::command::Reply;
use crate::store::entry::Entry;
use crate::store::files::{FileCommand, Files, Layout};
use crate::store::fingerprint::Fingerprinter;
use crate::store::history::History;
use crate::store::level::{self, LEVEL_MAX, LINK_LEVEL};
use crate::store::other_versions::{advice_for_unknown_format, is_of_older_program};
use crate::store::ownership::WrongCluster;
use crate::store::pins::{Pinned, Pins};
use crate::store::snapshot::{SnapshotDecoder, SnapshotEncoder, partial_digest};
use crate::store::{Compacted, LogCommand, Store, legacy};
use crate::upkeep::LeaderTimers;

/// After this many entries, the memory that readers pin is checked even without a compaction.
const ENTRIES_PER_PIN_CHECK: u64 = 256;

type Checkpoint = (Index, Pinned<Store>);
type Listener = Box<dyn Fn(StoreNotice<'_>) + Send + Sync>;

/// A notification for the listener registered with `SharedStore::set_listener`.
#[derive(Clone, Copy, Debug)]
pub enum StoreNotice<'a> {
    /// The store may have changed.
    Changed,
    /// The history (the list of past changes) is about to be compacted. The field is the store as
    /// it is before the compaction.
    Compacting(&'a Store),
}

/// A handle to one store, shared by all clones. One clone is the state machine of the Raft node,
/// the others are for reading.
pub struct SharedStore {
    store: Arc<RwLock<Store>>,
    /// Called after each command that may have changed the store.
    listener: Arc<OnceLock<Listener>>,
    /// The log index of the last [`LogCommand::Checkpoint`] and the view of the store at that
    /// index, for comparing replicas. Kept until `remove_checkpoint` is called.
    checkpoint: Arc<Mutex<Option<Checkpoint>>>,
    /// The last comparison, until it is taken.
    comparison: Arc<Mutex<Option<Pinned<Fingerprinter>>>>,
    pins: Arc<Pins>,
    claims: Arc<Claims>,
    own_writes: Arc<OwnWrites>,
    values: ValueStore,
    /// How many revisions uploads have made since the start of the process.
    upload_revisions: Arc<AtomicU64>,
    /// Rises when the store is [vacated](SharedStore::is_vacated), and when it is whole again.
    vacancy_changes: Arc<AtomicU64>,
    /// State that only the leader keeps, such as the expiry times of leases. Not replicated.
    leader_timers: Arc<Mutex<LeaderTimers>>,
    /// The snapshot that is being restored through this handle. Readers see the old store until the
    /// restore is complete, unless its memory is limited.
    snapshot_decoder: Option<Box<SnapshotDecoder>>,
    level_max: u32,
    /// Why this handle applies nothing any more.
    failure: Option<Malformed>,
}

impl Default for SharedStore {
    fn default() -> SharedStore {
        SharedStore::up_to_level(LEVEL_MAX)
    }
}

impl SharedStore {
    /// An empty store.
    pub fn new() -> SharedStore {
        SharedStore::default()
    }

    /// An empty store that knows only the levels up to `level_max`, as in an older program.
    pub fn up_to_level(level_max: u32) -> SharedStore {
        // The log can have values before the state has a layout.
        let values = ValueStore::default();
        Layout::STANDARD.explain_log_to(&values);
        SharedStore {
            store: Arc::default(),
            listener: Arc::default(),
            checkpoint: Arc::default(),
            comparison: Arc::default(),
            pins: Arc::default(),
            claims: Arc::default(),
            own_writes: Arc::default(),
            values,
            upload_revisions: Arc::default(),
            vacancy_changes: Arc::default(),
            leader_timers: Arc::default(),
            snapshot_decoder: None,
            level_max: level_max.min(LEVEL_MAX),
            failure: None,
        }
    }

    /// Reads the record of a key, and the store's revision at that moment.
    pub fn get(&self, key: &[u8]) -> Result<(Option<Record>, u64), WrongCluster> {
        let store = self.read();
        Ok((store.get(key)?, store.revision()))
    }

    /// The slots (groups of keys) that this cluster owns; `None` if there is no shard map, in which
    /// case the cluster owns all keys.
    pub fn ownership(&self) -> Option<Arc<Ownership>> {
        self.read().ownership().cloned()
    }

    /// The id and the TTL in milliseconds of a key's lease; see [`Store::lease_of`].
    pub fn lease_of(&self, key: &[u8]) -> Option<(u64, u64)> {
        self.read().lease_of(key)
    }

    /// The epoch (version number) of the current shard map, if there is one.
    pub fn map_epoch(&self) -> Option<u64> {
        self.read().ownership().map(|ownership| ownership.shard_map().epoch().0)
    }

    /// Reads one page of the keys; see [`Store::list`].
    pub fn list(&self, query: &ListQuery) -> ListResult {
        let view = self.view();
        let slots_digest = view.ownership().map_or(0, |ownership| ownership.slots_digest());
        ListResult { slots_digest, ..view.list(query) }
    }

    pub(crate) fn leader_timers(&self) -> MutexGuard<'_, LeaderTimers> {
        self.leader_timers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `read` while the store is locked, so `read` must be fast.
    pub(crate) fn with_store<T>(&self, read: impl FnOnce(&Store) -> T) -> T {
        read(&self.read())
    }

    /// Sets the listener that is called after each change. The listener must be fast. Later calls
    /// of `set_listener` have no effect.
    pub fn set_listener(&self, listener: impl Fn(StoreNotice<'_>) + Send + Sync + 'static) {
        let _ = self.listener.set(Box::new(listener));
    }

    /// Goes through up to `changes_max` changes of the history, starting at `from`, and calls
    /// `visit` with the key of each. Returns the id to continue from; see [`Store::visit_changes`].
    pub fn visit_changes(
        &self,
        from: EventId,
        changes_max: usize,
        visit: impl FnMut(&[u8]),
    ) -> Result<EventId, Compacted> {
        self.read().visit_changes(from, changes_max, visit)
    }

    /// Decides whether the history must be compacted, which is the case if it uses more than
    /// `bytes_max` bytes. Returns the oldest revision to keep, or `None` if no compaction is due.
    /// The compaction drops at most `changes_max` changes, unless a single transaction has more.
    pub fn due_compaction_revision(&self, bytes_max: u64, changes_max: usize) -> Option<u64> {
        let store = self.read();
        let excess_bytes = store.history.bytes().saturating_sub(bytes_max);
        if excess_bytes == 0 {
            return None;
        }
        // Free a little extra, so that the next compaction is not due immediately.
        let bytes_to_free = excess_bytes + bytes_max / 16;
        let (oldest_revision, current_revision) = (store.oldest_revision(), store.revision());
        let revision =
            store.history.compaction_target(bytes_to_free, changes_max).unwrap_or(current_revision);
        // At least one revision is dropped, even if it has more than `changes_max` changes.
        let revision = revision.max(oldest_revision + 1).min(current_revision);
        (oldest_revision < revision).then_some(revision)
    }

    /// A clone of the store in its current state, in O(1). Drop the clone soon: while it exists,
    /// each write to the store has to copy the parts of the key tree that the write touches.
    pub fn view(&self) -> Store {
        self.read().clone()
    }

    /// The readers that hold a view or a value for long.
    pub fn pins(&self) -> &Arc<Pins> {
        &self.pins
    }

    pub(crate) fn claims(&self) -> &Claims {
        &self.claims
    }

    pub(crate) fn own_writes(&self) -> &OwnWrites {
        &self.own_writes
    }

    /// Where references are [loaded](crate::reference::Records) from.
    pub fn values(&self) -> &ValueStore {
        &self.values
    }

    /// See [`Store::layout`].
    pub fn layout(&self) -> Option<Layout> {
        self.read().layout()
    }

    /// A number that changes with each write that is not an upload.
    pub(crate) fn small_write_count(&self) -> u64 {
        self.revision().wrapping_sub(self.upload_revisions.load(Ordering::Relaxed))
    }

    /// Whether keys, leases and history are gone, to make room for a snapshot that is being
    /// restored. This happens only if memory is [limited](Pins::limit).
    pub fn is_vacated(&self) -> bool {
        self.unless_vacated(|_| ()).is_none()
    }

    /// The result of `read`; `None` if the store was vacated at any time during the call.
    pub fn unless_vacated<T>(&self, read: impl FnOnce(&SharedStore) -> T) -> Option<T> {
        let before = self.vacancy_changes.load(Ordering::SeqCst);
        let result = before.is_multiple_of(2).then(|| read(self));
        result.filter(|_| before == self.vacancy_changes.load(Ordering::SeqCst))
    }

    /// About how much memory the answers that are saved for retries take.
    pub fn answer_bytes(&self) -> u64 {
        self.read().answer_count_and_bytes().1
    }

    /// Whether an answer is saved under this idempotency key.
    pub fn has_answer(&self, idempotency_key: &[u8]) -> bool {
        self.read().saved_answers.contains(idempotency_key)
    }

    /// Takes the view saved by the [`LogCommand::Checkpoint`] at this index. `None` if that command
    /// has not been applied yet, or the view was already taken or replaced.
    pub fn remove_checkpoint(&self, index: Index) -> Option<Store> {
        let mut checkpoint = self.checkpoint.lock().unwrap_or_else(PoisonError::into_inner);
        checkpoint.take_if(|(at, _)| *at == index)?.1.get()
    }

    /// The log index of the checkpoint whose view has not been taken yet, if any. As long as that
    /// view exists, values that were deleted after the checkpoint stay in memory.
    pub fn checkpoint_index(&self) -> Option<Index> {
        let checkpoint = self.checkpoint.lock().unwrap_or_else(PoisonError::into_inner);
        checkpoint.as_ref().map(|(index, _)| *index)
    }

    /// Takes the view that the last [`Compare`](super::fingerprint::Compare) has saved.
    pub fn take_comparison(&self) -> Option<Pinned<Fingerprinter>> {
        self.comparison.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// For `kv recover`: goes on without the rest of a snapshot, or without some entries. Those may
    /// have raised the store to `level`. Returns where the loss is.
    pub fn continue_after_loss(&mut self, level: u32) -> String {
        let decoder = self.snapshot_decoder.take();
        let is_in_snapshot = decoder.is_some();
        let mut store = decoder.and_then(|it| it.finish_early()).unwrap_or_else(|| self.view());
        if store.level < level {
            store.raise_level(level, None);
        }
        store.apply_file_command(
            LogPosition::ORIGIN,
            FileCommand::Start(Layout::STANDARD),
            &self.values,
            None,
        );
        let last_key = store.map.reverse_range(std::ops::Bound::Unbounded::<&[u8]>).next();
        let last_change = store.history.changes_before(None).next();
        let loss = match (is_in_snapshot, last_key, last_change) {
            (true, Some((key, _)), _) => {
                format!("any keys after {}", key.as_bytes().escape_ascii())
            }
            (true, None, _) => "all its keys".to_owned(),
            (.., Some((_, it))) => {
                format!("after the change of {}", it.key.as_bytes().escape_ascii())
            }
            _ if store.revision == 1 => "with all keys that were written until then".to_owned(),
            _ => format!("after revision {}", store.revision),
        };
        self.replace(store);
        loss
    }

    /// The revision at which this cluster last started or stopped serving slots; 0 if it never did.
    pub fn last_move_revision(&self) -> u64 {
        self.read().moves.boundaries.last_move_revision()
    }

    /// A digest that is faster to compute than [`Store::digest`]: it covers only the sizes of the
    /// history and of the answers saved for retried writes, not their contents. This method holds
    /// the lock and copies all values, so use it only for small stores, such as the simulator's.
    pub fn partial_digest(&self) -> u64 {
        partial_digest(&self.read())
    }

    /// The number of changes in the history, and about how many bytes they take.
    pub fn history_size(&self) -> (u64, u64) {
        self.read().history_size()
    }

    /// See [`Store::used_bytes`].
    pub fn used_bytes(&self) -> u64 {
        self.read().used_bytes()
    }

    /// See [`Store::paused_at`].
    pub fn paused_at(&self) -> Option<Index> {
        self.read().paused_at
    }

    /// See [`Store::revision`].
    pub fn revision(&self) -> u64 {
        self.read().revision()
    }

    /// Replaces the store with a copy that has [higher revisions](Store::with_revisions_raised).
    pub fn raise_revisions(&mut self, amount: u64) {
        let raised_store = self.view().with_revisions_raised(amount);
        self.replace(raised_store);
    }

    /// Applies an entry. After an error, the store is unchanged.
    fn try_apply(
        &mut self,
        position: LogPosition,
        command: &Bytes,
        guard: Option<&Principal>,
    ) -> Result<Reply, Malformed> {
        let entry = Entry::decode(command)?;
        level::check_supported(entry.level(), self.level_max)?;
        if let Err(refusal) = self.with_store(|store| store.check_entry(guard, &entry)) {
            if let Entry::File(FileCommand::Finish(finish)) = entry {
                self.try_apply(position, &FileCommand::Abandon(finish.upload).encode(), guard)?;
            }
            return Ok(Reply::Denied(refusal));
        }
        let took_effect = match entry {
            Entry::Guarded(who, command) => return self.try_apply(position, &command, Some(&who)),
            Entry::Rights(command) => {
                // Adopting rights, or counting the keys of a new quota, takes too long for the lock.
                let mut next_store = self.view();
                let reply =
                    next_store.apply_rights(command, guard.unwrap_or(&Principal::Anonymous));
                self.replace(next_store);
                return Ok(reply);
            }
            Entry::Legacy => {
                let result = self.write().apply_legacy(command);
                self.notify(StoreNotice::Changed);
                return result;
            }
            Entry::Command(command) => return Ok(self.apply_decoded(position, command, guard)),
            Entry::File(command) => {
                // Hashing takes too long for the lock.
                let mut next_store = self.view();
                let reply = next_store.apply_file_command(position, command, &self.values, guard);
                self.upload_revisions
                    .fetch_add(next_store.revision - self.revision(), Ordering::Relaxed);
                self.replace(next_store);
                return Ok(reply);
            }
            Entry::Raise { level, random_bits } => {
                self.write().raise_level(level, random_bits);
                self.allow_formats_of_level();
                true
            }
            Entry::Control(control) => self.write().apply_control(position.index, control),
            Entry::Reservation(command) => self.write().apply_reservation(command),
            Entry::Compare(compare) => {
                let view = Store { history: History::starting_at(0), ..self.view() };
                let pinned =
                    self.pins.view(view, |view| Fingerprinter::new(view, position.index, compare));
                *self.comparison.lock().unwrap_or_else(PoisonError::into_inner) = Some(pinned);
                true
            }
        };
        Ok(self.empty_reply(took_effect))
    }

    fn allow_formats_of_level(&self) {
        if LINK_LEVEL <= self.read().level() {
            self.values.allow_links();
        }
    }

    fn empty_reply(&self, succeeded: bool) -> Reply {
        let (revision, operations) = (self.revision(), Vec::new());
        Reply::Transaction(TransactionResult { succeeded, revision, operations })
    }

    fn apply_decoded(
        &mut self,
        position: LogPosition,
        command: LogCommand,
        guard: Option<&Principal>,
    ) -> Reply {
        if command == LogCommand::Checkpoint {
            let mut checkpoint = self.checkpoint.lock().unwrap_or_else(PoisonError::into_inner);
            *checkpoint = Some((position.index, self.pins.view(self.view(), |view| view)));
            return Reply::Checkpoint;
        }
        if command.is_quick() {
            let reply = self.write().apply_for(guard, position, command);
            self.notify(StoreNotice::Changed);
            return reply;
        }
        // Apply a slow command to a clone, while readers keep using the old store. Only this handle
        // changes the store, so no write is lost when the clone replaces the store afterwards.
        let mut next_store = self.view();
        let is_compaction = matches!(command, LogCommand::Compact(_));
        if is_compaction {
            self.notify(StoreNotice::Compacting(&next_store));
        }
        let reply = next_store.apply_for(guard, position, command);
        if is_compaction {
            self.pins.record_compaction(&self.view(), &next_store);
            self.pins.enforce_limit(&next_store);
        }
        self.replace(next_store);
        reply
    }

    /// Locks the store for reading. A panic while applying a command poisons the lock and stops the
    /// node. Until the node has stopped, readers get the last state instead of panicking too.
    fn read(&self) -> RwLockReadGuard<'_, Store> {
        self.store.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Store> {
        self.store.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn replace(&mut self, store: Store) {
        let old = std::mem::replace(&mut *self.write(), store);
        // Freeing the old store takes a while, so it is not done under the lock.
        drop(old);
        self.notify(StoreNotice::Changed);
    }

    pub(crate) fn begin_restore(&mut self, new_layout: Option<Layout>) {
        if self.pins.is_limited() {
            self.vacate();
        }
        let decoder = SnapshotDecoder::up_to_level(self.level_max);
        self.snapshot_decoder =
            Some(Box::new(decoder.with_values(self.values.clone(), new_layout)));
    }

    fn vacate(&mut self) {
        self.vacancy_changes.fetch_or(1, Ordering::SeqCst);
        self.pins.cancel_all();
        let view = self.view();
        let vacated = Store {
            map: Default::default(),
            bytes: 0,
            filed: Default::default(),
            files: view.layout().map(|layout| Files::new(self.values.clone(), layout)),
            history: History::starting_at(view.revision + 1),
            leases: Default::default(),
            saved_answers: Default::default(),
            ..view
        };
        self.replace(vacated);
    }

    fn notify(&self, notice: StoreNotice<'_>) {
        if let Some(listener) = self.listener.get() {
            listener(notice);
        }
    }
}

impl Clone for SharedStore {
    fn clone(&self) -> SharedStore {
        SharedStore {
            store: Arc::clone(&self.store),
            listener: Arc::clone(&self.listener),
            checkpoint: Arc::clone(&self.checkpoint),
            comparison: Arc::clone(&self.comparison),
            pins: Arc::clone(&self.pins),
            claims: Arc::clone(&self.claims),
            own_writes: Arc::clone(&self.own_writes),
            values: self.values.clone(),
            upload_revisions: Arc::clone(&self.upload_revisions),
            vacancy_changes: Arc::clone(&self.vacancy_changes),
            leader_timers: Arc::clone(&self.leader_timers),
            snapshot_decoder: None,
            level_max: self.level_max,
            failure: None,
        }
    }
}

impl StateMachine for SharedStore {
    type Reply = Reply;

    fn apply(&mut self, position: LogPosition, command: &Bytes) -> Reply {
        if let Some(failure) = &self.failure {
            return Reply::Malformed(failure.clone());
        }
        if position.index.0.is_multiple_of(ENTRIES_PER_PIN_CHECK) {
            self.pins.enforce_limit(&self.view());
        }
        // Skipping an entry would make this replica differ from those that can decode it.
        self.try_apply(position, command, None).unwrap_or_else(|why| {
            let advice = advice_for_unknown_format(is_of_older_program(command));
            let failure =
                Malformed::new(format!("entry {position} cannot be applied ({why}). {advice}"));
            Reply::Malformed(self.failure.insert(failure).clone())
        })
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        let view = self.view();
        legacy::encode_snapshot(&view).unwrap_or_else(|| Box::new(SnapshotEncoder::new(view)))
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        Some(self.read().snapshot_bytes())
    }

    fn space_priority(&self, command: &Bytes) -> SpacePriority {
        self.read().space_priority(command)
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        match step {
            RestoreStep::Begin => self.begin_restore(None),
            RestoreStep::Piece(piece) => {
                let decoder = self.snapshot_decoder.as_mut();
                decoder
                    .ok_or_else(|| Malformed::new("got a snapshot piece before the restore began"))?
                    .read_piece(&piece)?;
            }
            RestoreStep::End => {
                let decoder = self.snapshot_decoder.take();
                let store = decoder
                    .ok_or_else(|| Malformed::new("got the snapshot end before the restore began"))?
                    .finish()?;
                self.replace(store);
                self.allow_formats_of_level();
                self.vacancy_changes.fetch_add(u64::from(self.is_vacated()), Ordering::SeqCst);
            }
        }
        Ok(())
    }

    fn value_store(&self) -> Option<&ValueStore> {
        Some(&self.values)
    }

    fn failure(&self) -> Option<&Malformed> {
        self.failure.as_ref()
    }

    fn is_short_of_memory(&self) -> bool {
        self.pins.is_short()
    }

    fn cluster_level(&self) -> u32 {
        self.read().level()
    }

    fn cluster_level_max(&self) -> u32 {
        self.level_max
    }

    fn cluster_level_command(&self, level: u32) -> Option<Bytes> {
        Some(level::encode_raise(level))
    }
}

impl SharedStore {
    /// Whether the cluster has ever had a key or a slot.
    pub fn has_history(&self) -> bool {
        self.with_store(Store::has_history)
    }

    /// About how much memory the history takes, without its values in files.
    pub fn history_memory_bytes(&self) -> u64 {
        self.with_store(Store::history_memory_bytes)
    }

    /// Cancels the readers that keep too much of this disk from being freed. Call it regularly.
    pub fn limit_pinned_files(&self, disk: &DiskUsage) {
        self.pins().limit_files(&self.view(), disk);
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;

    /// A bug in `apply` must not make all later reads panic too.
    #[test]
    fn readers_do_not_panic_after_a_panic_in_apply() {
        let store = SharedStore::new();
        let applier = store.clone();
        let result = catch_unwind(AssertUnwindSafe(|| {
            let _guard = applier.store.write();
            panic!("a bug in apply");
        }));
        assert!(result.is_err() && store.store.is_poisoned());
        assert_eq!((store.get(b"k"), store.revision()), (Ok((None, 1)), 1));
    }
}
