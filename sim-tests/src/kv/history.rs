//! The history of a run: the requests of clients with their answers, and the commands in the log.
//!
//! Events are numbered in the order in which they happen. The checkers compare these numbers
//! instead of times, because several events may have the same virtual time.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use kv_api::failure::{Failure, Outcome};
use kv_api::keys::ReadLevel;
use kv_service::request::{Answer, Condition, Request};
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
    highest_answered: HighestAnswered,
    /// For each cluster: the Raft log index of its last recorded command.
    last_logged_index: [Index; CLUSTERS_MAX as usize],
    /// For each idempotency key (the id that a client gives to all attempts of one write): the
    /// cluster that carried out the write. Only used if there are several clusters.
    cluster_by_idempotency_key: BTreeMap<Bytes, Cluster>,
}

/// A request of a client, and how it ended.
#[derive(Clone, Debug)]
pub struct Operation {
    pub id: OpId,
    pub client: u32,
    pub request: Request,
    pub begin: Timestamp,
    /// The moment at which the client learned the result; `None` while the request is in progress.
    pub end: Option<Timestamp>,
    pub ending: Ending,
    /// The highest log index and revision in all answers given before this operation began. A
    /// linearizable operation must not be answered from an older state.
    pub highest_answered_before: HighestAnswered,
    /// The cluster that carried out the write. Set only for a write with an idempotency key, in a
    /// run with several clusters. This can differ from the cluster that answered: if the slot moves
    /// from A to B after the write, B answers a retry with A's stored answer, which contains a
    /// revision of A.
    pub carried_out_in: Option<Cluster>,
}

/// The moment at which an event was recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timestamp {
    /// The sequence number of the event in the history.
    pub sequence_number: u64,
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
        /// For a write: the index of its log entry (a write whose condition failed has one too).
        /// For a read: the applied index of the store that was read. Only the simulation knows this
        /// index; a real client does not learn it.
        at: LogIndex,
    },
    /// The operation failed. For a write, `outcome` says whether the write may still take effect.
    Failed {
        /// The outcome that the error reported. [`Outcome::Unknown`] if no answer arrived, and
        /// `None` for a read.
        outcome: Option<Outcome>,
    },
}

/// For each cluster, the highest log index and revision in the answers that clients have got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HighestAnswered {
    /// Indexed by cluster. Only the answers to writes and to linearizable reads count.
    clusters: [(Index, u64); CLUSTERS_MAX as usize],
}

impl HighestAnswered {
    /// The highest index and the highest revision of this cluster.
    pub fn index_and_revision(&self, cluster: Cluster) -> (Index, u64) {
        self.clusters[usize::from(cluster.0)]
    }

    fn record_answer(&mut self, at: LogIndex, answer: &Answer, revision_cluster: Cluster) {
        let (index, _) = &mut self.clusters[usize::from(at.cluster.0)];
        *index = at.index.max(*index);
        let (_, revision) = &mut self.clusters[usize::from(revision_cluster.0)];
        *revision = revision_of(answer).unwrap_or(0).max(*revision);
    }
}

/// A command in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedCommand {
    pub log_index: LogIndex,
    pub term: Term,
    /// The bytes that the state machine received.
    pub command: Bytes,
    /// The moment at which any node first applied the command.
    pub first_applied_at: Timestamp,
    /// The steps of slot moves that this command caused. A slot move transfers a group of keys to
    /// another cluster.
    pub moves: Vec<MoveEvent>,
}

impl History {
    pub fn begin(&mut self, now: Time, client: u32, request: Request) -> OpId {
        let begin = self.next_timestamp(now);
        let next_id = u32::try_from(self.operations.len());
        let id = OpId(next_id.expect("a run has far fewer than 2^32 operations"));
        let (ending, highest_answered_before) = (Ending::Open, self.highest_answered);
        self.operations.push(Operation {
            id,
            client,
            request,
            begin,
            end: None,
            ending,
            highest_answered_before,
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
        let idempotency_key = operation.request.idempotency_key();
        operation.carried_out_in =
            idempotency_key.and_then(|key| self.cluster_by_idempotency_key.get(key).copied());
        if let Some((answer, at)) = operation.answer_and_index()
            && operation.is_linearizable()
        {
            self.highest_answered.record_answer(
                at,
                answer,
                operation.carried_out_in.unwrap_or(at.cluster),
            );
        }
    }

    /// A copy of the history in which one operation ends differently, to test that a checker
    /// notices the change.
    #[must_use]
    pub fn with_ending(&self, id: OpId, ending: Ending) -> History {
        let mut copy = self.clone();
        copy.operations[id.0 as usize].ending = ending;
        copy
    }

    /// Call this whenever a node applies a command. If the node is the first to apply this index,
    /// records the command and returns true. Recording each index once is enough, because the
    /// invariant checkers verify that all nodes apply the same command at an index.
    pub fn record_applied(
        &mut self,
        now: Time,
        log_index: LogIndex,
        term: Term,
        command: &Bytes,
    ) -> bool {
        let last = &mut self.last_logged_index[usize::from(log_index.cluster.0)];
        if log_index.index <= *last {
            return false;
        }
        *last = log_index.index;
        let (first_applied_at, command) = (self.next_timestamp(now), command.clone());
        self.log.push(LoggedCommand {
            log_index,
            term,
            command,
            first_applied_at,
            moves: Vec::new(),
        });
        true
    }

    /// Records the steps of slot moves that the last command caused.
    pub fn record_moves(&mut self, moves: Vec<MoveEvent>) {
        self.log.last_mut().expect("a logged command caused the steps").moves = moves;
    }

    /// Records which of several clusters has carried out the write with this idempotency key.
    pub fn record_carried_out(&mut self, idempotency_key: &Bytes, cluster: Cluster) {
        self.cluster_by_idempotency_key.insert(idempotency_key.clone(), cluster);
    }

    /// Whether more than one cluster has applied commands.
    pub fn has_several_clusters(&self) -> bool {
        1 < self.last_logged_index.iter().filter(|index| Index::ZERO < **index).count()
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
        Timestamp { sequence_number: self.event_count, time }
    }
}

impl Operation {
    /// The answer, and the log index at which the operation took effect; `None` without an answer.
    pub fn answer_and_index(&self) -> Option<(&Answer, LogIndex)> {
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

    /// Whether the operation has to be linearizable: true except for reads that allow stale data
    /// or name a revision.
    pub fn is_linearizable(&self) -> bool {
        match &self.request {
            Request::Get { level, revision, .. } | Request::List { level, revision, .. } => {
                *level == ReadLevel::Linearizable && revision.is_none()
            }
            Request::Put { .. }
            | Request::Delete { .. }
            | Request::Transaction { .. }
            | Request::Lease { .. }
            | Request::Upload { .. }
            | Request::Rights(_)
            | Request::SetMap { .. }
            | Request::Shard(_)
            | Request::Compact { .. } => true,
        }
    }
}

impl Ending {
    /// Converts a result of the service to an `Ending`. `at` is ignored for a failure.
    pub fn from_result(result: Result<Answer, Failure>, at: LogIndex) -> Ending {
        match result {
            Ok(answer) => Ending::Answered { answer, at },
            Err(failure) => Ending::Failed { outcome: failure.outcome },
        }
    }

    /// The client gave up, or its connection broke after the request was sent.
    pub const ANSWER_LOST: Ending = Ending::Failed { outcome: Some(Outcome::Unknown) };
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
            Request::Transaction { command, .. } => write!(f, " {command:?}")?,
            Request::Upload { .. } | Request::Rights(_) => write!(f, " {:?}", self.request)?,
            Request::Lease { action, .. } => write!(f, " {action:?}")?,
            Request::List { query, .. } => write!(f, " list {query:?}")?,
            Request::Compact { revision } => write!(f, " compact to {revision}")?,
            Request::SetMap { cluster, .. } => write!(f, " set map of {cluster}")?,
            Request::Shard(request) => write!(f, " {request:?}")?,
        }
        if let Request::Get { revision: Some(revision), .. }
        | Request::List { revision: Some(revision), .. } = request
        {
            write!(f, " at revision {revision}")?;
        } else if !self.is_linearizable() {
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
    if let Some(precondition) = &condition.if_match {
        write!(f, " if {precondition:?}")?;
    }
    if let Some(precondition) = &condition.if_none_match {
        write!(f, " unless {precondition:?}")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(level: ReadLevel) -> Request {
        Request::Get { key: Bytes::from_static(b"k"), revision: None, level }
    }

    fn get_answered(revision: u64, index: u64) -> Ending {
        Ending::Answered { answer: Answer::Got { record: None, revision }, at: Index(index).into() }
    }

    #[test]
    fn an_operation_records_the_newest_state_in_earlier_answers() {
        let mut history = History::default();
        let slow_read = history.begin(Time(1), 0, get(ReadLevel::Linearizable));
        let stale_read = history.begin(Time(1), 1, get(ReadLevel::Stale { max_stale: None }));
        history.end(Time(1), stale_read, get_answered(7, 70));
        let fast_read = history.begin(Time(1), 2, get(ReadLevel::Linearizable));
        history.end(Time(1), fast_read, get_answered(3, 30));
        history.end(Time(1), slow_read, get_answered(2, 40));
        let last_read = history.begin(Time(1), 3, get(ReadLevel::Linearizable));

        let answered_before =
            |id: OpId| history.operation(id).highest_answered_before.index_and_revision(Cluster(0));
        assert_eq!(answered_before(slow_read), (Index(0), 0));
        assert_eq!(
            answered_before(fast_read),
            (Index(0), 0),
            "a read that may be stale does not count"
        );
        assert_eq!(answered_before(last_read), (Index(40), 3));
    }

    #[test]
    fn the_log_has_the_commands_of_the_first_node_to_apply_them() {
        let mut history = History::default();
        for (time, index) in [(1, 2), (2, 1), (3, 2), (4, 5)] {
            let command = Bytes::from(format!("{time}"));
            history.record_applied(Time(time), Index(index).into(), Term(1), &command);
        }
        let indexes_and_times: Vec<_> = history
            .log()
            .iter()
            .map(|it| (it.log_index.index.0, it.first_applied_at.time.0))
            .collect();
        assert_eq!(indexes_and_times, [(2, 1), (5, 4)]);
    }

    #[test]
    fn a_write_without_an_answer_may_take_effect_unless_it_was_refused() {
        let mut history = History::default();
        let delete =
            || Request::Delete { key: Bytes::from_static(b"k"), condition: Condition::default() };
        let ids = [(); 5].map(|()| history.begin(Time(1), 0, delete()));
        let read = history.begin(Time(1), 0, get(ReadLevel::Linearizable));
        history.end(Time(2), ids[1], Ending::ANSWER_LOST);
        history.end(Time(2), ids[2], Ending::Failed { outcome: None });
        history.end(Time(2), ids[3], Ending::Failed { outcome: Some(Outcome::NotApplied) });
        let answer = Answer::Deleted { deleted: 0, revision: 0 };
        history.end(Time(2), ids[4], Ending::Answered { answer, at: Index(1).into() });
        let may_take_effect = |id: OpId| history.operation(id).may_take_effect();
        assert_eq!(ids.map(may_take_effect), [true, true, true, false, false]);
        assert!(!may_take_effect(read));
    }

    #[test]
    #[should_panic(expected = "op0 must end only once")]
    fn an_operation_ends_once() {
        let mut history = History::default();
        let id = history.begin(Time(1), 0, get(ReadLevel::Linearizable));
        history.end(Time(1), id, Ending::ANSWER_LOST);
        history.end(Time(1), id, Ending::ANSWER_LOST);
    }
}
