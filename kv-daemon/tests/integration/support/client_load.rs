//! Clients that read and write the same keys through the client library as fast as they can, while
//! a test moves slots (groups of keys) between clusters. Every request must succeed, or the test
//! fails. (The clients in `load.rs` tolerate failed requests.)
//!
//! Each cluster counts its own revisions, so the revisions of two keys cannot be compared. Each key
//! therefore has its own history of requests and answers, which is checked as if the store had only
//! this key.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::Bytes;
use kv_client::{Client, Error, Precondition, PutResult};
use kv_service::request::{Answer, Condition, ReadLevel, Request, RevisionMatch};
use raft_core::types::{Index, Time};
use sim_tests::kv::history::{Ending, History};
use tokio::task::JoinHandle;

use super::random::Random;
use super::sharded_clusters::ShardedClusters;
use super::{load, wait_until};

/// The number of keys. Adding or removing a cluster moves about a quarter of the keys.
pub const KEY_COUNT: usize = 48;

/// All keys of the load begin with this.
pub const KEY_PREFIX: &str = "load/";

/// A group of running clients.
pub struct ClientLoad {
    shared: Arc<Shared>,
    client_tasks: Vec<JoinHandle<()>>,
}

struct Shared {
    started_at: Instant,
    should_stop: AtomicBool,
    answer_count: AtomicUsize,
    /// The history of each key.
    histories: Vec<Mutex<History>>,
}

pub fn key_name(number: usize) -> String {
    format!("{KEY_PREFIX}{number}")
}

impl ClientLoad {
    /// Starts `client_count` clients. Each pair of clients shares one copy of the shard map.
    pub fn start(clusters: &ShardedClusters, client_count: usize) -> ClientLoad {
        let shared = Arc::new(Shared {
            started_at: Instant::now(),
            should_stop: AtomicBool::new(false),
            answer_count: AtomicUsize::new(0),
            histories: (0..KEY_COUNT).map(|_| Mutex::default()).collect(),
        });
        let shared_clients: Vec<Client> =
            (0..client_count.div_ceil(2)).map(|_| clusters.new_client()).collect();
        let spawn_client = |client_id: usize| {
            clusters.runtime.spawn(
                Arc::clone(&shared).run_client(shared_clients[client_id / 2].clone(), client_id),
            )
        };
        let load =
            ClientLoad { client_tasks: (0..client_count).map(spawn_client).collect(), shared };
        load.wait_for_more_answers();
        load
    }

    /// Waits until each key has had about five more requests.
    pub fn wait_for_more_answers(&self) {
        let target_count = self.shared.answer_count.load(Ordering::Relaxed) + 5 * KEY_COUNT;
        wait_until("the clients get answers", || {
            assert!(!self.client_tasks.iter().any(JoinHandle::is_finished), "a request has failed");
            target_count <= self.shared.answer_count.load(Ordering::Relaxed)
        });
    }

    /// Stops the clients, reads every key once more, and fails the test if a request has failed or
    /// the answers break a guarantee. Returns how many times each key was written.
    pub fn stop_and_check(self, clusters: &ShardedClusters) -> Vec<u64> {
        self.shared.should_stop.store(true, Ordering::Relaxed);
        let final_reader_id = self.client_tasks.len();
        for task in self.client_tasks {
            clusters.runtime.block_on(task).expect("no request has failed");
        }
        let versions = (0..KEY_COUNT).map(|key_number| {
            let final_answer = clusters.runtime.block_on(self.shared.get(
                &clusters.client,
                final_reader_id,
                key_number,
            ));
            let history = self.shared.histories[key_number].lock().unwrap();
            if let Err(inconsistency) = load::check(&history) {
                panic!("{}", inconsistency.explain(&history));
            }
            let Answer::Got { record, .. } = final_answer else {
                unreachable!("a read gets a record")
            };
            record.map_or(0, |record| record.version)
        });
        let versions: Vec<u64> = versions.collect();
        let answer_count = self.shared.answer_count.load(Ordering::Relaxed);
        println!("{answer_count} requests, {} writes, none failed", versions.iter().sum::<u64>());
        versions
    }
}

impl Shared {
    async fn run_client(self: Arc<Shared>, client: Client, client_id: usize) {
        let mut random = Random::new(client_id as u64);
        while !self.should_stop.load(Ordering::Relaxed) {
            let (key_number, kind) = (random.below(KEY_COUNT), random.below(3));
            // `kind` is 0 for an unconditional write, 1 for a read, and 2 for a compare-and-swap.
            let mut precondition = Precondition::Always;
            if kind != 0 {
                let Answer::Got { record, .. } = self.get(&client, client_id, key_number).await
                else {
                    unreachable!("a read gets a record")
                };
                precondition = record
                    .map_or(Precondition::Absent, |it| Precondition::AtRevision(it.mod_revision));
            }
            if kind != 1 {
                self.put(&client, client_id, key_number, precondition).await;
            }
        }
    }

    async fn get(&self, client: &Client, client_id: usize, key_number: usize) -> Answer {
        let (key, level) = (Bytes::from(key_name(key_number)), ReadLevel::Linearizable);
        let request = Request::Get { key: key.clone(), revision: None, level };
        let call = async {
            let record = client.get(&key, level).await?;
            let revision = record.as_ref().map_or(0, |record| record.mod_revision);
            Ok(Answer::Got { record, revision })
        };
        self.run_and_record(client_id, key_number, request, call).await
    }

    /// Writes a value that no other request writes.
    async fn put(
        &self,
        client: &Client,
        client_id: usize,
        key_number: usize,
        precondition: Precondition,
    ) {
        let key = Bytes::from(key_name(key_number));
        let value = Bytes::from(format!("{client_id} {:?}", self.now()));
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
        let call = async {
            match client.put(&key, value, precondition).await {
                Ok(PutResult { revision, version, created }) => {
                    Ok(Answer::Put { revision, created, version })
                }
                Err(Error::ConditionFailed { current_revision }) => Ok(Answer::ConditionFailed {
                    current: current_revision,
                    revision: current_revision.unwrap_or(0),
                }),
                Err(error) => Err(error),
            }
        };
        self.run_and_record(client_id, key_number, request, call).await;
    }

    async fn run_and_record(
        &self,
        client_id: usize,
        key_number: usize,
        request: Request,
        call: impl Future<Output = Result<Answer, Error>>,
    ) -> Answer {
        let history = &self.histories[key_number];
        let operation_id = history.lock().unwrap().begin(self.now(), client_id as u32, request);
        let answer =
            call.await.unwrap_or_else(|error| panic!("{}: {error:?}", key_name(key_number)));
        let mut history = history.lock().unwrap();
        // The checkers use `at`, the log index at which a request took effect, to order requests.
        // Clients do not learn that index, so use the time of the answer instead.
        let now = self.now();
        history.end(
            now,
            operation_id,
            Ending::Answered { answer: answer.clone(), at: Index(now.0).into() },
        );
        self.answer_count.fetch_add(1, Ordering::Relaxed);
        answer
    }

    fn now(&self) -> Time {
        Time(self.started_at.elapsed().as_nanos() as u64)
    }
}
