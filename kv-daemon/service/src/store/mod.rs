//! The store: an ordered map of all keys, in memory, and a revision that counts the changes. The
//! store also contains its recent changes (`history`), the leases (`leases`), and the saved answers
//! to writes that clients may retry (`answers`).
//!
//! Clones of the map share their tree nodes, so cloning the store is cheap and gives a consistent
//! view. Snapshots and lists read a clone, so they do not block writers. The result of
//! [`Store::apply`] depends only on the store and the command, so replicas that apply the same log
//! hold the same store. `apply` must not depend on a clock, on a per-node limit, or on where the
//! command came from.
//!
//! Rules:
//! - An empty store is at revision 1, because etcd clients use 0 to mean "the current revision".
//! - Each transaction that writes or deletes keys raises the revision by one, and so does ending
//!   leases that have keys. The revision stays the same if a transaction only sets when keys
//!   expire, or deletes a key that does not exist.
//! - A key's `mod_revision` is the store's revision right after the key's last change. So no two
//!   states of a key have the same `mod_revision`, even if the key was deleted in between.
//! - `1 <= create_revision <= mod_revision <= revision` and `1 <= version`.
//! - If several clusters share a shard map, keys of other clusters are neither read nor written. A
//!   write checks ownership when it is applied. A read checks ownership in the same clone that it
//!   reads from. The store's revision rises whenever the cluster starts or stops serving slots
//!   (groups of keys, see `carp`).
//! - While slots move, the store also contains *hidden* keys, which this cluster does not serve
//!   ([`moves`]). No read sees those keys, and their revisions can be higher than the store's.

pub(crate) mod answers;
pub(crate) mod codec;
pub mod command;
pub mod comparison;
pub mod control;
pub mod entry;
pub mod files;
pub mod fingerprint;
pub mod folders;
mod history;
mod holders;
pub mod imported;
mod lease_rights;
pub(crate) mod leases;
pub mod legacy;
pub mod level;
pub(crate) mod lineage;
pub mod map_order;
pub mod moves;
pub(crate) mod order_check;
pub(crate) mod ordered_map;
mod other_versions;
pub mod owners;
pub mod ownership;
pub mod pins;
pub mod place;
pub mod prefix_usage;
pub mod query;
pub(crate) mod record;
mod records;
pub mod reservations;
pub mod restored;
pub mod revisions;
pub mod rights;
pub mod shared;
pub(crate) mod snapshot;
mod space;
pub mod store_id;
mod transaction;
mod ttls;
pub mod undo;

use std::sync::Arc;

use bytes::Bytes;
use carp::Ownership;
use carp::slots::hashed_part;
use kv_api::key_range::KeyRange;
use kv_api::keys::{LIST_ITEMS_MAX, ListQuery, ListResult, ListShape, Record};
use kv_api::transaction::Command;
use raft_core::state_machine::Malformed;
use raft_core::types::{Index, LogPosition};

use crate::reference::Reference;
use crate::rights::Principal;
use crate::store::answers::{
    FORGET_ANSWERS_TAG, SavedAnswers, WITH_IDEMPOTENCY_KEY_NO_VALUES_TAG, WITH_IDEMPOTENCY_KEY_TAG,
    decode_forget_answers, decode_with_idempotency_key, fingerprint,
};
use crate::store::command::{
    COMPACT_TAG, CommandEncoding, CommandRules, Reply, TRANSACTION_TAG, decode_compact,
};
use crate::store::files::{Filed, Files, Prepared};
use crate::store::history::History;
use crate::store::leases::{LEASE_TAG, Leases};
use crate::store::moves::{MOVE_TAG, MoveCommand, Moves};
use crate::store::ordered_map::{Builder, OrderedMap};
use crate::store::ownership::{SET_MAP_TAG, SetMap, WrongCluster};
use crate::store::prefix_usage::PrefixUsage;
use crate::store::record::{Key, StoredRecord};
use crate::store::records::RangeAt;
use crate::store::transaction::CommandCost;

pub(crate) use self::history::STEP_KEY_PREFIX;
pub use crate::store::history::Compacted;
pub use crate::store::leases::LeaseCommand;
pub use crate::store::ownership::SlotLoad;

/// The maximum total size of the values in one page of a list, so that a page of large values does
/// not take too much memory. The first item is included whatever its size.
pub const LIST_BYTES_MAX: usize = 8 << 20;

/// The size counted for each item of a result, in addition to its key and value.
const ITEM_OVERHEAD_BYTES: usize = 100;

/// The replicated state. A clone is a view that does not change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Store {
    pub(crate) map: OrderedMap<Key, StoredRecord>,
    pub(crate) revision: u64,
    /// The total size of all keys and values.
    pub(crate) bytes: u64,
    /// The part of `bytes` that is in files.
    pub(crate) filed: Filed,
    /// `None` as long as all values are in memory.
    pub(crate) files: Option<Files>,
    /// The recent changes.
    pub(crate) history: History,
    pub(crate) leases: Leases,
    /// The saved answers to writes with an idempotency key.
    pub(crate) saved_answers: SavedAnswers,
    /// The slots that this cluster owns; `None` if it has no shard map and owns all keys.
    pub(crate) ownership: Option<Arc<Ownership>>,
    /// Which store of several clusters this one belongs to.
    pub(crate) store_id: Option<kv_api::store_id::StoreId>,
    pub(crate) lineage: lineage::Lineage,
    pub(crate) place: place::Place,
    /// What the store keeps about slots that move or have moved.
    pub(crate) moves: Moves,
    /// A shard map of release ac9c422, as long as `ownership` cannot express it.
    pub(crate) old_map: Option<Arc<legacy::OldMap>>,
    /// See [`level`].
    pub(crate) level: u32,
    /// See [`Store::paused_at`].
    pub(crate) paused_at: Option<Index>,
    pub(crate) reservations: Arc<reservations::Reservations>,
    pub(crate) rights: rights::ClusterRights,
    /// `None` if no prefix has a quota.
    pub(crate) prefix_usage: Option<Arc<PrefixUsage>>,
}

impl Default for Store {
    fn default() -> Store {
        Store {
            map: OrderedMap::default(),
            revision: 1,
            bytes: 0,
            filed: Filed::default(),
            files: None,
            history: History::default(),
            leases: Leases::default(),
            saved_answers: SavedAnswers::default(),
            ownership: None,
            store_id: None,
            lineage: lineage::Lineage::default(),
            place: place::Place::default(),
            moves: Moves::default(),
            old_map: None,
            level: 0,
            paused_at: None,
            reservations: Arc::default(),
            rights: rights::ClusterRights::default(),
            prefix_usage: None,
        }
    }
}

/// A command of the log, decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogCommand {
    /// A transaction, and the length of the encoded command in bytes.
    Transaction(Command, usize),
    /// Set the shard map, which decides which keys this cluster owns.
    SetMap(SetMap),
    /// A step of moving slots from one cluster to another.
    Move(Box<MoveCommand>),
    /// A command about leases.
    Lease(LeaseCommand),
    /// A transaction or lease command that has an idempotency key, and so is executed only once.
    WithIdempotencyKey {
        /// The idempotency key that the client sends with every retry of this command.
        idempotency_key: Bytes,
        /// A hash of the command, to detect that an idempotency key is reused for a different
        /// command.
        fingerprint: u64,
        /// Whether the saved answer includes the values that the command read.
        keeps_values: bool,
        /// The command.
        command: Box<LogCommand>,
    },
    /// Forget the changes before this revision.
    Compact(u64),
    /// Forget the saved answers to log entries below this index.
    ForgetAnswers(Index),
    /// Keep a clone of the store at this log index, so that the replicas can be compared.
    Checkpoint,
}

/// [`LogCommand::Checkpoint`] is encoded as this single byte.
const CHECKPOINT_TAG: u8 = 8;

impl LogCommand {
    /// Decodes a command.
    pub fn decode(bytes: &Bytes) -> Result<LogCommand, Malformed> {
        match bytes.first() {
            Some(&SET_MAP_TAG) => SetMap::decode(bytes).map(LogCommand::SetMap),
            Some(&MOVE_TAG) => MoveCommand::decode(bytes).map(|it| LogCommand::Move(Box::new(it))),
            Some(&LEASE_TAG) => LeaseCommand::decode(bytes).map(LogCommand::Lease),
            Some(&COMPACT_TAG) => decode_compact(bytes).map(LogCommand::Compact),
            Some(&FORGET_ANSWERS_TAG) => {
                decode_forget_answers(bytes).map(LogCommand::ForgetAnswers)
            }
            Some(&CHECKPOINT_TAG) if bytes.len() == 1 => Ok(LogCommand::Checkpoint),
            Some(&tag @ (WITH_IDEMPOTENCY_KEY_TAG | WITH_IDEMPOTENCY_KEY_NO_VALUES_TAG)) => {
                let (idempotency_key, command) = decode_with_idempotency_key(bytes)?;
                let fingerprint = fingerprint(&command);
                let command = match command.first() {
                    Some(&LEASE_TAG) => LogCommand::Lease(LeaseCommand::decode(&command)?),
                    _ => LogCommand::Transaction(Command::decode(&command)?, bytes.len()),
                };
                let (keeps_values, command) = (tag == WITH_IDEMPOTENCY_KEY_TAG, Box::new(command));
                Ok(LogCommand::WithIdempotencyKey {
                    idempotency_key,
                    fingerprint,
                    keeps_values,
                    command,
                })
            }
            _ => Ok(LogCommand::Transaction(Command::decode(bytes)?, bytes.len())),
        }
    }

    /// Whether this version of the program knows the command's kind (its first byte). For a command
    /// with an idempotency key, the kind of the wrapped command is checked.
    pub fn is_known(command: &Bytes) -> bool {
        let inner = match command.first() {
            Some(&(WITH_IDEMPOTENCY_KEY_TAG | WITH_IDEMPOTENCY_KEY_NO_VALUES_TAG)) => {
                decode_with_idempotency_key(command).ok()
            }
            _ => None,
        };
        let command = inner.as_ref().map_or(command, |(_, inner)| inner);
        // `COMPACT_TAG..=TRANSACTION_TAG` covers the kinds 4 to 10. An empty command is malformed
        // in every version of the program, so it does not count as an unknown kind.
        command.first().is_none_or(|kind| {
            matches!(*kind, SET_MAP_TAG | COMPACT_TAG..=TRANSACTION_TAG | MOVE_TAG)
                || entry::decoder_of(*kind).is_some()
        })
    }

    /// Encodes [`LogCommand::Checkpoint`].
    pub fn encode_checkpoint() -> Bytes {
        Bytes::from_static(&[CHECKPOINT_TAG])
    }

    /// Whether applying the command is certain to take at most about a millisecond.
    pub fn is_quick(&self) -> bool {
        match self {
            LogCommand::Transaction(command, _) => command.is_quick(),
            LogCommand::WithIdempotencyKey { command, .. } => command.is_quick(),
            LogCommand::Move(command) => command.is_quick(),
            LogCommand::SetMap(_)
            | LogCommand::Lease(_)
            | LogCommand::Compact(_)
            | LogCommand::ForgetAnswers(_)
            | LogCommand::Checkpoint => false,
        }
    }

    /// The command's first key. The cluster that owns this key saves the answer for retries.
    fn routing_key(&self) -> Option<&[u8]> {
        match self {
            LogCommand::Transaction(command, _) => command.routing_keys().first().copied(),
            LogCommand::Lease(
                LeaseCommand::Grant { key, .. } | LeaseCommand::Revoke { key, .. },
            ) => Some(&key[..]).filter(|key| !key.is_empty()),
            _ => None,
        }
    }
}

impl Store {
    /// Applies a command outside of the log. Used for read-only transactions and in tests.
    pub fn apply(&mut self, command: &Bytes) -> Reply {
        if legacy::is_command(command) {
            return self.apply_legacy(command).unwrap_or_else(Reply::Malformed);
        }
        match LogCommand::decode(command) {
            Ok(command) => self.apply_at(LogPosition::default(), command),
            Err(malformed) => Reply::Malformed(malformed),
        }
    }

    /// Applies the command of the log entry at `position`.
    pub(crate) fn apply_at(&mut self, position: LogPosition, command: LogCommand) -> Reply {
        self.apply_prepared(position, command, Prepared::NOTHING, None)
    }

    fn apply_prepared(
        &mut self,
        position: LogPosition,
        command: LogCommand,
        prepared: &Prepared,
        guard: Option<&Principal>,
    ) -> Reply {
        self.old_map = None;
        match command {
            _ if self.holds_back(&command) => Reply::WrongCluster(WrongCluster::Frozen),
            // Check that this cluster owns the keys. The node that proposed the command has checked
            // that too, but a slot may have moved since.
            LogCommand::Transaction(command, length) => {
                match self.check_transaction_ownership(&command) {
                    Ok(()) => self.execute(command, length, prepared),
                    Err(wrong_cluster) => Reply::WrongCluster(wrong_cluster),
                }
            }
            LogCommand::SetMap(command) => self.set_map(command),
            LogCommand::Move(command) => self.apply_move(*command, position.index, prepared),
            LogCommand::Lease(command) => self.apply_lease(command, position.term),
            LogCommand::WithIdempotencyKey {
                idempotency_key,
                fingerprint,
                keeps_values,
                command,
            } => {
                if let Some(reply) =
                    self.saved_answers.reply_or_refusal(&idempotency_key, fingerprint)
                {
                    return reply;
                }
                let owner = guard.and_then(|who| self.owner_for(who));
                if !self.saved_answers.have_room_for(owner.as_ref(), answers::TOTAL_BYTES_MAX) {
                    return Reply::TooManyIdempotencyKeys;
                }
                let owner = owner.map(|it| it.name.into_owned());
                // No saved answer was found. That proves that the command is new only if this
                // cluster owns the command's first key, because the owner of that key keeps the
                // answer. Any other cluster must refuse, or the command might run twice.
                let routing_key = command.routing_key().map(|key| Key::new(hashed_part(key)));
                if routing_key.as_ref().is_some_and(|key| !self.serves(key.as_bytes())) {
                    return Reply::WrongCluster(WrongCluster::Elsewhere);
                }
                let reply = self.apply_prepared(position, *command, prepared, guard);
                if reply == Reply::Unprepared {
                    return reply;
                }
                let answers = &mut self.saved_answers;
                let bytes_before = answers.total_bytes;
                answers.save(
                    &idempotency_key,
                    fingerprint,
                    routing_key,
                    position.index,
                    &reply,
                    keeps_values,
                );
                if let (Some(owner), bytes @ 1..) = (owner, answers.total_bytes - bytes_before) {
                    answers.owners.insert(Key::new(&idempotency_key), &owner, bytes);
                }
                reply
            }
            LogCommand::Compact(revision) => {
                self.compact(revision);
                Reply::Compacted { oldest: self.oldest_revision() }
            }
            LogCommand::ForgetAnswers(below_index) => {
                self.saved_answers.forget_below(below_index);
                Reply::AnswersForgotten
            }
            LogCommand::Checkpoint => Reply::Checkpoint,
        }
    }

    /// Reads the record of a key. The value shares its buffer with the store.
    pub fn get(&self, key: &[u8]) -> Result<Option<Record>, WrongCluster> {
        match self.serves(key) {
            true => Ok(self.map.get(key).map(StoredRecord::to_record)),
            false => Err(WrongCluster::Elsewhere),
        }
    }

    /// Reads the record that a key had at `revision`, which must not exceed the store's revision.
    pub fn get_at(&self, key: &[u8], revision: u64) -> Result<Option<Record>, Compacted> {
        let range = KeyRange::of_key(key);
        let stored = match self.range_at(&range, revision)?.old_records(false).next() {
            Some((_, old_record)) => old_record,
            None => self.map.get(key),
        };
        Ok(stored.map(StoredRecord::to_record))
    }

    /// Reads one page of the keys, in order. [`ListShape::Count`] ignores `limit` and `after`.
    pub fn list(&self, query: &ListQuery) -> ListResult {
        take_page(query, self.revision, self.range_now(&remaining_range(query)))
    }

    /// Reads one page as it was at `revision`, which must not exceed the store's revision.
    pub fn list_at(&self, query: &ListQuery, revision: u64) -> Result<ListResult, Compacted> {
        self.check_readable_at(&query.range, revision)?;
        Ok(take_page(query, revision, RangeAt::new(self, &remaining_range(query), revision)))
    }

    /// A store with the same history, revision and slots, but no keys. Only useful for watches.
    #[must_use]
    pub fn history_only(&self) -> Store {
        let (history, ownership) = (self.history.clone(), self.ownership.clone());
        let (revision, moves) = (self.revision, self.moves.clone());
        Store { history, revision, ownership, moves, ..Store::default() }
    }

    /// The same store without its history.
    #[must_use]
    pub fn without_history(&self) -> Store {
        Store { history: History::starting_at(self.revision), ..self.clone() }
    }

    /// The same store without its history, and with all revisions raised by `amount`. This is for a
    /// cluster that starts from a backup: clients may remember revisions from the old cluster, and
    /// those must not match a revision of the new one. This method visits all keys.
    ///
    /// The store's own revision rises by at least `amount + 1`, and the new, empty history starts
    /// at that revision. The extra 1 puts it above the revision of every key. Otherwise a watch
    /// from the new revision would miss the changes made at that revision, as the history is empty.
    #[must_use]
    pub fn with_revisions_raised(&self, amount: u64) -> Store {
        let mut map = Builder::new();
        for (key, stored) in &self.map {
            let mut record = stored.to_record();
            record.create_revision += amount;
            record.mod_revision += amount;
            map.push(key.clone(), record.into());
        }
        // Keys that are moving here from another cluster carry that cluster's revisions, which may
        // be higher than this store's. The new revision must be above those too.
        let revision = self.revision.max(self.moves.source_revision_max) + amount + 1;
        let history = History::starting_at(revision);
        let mut store = Store { map: map.finish(), revision, history, ..self.for_new_cluster() };
        store.mark_restored();
        store
    }

    /// The same store without what concerns only its present cluster.
    pub(crate) fn for_new_cluster(&self) -> Store {
        let rights = self.rights.with_secret(Default::default());
        Store { paused_at: None, reservations: Arc::default(), rights, ..self.without_history() }
    }

    /// The current revision; see the rules at the top of this file. The revision also jumps
    /// ahead when a new cluster [starts from old data](Store::with_revisions_raised).
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The number of keys, including hidden ones that are moving from or to another cluster.
    pub fn key_count(&self) -> u64 {
        self.map.len() as u64
    }

    /// The total size of all keys and values, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// A 64-bit digest of the whole content (XXH64 of the snapshot). Equal stores have equal
    /// digests. It reads the whole store, so use it only for checks.
    pub fn digest(&self) -> u64 {
        snapshot::digest(self)
    }

    /// Counts a record that enters the map.
    fn count_in(&mut self, key: &[u8], stored: &StoredRecord) {
        self.bytes += (key.len() + stored.value_length()) as u64;
        self.filed.add(stored);
        let bytes = self.charge(key, stored.value_length()) as i64;
        if let Some(usage) = &mut self.prefix_usage {
            PrefixUsage::count(usage, key, bytes, |it| it.add(stored));
        }
    }

    /// Counts a record that has left the map.
    fn count_out(&mut self, key: &[u8], stored: &StoredRecord) {
        self.bytes -= (key.len() + stored.value_length()) as u64;
        self.filed.subtract(stored);
        let bytes = self.charge(key, stored.value_length()) as i64;
        if let Some(usage) = &mut self.prefix_usage {
            PrefixUsage::count(usage, key, -bytes, |it| it.subtract(stored));
        }
    }
}

/// The part of a list's range that comes after `query.after`.
fn remaining_range(query: &ListQuery) -> KeyRange {
    let Some(after) = query.after.as_ref().filter(|_| query.shape != ListShape::Count) else {
        return query.range.clone();
    };
    let successor = KeyRange::of_key(after).end;
    query.range.clone().intersection(match query.reverse {
        false => KeyRange { start: successor, end: Bytes::new() },
        // No key is less than the empty one, and an empty end would mean no bound.
        true if after.is_empty() => KeyRange { start: successor.clone(), end: successor },
        true => KeyRange { start: Bytes::new(), end: after.clone() },
    })
}

fn take_page(query: &ListQuery, revision: u64, range: RangeAt<'_>) -> ListResult {
    let mut page = ListResult { shape: query.shape, revision, ..ListResult::default() };
    if query.shape == ListShape::Count {
        page.count = range.count();
        return page;
    }
    let items_max = query.limit.clamp(1, LIST_ITEMS_MAX) as usize;
    let mut value_bytes = 0;
    for (key, stored) in range.records(query.reverse) {
        let record = stored.to_list_item(query.shape);
        let is_full =
            page.items.len() == items_max || LIST_BYTES_MAX < value_bytes + record.value_length();
        if is_full && let Some((last_key, _)) = page.items.last() {
            page.next = Some(last_key.clone());
            break;
        }
        value_bytes += record.value_length();
        page.items.push((key.to_bytes(), record));
    }
    page.count = page.items.len() as u64;
    page
}
