//! The HTTP endpoints under `/raft/`, for other nodes and for people with curl.
//!
//! A request's sender, receiver, cluster and protocol version are checked first. A refused request
//! never reaches the Raft core.
//!
//! Nodes usually upgrade the connection to a stream of messages. Alternatively, a request can
//! contain a single message; the response then contains the core's answer. Malformed input causes
//! neither a panic nor unbounded memory use.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::{Stream, StreamExt};
use hyper::header::{ALLOW, CONTENT_TYPE, HOST, HeaderValue, UPGRADE};
use hyper::upgrade::OnUpgrade;
use hyper::{HeaderMap, Method};
use raft_core::cluster::Contact;
use raft_core::codec::{FRAME_BYTES_MAX, FrameDecoder, encode_frame};
use raft_core::internal::bootstrap::address::canonical_address;
use raft_core::internal::bootstrap::{Hello, NodeState, PROTOCOL_VERSION, PeerSpec};
use raft_core::internal::{DiskReport, Witness};
use raft_core::message::{Body, Message};
use raft_core::storage::LevelMark;
use raft_core::transport::stream::StreamKind;
use raft_core::types::{ClusterId, NodeId};
use raft_core::yielding::yield_if_due;
use tokio::sync::watch;
use tokio::time::timeout;
use warp::http::StatusCode;
use warp::path::FullPath;
use warp::reply::Response;
use warp::{Filter, Rejection};

use super::headers::{
    FRAMES_CONTENT_TYPE, JSON_CONTENT_TYPE, KV_ADDRESS, PeerHeaders, RequestRefused,
    UPGRADE_PROTOCOL,
};
use super::json;
use super::levels::{NodeLevels, PrepareLevel, Program};
use super::peers::Peers;
use super::shared::{Shared, lock};
use crate::connection::tls::ONLY_FOR_NODES_ERROR;
use crate::spawn;

/// The size limit for control messages (votes, heartbeats, read indexes), which are always small.
pub(super) const CONTROL_BYTES_MAX: usize = 64 << 10;

/// The endpoints of one node. `/raft/hello`, `/raft/level` and `/raft/repair` are answered from the
/// start, all other endpoints only after
/// [`accept_peer_messages`](PeerServer::accept_peer_messages). Clones share the same state.
#[derive(Clone)]
pub struct PeerServer {
    inner: Arc<Inner>,
}

type MakeJson = dyn Fn() -> serde_json::Value + Send + Sync;
type AnswerRepair = dyn Fn(&[u8]) -> Result<Bytes, String> + Send + Sync;

struct Inner {
    make_hello: Box<dyn Fn() -> Hello + Send + Sync>,
    level_mark: Mutex<Option<LevelMark>>,
    answer_repair: Mutex<Option<Arc<AnswerRepair>>>,
    witness: Mutex<Option<Witness>>,
    fingerprint: Mutex<Bytes>,
    peers: OnceLock<Peers>,
    refuses_peers: AtomicBool,
    make_settings: OnceLock<Box<MakeJson>>,
    make_stake: OnceLock<Box<MakeJson>>,
    on_disk_report: OnceLock<Box<dyn Fn(NodeId, DiskReport) + Send + Sync>>,
    /// See [`PeerServer::peer_that_expects_us`].
    peer_that_expects_us: watch::Sender<Option<PeerSpec>>,
    contacts: watch::Sender<Option<Contact>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Endpoint {
    Hello,
    /// Prepares a level, and reports the levels of this node.
    Level,
    /// Tells the settings that should be the same on all members.
    Settings,
    /// Tells a peer of another cluster what it needs to decide which of the two serves.
    Stake,
    /// Takes the report of a member whose disk is short.
    Disk,
    /// Serves copies to a damaged member.
    Repair,
    /// Returns the hashes of the last comparison of the replicas.
    Fingerprint,
    /// Takes one message and responds with its answer.
    Message,
    /// Upgrades the connection to a stream of messages of this kind.
    Stream(StreamKind),
    /// Takes client requests that a peer forwards. They all arrive in one long-lived HTTP body.
    ForwardedRequests,
}

/// The warp filter for `/raft/*`. It never passes a request under that path on to another filter:
/// it answers an unknown endpoint with 404, and a wrong method with 405.
pub fn routes(
    peer_server: PeerServer,
) -> impl Filter<Extract = (Response,), Error = Rejection> + Clone + Send + Sync + 'static {
    warp::path("raft")
        .and(warp::method())
        .and(warp::path::full())
        .and(warp::header::headers_cloned())
        .and(warp::ext::optional::<OnUpgrade>())
        .and(warp::body::stream())
        .then(move |method: Method, path: FullPath, headers: HeaderMap, upgrade, body| {
            let peer_server = peer_server.clone();
            async move { peer_server.serve(&method, path.as_str(), &headers, upgrade, body).await }
        })
}

impl PeerServer {
    /// `make_hello` returns the answer to `/raft/hello`.
    pub fn new(make_hello: impl Fn() -> Hello + Send + Sync + 'static) -> PeerServer {
        let inner = Inner {
            make_hello: Box::new(make_hello),
            level_mark: Mutex::default(),
            answer_repair: Mutex::default(),
            witness: Mutex::default(),
            fingerprint: Mutex::default(),
            peers: OnceLock::new(),
            refuses_peers: AtomicBool::new(false),
            make_settings: OnceLock::new(),
            make_stake: OnceLock::new(),
            on_disk_report: OnceLock::new(),
            peer_that_expects_us: watch::Sender::new(None),
            contacts: watch::Sender::new(None),
        };
        PeerServer { inner: Arc::new(inner) }
    }

    /// Sets the data directory whose level `/raft/level` reports and prepares.
    pub(crate) fn set_level_mark(&self, mark: LevelMark) {
        *lock(&self.inner.level_mark) = Some(mark);
    }

    /// Sets what answers `/raft/repair`. It may wait for the disk.
    pub(crate) fn set_repair_source(&self, answer: Arc<AnswerRepair>) {
        *lock(&self.inner.answer_repair) = Some(answer);
    }

    /// Sets what answers `/raft/values` until the Raft node runs.
    pub(crate) fn set_witness(&self, witness: Option<Witness>) {
        *lock(&self.inner.witness) = witness;
    }

    /// Sets the answer to `/raft/fingerprint`.
    pub(crate) fn set_fingerprint(&self, fingerprint: Bytes) {
        *lock(&self.inner.fingerprint) = fingerprint;
    }

    /// Sets what answers `/raft/settings`.
    pub(crate) fn on_settings_request(
        &self,
        make: impl Fn() -> serde_json::Value + Send + Sync + 'static,
    ) {
        let _ = self.inner.make_settings.set(Box::new(make));
    }

    /// Sets what answers `/raft/stake`.
    pub(crate) fn on_stake_request(
        &self,
        make: impl Fn() -> serde_json::Value + Send + Sync + 'static,
    ) {
        let _ = self.inner.make_stake.set(Box::new(make));
    }

    /// Sets the receiver of what members send to `/raft/disk`.
    pub(crate) fn on_disk_report(
        &self,
        receive: impl Fn(NodeId, DiskReport) + Send + Sync + 'static,
    ) {
        let _ = self.inner.on_disk_report.set(Box::new(receive));
    }

    /// Call this when the Raft node has started: from now on, messages of peers are accepted. Only
    /// the first call has an effect.
    pub fn accept_peer_messages(&self, peers: Peers) {
        let _ = self.inner.peers.set(peers);
    }

    /// Refuses all requests, and ends the streams that are open. For a node that cannot tell peers from clients.
    pub(crate) fn refuse_peers(&self, refuses: bool) {
        self.inner.refuses_peers.store(refuses, Ordering::SeqCst);
        if let Some(peers) = self.inner.peers.get() {
            peers
                .shared
                .refuses_peers
                .send_if_modified(|it| std::mem::replace(it, refuses) != refuses);
        }
    }

    /// The last peer that sent a Raft request while this node had no cluster yet. Such a request
    /// usually means that this node used to belong to the peer's cluster and has lost its disk.
    pub fn peer_that_expects_us(&self) -> watch::Receiver<Option<PeerSpec>> {
        self.inner.peer_that_expects_us.subscribe()
    }

    /// The last sender of a Raft request whose cluster does not run on this node.
    pub(crate) fn contacts(&self) -> watch::Receiver<Option<Contact>> {
        self.inner.contacts.subscribe()
    }

    /// Answers one request whose path begins with `/raft/`.
    pub async fn serve<S, B, E>(
        &self,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
        upgrade: Option<OnUpgrade>,
        body: S,
    ) -> Response
    where
        S: Stream<Item = Result<B, E>> + Send + 'static,
        B: Buf + Send + 'static,
        E: std::fmt::Display + Send + 'static,
    {
        let chunks = body.map(|chunk| match chunk {
            Ok(mut chunk) => Ok(chunk.copy_to_bytes(chunk.remaining())),
            Err(error) => Err(error.to_string()),
        });
        let endpoint_name = path.strip_prefix("/raft/").unwrap_or_default();
        let result =
            self.try_serve(method, endpoint_name, headers, upgrade, Box::pin(chunks)).await;
        result.unwrap_or_else(RequestRefused::into_response)
    }

    async fn try_serve(
        &self,
        method: &Method,
        endpoint_name: &str,
        headers: &HeaderMap,
        upgrade: Option<OnUpgrade>,
        body: BodyChunks,
    ) -> Result<Response, RequestRefused> {
        // A body may arrive long after its head.
        let (inner, (title, detail)) = (Arc::clone(&self.inner), ONLY_FOR_NODES_ERROR);
        let body =
            Box::pin(body.map(move |chunk| match inner.refuses_peers.load(Ordering::SeqCst) {
                true => Err(title.to_owned()),
                false => chunk,
            }));
        if self.inner.refuses_peers.load(Ordering::SeqCst) {
            return Err(RequestRefused::other(StatusCode::FORBIDDEN, title, detail.to_owned()));
        }
        let Some(endpoint) = Endpoint::from_name(endpoint_name) else {
            let detail = format!("there is no endpoint /raft/{endpoint_name}");
            return Err(RequestRefused::other(StatusCode::NOT_FOUND, "Not found", detail));
        };
        let is_method_allowed = match endpoint {
            Endpoint::Hello => [Method::GET, Method::HEAD].contains(method),
            Endpoint::Stream(_) => *method == Method::GET,
            _ => *method == Method::POST,
        };
        if !is_method_allowed {
            return Ok(method_not_allowed(endpoint, method));
        }
        if endpoint == Endpoint::Hello {
            let hello = (self.inner.make_hello)();
            let json = serde_json::to_vec(&hello).expect("a hello holds only strings and numbers");
            return Ok(with_content_type(JSON_CONTENT_TYPE, Response::new(json.into())));
        }
        if let Endpoint::Settings | Endpoint::Stake = endpoint {
            let Inner { make_settings, make_stake, .. } = &*self.inner;
            let make = if endpoint == Endpoint::Stake { make_stake } else { make_settings };
            let json = make.get().map(|make| make()).unwrap_or_default();
            return Ok(with_content_type(
                JSON_CONTENT_TYPE,
                Response::new(json.to_string().into()),
            ));
        }
        if endpoint == Endpoint::Level {
            return self.prepare_level(body).await;
        }
        if endpoint == Endpoint::Repair {
            return self.serve_repair(body).await;
        }
        let peers = self.inner.peers.get();
        let shared = peers.map(|peers| peers.shared.clone());
        let sender: Option<PeerSpec> =
            headers.get(KV_ADDRESS).and_then(|it| it.to_str().ok()?.parse().ok());
        let peer_headers = PeerHeaders::read(headers);
        if let Ok(PeerHeaders { cluster: Some(cluster), to: Some(_), .. }) = peer_headers
            && shared.as_ref().is_none_or(|shared| shared.config.cluster != cluster)
        {
            // A node that reads its log belongs to the sender's cluster, wherever that has looked for it.
            let hello = (self.inner.make_hello)();
            if hello.state != (NodeState::Formed { cluster }) {
                check_host(&hello, cluster, headers)?;
            }
            self.inner.contacts.send_modify(|last| {
                // Not every request has an address.
                let known =
                    last.take().filter(|it| it.cluster == cluster).and_then(|it| it.address);
                let address = sender.clone().map(|it| it.address).or(known);
                *last = Some(Contact { cluster, address, id: None, expects_member: true });
            });
        }
        let Some(shared) = shared.filter(|shared| shared.local_node.get().is_some()) else {
            if let Some(sender) = sender {
                self.inner.peer_that_expects_us.send_replace(Some(sender));
            }
            if endpoint_name == "values"
                && let Some(response) = self.answer_as_witness(body).await
            {
                return Ok(response);
            }
            return Err(RequestRefused::unavailable("this node has not joined a cluster yet"));
        };
        if *shared.stopping.borrow() {
            return Err(RequestRefused::unavailable("this node is stopping"));
        }
        let peer_headers = peer_headers?;
        shared.check_headers(&peer_headers)?;
        if let Some(peer) = peer_headers.from.map(|it| shared.peer(it)) {
            // Only a stream names the program of its sender.
            let mut program = lock(&peer.program);
            if matches!(endpoint, Endpoint::Stream(_)) {
                *program = Some(Program::from_headers(headers));
            }
            let verdict = program.as_ref().map_or(Ok(()), |it| it.check("the sender"));
            verdict.map_err(RequestRefused::peer_mismatch)?;
        }
        // The core asks a sender that it does not know what it knows about this node.
        let is_known = |id| shared.local_node.get().is_some_and(|it| it.membership().contains(id));
        if let Some((from, sender)) = peer_headers.from.zip(sender)
            && (endpoint == Endpoint::Message || !is_known(from))
        {
            *lock(&shared.peer(from).address_hint) = Some(sender.address);
        }
        match endpoint {
            Endpoint::Hello
            | Endpoint::Settings
            | Endpoint::Stake
            | Endpoint::Level
            | Endpoint::Repair => {
                unreachable!("answered above")
            }
            Endpoint::Fingerprint => {
                Ok(Response::new(lock(&self.inner.fingerprint).clone().into()))
            }
            Endpoint::Disk => {
                let sender = peer_headers.require_sender()?;
                let report = serde_json::from_slice(&collect_body(body, CONTROL_BYTES_MAX).await?)
                    .map_err(|error| RequestRefused::malformed(error.to_string()))?;
                self.inner.on_disk_report.get().inspect(|receive| receive(sender, report));
                Ok(Response::default())
            }
            Endpoint::Message if is_json(headers) => shared.answer_json(endpoint_name, body).await,
            Endpoint::Message => shared.answer_frame(endpoint_name, peer_headers.from, body).await,
            Endpoint::Stream(kind) => {
                let wants_upgrade =
                    headers.get(UPGRADE).is_some_and(|protocol| protocol == UPGRADE_PROTOCOL);
                let upgrade = upgrade.filter(|_| wants_upgrade);
                let upgrade = upgrade.ok_or_else(RequestRefused::upgrade_required)?;
                let sender = peer_headers.require_sender()?;
                let mut response = shared.accept_stream(kind, sender, upgrade);
                shared.program.get().inspect(|it| it.insert_headers(response.headers_mut()));
                Ok(response)
            }
            Endpoint::ForwardedRequests => {
                let is_large = endpoint_name == "propose-large";
                Ok(shared.accept_forwarded(peer_headers.require_sender()?, is_large, body))
            }
        }
    }

    async fn answer_as_witness(&self, body: BodyChunks) -> Option<Response> {
        let mut bytes = collect_body(body, CONTROL_BYTES_MAX).await.ok()?;
        let (cluster, message) = FrameDecoder::new(CONTROL_BYTES_MAX).decode(&mut bytes).ok()??;
        let answer = lock(&self.inner.witness).as_ref()?.answer(cluster, &message)?;
        Some(frame_response(cluster, Some(answer)))
    }

    async fn serve_repair(&self, body: BodyChunks) -> Result<Response, RequestRefused> {
        let query = collect_body(body, CONTROL_BYTES_MAX).await?;
        let answer = lock(&self.inner.answer_repair).clone();
        let answer = answer.ok_or_else(|| RequestRefused::unavailable("this node has no files"))?;
        let copies = spawn::blocking(move || answer(&query)).await;
        let copies = copies.unwrap_or_else(|why| Err(why.to_string()));
        Ok(Response::new(copies.map_err(RequestRefused::unavailable)?.into()))
    }

    async fn prepare_level(&self, body: BodyChunks) -> Result<Response, RequestRefused> {
        let body = collect_body(body, CONTROL_BYTES_MAX).await?;
        let PrepareLevel { node_id, level } = serde_json::from_slice(&body)
            .map_err(|error| RequestRefused::malformed(error.to_string()))?;
        let mark = lock(&self.inner.level_mark).clone().filter(|mark| mark.node_id() == node_id);
        let not_us =
            || RequestRefused::peer_mismatch(format!("the node at this address is not {node_id}"));
        let levels = NodeLevels::prepare(&mark.ok_or_else(not_us)?, level).await;
        let json = serde_json::to_vec(&levels.map_err(RequestRefused::unavailable)?);
        let json = json.expect("levels are only strings and numbers");
        Ok(with_content_type(JSON_CONTENT_TYPE, Response::new(json.into())))
    }
}

/// The body of a request, as it arrives.
pub(super) type BodyChunks = Pin<Box<dyn Stream<Item = Result<Bytes, String>> + Send>>;

impl Endpoint {
    fn from_name(name: &str) -> Option<Endpoint> {
        Some(match name {
            "hello" => Endpoint::Hello,
            "disk" => Endpoint::Disk,
            "settings" => Endpoint::Settings,
            "stake" => Endpoint::Stake,
            "repair" => Endpoint::Repair,
            "fingerprint" => Endpoint::Fingerprint,
            "level" => Endpoint::Level,
            "pre-vote" | "request-vote" | "heartbeat" | "timeout-now" | "read-index"
            | "append-entries" | "install-snapshot" | "values" => Endpoint::Message,
            "control" => Endpoint::Stream(StreamKind::Control),
            "log" => Endpoint::Stream(StreamKind::Log),
            "propose" | "propose-large" => Endpoint::ForwardedRequests,
            _ => return None,
        })
    }
}

impl PeerHeaders {
    /// Returns the sender, or an error if the headers name none. Streams and forwarded requests
    /// must name their sender.
    fn require_sender(&self) -> Result<NodeId, RequestRefused> {
        self.from.ok_or_else(|| RequestRefused::malformed("the header kv-from is missing"))
    }
}

impl Shared {
    /// Refuses a request whose headers show that it is not from a peer, or not for this node. The
    /// headers are optional, because each frame (an encoded message) names its sender too, and the
    /// frame is checked later.
    fn check_headers(self: &Arc<Self>, headers: &PeerHeaders) -> Result<(), RequestRefused> {
        if let Some(protocol) = headers.protocol
            && protocol != PROTOCOL_VERSION
        {
            return Err(RequestRefused::peer_mismatch(format!(
                "the sender uses protocol {protocol}, this node protocol {PROTOCOL_VERSION}: run the same \
                 version on both"
            )));
        }
        self.check_sender_and_receiver(headers.cluster, headers.from, headers.to)?;
        if let Some(from) = headers.from {
            self.peer(from).reachability.record_incoming_request();
        }
        Ok(())
    }

    /// Refuses a message that is not from a node of this cluster, or not for this node. The sender
    /// need not be in this node's membership list: a lagging node does not know the newest members,
    /// but those members may need the lagging node's vote.
    fn check_sender_and_receiver(
        &self,
        cluster: Option<ClusterId>,
        from: Option<NodeId>,
        to: Option<NodeId>,
    ) -> Result<(), RequestRefused> {
        let config = &self.config;
        if let Some(cluster) = cluster
            && cluster != config.cluster
        {
            // The sender belongs to another cluster. If the message is for a node id other than
            // ours, that cluster still lists another node at our address. Record this, so that
            // `Peers::foreign_cluster` can report it.
            if to.is_some_and(|to| to != config.node_id) {
                *lock(&self.foreign_cluster) = Some((cluster, Instant::now()));
            }
            let sender = from.map_or("the sender".to_owned(), |from| format!("the sender {from}"));
            return Err(RequestRefused::peer_mismatch(format!(
                "{sender} belongs to cluster {cluster}, this node {} to cluster {}",
                config.node_id, config.cluster
            )));
        }
        if let Some(to) = to
            && to != config.node_id
        {
            return Err(RequestRefused::peer_mismatch(format!(
                "the message is for node {to}, but the node at this address is {} of cluster {}",
                config.node_id, config.cluster
            )));
        }
        if from == Some(config.node_id) {
            return Err(RequestRefused::peer_mismatch(format!(
                "the sender has the same id as this node, {}: two nodes are running on copies of one \
                 data directory",
                config.node_id
            )));
        }
        if from.is_some_and(|from| !self.has_room_for(from)) {
            return Err(RequestRefused::unavailable("this node already has too many peers"));
        }
        Ok(())
    }

    /// Delivers the frame in the body to the core and responds with the core's answer.
    ///
    /// To bound memory use, a frame may exceed 64 KiB only if it is an append or a snapshot chunk
    /// and the `kv-from` header names its `sender`. The node handles one such request per sender at
    /// a time. A new request cancels the previous one, because a peer sends a new request only
    /// after it has given up on the previous one. Value messages take turns of their own in this way.
    async fn answer_frame(
        self: &Arc<Self>,
        endpoint_name: &str,
        sender: Option<NodeId>,
        body: BodyChunks,
    ) -> Result<Response, RequestRefused> {
        let may_be_large =
            ["append-entries", "install-snapshot", "values"].contains(&endpoint_name);
        let sender = sender.filter(|_| may_be_large).map(|sender| self.peer(sender));
        let Some(sender) = sender else {
            return self.answer_frame_up_to(CONTROL_BYTES_MAX, endpoint_name, body).await;
        };
        let newest = if endpoint_name == "values" {
            &sender.newest_value_message
        } else {
            &sender.newest_large_message
        };
        let mut newer_message = newest.subscribe();
        newest.send_modify(|count| *count += 1);
        newer_message.mark_unchanged();
        tokio::select! {
            answer = self.answer_frame_up_to(FRAME_BYTES_MAX, endpoint_name, body) => answer,
            _ = newer_message.changed() => {
                Err(RequestRefused::unavailable("the sender has sent a newer message"))
            }
        }
    }

    async fn answer_frame_up_to(
        self: &Arc<Self>,
        bytes_max: usize,
        endpoint_name: &str,
        body: BodyChunks,
    ) -> Result<Response, RequestRefused> {
        let mut bytes = self.read_body(body, bytes_max).await?;
        let decoded = FrameDecoder::new(bytes_max).decode(&mut bytes);
        let decoded = decoded.map_err(|error| RequestRefused::malformed(error.to_string()))?;
        let Some((cluster, message)) = decoded.filter(|_| bytes.is_empty()) else {
            return Err(RequestRefused::malformed(format!(
                "/raft/{endpoint_name} takes exactly one frame"
            )));
        };
        Ok(frame_response(cluster, self.ask_core(endpoint_name, cluster, message).await?))
    }

    /// Like [`answer_frame`](Shared::answer_frame), for a message in JSON.
    async fn answer_json(
        self: &Arc<Self>,
        endpoint_name: &str,
        body: BodyChunks,
    ) -> Result<Response, RequestRefused> {
        let bytes = self.read_body(body, CONTROL_BYTES_MAX).await?;
        let request = json::parse_vote_request(endpoint_name, self.config.node_id, &bytes);
        let message = request.map_err(RequestRefused::malformed)?;
        let answer = self.ask_core(endpoint_name, self.config.cluster, message).await?;
        match answer.as_ref().and_then(json::vote_reply_json) {
            None => Ok(no_content()),
            Some(text) => Ok(with_content_type(JSON_CONTENT_TYPE, Response::new(text.into()))),
        }
    }

    /// Reads a whole body of at most `bytes_max` bytes, within `body_timeout`.
    async fn read_body(
        &self,
        body: BodyChunks,
        bytes_max: usize,
    ) -> Result<BytesMut, RequestRefused> {
        let body_timeout = self.config.body_timeout;
        timeout(body_timeout, collect_body(body, bytes_max)).await.unwrap_or_else(|_| {
            let detail = format!("the body did not arrive within {body_timeout:?}");
            Err(RequestRefused::other(StatusCode::REQUEST_TIMEOUT, "Request timeout", detail))
        })
    }

    /// Delivers a message to the core and waits for its answer. The kind of the message must
    /// equal the name of the endpoint.
    async fn ask_core(
        self: &Arc<Self>,
        endpoint_name: &str,
        cluster: ClusterId,
        message: Message,
    ) -> Result<Option<Message>, RequestRefused> {
        if message.body.kind() != endpoint_name {
            let actual_kind = message.body.kind();
            return Err(RequestRefused::malformed(format!(
                "a {actual_kind} was sent to /raft/{endpoint_name}"
            )));
        }
        self.check_sender_and_receiver(Some(cluster), Some(message.from), Some(message.to))?;
        if message.body.side().is_some() {
            self.deliver(vec![message]);
            return Ok(None);
        }
        if let Body::InstallSnapshot { meta, .. } = &message.body {
            self.hint_addresses(&meta.membership);
        }
        let answer_receiver = self.pending_responses.register(message.from, message.id);
        let answer_receiver = answer_receiver
            .ok_or_else(|| RequestRefused::unavailable("too many requests are waiting"))?;
        let expects_answer = !matches!(message.body, Body::TimeoutNow { .. });
        self.deliver(vec![message]);
        if !expects_answer {
            return Ok(None);
        }
        Ok(timeout(self.config.answer_timeout, answer_receiver).await.ok().and_then(Result::ok))
    }
}

async fn collect_body(mut body: BodyChunks, bytes_max: usize) -> Result<BytesMut, RequestRefused> {
    let mut bytes = BytesMut::new();
    while let Some(chunk) = body.next().await {
        let chunk = chunk.map_err(RequestRefused::malformed)?;
        if bytes_max < bytes.len() + chunk.len() {
            let detail = format!("the body is larger than {bytes_max} bytes");
            let status = StatusCode::PAYLOAD_TOO_LARGE;
            return Err(RequestRefused::other(status, "Payload too large", detail));
        }
        bytes.extend_from_slice(&chunk);
        // Only a large body, such as a snapshot chunk, arrives in several parts. Copying it takes
        // long, so let other threads run between the parts.
        if chunk.len() < bytes.len() {
            yield_if_due();
        }
    }
    Ok(bytes)
}

fn frame_response(cluster: ClusterId, answer: Option<Message>) -> Response {
    answer.map_or_else(no_content, |answer| {
        let mut frame = BytesMut::new();
        encode_frame(cluster, &answer, &mut frame);
        with_content_type(FRAMES_CONTENT_TYPE, Response::new(frame.freeze().into()))
    })
}

fn is_json(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    content_type.is_some_and(|text| text.to_ascii_lowercase().starts_with("application/json"))
}

/// Refuses a node of another cluster that has called another address, for example through a stale DNS
/// record. Its cluster expects a member there, and not here.
fn check_host(
    Hello { identity: me, .. }: &Hello,
    cluster: ClusterId,
    headers: &HeaderMap,
) -> Result<(), RequestRefused> {
    let host = headers.get(HOST).and_then(|it| it.to_str().ok());
    match host.filter(|it| canonical_address(it) != canonical_address(&me.address)) {
        Some(host) => Err(RequestRefused::peer_mismatch(format!(
            "the request is meant for {host} in cluster {cluster}, but this is {} of another cluster, at {}",
            me.name, me.address
        ))),
        None => Ok(()),
    }
}

/// Responds with 405, or with 204 to OPTIONS. Both responses list the allowed methods.
fn method_not_allowed(endpoint: Endpoint, method: &Method) -> Response {
    let (allowed_methods, usual_method) = match endpoint {
        Endpoint::Hello => (HeaderValue::from_static("GET, HEAD, OPTIONS"), "GET"),
        Endpoint::Stream(_) => (HeaderValue::from_static("GET, OPTIONS"), "GET"),
        _ => (HeaderValue::from_static("POST, OPTIONS"), "POST"),
    };
    let mut response = if *method == Method::OPTIONS {
        no_content()
    } else {
        let detail = format!("{method} is not supported here, use {usual_method}");
        let status = StatusCode::METHOD_NOT_ALLOWED;
        RequestRefused::other(status, "Method not allowed", detail).into_response()
    };
    response.headers_mut().insert(ALLOW, allowed_methods);
    response
}

/// 204: the message was delivered and has no answer, or the answer did not come in time.
fn no_content() -> Response {
    let mut response = Response::default();
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

pub(super) fn with_content_type(content_type: HeaderValue, mut response: Response) -> Response {
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}
