//! Test nodes: the real transport on loopback sockets, with a fake Raft core whose answers the test
//! chooses. Each node has runtimes of its own, so that a test can kill it like a process: its
//! listener and all its connections disappear at once.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use hyper::Response;
use hyper::body::Incoming;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use kv_api::failure::Failure;
use kv_client::internal::stream::Stream;
use kv_daemon::transport::{
    LocalNode, PeerServer, PeerThreads, Peers, PeersConfig, PeersTransport, Service, routes,
};
use kv_service::request::{Answer, Request};
use kv_service::rights::Envelope;
use kv_service::store::level::LEVEL_MAX;
use raft_core::internal::bootstrap::{Hello, Identity, NodeState, PROTOCOL_VERSION};
use raft_core::membership::{Member, Membership};
use raft_core::message::{AppendResult, Body, Message};
use raft_core::transport::Transport;
use raft_core::types::{ClusterId, Entry, Index, LogPosition, NodeId, Payload, Term};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

pub const CLUSTER: ClusterId = ClusterId(0xc1);

/// The id of the messages of [`Node::open_streams_to`], which the fake core does not record.
const OPENING_ID: u64 = u64::MAX;

/// Builds the fake core's answer to a message, or returns `None` to leave it unanswered.
pub type MakeAnswer = Box<dyn Fn(&Message) -> Option<Body> + Send + Sync>;

pub struct Node {
    id: NodeId,
    pub address: String,
    pub core: Arc<FakeCore>,
    pub service: Arc<FakeService>,
    pub peers: Peers,
    server: JoinHandle<()>,
    runtime: Option<Runtime>,
    log_runtime: Option<Runtime>,
}

/// Records the messages it receives and answers them with `make_answer`, which the test provides.
pub struct FakeCore {
    membership: Membership,
    make_answer: MakeAnswer,
    transport: Mutex<PeersTransport>,
    is_reached: AtomicBool,
    pub received_messages: Mutex<Vec<Message>>,
    /// If set, the next call of `receive_and_sync` blocks until the sender of this channel is
    /// dropped. This imitates a slow disk.
    pub sync_gate: Mutex<Option<Receiver<()>>>,
    /// The peers that the transport has reported as down.
    pub down_peers: Mutex<Vec<NodeId>>,
    /// If set, all peers are slow, and this counts how often the transport has asked.
    pub slow_peer_checks: Mutex<Option<u32>>,
}

/// A fake key-value service. It records each request with its hop count (how often the request was
/// forwarded). Its answer to a put reports the length of the value as the revision.
#[derive(Default)]
pub struct FakeService {
    calls: Mutex<Vec<(Request, u8)>>,
    /// Each answer needs a permit of this semaphore, if there is one.
    answer_permits: Mutex<Option<Arc<Semaphore>>>,
}

/// A listener for each node. The listeners are opened before any node starts, because every node
/// must know all addresses.
pub fn bind_listeners(count: usize) -> Vec<TcpListener> {
    super::budget::reserve(count);
    (0..count).map(|_| TcpListener::bind("127.0.0.1:0").expect("a free port")).collect()
}

/// A membership with one voter per listener: `node1`, `node2`, and so on. The host name is
/// `localhost`, which might resolve to several addresses (IPv4 and IPv6). The nodes listen only on
/// 127.0.0.1, so the transport has to find the address that works.
pub fn membership_at(listeners: &[TcpListener]) -> Membership {
    let member = |(index, listener): (usize, &TcpListener)| {
        let port = listener.local_addr().expect("a bound socket").port();
        let member =
            Member { name: format!("node{}", index + 1), address: format!("localhost:{port}") };
        (NodeId(index as u64 + 1), member)
    };
    Membership::of_voters(listeners.iter().enumerate().map(member))
}

/// Starts `count` nodes of one cluster.
pub fn start_nodes(count: usize, make_answer: impl Fn(NodeId) -> MakeAnswer) -> Vec<Node> {
    let listeners = bind_listeners(count);
    let membership = membership_at(&listeners);
    let indexed_listeners = listeners.into_iter().enumerate();
    indexed_listeners
        .map(|(index, listener)| {
            let id = NodeId(index as u64 + 1);
            Node::start(id, CLUSTER, listener, membership.clone(), make_answer(id))
        })
        .collect()
}

/// Starts two nodes that answer every request with success.
pub fn start_pair() -> (Node, Node) {
    let mut nodes = start_nodes(2, |_| Box::new(answer_with_success));
    let second = nodes.pop().expect("there are two");
    (nodes.pop().expect("there are two"), second)
}

impl Node {
    pub fn start(
        id: NodeId,
        cluster: ClusterId,
        listener: TcpListener,
        membership: Membership,
        make_answer: MakeAnswer,
    ) -> Node {
        let answer_timeout = Duration::from_secs(5);
        let config = PeersConfig { answer_timeout, ..PeersConfig::new(id, cluster) };
        Node::start_with_config(config, listener, membership, make_answer)
    }

    pub fn start_with_config(
        config: PeersConfig,
        listener: TcpListener,
        membership: Membership,
        make_answer: MakeAnswer,
    ) -> Node {
        let id = config.node_id;
        let build_runtime = |threads| {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            builder.worker_threads(threads).enable_all().build().expect("a runtime")
        };
        // As in the daemon, `Append` messages are read on a separate thread (`log_runtime`),
        // because handling one may block on the disk.
        let (runtime, log_runtime) = (build_runtime(2), build_runtime(1));
        let address = membership.member(id).map_or(String::new(), |member| member.address.clone());
        let [outgoing, control, bulk] = [(); 3].map(|()| runtime.handle().clone());
        let log = log_runtime.handle().clone();
        let peers = Peers::new(config, PeerThreads { outgoing, control, log, bulk });
        let core = Arc::new(FakeCore {
            membership,
            make_answer,
            transport: Mutex::new(peers.transport()),
            is_reached: AtomicBool::new(false),
            received_messages: Mutex::default(),
            sync_gate: Mutex::default(),
            down_peers: Mutex::default(),
            slow_peer_checks: Mutex::default(),
        });
        let service = Arc::new(FakeService::default());
        peers.attach(core.clone(), service.clone());
        let hello = hello_of(id, &address);
        let peer_server = PeerServer::new(move || hello.clone());
        peer_server.accept_peer_messages(peers.clone());
        let server = serve(&runtime, listener, peer_server);
        Node {
            id,
            address,
            core,
            service,
            peers,
            server,
            runtime: Some(runtime),
            log_runtime: Some(log_runtime),
        }
    }

    /// Call this before a message that is sent only once: the transport drops what it has queued if
    /// a peer is slow to accept its streams.
    pub fn open_streams_to(&self, other: &Node) {
        let body = append(1, 0);
        super::wait_until("the streams are open", || {
            self.send(message(self.id.0, other.id.0, OPENING_ID, body.clone()));
            other.core.is_reached.load(Ordering::SeqCst)
        });
    }

    pub fn send(&self, message: Message) {
        self.send_batch(vec![message]);
    }

    /// Sends messages in one call of the transport, as the core does for one step.
    pub fn send_batch(&self, messages: Vec<Message>) {
        self.core.transport.lock().expect("not poisoned").send(messages);
    }

    pub fn forward(
        &self,
        to: NodeId,
        request: Request,
        time_left: Duration,
    ) -> JoinHandle<kv_service::call::ForwardResult> {
        let (peers, deadline) = (self.peers.clone(), Instant::now() + time_left);
        let runtime = self.runtime.as_ref().expect("the node is running");
        runtime.spawn(async move {
            let deadline_timer = tokio::time::sleep_until(deadline.into());
            peers.forward(to, request.into(), deadline, deadline_timer, 1).await
        })
    }

    pub fn block_on<F: Future>(&self, work: F) -> F::Output {
        self.runtime.as_ref().expect("the node is running").block_on(work)
    }

    /// Ends the node as if its process was killed.
    pub fn kill(&mut self) {
        close_listener(&self.server);
        for runtime in [self.log_runtime.take(), self.runtime.take()].into_iter().flatten() {
            runtime.shutdown_timeout(Duration::from_secs(10));
        }
    }

    pub fn connect(&self) -> TcpStream {
        connect(&self.address)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.peers.stop();
        self.kill();
    }
}

pub fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).expect("the node is listening");
    stream.set_read_timeout(Some(super::TIMEOUT)).expect("a timeout");
    stream
}

/// Sends one HTTP request, given as `head` (request line and headers, separated by `\n`) and
/// `body`. Returns the status and the text of the response.
pub fn send_http(address: &str, head: &str, body: &[u8]) -> (u16, String) {
    let mut stream = connect(address);
    let mut request = head.replace('\n', "\r\n").into_bytes();
    let final_headers =
        format!("\r\nhost: test\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
    request.extend_from_slice(final_headers.as_bytes());
    request.extend_from_slice(body);
    stream.write_all(&request).expect("the node accepts the bytes");
    let mut response = Vec::new();
    stream.read_to_end(&mut response).expect("the node responds");
    let text = String::from_utf8_lossy(&response).into_owned();
    let status = text.split(' ').nth(1).and_then(|status| status.parse().ok());
    (status.unwrap_or_else(|| panic!("no status in {text:?}")), text)
}

/// Serves the `/raft/` endpoints on this listener, with the same HTTP libraries as the daemon.
///
/// A node refuses a stream whose other end names no level, and only the daemon can give its transport one. So the
/// level is added here, for both ends.
pub fn serve(runtime: &Runtime, listener: TcpListener, peer_server: PeerServer) -> JoinHandle<()> {
    listener.set_nonblocking(true).expect("a listener can be non-blocking");
    runtime.spawn(async move {
        let listener = tokio::net::TcpListener::from_std(listener).expect("a bound socket");
        let routes = TowerToHyperService::new(warp::service(routes(peer_server)));
        let service = service_fn(move |mut request: hyper::Request<Incoming>| {
            request.headers_mut().insert("kv-max-level", LEVEL_MAX.into());
            let response = routes.call(request);
            async {
                response.await.map(|mut response: Response<_>| {
                    response.headers_mut().insert("kv-max-level", LEVEL_MAX.into());
                    response
                })
            }
        });
        while let Ok((stream, _)) = listener.accept().await {
            let service = service.clone();
            tokio::spawn(async move {
                let http = hyper::server::conn::http1::Builder::new();
                let connection =
                    http.serve_connection(TokioIo::new(Stream::Plain(stream)), service);
                let _ = connection.with_upgrades().await;
            });
        }
    })
}

/// Ends a task of [`serve`]. Do so before its connections break, because a peer looks for the
/// listener only briefly after that.
pub fn close_listener(server: &JoinHandle<()>) {
    server.abort();
    super::wait_until("the listener is closed", || server.is_finished());
}

pub fn hello_of(id: NodeId, address: &str) -> Hello {
    let identity = Identity {
        node_id: id,
        name: format!("node{}", id.0),
        address: if address.is_empty() { "localhost:1".to_owned() } else { address.to_owned() },
    };
    Hello {
        known_nodes: vec![identity.clone()],
        identity,
        state: NodeState::Formed { cluster: CLUSTER },
        peers: Vec::new(),
        protocol: PROTOCOL_VERSION,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    }
}

impl FakeCore {
    pub fn received_bodies(&self) -> Vec<Body> {
        let received = self.received_messages.lock().expect("not poisoned");
        received.iter().map(|message| message.body.clone()).collect()
    }

    pub fn received_ids(&self, is_selected: impl Fn(&Body) -> bool) -> Vec<u64> {
        let received = self.received_messages.lock().expect("not poisoned");
        received
            .iter()
            .filter(|message| is_selected(&message.body))
            .map(|message| message.id)
            .collect()
    }
}

impl LocalNode for FakeCore {
    fn receive(&self, messages: Vec<Message>) {
        for message in messages {
            if message.id == OPENING_ID {
                continue;
            }
            let answer = (self.make_answer)(&message).map(|body| Message {
                from: message.to,
                to: message.from,
                term: message.term,
                id: message.id,
                body,
            });
            self.received_messages.lock().expect("not poisoned").push(message);
            if let Some(answer) = answer {
                self.transport.lock().expect("not poisoned").send(vec![answer]);
            }
        }
    }

    fn receive_and_sync(&self, messages: Vec<Message>) {
        // A stream that the log thread does not read yet may still be closed.
        if messages.iter().all(|it| it.id == OPENING_ID) {
            return self.is_reached.store(true, Ordering::SeqCst);
        }
        self.receive(messages);
        let sync_gate = self.sync_gate.lock().expect("not poisoned").take();
        if let Some(gate) = sync_gate {
            let _ = gate.recv();
        }
    }

    fn peer_down(&self, id: NodeId) {
        self.down_peers.lock().expect("not poisoned").push(id);
    }

    fn membership(&self) -> Membership {
        self.membership.clone()
    }

    fn is_slow_peer(&self, _: NodeId) -> bool {
        self.slow_peer_checks.lock().expect("not poisoned").as_mut().map(|it| *it += 1).is_some()
    }
}

impl FakeService {
    pub fn calls(&self) -> MutexGuard<'_, Vec<(Request, u8)>> {
        self.calls.lock().expect("not poisoned")
    }

    /// From now on, each answer waits until a permit is added to the returned semaphore.
    pub fn hold_answers(&self) -> Arc<Semaphore> {
        let permits = Arc::new(Semaphore::new(0));
        *self.answer_permits.lock().expect("not poisoned") = Some(permits.clone());
        permits
    }
}

impl Service for FakeService {
    fn call(
        &self,
        Envelope { request, .. }: Envelope,
        _time_left: Duration,
        hops: u8,
    ) -> Pin<Box<dyn Future<Output = Result<Answer, Failure>> + Send>> {
        let revision = match &request {
            Request::Put { value, .. } => value.len() as u64,
            _ => 0,
        };
        let permits = self.answer_permits.lock().expect("not poisoned").clone();
        self.calls().push((request, hops));
        Box::pin(async move {
            if let Some(permits) = permits {
                permits.acquire().await.expect("the semaphore is never closed").forget();
            }
            Ok(Answer::Put { revision, created: true, version: 1 })
        })
    }
}

/// Answers a request with success: votes are granted, entries match.
pub fn answer_with_success(message: &Message) -> Option<Body> {
    Some(match &message.body {
        Body::PreVote { .. } => {
            Body::PreVoteReply { granted: true, request_term: message.term, removal_position: None }
        }
        Body::RequestVote { .. } => Body::VoteReply { granted: true },
        Body::Append { prev, entries, .. } => {
            let matched = Index(prev.index.0 + entries.len() as u64);
            Body::AppendReply { result: AppendResult::Matched(matched) }
        }
        Body::Heartbeat { round, .. } => {
            let [matched, received, applied] = [Index(0); 3];
            Body::HeartbeatReply { round: *round, matched, received, applied }
        }
        Body::InstallSnapshot { meta, offset, data } => {
            let end = offset + data.len() as u64;
            let next_offset = (end < meta.body_bytes).then_some(end);
            Body::SnapshotReply { position: meta.position, next_offset }
        }
        Body::ReadIndex => Body::ReadIndexReply { index: Some(Index(7)) },
        _ => return None,
    })
}

pub fn message(from: u64, to: u64, id: u64, body: Body) -> Message {
    Message { from: NodeId(from), to: NodeId(to), term: Term(3), id, body }
}

pub fn append(prev_index: u64, value_length: usize) -> Body {
    let prev = LogPosition::new(Index(prev_index), Term(3));
    let position = LogPosition::new(prev.index.next(), Term(3));
    let payload = Payload::Command(vec![7; value_length].into());
    Body::Append { prev, entries: vec![Entry { position, payload }], commit: Index(0) }
}

pub fn heartbeat(round: u64) -> Body {
    Body::Heartbeat { round, commit_up_to: Index(0), leader_commit: Index(0) }
}

pub fn put(value_length: usize) -> Request {
    Request::Put {
        key: "k".into(),
        value: vec![1; value_length].into(),
        condition: Default::default(),
    }
}
