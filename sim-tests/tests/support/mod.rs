//! Random histories for the tests of the checkers. Simulated clients take turns on one thread, and
//! use the daemon's real store. Each operation takes effect at one moment between its start and its
//! end, so the histories are linearizable by construction.

use bytes::Bytes;
use kv_api::failure::Outcome;
use kv_api::key_range::KeyRange;
use kv_api::keys::{ListQuery, ListShape, ReadLevel};
use kv_api::transaction::{Command, Compare, KeyOrRange, Operation, Predicate};
use kv_service::call::answer_of;
use kv_service::request::{Answer, Condition, Request, RevisionMatch};
use kv_service::store::Store;
use kv_service::store::command::{CommandEncoding, CommandRules};
use raft_core::types::{Index, Term, Time};
use sim_tests::app::OpId;
use sim_tests::internal::kv::history::{Ending, History, revision_of};
use sim_tests::rng;

/// Wraps the simulator's random generator, so that it takes and returns `usize`.
pub struct Rng(rng::Rng);

impl Rng {
    pub fn new(seed: u64) -> Rng {
        Rng(rng::Rng::new(seed))
    }

    /// A random number from 0 to `end - 1`.
    pub fn below(&mut self, end: usize) -> usize {
        self.0.below(end as u64) as usize
    }

    pub fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }
}

/// The size of a random history, and how often it contains each special kind of operation.
#[derive(Clone, Copy)]
pub struct HistoryShape {
    pub operations: usize,
    pub clients: usize,
    pub keys: usize,
    /// One operation in this many loses its answer.
    pub operations_per_lost_answer: usize,
    /// One operation in this many is refused.
    pub operations_per_refusal: usize,
    /// One operation in this many is a list, or a read that is allowed to be stale.
    pub operations_per_list_or_stale_read: usize,
    /// If set, one read in this many is replaced by a transaction.
    pub reads_per_transaction: Option<usize>,
}

/// A request that a client has sent, and that has not been answered yet.
struct OpenRequest {
    id: OpId,
    request: Request,
    /// The answer, and the log index at which the request took effect. `None` until then.
    effect: Option<(Answer, Index)>,
}

/// The state of the history generator.
struct HistoryGenerator {
    history: History,
    store: Store,
    /// Every state that the store has had, with its log index. A stale read picks one of them.
    past_states: Vec<(Index, Store)>,
    applied_index: Index,
    now: u64,
    /// Writes whose clients have given up. These writes might still take effect.
    abandoned_writes: Vec<OpenRequest>,
    /// The revisions that clients have seen. Conditional writes compare against these.
    seen_revisions: Vec<u64>,
}

/// Makes a linearizable history.
pub fn linearizable_history(rng: &mut Rng, shape: HistoryShape) -> History {
    let mut generator = HistoryGenerator {
        history: History::default(),
        store: Store::default(),
        past_states: vec![(Index(0), Store::default())],
        applied_index: Index(0),
        now: 0,
        abandoned_writes: Vec::new(),
        seen_revisions: vec![2],
    };
    let mut clients: Vec<Option<OpenRequest>> = (0..shape.clients).map(|_| None).collect();
    let mut begun_count = 0;
    while begun_count < shape.operations || clients.iter().any(Option::is_some) {
        generator.now += rng.below(3) as u64;
        if !generator.abandoned_writes.is_empty() && rng.one_in(8) {
            let position = rng.below(generator.abandoned_writes.len());
            let mut late_write = generator.abandoned_writes.swap_remove(position);
            generator.execute(rng, &mut late_write);
        }
        let client_index = rng.below(clients.len());
        match clients[client_index].take() {
            None if begun_count < shape.operations => {
                let request = generator.random_request(rng, shape, begun_count);
                let id = generator.history.begin(
                    Time(generator.now),
                    client_index as u32,
                    request.clone(),
                );
                clients[client_index] = Some(OpenRequest { id, request, effect: None });
                begun_count += 1;
            }
            None => {}
            Some(open_request)
                if open_request.effect.is_none() && rng.one_in(shape.operations_per_refusal) =>
            {
                let ending = Ending::Failed { outcome: Some(Outcome::NotApplied) };
                generator.history.end(Time(generator.now), open_request.id, ending);
            }
            Some(open_request) if rng.one_in(shape.operations_per_lost_answer) => {
                // Record half of the lost answers as failures. The other requests stay open in the
                // history.
                if rng.one_in(2) {
                    generator.history.end(
                        Time(generator.now),
                        open_request.id,
                        Ending::ANSWER_LOST,
                    );
                }
                if open_request.effect.is_none() && open_request.request.is_write() {
                    generator.abandoned_writes.push(open_request);
                }
            }
            Some(mut open_request) => match open_request.effect.take() {
                None => {
                    generator.execute(rng, &mut open_request);
                    clients[client_index] = Some(open_request);
                }
                Some((answer, index)) => {
                    generator.seen_revisions.extend(revision_of(&answer));
                    let ending = Ending::Answered { answer, at: index.into() };
                    generator.history.end(Time(generator.now), open_request.id, ending);
                }
            },
        }
    }
    generator.history
}

impl HistoryGenerator {
    fn random_request(
        &mut self,
        rng: &mut Rng,
        shape: HistoryShape,
        operation_number: usize,
    ) -> Request {
        let key = Bytes::from(format!("k{}", rng.below(shape.keys)));
        if rng.one_in(shape.operations_per_list_or_stale_read) {
            let level = match rng.one_in(2) {
                true => ReadLevel::Stale { max_stale: None },
                false => ReadLevel::Linearizable,
            };
            if rng.one_in(3) {
                return Request::Get { key, revision: None, level };
            }
            let after = rng.one_in(2).then(|| key.clone());
            let shapes = [ListShape::Items, ListShape::Keys, ListShape::Count];
            let list_shape = shapes[rng.below(3)];
            let start = if rng.one_in(2) { key } else { Bytes::new() };
            let prefix = ["", "k", "k1", "x"][rng.below(4)];
            let limit = 1 + rng.below(4) as u32;
            let reverse = limit == 3;
            let end = Bytes::from(if prefix.is_empty() { "k3" } else { "" });
            let range =
                KeyRange { start, end }.intersection(KeyRange::with_prefix(prefix.as_bytes()));
            let query = ListQuery { range, reverse, after, limit, shape: list_shape };
            return Request::List { query, revision: None, level };
        }
        match rng.below(10) {
            0..4 if shape.reads_per_transaction.is_some_and(|n| rng.one_in(n)) => {
                self.random_transaction(rng, shape, key, operation_number).into_request()
            }
            0..4 => Request::Get { key, revision: None, level: ReadLevel::Linearizable },
            4..8 => {
                // Most values are written only once.
                let value = if rng.one_in(8) { 7 } else { 100 + operation_number };
                let value = Bytes::from(format!("v{value}"));
                Request::Put { key, value, condition: self.random_condition(rng) }
            }
            _ => Request::Delete { key, condition: self.random_condition(rng) },
        }
    }

    /// A transaction over two keys or a range.
    fn random_transaction(
        &self,
        rng: &mut Rng,
        shape: HistoryShape,
        key: Bytes,
        operation_number: usize,
    ) -> Command {
        let other_key = Bytes::from(format!("k{}", rng.below(shape.keys)));
        let predicate = if rng.one_in(2) { Predicate::EXISTS } else { Predicate::ABSENT };
        let compares = vec![Compare { keys: KeyOrRange::One(other_key.clone()), predicate }];
        let value = Bytes::from(format!("t{operation_number}"));
        let keys_to_delete = match rng.one_in(4) {
            true => KeyOrRange::Range(KeyRange::with_prefix(&other_key)),
            false => KeyOrRange::One(other_key),
        };
        let reads = vec![Operation::Get(key.clone())];
        let then = match rng.below(3) {
            0 => reads.clone(),
            1 => vec![Operation::Delete(keys_to_delete), Operation::Put { key, value }],
            _ => vec![Operation::Put { key: key.clone(), value }, Operation::Get(key)],
        };
        Command { compares, then, otherwise: reads }
    }

    fn random_condition(&mut self, rng: &mut Rng) -> Condition {
        let recent_position =
            self.seen_revisions.len() - 1 - rng.below(self.seen_revisions.len().min(4));
        let seen_revision = self.seen_revisions[recent_position];
        match rng.below(10) {
            0 => Condition { if_match: Some(RevisionMatch::Any), ..Condition::default() },
            1 => Condition { if_none_match: Some(RevisionMatch::Any), ..Condition::default() },
            2 => {
                let revisions =
                    RevisionMatch::Revisions(vec![seen_revision, self.store.revision()]);
                Condition { if_match: Some(revisions), ..Condition::default() }
            }
            3 => {
                let revisions = RevisionMatch::Revisions(vec![seen_revision]);
                Condition { if_none_match: Some(revisions), ..Condition::default() }
            }
            4 => Condition {
                if_match: Some(RevisionMatch::Revisions(vec![self.store.revision()])),
                if_none_match: Some(RevisionMatch::Revisions(vec![seen_revision])),
                idempotency_key: None,
            },
            _ => Condition::default(),
        }
    }

    fn execute(&mut self, rng: &mut Rng, open_request: &mut OpenRequest) {
        let command = match &open_request.request {
            Request::Transaction { command, .. } if !command.only_reads() => Some(command.encode()),
            request => Command::encode_request(request),
        };
        if let Some(command) = command {
            // Sometimes skip an index, as a log entry that is not a command would.
            self.applied_index = Index(self.applied_index.0 + 1 + u64::from(rng.one_in(10)));
            let reply = self.store.apply(&command);
            self.history.record_applied(
                Time(self.now),
                self.applied_index.into(),
                Term(1),
                &command,
            );
            self.past_states.push((self.applied_index, self.store.clone()));
            let answer =
                answer_of(&open_request.request, reply).expect("the store refuses nothing here");
            open_request.effect = Some((answer, self.applied_index));
            return;
        }
        let (index, store) = match &open_request.request {
            Request::Get { level: ReadLevel::Stale { .. }, .. }
            | Request::List { level: ReadLevel::Stale { .. }, .. } => {
                &self.past_states[rng.below(self.past_states.len())]
            }
            _ => self.past_states.last().unwrap(),
        };
        let answer = match &open_request.request {
            Request::Get { key, .. } => {
                Answer::Got { record: store.get(key).unwrap(), revision: store.revision() }
            }
            Request::List { query, .. } => Answer::Listed(store.list(query)),
            Request::Transaction { command, .. } => {
                let reply = store.clone().apply(&command.encode());
                answer_of(&open_request.request, reply).expect("the store refuses nothing here")
            }
            _ => unreachable!("writes were handled above"),
        };
        open_request.effect = Some((answer, *index));
    }
}
