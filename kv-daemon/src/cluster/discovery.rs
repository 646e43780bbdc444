//! How a node without a cluster finds its peers, and then forms a cluster with them, joins theirs,
//! or returns to a cluster that still lists it as a member. Other modules use `send_request` and
//! `fetch_hello` to send one-off requests to a node.
//!
//! The rules are in [`raft_core::bootstrap`]. This file sends the requests (`GET /raft/hello`, and
//! `POST /cluster/nodes` to ask a cluster to add this node) and reads the clock.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{HeaderMap, Method, Request, StatusCode};
use log::{info, warn};
use raft_core::types::Time;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::cluster::transport::PeerServer;
use crate::cluster::transport::headers::{JSON_CONTENT_TYPE, problem_detail};
use crate::cluster::transport::http1::{full_body, open, unexpected_status_message};
use kv_client::connect::look_up;
use kv_client::tls::ClientTls;
use raft_core::bootstrap::{Bootstrap, BootstrapDecision, Formation, Hello, Identity};

/// How long a peer may take to answer, including the time to connect, but not to look up its name.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
/// The largest answer that is accepted. An answer to `/raft/hello` may list 64 members.
const ANSWER_BYTES_MAX: usize = 128 << 10;
/// How long a node waits for its peers before it logs a warning. Most clusters form sooner.
const FIRST_WARNING_AFTER: Duration = Duration::from_secs(3);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The interval at which this node asks a member to admit it to the cluster, and how long the
/// member may take to answer.
const ADMISSION_REQUEST_INTERVAL: Duration = Duration::from_millis(500);
const ADMISSION_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of a node that has no cluster yet. [`run`] shares this state with the handlers of
/// `/raft/hello` and `/health`.
pub type SharedBootstrap = Arc<Mutex<Bootstrap>>;

/// Polls the peers until it is clear which cluster this node will belong to: a new cluster, the
/// peers' cluster, or the node's former cluster. The caller must persist this decision.
///
/// `peer_server` reports when a member of the former cluster contacts this node. `wants_to_vote`
/// says whether the node wants to become a voter of an existing cluster. `now` must be the clock
/// that the [`Bootstrap`] was created with.
pub async fn run(
    bootstrap: SharedBootstrap,
    peer_server: &PeerServer,
    wants_to_vote: bool,
    tls: Option<Arc<ClientTls>>,
    now: impl Fn() -> Time,
) -> BootstrapDecision {
    let lock_bootstrap = || bootstrap.lock().expect("no code panics while it holds this lock");
    let (answer_sender, mut answer_receiver) = mpsc::channel(64);
    let (refusal_sender, mut refusal_receiver) = mpsc::channel(1);
    let mut expecting_peer = peer_server.peer_that_expects_us();
    expecting_peer.mark_changed();
    let mut next_admission_request_at = Instant::now();
    let mut next_warning_at = Instant::now() + FIRST_WARNING_AFTER;
    loop {
        let (hello_requests, deadline, decision, member_to_ask, me) = {
            let mut bootstrap = lock_bootstrap();
            let hello_requests = bootstrap.wake(now());
            let member_to_ask = bootstrap.member_to_ask().map(str::to_owned);
            let me = bootstrap.hello().identity;
            (hello_requests, bootstrap.deadline(), bootstrap.decision().clone(), member_to_ask, me)
        };
        match &decision {
            // While the nodes start, waiting is normal, so warn only after a delay.
            BootstrapDecision::Wait(reason) if next_warning_at <= Instant::now() => {
                warn!("not forming yet: {reason}");
                next_warning_at = Instant::now() + WARNING_INTERVAL;
            }
            BootstrapDecision::Wait(_) => {}
            BootstrapDecision::Form(formation) => {
                info!("all peers agree: forming cluster {}", formation.cluster);
                return decision;
            }
            BootstrapDecision::AlreadyFormed(Formation { cluster, .. })
            | BootstrapDecision::Join(cluster) => {
                info!("joining cluster {cluster}");
                return decision;
            }
        }
        if let Some(member) = member_to_ask.filter(|_| next_admission_request_at <= Instant::now())
        {
            next_admission_request_at = Instant::now() + ADMISSION_REQUEST_INTERVAL;
            let (refusal_sender, tls) = (refusal_sender.clone(), tls.clone());
            tokio::spawn(async move {
                let admission_result =
                    request_admission(&member, &me, wants_to_vote, tls.as_deref()).await;
                if let Err(why) = admission_result {
                    // A full channel already holds an unread refusal, so this one can be dropped.
                    let _ = refusal_sender.try_send(why);
                }
            });
        }
        for request in hello_requests {
            let (answer_sender, tls) = (answer_sender.clone(), tls.clone());
            tokio::spawn(async move {
                let hello = fetch_hello(&request.address, tls.as_deref()).await;
                // Sending fails if `run` has returned in the meantime. The answer is then not
                // needed.
                let _ = answer_sender.send((request.id, hello)).await;
            });
        }
        let time_to_deadline = Duration::from_nanos(deadline.0.saturating_sub(now().0));
        tokio::select! {
            () = tokio::time::sleep(time_to_deadline) => {}
            Some((id, answer)) = answer_receiver.recv() => lock_bootstrap().handle_answer(now(), id, answer),
            Some(why) = refusal_receiver.recv() => lock_bootstrap().record_refusal(now(), why),
            Ok(()) = expecting_peer.changed() => {
                let caller = expecting_peer.borrow_and_update().clone();
                caller.into_iter().for_each(|member| lock_bootstrap().record_member_contact(now(), member));
            }
        }
    }
}

/// Asks a member to add this node. The error says why the node was not added.
async fn request_admission(
    member_address: &str,
    me: &Identity,
    wants_to_vote: bool,
    tls: Option<&ClientTls>,
) -> Result<(), String> {
    // Send our id too. Otherwise, if our `--advertise` address is wrong, the member might add a
    // different node that listens at that address.
    let id = format!("{:016x}", me.node_id.0);
    let body =
        serde_json::json!({ "id": id, "address": me.address, "voter": wants_to_vote }).to_string();
    let (path, timeout) = ("/cluster/nodes", ADMISSION_REQUEST_TIMEOUT);
    let answer = send_request(
        member_address,
        tls,
        Method::POST,
        path,
        body.into(),
        HeaderMap::new(),
        timeout,
    )
    .await?;
    match answer.status.is_success() {
        true => Ok(()),
        false => Err(problem_detail(&answer.body)),
    }
}

/// Why there is no answer to a request, as human-readable text.
pub enum SendError {
    /// There was no connection, so the other node has not received the request.
    NothingSent(String),
    /// The other node may have received the request.
    NoAnswer(String),
}

impl From<SendError> for String {
    fn from(error: SendError) -> String {
        let (SendError::NothingSent(why) | SendError::NoAnswer(why)) = error;
        why
    }
}

/// The answer of another node to a single request.
pub struct NodeAnswer {
    /// The HTTP status.
    pub status: StatusCode,
    /// JSON, or empty.
    pub body: Bytes,
}

/// Sends a small JSON request to the node at `host:port`, adding `headers`. Gives up after
/// `time_limit`.
pub async fn send_request(
    address: &str,
    tls: Option<&ClientTls>,
    method: Method,
    path: &str,
    body: Bytes,
    headers: HeaderMap,
    time_limit: Duration,
) -> Result<NodeAnswer, SendError> {
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header(HOST, address)
        .header(CONTENT_TYPE, JSON_CONTENT_TYPE)
        .body(full_body(body))
        .map_err(|error| SendError::NothingSent(error.to_string()))?;
    request.headers_mut().extend(headers);
    let exchange = async {
        let mut connection = open(address.to_owned(), tls).await.map_err(SendError::NothingSent)?;
        connection.exchange(request, ANSWER_BYTES_MAX).await.map_err(SendError::NoAnswer)
    };
    let exchange_result = timeout(time_limit, exchange).await;
    let timeout_error = |_| SendError::NoAnswer(format!("no answer within {time_limit:?}"));
    let (status, body) = exchange_result.map_err(timeout_error)??;
    Ok(NodeAnswer { status, body })
}

/// Asks the node at `host:port` for its identity and state. The error is a human-readable reason.
pub async fn fetch_hello(address: &str, tls: Option<&ClientTls>) -> Result<Hello, String> {
    look_up(address).await?;
    let (path, headers) = ("/raft/hello", HeaderMap::new());
    let answer =
        send_request(address, tls, Method::GET, path, Bytes::new(), headers, HELLO_TIMEOUT);
    let NodeAnswer { status, body } = answer.await?;
    if status != StatusCode::OK {
        return Err(unexpected_status_message(status, &problem_detail(&body)));
    }
    let hello: Hello =
        serde_json::from_slice(&body).map_err(|error| format!("not a hello: {error}"))?;
    hello.check().map(|()| hello)
}
