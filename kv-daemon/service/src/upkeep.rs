//! Maintenance commands that the leader proposes on its own: ending expired leases, compacting the
//! history, forgetting the answers saved for retried writes, cancelling moves whose slots have been
//! frozen (closed to writes) for too long, and dropping the keys of slots that have moved away. A
//! slot is a group of keys that moves between clusters as a unit.
//!
//! The store has no clock and does only what the log says. So the leader notices that something is
//! due, and proposes a command that names exactly which leases to end, or what to forget. Expiry
//! times exist only in the leader's memory (`LeaderTimers`). A new leader restarts all timers, so
//! leases and answers may live longer than requested, but never shorter.
//!
//! Several nodes may believe that they are the leader. Even then, a renewed lease does not end
//! early, for these reasons:
//!
//! - A leader renews a lease only after a quorum has confirmed its leadership, so any later leader
//!   starts its timer after the renewal.
//! - A leader does not renew a lease for which it has proposed an `End` command. The `End` commands
//!   of earlier leaders either precede this leader's first log entry or are lost.
//! - An `End` command carries the term in which the leader saw the lease expire, and is ignored if
//!   it was appended in another term. Between the expiry and the proposal, the leader may have lost
//!   and regained its leadership.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use carp::moves::{ExportState, MoveId};
use raft_core::types::{Index, Term, Time};

use crate::request::LeaseInfo;
use crate::store::Store;
use crate::store::answers::encode_forget_answers;
use crate::store::command::encode_compact;
use crate::store::leases::LeaseCommand;
use crate::store::moves::MoveCommand;
use crate::store::shared::SharedStore;

/// The minimum time for which the answer to a write is saved, so that a retry gets the same answer.
pub const ANSWERS_KEPT_FOR: Duration = Duration::from_secs(600);

/// How long slots may be frozen (closed to writes) before their move is cancelled. Writes to the
/// slots wait that long if the destination fails in the last steps of a move. With a shorter time,
/// no move could finish between clusters with slow disks or a slow network.
pub const FREEZE_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of changes that one compaction drops, unless a single transaction has more.
/// Dropping them takes about a millisecond. The next call of `Upkeep::due` compacts further.
const CHANGES_PER_COMPACTION: usize = 10_000;

/// The maximum number of leases in one `End` command.
const LEASES_PER_END: usize = 5000;

/// No more leases are added to an `End` command once its leases have this many keys in total.
const KEYS_PER_END: u64 = 20_000;

/// The maximum number of lease timers that one call of `Upkeep::due` starts. Starting them takes
/// about 20 ms. A new leader with more leases starts the remaining timers in later calls.
const TIMERS_PER_CALL: usize = 50_000;

/// An `End` command that has not been applied after this time is proposed again.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// How many times the applied index is sampled during [`Upkeep::answers_kept_for`]. The samples
/// show which saved answers are old enough to be forgotten.
const SAMPLES_PER_PERIOD: u32 = 10;

/// Decides which maintenance commands are due. Every node has an `Upkeep`, because any node may
/// become the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Upkeep {
    /// About how much memory the history may take, in bytes. The larger the history, the longer a
    /// client can be disconnected and still resume its watch.
    pub history_bytes_max: u64,
    /// How long answers are kept for retries.
    pub answers_kept_for: Duration,
    /// How long slots may be frozen; see [`FREEZE_TIMEOUT`].
    pub freeze_timeout: Duration,
}

/// The leader's timers for leases and saved answers. They are not replicated.
#[derive(Debug, Default)]
pub(crate) struct LeaderTimers {
    /// The term in which the other fields were filled.
    term: Term,
    /// The number of the newest lease for which `expired_leases` has started a timer. A lease
    /// number is internal: the store assigns numbers in order of creation. Clients see only lease
    /// ids.
    last_timed_lease: u64,
    /// When each lease ends, by its number.
    ends: BTreeMap<u64, Time>,
    /// The entries of `ends`, ordered by time.
    ends_by_time: BTreeSet<(Time, u64)>,
    /// For each lease whose `End` command was proposed: the time of the proposal, by lease number.
    proposed: BTreeMap<u64, Time>,
    /// Samples of the applied index, each with the time it was taken, oldest first.
    applied_samples: VecDeque<(Time, Index)>,
    /// The moves whose slots are frozen, and when this leader first saw them frozen.
    frozen_since: BTreeMap<MoveId, Time>,
}

impl Upkeep {
    /// The commands to propose now. Call this regularly, but only on a leader that has committed an
    /// entry in `term`. `applied` is the index of the last applied entry.
    pub fn due(
        &self,
        store: &SharedStore,
        clock: impl FnOnce() -> Time,
        term: Term,
        applied: Index,
    ) -> Vec<Bytes> {
        let compact_to =
            store.due_compaction_revision(self.history_bytes_max, CHANGES_PER_COMPACTION);
        let mut timers = store.leader_timers();
        timers.begin_term(term);
        let view = store.view();
        // Read the clock after the store, so that no lease's timer starts before its grant.
        let now = clock();
        let (expired, oldest_answer) = (timers.expired_leases(&view, now), view.answers.oldest());
        let overdue = timers.overdue_moves(&view, now, self.freeze_timeout);
        let mut due = Vec::from_iter(overdue.map(|id| MoveCommand::Cancel(id.clone()).encode()));
        due.extend(compact_to.map(encode_compact));
        if !expired.is_empty() {
            due.push(LeaseCommand::End { term, numbers: expired }.encode());
        }
        let forget_below = timers.sample_applied(now, applied, self.answers_kept_for);
        let is_due = |below: &Index| oldest_answer.is_some_and(|oldest| oldest < *below);
        due.extend(forget_below.filter(is_due).map(encode_forget_answers));
        due.extend(view.has_keys_to_drop().then(|| MoveCommand::Drop.encode()));
        due
    }
}

impl LeaderTimers {
    /// Resets all state if `term` is a new term.
    pub fn begin_term(&mut self, term: Term) {
        if self.term < term {
            *self = LeaderTimers { term, ..LeaderTimers::default() };
        }
    }

    /// The moves whose slots have been frozen for `freeze_timeout`.
    fn overdue_moves(
        &mut self,
        store: &Store,
        now: Time,
        freeze_timeout: Duration,
    ) -> impl Iterator<Item = &MoveId> + use<'_> {
        let exports = store.ownership().into_iter().flat_map(|ownership| ownership.open_exports());
        let frozen = exports.filter(|(_, export)| export.state == ExportState::Frozen);
        let since = |id: &MoveId| self.frozen_since.get(id).copied().unwrap_or(now);
        self.frozen_since = frozen.map(|(id, _)| (id.clone(), since(&id))).collect();
        let overdue = self.frozen_since.iter().filter(move |(_, it)| **it + freeze_timeout <= now);
        overdue.map(|(id, _)| id)
    }

    /// The numbers of the leases for which an `End` command must be proposed now.
    fn expired_leases(&mut self, store: &Store, now: Time) -> Vec<u64> {
        for (number, lease) in store.leases.after(self.last_timed_lease).take(TIMERS_PER_CALL) {
            self.last_timed_lease = *number;
            self.set_end(*number, now + Duration::from_millis(lease.ttl_ms));
        }
        // A key with its own TTL gets a new lease on each write, and the old lease vanishes. Drop
        // the timers of vanished leases once they pile up.
        if 2 * store.leases.len() + TIMERS_PER_CALL < self.ends.len() {
            self.ends.retain(|number, _| store.leases.get(*number).is_some());
            self.ends_by_time.retain(|(_, number)| store.leases.get(*number).is_some());
        }
        let (mut expired, mut keys) = (Vec::new(), 0);
        while let Some(&(end, number)) = self.ends_by_time.first()
            && end <= now
            && expired.len() < LEASES_PER_END
            && keys < KEYS_PER_END
        {
            self.ends_by_time.pop_first();
            self.ends.remove(&number);
            if let Some(lease) = store.leases.get(number) {
                self.proposed.insert(number, now);
                expired.push(number);
                keys += lease.key_count;
            }
        }
        // An earlier `End` command may have been lost, so propose it again after `END_TIMEOUT`.
        self.proposed.retain(|number, _| store.leases.get(*number).is_some());
        for (number, proposed) in &mut self.proposed {
            if *proposed + END_TIMEOUT <= now
                && expired.len() < LEASES_PER_END
                && keys < KEYS_PER_END
            {
                *proposed = now;
                expired.push(*number);
                keys += store.leases.get(*number).map_or(0, |lease| lease.key_count);
            }
        }
        expired
    }

    /// Sets when a lease ends. The end never moves to an earlier time, because a thread that was
    /// paused after reading the clock may pass an outdated `end`.
    fn set_end(&mut self, number: u64, end: Time) {
        let end = self.ends.get(&number).map_or(end, |before| end.max(*before));
        if let Some(before) = self.ends.insert(number, end) {
            self.ends_by_time.remove(&(before, number));
        }
        self.ends_by_time.insert((end, number));
    }

    /// Samples the applied index from time to time. Removes the samples that are at least
    /// `kept_for` old, and returns the index in the newest removed sample.
    fn sample_applied(&mut self, now: Time, applied: Index, kept_for: Duration) -> Option<Index> {
        let last = self.applied_samples.back().map(|(sampled_at, _)| *sampled_at);
        if last.is_none_or(|last| last + kept_for / SAMPLES_PER_PERIOD <= now) {
            self.applied_samples.push_back((now, applied));
        }
        let is_old = |(sampled_at, _): &(Time, Index)| *sampled_at + kept_for <= now;
        let old = self.applied_samples.iter().take_while(|it| is_old(it)).count();
        self.applied_samples.drain(..old).next_back().map(|(_, index)| index)
    }

    /// Returns a lease with its remaining time, after renewing it if `renew` is set. `None` if the
    /// lease does not exist, or if an `End` command for it has been proposed.
    pub fn lease(&mut self, store: &Store, id: u64, now: Time, renew: bool) -> Option<LeaseInfo> {
        let info = store.lease(id)?;
        let number = store.leases.number_of(id)?;
        if self.proposed.contains_key(&number) {
            return None;
        }
        let full_time = now + Duration::from_millis(info.ttl_ms);
        if renew {
            self.set_end(number, full_time);
        }
        let end = self.ends.get(&number).copied().unwrap_or(full_time);
        let left_ms = u64::try_from(end.since(now).as_millis()).unwrap_or(u64::MAX);
        Some(LeaseInfo { left_ms: Some(left_ms), ..info })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Expiry;
    use crate::store::command::{Command, Operation};

    /// Each write gives the key a new lease. The timers of the old leases must not pile up.
    #[test]
    fn a_key_that_is_written_many_times_takes_no_more_memory() {
        let (mut store, mut timers) = (Store::default(), LeaderTimers::default());
        let key = Bytes::from_static(b"k");
        let put = Operation::Put { key: key.clone(), value: Bytes::new() };
        let expire = Operation::Expire { key, expiry: Expiry::After { ttl_ms: 1 << 40 } };
        let write = Command { then: vec![put, expire], ..Command::default() }.encode();
        for _ in 0..3 * TIMERS_PER_CALL {
            store.apply(&write);
            timers.expired_leases(&store, Time(0));
        }
        assert_eq!(timers.ends.len(), timers.ends_by_time.len());
        assert!(timers.ends.len() <= TIMERS_PER_CALL + 2, "{}", timers.ends.len());
    }
}
