//! Clients that read and write the same keys through all nodes while a test injects failures. The
//! answers are verified with the consistency checkers of the simulator (`sim-tests`).
//!
//! Each client is a thread. It sends each request only once.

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

use super::http::{self, Connections, Failed, Response};
use super::random::Random;
use super::{TIMEOUT, wait_for, wait_until};

/// The number of clients. It is small, because many clients would keep the machine so busy that
/// elections are delayed.
const CLIENTS: usize = 9;
const KEYS: usize = 16;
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
    /// The start time of the history.
    origin: Instant,
    stop: AtomicBool,
    history: Mutex<History>,
}

struct Client {
    shared: Arc<Shared>,
    number: usize,
    random: Random,
    connections: Connections,
    /// The last known revision of each key; `None` if the key does not exist.
    revisions: [Option<u64>; KEYS],
}

impl Load {
    pub fn start(ports: &[u16]) -> Load {
        Load::start_with(ports, TIMEOUT)
    }

    /// Like [`Load::start`], but clients wait only this long for an answer.
    pub fn start_with(ports: &[u16], timeout: Duration) -> Load {
        let shared = Arc::new(Shared {
            ports: ports.to_vec(),
            timeout,
            origin: Instant::now(),
            stop: AtomicBool::new(false),
            history: Mutex::default(),
        });
        let start = |number| {
            let client = Client::new(&shared, number);
            std::thread::spawn(move || client.run())
        };
        let load = Load { clients: (0..CLIENTS).map(start).collect(), shared };
        load.wait_acknowledged();
        load
    }

    /// Waits for the acknowledgement of a write that begins after this call. Returns the time of
    /// the acknowledgement.
    pub fn wait_acknowledged(&self) -> Instant {
        let earlier = self.shared.history().operations().len();
        let end = wait_for("a write is acknowledged", || {
            let history = self.shared.history();
            let mut new = history.operations()[earlier..].iter();
            new.find_map(|it| {
                it.end.filter(|_| matches!(it.answered(), Some((Answer::Put { .. }, _))))
            })
        });
        self.shared.origin + Duration::from_nanos(end.time.0)
    }

    /// The longest time without an acknowledged write, between `begin` and the latest acknowledged
    /// write.
    pub fn longest_gap_since(&self, begin: Instant) -> Duration {
        let history = self.shared.history();
        let writes = history.operations().iter().filter_map(|it| match it.answered()? {
            (Answer::Put { .. }, _) => {
                Some(self.shared.origin + Duration::from_nanos(it.end?.time.0))
            }
            _ => None,
        });
        let mut times: Vec<Instant> = writes.filter(|time| begin < *time).chain([begin]).collect();
        times.sort();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(Duration::ZERO)
    }

    /// Stops the clients, reads every key once more from every node, and fails the test if the
    /// answers break a guarantee. All nodes must be healthy.
    pub fn check(self) {
        let ports = self.shared.ports.clone();
        self.check_at(&ports);
    }

    /// Like [`Load::check`], but reads only from the nodes at `ports`. For tests that remove nodes.
    pub fn check_at(self, ports: &[u16]) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for client in self.clients {
            client.join().expect("no client panicked");
        }
        let mut reader = Client::new(&self.shared, CLIENTS);
        for &port in ports {
            for key in 0..KEYS {
                wait_until("every key can be read", || reader.get(port, key));
            }
        }
        let history = self.shared.history();
        let operations = history.operations();
        let is_write = |it: &&Operation| it.request.is_write() && it.answered().is_some();
        let writes = operations.iter().filter(is_write).count();
        println!("{} operations, {writes} writes answered", operations.len());
        if let Err(inconsistency) = check(&history) {
            panic!("{}", inconsistency.explain(&history));
        }
    }
}

/// Finds answers that break a guarantee:
///
/// - A read returns only what a client wrote, and never a write that was reported as not applied.
/// - For each key, some order of all operations explains every answer: no acknowledged write is
///   lost or applied twice, no read is stale, and no condition is judged wrongly.
/// - The store's revision never goes back, and no two writes have the same revision.
pub fn check(history: &History) -> Result<(), Inconsistency> {
    values::check(history)?;
    black_box::check(history, &[], black_box::STEPS_MAX)?;
    let mut writes = BTreeMap::new();
    for operation in history.operations() {
        white_box::check_order(operation)?;
        if let Some((Answer::Put { revision, .. }, _)) = operation.answered()
            && let Some(other) = writes.insert(*revision, operation.id)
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
        Time(self.origin.elapsed().as_nanos() as u64)
    }
}

impl Client {
    fn new(shared: &Arc<Shared>, number: usize) -> Client {
        Client {
            shared: Arc::clone(shared),
            number,
            random: Random::new(number as u64),
            connections: Connections::new(shared.timeout),
            revisions: [None; KEYS],
        }
    }

    /// Reads and writes until the load is stopped. After a failure it uses the next node.
    fn run(mut self) {
        let nodes = self.shared.ports.len();
        let mut node = self.number % nodes;
        while !self.shared.stop.load(Ordering::Relaxed) {
            std::thread::sleep(PAUSE_AVERAGE.mul_f64(self.random.below(200) as f64 / 100.0));
            if self.random.below(16) == 0 {
                node = self.random.below(nodes);
            }
            let (port, key) = (self.shared.ports[node], self.random.below(KEYS));
            let succeeded = match self.random.below(4) {
                0 | 1 => self.get(port, key),
                2 => self.put(port, key, Condition::default()),
                _ => {
                    let known = self.revisions[key]
                        .map(|revision| RevisionMatch::Revisions(vec![revision]));
                    let if_none_match = known.is_none().then_some(RevisionMatch::Any);
                    self.put(
                        port,
                        key,
                        Condition { if_match: known, if_none_match, retry_key: None },
                    )
                }
            };
            if !succeeded {
                node = (node + 1) % nodes;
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
        self.record(port, key, request, &http::Request::get(&target), parse_get_response)
    }

    /// Writes a value that no other request writes. The value has a random length. Returns whether
    /// the write was answered.
    fn put(&mut self, port: u16, key: usize, condition: Condition) -> bool {
        let head = format!("{} {:?} ", self.number, self.shared.now());
        let length = head.len() + self.random.below(1500);
        let value: Bytes = head.bytes().cycle().take(length).collect();
        let header = match &condition {
            Condition { if_match: Some(RevisionMatch::Revisions(revisions)), .. } => {
                Some(format!("If-Match: \"{}\"", revisions[0]))
            }
            Condition { if_none_match: Some(_), .. } => Some("If-None-Match: *".to_owned()),
            _ => None,
        };
        let target = format!("/kv/load/{key}?timeout=5s");
        let headers: Vec<&str> = header.iter().map(String::as_str).collect();
        let sent = http::Request::put(&target, &value).with(&headers);
        let request =
            Request::Put { key: format!("load/{key}").into(), value: value.clone(), condition };
        self.record(port, key, request, &sent, parse_put_response)
    }

    /// Sends a request and records it with its answer. Returns whether there was an answer.
    fn record(
        &mut self,
        port: u16,
        key: usize,
        request: Request,
        sent: &http::Request<'_>,
        parse: fn(Result<Response, Failed>) -> Result<Answer, Outcome>,
    ) -> bool {
        let shared = Arc::clone(&self.shared);
        let id = shared.history().begin(shared.now(), self.number as u32, request);
        let answer = parse(self.connections.call(port, sent));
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
            // Clients do not learn the log index of their requests. So the time of the answer is
            // used instead. Like the index, that time orders a request after all requests that were
            // answered before it began.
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
pub fn parse_put_response(response: Result<Response, Failed>) -> Result<Answer, Outcome> {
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

fn parse_get_response(response: Result<Response, Failed>) -> Result<Answer, Outcome> {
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

fn outcome_of_failure(failed: Failed) -> Outcome {
    match failed {
        Failed::NothingSent(_) => Outcome::NotApplied,
        Failed::Broken(_) => Outcome::Unknown,
    }
}
