//! A [`Contender`] for a [`Place`] in the queue of a lock or an election is one call to etcd's `Lock` or `Campaign`. It
//! sends the requests that `etcdctl lock` and `elect` send themselves, so both can share a queue.

use std::mem;
use std::time::Duration;

use bytes::Bytes;
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::key_range::KeyRange;
use kv_api::keys::{
    KEY_BYTES_MAX, ListShape, OperationResult, ReadLevel, Record, TransactionResult,
};
use kv_api::lock::{Place, Turn, delete_if, equals, put};
use kv_api::transaction::RecordField::ModRevision;
use kv_api::transaction::{Command, Operation, Query, SortBy};

use crate::request::{Answer, LeaseAction, Request};

/// The time to live of the lease for a contender that names none.
const DEFAULT_TTL_MS: u64 = 60_000;
/// How often a waiting call looks without being woken: its token or its lease may have ended.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A waiting call writes its key again at its next check if another call has written it. So a call whose write has
/// lasted for this many checks is the only one that waits with the key.
const CHECKS_UNTIL_ALONE: u32 = 3;
/// How often a contender that has given up tries to delete its key.
pub const WITHDRAWAL_ATTEMPTS: u32 = 10;

/// The revision of a proclamation; `None` if its sender does not lead.
pub fn proclaimed_at(result: Result<Answer, Failure>) -> Result<Option<u64>, LockError> {
    match transaction_result(result) {
        Ok(result) => Ok(result.succeeded.then_some(result.revision)),
        Err(LockError::Failed(Failure { reason: Reason::NoLease { .. }, .. })) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The keys in the queue with this name.
pub fn queue_range(name: &[u8]) -> KeyRange {
    KeyRange::with_prefix(&[name, b"/"].concat())
}

/// What the driver has to do next for a [`Contender`]. The result of the first two is
/// [`Input::Answered`], and that of the others [`Input::Done`].
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Serve this request. The value of a record is not needed.
    Serve(Request),
    /// Serve this transaction.
    Execute(Command),
    /// Watch this key from now on, and no other.
    Watch(Bytes),
    /// Wait until the watched key has changed, or at most for this long.
    WaitForChange(Duration),
    /// Wait for this long.
    Sleep(Duration),
    /// Answer the caller. There are further steps.
    Answer(Result<Won, LockError>),
    /// Nothing is left to do.
    End,
}

/// The result of a [`Step`].
#[derive(Debug)]
pub enum Input {
    /// The step is done, or the call begins.
    Done,
    /// The result of a request.
    Answered(Result<Answer, Failure>),
    /// The driver has refused or dropped the step, and has told the caller why if it is still there.
    /// Only a contender that [is waiting](Contender::is_waiting) may have a step dropped.
    Aborted,
}

/// The answer to a contender whose turn has come.
#[derive(Debug, PartialEq, Eq)]
pub struct Won {
    /// It holds the lock for as long as this place exists.
    pub place: Place,
    /// The lease of its key.
    pub lease: u64,
    /// The revision at which it was found to be first.
    pub revision: u64,
}

/// Why a call has failed.
#[derive(Debug, PartialEq, Eq)]
pub enum LockError {
    /// One of its requests has failed.
    Failed(Failure),
    /// Its key is gone.
    Expired,
    /// An answer does not fit its request.
    UnexpectedAnswer,
}

/// One call for a lock or for the leadership: it enters the queue, waits for its turn, and withdraws
/// unless its caller has heard that it won. It does no IO, and has to be driven to [`Step::End`] even if
/// the caller has gone.
#[derive(Debug)]
pub struct Contender {
    name: Bytes,
    lease: u64,
    /// Until it is written.
    value: Bytes,
    place: Place,
    /// The revision at which this call wrote the key. Another call may have created it.
    written_at: u64,
    /// Whether it has got as far as waiting for a change.
    has_queued: bool,
    /// The checks that have reached the leader since `written_at`.
    check_count: u32,
    failed_withdrawals: u32,
    stage: Stage,
}

/// The step that is under way.
#[derive(Debug)]
enum Stage {
    New,
    Granting,
    Entering,
    Querying,
    BackingOff,
    /// This and the next four stages repeat while the place ahead exists. They read single keys,
    /// because a query visits the whole queue.
    Watching {
        ahead: Place,
        has_waited: bool,
    },
    /// A stale read, which is cheap, and tells whether the watch has missed or seen the deletion.
    Peeking {
        ahead: Place,
        has_waited: bool,
    },
    ReadingAhead(Place),
    ReadingOwn(Place),
    Waiting(Place),
    Reclaiming(Place),
    Winning,
    BeforeWithdrawal,
    QueryingToWithdraw,
    Deleting,
    Ended,
}

impl Contender {
    /// With a `lease` of 0, the contender gets a new one.
    pub fn new(name: Bytes, lease: u64, value: Bytes) -> Contender {
        let (place, stage) = (Place::default(), Stage::New);
        let (written_at, has_queued, check_count, failed_withdrawals) = (0, false, 0, 0);
        Contender {
            name,
            lease,
            value,
            place,
            written_at,
            has_queued,
            check_count,
            failed_withdrawals,
            stage,
        }
    }

    /// Whether the current step is part of the wait for the turn. A write is not: only its answer
    /// tells what to withdraw.
    pub fn is_waiting(&self) -> bool {
        use Stage::{BackingOff, Peeking, Querying, ReadingAhead, ReadingOwn, Waiting, Watching};
        matches!(self.stage, Querying | BackingOff | Watching { .. } | Peeking { .. })
            || matches!(self.stage, ReadingAhead(_) | ReadingOwn(_) | Waiting(_))
    }

    /// Takes the result of the last step, and returns the next.
    pub fn step(&mut self, input: Input) -> Step {
        use Input::{Aborted, Answered, Done};
        let (stage, step) = match (mem::replace(&mut self.stage, Stage::Ended), input) {
            // Enter the queue.
            (Stage::New, _) if self.lease == 0 => (Stage::Granting, grant()),
            (Stage::New, _) => self.enter(),
            (Stage::Granting, Answered(Ok(Answer::LeaseGranted { id, .. }))) => {
                self.lease = id;
                self.enter()
            }
            (Stage::Granting, Answered(result)) => {
                fail(result.map_or_else(LockError::Failed, |_| LockError::UnexpectedAnswer))
            }
            (Stage::Entering, Answered(result)) => self.on_entered(result).unwrap_or_else(fail),
            (Stage::Granting | Stage::Entering | Stage::Ended, _) => (Stage::Ended, Step::End),

            // Withdraw from it.
            (Stage::BeforeWithdrawal, _) => self.withdraw(),
            (Stage::QueryingToWithdraw, Answered(result)) => match self.turn_in(result) {
                Ok((Turn::Behind(_), _)) if self.check_count < CHECKS_UNTIL_ALONE => {
                    self.check_count += 1;
                    (Stage::BeforeWithdrawal, Step::Sleep(CHECK_INTERVAL))
                }
                Ok((Turn::Behind(ahead), _)) => self.delete(Some(&ahead)),
                Ok((Turn::First | Turn::Lost, _)) => (Stage::Ended, Step::End),
                Err(_) => self.retry_withdrawal(),
            },
            (Stage::Deleting, Answered(Ok(_))) => (Stage::Ended, Step::End),
            (Stage::QueryingToWithdraw | Stage::Deleting, _) => self.retry_withdrawal(),
            (_, Aborted) => self.withdraw(),

            // Wait for the turn.
            (Stage::Querying, Answered(result)) => self.on_queried(result),
            (Stage::Watching { ahead, has_waited }, _) => {
                let step = get(&ahead, ReadLevel::Stale { max_stale: None });
                (Stage::Peeking { ahead, has_waited }, step)
            }
            (Stage::Peeking { ahead, has_waited }, input) => {
                match (has_waited, matches!(&input, Answered(it) if is_found(&ahead, it))) {
                    (false, true) => (Stage::Waiting(ahead), Step::WaitForChange(CHECK_INTERVAL)),
                    (true, false) => (Stage::Querying, self.query()),
                    // This node may lag behind.
                    _ => {
                        let step = get(&ahead, ReadLevel::Linearizable);
                        (Stage::ReadingAhead(ahead), step)
                    }
                }
            }
            (Stage::ReadingAhead(ahead), Answered(it)) if is_found(&ahead, &it) => {
                (Stage::ReadingOwn(ahead), get(&self.place, ReadLevel::Linearizable))
            }
            (Stage::ReadingOwn(ahead), Answered(Ok(Answer::Got { record: Some(own), .. })))
                if self.place.is_kept_by(&own) =>
            {
                self.on_checked(ahead, &own)
            }
            (Stage::Reclaiming(ahead), Answered(Ok(Answer::Transaction(it)))) if it.succeeded => {
                (self.written_at, self.check_count) = (it.revision, 0);
                (Stage::Waiting(ahead), Step::WaitForChange(CHECK_INTERVAL))
            }
            (Stage::Reclaiming(_), _) => (Stage::BackingOff, Step::Sleep(RETRY_DELAY)),
            (Stage::Waiting(ahead), _) => watch(ahead, true),
            (Stage::Winning, _) => (Stage::Ended, Step::End),
            (Stage::Querying, Done)
            | (Stage::BackingOff | Stage::ReadingAhead(_) | Stage::ReadingOwn(_), _) => {
                (Stage::Querying, self.query())
            }
        };
        self.has_queued |= matches!(stage, Stage::Waiting(_));
        self.stage = stage;
        step
    }

    /// Writes the key, which keeps its place if it exists.
    fn enter(&mut self) -> (Stage, Step) {
        // etcd's lease ids have a sign.
        let lease = self.lease as i64;
        let suffix = format!("/{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
        let key = Bytes::from([&self.name[..], suffix.as_bytes()].concat());
        if KEY_BYTES_MAX < key.len() {
            let reason = Reason::invalid("a key is at most 4096 bytes long");
            return fail(LockError::Failed(Failure::from(reason)));
        }
        let mut then = vec![Operation::Get(key.clone())];
        then.extend(put(&key, mem::take(&mut self.value), self.lease));
        self.place.key = key;
        (Stage::Entering, Step::Execute(Command { then, ..Command::default() }))
    }

    fn on_entered(&mut self, result: Result<Answer, Failure>) -> Result<(Stage, Step), LockError> {
        let TransactionResult { revision, operations, .. } = transaction_result(result)?;
        let [OperationResult::Got(previous), ..] = &operations[..] else {
            return Err(LockError::UnexpectedAnswer);
        };
        self.written_at = revision;
        self.place.create_revision = previous.as_ref().map_or(revision, |it| it.create_revision);
        Ok((Stage::Querying, self.query()))
    }

    /// Asks for the own key and the one just ahead.
    fn query(&self) -> Step {
        let query = Query {
            create_revisions: 0..=self.place.create_revision,
            sort_by: SortBy::CreateRevision,
            reverse: true,
            limit: 2,
            shape: ListShape::Keys,
            ..Query::of(queue_range(&self.name))
        };
        Step::Execute(Command { then: vec![Operation::Query(query.into())], ..Command::default() })
    }

    fn on_queried(&self, result: Result<Answer, Failure>) -> (Stage, Step) {
        let error = match self.turn_in(result) {
            Ok((Turn::First, revision)) => {
                let won = Won { place: self.place.clone(), lease: self.lease, revision };
                return (Stage::Winning, Step::Answer(Ok(won)));
            }
            Ok((Turn::Behind(ahead), _)) => return watch(ahead, false),
            Err(LockError::Failed(failure)) if is_transient(&failure) => {
                return (Stage::BackingOff, Step::Sleep(RETRY_DELAY));
            }
            Ok((Turn::Lost, _)) => LockError::Expired,
            Err(error) => error,
        };
        (Stage::BeforeWithdrawal, Step::Answer(Err(error)))
    }

    /// The call that has written the key last may delete it. That can be an earlier attempt that has arrived late.
    fn on_checked(&mut self, ahead: Place, own: &Record) -> (Stage, Step) {
        if own.mod_revision == self.written_at {
            self.check_count = self.check_count.saturating_add(1);
            return (Stage::Waiting(ahead), Step::WaitForChange(CHECK_INTERVAL));
        }
        let compares = vec![self.place.exists(), ahead.exists()];
        let then = vec![Operation::PutKeepingExpiry { key: self.place.key.clone(), value: None }];
        (Stage::Reclaiming(ahead), Step::Execute(Command { compares, then, ..Command::default() }))
    }

    /// Reads the answer to the query, and its revision.
    fn turn_in(&self, result: Result<Answer, Failure>) -> Result<(Turn, u64), LockError> {
        let TransactionResult { revision, operations, .. } = transaction_result(result)?;
        let [OperationResult::Listed(listed)] = &operations[..] else {
            return Err(LockError::UnexpectedAnswer);
        };
        let queue = Vec::from_iter(listed.items.iter().map(|(key, it)| Place::of(key.clone(), it)));
        // If another key of the same revision comes first, the limit has hidden the one ahead.
        let is_complete = queue.first() == Some(&self.place);
        Ok((if is_complete { self.place.turn(&queue) } else { Turn::Lost }, revision))
    }

    /// Deletes the key, unless another call with the same lease may rely on it: one that has written it
    /// later, or an earlier one that may have won. A call whose caller is gone before it has even begun to
    /// wait may have arrived late, and then the earlier call is its retry.
    fn withdraw(&self) -> (Stage, Step) {
        if self.place.create_revision == self.written_at {
            return self.delete(None);
        }
        if !self.has_queued {
            return (Stage::Ended, Step::End);
        }
        (Stage::QueryingToWithdraw, self.query())
    }

    /// Nobody has won with the key while a place `ahead` of it exists.
    fn delete(&self, ahead: Option<&Place>) -> (Stage, Step) {
        let mut compares = vec![equals(&self.place.key, ModRevision, self.written_at)];
        compares.extend(ahead.map(Place::exists));
        (Stage::Deleting, Step::Execute(delete_if(compares, &self.place.key)))
    }

    fn retry_withdrawal(&mut self) -> (Stage, Step) {
        self.failed_withdrawals += 1;
        if self.failed_withdrawals == WITHDRAWAL_ATTEMPTS {
            return (Stage::Ended, Step::End);
        }
        (Stage::BeforeWithdrawal, Step::Sleep(CHECK_INTERVAL))
    }
}

/// A call that waits outlasts a change of the leader or of the shard map, but not its own node.
fn is_transient(failure: &Failure) -> bool {
    failure.outcome == Some(Outcome::Unknown)
        || matches!(
            failure.reason,
            Reason::NoLeader
                | Reason::LeaderLost
                | Reason::TooManyHops
                | Reason::TooStale { .. }
                | Reason::Forming
                | Reason::Restoring
                | Reason::Deadline
                | Reason::Unreachable { .. }
                | Reason::MapMissing { .. }
                | Reason::Unready(_)
                | Reason::Moving
                | Reason::MapBehind { .. }
        )
}

/// Ends a call that has no place.
fn fail(error: LockError) -> (Stage, Step) {
    (Stage::Ended, Step::Answer(Err(error)))
}

/// The watch comes before the reads, so that no change is missed.
fn watch(ahead: Place, has_waited: bool) -> (Stage, Step) {
    let key = ahead.key.clone();
    (Stage::Watching { ahead, has_waited }, Step::Watch(key))
}

fn grant() -> Step {
    let action = LeaseAction::Grant { id: 0, ttl_ms: DEFAULT_TTL_MS };
    Step::Serve(Request::Lease { action, key: None, idempotency_key: None })
}

fn get(place: &Place, level: ReadLevel) -> Step {
    Step::Serve(Request::Get { key: place.key.clone(), revision: None, level })
}

fn is_found(place: &Place, result: &Result<Answer, Failure>) -> bool {
    matches!(result, Ok(Answer::Got { record: Some(it), .. }) if place.is_kept_by(it))
}

fn transaction_result(result: Result<Answer, Failure>) -> Result<TransactionResult, LockError> {
    match result.map_err(LockError::Failed)? {
        Answer::Transaction(result) => Ok(result),
        _ => Err(LockError::UnexpectedAnswer),
    }
}
