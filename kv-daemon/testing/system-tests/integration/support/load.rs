//! Clients that read and write the same keys while a test disturbs the nodes. The answers are
//! verified with the consistency checkers of the simulator (`sim-tests`).
//!
//! Each client is a thread. A *history* records every request with its answer, its start time and
//! its end time. The clients of a [`Load`] tolerate failed requests; those of a [`ClientLoad`] do not.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_api::failure::Outcome;
use kv_api::keys::{ReadLevel, Record};
use kv_client::{Error, Precondition, PutResult};
use kv_service::request::{Answer, Condition, Request, RevisionMatch};
use raft_core::types::{Index, Time};
use sim_tests::internal::kv::history::{Ending, History, Operation};
use sim_tests::internal::kv::{Inconsistency, black_box, values, white_box};
use tokio::runtime::Handle;

use super::http::{self, CallError, ConnectionPool, Response};
use super::random::Random;
use super::sharded_clusters::ShardedClusters;
use super::{TIMEOUT, wait_for, wait_until};

/// All keys of a load begin with this.
pub const KEY_PREFIX: &str = "load/";

pub fn key_name(number: usize) -> String {
    format!("{KEY_PREFIX}{number}")
}

/// Clients that send HTTP requests to all nodes of a cluster while a test injects failures, and never
/// retry a request. Use only one `Load` per cluster, because all loads write the same keys.
pub struct Load {
    clients: Clients,
    ports: Vec<u16>,
    timeout: Duration,
}

impl Load {
    /// Kept small, because many clients would make the machine so busy that elections are delayed.
    const CLIENT_COUNT: usize = 9;
    const KEY_COUNT: usize = 16;
    /// The average pause of a client between two requests.
    const PAUSE_AVERAGE: Duration = Duration::from_millis(2);

    pub fn start(ports: &[u16]) -> Load {
        Load::start_with_timeout(ports, TIMEOUT)
    }

    /// Like [`Load::start`], but each client waits at most `timeout` for an answer.
    pub fn start_with_timeout(ports: &[u16], timeout: Duration) -> Load {
        let mut clients = Clients::new(1);
        for number in 0..Load::CLIENT_COUNT {
            let (ports, connections) = (ports.to_vec(), ConnectionPool::new(timeout));
            let http = Http { node: number % ports.len(), ports, connections };
            clients.spawn(http, Load::step);
        }
        let load = Load { clients, ports: ports.to_vec(), timeout };
        load.wait_for_acknowledged_write();
        load
    }

    /// One read or write. Switches to the next node after a failure.
    fn step(client: &mut Client<Http>) {
        let (random, node_count) = (&mut client.random, client.transport.ports.len());
        std::thread::sleep(Load::PAUSE_AVERAGE.mul_f64(random.below(200) as f64 / 100.0));
        if random.below(16) == 0 {
            client.transport.node = random.below(node_count);
        }
        let (key, padding_bytes) = (random.below(Load::KEY_COUNT), random.below(1500));
        let answer = match random.below(4) {
            0 | 1 => client.get(key),
            2 => client.put(key, padding_bytes, Precondition::Always),
            _ => client.put(key, padding_bytes, client.unchanged(key)),
        };
        if answer.is_none() {
            client.transport.node = (client.transport.node + 1) % node_count;
        }
    }

    /// Waits for the acknowledgement of a write that begins after this call. Returns the time of
    /// the acknowledgement.
    pub fn wait_for_acknowledged_write(&self) -> Instant {
        let shared = &self.clients.shared;
        let earlier_count = shared.history(0).operations().len();
        let end = wait_for("a write is acknowledged", || {
            let history = shared.history(0);
            let mut new_operations = history.operations()[earlier_count..].iter();
            new_operations.find_map(|it| {
                it.end.filter(|_| matches!(it.answer_and_index(), Some((Answer::Put { .. }, _))))
            })
        });
        shared.started_at + Duration::from_nanos(end.time.0)
    }

    /// Stops the clients, reads every key once more from every node, and fails the test if the
    /// answers break a guarantee. All nodes must be healthy.
    pub fn stop_and_check(self) {
        let ports = self.ports.clone();
        self.stop_and_check_at(&ports);
    }

    /// Like [`Load::stop_and_check`], but reads only from the nodes at `ports`. For tests that
    /// remove nodes.
    pub fn stop_and_check_at(self, ports: &[u16]) {
        let connections = ConnectionPool::new(self.timeout);
        self.clients.stop_and_check(
            Http { ports: ports.to_vec(), node: 0, connections },
            |reader| {
                for node in 0..ports.len() {
                    reader.transport.node = node;
                    for key in 0..Load::KEY_COUNT {
                        wait_for("every key can be read", || reader.get(key));
                    }
                }
            },
        );
    }
}

/// Clients that use the client library as fast as they can, while a test moves slots (groups of keys)
/// between clusters. Every request must succeed, or the test fails.
pub struct ClientLoad(Clients);

impl ClientLoad {
    /// The number of keys. Adding or removing a cluster moves about a quarter of the keys.
    pub const KEY_COUNT: usize = 48;

    /// Starts `client_count` clients. Each pair of clients shares one copy of the shard map.
    pub fn start(clusters: &ShardedClusters, client_count: usize) -> ClientLoad {
        // Each cluster counts its own revisions, so the revisions of two keys cannot be compared. Each
        // key therefore has its own history, which is checked as if the store had only this key.
        let mut load = ClientLoad(Clients::new(ClientLoad::KEY_COUNT));
        let pairs =
            std::iter::repeat_with(|| clusters.new_client()).flat_map(|it| [it.clone(), it]);
        for client in pairs.take(client_count) {
            load.0.spawn(
                Library { client, runtime: clusters.runtime.handle().clone() },
                ClientLoad::step,
            );
        }
        load.wait_for_more_answers();
        load
    }

    fn step(client: &mut Client<Library>) {
        let (key, kind) = (client.random.below(ClientLoad::KEY_COUNT), client.random.below(3));
        // `kind` is 0 for an unconditional write, 1 for a read, and 2 for a compare-and-swap.
        if kind != 0 {
            client.get(key);
        }
        if kind != 1 {
            client.put(
                key,
                0,
                if kind == 0 { Precondition::Always } else { client.unchanged(key) },
            );
        }
    }

    /// Waits until each key has had about five more requests.
    pub fn wait_for_more_answers(&self) {
        let target_count = self.0.shared.count(is_answered) + 5 * ClientLoad::KEY_COUNT;
        wait_until("the clients get answers", || {
            assert!(!self.0.threads.iter().any(JoinHandle::is_finished), "a request has failed");
            target_count <= self.0.shared.count(is_answered)
        });
    }

    /// Stops the clients, reads every key once more, and fails the test if a request has failed or
    /// the answers break a guarantee. Returns how many times each key was written.
    pub fn stop_and_check(self, clusters: &ShardedClusters) -> Vec<u64> {
        let (client, runtime) = (clusters.client.clone(), clusters.runtime.handle().clone());
        self.0.stop_and_check(Library { client, runtime }, |reader| {
            let version_of = |key| match reader.get(key) {
                Some(Answer::Got { record, .. }) => record.map_or(0, |record| record.version),
                _ => unreachable!("a read gets a record"),
            };
            (0..ClientLoad::KEY_COUNT).map(version_of).collect()
        })
    }
}

/// A group of running clients. They stop on drop, so that a failed test leaves none behind.
struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    /// All times in the histories are relative to this instant.
    started_at: Instant,
    should_stop: AtomicBool,
    /// One history for all keys, or one for each key.
    histories: Vec<Mutex<History>>,
}

impl Clients {
    fn new(history_count: usize) -> Clients {
        let histories = (0..history_count).map(|_| Mutex::default()).collect();
        let shared = Shared { started_at: Instant::now(), should_stop: false.into(), histories };
        Clients { shared: Arc::new(shared), threads: Vec::new() }
    }

    /// Starts a client that repeats `step` until the load is stopped.
    fn spawn<T: Send + 'static>(&mut self, transport: T, step: fn(&mut Client<T>)) {
        let mut client = self.next_client(transport);
        self.threads.push(std::thread::spawn(move || {
            while !client.shared.should_stop.load(Ordering::Relaxed) {
                step(&mut client);
            }
        }));
    }

    fn next_client<T>(&self, transport: T) -> Client<T> {
        let (shared, number) = (Arc::clone(&self.shared), self.threads.len() as u32);
        let random = Random::new(number.into());
        Client { shared, number, random, transport, revisions: BTreeMap::new() }
    }

    /// Stops the clients, lets one more client make the final reads, and checks all answers.
    fn stop_and_check<T, R>(mut self, transport: T, read: impl FnOnce(&mut Client<T>) -> R) -> R {
        let mut reader = self.next_client(transport);
        self.shared.should_stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().expect("no client panicked"));
        let result = read(&mut reader);
        let write_count = self.shared.count(|it| it.request.is_write() && is_answered(it));
        println!("{} operations, {write_count} writes answered", self.shared.count(|_| true));
        for history in (0..self.shared.histories.len()).map(|key| self.shared.history(key)) {
            if let Err(inconsistency) = check(&history) {
                panic!("{}", inconsistency.explain(&history));
            }
        }
        result
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.should_stop.store(true, Ordering::Relaxed);
    }
}

/// Finds answers that break a guarantee:
///
/// - A read returns only what a client wrote, and never the value of a write that was reported
///   as not applied.
/// - For each key, some order of all operations explains every answer: no acknowledged write is
///   lost or applied twice, no read is stale, and each conditional write succeeds exactly if its
///   condition holds.
/// - The store's revision never goes back, and no two writes have the same revision.
pub fn check(history: &History) -> Result<(), Inconsistency> {
    values::check(history)?;
    black_box::check(history, &[], black_box::STEPS_MAX)?;
    let mut write_by_revision = BTreeMap::new();
    for operation in history.operations() {
        white_box::check_order(operation)?;
        if let Some((Answer::Put { revision, .. }, _)) = operation.answer_and_index()
            && let Some(other) = write_by_revision.insert(*revision, operation.id)
        {
            let what = format!("two writes have revision {revision}");
            let operations = vec![other, operation.id];
            return Err(Inconsistency { checker: "revisions", what, operations });
        }
    }
    Ok(())
}

impl Shared {
    fn history(&self, key: usize) -> MutexGuard<'_, History> {
        self.histories[key % self.histories.len()].lock().expect("no client panicked")
    }

    fn count(&self, filter: fn(&Operation) -> bool) -> usize {
        let count_in = |key| self.history(key).operations().iter().filter(|it| filter(it)).count();
        (0..self.histories.len()).map(count_in).sum()
    }

    fn now(&self) -> Time {
        Time(self.started_at.elapsed().as_nanos() as u64)
    }
}

fn is_answered(operation: &Operation) -> bool {
    operation.answer_and_index().is_some()
}

struct Client<T> {
    shared: Arc<Shared>,
    number: u32,
    random: Random,
    transport: T,
    /// The last known revision of each key; `None` if the key does not exist.
    revisions: BTreeMap<usize, Option<u64>>,
}

impl<T: Transport> Client<T> {
    fn get(&mut self, key: usize) -> Option<Answer> {
        let (name, level) = (key_name(key), ReadLevel::Linearizable);
        let request = Request::Get { key: name.clone().into(), revision: None, level };
        self.send_and_record(key, request, |transport| transport.get(&name))
    }

    /// The precondition that a key is as this client last saw it.
    fn unchanged(&self, key: usize) -> Precondition {
        let revision = self.revisions.get(&key).copied().flatten();
        revision.map_or(Precondition::Absent, Precondition::AtRevision)
    }

    /// Writes a value that no other request writes.
    fn put(
        &mut self,
        key: usize,
        padding_bytes: usize,
        precondition: Precondition,
    ) -> Option<Answer> {
        let (name, unique_prefix) =
            (key_name(key), format!("{} {:?} ", self.number, self.shared.now()));
        let value: Bytes =
            unique_prefix.bytes().cycle().take(unique_prefix.len() + padding_bytes).collect();
        let mut condition = Condition::default();
        match precondition {
            Precondition::Always => {}
            Precondition::Absent => condition.if_none_match = Some(RevisionMatch::Any),
            Precondition::Exists => condition.if_match = Some(RevisionMatch::Any),
            Precondition::AtRevision(revision) => {
                condition.if_match = Some(RevisionMatch::Revisions(vec![revision]));
            }
        }
        let request = Request::Put { key: name.clone().into(), value: value.clone(), condition };
        self.send_and_record(key, request, |transport| transport.put(&name, value, precondition))
    }

    /// Sends a request and records it with its answer. Returns `None` if there was no answer.
    fn send_and_record(
        &mut self,
        key: usize,
        request: Request,
        send: impl FnOnce(&mut T) -> Result<Answer, Outcome>,
    ) -> Option<Answer> {
        let id = self.shared.history(key).begin(self.shared.now(), self.number, request);
        let answer = send(&mut self.transport);
        let revision = self.revisions.entry(key).or_default();
        match &answer {
            Ok(Answer::Got { record, .. }) => *revision = record.as_ref().map(|it| it.mod_revision),
            Ok(Answer::Put { revision: written, .. }) => *revision = Some(*written),
            Ok(Answer::ConditionFailed { current, .. }) => *revision = *current,
            _ => {}
        }
        let mut history = self.shared.history(key);
        let now = self.shared.now();
        let ending = match answer.clone() {
            // The checkers use `at`, the log index at which a request took effect, to order
            // requests. A client does not learn that index, so use the time of the answer. If
            // request A was answered before request B began, A then has the lower `at`, as the
            // checkers require.
            Ok(answer) => Ending::Answered { answer, at: Index(now.0).into() },
            Err(outcome) => Ending::Failed { outcome: Some(outcome) },
        };
        history.end(now, id, ending);
        answer.ok()
    }
}

/// How a client's requests reach the nodes. Reads are linearizable.
trait Transport {
    fn get(&mut self, key: &str) -> Result<Answer, Outcome>;
    fn put(
        &mut self,
        key: &str,
        value: Bytes,
        precondition: Precondition,
    ) -> Result<Answer, Outcome>;
}

/// The client library. It panics if a request fails.
struct Library {
    client: kv_client::Client,
    runtime: Handle,
}

impl Transport for Library {
    fn get(&mut self, key: &str) -> Result<Answer, Outcome> {
        let result =
            self.runtime.block_on(self.client.get(key.as_bytes(), ReadLevel::Linearizable));
        let record = result.unwrap_or_else(|error| panic!("{key}: {error:?}"));
        Ok(Answer::Got { revision: record.as_ref().map_or(0, |it| it.mod_revision), record })
    }

    fn put(
        &mut self,
        key: &str,
        value: Bytes,
        precondition: Precondition,
    ) -> Result<Answer, Outcome> {
        Ok(match self.runtime.block_on(self.client.put(key.as_bytes(), value, precondition)) {
            Ok(PutResult { revision, version, created }) => {
                Answer::Put { revision, created, version }
            }
            Err(Error::ConditionFailed { current_revision: current }) => {
                Answer::ConditionFailed { current, revision: current.unwrap_or(0) }
            }
            Err(error) => panic!("{key}: {error:?}"),
        })
    }
}

/// Plain HTTP requests to the node at `ports[node]`.
struct Http {
    ports: Vec<u16>,
    node: usize,
    connections: ConnectionPool,
}

impl Transport for Http {
    fn get(&mut self, key: &str) -> Result<Answer, Outcome> {
        let target = format!("/kv/{key}?timeout=5s");
        parse_get_response(
            self.connections.call(self.ports[self.node], &http::Request::get(&target)),
        )
    }

    fn put(
        &mut self,
        key: &str,
        value: Bytes,
        precondition: Precondition,
    ) -> Result<Answer, Outcome> {
        let target = format!("/kv/{key}?timeout=5s");
        let headers: &[&str] = match precondition {
            Precondition::Always => &[],
            Precondition::Absent => &["If-None-Match: *"],
            Precondition::Exists => &["If-Match: *"],
            Precondition::AtRevision(revision) => &[&format!("If-Match: \"{revision}\"")],
        };
        let request = http::Request::put(&target, &value).with_headers(headers);
        parse_put_response(self.connections.call(self.ports[self.node], &request))
    }
}

/// Parses the response to a `PUT`. For a failed write, the error says whether the write might have
/// been applied.
///
/// # Panics
/// If the server reports a failure without an outcome.
fn parse_put_response(response: Result<Response, CallError>) -> Result<Answer, Outcome> {
    let response = response.map_err(outcome_of_failure)?;
    let json = response.json();
    let number = |name: &str| json[name].as_u64().unwrap_or_else(|| panic!("{name}: {json}"));
    match (response.status, json["outcome"].as_str()) {
        (200 | 201, _) => Ok(Answer::Put {
            revision: number("revision"),
            created: json["created"] == true,
            version: number("version"),
        }),
        (412, _) => Ok(Answer::ConditionFailed {
            current: json["current_revision"].as_u64(),
            revision: number("revision"),
        }),
        (_, Some("not_applied")) => Err(Outcome::NotApplied),
        (_, Some("unknown")) => Err(Outcome::Unknown),
        (status, _) => panic!("a write failed with {status} and without an outcome: {json}"),
    }
}

fn parse_get_response(response: Result<Response, CallError>) -> Result<Answer, Outcome> {
    let response = response.map_err(outcome_of_failure)?;
    let number = |name: &str| {
        let text = response.header(name).trim_matches('"');
        text.parse().unwrap_or_else(|_| panic!("{name}: {response:?}"))
    };
    let record = match response.status {
        200 => Some(Record {
            value: response.body.clone().into(),
            create_revision: number("kv-create-revision"),
            mod_revision: number("etag"),
            version: number("kv-version"),
            lease: 0,
        }),
        404 => None,
        _ => return Err(Outcome::NotApplied),
    };
    Ok(Answer::Got { record, revision: number("kv-revision") })
}

fn outcome_of_failure(error: CallError) -> Outcome {
    match error {
        CallError::NothingSent(_) => Outcome::NotApplied,
        CallError::MaybeSent(_) => Outcome::Unknown,
    }
}
