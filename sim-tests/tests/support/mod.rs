//! Random histories for the tests of the checkers. Simulated clients take turns on one thread, and
//! use the daemon's real store. Each operation takes effect at one moment between its start and its
//! end, so the histories are linearizable by construction.

use bytes::Bytes;
use kv_service::call::answer_of;
use kv_service::key_range::KeyRange;
use kv_service::request::{
    Answer, Condition, ListQuery, ListShape, Outcome, ReadLevel, Request, RevisionMatch,
};
use kv_service::store::Store;
use kv_service::store::command::{Command, Compare, Keys, Operation, Test};
use raft_core::types::{Index, Term, Time};
use sim_tests::app::OpId;
use sim_tests::kv::history::{Ending, History, revision_of};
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
pub struct Shape {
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
    pub operations_per_transaction: Option<usize>,
}

/// A client with an open request.
struct Client {
    id: OpId,
    request: Request,
    /// The answer, and the index at which the request took effect. `None` until it takes effect.
    effect: Option<(Answer, Index)>,
}

/// The state of the history generator.
struct HistoryMaker {
    history: History,
    store: Store,
    /// Every past state of the store, with its index.
    past: Vec<(Index, Store)>,
    index: Index,
    now: u64,
    /// Writes whose clients have given up. These writes might still take effect.
    abandoned: Vec<Client>,
    /// The revisions that clients have seen. Conditional writes compare against these.
    revisions: Vec<u64>,
}

/// Makes a linearizable history.
pub fn linearizable_history(rng: &mut Rng, shape: Shape) -> History {
    let mut maker = HistoryMaker {
        history: History::default(),
        store: Store::default(),
        past: vec![(Index(0), Store::default())],
        index: Index(0),
        now: 0,
        abandoned: Vec::new(),
        revisions: vec![2],
    };
    let mut clients: Vec<Option<Client>> = (0..shape.clients).map(|_| None).collect();
    let mut begun = 0;
    while begun < shape.operations || clients.iter().any(Option::is_some) {
        maker.now += rng.below(3) as u64;
        if !maker.abandoned.is_empty() && rng.one_in(8) {
            let at = rng.below(maker.abandoned.len());
            let mut late = maker.abandoned.swap_remove(at);
            maker.take_effect(rng, &mut late);
        }
        let number = rng.below(clients.len());
        match clients[number].take() {
            None if begun < shape.operations => {
                let request = maker.request(rng, shape, begun);
                let id = maker.history.begin(Time(maker.now), number as u32, request.clone());
                clients[number] = Some(Client { id, request, effect: None });
                begun += 1;
            }
            None => {}
            Some(client) if client.effect.is_none() && rng.one_in(shape.operations_per_refusal) => {
                let ending = Ending::Failed { outcome: Some(Outcome::NotApplied) };
                maker.history.end(Time(maker.now), client.id, ending);
            }
            Some(client) if rng.one_in(shape.operations_per_lost_answer) => {
                // Half of the lost answers are not recorded as failures: those requests stay open
                // in the history.
                if rng.one_in(2) {
                    maker.history.end(Time(maker.now), client.id, Ending::LOST);
                }
                if client.effect.is_none() && client.request.is_write() {
                    maker.abandoned.push(client);
                }
            }
            Some(mut client) => match client.effect.take() {
                None => {
                    maker.take_effect(rng, &mut client);
                    clients[number] = Some(client);
                }
                Some((answer, at)) => {
                    maker.revisions.extend(revision_of(&answer));
                    let ending = Ending::Answered { answer, at: at.into() };
                    maker.history.end(Time(maker.now), client.id, ending);
                }
            },
        }
    }
    maker.history
}

impl HistoryMaker {
    fn request(&mut self, rng: &mut Rng, shape: Shape, number: usize) -> Request {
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
            let shape = shapes[rng.below(3)];
            let start = if rng.one_in(2) { key } else { Bytes::new() };
            let prefix = ["", "k", "k1", "x"][rng.below(4)];
            let limit = 1 + rng.below(4) as u32;
            let reverse = limit == 3;
            let end = Bytes::from(if prefix.is_empty() { "k3" } else { "" });
            let range =
                KeyRange { start, end }.intersection(KeyRange::with_prefix(prefix.as_bytes()));
            let query = ListQuery { range, reverse, after, limit, shape };
            return Request::List { query, revision: None, level };
        }
        match rng.below(10) {
            0..4 if shape.operations_per_transaction.is_some_and(|n| rng.one_in(n)) => {
                self.transaction(rng, shape, key, number).into_request()
            }
            0..4 => Request::Get { key, revision: None, level: ReadLevel::Linearizable },
            4..8 => {
                // Most values are written only once.
                let value = if rng.one_in(8) { 7 } else { 100 + number };
                let value = Bytes::from(format!("v{value}"));
                Request::Put { key, value, condition: self.condition(rng) }
            }
            _ => Request::Delete { key, condition: self.condition(rng) },
        }
    }

    /// A transaction over two keys or a range.
    fn transaction(&self, rng: &mut Rng, shape: Shape, key: Bytes, number: usize) -> Command {
        let other = Bytes::from(format!("k{}", rng.below(shape.keys)));
        let test = if rng.one_in(2) { Test::EXISTS } else { Test::ABSENT };
        let compares = vec![Compare { keys: Keys::One(other.clone()), test }];
        let value = Bytes::from(format!("t{number}"));
        let delete = match rng.one_in(4) {
            true => Keys::Range(KeyRange::with_prefix(&other)),
            false => Keys::One(other),
        };
        let reads = vec![Operation::Get(key.clone())];
        let then = match rng.below(3) {
            0 => reads.clone(),
            1 => vec![Operation::Delete(delete), Operation::Put { key, value }],
            _ => vec![Operation::Put { key: key.clone(), value }, Operation::Get(key)],
        };
        Command { compares, then, otherwise: reads }
    }

    fn condition(&mut self, rng: &mut Rng) -> Condition {
        let recent = self.revisions.len() - 1 - rng.below(self.revisions.len().min(4));
        let seen = self.revisions[recent];
        match rng.below(10) {
            0 => Condition { if_match: Some(RevisionMatch::Any), ..Condition::default() },
            1 => Condition { if_none_match: Some(RevisionMatch::Any), ..Condition::default() },
            2 => {
                let wanted = RevisionMatch::Revisions(vec![seen, self.store.revision()]);
                Condition { if_match: Some(wanted), ..Condition::default() }
            }
            3 => {
                let wanted = RevisionMatch::Revisions(vec![seen]);
                Condition { if_none_match: Some(wanted), ..Condition::default() }
            }
            4 => Condition {
                if_match: Some(RevisionMatch::Revisions(vec![self.store.revision()])),
                if_none_match: Some(RevisionMatch::Revisions(vec![seen])),
                retry_key: None,
            },
            _ => Condition::default(),
        }
    }

    fn take_effect(&mut self, rng: &mut Rng, client: &mut Client) {
        let command = match &client.request {
            Request::Transaction { command, only_reads: false, .. } => Some(command.clone()),
            request => Command::encode_request(request),
        };
        if let Some(command) = command {
            // Sometimes skip an index, as a log entry that is not a command would.
            self.index = Index(self.index.0 + 1 + u64::from(rng.one_in(10)));
            let reply = self.store.apply(&command);
            self.history.record_applied(Time(self.now), self.index.into(), Term(1), &command);
            self.past.push((self.index, self.store.clone()));
            let answer = answer_of(&client.request, reply).expect("the store refuses nothing here");
            client.effect = Some((answer, self.index));
            return;
        }
        let (at, store) = match &client.request {
            Request::Get { level: ReadLevel::Stale { .. }, .. }
            | Request::List { level: ReadLevel::Stale { .. }, .. } => {
                &self.past[rng.below(self.past.len())]
            }
            _ => self.past.last().unwrap(),
        };
        let answer = match &client.request {
            Request::Get { key, .. } => {
                Answer::Got { record: store.get(key).unwrap(), revision: store.revision() }
            }
            Request::List { query, .. } => Answer::Listed(store.list(query)),
            Request::Transaction { command, .. } => {
                let reply = store.clone().apply(command);
                answer_of(&client.request, reply).expect("the store refuses nothing here")
            }
            _ => unreachable!("a read"),
        };
        client.effect = Some((answer, *at));
    }
}
