//! Rules I17, I19, I20 and I21 of `rules.rs`: the messages that a process has to ignore, how much
//! data it is allowed to keep, the valid reasons for an exit, and which cluster it is allowed to
//! form.

use std::collections::VecDeque;

use raft_core::consensus::Raft;
use raft_core::consensus::event::RoleName;
use raft_core::internal::format::PAGE;
use raft_core::types::{ClusterId, Entry, Index, NodeId, Term, Time};
use raft_core::write::Write;

use super::raft_state::RaftState;
use crate::observers::trace::Exit;
use crate::plan::{Machine, Settings};
use crate::rules::{CheckResult, Rule, ensure};

/// The parts of a replica's state that are compared before and after a message that it must ignore.
/// Only `dropped_messages`, the number of dropped messages, may change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComparedState {
    raft: RaftState,
    leader: Option<NodeId>,
    /// When a follower last heard from its leader. A stale message must not change this time,
    /// because that would delay the next election.
    last_contact: Option<Time>,
    /// On a leader: the state of each follower.
    peers: Vec<Peer>,
    /// How many proposals and reads are not answered yet.
    pending_counts: (usize, usize),
    /// How many messages the replica has dropped.
    dropped_messages: u64,
}

/// What a leader knows about a follower.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Peer {
    id: NodeId,
    matched: Index,
    next: Index,
    inflight_bytes: u64,
    replication_state: &'static str,
    last_contact: Option<Time>,
}

impl ComparedState {
    pub fn of(raft: &Raft, pending_counts: (usize, usize)) -> ComparedState {
        let status = raft.status();
        let peers = status.peers.iter();
        ComparedState {
            raft: RaftState::of(raft),
            leader: status.leader,
            // Left out for a leader, whose last contact with a quorum can change without a message.
            last_contact: status.last_contact.filter(|_| status.role != RoleName::Leader),
            peers: peers
                .map(|it| Peer {
                    id: it.id,
                    matched: it.matched,
                    next: it.next,
                    inflight_bytes: it.inflight_bytes,
                    replication_state: it.replication_state,
                    last_contact: it.last_contact,
                })
                .collect(),
            pending_counts,
            dropped_messages: status.dropped_messages,
        }
    }
}

/// Why a replica has to ignore a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IgnoredBecause {
    /// The message's term is older than the replica's, or so high that no cluster reaches it.
    InvalidTerm,
    /// The message is a vote reply for an earlier election, perhaps from before a restart.
    LateVote,
}

/// I17: a message that has to be ignored changes nothing except the count of dropped messages. For
/// a message with an invalid term, that count must rise by one.
pub fn check_message_was_ignored(
    machine: Machine,
    (message, reason): (&str, IgnoredBecause),
    before: &ComparedState,
    after: &ComparedState,
) -> CheckResult {
    let dropped_messages = match reason {
        IgnoredBecause::InvalidTerm => before.dropped_messages + 1,
        IgnoredBecause::LateVote => after.dropped_messages,
    };
    let expected = ComparedState { dropped_messages, ..before.clone() };
    ensure(*after == expected, Rule::I17, || {
        format!("{machine}: {message} has to be ignored, but changed {before:?} to {after:?}")
    })
}

/// I17: a replica processes only messages of terms that its cluster has reached. A message of a
/// higher term comes from another cluster.
pub fn check_known_term(machine: Machine, term: Term, highest_term: Term) -> CheckResult {
    ensure(term <= highest_term, Rule::I17, || {
        format!(
            "{machine} processes a message of term {term}, but this cluster has only reached \
             term {highest_term}"
        )
    })
}

/// The data that a disk has to keep: its two newest snapshots, and the log after the older of them.
/// The limits on the size of its files (I19) are computed from this.
#[derive(Clone, Debug, Default)]
pub struct RetainedData {
    /// How many bytes were ever written to the log.
    log_bytes_written: u64,
    /// The writes that may still be on the disk, oldest first. A node removes its log files oldest
    /// first, so writes leave this queue only at the front.
    writes: VecDeque<RetainedWrite>,
    /// The three newest durable snapshots, newest first. Recovery may need the first two. The third
    /// is not needed, but its files might still exist.
    snapshot_indexes: [Index; 3],
    /// The size of the largest snapshot.
    snapshot_bytes_max: u64,
}

/// A write to the log that may still be on the disk. A write counts as removed once the third
/// newest snapshot covers that write and all earlier writes.
#[derive(Clone, Copy, Debug)]
struct RetainedWrite {
    /// The index of the last entry in the write. A later truncation of the log does not change it.
    last_index: Index,
    /// How many bytes were written to the log before this write.
    log_offset: u64,
}

impl RetainedData {
    pub fn add_write(&mut self, write: &Write) {
        self.add_entries(&write.entries);
    }

    pub(crate) fn add_entries(&mut self, entries: &[Entry]) {
        if let Some(last) = entries.last() {
            let log_offset = self.log_bytes_written;
            self.writes.push_back(RetainedWrite { last_index: last.index(), log_offset });
        }
        // The log is written in batches of whole pages. A batch has a header of less than a page,
        // and each record in the batch has a header of less than 64 bytes.
        let page = PAGE as u64;
        let record_bytes: u64 = entries.iter().map(|entry| entry.size() + 64).sum();
        self.log_bytes_written += (record_bytes + page).next_multiple_of(page);
    }

    /// Notes the size of a snapshot that was written or received. The file takes up space even if
    /// the snapshot later turns out to be invalid.
    pub fn record_snapshot_size(&mut self, body_bytes: u64) {
        self.snapshot_bytes_max = self.snapshot_bytes_max.max(body_bytes);
    }

    /// Notes that the snapshot that ends at `index` is durable and valid. A second snapshot at the
    /// same index changes nothing.
    pub fn add_durable_snapshot(&mut self, index: Index) {
        if index <= self.snapshot_indexes[0] {
            return;
        }
        self.snapshot_indexes.rotate_right(1);
        self.snapshot_indexes[0] = index;
        while self.writes.front().is_some_and(|write| write.last_index <= self.snapshot_indexes[2])
        {
            self.writes.pop_front();
        }
    }

    /// The largest allowed total size of the log segments.
    pub fn segment_bytes_max(&self, settings: &Settings) -> u64 {
        // Allow for four extra segments: one may have been closed early, one is being written, one
        // is prepared for later use, and one is being removed.
        let extra_segment_bytes = 4 * settings.segment_bytes_max.max(settings.segment_bytes_first);
        self.memory_log_bytes_max(settings) * 2 + extra_segment_bytes
    }

    /// The largest allowed total size of the files on the disk.
    pub fn disk_bytes_max(&self, settings: &Settings) -> u64 {
        // Up to six snapshots: two are needed, one is being written, one is being received, one is
        // being removed, and one may be damaged, or unfinished for lack of space. The factor 2
        // leaves room for headers and checksums.
        let snapshot_bytes = 6 * (2 * self.snapshot_bytes_max + (64 << 10));
        self.segment_bytes_max(settings) + snapshot_bytes
    }

    /// The largest allowed size of the log in memory.
    pub fn memory_log_bytes_max(&self, settings: &Settings) -> u64 {
        // The entry with the first membership was written before the run began, so
        // `log_bytes_written` does not include it.
        const FIRST_MEMBERSHIP_BYTES_MAX: u64 = 4096;
        let discardable_bytes =
            self.writes.front().map_or(self.log_bytes_written, |write| write.log_offset);
        FIRST_MEMBERSHIP_BYTES_MAX + self.log_bytes_written - discardable_bytes
            + settings.retained_bytes_min.max(settings.retained_bytes_max)
            + settings.uncommitted_bytes_max.min(1 << 20)
    }
}

/// I19: `value` does not exceed `limit`. `quantity` names what is counted, for the error message.
pub fn check_bound(machine: Machine, quantity: &str, value: u64, limit: u64) -> CheckResult {
    ensure(value <= limit, Rule::I19, || {
        format!("{machine} has {value} {quantity}, but at most {limit} are allowed")
    })
}

/// Faults that the simulation has injected and that allow a process to exit.
#[derive(Clone, Copy, Debug, Default)]
pub struct InjectedFaults {
    /// The disk of the process was damaged, or swapped for another one.
    pub is_disk_damaged: bool,
    /// The disk has failed or was full.
    pub disk_has_failed: bool,
    /// A file of the process was replaced by a wrong one.
    pub has_wrong_file: bool,
}

/// I20: a process exits only because of an injected fault.
pub fn check_exit(machine: Machine, exit: &Exit, injected: InjectedFaults) -> CheckResult {
    let is_allowed = match exit {
        Exit::Stopped | Exit::Locked => true,
        Exit::Storage(_) | Exit::Restore(_) => injected.is_disk_damaged || injected.disk_has_failed,
        Exit::Damage(_) | Exit::Foreign(_) => injected.is_disk_damaged || injected.has_wrong_file,
        Exit::NewerFormat(_) => injected.has_wrong_file,
    };
    ensure(is_allowed, Rule::I20, || {
        format!("{machine} exits without a fault that explains it: {exit:?}")
    })
}

/// I21: all nodes form or join the same cluster. `known` is the cluster seen so far, if any.
pub fn check_formation(known: Option<ClusterId>, cluster: ClusterId) -> CheckResult {
    let known = known.unwrap_or(cluster);
    ensure(known == cluster, Rule::I21, || {
        format!("cluster {cluster} is formed although {known} exists")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::broken_rule;
    use bytes::Bytes;
    use raft_core::consensus::event::RoleName;
    use raft_core::types::{HardState, LogPosition, Payload, WriteId};

    const MACHINE: Machine = Machine(0);

    fn replica() -> ComparedState {
        ComparedState {
            raft: RaftState {
                hard_state: HardState { term: Term(3), vote: Some(NodeId(1)) },
                role: RoleName::Follower,
                log_start: Index(0),
                snapshot_index: Index(0),
                applied: Index(4),
                committed: Index(4),
                durable: Index(5),
                last: LogPosition::new(Index(5), Term(3)),
            },
            leader: Some(NodeId(2)),
            last_contact: Some(Time(70)),
            peers: vec![Peer {
                id: NodeId(3),
                matched: Index(4),
                next: Index(6),
                inflight_bytes: 0,
                replication_state: "replicate",
                last_contact: Some(Time(60)),
            }],
            pending_counts: (1, 2),
            dropped_messages: 8,
        }
    }

    #[test]
    fn i17_a_message_of_an_older_term_changes_only_a_counter() {
        let check_after = |change: fn(&mut ComparedState)| {
            let mut after = ComparedState { dropped_messages: 9, ..replica() };
            change(&mut after);
            let message = ("vote-reply from n2@2", IgnoredBecause::InvalidTerm);
            check_message_was_ignored(MACHINE, message, &replica(), &after)
        };
        assert!(check_after(|_| {}).is_ok());
        let forbidden_changes: [fn(&mut ComparedState); 10] = [
            |it| it.dropped_messages = 8,
            |it| it.raft.hard_state.vote = Some(NodeId(2)),
            |it| it.raft.role = RoleName::Leader,
            |it| it.raft.committed = Index(5),
            |it| it.raft.last = LogPosition::new(Index(4), Term(3)),
            |it| it.leader = None,
            |it| it.last_contact = Some(Time(71)),
            |it| it.peers[0].matched = Index(5),
            |it| it.peers[0].last_contact = Some(Time(61)),
            |it| it.pending_counts = (0, 2),
        ];
        for change in forbidden_changes {
            assert_eq!(broken_rule(check_after(change)), Rule::I17);
        }
    }

    #[test]
    fn i17_a_message_of_another_cluster_is_not_processed() {
        assert!(check_known_term(MACHINE, Term(3), Term(3)).is_ok());
        assert_eq!(broken_rule(check_known_term(MACHINE, Term(10), Term(3))), Rule::I17);
    }

    fn write(index: u64, bytes: usize) -> Write {
        let command = Payload::Command(Bytes::from(vec![7; bytes]));
        let entry = Entry { position: LogPosition::new(Index(index), Term(1)), payload: command };
        Write {
            id: WriteId(1),
            snapshots: Vec::new(),
            hard_state: None,
            truncate_from: None,
            entries: vec![entry],
        }
    }

    #[test]
    fn i19_retained_data_is_bounded() {
        assert!(check_bound(MACHINE, "waiting inputs", 5, 5).is_ok());
        assert_eq!(broken_rule(check_bound(MACHINE, "waiting inputs", 6, 5)), Rule::I19);
        let settings =
            Settings { retained_bytes_min: 0, uncommitted_bytes_max: 0, ..Settings::default() };
        let mut data = RetainedData::default();
        let (limit_when_empty, disk_limit_when_empty) =
            (data.memory_log_bytes_max(&settings), data.disk_bytes_max(&settings));
        data.add_write(&write(5, 1 << 20));
        let limit_with_one_write = data.memory_log_bytes_max(&settings);
        assert!(
            (1 << 20..2 << 20).contains(&limit_with_one_write),
            "the write has to be retained: {limit_with_one_write}"
        );
        assert!(disk_limit_when_empty + (1 << 20) < data.disk_bytes_max(&settings));
        // The newest snapshot covers the write, but a restart may need the previous snapshot and
        // the log that follows that snapshot.
        data.add_durable_snapshot(Index(5));
        data.add_durable_snapshot(Index(6));
        assert_eq!(data.memory_log_bytes_max(&settings), limit_with_one_write);
        (0..3).for_each(|_| data.add_durable_snapshot(Index(6)));
        assert_eq!(
            data.memory_log_bytes_max(&settings),
            limit_with_one_write,
            "a second snapshot at the same index changes nothing"
        );
        // No snapshot covers index 9, so its write is retained, and so is every later write.
        data.add_write(&write(9, 1 << 20));
        data.add_write(&write(8, 1 << 20));
        data.add_durable_snapshot(Index(7));
        assert!(
            (2 << 20..3 << 20).contains(&data.memory_log_bytes_max(&settings)),
            "two writes stay"
        );
        (9..12).for_each(|at| data.add_durable_snapshot(Index(at)));
        assert_eq!(data.memory_log_bytes_max(&settings), limit_when_empty, "all are covered");
    }

    #[test]
    fn i20_a_process_ends_only_for_a_documented_reason() {
        let text = || "why".to_owned();
        let none = InjectedFaults::default();
        let damaged = InjectedFaults { is_disk_damaged: true, ..none };
        let failing = InjectedFaults { disk_has_failed: true, ..none };
        let wrong_file = InjectedFaults { has_wrong_file: true, ..none };
        for (exit, injected) in [
            (Exit::Stopped, none),
            (Exit::Locked, none),
            (Exit::Storage(text()), failing),
            (Exit::Restore(text()), failing),
            (Exit::Damage(text()), damaged),
            (Exit::Foreign(text()), damaged),
            (Exit::NewerFormat(text()), wrong_file),
        ] {
            assert!(check_exit(MACHINE, &exit, injected).is_ok(), "{exit:?} {injected:?}");
        }
        for (exit, injected) in [
            (Exit::Storage(text()), wrong_file),
            (Exit::Restore(text()), none),
            (Exit::Damage(text()), failing),
            (Exit::Foreign(text()), failing),
        ] {
            assert_eq!(
                broken_rule(check_exit(MACHINE, &exit, injected)),
                Rule::I20,
                "{exit:?} {injected:?}"
            );
        }
    }

    #[test]
    fn i21_nodes_with_the_same_peers_form_one_cluster() {
        let (one, other) = (ClusterId(1), ClusterId(2));
        assert!(check_formation(None, one).is_ok() && check_formation(Some(one), one).is_ok());
        assert_eq!(broken_rule(check_formation(Some(one), other)), Rule::I21);
    }
}
