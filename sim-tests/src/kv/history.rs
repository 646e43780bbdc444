//! The history of a run: the requests of clients with their answers, and the commands in the log.
//!
//! Events are numbered in the order in which they happen. The checkers compare these numbers
//! instead of times, because several events may have the same virtual time.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use kv_service::request::{Answer, Condition, Failure, Outcome, ReadLevel, Request};
use kv_service::store::command::Command;
use raft_core::types::{Index, Term, Time};

use super::moves::MoveEvent;
use crate::app::{LogIndex, OpId};
use crate::plan::{CLUSTERS_MAX, Cluster};

/// All operations of a run, and all commands that were applied.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
    log: Vec<LoggedCommand>,
    /// How many events were recorded.
    event_count: u64,
    answered: HighestAnswered,
    /// For each cluster: the index of its last command in `log`.
    last_logged: [Index; CLUSTERS_MAX as usize],
    /// For each retry key (the id that a client gives to all attempts of one write): the cluster
    /// that carried out the write. Only used if there are several clusters.
    carried_out_in: BTreeMap<Bytes, Cluster>,
}

/// A request of a client, and how it ended.
#[derive(Clone, Debug)]
pub struct Operation {
    pub id: OpId,
    pub client: u32,
    pub request: Request,
    pub begin: Timestamp,
    /// When the client learned the result; `None` while the request is open.
    pub end: Option<Timestamp>,
    pub ending: Ending,
    /// The highest log index and revision in all answers given before this operation began. A
    /// linearizable operation must not be answered from an older state.
    pub answered_before: HighestAnswered,
    /// For a write with a retry key in a run with several clusters: the cluster that carried it
    /// out. The revision in the answer belongs to that cluster, even if another cluster answered a
    /// retry.
    pub carried_out_in: Option<Cluster>,
}

/// When something was recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timestamp {
    /// The sequence number of the event in the history.
    pub order: u64,
    /// The virtual time. Only error messages use it.
    pub time: Time,
}

/// How an operation ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The operation has not ended. A write may take effect now, later or never.
    Open,
    Answered {
        answer: Answer,
        /// For a write, even if its condition failed: the index of its entry. For a read: the
        /// applied index of the store that was read. Only the simulation knows this index; a real
        /// client does not learn it.
        at: LogIndex,
    },
    /// The operation failed. For a write, `outcome` says whether the write may still take effect.
    Failed {
        /// The outcome that the error reported. [`Outcome::Unknown`] if no answer arrived, and
        /// `None` for a read.
        outcome: Option<Outcome>,
    },
}

/// For each cluster, the newest state from which a client has been answered so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HighestAnswered {
    /// For each cluster: the highest index and the highest revision in the answers to writes and
    /// linearizable reads.
    clusters: [(Index, u64); CLUSTERS_MAX as usize],
}

impl HighestAnswered {
    /// The highest index and the highest revision of this cluster.
    pub fn of(&self, cluster: Cluster) -> (Index, u64) {
        self.clusters[usize::from(cluster.0)]
    }

    fn add(&mut self, at: LogIndex, answer: &Answer, revision_cluster: Cluster) {
        let (index, _) = &mut self.clusters[usize::from(at.cluster.0)];
        *index = at.index.max(*index);
        let (_, revision) = &mut self.clusters[usize::from(revision_cluster.0)];
        *revision = revision_of(answer).unwrap_or(0).max(*revision);
    }
}

/// A command in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedCommand {
    pub at: LogIndex,
    pub term: Term,
    /// The bytes that the state machine received.
    pub command: Bytes,
    /// When the first node applied it.
    pub applied: Timestamp,
    /// The steps that this command caused in moves of slots (groups of keys) between clusters.
    pub moves: Vec<MoveEvent>,
}

impl History {
    pub fn begin(&mut self, now: Time, client: u32, request: Request) -> OpId {
        let begin = self.next_timestamp(now);
        let next = u32::try_from(self.operations.len());
        let id = OpId(next.expect("a run has far fewer than 2^32 operations"));
        let (ending, answered_before) = (Ending::Open, self.answered);
        self.operations.push(Operation {
            id,
            client,
            request,
            begin,
            end: None,
            ending,
            answered_before,
            carried_out_in: None,
        });
        id
    }

    /// Records the end of an operation. Each operation may end only once.
    pub fn end(&mut self, now: Time, id: OpId, ending: Ending) {
        let end = self.next_timestamp(now);
        let operation = &mut self.operations[id.0 as usize];
        assert!(operation.end.is_none(), "{id} must end only once");
        assert!(ending != Ending::Open, "{id} must end with a result");
        operation.end = Some(end);
        operation.ending = ending;
        let retry_key = operation.request.retry_key();
        operation.carried_out_in = retry_key.and_then(|key| self.carried_out_in.get(key).copied());
        if let Some((answer, at)) = operation.answered()
            && operation.is_linearizable()
        {
            self.answered.add(at, answer, operation.carried_out_in.unwrap_or(at.cluster));
        }
    }

    /// A copy of the history in which one operation ends differently, to test that a checker
    /// notices the change.
    #[must_use]
    pub fn with_ending(&self, id: OpId, ending: Ending) -> History {
        let mut other = self.clone();
        other.operations[id.0 as usize].ending = ending;
        other
    }

    /// Records the command if this is the first node to apply this index, and returns whether the
    /// command was recorded. The invariants check that all other nodes apply the same command.
    pub fn record_applied(&mut self, now: Time, at: LogIndex, term: Term, command: &Bytes) -> bool {
        let last = &mut self.last_logged[usize::from(at.cluster.0)];
        if at.index <= *last {
            return false;
        }
        *last = at.index;
        let (applied, command) = (self.next_timestamp(now), command.clone());
        self.log.push(LoggedCommand { at, term, command, applied, moves: Vec::new() });
        true
    }

    /// Records the steps of slot moves that the last command caused.
    pub fn note_moves(&mut self, moves: Vec<MoveEvent>) {
        self.log.last_mut().expect("a logged command caused the steps").moves = moves;
    }

    /// Records which of several clusters has carried out the write with this retry key.
    pub fn note_carried_out(&mut self, retry_key: &Bytes, cluster: Cluster) {
        self.carried_out_in.insert(retry_key.clone(), cluster);
    }

    /// Whether more than one cluster has applied commands.
    pub fn has_several_clusters(&self) -> bool {
        1 < self.last_logged.iter().filter(|index| Index::ZERO < **index).count()
    }

    /// All operations, in the order they began.
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    pub fn operation(&self, id: OpId) -> &Operation {
        &self.operations[id.0 as usize]
    }

    /// All commands, in the order in which they were first applied. Their indexes have gaps where
    /// a log has other entries, such as membership changes.
    pub fn log(&self) -> &[LoggedCommand] {
        &self.log
    }

    fn next_timestamp(&mut self, time: Time) -> Timestamp {
        self.event_count += 1;
        Timestamp { order: self.event_count, time }
    }
}

impl Operation {
    /// The answer, and the index at which it took effect, if it was answered.
    pub fn answered(&self) -> Option<(&Answer, LogIndex)> {
        match &self.ending {
            Ending::Answered { answer, at } => Some((answer, *at)),
            Ending::Open | Ending::Failed { .. } => None,
        }
    }

    /// Whether this is an unanswered write that might have taken effect, or still might.
    pub fn may_take_effect(&self) -> bool {
        let is_unknown = match self.ending {
            Ending::Open => true,
            Ending::Failed { outcome } => outcome != Some(Outcome::NotApplied),
            Ending::Answered { .. } => false,
        };
        self.request.is_write() && is_unknown
    }

    /// Whether the operation has to be linearizable: true except for reads that allow stale data.
    pub fn is_linearizable(&self) -> bool {
        match &self.request {
            Request::Get { level, .. } | Request::List { level, .. } => {
                *level == ReadLevel::Linearizable
            }
            Request::Put { .. }
            | Request::Delete { .. }
            | Request::Transaction { .. }
            | Request::Lease { .. }
            | Request::SetMap { .. }
            | Request::Shard(_)
            | Request::Compact { .. } => true,
        }
    }
}

impl Ending {
    /// Converts a result of the service to an `Ending`. `at` is ignored for a failure.
    pub fn of(result: Result<Answer, Failure>, at: LogIndex) -> Ending {
        match result {
            Ok(answer) => Ending::Answered { answer, at },
            Err(failure) => Ending::Failed { outcome: failure.outcome },
        }
    }

    /// The client gave up, or its connection broke after the request was sent.
    pub const LOST: Ending = Ending::Failed { outcome: Some(Outcome::Unknown) };
}

/// The store's revision in an answer, if it has one.
pub fn revision_of(answer: &Answer) -> Option<u64> {
    match answer {
        Answer::Got { revision, .. }
        | Answer::Put { revision, .. }
        | Answer::Deleted { revision, .. }
        | Answer::LeaseRevoked { revision, .. }
        | Answer::ConditionFailed { revision, .. } => Some(*revision),
        Answer::Transaction(result) => Some(result.revision),
        Answer::Listed(listed) => Some(listed.revision),
        Answer::LeaseGranted { .. }
        | Answer::Lease(_)
        | Answer::Leases(_)
        | Answer::MapSet { .. }
        | Answer::Shard(_)
        | Answer::Compacted { .. } => None,
    }
}

/// One line with client, times, request and ending.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { id, client, request, begin, end, ending, .. } = self;
        write!(f, "{id} client {client} [{}..", begin.time)?;
        match end {
            Some(end) => write!(f, "{}]", end.time)?,
            None => f.write_str("]")?,
        }
        match request {
            Request::Get { key, .. } => write!(f, " get {key:?}")?,
            Request::Put { key, value, condition } => {
                write!(f, " put {key:?} = {value:?}")?;
                write_condition(f, condition)?;
            }
            Request::Delete { key, condition } => {
                write!(f, " delete {key:?}")?;
                write_condition(f, condition)?;
            }
            Request::Transaction { command, .. } => match Command::decode(command) {
                Ok(command) => write!(f, " {command:?}")?,
                Err(why) => write!(f, " invalid transaction: {why:?}")?,
            },
            Request::Lease { action, .. } => write!(f, " {action:?}")?,
            Request::List { query, .. } => write!(f, " list {query:?}")?,
            Request::Compact { revision } => write!(f, " compact to {revision}")?,
            Request::SetMap { cluster, .. } => write!(f, " set map of {cluster}")?,
            Request::Shard(request) => write!(f, " {request:?}")?,
        }
        if !self.is_linearizable() {
            f.write_str(" (may be stale)")?;
        }
        match ending {
            Ending::Open => f.write_str(" -> open"),
            Ending::Answered { answer, at } => write!(f, " -> {answer:?} at {at}"),
            Ending::Failed { outcome: Some(Outcome::NotApplied) } => f.write_str(" -> not applied"),
            Ending::Failed { .. } => f.write_str(" -> unknown"),
        }
    }
}

fn write_condition(f: &mut fmt::Formatter<'_>, condition: &Condition) -> fmt::Result {
    if let Some(wanted) = &condition.if_match {
        write!(f, " if {wanted:?}")?;
    }
    if let Some(wanted) = &condition.if_none_match {
        write!(f, " unless {wanted:?}")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(level: ReadLevel) -> Request {
        Request::Get { key: Bytes::from_static(b"k"), revision: None, level }
    }

    fn got(revision: u64, at: u64) -> Ending {
        Ending::Answered { answer: Answer::Got { record: None, revision }, at: Index(at).into() }
    }

    #[test]
    fn an_operation_records_the_newest_state_in_earlier_answers() {
        let mut history = History::default();
        let early = history.begin(Time(1), 0, get(ReadLevel::Linearizable));
        let stale = history.begin(Time(1), 1, get(ReadLevel::Stale { max_stale: None }));
        history.end(Time(1), stale, got(7, 70));
        let first = history.begin(Time(1), 2, get(ReadLevel::Linearizable));
        history.end(Time(1), first, got(3, 30));
        history.end(Time(1), early, got(2, 40));
        let last = history.begin(Time(1), 3, get(ReadLevel::Linearizable));

        let before = |id: OpId| history.operation(id).answered_before.of(Cluster(0));
        assert_eq!(before(early), (Index(0), 0));
        assert_eq!(before(first), (Index(0), 0), "a read that may be stale does not count");
        assert_eq!(before(last), (Index(40), 3));
    }

    #[test]
    fn the_log_has_the_commands_of_the_first_node_to_apply_them() {
        let mut history = History::default();
        for (time, index) in [(1, 2), (2, 1), (3, 2), (4, 5)] {
            let command = Bytes::from(format!("{time}"));
            history.record_applied(Time(time), Index(index).into(), Term(1), &command);
        }
        let seen: Vec<_> =
            history.log().iter().map(|it| (it.at.index.0, it.applied.time.0)).collect();
        assert_eq!(seen, [(2, 1), (5, 4)]);
    }

    #[test]
    fn a_write_without_an_answer_may_take_effect_unless_it_was_refused() {
        let mut history = History::default();
        let delete =
            || Request::Delete { key: Bytes::from_static(b"k"), condition: Condition::default() };
        let ids = [(); 5].map(|()| history.begin(Time(1), 0, delete()));
        let read = history.begin(Time(1), 0, get(ReadLevel::Linearizable));
        history.end(Time(2), ids[1], Ending::LOST);
        history.end(Time(2), ids[2], Ending::Failed { outcome: None });
        history.end(Time(2), ids[3], Ending::Failed { outcome: Some(Outcome::NotApplied) });
        let answer = Answer::Deleted { deleted: 0, revision: 0 };
        history.end(Time(2), ids[4], Ending::Answered { answer, at: Index(1).into() });
        let may = |id: OpId| history.operation(id).may_take_effect();
        assert_eq!(ids.map(may), [true, true, true, false, false]);
        assert!(!may(read));
    }

    #[test]
    #[should_panic(expected = "op0 must end only once")]
    fn an_operation_ends_once() {
        let mut history = History::default();
        let id = history.begin(Time(1), 0, get(ReadLevel::Linearizable));
        history.end(Time(1), id, Ending::LOST);
        history.end(Time(1), id, Ending::LOST);
    }
}
