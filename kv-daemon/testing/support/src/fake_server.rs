//! A fake server with scripted answers, for tests of clients.

use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex};

use crate::ports::Ports;
use serde_json::json;

use super::http::{Connection, Headers};

/// A request that the fake server received.
#[derive(Clone, Debug)]
pub struct ReceivedRequest {
    pub method: String,
    /// Path and query.
    pub target: String,
    headers: Headers,
    pub body: String,
    /// The number of the connection on which the request arrived, starting at 0.
    pub connection_number: usize,
}

impl ReceivedRequest {
    pub fn path(&self) -> &str {
        self.target.split('?').next().unwrap_or_default()
    }

    /// The value of a header; empty if it is missing.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }
}

/// The reaction of the fake server to a request.
pub enum Reaction {
    /// Sends a response with this status, these header lines and this body.
    Answer(u16, Vec<String>, String),
    /// Like `Answer`, but then closes the connection without a `Connection: close` header.
    AnswerAndClose(u16, Vec<String>, String),
    /// Closes the connection without an answer.
    Close,
    /// Keeps the connection open and never answers.
    Silence,
}

/// An answer without headers.
pub fn answer(status: u16, body: impl Into<String>) -> Reaction {
    Reaction::Answer(status, Vec::new(), body.into())
}

/// A successful response to a `PUT` that created a key.
pub fn put_succeeded() -> Reaction {
    answer(201, r#"{"key":"k","revision":7,"version":1,"created":true}"#)
}

/// A successful response to a `GET` of a key with this value.
pub fn get_succeeded(value: &str) -> Reaction {
    let headers = ["etag: \"7\"", "kv-create-revision: 1", "kv-version: 3"];
    Reaction::Answer(200, headers.map(str::to_owned).to_vec(), value.to_owned())
}

/// An error response with a JSON body, like those of the daemon. `outcome` says whether a failed
/// write may have been applied.
pub fn error_answer(status: u16, kind: &str, outcome: Option<&str>) -> Reaction {
    let outcome = outcome.map_or(String::new(), |it| format!(",\"outcome\":\"{it}\""));
    answer(status, format!("{{\"type\":\"urn:kv:{kind}\",\"title\":\"{kind}\"{outcome}}}"))
}

/// A refusal that asks for a retry in an hour. That is past any timeout, so a client that has no
/// other server gives up at once.
pub fn lasting_refusal(status: u16, kind: &str) -> Reaction {
    let problem = json!({
        "type": format!("urn:kv:{kind}"), "title": kind,
        "outcome": "not_applied", "retry_after_ms": 3_600_000,
    });
    answer(status, problem.to_string())
}

/// A fake server on its own port. It runs until the test process ends.
pub struct FakeServer {
    pub address: SocketAddr,
    requests: Arc<Mutex<Vec<ReceivedRequest>>>,
    closed_count: Arc<AtomicUsize>,
}

impl FakeServer {
    /// Starts a server that answers each request with the result of `react`. The second argument of
    /// `react` is the number of earlier requests to the same path.
    pub fn start(
        react: impl Fn(&ReceivedRequest, usize) -> Reaction + Send + Sync + 'static,
    ) -> FakeServer {
        FakeServer::start_on(0, react)
    }

    /// Like [`FakeServer::start`], on this port.
    pub fn start_on(
        port: u16,
        react: impl Fn(&ReceivedRequest, usize) -> Reaction + Send + Sync + 'static,
    ) -> FakeServer {
        let listener = TcpListener::bind(("127.0.0.1", port)).expect("a port");
        let address = listener.local_addr().expect("an address");
        let requests = Arc::new(Mutex::new(Vec::new()));
        let (request_log, react) = (Arc::clone(&requests), Arc::new(react));
        let closed_count = Arc::new(AtomicUsize::new(0));
        let server = FakeServer { address, requests, closed_count: Arc::clone(&closed_count) };
        std::thread::spawn(move || {
            for (connection_number, stream) in listener.incoming().enumerate() {
                let (request_log, react) = (Arc::clone(&request_log), Arc::clone(&react));
                let (stream, closed_count) = (stream.expect("a connection"), closed_count.clone());
                std::thread::spawn(move || {
                    serve(stream.into(), connection_number, &request_log, &*react);
                    closed_count.fetch_add(1, Ordering::SeqCst);
                });
            }
        });
        server
    }

    /// How many connections the server has closed.
    pub fn closed_count(&self) -> usize {
        self.closed_count.load(Ordering::SeqCst)
    }

    /// `http://127.0.0.1:PORT`
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn requests(&self) -> Vec<ReceivedRequest> {
        self.requests.lock().expect("no panic").clone()
    }

    /// All requests to this path, whatever their query.
    pub fn requests_to(&self, path: &str) -> Vec<ReceivedRequest> {
        let requests = self.requests.lock().expect("no panic");
        requests.iter().filter(|request| request.path() == path).cloned().collect()
    }
}

fn serve(
    mut client: Connection,
    connection_number: usize,
    request_log: &Mutex<Vec<ReceivedRequest>>,
    react: &(dyn Fn(&ReceivedRequest, usize) -> Reaction + Send + Sync),
) {
    while let Some(request) = read_request(&mut client, connection_number) {
        let earlier_count = {
            let mut request_log = request_log.lock().expect("no panic");
            let earlier_count =
                request_log.iter().filter(|other| other.path() == request.path()).count();
            request_log.push(request.clone());
            earlier_count
        };
        let (status, headers, body, should_close) = match react(&request, earlier_count) {
            Reaction::Answer(status, headers, body) => (status, headers, body, false),
            Reaction::AnswerAndClose(status, headers, body) => (status, headers, body, true),
            Reaction::Close => return,
            Reaction::Silence => loop {
                std::thread::park();
            },
        };
        let mut head = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n", body.len());
        headers.iter().for_each(|line| head += &format!("{line}\r\n"));
        if client.send(format!("{head}\r\n{body}").as_bytes()).is_err() || should_close {
            return;
        }
    }
}

fn read_request(client: &mut Connection, connection_number: usize) -> Option<ReceivedRequest> {
    let (request_line, headers) = client.read_head().ok()?;
    let body = String::from_utf8_lossy(&client.read_body(&headers).ok()?).into_owned();
    let mut words = request_line.split(' ').map(str::to_owned);
    let (method, target) = (words.next()?, words.next()?);
    Some(ReceivedRequest { method, target, headers, body, connection_number })
}

/// An address at which nothing listens. Its port stays reserved, so no other test gets it.
pub fn closed_address() -> SocketAddr {
    static PORTS: LazyLock<Ports> = LazyLock::new(Ports::default);
    SocketAddr::from(([127, 0, 0, 1], PORTS.reserve(1).expect("a port")))
}
