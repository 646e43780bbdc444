//! Rules I17, I19, I20 and I21 of `rules.rs`: the messages that a process has to ignore, how much
//! data it is allowed to keep, the valid reasons for an exit, and which cluster it is allowed to
//! form.

use std::collections::VecDeque;

use raft_core::consensus::Raft;
use raft_core::consensus::event::RoleName;
use raft_core::storage::format::PAGE;
use raft_core::types::{ClusterId, Index, NodeId, Term, Time};
use raft_core::write::Write;

use super::raft_state::RaftState;
use crate::observers::trace::Exit;
use crate::plan::{Machine, Settings};
use crate::rules::{CheckResult, Rule, ensure};

/// The parts of a replica's state that are compared before and after a message that it must ignore.
/// Only `dropped`, the number of dropped messages, may change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaState {
    raft: RaftState,
    leader: Option<NodeId>,
    /// When a follower last heard from its leader. A stale message must not change this time,
    /// because that would delay the next election.
    contact: Option<Time>,
    /// On a leader: the state of each follower.
    peers: Vec<Peer>,
    /// How many proposals and reads are not answered yet.
    pending: (usize, usize),
    /// How many messages the replica has dropped.
    dropped: u64,
}

/// What a leader knows about a follower.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Peer {
    id: NodeId,
    matched: Index,
    next: Index,
    inflight_bytes: u64,
    state: &'static str,
    contact: Option<Time>,
}

impl ReplicaState {
    pub fn of(raft: &Raft, pending: (usize, usize)) -> ReplicaState {
        let status = raft.status();
        let peers = status.peers.iter();
        ReplicaState {
            raft: RaftState::of(raft),
            leader: status.leader,
            // Left out for a leader, whose last contact with a quorum can change without a message.
            contact: status.contact.filter(|_| status.role != RoleName::Leader),
            peers: peers
                .map(|it| Peer {
                    id: it.id,
                    matched: it.matched,
                    next: it.next,
                    inflight_bytes: it.inflight_bytes,
                    state: it.state,
                    contact: it.contact,
                })
                .collect(),
            pending,
            dropped: status.dropped,
        }
    }
}

/// Why a replica has to ignore a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IgnoredBecause {
    /// The message's term is older than the replica's, or so high that no cluster reaches it.
    Term,
    /// The message answers an earlier campaign, perhaps from before a restart.
    LateVote,
}

/// I17: this message changed nothing. For a message with a wrong term, the count of dropped
/// messages must rise by one.
pub fn check_ignored(
    machine: Machine,
    (message, because): (&str, IgnoredBecause),
    before: &ReplicaState,
    after: &ReplicaState,
) -> CheckResult {
    let dropped = match because {
        IgnoredBecause::Term => before.dropped + 1,
        IgnoredBecause::LateVote => after.dropped,
    };
    let expected = ReplicaState { dropped, ..before.clone() };
    ensure(*after == expected, Rule::I17, || {
        format!("{machine}: {message} has to be ignored, but changed {before:?} to {after:?}")
    })
}

/// I17: no replica processes a message of a term that its cluster has not reached. Such a message
/// comes from another cluster.
pub fn check_known_term(machine: Machine, term: Term, highest: Term) -> CheckResult {
    ensure(term <= highest, Rule::I17, || {
        format!(
            "{machine} processes a message of term {term}, but this cluster has only reached \
             term {highest}"
        )
    })
}

/// The data that a disk has to keep: its two newest snapshots, and the log after the older of them.
/// The limits on the size of its files (I19) are computed from this.
#[derive(Clone, Debug, Default)]
pub struct RetainedData {
    /// How many bytes were ever written to the log.
    log_bytes_written: u64,
    /// The writes that have to be kept, in order. Files are removed in this order, so everything
    /// after a kept write is kept too.
    writes: VecDeque<RetainedWrite>,
    /// The three newest durable snapshots, newest first. Recovery may need the first two. The third
    /// is not needed, but its files might still exist.
    snapshots: [Index; 3],
    /// The size of the largest snapshot.
    snapshot_bytes_max: u64,
}

/// A write to the log that at least one of the three snapshots does not cover.
#[derive(Clone, Copy, Debug)]
struct RetainedWrite {
    /// The highest index in the write, even if that entry has been truncated.
    highest: Index,
    /// How many bytes were written to the log before this write.
    written_before: u64,
}

impl RetainedData {
    pub fn add_write(&mut self, write: &Write) {
        if let Some(last) = write.entries.last() {
            let written_before = self.log_bytes_written;
            self.writes.push_back(RetainedWrite { highest: last.index(), written_before });
        }
        // The log is written in batches of whole pages. A batch has a header of less than a page,
        // and each record in it a header of less than 64 bytes.
        let page = PAGE as u64;
        let entries: u64 = write.entries.iter().map(|entry| entry.size() + 64).sum();
        self.log_bytes_written += (entries + page).next_multiple_of(page);
    }

    /// Notes that a snapshot of this size was written or received. The snapshot might still turn
    /// out to be invalid.
    pub fn add_snapshot_file(&mut self, body_bytes: u64) {
        self.snapshot_bytes_max = self.snapshot_bytes_max.max(body_bytes);
    }

    /// Notes that the snapshot up to index `at` is durable and valid. A second snapshot at the same
    /// index changes nothing.
    pub fn add_snapshot(&mut self, at: Index) {
        if at <= self.snapshots[0] {
            return;
        }
        self.snapshots.rotate_right(1);
        self.snapshots[0] = at;
        while self.writes.front().is_some_and(|write| write.highest <= self.snapshots[2]) {
            self.writes.pop_front();
        }
    }

    /// The largest allowed total size of the log segments.
    pub fn segment_bytes_max(&self, settings: &Settings) -> u64 {
        // Allow for four extra segments: one may have been closed early, one is being written, one
        // is prepared for later use, and one is being removed.
        let segments = 4 * settings.segment_bytes_max.max(settings.segment_bytes_first);
        self.log_bytes_max(settings) * 2 + segments
    }

    /// The largest allowed total size of the files on the disk.
    pub fn disk_bytes_max(&self, settings: &Settings) -> u64 {
        // Up to six snapshots: two are needed, one is being written, one is being received, one is
        // being removed, and one may be damaged, or unfinished for lack of space. The factor 2
        // leaves room for headers and checksums.
        let snapshots = 6 * (2 * self.snapshot_bytes_max + (64 << 10));
        self.segment_bytes_max(settings) + snapshots
    }

    /// The largest allowed size of the log in memory.
    pub fn log_bytes_max(&self, settings: &Settings) -> u64 {
        // The entry with the first membership was written before the run began.
        const FIRST_MEMBERSHIP_BYTES_MAX: u64 = 4096;
        let before =
            self.writes.front().map_or(self.log_bytes_written, |write| write.written_before);
        FIRST_MEMBERSHIP_BYTES_MAX + self.log_bytes_written - before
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
    pub damaged: bool,
    /// The disk has failed or was full.
    pub disk_has_failed: bool,
    /// A file of the process was replaced by a wrong one.
    pub wrong_file: bool,
}

/// I20: a process exits only because of an injected fault.
pub fn check_exit(machine: Machine, exit: &Exit, injected: InjectedFaults) -> CheckResult {
    let is_allowed = match exit {
        Exit::Stopped | Exit::Locked => true,
        Exit::Storage(_) | Exit::Restore(_) => injected.damaged || injected.disk_has_failed,
        Exit::Damage(_) | Exit::Foreign(_) => injected.damaged || injected.wrong_file,
        Exit::NewerFormat(_) => injected.wrong_file,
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
    use raft_core::types::{Entry, HardState, LogPosition, Payload, WriteId};

    const ONE: Machine = Machine(0);

    fn replica() -> ReplicaState {
        ReplicaState {
            raft: RaftState {
                hard_state: HardState { term: Term(3), vote: Some(NodeId(1)) },
                role: RoleName::Follower,
                start: Index(0),
                snapshot: Index(0),
                applied: Index(4),
                committed: Index(4),
                durable: Index(5),
                last: LogPosition::new(Index(5), Term(3)),
            },
            leader: Some(NodeId(2)),
            contact: Some(Time(70)),
            peers: vec![Peer {
                id: NodeId(3),
                matched: Index(4),
                next: Index(6),
                inflight_bytes: 0,
                state: "replicate",
                contact: Some(Time(60)),
            }],
            pending: (1, 2),
            dropped: 8,
        }
    }

    #[test]
    fn i17_a_message_of_an_older_term_changes_only_a_counter() {
        let after = |change: fn(&mut ReplicaState)| {
            let mut after = ReplicaState { dropped: 9, ..replica() };
            change(&mut after);
            let message = ("vote-reply from n2@2", IgnoredBecause::Term);
            check_ignored(ONE, message, &replica(), &after)
        };
        assert!(after(|_| {}).is_ok());
        let bad: [fn(&mut ReplicaState); 10] = [
            |it| it.dropped = 8,
            |it| it.raft.hard_state.vote = Some(NodeId(2)),
            |it| it.raft.role = RoleName::Leader,
            |it| it.raft.committed = Index(5),
            |it| it.raft.last = LogPosition::new(Index(4), Term(3)),
            |it| it.leader = None,
            |it| it.contact = Some(Time(71)),
            |it| it.peers[0].matched = Index(5),
            |it| it.peers[0].contact = Some(Time(61)),
            |it| it.pending = (0, 2),
        ];
        for change in bad {
            assert_eq!(broken_rule(after(change)), Rule::I17);
        }
    }

    #[test]
    fn i17_a_message_of_another_cluster_is_not_processed() {
        assert!(check_known_term(ONE, Term(3), Term(3)).is_ok());
        assert_eq!(broken_rule(check_known_term(ONE, Term(10), Term(3))), Rule::I17);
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
        assert!(check_bound(ONE, "waiting inputs", 5, 5).is_ok());
        assert_eq!(broken_rule(check_bound(ONE, "waiting inputs", 6, 5)), Rule::I19);
        let settings =
            Settings { retained_bytes_min: 0, uncommitted_bytes_max: 0, ..Settings::default() };
        let mut retained = RetainedData::default();
        let (limit_when_empty, disk_limit_when_empty) =
            (retained.log_bytes_max(&settings), retained.disk_bytes_max(&settings));
        retained.add_write(&write(5, 1 << 20));
        let one = retained.log_bytes_max(&settings);
        assert!((1 << 20..2 << 20).contains(&one), "the write has to be retained: {one}");
        assert!(disk_limit_when_empty + (1 << 20) < retained.disk_bytes_max(&settings));
        // The newest snapshot covers the write, but a start may need the previous snapshot and the
        // log that follows it.
        retained.add_snapshot(Index(5));
        retained.add_snapshot(Index(6));
        assert_eq!(retained.log_bytes_max(&settings), one);
        (0..3).for_each(|_| retained.add_snapshot(Index(6)));
        assert_eq!(
            retained.log_bytes_max(&settings),
            one,
            "a second snapshot at the same index changes nothing"
        );
        // Entries above the snapshots stay, and so does everything written after them.
        retained.add_write(&write(9, 1 << 20));
        retained.add_write(&write(8, 1 << 20));
        retained.add_snapshot(Index(7));
        assert!((2 << 20..3 << 20).contains(&retained.log_bytes_max(&settings)), "two writes stay");
        (9..12).for_each(|at| retained.add_snapshot(Index(at)));
        assert_eq!(retained.log_bytes_max(&settings), limit_when_empty, "all are covered");
    }

    #[test]
    fn i20_a_process_ends_only_for_a_documented_reason() {
        let text = || "why".to_owned();
        let none = InjectedFaults::default();
        let damaged = InjectedFaults { damaged: true, ..none };
        let failing = InjectedFaults { disk_has_failed: true, ..none };
        let wrong_file = InjectedFaults { wrong_file: true, ..none };
        for (exit, injected) in [
            (Exit::Stopped, none),
            (Exit::Locked, none),
            (Exit::Storage(text()), failing),
            (Exit::Restore(text()), failing),
            (Exit::Damage(text()), damaged),
            (Exit::Foreign(text()), damaged),
            (Exit::NewerFormat(text()), wrong_file),
        ] {
            assert!(check_exit(ONE, &exit, injected).is_ok(), "{exit:?} {injected:?}");
        }
        for (exit, injected) in [
            (Exit::Storage(text()), wrong_file),
            (Exit::Restore(text()), none),
            (Exit::Damage(text()), failing),
            (Exit::Foreign(text()), failing),
        ] {
            assert_eq!(
                broken_rule(check_exit(ONE, &exit, injected)),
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
