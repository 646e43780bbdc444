//! Clients that read and write the same keys through the client library as fast as they can, while
//! a test moves slots (groups of keys) between clusters. Unlike in `load.rs`, a failed request
//! fails the test.
//!
//! Each cluster counts its own revisions, and keys move between clusters. So each key has a history
//! of its own, which is checked as if it were a store with only this key.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::Bytes;
use kv_client::{Client, Error, Precondition, Put};
use kv_service::request::{Answer, Condition, ReadLevel, Request, RevisionMatch};
use raft_core::types::{Index, Time};
use sim_tests::kv::history::{Ending, History};
use tokio::task::JoinHandle;

use super::array::Array;
use super::random::Random;
use super::{load, wait_until};

/// The number of keys. Adding or removing a cluster moves about a quarter of the keys.
pub const KEYS: usize = 48;

/// All keys of the load begin with this.
pub const PREFIX: &str = "load/";

/// A group of running clients.
pub struct ClientLoad {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

struct Shared {
    origin: Instant,
    stop: AtomicBool,
    answered: AtomicUsize,
    /// The history of each key.
    histories: Vec<Mutex<History>>,
}

pub fn key(number: usize) -> String {
    format!("{PREFIX}{number}")
}

impl ClientLoad {
    /// Starts this many clients. Each pair of clients shares one copy of the shard map.
    pub fn start(array: &Array, clients: usize) -> ClientLoad {
        let shared = Arc::new(Shared {
            origin: Instant::now(),
            stop: AtomicBool::new(false),
            answered: AtomicUsize::new(0),
            histories: (0..KEYS).map(|_| Mutex::default()).collect(),
        });
        let handles: Vec<Client> = (0..clients.div_ceil(2)).map(|_| array.new_client()).collect();
        let start = |number: usize| {
            array.runtime.spawn(Arc::clone(&shared).run(handles[number / 2].clone(), number))
        };
        let load = ClientLoad { clients: (0..clients).map(start).collect(), shared };
        load.wait_answers();
        load
    }

    /// Waits until each key has had about five more requests.
    pub fn wait_answers(&self) {
        let goal = self.shared.answered.load(Ordering::Relaxed) + 5 * KEYS;
        wait_until("the clients get answers", || {
            assert!(!self.clients.iter().any(JoinHandle::is_finished), "a request has failed");
            goal <= self.shared.answered.load(Ordering::Relaxed)
        });
    }

    /// Stops the clients, reads every key once more, and fails the test if a request has failed or
    /// the answers break a guarantee. Returns how many times each key was written.
    pub fn check(self, array: &Array) -> Vec<u64> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let reader = self.clients.len();
        for client in self.clients {
            array.runtime.block_on(client).expect("no request has failed");
        }
        let versions = (0..KEYS).map(|number| {
            let last = array.runtime.block_on(self.shared.get(&array.client, reader, number));
            let history = self.shared.histories[number].lock().unwrap();
            if let Err(inconsistency) = load::check(&history) {
                panic!("{}", inconsistency.explain(&history));
            }
            let Answer::Got { record, .. } = last else { unreachable!("a read gets a record") };
            record.map_or(0, |record| record.version)
        });
        let versions: Vec<u64> = versions.collect();
        let answered = self.shared.answered.load(Ordering::Relaxed);
        println!("{answered} requests, {} writes, none failed", versions.iter().sum::<u64>());
        versions
    }
}

impl Shared {
    async fn run(self: Arc<Shared>, client: Client, me: usize) {
        let mut random = Random::new(me as u64);
        while !self.stop.load(Ordering::Relaxed) {
            let (number, kind) = (random.below(KEYS), random.below(3));
            // `kind` is 0 for an unconditional write, 1 for a read, and 2 for a compare-and-swap.
            let mut precondition = Precondition::Always;
            if kind != 0 {
                let Answer::Got { record, .. } = self.get(&client, me, number).await else {
                    unreachable!("a read gets a record")
                };
                precondition = record
                    .map_or(Precondition::Absent, |it| Precondition::AtRevision(it.mod_revision));
            }
            if kind != 1 {
                self.put(&client, me, number, precondition).await;
            }
        }
    }

    async fn get(&self, client: &Client, me: usize, number: usize) -> Answer {
        let (key, level) = (Bytes::from(key(number)), ReadLevel::Linearizable);
        let request = Request::Get { key: key.clone(), revision: None, level };
        let answer = async {
            let record = client.get(&key, level).await?;
            let revision = record.as_ref().map_or(0, |record| record.mod_revision);
            Ok(Answer::Got { record, revision })
        };
        self.record(me, number, request, answer).await
    }

    /// Writes a value that no other request writes.
    async fn put(&self, client: &Client, me: usize, number: usize, precondition: Precondition) {
        let key = Bytes::from(key(number));
        let value = Bytes::from(format!("{me} {:?}", self.now()));
        let mut condition = Condition::default();
        match precondition {
            Precondition::Always => {}
            Precondition::Absent => condition.if_none_match = Some(RevisionMatch::Any),
            Precondition::Exists => condition.if_match = Some(RevisionMatch::Any),
            Precondition::AtRevision(revision) => {
                condition.if_match = Some(RevisionMatch::Revisions(vec![revision]));
            }
        }
        let request = Request::Put { key: key.clone(), value: value.clone(), condition };
        let answer = async {
            match client.put(&key, value, precondition).await {
                Ok(Put { revision, version, created }) => {
                    Ok(Answer::Put { revision, created, version })
                }
                Err(Error::ConditionFailed { current }) => {
                    Ok(Answer::ConditionFailed { current, revision: current.unwrap_or(0) })
                }
                Err(error) => Err(error),
            }
        };
        self.record(me, number, request, answer).await;
    }

    async fn record(
        &self,
        me: usize,
        number: usize,
        request: Request,
        answer: impl Future<Output = Result<Answer, Error>>,
    ) -> Answer {
        let history = &self.histories[number];
        let id = history.lock().unwrap().begin(self.now(), me as u32, request);
        let answer = answer.await.unwrap_or_else(|error| panic!("{}: {error:?}", key(number)));
        let mut history = history.lock().unwrap();
        // Clients do not learn the log index of a request, so the time of the answer is used
        // instead.
        let now = self.now();
        history.end(now, id, Ending::Answered { answer: answer.clone(), at: Index(now.0).into() });
        self.answered.fetch_add(1, Ordering::Relaxed);
        answer
    }

    fn now(&self) -> Time {
        Time(self.origin.elapsed().as_nanos() as u64)
    }
}
