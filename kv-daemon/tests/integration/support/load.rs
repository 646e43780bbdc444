//! Clients that read and write the same keys through all nodes while a test injects failures. The
//! answers are verified with the consistency checkers of the simulator (`sim-tests`).
//!
//! Each client is a thread, and never retries a request. The *history* records every request with
//! its answer, its start time and its end time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_service::request::{Answer, Condition, Outcome, ReadLevel, Record, Request, RevisionMatch};
use raft_core::types::{Index, Time};
use sim_tests::kv::history::{Ending, History, Operation};
use sim_tests::kv::{Inconsistency, black_box, values, white_box};

use super::http::{self, CallError, ConnectionPool, Response};
use super::random::Random;
use super::{TIMEOUT, wait_for, wait_until};

/// Kept small, because many clients would make the machine so busy that elections are delayed.
const CLIENT_COUNT: usize = 9;
const KEY_COUNT: usize = 16;
/// The average pause of a client between two requests.
const PAUSE_AVERAGE: Duration = Duration::from_millis(2);

/// A group of running clients. Use only one `Load` per cluster, because all loads write the same
/// keys.
pub struct Load {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

struct Shared {
    ports: Vec<u16>,
    timeout: Duration,
    /// All times in the history are relative to this instant.
    started_at: Instant,
    should_stop: AtomicBool,
    history: Mutex<History>,
}

struct Client {
    shared: Arc<Shared>,
    number: usize,
    random: Random,
    connections: ConnectionPool,
    /// The last known revision of each key; `None` if the key does not exist.
    revisions: [Option<u64>; KEY_COUNT],
}

impl Load {
    pub fn start(ports: &[u16]) -> Load {
        Load::start_with_timeout(ports, TIMEOUT)
    }

    /// Like [`Load::start`], but each client waits at most `timeout` for an answer.
    pub fn start_with_timeout(ports: &[u16], timeout: Duration) -> Load {
        let shared = Arc::new(Shared {
            ports: ports.to_vec(),
            timeout,
            started_at: Instant::now(),
            should_stop: AtomicBool::new(false),
            history: Mutex::default(),
        });
        let spawn_client = |number| {
            let client = Client::new(&shared, number);
            std::thread::spawn(move || client.run())
        };
        let load = Load { clients: (0..CLIENT_COUNT).map(spawn_client).collect(), shared };
        load.wait_for_acknowledged_write();
        load
    }

    /// Waits for the acknowledgement of a write that begins after this call. Returns the time of
    /// the acknowledgement.
    pub fn wait_for_acknowledged_write(&self) -> Instant {
        let earlier_count = self.shared.history().operations().len();
        let end = wait_for("a write is acknowledged", || {
            let history = self.shared.history();
            let mut new_operations = history.operations()[earlier_count..].iter();
            new_operations.find_map(|it| {
                it.end.filter(|_| matches!(it.answer_and_index(), Some((Answer::Put { .. }, _))))
            })
        });
        self.shared.started_at + Duration::from_nanos(end.time.0)
    }

    /// Stops the clients, reads every key once more from every node, and fails the test if the
    /// answers break a guarantee. All nodes must be healthy.
    pub fn stop_and_check(self) {
        let ports = self.shared.ports.clone();
        self.stop_and_check_at(&ports);
    }

    /// Like [`Load::stop_and_check`], but reads only from the nodes at `ports`. For tests that
    /// remove nodes.
    pub fn stop_and_check_at(self, ports: &[u16]) {
        self.shared.should_stop.store(true, Ordering::Relaxed);
        for client in self.clients {
            client.join().expect("no client panicked");
        }
        let mut reader = Client::new(&self.shared, CLIENT_COUNT);
        for &port in ports {
            for key in 0..KEY_COUNT {
                wait_until("every key can be read", || reader.get(port, key));
            }
        }
        let history = self.shared.history();
        let operations = history.operations();
        let is_answered_write =
            |it: &&Operation| it.request.is_write() && it.answer_and_index().is_some();
        let write_count = operations.iter().filter(is_answered_write).count();
        println!("{} operations, {write_count} writes answered", operations.len());
        if let Err(inconsistency) = check(&history) {
            panic!("{}", inconsistency.explain(&history));
        }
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
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("no client panicked")
    }

    fn now(&self) -> Time {
        Time(self.started_at.elapsed().as_nanos() as u64)
    }
}

impl Client {
    fn new(shared: &Arc<Shared>, number: usize) -> Client {
        Client {
            shared: Arc::clone(shared),
            number,
            random: Random::new(number as u64),
            connections: ConnectionPool::new(shared.timeout),
            revisions: [None; KEY_COUNT],
        }
    }

    /// Reads and writes until the load is stopped. Switches to the next node after a failure.
    fn run(mut self) {
        let node_count = self.shared.ports.len();
        let mut node = self.number % node_count;
        while !self.shared.should_stop.load(Ordering::Relaxed) {
            std::thread::sleep(PAUSE_AVERAGE.mul_f64(self.random.below(200) as f64 / 100.0));
            if self.random.below(16) == 0 {
                node = self.random.below(node_count);
            }
            let (port, key) = (self.shared.ports[node], self.random.below(KEY_COUNT));
            let succeeded = match self.random.below(4) {
                0 | 1 => self.get(port, key),
                2 => self.put(port, key, Condition::default()),
                _ => {
                    let if_match = self.revisions[key]
                        .map(|revision| RevisionMatch::Revisions(vec![revision]));
                    let if_none_match = if_match.is_none().then_some(RevisionMatch::Any);
                    self.put(
                        port,
                        key,
                        Condition { if_match, if_none_match, idempotency_key: None },
                    )
                }
            };
            if !succeeded {
                node = (node + 1) % node_count;
            }
        }
    }

    /// Reads a key. Returns whether the read was answered.
    fn get(&mut self, port: u16, key: usize) -> bool {
        let request = Request::Get {
            key: format!("load/{key}").into(),
            revision: None,
            level: ReadLevel::Linearizable,
        };
        let target = format!("/kv/load/{key}?timeout=5s");
        self.send_and_record(port, key, request, &http::Request::get(&target), parse_get_response)
    }

    /// Writes a value that no other request writes. The value has a random length. Returns whether
    /// the write was answered.
    fn put(&mut self, port: u16, key: usize, condition: Condition) -> bool {
        let unique_prefix = format!("{} {:?} ", self.number, self.shared.now());
        let length = unique_prefix.len() + self.random.below(1500);
        let value: Bytes = unique_prefix.bytes().cycle().take(length).collect();
        let header = match &condition {
            Condition { if_match: Some(RevisionMatch::Revisions(revisions)), .. } => {
                Some(format!("If-Match: \"{}\"", revisions[0]))
            }
            Condition { if_none_match: Some(_), .. } => Some("If-None-Match: *".to_owned()),
            _ => None,
        };
        let target = format!("/kv/load/{key}?timeout=5s");
        let headers: Vec<&str> = header.iter().map(String::as_str).collect();
        let http_request = http::Request::put(&target, &value).with_headers(&headers);
        let request =
            Request::Put { key: format!("load/{key}").into(), value: value.clone(), condition };
        self.send_and_record(port, key, request, &http_request, parse_put_response)
    }

    /// Sends a request and records it with its answer. Returns whether there was an answer.
    fn send_and_record(
        &mut self,
        port: u16,
        key: usize,
        request: Request,
        http_request: &http::Request<'_>,
        parse: fn(Result<Response, CallError>) -> Result<Answer, Outcome>,
    ) -> bool {
        let shared = Arc::clone(&self.shared);
        let id = shared.history().begin(shared.now(), self.number as u32, request);
        let answer = parse(self.connections.call(port, http_request));
        match &answer {
            Ok(Answer::Got { record, .. }) => {
                self.revisions[key] = record.as_ref().map(|record| record.mod_revision);
            }
            Ok(Answer::Put { revision, .. }) => self.revisions[key] = Some(*revision),
            Ok(Answer::ConditionFailed { current, .. }) => self.revisions[key] = *current,
            _ => {}
        }
        let is_answered = answer.is_ok();
        let mut history = shared.history();
        let now = shared.now();
        let ending = match answer {
            // The checkers use `at`, the log index at which a request took effect, to order
            // requests. An HTTP client does not learn that index, so use the time of the answer.
            // If request A was answered before request B began, A then has the lower `at`, as the
            // checkers require.
            Ok(answer) => Ending::Answered { answer, at: Index(now.0).into() },
            Err(outcome) => Ending::Failed { outcome: Some(outcome) },
        };
        history.end(now, id, ending);
        is_answered
    }
}

/// Parses the response to a `PUT`. For a failed write, the error says whether the write might have
/// been applied.
///
/// # Panics
/// If the server reports a failure without an outcome.
pub fn parse_put_response(response: Result<Response, CallError>) -> Result<Answer, Outcome> {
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
