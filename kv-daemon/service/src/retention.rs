//! How much history the store keeps. Recent changes are kept up to a limit of their size. Older
//! ones are kept only while the history is in proportion to the data. A member whose disk is short
//! lowers the limit for all.
//!
//! Changes carry no time. So every node notes regularly which revision its store has reached, and
//! a new leader knows the age of the history as well as the old one did. A node that starts takes
//! all changes for new: it may keep them for too long, but never for too short.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use carp::SlotState;
use kv_api::transaction::{Command, Compare, KeyOrRange, Operation, Predicate};
use raft_core::internal::DiskReport;
use raft_core::types::Time;

use crate::store::command::{CommandEncoding, encode_compact};
use crate::store::shared::SharedStore;
use crate::store::{STEP_KEY_PREFIX, Store};
use crate::upkeep::CHANGES_PER_COMPACTION_MAX;

/// For how long changes count as recent, by default. Kubernetes expects to resume watches of this
/// age.
pub const HISTORY_AGE: Duration = Duration::from_secs(300);

/// A history of this size is in proportion to any data.
pub const SMALL_HISTORY_BYTES: u64 = 64 << 20;

/// How often the revision is noted while a change is recent.
const SAMPLES_PER_AGE: u32 = 32;

/// No disk demands a history smaller than this.
const HISTORY_BYTES_MIN: u64 = 16 << 10;

/// How long watchers get for a delete that alone exceeds the limit, if nothing else is written.
const LARGE_DELETE_KEPT_FOR: Duration = Duration::from_secs(30);

/// The limits of the history, and what one node knows about its age.
#[derive(Clone, Debug)]
pub struct Retention {
    bytes_max: u64,
    age: Duration,
    small_bytes: u64,
    /// The revisions that the store had at recent times, oldest first.
    samples: VecDeque<(Time, u64)>,
    /// The changes up to this revision are older than `age`.
    aged_revision: u64,
    /// The newest revision, when it was first observed, and when last.
    newest: (u64, Time, Time),
}

impl Retention {
    /// Keeps at most `bytes_max`. Changes that are older than `age` are dropped while the history
    /// is larger than both `small_bytes` and a quarter of the data.
    pub fn new(bytes_max: u64, age: Duration, small_bytes: u64) -> Retention {
        Retention {
            bytes_max,
            age,
            small_bytes,
            samples: VecDeque::new(),
            aged_revision: 0,
            newest: Default::default(),
        }
    }

    /// Changes the limit, for a default that follows the machine.
    pub fn set_bytes_max(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max;
    }

    /// Notes that the store had reached `revision` by `now`. Call this regularly, on every node.
    pub fn observe(&mut self, revision: u64, now: Time) {
        let (newest, first_seen_at, _) = self.newest;
        self.newest = (revision, if newest == revision { first_seen_at } else { now }, now);
        if self.samples.back().is_none_or(|(at, _)| self.age / SAMPLES_PER_AGE <= now.since(*at)) {
            self.samples.push_back((now, revision));
        }
        while let Some(&(at, revision)) = self.samples.front()
            && self.age <= now.since(at)
        {
            self.aged_revision = revision;
            self.samples.pop_front();
        }
    }

    /// The command with which the leader should shorten the history now. `disks` has its own report,
    /// and those of the members that have sent one.
    pub fn due_command(&self, store: &SharedStore, disks: &[DiskReport]) -> Option<Bytes> {
        let (oldest, revision, data_bytes) =
            store.with_store(|it| (it.oldest_revision(), it.revision(), it.bytes()));
        let allowed_by_disks =
            disks.iter().map(|disk| bytes_allowed_by(disk, store)).min().unwrap_or(u64::MAX);
        let bytes_max = allowed_by_disks.min(self.bytes_max);
        let aged_bytes_max = self.small_bytes.max(data_bytes / 4);
        if oldest == revision {
            let (change_count, bytes) = store.history_size();
            let is_large_delete = 1 < change_count && self.small_bytes < bytes;
            let (newest, first_seen_at, now) = self.newest;
            let was_kept_for = |time| newest == revision && time <= now.since(first_seen_at);
            let is_urgent = is_large_delete && was_kept_for(LARGE_DELETE_KEPT_FOR)
                || allowed_by_disks < bytes && was_kept_for(LARGE_DELETE_KEPT_FOR / 10)
                || disks.iter().any(DiskReport::is_full);
            let is_due = is_urgent && bytes_max < bytes
                || revision <= self.aged_revision && aged_bytes_max < bytes;
            return (is_due && HISTORY_BYTES_MIN < bytes).then(|| revision_step(&store.view()))?;
        }
        let due_for = |bytes| store.due_compaction_revision(bytes, CHANGES_PER_COMPACTION_MAX);
        // The aged revision itself stays readable, unless only a revision step has come after it.
        let has_stepped = oldest == self.aged_revision && store.with_store(ends_with_step);
        let limit = self.aged_revision + u64::from(has_stepped);
        let by_age = (oldest < limit).then(|| due_for(aged_bytes_max).min(Some(limit)));
        let (moved_at, moved_bytes) =
            (store.last_move_revision(), store.with_store(Store::moved_history_bytes_max));
        let holds_moved_values = allowed_by_disks < moved_bytes
            || moved_at <= self.aged_revision && aged_bytes_max < moved_bytes;
        let by_move = holds_moved_values.then(|| due_for(0).min(Some(moved_at)));
        due_for(bytes_max).max(by_age.flatten()).max(by_move.flatten()).map(encode_compact)
    }
}

/// Whether a follower should send its report: its disk is full, or may soon limit the history.
pub fn concerns_leader(disk: &DiskReport, store: &SharedStore, history_bytes_max: u64) -> bool {
    let (_, history_bytes) = store.history_size();
    disk.is_full() || bytes_allowed_by(disk, store) < history_bytes_max.min(4 * history_bytes)
}

/// The history for which a disk has room. The files take about six times a snapshot, and twice the
/// values that are in no snapshot.
fn bytes_allowed_by(disk: &DiskReport, store: &SharedStore) -> u64 {
    let (data_bytes, filed_bytes) = store.with_store(|it| (it.bytes(), it.filed.bytes));
    let for_snapshot = disk.capacity_bytes.saturating_sub(2 * filed_bytes) / 8;
    let least_bytes = disk.capacity_bytes / 64;
    // If the data alone is too large, an even shorter history would only hurt the other members.
    let bytes = match disk.is_full() {
        true if disk.snapshot_bytes_max < data_bytes => least_bytes,
        true => least_bytes.min(disk.snapshot_bytes_max / 8),
        false => least_bytes.max(for_snapshot.saturating_sub(data_bytes - filed_bytes)),
    };
    bytes.max(HISTORY_BYTES_MIN)
}

/// A transaction that only raises the revision, by creating a key and deleting it. A compaction keeps
/// the newest revision, and after a delete that revision holds all the deleted values.
fn revision_step(store: &Store) -> Option<Bytes> {
    let ownership = store.ownership();
    if store.paused_at().is_some()
        || ownership.is_some_and(|it| it.slot_count_in(SlotState::Serving) == 0)
    {
        return None;
    }
    let is_usable = |key: &Bytes| {
        ownership.is_none_or(|it| it.state_of_key(key) == SlotState::Serving)
            && store.get(key) == Ok(None)
    };
    let mut keys = (0..1 << 20).map(|number| Bytes::from(format!("{STEP_KEY_PREFIX}{number}")));
    keys.find(is_usable).map(|key| revision_step_with(&key).encode())
}

fn ends_with_step(store: &Store) -> bool {
    let last = store.history.changes_before(None).next();
    last.is_some_and(|(id, change)| store.history.is_of_step(*id, change))
}

fn revision_step_with(key: &Bytes) -> Command {
    let only_key = || KeyOrRange::One(key.clone());
    let put = Operation::Put { key: key.clone(), value: Bytes::new() };
    Command {
        compares: vec![Compare { keys: only_key(), predicate: Predicate::ABSENT }],
        then: vec![put, Operation::Delete(only_key())],
        otherwise: Vec::new(),
    }
}

/// Whether this is the transaction with which a leader raises the revision before it compacts.
pub fn is_revision_step(command: &Command) -> bool {
    matches!(command.then.first(), Some(Operation::Put { key, .. })
        if key.starts_with(STEP_KEY_PREFIX.as_bytes()) && *command == revision_step_with(key))
}
