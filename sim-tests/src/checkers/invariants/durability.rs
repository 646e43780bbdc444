//! Two of the rules in `rules.rs`. I9: no message says that data is durable before the disk has
//! synced it. I14: a process that starts finds all synced data on its disk.

use raft_core::message::{AppendResult, Body, Message};
use raft_core::types::{HardState, Index, LogPosition, NodeId};
use raft_core::write::{Recovered, SnapshotWrite, Write};

use super::ledger::LogPositions;
use super::raft_state::{RaftState, check_hard_state};
use crate::disk::WrongFile;
use crate::plan::Machine;
use crate::rules::{CheckResult, Rule, ensure};

/// The data that a disk has synced.
#[derive(Clone, Debug, Default)]
pub struct Durable {
    pub hard_state: HardState,
    pub log: LogPositions,
    /// The last entry of a snapshot that came from the leader and is synced, but has not replaced
    /// the log yet.
    pub installing: Option<LogPosition>,
}

impl Durable {
    /// The state of the disk right after a process has started and read `recovered` from it.
    pub fn from_recovered(recovered: &Recovered, log: LogPositions) -> Durable {
        Durable { hard_state: recovered.hard_state, log, installing: None }
    }

    /// Records that `write` has been synced.
    pub fn persist(&mut self, write: &Write) {
        for operation in &write.snapshots {
            if let SnapshotWrite::Install(meta) = operation {
                self.installing = Some(meta.position);
            }
        }
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
        if let Some(from) = write.truncate_from {
            self.log.truncate(from);
        }
        write.entries.iter().for_each(|entry| self.log.push(entry.position));
    }

    /// I7 and I14: a process that starts finds the term, the vote and all entries that were synced.
    ///
    /// `issued` is the log after all writes, synced or not. A synced entry that is not in `issued`
    /// is allowed to be missing, because a truncation can reach the disk without a sync.
    ///
    /// The rule also applies to damaged disks: all damage that the simulation causes is detectable,
    /// so the process must refuse to start if data is lost. A wiped disk gets a new node id, so
    /// none of its earlier data is expected.
    pub fn check_recovered(
        &self,
        node: NodeId,
        found: &Recovered,
        issued: &LogPositions,
    ) -> CheckResult {
        check_hard_state(node, self.hard_state, found.hard_state)?;
        let last = self.log.last_common(issued);
        let snapshot = found.snapshot.as_ref().map(|meta| meta.position).unwrap_or_default();
        // An entry with a higher index than the snapshot's, but a lower term, conflicts with the
        // snapshot. Installing the snapshot removes such an entry, so it may be missing.
        let is_recovered = last.index <= snapshot.index
            || last.term < snapshot.term
            || found.entries.iter().any(|entry| entry.position == last)
            || found.log_start == last;
        ensure(is_recovered, Rule::I14, || {
            let end = found.entries.last().map_or(found.log_start, |entry| entry.position);
            format!(
                "{node} had synced {last}, but recovered only up to {end} (snapshot {snapshot})"
            )
        })
    }
}

/// I14: reading a disk twice gives the same data. Only entries that a snapshot covers may be
/// missing the second time: the first recovery may have removed them.
pub fn check_second_recovery(node: NodeId, first: &Recovered, second: &Recovered) -> CheckResult {
    let covered = first.snapshot.as_ref().map(|meta| meta.position.index).unwrap_or_default();
    let start = second.log_start;
    let expected = first.entries.iter().filter(|entry| start.index < entry.index());
    let is_same = (first.hard_state, &first.snapshot) == (second.hard_state, &second.snapshot)
        && first.log_start <= start
        && (start == first.log_start || start.index <= covered)
        && expected.eq(&second.entries);
    ensure(is_same, Rule::I14, || {
        let end = |it: &Recovered| it.entries.last().map_or(it.log_start, |entry| entry.position);
        let describe = |it: &Recovered| {
            let snapshot = it.snapshot.as_ref().map(|meta| meta.position).unwrap_or_default();
            format!("{:?}, {}..{}, snapshot {snapshot}", it.hard_state, it.log_start, end(it))
        };
        format!(
            "{node} recovered {} the first time, but {} the second time",
            describe(first),
            describe(second)
        )
    })
}

/// I14: called when a node has started although a fault had replaced one of its files with a wrong
/// file (see `disk.rs`). That is allowed only for files that recovery can safely ignore.
pub fn check_start_with_wrong_file(machine: Machine, wrong: WrongFile) -> CheckResult {
    ensure(!wrong.must_be_refused(), Rule::I14, || {
        let WrongFile { kind, origin, .. } = wrong;
        format!("{machine} starts although one of its files ({kind:?}) is wrong: {origin:?}")
    })
}

/// I14: a node that has to refuse a wrong file leaves that file unchanged.
pub fn check_wrong_file_unchanged(
    machine: Machine,
    wrong: WrongFile,
    is_unchanged: bool,
) -> CheckResult {
    ensure(!wrong.must_be_refused() || is_unchanged, Rule::I14, || {
        let WrongFile { kind, origin, .. } = wrong;
        format!("{machine} changed a wrong file that it had to refuse ({kind:?}, {origin:?})")
    })
}

/// I9: if a message says that a vote or entries are durable, the sender's disk has synced them.
pub fn check_message(message: &Message, disk: &Durable) -> CheckResult {
    let Message { from, to, term, body, .. } = message;
    let matched = match body {
        Body::VoteReply { granted: true } => {
            let vote = HardState { term: *term, vote: Some(*to) };
            return ensure(disk.hard_state == vote, Rule::I9, || {
                format!("{from} votes for {to}@{term}, but its disk holds {:?}", disk.hard_state)
            });
        }
        Body::AppendReply { result: AppendResult::Matched(matched) } => *matched,
        Body::HeartbeatReply { matched, .. } => *matched,
        Body::SnapshotReply { position, next_offset: None } => position.index,
        _ => return Ok(()),
    };
    if matched == Index::ZERO {
        return Ok(());
    }
    let last = disk.log.last().index.max(disk.installing.map_or(Index::ZERO, |at| at.index));
    ensure(matched <= last, Rule::I9, || {
        format!("{from} acknowledges {matched}, but its disk ends at {last}")
    })?;
    ensure(*term <= disk.hard_state.term, Rule::I9, || {
        let term_on_disk = disk.hard_state.term;
        format!(
            "{from} acknowledges {matched} in term {term}, but its disk holds term {term_on_disk}"
        )
    })
}

/// I9: a node leads only after its own vote is durable.
pub fn check_leader(node: NodeId, now: &RaftState, disk: &Durable) -> CheckResult {
    let vote = HardState { term: now.hard_state.term, vote: Some(node) };
    ensure(disk.hard_state == vote, Rule::I9, || {
        format!("{node} leads term {}, but its disk holds {:?}", vote.term, disk.hard_state)
    })
}

/// I9: all entries that the replica considers synced are synced.
pub fn check_durable_index(node: NodeId, now: &RaftState, disk: &Durable) -> CheckResult {
    let last = disk.log.last().index;
    ensure(now.durable <= last, Rule::I9, || {
        format!("{node} believes {} to be synced, but its disk ends at {last}", now.durable)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{FileKind, Origin};
    use raft_core::types::{Term, WriteId};
    use raft_core::write::SnapshotMeta;

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition::new(Index(index), Term(term))
    }

    fn disk() -> Durable {
        let mut log = LogPositions::new(LogPosition::ORIGIN);
        (1..=5).for_each(|index| log.push(at(index, 2)));
        Durable {
            hard_state: HardState { term: Term(2), vote: Some(NodeId(2)) },
            log,
            installing: None,
        }
    }

    fn message(term: u64, body: Body) -> Message {
        Message { from: NodeId(1), to: NodeId(2), term: Term(term), id: 1, body }
    }

    fn matched(index: u64) -> Body {
        Body::AppendReply { result: AppendResult::Matched(Index(index)) }
    }

    #[test]
    fn i9_a_vote_is_sent_after_its_sync() {
        assert!(check_message(&message(2, Body::VoteReply { granted: true }), &disk()).is_ok());
        assert!(check_message(&message(3, Body::VoteReply { granted: false }), &disk()).is_ok());
        let early = check_message(&message(3, Body::VoteReply { granted: true }), &disk());
        assert_eq!(early.expect_err("term 3 is not on the disk").rule, Rule::I9);
    }

    #[test]
    fn i9_an_acknowledgement_is_sent_after_its_sync() {
        assert!(check_message(&message(2, matched(5)), &disk()).is_ok());
        assert_eq!(
            check_message(&message(2, matched(6)), &disk()).expect_err("6 is not on the disk").rule,
            Rule::I9
        );
        assert_eq!(
            check_message(&message(3, matched(5)), &disk())
                .expect_err("term 3 is not on the disk")
                .rule,
            Rule::I9
        );
        let (received, applied) = (Index(9), Index(5));
        let heartbeat_reply =
            |matched| Body::HeartbeatReply { round: 1, matched, received, applied };
        assert!(check_message(&message(3, heartbeat_reply(Index::ZERO)), &disk()).is_ok());
        assert!(check_message(&message(2, heartbeat_reply(Index(6))), &disk()).is_err());
        let complete = Body::SnapshotReply { position: at(7, 2), next_offset: None };
        assert!(check_message(&message(2, complete), &disk()).is_err());
    }

    #[test]
    fn i9_a_node_leads_only_after_its_vote_is_durable() {
        let now = RaftState {
            hard_state: HardState { term: Term(2), vote: Some(NodeId(2)) },
            role: raft_core::consensus::event::RoleName::Leader,
            start: Index(0),
            snapshot: Index(0),
            applied: Index(0),
            committed: Index(0),
            durable: Index(5),
            last: at(6, 2),
        };
        assert!(check_leader(NodeId(2), &now, &disk()).is_ok());
        assert!(check_durable_index(NodeId(2), &now, &disk()).is_ok());
        let vote = HardState { term: Term(1), vote: None };
        let early = check_leader(NodeId(2), &now, &Durable { hard_state: vote, ..disk() });
        assert_eq!(early.expect_err("the vote is not on the disk").rule, Rule::I9);
        let ahead =
            check_durable_index(NodeId(2), &RaftState { durable: Index(6), ..now }, &disk());
        assert_eq!(ahead.expect_err("6 is not on the disk").rule, Rule::I9);
    }

    #[test]
    fn i14_a_start_finds_what_was_synced() {
        let entry = |index| raft_core::types::Entry {
            position: at(index, 2),
            payload: raft_core::types::Payload::Noop,
        };
        let found = |last: u64| Recovered {
            hard_state: disk().hard_state,
            entries: (1..=last).map(entry).collect(),
            ..Recovered::default()
        };
        let check = |found: &Recovered| disk().check_recovered(NodeId(1), found, &disk().log);
        assert!(check(&found(5)).is_ok() && check(&found(6)).is_ok());
        assert_eq!(check(&found(4)).expect_err("5 is gone").rule, Rule::I14);
        let forgotten = Recovered { hard_state: HardState::default(), ..found(5) };
        assert_eq!(check(&forgotten).expect_err("the vote is gone").rule, Rule::I7);
        // A write that truncates the log from 4 on was not synced yet: 4 and 5 are allowed to be
        // gone, but 3 must be found.
        let mut issued = disk().log;
        issued.truncate(Index(4));
        issued.push(at(4, 3));
        assert!(disk().check_recovered(NodeId(1), &found(3), &issued).is_ok());
        let short = disk().check_recovered(NodeId(1), &found(2), &issued);
        assert_eq!(short.expect_err("3 is gone").rule, Rule::I14);
    }

    #[test]
    fn i14_a_second_recovery_finds_the_same_data_as_the_first() {
        let found = |term| Recovered {
            hard_state: HardState { term: Term(term), vote: None },
            ..Recovered::default()
        };
        let entry = |index| raft_core::types::Entry {
            position: at(index, 2),
            payload: raft_core::types::Payload::Noop,
        };
        let log = |from, to| Recovered {
            log_start: at(from, 2),
            entries: (from + 1..=to).map(entry).collect(),
            snapshot: Some(SnapshotMeta { position: at(4, 2), ..SnapshotMeta::default() }),
            ..found(3)
        };
        let check_both =
            |first: &Recovered, second: &Recovered| check_second_recovery(NodeId(1), first, second);
        assert!(check_both(&found(3), &found(3)).is_ok());
        assert!(check_both(&log(2, 6), &log(2, 6)).is_ok());
        assert!(check_both(&log(2, 6), &log(4, 6)).is_ok(), "a snapshot covers what is gone");
        for (first, second) in [
            (found(3), found(4)),
            (log(2, 6), log(5, 6)),
            (log(2, 6), log(2, 5)),
            (log(4, 6), log(2, 6)),
            (log(2, 6), Recovered { snapshot: None, ..log(2, 6) }),
        ] {
            assert_eq!(check_both(&first, &second).expect_err("they differ").rule, Rule::I14);
        }
    }

    #[test]
    fn a_write_changes_what_is_durable() {
        let mut disk = disk();
        let hard_state = HardState { term: Term(4), vote: None };
        disk.persist(&Write {
            id: WriteId(1),
            snapshots: Vec::new(),
            hard_state: Some(hard_state),
            truncate_from: Some(Index(3)),
            entries: Vec::new(),
        });
        assert_eq!((disk.hard_state, disk.log.last()), (hard_state, at(2, 2)));
    }

    #[test]
    fn i14_a_wrong_file_is_refused_and_left_alone() {
        let machine = Machine(0);
        let wrong = |kind, origin| WrongFile { fault: 0, kind, origin };
        let segment = wrong(FileKind::Wal, Origin::BuggyProgram);
        let foreign = wrong(FileKind::Snapshot, Origin::Cluster);
        let snapshot = wrong(FileKind::Snapshot, Origin::BuggyProgram);
        // A node may start from an older snapshot, and later remove the wrong one.
        assert!(check_start_with_wrong_file(machine, snapshot).is_ok());
        assert!(check_wrong_file_unchanged(machine, snapshot, false).is_ok());
        for file in [segment, foreign] {
            let changed = check_wrong_file_unchanged(machine, file, false);
            assert_eq!(
                check_start_with_wrong_file(machine, file).expect_err("must be refused").rule,
                Rule::I14
            );
            assert_eq!(changed.expect_err("the file was changed").rule, Rule::I14);
            assert!(check_wrong_file_unchanged(machine, file, true).is_ok());
        }
    }
}
