//! The store: an ordered map of all keys, in memory, and a revision that counts the changes. The
//! store also contains its recent changes (`history`), the leases (`leases`), and the saved answers
//! to writes that clients may retry (`answers`).
//!
//! Clones of the map share their nodes, so cloning the store is cheap and gives a consistent view
//! that blocks no writer: snapshots and lists read a clone. The result of [`Store::apply`] depends
//! only on the store and the command, so replicas that apply the same log hold the same store.
//! `apply` must not use a clock, a limit of this node, or the origin of the command.
//!
//! Rules:
//! - An empty store is at revision 1, because for clients of etcd 0 means "the current revision".
//! - Each transaction that writes or deletes keys raises the revision by one, and so does ending
//!   leases that have keys. The revision stays the same if a transaction only sets when keys
//!   expire, or deletes a key that does not exist.
//! - A key's `mod_revision` is the store's revision right after the key's last change. So no two
//!   states of a key have the same `mod_revision`, even if the key was deleted in between.
//! - `1 <= create_revision <= mod_revision <= revision` and `1 <= version`.
//! - If several clusters share a shard map, keys of other clusters are neither read nor written.
//!   Ownership is checked when a write is applied, and for a read in the view that supplies the
//!   data. A slot (a group of keys, see `carp`) that this cluster does not serve holds no keys.

pub(crate) mod answers;
pub mod command;
pub mod folders;
mod history;
pub(crate) mod leases;
mod ordered_map;
pub mod ownership;
pub mod query;
pub(crate) mod record;
pub mod shared;
pub(crate) mod snapshot;
mod transaction;

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use carp::{MapRefused, MemberId, Ownership, ShardMap, Slot};
use raft_core::state_machine::Malformed;
use raft_core::types::{Index, LogPosition};

use crate::key_range::KeyRange;
use crate::request::{LIST_ITEMS_MAX, ListQuery, ListShape, Listed, Record};
use crate::store::answers::{
    Answers, FORGET, ONCE, ONCE_WITHOUT_VALUES, decode_forget, decode_with_retry_key, fingerprint,
};
use crate::store::command::{COMPACT, Command, Reply, TRANSACTION, decode_compact};
pub use crate::store::history::Compacted;
use crate::store::history::History;
pub use crate::store::leases::LeaseCommand;
use crate::store::leases::{LEASES, Leases};
use crate::store::ordered_map::{Builder, OrderedMap};
use crate::store::ownership::{
    COMPLETE_HANDOFFS, SET_MAP, ShardCommand, WrongCluster, check_ownership,
};
use crate::store::record::{Key, Stored};

/// The maximum total size of the values in one page of a list, so that a page of large values does
/// not take too much memory. The first item is included whatever its size.
pub const LIST_BYTES_MAX: usize = 8 << 20;

/// The size counted for each item of a result, in addition to its key and value.
const ITEM_BYTES: usize = 100;

/// The replicated state. A clone is a view that does not change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Store {
    pub(crate) map: OrderedMap<Key, Stored>,
    pub(crate) revision: u64,
    /// The total size of all keys and values.
    pub(crate) bytes: u64,
    /// The recent changes.
    pub(crate) history: History,
    pub(crate) leases: Leases,
    /// The saved answers to writes with a retry key (an idempotency key chosen by the client).
    pub(crate) answers: Answers,
    /// The slots that this cluster owns; `None` if it has no shard map and owns all keys.
    pub(crate) ownership: Option<Arc<Ownership>>,
}

impl Default for Store {
    fn default() -> Store {
        Store {
            map: OrderedMap::default(),
            revision: 1,
            bytes: 0,
            history: History::default(),
            leases: Leases::default(),
            answers: Answers::default(),
            ownership: None,
        }
    }
}

/// How much one slot contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotLoad {
    /// The number of keys.
    pub keys: u64,
    /// The total size of the keys and their values.
    pub bytes: u64,
}

/// A command of the log, decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogCommand {
    /// A transaction, and the length of its encoding.
    Transaction(Command, usize),
    /// A command about sharding.
    Sharding(ShardCommand),
    /// A command about leases.
    Lease(LeaseCommand),
    /// A transaction or lease command that has a retry key, and so is executed only once.
    Once {
        /// The idempotency key that the client sends with every retry of this command.
        retry_key: Bytes,
        /// A hash of the command, to detect that a retry key is reused for a different command.
        fingerprint: u64,
        /// Whether the saved answer includes the values that the command read.
        keeps_values: bool,
        /// The command.
        command: Box<LogCommand>,
    },
    /// Forget the changes before this revision.
    Compact(u64),
    /// Forget the saved answers to log entries below this index.
    Forget(Index),
    /// Keep a clone of the store at this log index, so that the replicas can be compared.
    Checkpoint,
}

/// The only byte of [`LogCommand::Checkpoint`].
const CHECKPOINT: u8 = 8;

impl LogCommand {
    /// Decodes a command.
    pub fn decode(bytes: &Bytes) -> Result<LogCommand, Malformed> {
        match bytes.first() {
            Some(&(SET_MAP | COMPLETE_HANDOFFS)) => {
                ShardCommand::decode(bytes).map(LogCommand::Sharding)
            }
            Some(&LEASES) => LeaseCommand::decode(bytes).map(LogCommand::Lease),
            Some(&COMPACT) => decode_compact(bytes).map(LogCommand::Compact),
            Some(&FORGET) => decode_forget(bytes).map(LogCommand::Forget),
            Some(&CHECKPOINT) if bytes.len() == 1 => Ok(LogCommand::Checkpoint),
            Some(&kind @ (ONCE | ONCE_WITHOUT_VALUES)) => {
                let (retry_key, command) = decode_with_retry_key(bytes)?;
                let fingerprint = fingerprint(&command);
                let command = match command.first() {
                    Some(&LEASES) => LogCommand::Lease(LeaseCommand::decode(&command)?),
                    _ => LogCommand::Transaction(Command::decode(&command)?, bytes.len()),
                };
                let (keeps_values, command) = (kind == ONCE, Box::new(command));
                Ok(LogCommand::Once { retry_key, fingerprint, keeps_values, command })
            }
            _ => Ok(LogCommand::Transaction(Command::decode(bytes)?, bytes.len())),
        }
    }

    /// Whether this version of the program knows the command's kind (its first byte). For a command
    /// with a retry key, the kind of the wrapped command is checked.
    pub fn is_known(command: &Bytes) -> bool {
        let inner = match command.first() {
            Some(&(ONCE | ONCE_WITHOUT_VALUES)) => decode_with_retry_key(command).ok(),
            _ => None,
        };
        let command = inner.as_ref().map_or(command, |(_, inner)| inner);
        command.first().is_none_or(|kind| (SET_MAP..=TRANSACTION).contains(kind))
    }

    /// Encodes [`LogCommand::Checkpoint`].
    pub fn encode_checkpoint() -> Bytes {
        Bytes::from_static(&[CHECKPOINT])
    }

    /// Whether applying the command is certain to take at most about a millisecond.
    pub fn is_short(&self) -> bool {
        match self {
            LogCommand::Transaction(command, _) => command.is_short(),
            LogCommand::Once { command, .. } => command.is_short(),
            LogCommand::Sharding(_)
            | LogCommand::Lease(_)
            | LogCommand::Compact(_)
            | LogCommand::Forget(_)
            | LogCommand::Checkpoint => false,
        }
    }
}

impl Store {
    /// Applies a command outside of the log. Used for read-only transactions and in tests.
    pub fn apply(&mut self, command: &Bytes) -> Reply {
        match LogCommand::decode(command) {
            Ok(command) => self.apply_at(LogPosition::default(), command),
            Err(malformed) => Reply::Malformed(malformed),
        }
    }

    /// Applies the command of an entry.
    pub(crate) fn apply_at(&mut self, at: LogPosition, command: LogCommand) -> Reply {
        let (command, length) = match command {
            LogCommand::Transaction(command, length) => (command, length),
            LogCommand::Sharding(command) => return self.apply_sharding(command),
            LogCommand::Lease(command) => return self.apply_lease(command, at.term),
            LogCommand::Once { retry_key, fingerprint, keeps_values, command } => {
                if let Some(reply) = self.answers.find(&retry_key, fingerprint) {
                    return reply;
                }
                let reply = self.apply_at(at, *command);
                self.answers.keep(&retry_key, fingerprint, at.index, &reply, keeps_values);
                return reply;
            }
            LogCommand::Compact(revision) => {
                self.compact(revision);
                return Reply::Compacted { oldest: self.oldest_revision() };
            }
            LogCommand::Forget(below) => {
                self.answers.forget(below);
                return Reply::Forgotten;
            }
            LogCommand::Checkpoint => return Reply::Checkpoint,
        };
        // The node that proposed the command has made these checks too, but perhaps before it had
        // applied the current shard map.
        if let Some(ownership) = &self.ownership {
            if command.spans_clusters(ownership) {
                return Reply::WrongCluster(WrongCluster::Elsewhere);
            }
            if let Err(wrong_cluster) = check_ownership(ownership, &command.routing_keys()) {
                return Reply::WrongCluster(wrong_cluster);
            }
        }
        self.execute(command, length)
    }

    /// Reads the record of a key. The value shares its buffer with the store.
    pub fn get(&self, key: &[u8]) -> Result<Option<Record>, WrongCluster> {
        match &self.ownership {
            Some(ownership) if !ownership.serves(key) => Err(WrongCluster::Elsewhere),
            _ => Ok(self.map.get(key).map(Stored::to_record)),
        }
    }

    /// Reads the record that a key had at `revision`, which must not exceed the store's revision.
    /// Visits all changes since then.
    pub fn get_at(&self, key: &[u8], revision: u64) -> Result<Option<Record>, Compacted> {
        let range = KeyRange::of_key(key);
        let undone = self.records_before(&range, revision)?;
        let stored = match undone.into_values().next() {
            Some(before) => before,
            None => self.map.get(key),
        };
        Ok(stored.map(Stored::to_record))
    }

    /// Reads one page of the keys, in order. The work is bounded by the size of the page, except
    /// for [`ListShape::Count`], which visits all matching keys and ignores `limit` and `after`.
    pub fn list(&self, query: &ListQuery) -> Listed {
        if query.shape == ListShape::Count && query.range == KeyRange::default() {
            let (shape, count, revision) = (query.shape, self.key_count(), self.revision);
            return Listed { shape, count, revision, ..Listed::default() };
        }
        page(query, self.revision, self.matching(query))
    }

    /// Reads one page as it was at `revision`, which must not exceed the store's revision. Visits
    /// all changes since then.
    pub fn list_at(&self, query: &ListQuery, revision: u64) -> Result<Listed, Compacted> {
        let undone = self.records_before(&query.range, revision)?;
        let after = query.after.as_deref().filter(|_| query.shape != ListShape::Count);
        let is_on_page = |key: &Key| match after {
            Some(after) if query.reverse => key.as_bytes() < after,
            Some(after) => after < key.as_bytes(),
            None => true,
        };
        let unchanged = self.matching(query).filter(|(key, _)| !undone.contains_key(key));
        let restored = undone.iter().filter_map(|(key, stored)| Some((*key, (*stored)?)));
        let restored = restored.filter(|(key, _)| is_on_page(key));
        Ok(match query.reverse {
            false => page(query, revision, merge(unchanged, restored, Key::lt)),
            true => page(query, revision, merge(unchanged, restored.rev(), Key::gt)),
        })
    }

    /// The slots that this cluster owns; `None` if it has no shard map and owns all keys.
    pub fn ownership(&self) -> Option<&Arc<Ownership>> {
        self.ownership.as_ref()
    }

    /// Checks a new shard map without applying it. Returns the slots that this cluster, called
    /// `me`, would own under the map, or `None` if the cluster already follows the map. If the
    /// cluster would lose slots, the check visits all keys: about 0.1 s for a million. The error
    /// says why this cluster must not follow the map.
    pub fn check_map(&self, me: &MemberId, map: ShardMap) -> Result<Option<Ownership>, MapRefused> {
        let (slots, seed) = (map.slots(), map.seed());
        let keys_in = |lost: &[bool]| {
            let slot = |key: &Key| slots.slot_of(key.as_bytes(), seed);
            self.map.keys().filter(|key| lost[usize::from(slot(key).0)]).count() as u64
        };
        Ownership::install(self.ownership.as_deref(), me, map, keys_in)
    }

    /// Returns the number of keys and bytes in each slot, in slot order; empty without a shard map.
    /// Visits all keys.
    pub fn slot_loads(&self) -> Vec<SlotLoad> {
        let Some(ownership) = &self.ownership else { return Vec::new() };
        let mut loads = vec![SlotLoad::default(); ownership.shard_map().slots().count()];
        for (key, stored) in &self.map {
            let Slot(slot) = ownership.shard_map().slot(key.as_bytes());
            let load = &mut loads[usize::from(slot)];
            load.keys += 1;
            load.bytes += (key.as_bytes().len() + stored.value.len()) as u64;
        }
        loads
    }

    /// A store with the same history and revision, but nothing else. Only useful for watches.
    #[must_use]
    pub fn only_history(&self) -> Store {
        Store { history: self.history.clone(), revision: self.revision, ..Store::default() }
    }

    /// The same store without its history.
    #[must_use]
    pub fn without_history(&self) -> Store {
        Store { history: History::starting_at(self.revision), ..self.clone() }
    }

    /// The same store without its history, and with all revisions raised by `by`, so that no
    /// condition or watch with an earlier revision matches. The store's own revision is raised by
    /// one more: a history must contain the changes of its oldest revision, and this one is empty.
    /// Visits all keys.
    #[must_use]
    pub fn with_revisions_raised(&self, by: u64) -> Store {
        let mut map = Builder::new();
        for (key, stored) in &self.map {
            let mut stored = stored.clone();
            stored.create_revision += by;
            stored.mod_revision += by;
            map.push(key.clone(), stored);
        }
        let revision = self.revision + by + 1;
        let history = History::starting_at(revision);
        Store { map: map.finish(), revision, history, ..self.clone() }
    }

    /// Counts the changes of the store; see the rules at the top of this file. The revision also
    /// jumps when a new cluster [starts from old data](Store::with_revisions_raised).
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The number of keys.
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

    fn apply_sharding(&mut self, command: ShardCommand) -> Reply {
        match command {
            ShardCommand::SetMap { cluster, text } => {
                let map = ShardMap::from_json(&text).map_err(MapRefused::Invalid);
                match map.and_then(|map| self.check_map(&cluster, map)) {
                    Ok(next) => {
                        let changed = next.is_some();
                        self.ownership = next.map(Arc::new).or(self.ownership.take());
                        let ownership =
                            self.ownership.as_ref().expect("the map was accepted now or earlier");
                        Reply::MapSet { epoch: ownership.shard_map().epoch(), changed }
                    }
                    Err(refused) => Reply::MapRefused(Box::new(refused)),
                }
            }
            ShardCommand::CompleteHandoffs { reports } => {
                let ownership = self
                    .ownership
                    .as_mut()
                    .filter(|ownership| ownership.can_complete_handoffs(&reports));
                let changed = ownership
                    .is_some_and(|ownership| Arc::make_mut(ownership).complete_handoffs(&reports));
                Reply::HandoffsCompleted { changed }
            }
        }
    }

    /// The keys that the query selects, in the query's order, starting after `query.after`. A count
    /// ignores `query.after`.
    fn matching<'a>(
        &'a self,
        query: &'a ListQuery,
    ) -> Box<dyn Iterator<Item = (&'a Key, &'a Stored)> + 'a> {
        let range = &query.range;
        let after = query.after.as_deref().filter(|_| query.shape != ListShape::Count);
        if !query.reverse {
            let from = match after {
                Some(after) if range.start.as_ref() <= after => Bound::Excluded(after),
                _ => Bound::Included(range.start.as_ref()),
            };
            let keys = self.map.range(from);
            return Box::new(keys.take_while(|(key, _)| range.ends_after(key.as_bytes())));
        }
        let end = Some(range.end.as_ref()).filter(|end| !end.is_empty());
        let from = end.into_iter().chain(after).min().map_or(Bound::Unbounded, Bound::Excluded);
        let keys = self.map.range_down(from);
        Box::new(keys.take_while(|(key, _)| range.start.as_ref() <= key.as_bytes()))
    }
}

/// Takes one page from the records that a query selects.
fn page<'a>(
    query: &ListQuery,
    revision: u64,
    records: impl Iterator<Item = (&'a Key, &'a Stored)>,
) -> Listed {
    let mut listed = Listed { shape: query.shape, revision, ..Listed::default() };
    if query.shape == ListShape::Count {
        listed.count = records.count() as u64;
        return listed;
    }
    let items_max = query.limit.clamp(1, LIST_ITEMS_MAX) as usize;
    let mut bytes = 0;
    for (key, stored) in records {
        let record = stored.to_item(query.shape);
        let is_full =
            listed.items.len() == items_max || LIST_BYTES_MAX < bytes + record.value.len();
        if is_full && let Some((last, _)) = listed.items.last() {
            listed.next = Some(last.clone());
            break;
        }
        bytes += record.value.len();
        listed.items.push((key.to_bytes(), record));
    }
    listed.count = listed.items.len() as u64;
    listed
}

/// Merges two sequences that have no key in common. Both must be sorted by `comes_first`.
fn merge<'a>(
    a: impl Iterator<Item = (&'a Key, &'a Stored)>,
    b: impl Iterator<Item = (&'a Key, &'a Stored)>,
    comes_first: fn(&Key, &Key) -> bool,
) -> impl Iterator<Item = (&'a Key, &'a Stored)> {
    let (mut a, mut b) = (a.peekable(), b.peekable());
    std::iter::from_fn(move || match (a.peek(), b.peek()) {
        (Some((key, _)), Some((other, _))) if comes_first(other, key) => b.next(),
        (Some(_), _) => a.next(),
        (None, _) => b.next(),
    })
}
