//! Maintenance commands that the leader proposes on its own. They:
//!
//! - end expired leases;
//! - compact the history of changes;
//! - forget the answers that were saved for retried writes;
//! - drop the keys of slots that have moved away (a slot is a group of keys that moves between
//!   clusters as a unit);
//! - cancel moves whose slots have been frozen (closed to writes) for too long;
//! - end the pause of a backup that has not ended it in time;
//! - start to keep values in files, convert the older ones, and drop uploads that have stalled.
//!
//! The store has no clock and does only what the log says. So the leader notices that something is
//! due, and proposes a command that names exactly which leases to end, or what to forget. Expiry
//! times exist only in the leader's memory (`LeaderTimers`). A new leader restarts all timers, so
//! leases and answers may live longer than requested, but never shorter.
//!
//! A renewed lease must never end early, even if several nodes believe that they are the leader.
//! A renewal only resets a timer, whereas a lease ends through an `End` command in the log. Three
//! rules keep the two consistent:
//!
//! - A leader renews a lease only after a quorum has confirmed its leadership, so any later leader
//!   starts its timer after the renewal.
//! - A leader does not renew a lease for which it has proposed an `End` command. An `End` command
//!   from an earlier leader is no danger either. If that command commits at all, it lies before the
//!   new leader's first log entry, so the new leader applies it before renewing any lease.
//! - An `End` command carries the term in which the lease expired. The store ignores the command if
//!   it was appended in another term. For example, A sees a lease expire in term 2, B renews the
//!   lease in term 3, and A, leader again in term 4, only then proposes its outdated command.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use carp::moves::{ExportState, MoveId};
use kv_api::keys::LeaseInfo;
use raft_core::types::{Index, Term, Time};

use crate::store::Store;
use crate::store::answers::encode_forget_answers;
use crate::store::command::encode_compact;
use crate::store::control::Control;
use crate::store::files::{FileCommand, Layout};
use crate::store::leases::LeaseCommand;
use crate::store::moves::MoveCommand;
use crate::store::shared::SharedStore;

/// How long slots may be frozen (closed to writes) before their move is cancelled. If the
/// destination fails in the last steps of a move, writes to the slots wait this long. A shorter
/// timeout would cancel every move between clusters with slow disks or a slow network.
pub const FREEZE_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of changes that one compaction drops, unless a single transaction has more.
/// Dropping them takes about a millisecond. The next call of `Upkeep::due_commands` compacts
/// further.
pub(crate) const CHANGES_PER_COMPACTION_MAX: usize = 10_000;

/// The maximum number of leases in one `End` command.
const END_COMMAND_LEASES_MAX: usize = 5000;

/// No more leases are added to an `End` command once its leases have this many keys in total.
const END_COMMAND_KEYS_MAX: u64 = 20_000;

/// The maximum number of lease timers that one call of `Upkeep::due_commands` starts. Starting them
/// takes about 20 ms. A new leader with more leases starts the remaining timers later.
const TIMERS_PER_CALL_MAX: usize = 50_000;

/// An `End` command that has not been applied after this time is proposed again.
const END_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// The leader notes its applied index at regular intervals, to learn which saved answers are old
/// enough to be forgotten. The interval is [`Upkeep::answers_kept_for`] divided by this number.
const SAMPLES_PER_RETENTION: u32 = 10;

/// Decides which maintenance commands are due. Every node has an `Upkeep`, because any node may
/// become the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Upkeep {
    /// About how much memory the history may take, in bytes. The larger the history, the longer a
    /// client can be disconnected and still resume its watch.
    pub history_bytes_max: u64,
    /// How long answers are kept for retries.
    pub answers_kept_for: Duration,
    /// How long slots may be frozen, or the store paused; see [`FREEZE_TIMEOUT`].
    pub freeze_timeout: Duration,
    /// The lowest level at which the program serves. Nothing is due below it, where nobody can renew a lease.
    pub floor: u32,
}

/// The leader's timers for leases and saved answers. They are not replicated.
#[derive(Debug, Default)]
pub(crate) struct LeaderTimers {
    /// The term to which the timers belong. They are reset when a new term begins.
    term: Term,
    /// The number of the newest lease for which `take_expired_leases` has started a timer. A lease
    /// number is internal: the store assigns numbers in order of creation. Clients see only lease
    /// ids.
    newest_lease_with_timer: u64,
    /// The time at which each client's lease ends, by lease number. Only these can be renewed.
    expiry_by_lease: BTreeMap<u64, Time>,
    /// The entries of `expiry_by_lease` and the private leases, ordered by time.
    expiry_queue: BTreeSet<(Time, u64)>,
    /// For each lease whose `End` command was proposed: the time of the proposal, by lease number.
    end_proposed_at: BTreeMap<u64, Time>,
    /// Samples of the applied index, each with the time it was taken, oldest first.
    applied_samples: VecDeque<(Time, Index)>,
    /// The moves whose slots are frozen, each with the time at which this leader first saw that.
    frozen_since: BTreeMap<MoveId, Time>,
    /// The last pause for a backup, and the time at which this leader first saw it.
    paused_since: (Index, Time),
    /// For each upload with its number of chunks: the time at which this leader first saw that.
    staged_since: BTreeMap<(u64, u64), Time>,
}

impl Upkeep {
    /// The commands to propose now. Call this regularly, but only on a leader that has committed an
    /// entry in `term`. `applied_index` is the index of the last applied entry.
    pub fn due_commands(
        &self,
        store: &SharedStore,
        clock: impl FnOnce() -> Time,
        term: Term,
        applied_index: Index,
    ) -> Vec<Bytes> {
        if self.rests(store) {
            return Vec::new();
        }
        let compact_to =
            store.due_compaction_revision(self.history_bytes_max, CHANGES_PER_COMPACTION_MAX);
        let mut timers = store.leader_timers();
        timers.begin_term(term);
        let store_view = store.view();
        // Read the clock after the store, so that no lease's timer starts before its grant.
        let now = clock();
        if let Some(paused_at) = store_view.paused_at() {
            if timers.paused_since.0 != paused_at {
                timers.paused_since = (paused_at, now);
            }
            let is_overdue = timers.paused_since.1 + self.freeze_timeout <= now;
            return Vec::from_iter(is_overdue.then(|| Control::Resume(paused_at).encode()));
        }
        let (expired_lease_numbers, oldest_answer_index) =
            (timers.take_expired_leases(&store_view, now), store_view.saved_answers.oldest_index());
        let overdue_moves = timers.overdue_moves(&store_view, now, self.freeze_timeout);
        let mut commands =
            Vec::from_iter(overdue_moves.map(|id| MoveCommand::CancelExport(id.clone()).encode()));
        commands.extend(compact_to.map(encode_compact));
        if !expired_lease_numbers.is_empty() {
            commands
                .push(LeaseCommand::End { term, lease_numbers: expired_lease_numbers }.encode());
        }
        let forget_below =
            timers.advance_applied_samples(now, applied_index, self.answers_kept_for);
        let has_answers_below =
            |index: &Index| oldest_answer_index.is_some_and(|oldest| oldest < *index);
        commands.extend(forget_below.filter(has_answers_below).map(encode_forget_answers));
        commands.extend(store_view.has_keys_to_drop().then(|| MoveCommand::DropKeys.encode()));
        commands
    }

    /// Whether the leader proposes no maintenance at all.
    pub fn rests(&self, store: &SharedStore) -> bool {
        store.with_store(Store::level) < self.floor
    }

    /// Like `due_commands`, for a driver that can load references. An upload may stall for half as
    /// long as answers are kept.
    pub fn due_file_commands(
        &self,
        store: &SharedStore,
        layout: Layout,
        now: Time,
        term: Term,
    ) -> Vec<Bytes> {
        if self.rests(store) {
            return Vec::new();
        }
        let mut timers = store.leader_timers();
        timers.begin_term(term);
        let view = store.view();
        let first_seen =
            |upload| (upload, timers.staged_since.get(&upload).copied().unwrap_or(now));
        timers.staged_since = view.uploads().into_iter().map(first_seen).collect();
        let stalled =
            timers.staged_since.iter().filter(|it| self.answers_kept_for / 2 <= now.since(*it.1));
        // Exports to a cluster with files fail and begin again, so there may never be a gap between
        // them. The importer pauses after a failure.
        let exports = view.exports_before_files();
        let commands = stalled
            .map(|((upload, _), _)| FileCommand::Abandon(*upload))
            .chain(exports.is_some().then_some(FileCommand::Start(layout)))
            .chain(view.is_converting().then_some(FileCommand::Convert));
        let cancels =
            exports.into_iter().flatten().map(|id| MoveCommand::CancelExport(id).encode());
        cancels.chain(commands.map(|command| command.encode())).collect()
    }
}

impl LeaderTimers {
    /// Resets all state if `term` is a new term.
    pub fn begin_term(&mut self, term: Term) {
        if self.term < term {
            *self = LeaderTimers { term, ..LeaderTimers::default() };
        }
    }

    /// Updates `frozen_since`, and returns the moves whose slots have been frozen for at least
    /// `freeze_timeout`.
    fn overdue_moves(
        &mut self,
        store: &Store,
        now: Time,
        freeze_timeout: Duration,
    ) -> impl Iterator<Item = &MoveId> + use<'_> {
        let exports = store.ownership().into_iter().flat_map(|ownership| ownership.open_exports());
        let frozen = exports.filter(|(_, export)| export.state == ExportState::Frozen);
        let first_seen_frozen = |id: &MoveId| self.frozen_since.get(id).copied().unwrap_or(now);
        self.frozen_since = frozen.map(|(id, _)| (id.clone(), first_seen_frozen(&id))).collect();
        let overdue = self.frozen_since.iter().filter(move |(_, it)| **it + freeze_timeout <= now);
        overdue.map(|(id, _)| id)
    }

    /// Starts the timers of new leases. Returns the numbers of the leases for which the caller must
    /// propose an `End` command now, and records them as proposed.
    fn take_expired_leases(&mut self, store: &Store, now: Time) -> Vec<u64> {
        for (number, lease) in
            store.leases.granted_after(self.newest_lease_with_timer).take(TIMERS_PER_CALL_MAX)
        {
            self.newest_lease_with_timer = number;
            let expires_at = now + Duration::from_millis(lease.ttl_ms);
            match lease.id {
                0 => _ = self.expiry_queue.insert((expires_at, number)),
                _ => self.extend_expiry(number, expires_at),
            }
        }
        // A key with its own TTL gets a new lease on each write, and the old lease vanishes. Drop
        // the timers of vanished leases once there are far more timers than leases.
        if 2 * store.leases.len() + TIMERS_PER_CALL_MAX < self.expiry_queue.len() {
            self.expiry_by_lease.retain(|number, _| store.leases.get(*number).is_some());
            self.expiry_queue.retain(|(_, number)| store.leases.get(*number).is_some());
        }
        let (mut expired, mut key_count) = (Vec::new(), 0);
        while let Some(&(expires_at, number)) = self.expiry_queue.first()
            && expires_at <= now
            && expired.len() < END_COMMAND_LEASES_MAX
            && key_count < END_COMMAND_KEYS_MAX
        {
            self.expiry_queue.pop_first();
            self.expiry_by_lease.remove(&number);
            if let Some(lease) = store.leases.get(number) {
                self.end_proposed_at.insert(number, now);
                expired.push(number);
                key_count += lease.key_count;
            }
        }
        // An earlier `End` command may have been lost, so propose it again after
        // `END_COMMAND_TIMEOUT`.
        self.end_proposed_at.retain(|number, _| store.leases.get(*number).is_some());
        for (number, proposed_at) in &mut self.end_proposed_at {
            if *proposed_at + END_COMMAND_TIMEOUT <= now
                && expired.len() < END_COMMAND_LEASES_MAX
                && key_count < END_COMMAND_KEYS_MAX
            {
                *proposed_at = now;
                expired.push(*number);
                key_count += store.leases.get(*number).map_or(0, |lease| lease.key_count);
            }
        }
        expired
    }

    /// Makes a lease end at `expires_at`, unless the lease already ends later. The exception is
    /// needed because a thread may be paused between reading the clock and calling this method. Its
    /// outdated `expires_at` must not undo a newer renewal.
    fn extend_expiry(&mut self, number: u64, expires_at: Time) {
        let expires_at = self
            .expiry_by_lease
            .get(&number)
            .map_or(expires_at, |previous_expiry| expires_at.max(*previous_expiry));
        if let Some(previous_expiry) = self.expiry_by_lease.insert(number, expires_at) {
            self.expiry_queue.remove(&(previous_expiry, number));
        }
        self.expiry_queue.insert((expires_at, number));
    }

    /// Returns a log index below which all saved answers are old enough to be forgotten, or `None`
    /// if there is no new such index.
    ///
    /// To find that index, this method adds a sample of `applied_index` at regular intervals. When
    /// a sample's age reaches `retention`, the method removes the sample and returns its index.
    fn advance_applied_samples(
        &mut self,
        now: Time,
        applied_index: Index,
        retention: Duration,
    ) -> Option<Index> {
        let last_sampled_at = self.applied_samples.back().map(|(sampled_at, _)| *sampled_at);
        if last_sampled_at.is_none_or(|last| last + retention / SAMPLES_PER_RETENTION <= now) {
            self.applied_samples.push_back((now, applied_index));
        }
        let is_old = |(sampled_at, _): &(Time, Index)| *sampled_at + retention <= now;
        let old_count = self.applied_samples.iter().take_while(|it| is_old(it)).count();
        self.applied_samples.drain(..old_count).next_back().map(|(_, index)| index)
    }

    /// Returns a lease with its remaining time, after renewing it if `should_renew` is set. Returns
    /// `None` if the lease does not exist, or if an `End` command for it has been proposed.
    pub fn show_or_renew_lease(
        &mut self,
        store: &Store,
        id: u64,
        now: Time,
        should_renew: bool,
    ) -> Option<LeaseInfo> {
        let LeaseInfo { left_ms, .. } =
            self.show_or_renew_without_keys(store, id, now, should_renew)?;
        Some(LeaseInfo { left_ms, ..store.lease_info(id)? })
    }

    pub(crate) fn show_or_renew_without_keys(
        &mut self,
        store: &Store,
        id: u64,
        now: Time,
        should_renew: bool,
    ) -> Option<LeaseInfo> {
        let info = store.lease_without_keys(id)?;
        let number = store.leases.number_of(id)?;
        if self.end_proposed_at.contains_key(&number) {
            return None;
        }
        let expiry_if_renewed = now + Duration::from_millis(info.ttl_ms);
        if should_renew {
            self.extend_expiry(number, expiry_if_renewed);
        }
        let expires_at = self.expiry_by_lease.get(&number).copied().unwrap_or(expiry_if_renewed);
        let left_ms = u64::try_from(expires_at.since(now).as_millis()).unwrap_or(u64::MAX);
        Some(LeaseInfo { left_ms: Some(left_ms), ..info })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::command::CommandEncoding;
    use kv_api::keys::Expiry;
    use kv_api::transaction::{Command, Operation};

    /// Each write gives the key a new lease. The timers of the old leases must not pile up.
    #[test]
    fn a_key_that_is_written_many_times_takes_no_more_memory() {
        let (mut store, mut timers) = (Store::default(), LeaderTimers::default());
        let key = Bytes::from_static(b"k");
        let put = Operation::Put { key: key.clone(), value: Bytes::new() };
        let expire = Operation::Expire { key, expiry: Expiry::After { ttl_ms: 1 << 40 } };
        let write = Command { then: vec![put, expire], ..Command::default() }.encode();
        for _ in 0..3 * TIMERS_PER_CALL_MAX {
            store.apply(&write);
            timers.take_expired_leases(&store, Time(0));
        }
        assert!(timers.expiry_by_lease.is_empty());
        assert!(
            timers.expiry_queue.len() <= TIMERS_PER_CALL_MAX + 2,
            "{}",
            timers.expiry_queue.len()
        );
    }
}
